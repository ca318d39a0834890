//! Masters, agents and hosts that fail, one fault at a time.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use brickyard_tests::cluster::resident_kib;
use brickyard_tests::expected::{FULL_DISK, LOST_WRITES};
use brickyard_tests::fleet::{Fleet, LIMIT, ROOT, SHORT_TIMEOUTS};
use brickyard_tests::run::NOBODY;
use brickyard_tests::{HostCluster, disks, figure, wait};
use rustix::process::Signal;

const QSUB: &str = "brickyard qsub -terse -cwd -j y -o /dev/null -b y";

/// Settings under which each notification appends a line to the local file `events`.
fn notifying(fleet: &Fleet) -> String {
    format!(
        "{SHORT_TIMEOUTS}notify = 'echo $BRICKYARD_EVENT $BRICKYARD_HOST $BRICKYARD_FROM >>{}'",
        fleet.local("events")
    )
}

fn told(fleet: &Fleet, node: usize, event: &str) -> Result<()> {
    fleet.nodes[node].until(&format!("cat {}", fleet.local("events")), event).map(drop)
}

fn active(fleet: &Fleet, node: usize, host: &str) -> Result<()> {
    fleet.nodes[node]
        .until("brickyard master status --json", &format!("\"active\":{{\"host\":\"{host}\""))
        .map(drop)
}

#[test]
fn a_standby_replaces_a_master_that_steps_down_hangs_or_is_cut_off() -> Result<()> {
    let mut fleet = Fleet::start(&["standard", "ha"])?;
    fleet.start_masters(&[0], &notifying(&fleet))?;
    ensure!(fleet.nodes[1].refusal("brickyard master step-down")?.contains("no standby"));
    fleet.start_masters(&[1], &notifying(&fleet))?;
    fleet.start_agents(&[0])?;
    let as_nobody = format!("setpriv --reuid={NOBODY} --regid={NOBODY} --clear-groups");
    let status = fleet.nodes[1].sh(&format!("{as_nobody} brickyard master status"))?;
    ensure!(status.contains("active") && status.contains("standby"), "{status}");
    for lock in ["master/lock", "hosts/node0/lock"] {
        let said =
            fleet.nodes[1].script(&format!("{as_nobody} flock -n {ROOT}/{lock} true")).run()?.error_text();
        ensure!(said.contains("Permission denied"), "{lock}: {said}");
    }
    ensure!(fleet.nodes[0].sh("brickyard master step-down")? == "The master on node1 is active.");
    told(&fleet, 0, "master_failover node1 node0")?;

    fleet.nodes[1].master.signal(Signal::STOP)?;
    fleet.nodes[0].sh(&format!("{QSUB} -sync y true"))?;
    fleet.nodes[1].master.signal(Signal::CONT)?;
    ensure!(fleet.nodes[1].master.ended_with()? == 1);
    fleet.nodes[1].master.log().until_told(3, "this master has lost the lock")?;

    fleet.nodes[1].master.spawn()?;
    fleet.nodes[1].until("brickyard master status", "standby")?;
    fleet.nodes[0].machine.host().cut()?;
    active(&fleet, 1, "node1")?;
    fleet.nodes[1].sh(&format!("{QSUB} true"))?;
    fleet.nodes[0].machine.host().heal()?;
    ensure!(fleet.nodes[0].master.ended_with()? == 1);
    // The agent of that host has lost its session, and goes on.
    fleet.drain(1)?;
    let accounts = fleet.accounts(1)?;
    let ends = accounts.iter().map(|account| (account.job, account.succeeded));
    ensure!(ends.eq([(1, true), (2, true)]), "{accounts:?}");

    fleet.nodes[1].master.stop()?;
    fleet.nodes[1].script("brickyard master status").run()?.exited_with(&[3])?;
    ensure!(fleet.nodes[1].sh("brickyard master recover")?.contains("Nothing was changed"));
    fleet.storage.allow_logs(&[LOST_WRITES]);
    fleet.finish()
}

