//! Gives the default pool its second copy when a second disk appears, unless the administrator has chosen the number of
//! copies (`data_gets_its_second_copy_with_the_second_disk`).

use std::collections::BTreeSet;

use wire::id::PoolId;
use wire::map::{BrickInfo, ClusterMap, Pool, Redundancy};
use wire::meta::{DesiredState, PoolChange};
use wire::version::Added;

use crate::bricks::Bricks;
use crate::bricks::chain::pools::{self, Copies};
use crate::command::Op;
use crate::command::bricks::PoolOp;

/// Proposes the change if it is due.
pub async fn check(bricks: &Bricks, map: &ClusterMap, desired: &DesiredState) {
    let Some(pool) = map.pool(PoolId::DEFAULT).filter(|_| *desired.awaits_second_disk) else { return };
    let is_usable = |brick: &BrickInfo| brick.alive && !desired.draining.contains(&brick.id);
    let reports = bricks.heartbeats().reports();
    let disks = reports.iter().filter_map(|(brick, report)| {
        let info = map.bricks.get(brick).filter(|info| is_usable(info))?;
        Some((&info.host, report.share.filesystem))
    });
    let wanted = Pool { redundancy: Redundancy::Copies(2), ..pool };
    if BTreeSet::from_iter(disks).len() < 2
        || pools::check_fit(map, &wanted, Copies::Apart, is_usable).is_err()
    {
        return;
    }
    tracing::info!("the cluster has a second disk; its data gets a second copy");
    let change =
        PoolChange::SetPool { name: wanted.name.to_owned(), copies: Some(2), per_host: None, disks: None };
    if let Err(status) = bricks.ctx.propose(Op::Pools(Added(PoolOp::Change(change)))).await {
        tracing::warn!(%status, "could not add the second copy; retrying");
    }
}
