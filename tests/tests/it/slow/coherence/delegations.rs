//! Directories that belong to one machine for a while: others see all that was done there, whenever they look, and whatever dies meanwhile.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::ops::Range;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::expected::{EVICTION, LOST_WRITES, OUTAGE};
use brickyard_tests::run::NOBODY;
use brickyard_tests::seed::Rng;
use brickyard_tests::{HostCluster, Run, Shape, figure, metrics, still};
use rustix::fs::{CWD, FileType, FlockOperation, OFlags, RenameFlags, flock, mknodat, renameat_with};
use rustix::process::Signal;

/// All that is to be seen of something: attributes, and what is in it.
#[derive(Debug, PartialEq, Eq)]
struct Seen {
    attributes: [u64; 7],
    mtime: (i64, i64),
    ctime_nanos: i64,
    content: Vec<u8>,
}

fn see(path: &Path) -> Result<Seen> {
    let found = std::fs::symlink_metadata(path).with_context(|| path.display().to_string())?;
    let content = if found.is_file() {
        std::fs::read(path)?
    } else if found.is_symlink() {
        std::fs::read_link(path)?.into_os_string().into_encoded_bytes()
    } else {
        Vec::new()
    };
    Ok(Seen {
        attributes: [
            found.ino(),
            found.mode().into(),
            found.nlink(),
            found.uid().into(),
            found.gid().into(),
            found.size(),
            found.rdev(),
        ],
        mtime: (found.mtime(), found.mtime_nsec()),
        ctime_nanos: found.ctime() * 1_000_000_000 + found.ctime_nsec(),
        content,
    })
}

/// Everything below a directory, and itself: attributes first, since a listing waits for the namespace.
fn see_all(root: &Path, known: &[PathBuf]) -> Result<BTreeMap<PathBuf, Seen>> {
    let mut all = BTreeMap::new();
    for path in known {
        all.insert(path.clone(), see(&root.join(path))?);
    }
    let mut dirs = vec![PathBuf::new()];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(root.join(&dir))? {
            let entry = entry?;
            let path = dir.join(entry.file_name());
            if entry.file_type()?.is_dir() {
                dirs.push(path.clone());
            }
            if !all.contains_key(&path) {
                all.insert(path.clone(), see(&root.join(&path))?);
            }
        }
        if !all.contains_key(&dir) {
            all.insert(dir.clone(), see(&root.join(&dir))?);
        }
    }
    Ok(all)
}

fn ensure_same(first: &BTreeMap<PathBuf, Seen>, later: &BTreeMap<PathBuf, Seen>) -> Result<()> {
    for (path, seen) in first {
        let other = later.get(path);
        ensure!(other == Some(seen), "{}:\n{seen:?} first,\n{other:?} later", path.display());
    }
    ensure!(first.len() == later.len(), "{} names first, {} later", first.len(), later.len());
    Ok(())
}

/// What is done at random to names in a directory, and which there are.
struct Work<'a> {
    root: &'a Path,
    random: Rng,
    dirs: Vec<PathBuf>,
    files: Vec<PathBuf>,
    made: u32,
}

impl<'a> Work<'a> {
    fn new(root: &'a Path, seed: u64) -> Self {
        Self { root, random: Rng::new(seed), dirs: vec![PathBuf::new()], files: Vec::new(), made: 0 }
    }

    fn pick(&mut self, count: usize) -> usize {
        self.random.below(count as u64) as usize
    }

    fn new_path(&mut self) -> PathBuf {
        self.made += 1;
        let dir = self.pick(self.dirs.len());
        self.dirs[dir].join(format!("n{}", self.made))
    }

