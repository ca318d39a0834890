//! Predicts the obstacles to repairing the chains of a brick that is down.
//!
//! 1. An obstacle is reported before the repair is due, as it will be if nothing changes
//!    (`repair_obstacles_are_reported_in_advance`).

use std::collections::BTreeSet;

use tokio::time::Instant;
use wire::id::{BrickId, ChainId};
use wire::map::ClusterMap;
use wire::meta::{DesiredState, RepairObstacle};

use super::plan::{Facts, stuck};

/// The chains of each `down` brick that would find no replacement if the brick counted as lost now, together with all
/// bricks that have been down at least as long. `down` gives the time since which each brick is down.
pub fn repair_obstacles(
    map: &ClusterMap,
    desired: &DesiredState,
    facts: &Facts,
    down: &[(BrickId, Instant)],
) -> Vec<(BrickId, ChainId, RepairObstacle)> {
    let mut obstacles = Vec::new();
    let mut facts = facts.clone();
    let times: BTreeSet<Instant> = down.iter().map(|(_, since)| *since).collect();
    // The plan is the same for bricks that failed at the same time, as those of one host do.
    for time in times {
        facts.lost = down.iter().filter(|(_, since)| *since <= time).map(|(brick, _)| *brick).collect();
        let stuck = stuck(map, desired, &facts);
        for (brick, _) in down.iter().filter(|(_, since)| *since == time) {
            let mine = stuck.iter().filter(|(chain, _)| {
                map.chains.get(chain).is_some_and(|chain| chain.state_of(*brick).is_some())
            });
            obstacles.extend(mine.map(|(chain, obstacle)| (*brick, *chain, *obstacle)));
        }
    }
    obstacles.sort_by_key(|(brick, chain, _)| (*brick, *chain));
    obstacles
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::bricks::chain::died;
    use crate::bricks::chain::plan_tests::{add_chain, bricks, facts};
    use std::time::Duration;

    fn kill(map: &mut ClusterMap, brick: u32) {
        let brick = BrickId(brick);
        map.bricks.get_mut(&brick).unwrap().alive = false;
        for chain in map.chains.values_mut() {
            died(chain, &[brick]);
        }
    }

    #[test]
    fn repair_obstacles_are_reported_in_advance() {
        let (mut map, now) = (bricks(&[0, 1, 2], 2), Instant::now());
        let (first, second) = (add_chain(&mut map, &[0, 1]), add_chain(&mut map, &[0, 2]));
        let desired = DesiredState::new(0);
        let predict = |map: &ClusterMap, facts: &Facts, down: &[(u32, u64)]| {
            let since = |s: &u64| now + Duration::from_secs(*s);
            let down: Vec<_> = down.iter().map(|(brick, s)| (BrickId(*brick), since(s))).collect();
            repair_obstacles(map, &desired, facts, &down)
        };
        kill(&mut map, 0);
        let mut known = facts(&map);
        known.sizes = [(first, 1), (second, 1)].into();
        assert_eq!(predict(&map, &known, &[(0, 5)]), [], "each chain can use the third brick");
        known.space.get_mut(&BrickId(2)).unwrap().free_bytes = 0;
        let found = predict(&map, &known, &[(0, 5)]);
        assert!(
            matches!(found[..], [(BrickId(0), chain, RepairObstacle::NoSpace { .. })] if chain == first),
            "{found:?}"
        );
        // The replacement brick failed later, and may be back by the time of the repair.
        let mut map2 = map.clone();
        kill(&mut map2, 2);
        let known = facts(&map2);
        let found = predict(&map2, &known, &[(0, 5), (2, 6)]);
        assert_eq!(found[0], (BrickId(0), first, RepairObstacle::BricksDown));
        assert_eq!(found[1], (BrickId(0), second, RepairObstacle::Unserved));
        // When brick 2 counts as lost, brick 0 already does.
        assert_eq!(found[2..], [(BrickId(2), second, RepairObstacle::Unserved)]);
        let found = predict(&map2, &known, &[(0, 6), (2, 5)]);
        assert_eq!(found[0], (BrickId(0), first, RepairObstacle::NoBrick));
    }
}
