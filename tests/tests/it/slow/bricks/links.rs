//! Links that are lost for seconds, in both directions or in one: how long programs wait once they are back. And slow ones.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use brickyard_tests::expected::OUTAGE;
use brickyard_tests::hosts::BRICK_PORT;
use brickyard_tests::netns::{Errand, Host};
use brickyard_tests::{HostCluster, Shape, figure, seed, status, still, uncached, wait};

const LIMIT: Duration = Duration::from_secs(60);
/// Longest time that a call goes on for when links are back: a second until that is found out, and what bricks that were given up
/// take to compare their copies and to serve again.
const GOES_ON_WITHIN: Duration = Duration::from_secs(4);
/// How long it is looked at what programs wait for after that.
const AFTERWARDS: Duration = Duration::from_secs(3);

/// One call of a program.
#[derive(Debug, Clone, Copy)]
struct Call {
    what: &'static str,
    begun: Instant,
    ended: Instant,
}

/// Programs that call without a pause.
#[derive(Default)]
struct Programs {
    stop: AtomicBool,
    /// Those that took long.
    slow: Mutex<Vec<Call>>,
}

impl Programs {
    fn go_on(&self, what: &'static str, mut step: impl FnMut(u64) -> Result<()>) -> Result<()> {
        let mut number = 0;
        while !self.stop.load(Ordering::Relaxed) {
            let begun = Instant::now();
            step(number).with_context(|| format!("{what}, {number}"))?;
            let ended = Instant::now();
            if ended - begun > Duration::from_millis(200) {
                self.slow.lock().unwrap_or_else(PoisonError::into_inner).push(Call { what, begun, ended });
            }
            number += 1;
        }
        Ok(())
    }

    /// The calls that programs waited for longest after this moment, of those that were under way or began then.
    fn waits_after(&self, back: Instant) -> Vec<(Duration, Call)> {
        let slow = self.slow.lock().unwrap_or_else(PoisonError::into_inner);
        let late = slow.iter().filter(|call| call.ended > back);
        let wait = |call: &Call| {
            let begun = call.begun.max(back);
            (call.ended - begun).saturating_sub(still::between(begun, call.ended))
        };
        let mut waits: Vec<_> = late.map(|call| (wait(call), *call)).collect();
        waits.sort_by_key(|(wait, _)| std::cmp::Reverse(*wait));
        waits
    }
}

/// What a program does again and again, below a directory.
type Step = fn(&Path, u64) -> Result<()>;

fn write(root: &Path, number: u64) -> Result<()> {
    let file = File::options().write(true).create(true).truncate(false).open(root.join("written"))?;
    file.write_all_at(&seed::bytes(number, 0, 65_536), number % 100 * 65_536)?;
    Ok(file.sync_all()?)
}

fn cut(root: &Path, number: u64) -> Result<()> {
    let file = File::options().write(true).create(true).truncate(false).open(root.join("cut"))?;
    file.write_all_at(&seed::bytes(number, 0, 100_000), 0)?;
    Ok(file.set_len(number % 50_000)?)
}

fn name(root: &Path, number: u64) -> Result<()> {
    let path = root.join(format!("name-{}", number % 10));
    fs::create_dir(&path)?;
    Ok(fs::remove_dir(&path)?)
}

fn read(root: &Path, _: u64) -> Result<()> {
    let read = uncached::read(root.join("read"))?;
    ensure!(read == seed::bytes(1, 0, 3_000_000), "wrong bytes");
    Ok(())
}

/// What programs do.
const STEPS: [(&str, Step); 4] = [("write", write), ("cut", cut), ("name", name), ("read", read)];

/// Does something while programs are at work, of which none may fail.
fn beside_programs<T>(root: &Path, work: impl FnOnce(&Programs) -> Result<T>) -> Result<T> {
    let programs = &Programs::default();
    std::thread::scope(|scope| -> Result<T> {
        let running = STEPS.map(|(what, step)| {
            let program = move || programs.go_on(what, |number| step(root, number));
            scope.spawn(program)
        });
        let done = work(programs);
        programs.stop.store(true, Ordering::Relaxed);
        for program in running {
            program.join().map_err(|_| anyhow::anyhow!("a program panicked"))??;
        }
        done
    })
}