    fn step(&mut self) -> Result<()> {
        let root = self.root;
        let verb = self.pick(14);
        if verb < 5 || verb == 12 || self.files.is_empty() {
            let path = self.new_path();
            match verb {
                0 => {
                    std::fs::create_dir(root.join(&path))?;
                    self.dirs.push(path);
                    return Ok(());
                }
                1 => symlink(format!("to/{verb}"), root.join(&path))?,
                2 => {
                    let len = self.pick(9000);
                    std::fs::write(root.join(&path), vec![b'x'; len])?;
                }
                3 => {
                    let flags = OFlags::CREATE | OFlags::EXCL | OFlags::RDONLY | OFlags::CLOEXEC;
                    drop(rustix::fs::open(root.join(&path), flags, 0o640.into())?);
                }
                12 => mknodat(CWD, root.join(&path), FileType::Fifo, 0o640.into(), 0)?,
                _ => drop(File::create_new(root.join(&path))?),
            }
            self.files.push(path);
            return Ok(());
        }
        let at = self.pick(self.files.len());
        let path = root.join(&self.files[at]);
        let is_file = path.symlink_metadata()?.is_file();
        match verb {
            5 => {
                std::fs::remove_file(path)?;
                self.files.swap_remove(at);
            }
            6 | 7 => {
                let to = self.new_path();
                std::fs::rename(path, root.join(&to))?;
                self.files[at] = to;
            }
            8 => {
                let onto = self.pick(self.files.len());
                if onto != at {
                    std::fs::rename(&path, root.join(&self.files[onto]))?;
                    // Two names of one file stay as they are.
                    if path.symlink_metadata().is_err() {
                        self.files.swap_remove(at);
                    }
                }
            }
            9 if is_file => {
                let mode = 0o600 + self.random.below(0o100) as u32;
                std::fs::set_permissions(path, PermissionsExt::from_mode(mode))?;
            }
            10 if is_file => {
                OpenOptions::new().append(true).open(path)?.write_all(b"more")?;
            }
            11 if is_file => {
                let time = SystemTime::UNIX_EPOCH + Duration::from_secs(self.random.between(1, 1 << 30));
                File::options().write(true).open(path)?.set_modified(time)?;
            }
            13 => {
                let to = self.new_path();
                std::fs::hard_link(path, root.join(&to))?;
                self.files.push(to);
            }
            _ => {}
        }
        Ok(())
    }

    fn known(&self) -> Vec<PathBuf> {
        self.dirs.iter().chain(&self.files).cloned().collect()
    }
}

/// What is known here without asking is what everybody sees.
#[test]
fn another_machine_sees_all_that_was_done() -> Result<()> {
    both_see_the_same(2, 0..12)
}

/// The same where the namespace keeps what is in small files: it has as many members as there are copies of data.
#[test]
fn another_machine_sees_all_small_files() -> Result<()> {
    both_see_the_same(1, 20..30)
}

fn both_see_the_same(replicas: u32, seeds: Range<u64>) -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas })?;
    let (here, there) = (cluster.add_mount()?, cluster.mountpoint().to_owned());
    for seed in seeds {
        let dir = format!("dir-{seed}");
        std::fs::create_dir(here.join(&dir))?;
        let mine = here.join(&dir);
        let mut work = Work::new(&mine, seed);
        for _ in 0..150 {
            work.step().with_context(|| format!("seed {seed}"))?;
        }
        let known = work.known();
        let ours = see_all(&mine, &known)?;
        let theirs = see_all(&there.join(&dir), &[])?;
        ensure_same(&ours, &theirs).with_context(|| format!("seed {seed}"))?;
        // And on, now that both look at it.
        for _ in 0..30 {
            work.step()?;
        }
        let theirs = see_all(&there.join(&dir), &work.known())?;
        ensure_same(&theirs, &see_all(&mine, &[])?).with_context(|| format!("seed {seed}, afterwards"))?;
    }
    cluster.check(true)?;
    cluster.finish()
}

