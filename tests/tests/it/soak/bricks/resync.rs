//! What travels to a returning brick after many small writes.

use anyhow::Result;
use brickyard_tests::test_dir::sized;

use crate::slow::bricks::resync::{Record, records_in_files, scattered_over_the_link};

/// Records that know of no sectors.
#[test]
fn scattered_records_cost_the_link_less_than_twice_their_bytes() -> Result<()> {
    scattered_over_the_link(150, 4000)
}

/// What is said about a chunk must not cost more than a record of it.
#[test]
fn a_record_in_each_of_many_files_costs_the_link_less_than_twice_its_bytes() -> Result<()> {
    records_in_files(2000, 1, Record::Within(100), |_| Ok(()))
}

/// A list of them would weigh as much as the changes.
#[test]
fn files_that_have_not_changed_cost_the_link_next_to_nothing() -> Result<()> {
    let files = sized(2000, 8000)?;
    records_in_files(files, files as usize / 200, Record::Within(300), |_| Ok(()))
}

/// What they have lost is not counted as changed.
#[test]
fn files_that_are_written_anew_cost_the_link_less_than_twice_their_bytes() -> Result<()> {
    records_in_files(1000, 1, Record::Alone(500), |_| Ok(()))
}