/// A way to lose a link, for how many seconds, and who will have it back: files are open on the mount.
type Fault = (&'static str, u64, fn(&Host) -> Result<()>, fn(&Host) -> Result<Errand>);

/// The machine of the namespace, of a brick, of the mount is cut off, or receives and lets nothing out; for less and for longer than it takes
/// to notice.
#[test]
fn calls_go_on_when_links_are_back() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 4, replicas: 2 })?;
    cluster.allow_logs(&[OUTAGE]);
    let root = cluster.mountpoint().to_owned();
    fs::write(root.join("read"), seed::bytes(1, 0, 3_000_000))?;
    let hosts = [
        ("the namespace", cluster.namespace.host().clone()),
        ("a brick", cluster.bricks[1].host().clone()),
        ("the mount", cluster.client().clone()),
    ];
    let faults: [Fault; 2] =
        [("is cut off", 3, Host::cut, Host::healer), ("lets nothing out", 7, Host::mute, Host::unmuter)];
    let late = beside_programs(&root, |programs| {
        let mut late = Vec::new();
        for (who, host) in &hosts {
            for (how, away, lose, have_back) in faults {
                let back = have_back(host)?;
                lose(host)?;
                std::thread::sleep(Duration::from_secs(away));
                back.go()?;
                let back = Instant::now();
                std::thread::sleep(AFTERWARDS);
                cluster.wait_whole(LIMIT)?;
                let waits = programs.waits_after(back);
                eprintln!("{who} {how} for {away} s:");
                for (wait, call) in waits.iter().take(4) {
                    eprintln!("    {wait:.2?} of {:.2?}: {}", call.ended - call.begun, call.what);
                }
                let long = waits.iter().filter(|(wait, _)| *wait > GOES_ON_WITHIN);
                late.extend(long.map(|(wait, call)| format!("{who} {how}: {wait:?} {}", call.what)));
            }
        }
        Ok(late)
    })?;
    ensure!(late.is_empty(), "{late:#?}");
    cluster.check(true)?;
    cluster.finish()
}

/// A mount that reaches nobody does not take the others for gone: nothing is refused there, as where most members of the namespace are lost. Programs
/// wait, longer than a session lives without being heard, and go on when the link is back.
#[test]
fn a_mount_that_is_cut_off_is_not_read_only() -> Result<()> {
    // With members that answer it would be after 20 s without a leader.
    const AWAY: Duration = Duration::from_secs(28);
    let mut cluster = HostCluster::prepare_with_three_servers(Shape { bricks: 2, replicas: 2 })?;
    cluster.start_mount()?;
    cluster.allow_logs(&[OUTAGE]);
    let root = cluster.mountpoint().to_owned();
    fs::write(root.join("read"), seed::bytes(1, 0, 3_000_000))?;
    beside_programs(&root, |programs| {
        let back = cluster.client().healer()?;
        cluster.client().cut()?;
        std::thread::sleep(AWAY);
        // Calls may be done before it is known here that the link is back.
        let still_away = Instant::now();
        back.go()?;
        wait::until_true("all that waited is done", LIMIT, || {
            let waits = programs.waits_after(still_away);
            let has_waited =
                |what: &str| waits.iter().any(|(_, call)| call.what == what && call.begun < still_away);
            Ok(STEPS.iter().all(|(what, _)| has_waited(what)))
        })?;
        eprintln!("all programs go on after {:.2?}", still_away.elapsed());
        Ok(())
    })?;
    ensure!(!cluster.mount.log().warned("READ-ONLY"), "it took the namespace for gone");
    cluster.check(true)?;
    cluster.finish()
}