/// A file that is replaced has one link less, whoever had the directory when it was made.
#[test]
fn a_replaced_file_is_known_by_its_other_name() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    let here = cluster.add_mount()?;
    for round in 0..40 {
        let dir = here.join(format!("dir-{round}"));
        std::fs::create_dir(&dir)?;
        for name in ["new", "old"] {
            File::create_new(dir.join(name))?;
        }
        std::fs::hard_link(dir.join("old"), dir.join("other"))?;
        // The directory is being taken by now.
        let before = dir.join("other").metadata()?;
        std::thread::sleep(Duration::from_millis(round % 20));
        std::fs::rename(dir.join("new"), dir.join("old"))?;
        let after = dir.join("other").metadata()?;
        let is_later = (after.ctime(), after.ctime_nsec()) > (before.ctime(), before.ctime_nsec());
        ensure!(after.nlink() == 1 && is_later, "round {round}: {} links", after.nlink());
    }
    cluster.finish()
}

/// What leaves a directory, or comes to it from elsewhere, is everybody's at once.
#[test]
fn what_others_can_find_is_never_old() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    let (here, there) = (cluster.add_mount()?, cluster.mountpoint().to_owned());
    std::fs::create_dir(here.join("everybodys"))?;
    for round in 0..8 {
        let dir = format!("dir-{round}");
        let (mine, theirs) = (here.join(&dir), there.join(&dir));
        std::fs::create_dir(&mine)?;
        for number in 0..20 {
            std::fs::write(mine.join(format!("{number}")), format!("{number}"))?;
        }
        // By a name elsewhere others find it, and need not look into the directory.
        let link = format!("everybodys/{round}");
        std::fs::hard_link(mine.join("3"), here.join(&link))?;
        std::fs::write(there.join(&link), "longer than it was")?;
        ensure!(std::fs::read(mine.join("3"))? == b"longer than it was", "round {round}");
        std::fs::set_permissions(mine.join("3"), PermissionsExt::from_mode(0o640))?;
        ensure!(std::fs::metadata(there.join(&link))?.mode() & 0o777 == 0o640, "round {round}");
        // Others look, and change something; here that is seen by whoever looks next.
        File::create_new(mine.join("before"))?;
        ensure!(std::fs::metadata(&theirs)?.is_dir() && theirs.join("before").exists());
        for number in 0..10 {
            let name = format!("theirs-{number}");
            File::create_new(theirs.join(&name))?;
            ensure!(mine.join(&name).exists(), "round {round}: {name} is not seen");
            std::fs::remove_file(mine.join(&name))?;
            ensure!(!theirs.join(&name).exists(), "round {round}: {name} is there still");
        }
    }
    // More than one call can carry.
    let links = here.join("links");
    std::fs::create_dir(&links)?;
    let target = "t".repeat(4000);
    for number in 0..600 {
        symlink(&target, links.join(format!("{number}")))?;
    }
    for number in 0..600 {
        ensure!(std::fs::read_link(there.join(format!("links/{number}")))?.as_os_str().len() == target.len());
    }
    std::fs::remove_dir_all(&links)?;
    ensure!(!there.join("links").exists());
    link_counts_are_never_old(&here, &there)?;
    cluster.check(true)?;
    cluster.finish()
}

/// Another host has a descriptor of a file, and reads it by a link outside the delegated directory.
fn link_counts_are_never_old(here: &Path, there: &Path) -> Result<()> {
    for round in 0..6 {
        let dir = format!("counted-{round}");
        let link = there.join(format!("link-{round}"));
        std::fs::create_dir(there.join(&dir))?;
        let descriptor = File::create_new(&link)?;
        std::fs::hard_link(&link, there.join(&dir).join("old"))?;
        let mine = here.join(&dir);
        for number in 0..20 {
            File::create_new(mine.join(format!("{number}")))?;
        }
        ensure!(descriptor.metadata()?.nlink() == 2, "round {round}");
        if round < 3 {
            std::fs::remove_file(mine.join("old"))?;
        } else {
            std::fs::rename(mine.join("0"), mine.join("old"))?;
        }
        let seen = if round % 2 == 0 { descriptor.metadata()? } else { link.metadata()? };
        ensure!(seen.nlink() == 1, "round {round}: {} links", seen.nlink());
    }
    Ok(())
}