/// The writer pauses after a part that is valid and has no limit. It saves in place, and then as a new file.
#[test]
fn a_file_that_another_machine_is_saving_is_not_applied() -> Result<()> {
    let mut fleet = Fleet::start(&["standard", "standard"])?;
    fleet.start_masters(&[0], "")?;
    let (reader, writer) = (&fleet.nodes[0], &fleet.nodes[1]);
    let (file, accepted) =
        (format!("{ROOT}/config/scheduler.toml"), format!("{ROOT}/master/settings.accepted"));
    for (round, prepare) in [(1, String::new()), (2, format!("rm {file}"))] {
        let save = format!(
            "{prepare}
             exec 3>{file}; echo '# part {round}' >&3
             python3 -c 'import fcntl; fcntl.lockf(3, fcntl.LOCK_EX | fcntl.LOCK_NB)'
             until [ -e go{round} ]; do sleep 0.1; done
             echo 'max_jobs_per_user = 7{round}' >&3"
        );
        std::thread::scope(|scope| {
            let saving = scope.spawn(|| writer.sh(&save));
            // The command waits for longer than the master's quiet period before it says so.
            let seen = reader
                .until("brickyard qconf -ao nobody 2>&1", "a process has it open for writing")
                .and_then(|_| reader.sh(&format!("cat {accepted}")));
            writer.sh(&format!("touch go{round}"))?;
            saving.join().ok().context("the writer has panicked")??;
            ensure!(!seen?.contains(&format!("part {round}")), "the master has accepted a part");
            reader.until(&format!("cat {accepted}"), &format!("max_jobs_per_user = 7{round}"))
        })?;
    }
    fleet.storage.allow_log("the file is being saved");
    fleet.finish()
}

#[test]
fn the_jobs_of_a_dead_host_run_again_or_are_accounted_as_lost() -> Result<()> {
    let mut fleet = Fleet::start(&["ha", "ha"])?;
    fleet.start_masters(&[0], &notifying(&fleet).replace("'10s'", "'1h'"))?;
    fleet.start_agents(&[1])?;
    let job = "'until [ -e go ]; do sleep 0.1; done'";
    fleet.nodes[0].sh(&format!("{QSUB} -r y {job}; {QSUB} -r n {job}"))?;
    fleet.nodes[0].until("brickyard qstat | grep -c ' r '", "2")?;
    fleet.nodes[1].crash()?;
    told(&fleet, 0, "host_down node1")?;
    fleet.nodes[0].until("brickyard qstat | awk '$1 == 2 { print \"is\", $5 }'", "is u")?;
    fleet.nodes[0].sh("touch go")?;
    fleet.start_agents(&[0])?;
    fleet.nodes[0].write(&format!("{ROOT}/config/failover.toml"), &notifying(&fleet))?;
    fleet.drain(0)?;
    let mut ends: Vec<_> = fleet.accounts(0)?.into_iter().map(|end| (end.job, end.host, end.lost)).collect();
    ends.sort();
    ensure!(
        ends == [(1, "node0".into(), false), (1, "node1".into(), true), (2, "node1".into(), true)],
        "{ends:?}"
    );

    fleet.nodes[1].remount()?;
    fleet.nodes[1].agent.spawn()?;
    told(&fleet, 0, "host_up node1")?;
    fleet.nodes[1].until("echo $(ls /srv/brickyard/spool/runs) none", "none")?;
    ensure!(fleet.accounts(0)?.len() == 3);
    fleet.storage.allow_logs(&[LOST_WRITES]);
    fleet.finish()
}

