//! An ordinary user who holds locks in the control directory.

use std::fs::File;

use anyhow::{Result, ensure};
use brickyard_tests::fleet::{Fleet, LIMIT, ROOT};
use brickyard_tests::kernel::{self, RangeLock};
use brickyard_tests::wait;

use crate::slow::scheduler::hostile::{LONG_TIMEOUTS, until_active};

/// A file has at most 4,096 locks. A master tests the entries of other masters by a lock of its own.
#[test]
fn read_locks_on_a_dead_masters_entry_stop_no_master() -> Result<()> {
    let mut fleet = Fleet::start(&["standard"])?;
    fleet.start_masters(&[0], LONG_TIMEOUTS)?;
    let node = &mut fleet.nodes[0];
    let entry = format!("{ROOT}/master/processes/node0.{}", node.master.pid()?);
    node.master.kill9()?;
    let reader = File::open(node.machine.path(&entry))?;
    wait::until_true("the entry is free", LIMIT, || {
        Ok(kernel::try_range_lock(&reader, RangeLock::Read, 0, 1)?)
    })?;
    // Adjacent locks would be merged.
    let full = (1..=4096).find_map(|at| kernel::try_range_lock(&reader, RangeLock::Read, 2 * at, 1).err());
    ensure!(full.as_ref().and_then(std::io::Error::raw_os_error) == Some(libc::ENOLCK), "{full:?}");
    node.script("brickyard master status").run()?.exited_with(&[3])?;
    node.master.spawn()?;
    until_active(node)?;
    drop(reader);
    fleet.finish()
}