/// What was followed by `fsync` is there when the mount was killed; of the rest nothing is there without what was done before it.
#[test]
fn what_was_synced_survives_the_mount() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    cluster.allow_logs(&[OUTAGE, EVICTION]);
    let here = cluster.add_mount()?;
    for round in 0..6 {
        let dir = here.join(format!("dir-{round}"));
        std::fs::create_dir(&dir)?;
        for number in 0..300 {
            File::create_new(dir.join(format!("{number}")))?;
        }
        match round % 2 {
            0 => File::open(&dir)?.sync_all()?,
            _ => File::open(dir.join("299"))?.sync_all()?,
        }
        for number in 300..300 + 100 * round {
            File::create_new(dir.join(format!("{number}")))?;
        }
        cluster.mounts[0].kill9()?;
        cluster.mounts[0].start()?;
        let mut numbers = Vec::new();
        for entry in std::fs::read_dir(&dir)? {
            numbers.push(entry?.file_name().to_string_lossy().parse::<u32>()?);
        }
        numbers.sort_unstable();
        ensure!(numbers.len() >= 300, "round {round}: {} files are left of 300", numbers.len());
        let is_whole = numbers.iter().enumerate().all(|(place, number)| place as u32 == *number);
        ensure!(is_whole, "round {round}: some are missing before others: {numbers:?}");
    }
    cluster.check(true)?;
    cluster.finish()
}

/// The same of what is in small files. One that took the place of another one has the content of either, whenever the mount was killed.
#[test]
fn small_files_that_were_synced_survive_the_mount() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 1, replicas: 1 })?;
    cluster.allow_logs(&[OUTAGE, EVICTION]);
    let here = cluster.add_mount()?;
    let text = |number: u32| format!("{number:0300}");
    for round in 0..6 {
        let mine = here.join(format!("dir-{round}"));
        std::fs::create_dir(&mine)?;
        std::fs::write(mine.join("current"), text(0))?;
        for number in 0..300 {
            std::fs::write(mine.join(format!("{number}")), text(number))?;
        }
        File::open(mine.join("299"))?.sync_all()?;
        for number in 1..100 * round {
            std::fs::write(mine.join("new"), text(number))?;
            std::fs::rename(mine.join("new"), mine.join("current"))?;
        }
        cluster.mounts[0].kill9()?;
        cluster.mounts[0].start()?;
        for number in 0..300 {
            let found = std::fs::read_to_string(mine.join(format!("{number}")))?;
            ensure!(found == text(number), "round {round}, {number}: {found:?}");
        }
        let current = std::fs::read_to_string(mine.join("current"))?;
        let is_one = current.len() == 300 && current.parse::<u32>().is_ok();
        ensure!(is_one, "round {round}: {current:?} was never there");
    }
    cluster.check(true)?;
    cluster.finish()
}

/// With these options all is there that was done before the mount was killed, without any `fsync`.
#[test]
fn names_are_durable_at_once_where_that_is_asked_for() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    cluster.allow_logs(&[OUTAGE, EVICTION]);
    for (at, option) in [",dirsync", ",sync", ",class=ha"].into_iter().enumerate() {
        let here = cluster.add_mount_with(option)?;
        for round in 0..3 {
            let dir = here.join(format!("dir-{at}-{round}"));
            std::fs::create_dir(&dir)?;
            for number in 0..200 {
                File::create_new(dir.join(format!("{number}")))?;
            }
            cluster.mounts[at].kill9()?;
            cluster.mounts[at].start()?;
            let left = std::fs::read_dir(&dir)?.count();
            ensure!(left == 200, "{option}, round {round}: {left} files are left of 200");
        }
    }
    cluster.check(true)?;
    cluster.finish()
}

