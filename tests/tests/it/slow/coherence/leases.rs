//! What machines know without asking the namespace: nobody ever sees anything old.

use std::io::ErrorKind;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use brickyard_tests::expected::OUTAGE;
use brickyard_tests::{HostCluster, Shape, figure, still, wait};
use rustix::process::Signal;

const LIMIT: Duration = Duration::from_secs(60);

/// What was done and acknowledged so far.
#[derive(Default)]
struct Done {
    made: AtomicU64,
    renamed: AtomicU64,
    /// Nothing more is to be changed.
    enough: AtomicBool,
    over: AtomicBool,
}

impl Done {
    /// Waits until so many more changes were made. The limit applies to each, so a slow machine passes and a stall fails.
    fn get_on(&self, changes: u64) -> Result<()> {
        let first = self.made.load(Ordering::SeqCst) + 1;
        (first..first + changes).try_for_each(|upto| {
            wait::until_true("changes go on", LIMIT, || Ok(self.made.load(Ordering::SeqCst) >= upto))
        })
    }
}

/// Looks at what is there until told that it is over: whatever was acknowledged before a look began is seen by it.
fn look(root: &Path, done: &Done) -> Result<u64> {
    let mut looks = 0;
    while !done.over.load(Ordering::SeqCst) {
        let made = done.made.load(Ordering::SeqCst);
        let seen = std::fs::metadata(root.join("made"))?.nlink() - 2;
        ensure!(seen >= made, "{made} directories were made, {seen} are seen");
        let renamed = done.renamed.load(Ordering::SeqCst);
        if let Some(former) = renamed.checked_sub(1) {
            let old = std::fs::metadata(root.join(format!("renamed/{former}/within")));
            let gone = old.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound);
            ensure!(gone, "it was renamed from {former} to {renamed}, and is there still: {old:?}");
        }
        looks += 1;
    }
    Ok(looks)
}

/// Changes directories through both machines in turns, and has each look at what the other one did.
fn change(mounts: &[PathBuf], done: &Done) -> Result<u64> {
    let mut round = 0;
    while !done.enough.load(Ordering::SeqCst) {
        let (root, other) = (&mounts[round as usize % 2], &mounts[(round as usize + 1) % 2]);
        std::fs::create_dir(root.join(format!("made/{round}")))?;
        done.made.store(round + 1, Ordering::SeqCst);
        let (from, to) = (format!("renamed/{round}"), format!("renamed/{}", round + 1));
        std::fs::rename(root.join(&from), root.join(&to))?;
        done.renamed.store(round + 1, Ordering::SeqCst);
        ensure!(other.join(&to).join("within").is_dir() && !other.join(&from).exists(), "{from} to {to}");
        let mode = 0o700 + round as u32 % 8;
        std::fs::set_permissions(root.join("mode"), PermissionsExt::from_mode(mode))?;
        let seen = std::fs::metadata(other.join("mode"))?.mode() & 0o777;
        ensure!(seen == mode, "mode {mode:o} was set, {seen:o} is seen");
        round += 1;
    }
    Ok(round)
}

fn nobody_sees_old_ones(
    cluster: &mut HostCluster,
    meanwhile: impl FnOnce(&mut HostCluster, &Done) -> Result<()>,
) -> Result<()> {
    let there = cluster.add_mount()?;
    let mounts = [cluster.mountpoint().to_owned(), there];
    for dir in ["made", "renamed/0/within", "mode"] {
        std::fs::create_dir_all(mounts[0].join(dir))?;
    }
    let done = Done::default();
    std::thread::scope(|scope| -> Result<()> {
        let lookers: Vec<_> = mounts.iter().map(|root| scope.spawn(|| look(root, &done))).collect();
        let changer = scope.spawn(|| change(&mounts, &done));
        let failed = meanwhile(cluster, &done);
        done.enough.store(true, Ordering::SeqCst);
        let changed = changer.join().map_err(|_| anyhow::anyhow!("it panicked"));
        done.over.store(true, Ordering::SeqCst);
        let mut looks = 0;
        for looker in lookers {
            looks += looker.join().map_err(|_| anyhow::anyhow!("a look panicked"))??;
        }
        let rounds = changed??;
        eprintln!("{rounds} rounds of changes, {looks} looks");
        failed?;
        ensure!(looks > rounds, "hardly anybody looked");
        Ok(())
    })
}

#[test]
fn directories_known_elsewhere_are_never_old() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    nobody_sees_old_ones(&mut cluster, |_, done| done.get_on(300))?;
    cluster.check(true)?;
    cluster.finish()
}

