//! `--lose-data`: which pools it covers, and the words for what it gives up.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use wire::id::{BrickId, ChainId, PoolId};
use wire::map::ClusterMap;

use crate::term::show::plain;
use health::bricks::named;
use health::protection::pool_name;

/// The pools that `--lose-data` names. An empty list stands for all pools.
///
/// # Errors
/// A pool does not exist.
pub fn pools_named(map: &ClusterMap, names: &[String]) -> Result<Vec<PoolId>> {
    let pool = |name: &String| {
        let pool = map.pool_named(name).map(|pool| pool.id);
        pool.with_context(|| {
            format!("--lose-data: there is no pool `{}`; see `brickyard pool list`", plain(name))
        })
    };
    names.iter().map(pool).collect()
}

fn by_pool(chains: &[ChainId]) -> BTreeMap<PoolId, Vec<ChainId>> {
    let mut pools = BTreeMap::<PoolId, Vec<ChainId>>::new();
    chains.iter().for_each(|chain| pools.entry(chain.pool()).or_default().push(*chain));
    pools
}

/// Why a brick with the only complete copy of these chains is neither replaced nor removed. The administrator has
/// accepted the loss in the pools `accepted`.
pub fn refusal(map: &ClusterMap, brick: BrickId, chains: &[ChainId], accepted: &[PoolId]) -> String {
    let mut pools = by_pool(chains);
    let names: Vec<String> = pools.keys().map(|pool| pool_name(map, *pool)).collect();
    pools.retain(|pool, _| !accepted.contains(pool));
    let parts =
        pools.iter().map(|(pool, chains)| format!("{} in the pool {}", named(chains), pool_name(map, *pool)));
    let option = format!("--lose-data={}", names.join(","));
    format!(
        "no other brick has all data of {}: bring brick {brick} or another brick of those chains back, or give that \
         data up with {option}. `brickyard brick files {brick}` lists the files, and `brickyard salvage` extracts them \
         from a disk that can still be read",
        Vec::from_iter(parts).join(", and ")
    )
}

/// What is given up with the only complete copy of these chains, one line for each pool and outcome.
pub fn consequences(map: &ClusterMap, chains: &[ChainId]) -> Vec<String> {
    let mut lines = Vec::new();
    for (pool, chains) in by_pool(chains) {
        let has_outdated = |chain: &ChainId| {
            map.replicas_of(*chain) > 1 && map.missed.replicas.keys().any(|(outdated, _)| outdated == chain)
        };
        let (continued, lost): (Vec<ChainId>, Vec<ChainId>) =
            chains.iter().partition(|chain| has_outdated(chain));
        let name = pool_name(map, pool);
        if !lost.is_empty() {
            let is_coded = map.pool(pool).is_some_and(|pool| pool.redundancy.code().is_some());
            let what = if is_coded { "the fragments" } else { "all data" };
            lines.push(format!("giving up {what} of {} in the pool {name}", named(&lost)));
        }
        if !continued.is_empty() {
            lines.push(format!(
                "giving up the files of {} in the pool {name} that were written since its other replica stopped serving",
                named(&continued)
            ));
        }
    }
    if !lines.is_empty() {
        lines.push("reads of that data fail from now on; `brickyard check` names the files".to_owned());
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use health::testing::{FRAGMENTS, SINGLE, map_without};

    #[test]
    fn refusal_names_the_pools_that_are_not_accepted() {
        let map = map_without(&[]);
        assert!(pools_named(&map, &["other".to_owned()]).is_err());
        let accepted = pools_named(&map, &["archive".to_owned()]).unwrap_or_default();
        let text = refusal(&map, BrickId(3), &[SINGLE, FRAGMENTS[0]], &accepted);
        assert!(text.starts_with("no other brick has all data of chain 1 in the pool default:"), "{text}");
        assert!(text.contains("--lose-data=default,archive."), "{text}");
        assert_eq!(consequences(&map, &[SINGLE])[0], "giving up all data of chain 1 in the pool default");
    }
}
