//! The page on the life of a host, with interrupted commands.

use anyhow::Result;

use crate::slow::setup::events::follow_the_page;

#[test]
fn each_command_of_the_page_is_killed_at_each_step() -> Result<()> {
    follow_the_page(true)
}