#[test]
fn a_job_outlasts_a_partition_and_its_agent_a_restart_of_the_mount() -> Result<()> {
    let mut fleet = Fleet::start(&["ha", "ha"])?;
    fleet.start_masters(&[0], &SHORT_TIMEOUTS.replace("'10s'", "'1h'"))?;
    let args = format!("agent --root {ROOT} --spool /srv/brickyard/spool --host other-name");
    fleet.nodes[1].agent = fleet.nodes[1].machine.process(&args);
    fleet.nodes[1].agent.spawn()?;
    let go = fleet.local("go");
    fleet.nodes[0].sh(&format!("{QSUB} 'until [ -e {go} ]; do sleep 0.1; done'"))?;
    fleet.nodes[0].until("brickyard qstat", " r ")?;
    fleet.nodes[1].machine.host().cut()?;
    fleet.nodes[0].until("brickyard qstat", " u ")?;
    fleet.nodes[1].machine.host().heal()?;
    fleet.nodes[0].until("brickyard qstat", " r ")?;
    fleet.nodes[1].mount.kill9()?;
    std::fs::write(go, "")?;
    fleet.nodes[1].remount()?;
    // The killed mount may have lost the job's data.
    fleet.nodes[0].until("brickyard qstat -j 1", "the mount has ended")?;
    fleet.nodes[0].sh("brickyard qmod -cj 1")?;
    fleet.drain(0)?;
    let accounts = fleet.accounts(0)?;
    let ends = accounts.iter().map(|end| (end.succeeded, end.host.as_str()));
    ensure!(ends.eq([(false, "other-name"), (true, "other-name")]), "{accounts:?}");
    fleet.storage.allow_logs(&[LOST_WRITES]);
    fleet.finish()
}

/// Changes files in four ways at once, when the local file `$1` appears. It then counts their ends in `$1.done`.
const LATE_WRITER: &str = r#"exec 2>"$1.errors" 3>>log; echo lost >draft; mkdir own; cd own; touch a b c; : >"$1.begun"
    until [ -e "$1" ]; do sleep 0.1; done
    for change in 'echo lost >&3' 'echo lost >../result' 'mv ../draft ../result' 'mkdir late'; do
        (eval "$change"; echo $? >>"$1.done") &
    done
    wait"#;

/// Starts [`LATE_WRITER`] as a job on the second host. Returns its local file.
fn start_late_writer(fleet: &mut Fleet, settings: &str) -> Result<String> {
    fleet.start_masters(&[0], settings)?;
    fleet.start_agents(&[1])?;
    let go = fleet.local("go");
    fleet.nodes[0].write(&format!("{ROOT}/../writer"), LATE_WRITER)?;
    fleet.nodes[0].sh(&format!("{QSUB} bash {ROOT}/../writer {go}"))?;
    fleet.nodes[0].until(&format!("ls {go}.begun && echo found"), "found")?;
    Ok(go)
}

#[test]
fn a_job_that_is_lost_changes_no_file() -> Result<()> {
    for is_cut_off in [true, false] {
        let mut fleet = Fleet::start(&["ha", "standard"])?;
        let go = start_late_writer(&mut fleet, SHORT_TIMEOUTS)?;
        fleet.nodes[0].until("cat draft", "lost")?;
        // No agent kills the job.
        fleet.nodes[1].agent.kill9()?;
        if is_cut_off {
            fleet.nodes[1].machine.host().cut()?;
            fleet.nodes[0].until("brickyard qstat", " u ")?;
            std::fs::write(&go, "")?;
        }
        fleet.drain(0)?;
        ensure!(fleet.accounts(0)?.iter().map(|end| end.lost).eq([true]));
        fleet.nodes[0].sh("echo successor >result")?;
        std::fs::write(&go, "")?;
        if is_cut_off {
            fleet.nodes[1].machine.host().heal()?;
        }
        fleet.nodes[0].until(&format!("echo $(cat {go}.done)"), "1 1 1 1")?;
        let files = fleet.nodes[0].sh("echo $(cat log result; ls own)")?;
        ensure!(files == "successor a b c", "{files}");
        fleet.finish()?;
    }
    Ok(())
}