/// Files, and names in directories that were made here and are known as a whole.
#[test]
fn files_known_elsewhere_are_never_old() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    let other = cluster.add_mount()?;
    let mounts = [cluster.mountpoint().to_owned(), other];
    for round in 0..40 {
        let dir = format!("dir-{round}");
        let [here, there] = [0, 1].map(|side| mounts[(round + side) % 2].join(&dir));
        std::fs::create_dir(&here)?;
        let (file, seen) = (there.join("file"), here.join("file"));
        ensure!(!seen.exists(), "{dir}: it was made a moment ago");
        for length in [0, 1, 5_000, 70_000, 3] {
            std::fs::write(&file, vec![b'x'; length])?;
            let known = std::fs::metadata(&seen).with_context(|| format!("{dir}, {length} bytes"))?.len();
            ensure!(known == length as u64, "{dir}: {length} bytes were written, {known} are seen");
        }
        std::fs::set_permissions(&file, PermissionsExt::from_mode(0o640))?;
        std::fs::hard_link(&file, there.join("link"))?;
        let known = std::fs::metadata(&seen)?;
        ensure!((known.mode() & 0o777, known.nlink()) == (0o640, 2), "{dir}: {known:?}");
        std::fs::rename(&file, there.join("renamed"))?;
        ensure!(!seen.exists() && here.join("renamed").exists(), "{dir}: it was renamed");
        std::fs::remove_file(there.join("renamed"))?;
        ensure!(!here.join("renamed").exists(), "{dir}: it was removed");
        ensure!(std::fs::metadata(here.join("link"))?.nlink() == 1, "{dir}: it has another name");
    }
    cluster.check(true)?;
    cluster.finish()
}

/// Who sees that a file has left one directory finds it in the other, though that was known to be empty.
#[test]
fn a_file_that_moves_is_always_somewhere() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    let (here, there) = (cluster.mountpoint().to_owned(), cluster.add_mount()?);
    for round in 0..100 {
        let [from, to] = ["from", "to"].map(|name| format!("{name}-{round}"));
        std::fs::create_dir(there.join(&from))?;
        std::fs::write(there.join(&from).join("x"), b"x")?;
        std::fs::create_dir(here.join(&to))?;
        std::thread::scope(|scope| -> Result<()> {
            let moving =
                scope.spawn(|| std::fs::rename(there.join(&from).join("x"), there.join(&to).join("x")));
            let begun = Instant::now();
            while here.join(&from).join("x").exists() {
                ensure!(begun.elapsed() < LIMIT, "round {round}: it does not move");
            }
            ensure!(here.join(&to).join("x").exists(), "round {round}: it is nowhere");
            moving.join().map_err(|_| anyhow::anyhow!("it panicked"))??;
            Ok(())
        })?;
    }
    cluster.finish()
}

/// A file that is open is known by a lease, too: until it is written to here, or changed elsewhere.
#[test]
fn an_open_file_is_never_old() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    let (here, there) = (cluster.mountpoint().to_owned(), cluster.add_mount()?);
    // Each time another one: what was recalled is not leased for a while.
    for name in (0..20).map(|round| format!("file-{round}")) {
        let file = std::fs::File::create_new(here.join(&name))?;
        let holds = |expected: &[u8]| {
            // The second time it is known.
            for _ in 0..2 {
                let length = file.metadata()?.len();
                ensure!(length == expected.len() as u64, "{name}: {length} bytes, not {}", expected.len());
                let mut read = vec![0; expected.len()];
                file.read_exact_at(&mut read, 0)?;
                ensure!(read == expected, "{name}: old bytes");
            }
            Ok(())
        };
        holds(&[])?;
        file.write_all_at(&[1; 9000], 0)?;
        holds(&[1; 9000])?;
        file.sync_all()?;
        holds(&[1; 9000])?;
        std::fs::File::options().write(true).open(there.join(&name))?.write_all_at(&[2; 9000], 0)?;
        holds(&[2; 9000])?;
        std::fs::write(there.join(&name), [3; 100])?;
        holds(&[3; 100])?;
    }
    cluster.finish()
}

/// The kernel keeps attributes of directories for a moment, and asks for no name where one is open: it is made to forget them.
#[test]
fn an_open_directory_is_never_old() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    let mounts = [cluster.mountpoint().to_owned(), cluster.add_mount_with(",dirsync")?];
    // Each time another one: what was recalled is not leased for a while.
    for round in 0..100 {
        let [here, there] = [0, 1].map(|side| mounts[(round + side) % 2].join(format!("dir-{round}")));
        std::fs::create_dir(&here)?;
        let dir = std::fs::File::open(&here)?;
        let change = || match round % 4 < 2 {
            true => std::fs::create_dir(there.join("within")),
            false => std::fs::set_permissions(&there, PermissionsExt::from_mode(0o701)),
        };
        std::thread::scope(|scope| -> Result<()> {
            let changing = scope.spawn(change);
            while !changing.is_finished() {
                dir.metadata()?;
            }
            let seen = dir.metadata()?;
            changing.join().map_err(|_| anyhow::anyhow!("it panicked"))??;
            ensure!(seen.nlink() == 3 || seen.mode() & 0o777 == 0o701, "round {round}: {seen:?}");
            Ok(())
        })?;
    }
    cluster.finish()
}

