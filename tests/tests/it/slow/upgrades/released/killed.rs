//! The first start on a stored cluster is killed again and again, each time a little later.
//!
//! The scheduler's crate crashes its migration at each single write.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::node::Node;
use super::{
    LIMIT, Release, UP, V0_1_0, V0_2_0, V0_3_0, V0_4_0, run_held_jobs, run_held_jobs_of_sbatch,
    start_one_machine, verify_additions_of_0_4_0,
};

/// `run_later_jobs` runs the waiting jobs that the release has beside 2 and 3.
fn survives_killed_starts(release: Release, run_later_jobs: fn(&Node) -> Result<()>) -> Result<()> {
    let node = Node::new(release)?;
    node.unpack("one-machine", "/srv/brickyard")?;
    let mut delay = Duration::from_millis(50);
    loop {
        let mut up = node.process(UP);
        let lines = up.spawn()?;
        std::thread::sleep(delay);
        ensure!(up.try_end()?.is_none(), "a start after a kill has failed:\n{}", up.log().tail(40));
        up.kill9()?;
        if lines.try_iter().any(|line| line.starts_with("ready: ")) {
            break;
        }
        delay = delay * 4 / 3;
        ensure!(delay < LIMIT, "no start has ended:\n{}", up.log().tail(40));
    }
    let mut up = start_one_machine(&node)?;
    run_later_jobs(&node)?;
    run_held_jobs(&node, "2 3")?;
    node.shell("brickyard check --data-too --data /srv/brickyard")?;
    up.stop()
}

#[test]
fn the_cluster_of_0_1_0_survives_killed_starts() -> Result<()> {
    survives_killed_starts(V0_1_0, |_| Ok(()))
}

#[test]
fn the_cluster_of_0_2_0_survives_killed_starts() -> Result<()> {
    survives_killed_starts(V0_2_0, |_| Ok(()))
}

#[test]
fn the_cluster_of_0_3_0_survives_killed_starts() -> Result<()> {
    survives_killed_starts(V0_3_0, run_held_jobs_of_sbatch)
}

#[test]
fn the_cluster_of_0_4_0_survives_killed_starts() -> Result<()> {
    survives_killed_starts(V0_4_0, |node| {
        verify_additions_of_0_4_0(node)?;
        run_held_jobs_of_sbatch(node)
    })
}
