//! Locks that stay on one mount cost no message, and exclude and order as all locks do.

use std::fs::{self, File};
use std::ops::RangeInclusive;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::expected::{EVICTION, LOST_WRITES, OUTAGE};
use brickyard_tests::kernel::{LockKind, Mapping, RangeLock};
use brickyard_tests::seed::{self, Rng};
use brickyard_tests::test_dir::sized;
use brickyard_tests::{HostCluster, Shape, metrics};

use super::crashes::{crash_and_restart, mount};
use super::reads::open;

const PAGE: usize = 4096;
const HOSTS: usize = 3;

/// The descriptors of one host for one lock.
struct User {
    data: File,
    mapping: Mapping,
    lock: File,
}

/// A lock, and a file of two pages that it protects. The first page has a counter of stores, the second one of writes.
struct Subject {
    kind: LockKind,
    /// The names of the data and of the lock, which can be the same.
    names: [String; 2],
    users: [Option<User>; HOSTS],
    last_holder: usize,
    is_held: bool,
    /// The values that the counters may have. A failed holder widens them.
    counts: [RangeInclusive<u64>; 2],
    /// The lowest values that a failure of the last holder can leave.
    safe: [u64; 2],
}

impl Subject {
    fn new(dirs: &[PathBuf], kind: LockKind, has_lock_file: bool, first_holder: usize) -> Result<Subject> {
        let data = format!("{kind:?}-{has_lock_file}");
        let names = [data.clone(), if has_lock_file { format!("{data}.lock") } else { data }];
        names.iter().try_for_each(|name| fs::write(dirs[0].join(name), [0; 2 * PAGE]))?;
        let mut subject = Subject {
            kind,
            names,
            users: Default::default(),
            last_holder: first_holder,
            is_held: false,
            counts: [0..=0, 0..=0],
            safe: [0, 0],
        };
        dirs.iter().enumerate().try_for_each(|(host, dir)| subject.open_on(host, dir))?;
        Ok(subject)
    }

    fn open_on(&mut self, host: usize, dir: &Path) -> Result<()> {
        self.users[host] = None;
        let data = open(&dir.join(&self.names[0]))?;
        let lock = open(&dir.join(&self.names[1]))?;
        self.users[host] = Some(User { mapping: Mapping::shared(&data, 2 * PAGE)?, data, lock });
        Ok(())
    }

    fn user(&mut self, host: usize) -> Result<&mut User> {
        self.users[host].as_mut().context("the host has closed the file")
    }

    fn release(&mut self) -> Result<()> {
        if std::mem::take(&mut self.is_held) {
            self.kind.set(&self.user(self.last_holder)?.lock, RangeLock::Unlock)?;
            // An unlock writes back what `write` has put into the locked file.
            if self.names[0] == self.names[1] {
                self.safe[1] = *self.counts[1].start();
            }
        }
        Ok(())
    }

    /// Moves the lock to a host, which checks both counters.
    fn take(&mut self, host: usize, rng: &mut Rng) -> Result<()> {
        let kind = self.kind;
        let has_moved = host != self.last_holder;
        if has_moved && self.is_held {
            ensure!(!kind.try_exclusive(&self.user(host)?.lock)?, "two hosts hold the lock");
        }
        self.release()?;
        kind.set(&self.user(host)?.lock, RangeLock::Write)?;
        (self.last_holder, self.is_held) = (host, true);
        for page in 0..2 {
            let user = self.user(host)?;
            let mut word = [0; 8];
            if rng.chance(50) {
                user.data.read_exact_at(&mut word, (page * PAGE) as u64)?;
            } else {
                word.copy_from_slice(&user.mapping.read(page * PAGE, 8));
            }
            let seen = u64::from_le_bytes(word);
            let right = &self.counts[page];
            ensure!(right.contains(&seen), "page {page} has {seen} instead of {right:?}");
            self.counts[page] = seen..=seen;
            if has_moved {
                self.safe[page] = seen;
            }
        }
        Ok(())
    }

    /// Takes the lock, and raises the counters. It may keep the lock.
    fn turn(&mut self, host: usize, rng: &mut Rng) -> Result<()> {
        self.take(host, rng)?;
        let [stores, writes] = self.counts.each_ref().map(|count| count.end() + 1);
        let user = self.user(host)?;
        user.mapping.write(0, &stores.to_le_bytes());
        user.data.write_all_at(&writes.to_le_bytes(), PAGE as u64)?;
        self.counts = [stores..=stores, writes..=writes];
        if rng.chance(60) { self.release() } else { Ok(()) }
    }

    /// A host has failed, and another one takes a turn and keeps the lock.
    fn take_over(&mut self, failed: usize, rng: &mut Rng) -> Result<()> {
        if self.last_holder == failed {
            self.is_held = false;
            self.counts = [0, 1].map(|page| self.safe[page]..=*self.counts[page].end());
        }
        let host = (failed + 1) % HOSTS;
        let taken = self.turn(host, rng).and_then(|()| self.take(host, rng));
        taken.with_context(|| format!("{:?} after the failure of host {failed}", self.names))
    }
}

#[derive(Debug, Clone, Copy)]
enum Event {
    Nothing,
    Crash,
    Partition,
}