/// A firewall on the machine of the namespace lets nothing out to bricks, which it hears: files are cut and freed all the same, and its log
/// says what is wrong.
#[test]
fn a_namespace_that_can_only_answer_cuts_files() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 3, replicas: 2 })?;
    cluster.allow_log("reach");
    let path = cluster.mountpoint().join("file");
    fs::write(&path, seed::bytes(1, 0, 24 << 20))?;
    File::open(&path)?.sync_all()?;
    let host = cluster.namespace.host().clone();
    host.keep_from(BRICK_PORT)?;
    let file = File::options().write(true).open(&path)?;
    let begun = Instant::now();
    file.set_len(4096)?;
    let took = still::waited(begun);
    figure::timed("truncation while the namespace cannot open connections", took)?;
    file.set_len(1 << 20)?;
    let read = uncached::read(&path)?;
    ensure!(
        read[..4096] == seed::bytes(1, 0, 4096) && read[4096..].iter().all(|byte| *byte == 0),
        "it reads wrong"
    );
    drop(file);
    fs::remove_file(&path)?;
    let freed =
        || Ok(cluster.status()?["bricks"].as_array().context("no bricks")?.iter().all(|b| b["chunks"] == 0));
    wait::until_true("what was removed is freed", LIMIT, freed)?;
    wait::until_true("it is told", LIMIT, || {
        Ok(cluster.namespace.log().warned("requests travel in heartbeat replies"))
    })?;
    host.unmute()?;
    fs::write(&path, seed::bytes(2, 0, 1 << 20))?;
    File::options().write(true).open(&path)?.set_len(10)?;
    cluster.check(true)?;
    cluster.finish()
}

/// Received whole before it is passed on, it would take three times as long as on one link.
#[test]
fn a_large_write_crosses_the_links_of_its_chain_at_the_same_time() -> Result<()> {
    const MBIT: u32 = 25;
    let cluster = HostCluster::start(Shape { bricks: 3, replicas: 3 })?;
    cluster.bricks.iter().try_for_each(|brick| brick.host().limit(MBIT))?;
    let data = seed::bytes(1, 0, 1 << 20);
    let on_one_link = Duration::from_micros(8 * data.len() as u64) / MBIT;
    let file = File::create(cluster.mountpoint().join("written"))?;
    let mut shortest = Duration::MAX;
    for _ in 0..10 {
        let begun = Instant::now();
        file.write_all_at(&data, 0)?;
        file.sync_data()?;
        shortest = shortest.min(begun.elapsed());
    }
    drop(file);
    figure::record(
        "1 MiB to three replicas, against one link",
        shortest.div_duration_f64(on_one_link),
        "times",
    )?;
    cluster.check(true)?;
    cluster.finish()
}

/// Programs write, then read, more than the links carry in the time that one attempt may take. That only takes its time: no call fails,
/// and nobody is taken for gone.
#[test]
fn links_that_are_overrun_fail_nobody() -> Result<()> {
    const MBIT: u32 = 25;
    const FILES: u64 = 12;
    const BYTES: usize = 3 << 20;
    let mut cluster = HostCluster::start(Shape { bricks: 3, replicas: 3 })?;
    let roots = [cluster.mountpoint().to_owned(), cluster.add_mount()?, cluster.add_mount()?];
    cluster.allow_log("an operation hangs");
    cluster.all().iter().try_for_each(|process| process.host().limit(MBIT))?;
    cluster.wait_whole(LIMIT)?;
    let epochs = status::chain_epochs(&cluster.status()?)?;
    // All of it goes into each brick, and then into one mount.
    let on_one_link = Duration::from_micros(8 * FILES * BYTES as u64) / MBIT;
    let all_at_once = |what: &str, work: &(dyn Fn(u64) -> Result<()> + Sync)| {
        let begun = Instant::now();
        wait::together((0..FILES).map(|number| move || work(number)).collect())?;
        let took = still::waited(begun);
        figure::record(
            &format!("{what} on full links, against one link"),
            took.div_duration_f64(on_one_link),
            "times",
        )
    };
    all_at_once("written", &|number| {
        let file = File::create(roots[number as usize % 2].join(number.to_string()))?;
        file.write_all_at(&seed::bytes(number, 0, BYTES), 0)?;
        Ok(file.sync_all()?)
    })?;
    all_at_once("read", &|number| {
        ensure!(
            uncached::read(roots[2].join(number.to_string()))? == seed::bytes(number, 0, BYTES),
            "wrong bytes"
        );
        Ok(())
    })?;
    ensure!(status::chain_epochs(&cluster.status()?)? == epochs, "a brick has left a chain");
    cluster.finish()
}