/// The first of many files are made without asking. Limits of a directory and of a user hold to the last one all the same.
#[test]
fn a_limit_is_held_to_the_last_file() -> Result<()> {
    // The last 4096 are asked for.
    const MOST: usize = 4096 + 1000;
    let mut cluster = HostCluster::start(Shape { bricks: 1, replicas: 1 })?;
    let (here, there) = (cluster.add_mount()?, cluster.mountpoint().to_owned());
    let fill = |name: &str, uid: u32, of: &[&str]| -> Result<Run> {
        let dir = here.join(name);
        std::fs::create_dir(&dir)?;
        chown(&dir, Some(uid), Some(uid))?;
        let most = MOST.to_string();
        Run::new(binary()?).args(["quota", "set", "--files", most.as_str()]).args(of).arg(&dir).ok()?;
        let script = "n=0; while true > $n; do n=$((n + 1)); done; exit 1";
        Ok(Run::as_user(uid, "sh").args(["-c", script]).cwd(dir))
    };
    let by_root = fill("limited", 0, &[])?;
    let by_user = fill("own", NOBODY, &["--user", &NOBODY.to_string()])?;
    let by_root = std::thread::spawn(move || by_root.run());
    let by_user = by_user.run()?;
    let by_root = by_root.join().map_err(|_| anyhow::anyhow!("it panicked"))??;
    // The user's directory counts for him.
    for (done, name, most) in [(by_root, "limited", MOST), (by_user, "own", MOST - 1)] {
        ensure!(!done.status.success() && done.error_text().contains("quota exceeded"), "{name}: {done:?}");
        let made = std::fs::read_dir(there.join(name))?.count();
        ensure!(made == most, "{name}: {made} files, not {most}");
    }
    cluster.check(false)?;
    cluster.finish()
}

/// The death of a leader only delays the work on a tree. Each kill waits for progress: leaders that live for
/// milliseconds serve nobody, and a call then fails after a minute.
#[test]
fn a_tree_is_made_while_leaders_die() -> Result<()> {
    const KILLS: usize = 6;
    const STEPS_BETWEEN_KILLS: usize = 100;
    let mut cluster = HostCluster::prepare_with_three_servers(Shape { bricks: 2, replicas: 2 })?;
    cluster.start_mount()?;
    cluster.allow_logs(&[OUTAGE]);
    let (here, there) = (cluster.add_mount()?, cluster.mountpoint().to_owned());
    std::fs::create_dir(here.join("tree"))?;
    let mine = here.join("tree");
    let mut work = Work::new(&mine, 77);
    for _ in 0..KILLS {
        (0..STEPS_BETWEEN_KILLS).try_for_each(|_| work.step())?;
        let leader = cluster.leader()?;
        let has_restarted = AtomicBool::new(false);
        std::thread::scope(|scope| -> Result<()> {
            let worker = scope.spawn(|| {
                while !has_restarted.load(Ordering::SeqCst) {
                    work.step()?;
                }
                anyhow::Ok(())
            });
            // The kill meets the worker in the middle of its steps.
            std::thread::sleep(Duration::from_millis(50));
            let restart = leader.kill9().and_then(|()| leader.start());
            has_restarted.store(true, Ordering::SeqCst);
            restart?;
            worker.join().map_err(|_| anyhow::anyhow!("the worker panicked"))?
        })?;
    }
    let ours = see_all(&mine, &work.known())?;
    ensure_same(&ours, &see_all(&there.join("tree"), &[])?)?;
    cluster.check(true)?;
    cluster.finish()
}

