//! `brickyard ha run`: a program that has lost its lock changes the filesystem no more.

use anyhow::{Result, ensure};
use brickyard_tests::expected::LOST_WRITES;
use brickyard_tests::fleet::{Fleet, LIMIT, Node, WORK};
use brickyard_tests::hosts::Process;
use brickyard_tests::run::NOBODY;
use brickyard_tests::seed::{self, Rng};
use brickyard_tests::test_dir::setting;
use brickyard_tests::wait;
use rustix::process::Signal;

/// Changes a directory in every way, for ever, and notes on the local disk each turn in which all changes failed.
const WRITER: &str = r#"
dir=$1 refused=$2
work() {
    exec 3>>"$dir/open"
    for ((i = 0; ; i++)); do
        ok=
        echo $i >>"$dir/log" && ok=1
        echo $i >&3 && ok=1
        echo $i >"$dir/new.$i" && ok=1
        mv "$dir/new.$i" "$dir/kept.$((i % 3))" && ok=1
        mkdir "$dir/sub.$i" && ok=1
        [ "$ok" ] || echo >>"$refused"
        sleep 0.1
    done 2>/dev/null
}
if [ "$3" = daemon ]; then (setsid bash "$0" "$dir" "$refused" &); exec sleep infinity; else work; fi
"#;

const SNAPSHOT: &str = "find . -type d | sort; find . -type f | sort | xargs cksum";
/// Rounds that share one fault.
const AT_ONCE: usize = 10;

/// How a holder comes to lose its lock.
#[derive(Debug, Clone, Copy)]
enum Fault {
    /// Its processes are stopped, and the next holder breaks the lock.
    Paused,
    /// The mount is stopped too, and loses its session.
    MachinePaused,
    /// Only `ha run` is stopped. The program goes on while its host is cut off.
    CutOff,
}

fn start_holder(node: &Node, dir: &str, refused: &str, rng: &mut Rng) -> Result<Process> {
    // A user who is not root gets no cgroup, so the mount has to follow the descendants.
    let (uid, style) =
        (if rng.chance(50) { NOBODY } else { 0 }, if rng.chance(50) { "daemon" } else { "plain" });
    node.sh(&format!("mkdir -m 777 {dir}; install -m 666 /dev/null {refused}"))?;
    let mut holder = node.machine.program(
        "setpriv",
        &format!(
            "--reuid={uid} --regid={uid} --clear-groups /usr/local/bin/brickyard ha run {dir}.lock --timeout 2s -- \
             bash /var/lib/writer {dir} {refused} {style}"
        ),
    );
    holder.spawn()?;
    node.until(&format!("cat {dir}/log"), "0")?;
    Ok(holder)
}

fn rounds(fleet: &Fleet, batch: usize, fault: Fault, rng: &mut Rng) -> Result<()> {
    let (old, new) = (&fleet.nodes[0], &fleet.nodes[1]);
    let dirs: Vec<String> = (0..AT_ONCE).map(|round| format!("{WORK}/{batch}.{round}")).collect();
    let refused = |dir: &str| fleet.local(&dir.replace('/', "-"));
    let mut holders =
        dirs.iter().map(|dir| start_holder(old, dir, &refused(dir), rng)).collect::<Result<Vec<_>>>()?;
    let supervisors = holders.iter().map(Process::pid).collect::<Result<Vec<_>>>()?;
    match fault {
        Fault::Paused => old.machine.signal_all(Signal::STOP, &[old.mount.pid()?]),
        Fault::MachinePaused => old.machine.signal_all(Signal::STOP, &[]),
        Fault::CutOff => {
            holders.iter().try_for_each(|holder| holder.signal(Signal::STOP))?;
            old.machine.host().cut()?;
        }
    }
    let succeed =
        |dir: &String| new.sh(&format!("cd {dir}; brickyard ha run {dir}.lock -- sh -c '{SNAPSHOT}'"));
    let before = wait::together(dirs.iter().map(|dir| || succeed(dir)).collect())?;

    // The supervisors stay stopped, so only the mount keeps the programs from writing.
    old.machine.host().heal()?;
    old.machine.signal_all(Signal::CONT, &supervisors);
    for dir in &dirs {
        let turns = || Ok::<_, anyhow::Error>(std::fs::metadata(refused(dir))?.len());
        let woken = turns()?;
        wait::until_true(&format!("the program in {dir} has tried again"), LIMIT, || {
            Ok(turns()? >= woken + 2)
        })?;
    }
    old.machine.signal_all(Signal::CONT, &[]);
    for holder in &mut holders {
        ensure!(holder.ended_with()? == 75, "{}", holder.log().tail(10));
    }
    // Other processes of that machine are not fenced, and this sends whatever its mount still has.
    old.sh(&format!("echo {batch} >>other; sync -f other"))?;
    for (dir, before) in dirs.iter().zip(before) {
        let after = new.sh(&format!("cd {dir}; {SNAPSHOT}"))?;
        ensure!(
            after == before,
            "{fault:?}: {dir} has changed after the takeover, from\n{before}\nto\n{after}"
        );
    }
    Ok(())
}

