//! What holds on the hosts of `setup` and `join` after one ordinary fault, with no setting changed.

mod accounts;
mod alerts;
mod backups;
mod frozen;
mod job_files;
mod modes;
mod network;
mod secrets;
mod space;
mod success;
mod tokens;
mod verdict;
mod vms;

use anyhow::{Result, ensure};

fn same(found: &str, expected: &str) -> Result<()> {
    ensure!(found == expected, "found {found:?} instead of {expected:?}");
    Ok(())
}
