//! The log of slow requests.

use anyhow::Result;
use brickyard_tests::expected::LOST_WRITES;
use brickyard_tests::fleet::{Fleet, ROOT};

#[test]
fn a_slow_request_is_logged_with_its_waits() -> Result<()> {
    let mut fleet = Fleet::start(&["standard"])?;
    let (node, namespace) = (&fleet.nodes[0], &fleet.storage.namespace);
    namespace.signal(rustix::process::Signal::STOP)?;
    let slow = node.machine.run("mkdir").arg(ROOT).start()?;
    // The length of the fault is the test's input.
    std::thread::sleep(std::time::Duration::from_secs(3));
    namespace.signal(rustix::process::Signal::CONT)?;
    brickyard_tests::wait::until_true("the mount logs it", brickyard_tests::fleet::LIMIT, || {
        Ok(node
            .mount
            .log()
            .tail(100)
            .lines()
            .any(|line| line.contains("a slow request") && line.contains("time=\"namespace ")))
    })?;
    node.until("ls -a ..", ".cluster")?;
    drop(slow);
    fleet.storage.allow_logs(&[LOST_WRITES]);
    fleet.finish()
}