#[test]
fn programs_wake_without_their_locks_and_change_nothing() -> Result<()> {
    let mut rng = Rng::new(seed::of_this_run()?);
    let mut fleet = Fleet::start(&[if rng.chance(50) { "ha" } else { "standard" }, "standard"])?;
    fleet.nodes[0].write("/var/lib/writer", WRITER)?;
    let first = rng.below(3) as usize;
    // Three batches meet each fault once.
    for batch in 0..setting("BRICKYARD_GUARD_BATCHES", 3)? as usize {
        rounds(
            &fleet,
            batch,
            [Fault::Paused, Fault::MachinePaused, Fault::CutOff][(first + batch) % 3],
            &mut rng,
        )?;
    }
    fleet.storage.allow_logs(&[LOST_WRITES]);
    fleet.finish()
}

#[test]
fn the_command_ends_with_its_lock_its_mount_or_a_signal() -> Result<()> {
    let mut fleet = Fleet::start(&["ha", "ha"])?;
    let (node, pid_file) = (&fleet.nodes[0], fleet.local("pid"));
    node.script("brickyard ha run lock -- sh -c 'exit 7'").run()?.exited_with(&[7])?;
    let missing = node.script("brickyard ha run lock -- no-such-program").run()?.exited_with(&[127])?;
    ensure!(missing.error_text().contains("can't execute no-such-program"), "{}", missing.error_text());
    ensure!(node.refusal("brickyard ha run /var/lib/lock -- true")?.contains("is not on a Brickyard mount"));
    ensure!(node.sh("stat -c %a lock")? == "600");
    node.write("/var/lib/sleeper", &format!("echo $$ started >{pid_file}; exec sleep infinity"))?;

    type End = fn(&mut Node, &Process) -> Result<()>;
    let ends: [(End, i32); 5] = [
        (|_, holder| holder.signal(Signal::TERM), 143),
        (|node, _| node.sh("rm lock").map(drop), 75),
        (|node, _| node.sh("mv lock other").map(drop), 75),
        (|node, _| node.mount.kill9().and_then(|()| node.remount()), 75),
        // Nobody waits for the lock here: the doubt is enough.
        (|node, _| node.machine.host().cut(), 75),
    ];
    for (end, code) in ends {
        let node = &mut fleet.nodes[0];
        std::fs::write(&pid_file, "")?;
        let mut holder = node.machine.process(&format!("ha run {WORK}/lock -- sh /var/lib/sleeper"));
        holder.spawn()?;
        let pid = node.until(&format!("cat {pid_file}"), "started")?.replace(" started", "");
        end(node, &holder)?;
        wait::until_true("the command has ended", LIMIT, || {
            Ok(std::fs::read_link(format!("/proc/{pid}/exe")).is_err())
        })?;
        node.machine.host().heal()?;
        ensure!(holder.ended_with()? == code, "{}", holder.log().tail(10));
    }
    fleet.storage.allow_logs(&[LOST_WRITES]);
    fleet.finish()
}
