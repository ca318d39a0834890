//! `brickyard brick remove`: takes a drained or lost brick out of the cluster.

use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::Args;
use serde_json::json;
use wire::id::BrickId;
use wire::meta::{BrickRejection, ClusterReply, ClusterRequest, PoolChange};

use super::{print_result, rejection};
use crate::admin::{losses, pools};
use crate::connect::connection::{Admin, ClusterOptions};

/// Options of `brickyard brick remove`.
#[derive(Debug, Clone, Args)]
pub struct RemoveOptions {
    /// The brick's number, which is never reused
    #[arg(value_name = "BRICK", allow_negative_numbers = true)]
    pub brick: u32,
    /// Remove it even if it is in chains; it must be dead, and other bricks must serve all its data
    #[arg(long)]
    pub force: bool,
    /// With --force: give up the data that only this brick has, in these pools or in all; reads of it then fail with
    /// an I/O error
    #[arg(long, requires = "force", value_name = "POOL,...", num_args = 0.., require_equals = true, value_delimiter = ',')]
    pub lose_data: Option<Vec<String>>,
    #[command(flatten)]
    cluster: ClusterOptions,
}

pub(super) async fn remove(options: &RemoveOptions) -> Result<ExitCode> {
    let admin = Admin::of(&options.cluster)?;
    let brick = BrickId(options.brick);
    // Only a forced removal takes a brick that has chains.
    let map = admin.map().await?;
    let mut warnings = if options.force { pools::short_without(&map, brick) } else { Vec::new() };
    let accepted = options.lose_data.as_deref().map(|names| losses::pools_named(&map, names)).transpose()?;
    let request = || ClusterRequest::RemoveBrick { brick, force: options.force };
    let mut reply = admin.cluster(request()).await?;
    if let ClusterReply::Rejected(BrickRejection::OnlyCopy(chains)) = &reply {
        let covers =
            |pools: &&Vec<_>| pools.is_empty() || chains.iter().all(|chain| pools.contains(&chain.pool()));
        let Some(pools) = accepted.as_ref().filter(covers) else {
            bail!("{}", losses::refusal(&map, brick, chains, accepted.as_deref().unwrap_or_default()));
        };
        let change = match pools[..] {
            [] => PoolChange::LoseData(brick),
            _ => PoolChange::LoseDataIn(wire::version::Added((brick, pools.clone()))),
        };
        pools::change(&admin, change).await?;
        warnings.extend(losses::consequences(&map, chains));
        reply = admin.cluster(request()).await?;
    }
    match reply {
        ClusterReply::Done => {}
        ClusterReply::Rejected(why) => bail!("{}", rejection(brick, &why)),
        other => bail!("unexpected reply from the namespace: {other:?}"),
    }
    for warning in warnings {
        eprintln!("brickyard: warning: {warning}");
    }
    print_result(&options.cluster, json!({ "removed": brick.0 }), &format!("brick {brick} is removed"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::bricks::tests::three_bricks;

    #[test]
    fn removal_warns_of_pools_that_lack_bricks() {
        use wire::id::PoolId;
        use wire::map::{Code, PoolRecord, Redundancy};
        let warnings = |redundancy, disks: Option<&str>| {
            let mut map = three_bricks();
            let record = PoolRecord::new(PoolId(1), "p".into(), disks.map(str::to_owned), redundancy);
            map.pools.records.insert(PoolId(1), record);
            pools::short_without(&map, BrickId(1)).join("\n")
        };
        let coded = Redundancy::Coded { code: Code { data: 2, parity: 1 }, per_host: 3 };
        let text = warnings(coded, None);
        assert!(
            text.contains("pool p has too few bricks left for 2+1 coding: no file can be converted"),
            "{text}"
        );
        let text = warnings(Redundancy::Copies(3), None);
        assert!(text.contains("pool p has too few bricks left for 3 copies"), "{text}");
        assert_eq!(warnings(Redundancy::Copies(2), None), "");
        assert_eq!(warnings(coded, Some("hdd")), "", "the brick is not in that pool");
    }
}