/// A host asks for each lock while it is cut off and the others hold them.
fn partition(cluster: &mut HostCluster, subjects: &mut [Subject], host: usize, rng: &mut Rng) -> Result<()> {
    let link = mount(cluster, host).host();
    let cutter = link.cutter()?;
    let healer = link.healer()?;
    cutter.go()?;
    let taken = subjects.iter_mut().try_for_each(|subject| subject.take_over(host, rng));
    std::thread::scope(|scope| {
        let users =
            subjects.iter().filter_map(|subject| Some((subject.kind, &subject.users[host].as_ref()?.lock)));
        let attempts: Vec<_> =
            users.map(|(kind, lock)| scope.spawn(move || kind.try_exclusive(lock))).collect();
        // A mount that trusts its delegation answers in this time.
        std::thread::sleep(Duration::from_millis(300));
        healer.go()?;
        taken?;
        for attempt in attempts {
            ensure!(!matches!(attempt.join(), Ok(Ok(true))), "the host that is cut off has got a lock");
        }
        Ok(())
    })
}

/// The files are new, so that their locks are delegated. Most begin on the host that fails.
fn run_round(
    cluster: &mut HostCluster,
    mounts: &[PathBuf],
    name: &str,
    event: Event,
    rng: &mut Rng,
) -> Result<()> {
    let dirs: Vec<PathBuf> = mounts.iter().map(|mount| mount.join(name)).collect();
    fs::create_dir(&dirs[0])?;
    let any_host = |rng: &mut Rng| rng.below(HOSTS as u64) as usize;
    let victim = any_host(rng);
    let mut subjects = Vec::new();
    for (kind, has_lock_file) in LockKind::ALL.into_iter().flat_map(|kind| [(kind, false), (kind, true)]) {
        let first_holder = if rng.chance(70) { victim } else { any_host(rng) };
        subjects.push(Subject::new(&dirs, kind, has_lock_file, first_holder)?);
    }
    for _ in 0..rng.between(10, 50) {
        let index = rng.below(subjects.len() as u64) as usize;
        let subject = &mut subjects[index];
        let host = if rng.chance(80) { subject.last_holder } else { any_host(rng) };
        subject.turn(host, rng).with_context(|| format!("{:?} on host {host}", subject.names))?;
    }
    match event {
        Event::Nothing => {}
        Event::Crash => {
            crash_and_restart(cluster, mounts, Some(victim))?;
            subjects.iter_mut().try_for_each(|subject| subject.take_over(victim, rng))?;
        }
        Event::Partition => partition(cluster, &mut subjects, victim, rng)?,
    }
    for subject in &mut subjects {
        if !matches!(event, Event::Nothing) {
            subject.open_on(victim, &dirs[victim])?;
        }
        for host in 0..HOSTS {
            subject
                .turn(host, rng)
                .with_context(|| format!("{:?} on host {host} at the end", subject.names))?;
        }
    }
    Ok(())
}

#[test]
fn locks_move_between_hosts_with_all_writes() -> Result<()> {
    use Event::{Crash, Nothing, Partition};
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    cluster.allow_logs(&[OUTAGE, EVICTION, LOST_WRITES]);
    let mounts = [
        cluster.mountpoint().to_owned(),
        cluster.add_mount()?,
        cluster.add_mount_with(metrics::MOUNT_OPTION)?,
    ];
    let mut rng = Rng::new(seed::of_this_run()?);
    let events = [Crash, Partition, Nothing, Nothing, Nothing, Nothing];
    for (round, event) in events.into_iter().cycle().take(sized(12, 120)?).enumerate() {
        run_round(&mut cluster, &mounts, &round.to_string(), event, &mut rng)
            .with_context(|| format!("round {round}, {event:?}"))?;
    }
    ensure!(metrics::of_mount(cluster.mounts[1].host(), "delegated_locks")? > 0, "no lock was delegated");
    cluster.check(true)?;
    cluster.finish()
}

#[test]
fn uncontested_locks_cost_no_message() -> Result<()> {
    const LOCKS: u64 = 1000;
    let mut cluster = HostCluster::start(Shape { bricks: 1, replicas: 1 })?;
    let dir = cluster.add_mount_with(metrics::MOUNT_OPTION)?;
    let count = |counter: &str| metrics::of_mount(cluster.mounts[0].host(), counter);
    let messages = || -> Result<u64> { Ok(count("meta_calls")? + count("brick_calls")?) };
    let mut mappings = Vec::new();
    for mapped_files in [10, 1000] {
        for number in mappings.len()..mapped_files {
            let path = dir.join(number.to_string());
            fs::write(&path, [1; PAGE])?;
            let mapping = Mapping::shared(&open(&path)?, PAGE)?;
            ensure!(mapping.read(0, 1) == [1]);
            mappings.push(mapping);
        }
        for kind in LockKind::ALL {
            let file = File::create_new(dir.join(format!("{kind:?}-{mapped_files}")))?;
            let take_and_release = || [RangeLock::Write, RangeLock::Unlock].map(|mode| kind.set(&file, mode));
            take_and_release().into_iter().collect::<Result<(), _>>()?;
            let before = messages()?;
            let delegated = count("delegated_locks")?;
            (0..LOCKS).flat_map(|_| take_and_release()).collect::<Result<(), _>>()?;
            let sent = messages()? - before;
            eprintln!("{sent} messages for {kind:?} with {mapped_files} mapped files");
            ensure!(count("delegated_locks")? - delegated == LOCKS, "the namespace has granted locks");
            // The mount's heartbeats and polls go on meanwhile.
            ensure!(sent < LOCKS / 20, "{sent} messages for {kind:?} with {mapped_files} mapped files");
        }
    }
    drop(mappings);
    cluster.finish()
}
