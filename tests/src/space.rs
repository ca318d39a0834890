//! The space that file data takes on the bricks, according to their heartbeats.

use std::time::{Duration, Instant};

use anyhow::Result;

use crate::{HostCluster, status, wait};

/// Every brick sends several heartbeats in this time.
const STABLE_FOR: Duration = Duration::from_secs(2);
const LIMIT: Duration = Duration::from_secs(60);

/// Sums over all bricks, so every replica counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// Bytes of allocated blocks. A shared block counts once.
    pub bytes: u64,
    /// Chunks, shared or not.
    pub chunks: u64,
}

impl Space {
    /// The latest figures.
    pub fn of(cluster: &HostCluster) -> Result<Space> {
        let status = cluster.status()?;
        let sum = |field| status::brick_sum(&status, field);
        Ok(Space { bytes: sum("total_bytes")?.saturating_sub(sum("free_bytes")?), chunks: sum("chunks")? })
    }

    /// The figures once the bricks have reported at least `chunks` chunks and nothing changes any more.
    pub fn settled(cluster: &HostCluster, chunks: u64) -> Result<Space> {
        let (mut last, mut since) = (Space::of(cluster)?, Instant::now());
        wait::until(&format!("the bricks report {chunks} chunks and a stable size"), LIMIT, || {
            let now = Space::of(cluster)?;
            if now != last {
                (last, since) = (now, Instant::now());
            }
            Ok((now.chunks >= chunks && since.elapsed() >= STABLE_FOR).then_some(now))
        })
    }
}
