//! Machines whose system clocks are off, or step: files keep their order, and `status` names the machine.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use brickyard_tests::hosts::Process;
use brickyard_tests::{HostCluster, Run, Shape, wait};

const LIMIT: Duration = Duration::from_secs(60);

/// The system clock of a process, as an offset in a file that libfaketime reads.
pub struct FakeClock(PathBuf);

impl FakeClock {
    /// It applies from the next start of the process.
    pub fn give(process: &mut Process, file: PathBuf, offset_s: i64) -> Result<Self> {
        let library =
            Run::sh("ls /usr/lib/*/faketime/libfaketimeMT.so.1").ok().context("faketime is not installed")?;
        process.set_env("LD_PRELOAD", &library.text());
        process.set_env("FAKETIME_TIMESTAMP_FILE", &file.to_string_lossy());
        process.set_env("FAKETIME_NO_CACHE", "1");
        process.set_env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        let clock = Self(file);
        clock.set(offset_s).map(|()| clock)
    }

    pub fn set(&self, offset_s: i64) -> Result<()> {
        let draft = self.0.with_extension("new");
        fs::write(&draft, format!("{offset_s:+}"))?;
        Ok(fs::rename(draft, &self.0)?)
    }
}

/// Changes files in every way that gives a time, and fails unless each time is later than the one before.
fn change_in_order(root: &Path, round: &str, latest: &mut SystemTime) -> Result<()> {
    let mut check = |what: &str, path: &Path| {
        let time = fs::metadata(path)?.modified()?;
        ensure!(time > *latest, "{round}: {what} has the time {time:?}, after a change at {latest:?}");
        *latest = time;
        anyhow::Ok(())
    };
    let (dir, source) = (root.join(round), root.join("source"));
    fs::create_dir(&dir)?;
    check("a new directory", &dir)?;
    // The first creates go to the namespace, and the later ones run under a delegation.
    for number in 0..10 {
        let target = dir.join(number.to_string());
        fs::write(&target, "built")?;
        check("a new file", &target)?;
        fs::File::options()
            .append(true)
            .create(true)
            .open(&source)
            .and_then(|mut file| std::io::Write::write_all(&mut file, b"edited"))?;
        check("an append to an old file", &source)?;
        fs::File::options().write(true).open(&source)?.set_len(1)?;
        check("a truncation", &source)?;
    }
    Ok(())
}

fn until_named(cluster: &HostCluster, message: &str) -> Result<()> {
    wait::until_true(message, LIMIT, || Ok(cluster.admin(&["status"])?.ok()?.text().contains(message)))
}

#[test]
fn a_mounts_system_clock_gives_no_file_its_time() -> Result<()> {
    let mut cluster = HostCluster::prepare_with_bricks(Shape { bricks: 1, replicas: 1 })?;
    let (file, mut latest) = (cluster.workshop().path().join("clock"), SystemTime::now());
    let clock = FakeClock::give(&mut cluster.mount, file, -30)?;
    cluster.start_mount()?;
    change_in_order(cluster.mountpoint(), "behind", &mut latest)?;
    until_named(&cluster, "the clock of client is 30 s behind")?;
    for (round, offset_s) in [("ahead", 3000), ("stepped back", 0)] {
        clock.set(offset_s)?;
        change_in_order(cluster.mountpoint(), round, &mut latest)?;
        ensure!(latest <= SystemTime::now(), "{round}: a file has a time in the future");
    }
    wait::until_true("no clock is named", LIMIT, || {
        Ok(cluster.status()?["skewed_clocks"] == serde_json::json!([]))
    })?;
    cluster.finish()
}

#[test]
fn times_do_not_go_back_with_a_leader_whose_clock_is_behind() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 1, replicas: 1 })?;
    cluster.add_member(1)?;
    let (file, mut latest) = (cluster.workshop().path().join("clock"), SystemTime::now());
    change_in_order(cluster.mountpoint(), "first", &mut latest)?;
    let member = &mut cluster.members[0];
    let address = format!("{}:7000", member.host().address());
    FakeClock::give(member, file, -20)?;
    member.stop()?;
    member.start()?;
    let message = format!("the clock of {address} is 20 s behind");
    until_named(&cluster, &message)?;
    // The restarted server may have won the election, in which case it knows the time only from its state.
    change_in_order(cluster.mountpoint(), "restarted", &mut latest)?;
    cluster.admin(&["namespace", "lead", &address])?.ok()?;
    until_named(&cluster, &message)?;
    change_in_order(cluster.mountpoint(), "after", &mut latest)?;
    cluster.finish()
}