#[test]
fn a_job_writes_after_a_partition_that_ends_its_mounts_session() -> Result<()> {
    let mut fleet = Fleet::start(&["ha", "ha"])?;
    let go = start_late_writer(&mut fleet, &SHORT_TIMEOUTS.replace("'10s'", "'2min'"))?;
    fleet.nodes[1].machine.host().cut()?;
    fleet.nodes[0].until("brickyard qstat", " u ")?;
    fleet.nodes[0].sh(&format!("flock {ROOT}/hosts/node1/lock true"))?;
    fleet.nodes[1].machine.host().heal()?;
    fleet.nodes[0].until("brickyard qstat", " r ")?;
    std::fs::write(&go, "")?;
    fleet.drain(0)?;
    ensure!(std::fs::read_to_string(format!("{go}.done"))? == "0\n".repeat(4));
    fleet.storage.allow_logs(&[LOST_WRITES]);
    fleet.finish()
}

#[test]
fn a_job_writes_after_its_first_lease_without_agent_and_master() -> Result<()> {
    let mut fleet = Fleet::start(&["ha", "ha"])?;
    let go = start_late_writer(&mut fleet, SHORT_TIMEOUTS)?;
    fleet.nodes[0].master.kill9()?;
    fleet.nodes[1].agent.kill9()?;
    // The first lease ends after 12 s.
    std::thread::sleep(Duration::from_secs(13));
    std::fs::write(&go, "")?;
    fleet.nodes[0].until(&format!("echo $(cat {go}.done)"), "0 0 0 0")?;
    fleet.finish()
}

#[test]
fn a_job_waits_while_the_user_database_is_down() -> Result<()> {
    let mut fleet = Fleet::start(&["ha", "ha"])?;
    let node = &fleet.nodes[1];
    node.sh("grep -v ^nobody: /etc/passwd >/var/lib/passwd; mount --bind /var/lib/passwd /etc/passwd")?;
    node.sh("echo 'passwd: files' >/var/lib/nsswitch; mount --bind /var/lib/nsswitch /etc/nsswitch.conf")?;
    fleet.start_masters(&[1], "")?;
    fleet.start_agents(&[1])?;
    fleet.nodes[0].sh(&format!(
        "setpriv --reuid={NOBODY} --regid={NOBODY} --clear-groups {QSUB} -S /bin/sh 'id -u >id'"
    ))?;
    fleet.nodes[1].agent.log().until_told(5, "the run waits for the user database")?;
    fleet.nodes[1].sh("umount /etc/passwd")?;
    fleet.drain(0)?;
    ensure!(fleet.nodes[0].sh("cat id")? == NOBODY.to_string());
    fleet.storage.allow_log("the run waits for the user database");
    fleet.storage.allow_log("the user database does not know this uid");
    fleet.finish()
}

#[test]
fn a_clock_jump_is_reported_and_loses_nothing() -> Result<()> {
    let mut fleet = Fleet::start(&["ha", "ha"])?;
    let library = fleet.nodes[0]
        .sh("ls /usr/lib/*/faketime/libfaketimeMT.so.1")
        .context("faketime is not installed")?;
    let (clock, go) = (fleet.local("clock"), fleet.local("go"));
    let set_clock = |offset: &str| {
        std::fs::write(format!("{clock}.new"), offset)
            .and_then(|()| std::fs::rename(format!("{clock}.new"), &clock))
    };
    set_clock("+0")?;
    let [first, second] = &mut fleet.nodes[..] else { unreachable!("there are two nodes") };
    for process in [&mut first.master, &mut second.agent] {
        process.set_env("LD_PRELOAD", &library);
        process.set_env("FAKETIME_TIMESTAMP_FILE", &clock);
        process.set_env("FAKETIME_NO_CACHE", "1");
        process.set_env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    }
    fleet.start_masters(&[0, 1], "host_timeout = '12s'")?;
    fleet.start_agents(&[1])?;
    fleet.nodes[0].sh(&format!("{QSUB} -r y 'until [ -e {go} ]; do sleep 0.1; done'"))?;
    fleet.nodes[0].until("brickyard qstat", " r ")?;
    for (offset, seconds) in [("+2d", "seconds=172"), ("-1d", "seconds=-259")] {
        set_clock(offset)?;
        fleet.nodes[0].master.log().until_told(5, seconds)?;
        fleet.nodes[1].agent.log().until_told(5, seconds)?;
        fleet.nodes[0].sh(&format!("{QSUB} -sync y true"))?;
    }
    ensure!(fleet.nodes[0].master.log().warned("the system clock has jumped"));
    std::fs::write(go, "")?;
    fleet.drain(0)?;
    active(&fleet, 1, "node0")?;
    let accounts = fleet.accounts(0)?;
    ensure!(
        accounts.len() == 3 && accounts.iter().all(|end| end.succeeded && end.seconds < 3600),
        "{accounts:?}"
    );
    fleet.storage.allow_log("the system clock has jumped");
    fleet.finish()
}

