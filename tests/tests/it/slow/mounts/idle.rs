//! What a host costs the servers while nothing happens.

use std::time::Duration;

use anyhow::{Result, ensure};
use brickyard_tests::crowd::{Cost, Crowd};
use brickyard_tests::{Shape, wait};

/// The long polls have grown to their full length after this time.
const SETTLE: Duration = Duration::from_secs(17);
/// The period of the agent's heartbeats.
const WINDOW: Duration = Duration::from_secs(10);

/// The bounds are rates, so a slow machine does not break them.
#[test]
fn an_idle_host_causes_few_requests_and_log_entries() -> Result<()> {
    let mut crowd = Crowd::start(Shape { bricks: 1, replicas: 1 })?;
    crowd.add_host()?;
    // The master's cost does not depend on the hosts, and would hide that of one.
    crowd.master.stop()?;
    crowd.storage.mount.stop()?;
    std::thread::sleep(SETTLE);
    let rest = || {
        std::thread::sleep(WINDOW);
        Ok(())
    };
    let costs = [crowd.cost_of(rest)?, crowd.cost_of(rest)?];
    eprintln!("{costs:?}");
    let sum = |of: fn(&Cost) -> f64| costs.iter().map(of).sum::<f64>();
    let entries = sum(|cost| cost.entries);
    let seconds = sum(|cost| cost.seconds);
    ensure!(entries >= 1.0, "the agent has sent no heartbeat: {costs:?}");
    ensure!(entries / seconds < 0.4, "too many log entries: {costs:?}");
    ensure!(sum(|cost| cost.requests) / seconds < 3.0, "too many requests: {costs:?}");
    // One of the windows may have a full scan.
    ensure!(costs.iter().any(|cost| cost.requests / cost.seconds < 1.3), "the host polls: {costs:?}");
    let (host, brick) =
        (crowd.storage.mounts[0].host(), crowd.storage.bricks[0].host().address().to_string());
    wait::until_true("the host has no connection to the brick", Duration::from_secs(90), || {
        Ok(host.run("ss").args(["-Htn", "state", "established", "dst", &brick]).ok()?.stdout.is_empty())
    })?;
    crowd.finish()
}
