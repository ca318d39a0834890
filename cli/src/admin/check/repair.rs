//! `check --repair`.
//!
//! 1. The namespace repairs itself until it finds nothing more. Each repair checks its condition again when it is
//!    applied.
//! 2. The head overwrites a replica that has an older version. It holds the chunk lock, and its own copy must be
//!    intact.
//! 3. A worker decodes the fragments that a chain lacks from the rest of its group.
//!
//! Other problems are only reported. Of two replicas with the same version and different content, either may be right.
//! A head that lacks a replica's data may be the one that lost it.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use wire::brick::{BrickReply, BrickRequest};
use wire::id::ChainId;
use wire::map::ClusterMap;
use wire::meta::{CheckReply, CheckRequest, ClusterRequest};
use wire::version::Added;

use super::bricks;
use super::findings::{Findings, OutdatedReplica};
use crate::connect::connection::Admin;
use crate::term::{errors, show};

/// The most repair requests to the namespace. Each repairs up to 4,096 inconsistencies of a kind.
const CALLS: u32 = 10_000;
/// The longest wait for the workers that restore fragments. They go on afterwards.
const REFILL_LIMIT: Duration = Duration::from_secs(60);
/// The interval of the poll for them.
const REFILL_PAUSE: Duration = Duration::from_millis(250);

/// The result of the repairs.
#[derive(Debug, Default)]
pub(super) struct Repairs {
    pub lines: Vec<String>,
    pub notes: Vec<String>,
    /// The chains whose rebuild has ended.
    refilled: BTreeSet<ChainId>,
}

impl Repairs {
    /// Reports the rebuilds by the findings of a later check. A worker does not notice a stripe of which nothing is left.
    pub fn confirm(&mut self, after: &Findings) {
        for chain in std::mem::take(&mut self.refilled) {
            if after.incomplete.contains(&chain) {
                self.notes.push(not_restored(chain));
            } else {
                self.lines.push(format!("the fragments of chain {chain} were decoded again"));
            }
        }
    }
}

fn not_restored(chain: ChainId) -> String {
    format!("chain {chain} stays incomplete: too few other fragments have some of its blocks")
}

/// Repairs the problems that have an unambiguous fix.
pub(super) async fn run(admin: &Admin, findings: &Findings) -> Result<Repairs> {
    let mut repairs_done = Repairs::default();
    if findings.mendable > 0
        && !findings.differs
        && let Err(error) = namespace(admin, &mut repairs_done).await
    {
        // The earlier repairs are still reported.
        repairs_done
            .notes
            .push(format!("the namespace was only partly repaired: {}", errors::one_line(&error)));
    }
    if !findings.outdated.is_empty() {
        let map = admin.map().await?;
        for outdated in &findings.outdated {
            copy(admin, &map, outdated, &mut repairs_done).await;
        }
    }
    refill(admin, findings.incomplete.clone(), &mut repairs_done).await?;
    Ok(repairs_done)
}

/// Has workers restore the fragments that these chains lack.
async fn refill(admin: &Admin, mut chains: BTreeSet<ChainId>, repairs_done: &mut Repairs) -> Result<()> {
    for chain in &chains {
        admin.cluster(ClusterRequest::RefillChain(Added(*chain))).await?;
    }
    let until = Instant::now() + REFILL_LIMIT;
    while !chains.is_empty() && Instant::now() < until {
        tokio::time::sleep(REFILL_PAUSE).await;
        let jobs = admin.status().await?.jobs.0;
        chains.retain(|chain| {
            match jobs.rebuilds.iter().find(|rebuild| rebuild.task.chain == *chain) {
                // The request has cleared the failure of any earlier attempt.
                Some(job)
                    if job.undecodable_layers > 0 && job.failure.is_some() && job.copied_bytes.is_none() =>
                {
                    repairs_done.notes.push(not_restored(*chain));
                }
                None if !jobs.incomplete.contains(chain) => drop(repairs_done.refilled.insert(*chain)),
                Some(_) | None => return true,
            }
            false
        });
    }
    let note = |chain| {
        format!("the fragments of chain {chain} are not restored yet; `brickyard status` shows the rebuild")
    };
    repairs_done.notes.extend(chains.iter().map(note));
    Ok(())
}

async fn namespace(admin: &Admin, repairs_done: &mut Repairs) -> Result<()> {
    let mut is_sole = false;
    for _ in 0..CALLS {
        let CheckReply::Repaired { repairs, omitted: untold, more, has_exclusive_mount: sole } =
            admin.check(CheckRequest::Repair).await?
        else {
            bail!("unexpected reply from the namespace")
        };
        is_sole |= sole && !repairs.is_empty();
        repairs_done.lines.extend(repairs.into_iter().map(|repair| {
            let path = repair.path.map(|path| show::path(&path));
            let place = path.map(|path| if path.is_empty() { "/".to_owned() } else { path });
            match place {
                Some(place) => format!("namespace: {}: {place}", repair.description),
                None => format!("namespace: {}", repair.description),
            }
        }));
        if untold > 0 {
            repairs_done.lines.push(format!("namespace: and {untold} more, which its log lists"));
        }
        if !more {
            break;
        }
    }
    if is_sole {
        repairs_done.notes.push(
            "the mount of `brickyard up` may keep showing the old directory entries: restart it".to_owned(),
        );
    }
    Ok(())
}

/// Asks the head to overwrite an outdated replica.
async fn copy(admin: &Admin, map: &ClusterMap, outdated: &OutdatedReplica, repairs_done: &mut Repairs) {
    let OutdatedReplica { key, head, member, .. } = *outdated;
    let done = async {
        let verified = bricks::ask(admin, map, head, BrickRequest::Verify { key }).await?;
        if !matches!(verified, BrickReply::Verified { corrupt_blocks: 0, .. }) {
            bail!("its copy has bad blocks");
        }
        let level = BrickRequest::Reconcile { chain: outdated.chain(), key, replica: member };
        bricks::ask(admin, map, head, level).await
    };
    match done.await {
        Ok(_) => {
            repairs_done.lines.push(format!("chunk {key} on brick {member} was restored from brick {head}"))
        }
        Err(error) => repairs_done.notes.push(format!(
            "chunk {key} on brick {member} was not restored from brick {head}: {}",
            errors::one_line(&error)
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chain_that_stays_incomplete_is_not_reported_as_repaired() {
        let mut repairs = Repairs { refilled: [ChainId(1), ChainId(2)].into(), ..Repairs::default() };
        repairs.confirm(&Findings { incomplete: [ChainId(2)].into(), ..Findings::default() });
        assert_eq!(repairs.lines, ["the fragments of chain 1 were decoded again"]);
        assert_eq!(repairs.notes, [not_restored(ChainId(2))]);
    }
}