/// What the one knew who led before is not believed by the next one.
#[test]
fn directories_are_never_old_when_leaders_die() -> Result<()> {
    let mut cluster = HostCluster::prepare_with_three_servers(Shape { bricks: 2, replicas: 2 })?;
    cluster.start_mount()?;
    cluster.allow_logs(&[OUTAGE]);
    nobody_sees_old_ones(&mut cluster, |cluster, done| {
        for _ in 0..3 {
            done.get_on(50)?;
            let leader = cluster.leader()?;
            leader.kill9()?;
            leader.start()?;
        }
        done.get_on(50)
    })?;
    cluster.finish()
}

/// Nor is what was known by leases of a leader that has handed over to another one, as before its machine is maintained.
#[test]
fn directories_are_never_old_when_another_one_is_to_lead() -> Result<()> {
    let mut cluster = HostCluster::prepare_with_three_servers(Shape { bricks: 2, replicas: 2 })?;
    cluster.start_mount()?;
    cluster.allow_logs(&[OUTAGE]);
    nobody_sees_old_ones(&mut cluster, |cluster, done| {
        for _ in 0..6 {
            done.get_on(50)?;
            let leads = cluster.leader()?.host().address();
            let all = cluster.namespace_processes();
            let next = all.iter().map(|member| member.host().address()).find(|member| *member != leads);
            let next = format!("{}:7000", next.context("there is no other member")?);
            cluster.admin(&["namespace", "lead", &next])?.ok()?;
        }
        done.get_on(50)
    })?;
    cluster.finish()
}

/// A machine that stands still is waited for as long as its leases last, and sees what is new when it goes on.
#[test]
fn a_machine_that_stands_still_holds_nobody_up() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    cluster.allow_logs(&[OUTAGE]);
    let (here, there) = (cluster.mountpoint().to_owned(), cluster.add_mount()?);
    std::fs::create_dir(here.join("dir"))?;
    for round in 0..5 {
        ensure!(there.join("dir").is_dir());
        let mount = cluster.mounts.last().context("no second mount")?;
        mount.signal(Signal::STOP)?;
        let begun = Instant::now();
        let mode = 0o700 + round;
        let set = std::fs::set_permissions(here.join("dir"), PermissionsExt::from_mode(mode));
        let took = still::waited(begun);
        mount.signal(Signal::CONT)?;
        set?;
        figure::timed("metadata operation while a lease holder is paused", took)?;
        let seen = std::fs::metadata(there.join("dir"))?.mode() & 0o777;
        ensure!(seen == mode, "mode {mode:o} was set, {seen:o} is seen");
    }
    cluster.finish()
}

/// One that stood still for longer than its leases last, and its session, answers nothing by them when it goes on: not what it was asked meanwhile,
/// either.
#[test]
fn a_machine_that_stood_still_answers_nothing_old() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    cluster.allow_logs(&[OUTAGE]);
    let (here, there) = (cluster.mountpoint().to_owned(), cluster.add_mount()?);
    let mount = cluster.mounts.last().context("no second mount")?;
    for seconds in [1, 3, 20] {
        let names = ["dir", "file", "old", "new"].map(|name| format!("{name}-{seconds}"));
        let [dir, file, old, new] = names.each_ref().map(|name| here.join(name));
        std::fs::create_dir(&dir)?;
        std::fs::write(&file, b"short")?;
        std::fs::write(&old, b"")?;
        let look = |name: &String| std::fs::metadata(there.join(name));
        let known = names.each_ref().map(look);
        ensure!(known.iter().map(Result::is_ok).eq([true, true, true, false]), "{known:?}");
        mount.signal(Signal::STOP)?;
        let changed = std::fs::set_permissions(&dir, PermissionsExt::from_mode(0o711))
            .and_then(|()| std::fs::write(&file, vec![b'x'; 70_000]))
            .and_then(|()| std::fs::rename(&old, &new));
        std::thread::sleep(Duration::from_secs(seconds));
        let seen = std::thread::scope(|scope| {
            let looks = names.each_ref().map(|name| scope.spawn(move || look(name)));
            // Time for them to be asked for.
            std::thread::sleep(Duration::from_millis(200));
            let goes_on = mount.signal(Signal::CONT);
            let seen = looks.map(|look| look.join().map_err(|_| anyhow::anyhow!("a look panicked")));
            goes_on.map(|()| seen)
        })?;
        changed?;
        let [dir, file, old, new] = seen;
        let (mode, length) = (dir??.mode() & 0o777, file??.len());
        ensure!((mode, length) == (0o711, 70_000), "after {seconds} s: mode {mode:o}, {length} bytes");
        let gone = old?;
        ensure!(gone.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound), "{gone:?}");
        new?.with_context(|| format!("after {seconds} s the new name is not there"))?;
    }
    cluster.finish()
}