#[test]
fn full_disks_are_reported_and_lose_nothing() -> Result<()> {
    let mut storage = HostCluster::prepare(Fleet::SHAPE)?;
    for brick in 0..Fleet::SHAPE.bricks {
        disks::give(&storage, brick, 256)?;
        storage.add_brick(brick)?;
    }
    let mut fleet = Fleet::on(storage, &["ha", "ha"])?;
    fleet.nodes[1].sh("mkdir /srv/brickyard/spool; mount -t tmpfs -o size=1m none /srv/brickyard/spool")?;
    fleet.start_masters(&[0], "")?;
    fleet.start_agents(&[1])?;
    let (node, ran) = (&fleet.nodes[0], fleet.local("ran"));
    let submit =
        |jobs: u32| node.sh(&format!("for n in $(seq {jobs}); do {QSUB} 'echo $JOB_ID >>{ran}'; done"));

    fleet.nodes[1].refusal("cat /dev/zero >/srv/brickyard/spool/filler")?;
    submit(2)?;
    fleet.nodes[1].agent.log().until_told(5, "No space left on device")?;
    fleet.nodes[1].sh("rm /srv/brickyard/spool/filler")?;
    fleet.drain(0)?;

    let (go, hosts) = (fleet.local("go"), fleet.local("hosts"));
    node.sh(&format!("for n in 1 2 3 4; do {QSUB} 'until [ -e {go} ]; do sleep 0.1; done'; done"))?;
    submit(6)?;
    node.write(
        "/var/lib/idle.toml",
        &format!("command = 'echo $BRICKYARD_HOST >>{hosts}; exec sleep infinity'"),
    )?;
    node.sh("brickyard service add /var/lib/idle.toml")?;
    fleet.nodes[0].agent.spawn()?;
    let node = &fleet.nodes[0];
    node.until("brickyard service show idle", "standby: node0")?;
    node.refusal("dd if=/dev/zero of=filler bs=1M conv=fsync")?;
    node.refusal("dd if=/dev/zero of=rest bs=8k oflag=sync")?;
    node.until(&format!("{QSUB} -h true 2>&1"), "No space left on device")?;
    std::fs::write(go, "")?;
    // Offers and reports need no space on the bricks, and the small appends to the journal may still fit.
    wait::until_true("the master lacks space, or has run all jobs", LIMIT, || {
        Ok(node.master.log().tail(5).contains("No space left on device")
            || std::fs::read_to_string(&ran)?.lines().count() == 8)
    })?;
    node.sh("brickyard qstat; brickyard service move idle node0")?;
    ensure!(std::fs::read_to_string(hosts)? == "node1\nnode0\n");
    node.sh("rm filler")?;
    node.until("brickyard qdel $(brickyard qstat | awk '$5 == \"hqw\" { print $1 }') || true; echo \"[$(brickyard qstat)]\"", "[]")?;
    ensure!(node.sh(&format!("sort -n {ran} | xargs"))? == "1 2 7 8 9 10 11 12");
    ensure!(fleet.accounts(0)?.iter().filter(|end| end.succeeded).count() == 12);
    fleet.storage.allow_logs(&[LOST_WRITES, FULL_DISK]);
    fleet.finish()
}

