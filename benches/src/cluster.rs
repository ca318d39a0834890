//! The clusters that the parts start. Each host is a network namespace, so they need root.

use std::time::Duration;

use anyhow::Result;
use brickyard_tests::expected::OUTAGE;
use brickyard_tests::{HostCluster, Shape};

/// The shape of a cluster whose part needs no other.
pub const SHAPE: Shape = Shape { bricks: 4, replicas: 2 };
/// The deadline of a command or a wait whose time grows with the sizes on the command line.
pub const LIMIT: Duration = Duration::from_secs(3600);

/// Stops a cluster and checks its logs. A saturated cluster warns as in an outage, and some parts cause one.
pub fn finish(mut cluster: HostCluster) -> Result<()> {
    cluster.allow_logs(&[OUTAGE]);
    cluster.finish()
}