/// A machine that stands still does not keep others out for longer than some seconds, and finds what it had done in its place afterwards. Nothing but
/// the directory is lost to it: it has its locks still.
#[test]
fn a_machine_that_stands_still_keeps_its_directory_for_seconds() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    cluster.allow_logs(&[OUTAGE, EVICTION]);
    let (here, there) = (cluster.add_mount()?, cluster.mountpoint().to_owned());
    std::fs::create_dir(here.join("dir"))?;
    for number in 0..200 {
        File::create_new(here.join(format!("dir/{number}")))?;
    }
    let mut held = File::create_new(here.join("held"))?;
    flock(&held, FlockOperation::LockExclusive)?;
    held.write_all(b"before")?;
    cluster.mounts[0].signal(Signal::STOP)?;
    let begun = Instant::now();
    let seen = std::fs::read_dir(there.join("dir"))?.count();
    let waited = still::waited(begun);
    File::create_new(there.join("dir/theirs"))?;
    cluster.mounts[0].signal(Signal::CONT)?;
    ensure!(here.join("dir/theirs").exists(), "it goes on in what is not its own any more");
    held.write_all(b", after").context("the lock is lost")?;
    held.sync_all()?;
    let theirs = File::open(there.join("held"))?;
    ensure!(flock(&theirs, FlockOperation::NonBlockingLockExclusive).is_err(), "the lock is lost");
    ensure!(std::fs::read(there.join("held"))? == b"before, after");
    figure::timed("wait for the delegation of a paused machine", waited)?;
    ensure!(seen <= 200);
    // What was done in the last moment is told when it goes on.
    brickyard_tests::wait::until_true("all names are there", Duration::from_secs(60), || {
        Ok(std::fs::read_dir(there.join("dir"))?.count() == 201)
    })?;
    File::create_new(here.join("dir/later"))?;
    ensure!(there.join("dir/later").exists());
    cluster.check(true)?;
    cluster.finish()
}

/// Each call takes a lock by a name. The first machine is cut off when it has the directory's delegation.
#[test]
fn a_host_that_is_cut_off_gets_no_lock_by_a_name() -> Result<()> {
    type Take = fn(&Path) -> std::io::Result<()>;
    const WAYS: [Take; 5] = [
        |dir| std::fs::create_dir(dir.join("lock")),
        |dir| File::create_new(dir.join("lock")).map(drop),
        |dir| symlink("mine", dir.join("lock")),
        |dir| std::fs::hard_link(dir.join("0"), dir.join("lock")),
        |dir| Ok(renameat_with(CWD, dir.join("0"), CWD, dir.join("lock"), RenameFlags::NOREPLACE)?),
    ];
    let mut cluster = HostCluster::start(Shape { bricks: 1, replicas: 1 })?;
    cluster.allow_logs(&[OUTAGE, EVICTION, LOST_WRITES]);
    let here = cluster.add_mount_with(metrics::MOUNT_OPTION)?;
    let there = cluster.mountpoint().to_owned();
    let host = cluster.mounts[0].host().clone();
    let cutter = host.cutter()?;
    let healer = host.healer()?;
    let dirs = |mount: &Path| std::array::from_fn::<_, { WAYS.len() }, _>(|way| mount.join(way.to_string()));
    dirs(&here).iter().try_for_each(std::fs::create_dir)?;
    for number in 0..20 {
        dirs(&here).iter().try_for_each(|dir| File::create_new(dir.join(number.to_string())).map(drop))?;
    }
    cutter.go()?;
    let take_all = |mount: &Path| {
        let takers = dirs(mount).into_iter().zip(WAYS);
        takers.map(|(dir, take)| std::thread::spawn(move || take(&dir))).collect::<Vec<_>>()
    };
    let results = |takers: Vec<JoinHandle<_>>| -> Result<Vec<std::io::Result<()>>> {
        takers.into_iter().map(|taker| taker.join().ok().context("a thread has panicked")).collect()
    };
    let cut_off = take_all(&here);
    let others = results(take_all(&there))?;
    healer.go()?;
    for (way, pair) in results(cut_off)?.into_iter().zip(others).enumerate() {
        ensure!(pair.0.is_ok() != pair.1.is_ok(), "way {way}: {pair:?}");
    }
    // The mount would report the rejected steps at its end.
    ensure!(matches!(rustix::fs::fsync(File::open(&here)?), Ok(()) | Err(rustix::io::Errno::IO)));
    ensure!(metrics::of_mount(&host, "delegated_operations")? > 0, "the machine had no delegation");
    cluster.check(true)?;
    cluster.finish()
}
