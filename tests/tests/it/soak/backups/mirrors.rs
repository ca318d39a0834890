//! Mirrors whose run is interrupted.

use std::time::Duration;

use anyhow::{Result, ensure};
use brickyard_tests::cluster::unmount_below;
use brickyard_tests::expected::{EVICTION, LOST_WRITES, OUTAGE};
use brickyard_tests::seed::{self, Rng};
use brickyard_tests::test_dir::setting;
use brickyard_tests::wait;

use crate::slow::backups::mirrors::{LIMIT, Sites, ensure_equal, sh};

/// `BRICKYARD_CRASH_ROUNDS` sets the number of kills.
#[test]
fn a_mirror_that_is_killed_in_the_middle_ends_equal() -> Result<()> {
    let (mut sites, mut rng) = (Sites::start()?, Rng::new(seed::of_this_run()?));
    drop(sites.begin()?);
    sites.recover()?;
    sites.change()?;
    let whole_ms = sites.mirror()?.ok()?.took.as_millis() as u64;
    for round in 1..=setting("BRICKYARD_CRASH_ROUNDS", 2)? {
        sites.change()?;
        let running = sites.mirror()?.start()?;
        // The test holds wherever the signal hits.
        std::thread::sleep(Duration::from_millis(rng.below(whole_ms + 1)));
        drop(running);
        if round % 4 == 0 {
            sites.recover()?;
        }
    }
    sites.recover()?;
    sites.finish()
}

#[test]
fn a_mirror_that_loses_its_link_ends_equal() -> Result<()> {
    let mut sites = Sites::start()?;
    sites.far.allow_logs(&[OUTAGE, EVICTION, LOST_WRITES]);
    sites.run(&[])?;
    // The link is first the target's, and then the source's.
    for _ in 0..2 {
        sites.change()?;
        let mut running = sites.begin()?;
        sites.far.client().cut()?;
        std::thread::sleep(Duration::from_secs(1));
        sites.far.client().heal()?;
        let status = wait::until("the run ends", LIMIT, || Ok(running.0.try_wait()?))?;
        ensure!(status.success(), "a short outage has ended the run with {status}");
        ensure_equal(&sites.source, &sites.target)?;

        // The machine goes down during an outage, with whatever its mount has not sent.
        sites.change()?;
        let running = sites.begin()?;
        sites.far.client().cut()?;
        sites.far.mount.kill9()?;
        drop(running);
        unmount_below(sites.far.mountpoint());
        sites.far.client().heal()?;
        sites.far.start_mount()?;
        sites.recover()?;

        sh(&sites.target, "$B mirror promote .")?;
        sites.reverse();
    }
    sites.finish()
}
