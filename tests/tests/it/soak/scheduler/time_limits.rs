//! The rows of the comparison with Slurm that wait for time limits.

use anyhow::Result;

use crate::slow::scheduler::comparison::check;

/// The shortest time limit is a minute, so only the soak tier runs these rows.
#[test]
fn slurms_time_limits_and_their_signals_are_the_recorded_ones() -> Result<()> {
    check(&["slurm", "limit"])
}
