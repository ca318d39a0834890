//! What travels to a returning brick after many small writes.

use anyhow::Result;

use crate::slow::bricks::resync::scattered_over_the_link;

/// Records that know of no sectors.
#[test]
fn scattered_records_cost_the_link_less_than_twice_their_bytes() -> Result<()> {
    scattered_over_the_link(150, 4000)
}