/// Records the figures of `docs/scheduler-performance.md`, with the default timeouts.
#[test]
fn jobs_flow_between_mounts_and_past_dead_masters() -> Result<()> {
    const SAMPLES: usize = 21;
    // The rates need more jobs than the checks do.
    let jobs: usize = if std::env::var_os("BRICKYARD_FIGURES").is_some() { 300 } else { 64 };
    let mut fleet = Fleet::start(&["ha", "ha", "ha"])?;
    fleet.start_masters(&[0, 2], "")?;
    fleet.start_agents(&[1])?;
    let stamp = fleet.local("stamp");
    // The job is a shell, and its first instruction sends the time.
    fleet.nodes[0].write("/mnt/brickyard/work/stamp", &format!("echo $EPOCHREALTIME >{stamp}"))?;
    let start_delay = |fleet: &Fleet, node: usize| -> Result<Duration> {
        let times = fleet.nodes[node].sh(&format!(
            "rm -f {stamp}; mkfifo {stamp}; echo $EPOCHREALTIME
             brickyard qsub -cwd -j y -o /dev/null -S /bin/bash stamp >/dev/null; cat {stamp}"
        ))?;
        let (submitted, started) = times.split_once('\n').context("no times")?;
        Ok(Duration::from_secs_f64(started.parse::<f64>()? - submitted.parse::<f64>()?))
    };
    let mut delays = Vec::new();
    for _ in 0..SAMPLES {
        fleet.drain(0)?;
        std::thread::sleep(Duration::from_millis(200));
        delays.push(start_delay(&fleet, 0)?);
    }
    delays.sort_unstable();
    figure::timed("qsub to the job's first instruction, median", delays[SAMPLES / 2])?;
    figure::record(
        "memory of an idle agent",
        resident_kib(fleet.nodes[1].agent.pid()?)? as f64 / 1024.0,
        "MiB",
    )?;

    let begun = Instant::now();
    let submit = |script: &str| fleet.nodes[0].script(script).limit(4 * LIMIT).ok();
    submit(&format!("for n in $(seq {jobs}); do {QSUB} -h true; done"))?;
    figure::record("submissions by one client", jobs as f64 / begun.elapsed().as_secs_f64(), "/s")?;
    let begun = Instant::now();
    submit(&format!(
        "for c in $(seq 8); do for n in $(seq {}); do {QSUB} -N burst -h true; done & done; wait",
        jobs / 8
    ))?;
    figure::record(
        "submissions by eight clients",
        (jobs / 8 * 8) as f64 / begun.elapsed().as_secs_f64(),
        "/s",
    )?;
    fleet.nodes[0].sh("brickyard qdel burst")?;
    fleet.nodes[0].until(&format!("echo $(ls {ROOT}/jobs/incoming | wc -l) left"), "0 left")?;
    let begun = Instant::now();
    fleet.nodes[0].sh("brickyard qrls -u root")?;
    wait::until_true("all jobs are accounted", 4 * LIMIT, || {
        std::thread::sleep(Duration::from_millis(80));
        Ok(fleet.accounts(0)?.len() == SAMPLES + jobs)
    })?;
    figure::record("trivial jobs on 4 slots", jobs as f64 / begun.elapsed().as_secs_f64(), "/s")?;

    let begun = Instant::now();
    fleet.nodes[0].master.kill9()?;
    start_delay(&fleet, 1)?;
    figure::timed("next job starts after kill -9 of the master", begun.elapsed())?;
    fleet.nodes[0].master.spawn()?;
    fleet.nodes[0].until("brickyard master status", "standby")?;
    let begun = Instant::now();
    fleet.nodes[2].master.signal(Signal::STOP)?;
    start_delay(&fleet, 1)?;
    figure::timed("next job starts after the master hangs", begun.elapsed())?;
    fleet.nodes[2].master.kill9()?;
    fleet.drain(0)?;
    ensure!(fleet.accounts(0)?.iter().filter(|end| end.succeeded).count() == SAMPLES + jobs + 2);
    fleet.storage.allow_logs(&[LOST_WRITES]);
    fleet.finish()
}
