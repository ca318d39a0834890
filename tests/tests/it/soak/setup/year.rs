//! The simulated year under a real systemd.

use anyhow::Result;
use brickyard_tests::fresh::Init;

#[test]
fn the_verdict_is_true_under_systemd() -> Result<()> {
    crate::slow::setup::year::live(Init::Systemd)
}
