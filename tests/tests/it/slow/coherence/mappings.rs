//! A lock orders mappings and every other use of the kernel's pages. Stores without a lock fail or are kept.
//!
//! The checks share one cluster. The last two are about other calls, and are here because they need no further one.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, OpenOptionsExt, symlink};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::expected::OUTAGE;
use brickyard_tests::kernel::{self, LockKind, Mapping, RangeLock};
use brickyard_tests::mapped::{MappedFile, Way};
use brickyard_tests::run::Group;
use brickyard_tests::{HostCluster, Run, Shape, metrics, seed, wait};
use rustix::fs::{SeekFrom, seek};
use rustix::process::Signal;

use crate::slow::coherence::reads::{ensure_bytes, open};

const LIMIT: Duration = Duration::from_secs(60);
const PAGE: usize = 4096;

/// How a writer ends its exclusive lock.
#[derive(Debug, Clone, Copy)]
enum Release {
    Unlock,
    Convert,
    Close,
}

/// What one machine has open.
struct User {
    data: MappedFile,
    kind: LockKind,
    lock_path: PathBuf,
    lock: File,
}

impl User {
    fn new(dir: &Path, machine: usize, kind: LockKind, lock_name: &str) -> Result<User> {
        let data = MappedFile::open(&dir.join("data"), &dir.join(format!("copy-{machine}")))?;
        let lock_path = dir.join(lock_name);
        Ok(User { data, kind, lock: open(&lock_path)?, lock_path })
    }

    fn set_lock(&self, mode: RangeLock) -> Result<()> {
        Ok(self.kind.set(&self.lock, mode)?)
    }

    /// Under an exclusive lock, appends to the file, and stores into its first and its last page. It calls no `msync`.
    fn write(&mut self, content: &mut Vec<u8>, release: Release) -> Result<()> {
        self.set_lock(RangeLock::Write)?;
        let end = content.len();
        content.extend(seed::bytes(end as u64, 0, 3000));
        self.data.file.write_all_at(&content[end..], end as u64)?;
        for at in [0, content.len() - 8] {
            let word = end.to_le_bytes();
            self.data.mapping.write(at, &word);
            content[at..at + word.len()].copy_from_slice(&word);
        }
        match release {
            Release::Unlock => self.set_lock(RangeLock::Unlock)?,
            Release::Convert => self.set_lock(RangeLock::Read)?,
            Release::Close => self.lock = open(&self.lock_path)?,
        }
        Ok(())
    }
}

/// `flock(1)` has only the lock's descriptor, and its parent has the mapping.
fn a_child_takes_the_lock_for_its_parent(dirs: &[PathBuf; 2]) -> Result<()> {
    fs::write(dirs[0].join("data"), [0; PAGE])?;
    let user = |machine: usize| User::new(&dirs[machine], machine, LockKind::Flock, "lock");
    let mut users = [user(0)?, user(1)?];
    for turn in 0..10 {
        let User { data, lock, .. } = &mut users[usize::from(turn % 2)];
        let flock = |option: &str| -> Result<()> {
            let status = Command::new("flock").args([option, "0"]).stdin(lock.try_clone()?).status()?;
            ensure!(status.success(), "flock {option}: {status}");
            Ok(())
        };
        flock("--exclusive")?;
        let seen = data.read(Way::Mapping)?[0];
        ensure!(seen == turn, "turn {turn} has seen {seen}");
        data.mapping.write(0, &[turn + 1]);
        flock("--unlock")?;
    }
    Ok(())
}

/// The machines take turns as the writer. The other one reads first in one way, and then in all.
fn the_next_holder_sees_everything(dirs: &[PathBuf; 2], kind: LockKind, lock_name: &str) -> Result<()> {
    let mut content = seed::bytes(0, 0, 100);
    fs::write(dirs[0].join("data"), &content)?;
    let mut writer = User::new(&dirs[0], 0, kind, lock_name)?;
    let mut reader = User::new(&dirs[1], 1, kind, lock_name)?;
    for release in [Release::Unlock, Release::Convert, Release::Close] {
        for first in Way::ALL {
            writer.write(&mut content, release)?;
            reader.set_lock(RangeLock::Read)?;
            for way in [first].into_iter().chain(Way::ALL) {
                ensure_bytes(&reader.data.read(way)?, &way.expected(&content))
                    .with_context(|| format!("{way:?} after {release:?}, beginning with {first:?}"))?;
            }
            reader.set_lock(RangeLock::Unlock)?;
            writer.set_lock(RangeLock::Unlock)?;
            std::mem::swap(&mut writer, &mut reader);
        }
    }
    [writer, reader].iter().try_for_each(|user| user.data.mapping.sync().context("msync"))
}

/// No lock is taken, and the reader makes no call between the writer's return and its own load.
fn a_mapping_shows_what_another_host_has_synced(dirs: &[PathBuf; 2], size: usize) -> Result<()> {
    let path = dirs[0].join("data");
    fs::write(&path, vec![0; size])?;
    let reader = File::open(dirs[1].join("data"))?;
    let mapping = Mapping::read_only(&reader, size)?;
    for turn in 1..=12 {
        ensure!(mapping.read(0, size) == vec![turn - 1; size], "turn {turn} begins with other bytes");
        let writer = open(&path)?;
        writer.write_all_at(&vec![turn; size], 0)?;
        if turn % 2 == 0 {
            writer.sync_all()?;
        } else {
            kernel::close(writer)?;
        }
        ensure!(mapping.read(0, size) == vec![turn; size], "turn {turn} shows old bytes");
    }
    Ok(())
}

/// The write fills part of a page that the kernel does not have, or has in an old version.
fn a_write_and_a_store_share_a_page(dirs: &[PathBuf; 2]) -> Result<()> {
    const TURNS: usize = 12;
    let mut content = vec![0_u8; 3 * PAGE];
    fs::write(dirs[0].join("data"), &content)?;
    let mut users =
        [User::new(&dirs[0], 0, LockKind::Flock, "data")?, User::new(&dirs[1], 1, LockKind::Flock, "data")?];
    for turn in 0..TURNS {
        let user = &mut users[turn % 2];
        let counter = turn % 3 * PAGE;
        let written = counter + 100 + turn;
        user.set_lock(RangeLock::Write)?;
        user.data.file.write_all_at(b"w", written as u64)?;
        let count = user.data.mapping.read(counter, 1)[0];
        user.data.mapping.write(counter, &[count + 1]);
        user.data.mapping.sync().with_context(|| format!("msync of turn {turn}"))?;
        user.set_lock(RangeLock::Unlock)?;
        content[written] = b'w';
        content[counter] += 1;
    }
    dirs.iter().try_for_each(|dir| ensure_bytes(&fs::read(dir.join("data"))?, &content))
}

/// Both machines add 1 to a counter without a lock. The second one stores the same byte and gets `EIO`, unless the
/// mount has refreshed its page meanwhile.
fn equal_stores_lose_no_update(dirs: &[PathBuf; 2], size: usize) -> Result<()> {
    let paths = dirs.each_ref().map(|dir| dir.join("counter"));
    fs::write(&paths[0], vec![0_u8; size])?;
    let files = [open(&paths[0])?, open(&paths[1])?];
    let mut mappings = [Mapping::shared(&files[0], size)?, Mapping::shared(&files[1], size)?];
    for mapping in &mappings {
        ensure_bytes(&mapping.read(0, 1), &[0])?;
    }
    for mapping in &mut mappings {
        let count = mapping.read(0, 1)[0];
        mapping.write(0, &[count + 1]);
    }
    let mut accepted = 0_u8;
    for (mapping, file) in mappings.into_iter().zip(files) {
        let synced = mapping.sync();
        drop(mapping);
        match synced.and(kernel::close(file)) {
            Ok(()) => accepted += 1,
            Err(error) => ensure!(error.raw_os_error() == Some(libc::EIO), "{error}"),
        }
    }
    ensure!(accepted > 0, "both machines got an error");
    for path in &paths {
        let count = fs::read(path)?[0];
        ensure!(count == accepted, "the counter is {count} after {accepted} accepted increments");
    }
    Ok(())
}

fn seek_data_finds_a_store(dir: &Path) -> Result<()> {
    const SIZE: usize = 16 << 20;
    const STORED_AT: u64 = 9 << 20;
    let file = open(&dir.join("sparse"))?;
    file.set_len(SIZE as u64)?;
    let mut mapping = Mapping::shared(&file, SIZE)?;
    mapping.write(STORED_AT as usize, b"store");
    let data = seek(&file, SeekFrom::Data(0)).context("SEEK_DATA")?;
    let hole = seek(&file, SeekFrom::Hole(data)).context("SEEK_HOLE")?;
    ensure!((data..hole).contains(&STORED_AT), "the first data is at {data}..{hole}");
    Ok(())
}

fn lmdb_keeps_every_commit(dirs: &[PathBuf; 2]) -> Result<()> {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/clients/with_lmdb.py");
    Run::new("/usr/bin/python3").arg(script).args(dirs).limit(5 * LIMIT).ok().map(drop)
}

/// The commits that all bricks have performed.
fn commits(cluster: &HostCluster) -> Result<u64> {
    let mut sum = 0;
    for brick in &cluster.bricks {
        let page = metrics::page(brick.host())?;
        let line = page.lines().find(|line| line.starts_with("brickyard_brick_group_commits_total"));
        let (_, count) = line.and_then(|line| line.rsplit_once(' ')).context("no count of commits")?;
        sum += count.parse::<u64>()?;
    }
    Ok(sum)
}

/// Each write waits for the one before it, so no two can share a commit.
fn each_direct_write_is_committed(cluster: &HostCluster, synchronous: &Path) -> Result<()> {
    const WRITES: u64 = 20;
    let path = synchronous.join("direct");
    fs::write(&path, vec![0_u8; WRITES as usize * PAGE])?;
    let file = File::options().write(true).custom_flags(libc::O_DIRECT).open(&path)?;
    let before = commits(cluster)?;
    for index in 0..WRITES {
        file.write_all_at(&[1; PAGE], index * PAGE as u64)?;
    }
    let count = commits(cluster)? - before;
    ensure!(
        count >= WRITES * cluster.bricks.len() as u64,
        "{count} commits on all replicas for {WRITES} writes"
    );
    Ok(())
}

/// Kills `mkfifo` once it waits in its system call.
fn kill_when_waiting(mkfifo: &mut Group) -> Result<ExitStatus> {
    let process = PathBuf::from(format!("/proc/{}", mkfifo.0.id()));
    let call = format!("{} ", libc::SYS_mknodat);
    wait::until_true("the process waits for the mount", LIMIT, || {
        Ok(fs::read_to_string(process.join("syscall"))?.starts_with(&call))
    })?;
    ensure!(String::from_utf8(fs::read(process.join("comm"))?).is_err(), "its name is valid UTF-8");
    mkfifo.0.kill()?;
    wait::until("the end of the killed process", LIMIT, || Ok(mkfifo.0.try_wait()?))
}

/// The kernel keeps 15 bytes of a program's name. The mount takes no delegations, so `mkfifo` needs the namespace.
fn a_process_with_a_truncated_name_can_be_killed(cluster: &HostCluster, synchronous: &Path) -> Result<()> {
    let program = cluster.workshop().path().join("simulationslaeßig");
    symlink("/usr/bin/mkfifo", &program)?;
    cluster.namespace.signal(Signal::STOP)?;
    let mut mkfifo = Run::new(&program).arg(synchronous.join("pipe")).start()?;
    let status = kill_when_waiting(&mut mkfifo);
    cluster.namespace.signal(Signal::CONT)?;
    let status = status?;
    ensure!(status.signal() == Some(libc::SIGKILL), "the process ended with {status}");
    Ok(())
}

#[test]
fn locks_order_mappings_and_no_store_is_lost() -> Result<()> {
    let mut cluster = HostCluster::prepare(Shape { bricks: 2, replicas: 2 })?;
    for number in 0..2 {
        cluster.add_brick_with(number, &format!("--metrics {}", metrics::ADDRESS), &[])?;
    }
    cluster.start_mount()?;
    let mounts = [cluster.mountpoint().to_owned(), cluster.add_mount()?];
    let synchronous = cluster.add_mount_with(",sync")?;
    cluster.allow_logs(&[OUTAGE]);
    cluster.allow_log("another host has changed mapped pages");
    cluster.allow_log("refused to use a file that another host has as shared memory");
    let check = |name: &str, run: &dyn Fn(&[PathBuf; 2]) -> Result<()>| -> Result<()> {
        let dirs = mounts.each_ref().map(|mount| mount.join(name));
        fs::create_dir(&dirs[0])?;
        run(&dirs).context(name.to_owned())
    };
    for kind in LockKind::ALL {
        for file in ["data", "lock"] {
            check(&format!("{kind:?}-on-{file}"), &|dirs| the_next_holder_sees_everything(dirs, kind, file))?;
        }
    }
    check("flock-command", &a_child_takes_the_lock_for_its_parent)?;
    check("write-and-store", &a_write_and_a_store_share_a_page)?;
    for size in [100, 2 * PAGE] {
        check(&format!("equal-stores-{size}"), &|dirs| equal_stores_lose_no_update(dirs, size))?;
        check(&format!("synced-{size}"), &|dirs| a_mapping_shows_what_another_host_has_synced(dirs, size))?;
    }
    check("seek-data", &|dirs| seek_data_finds_a_store(&dirs[0]))?;
    check("lmdb", &lmdb_keeps_every_commit)?;
    each_direct_write_is_committed(&cluster, &synchronous).context("-o sync")?;
    a_process_with_a_truncated_name_can_be_killed(&cluster, &synchronous).context("kill -9")?;
    cluster.check(true)?;
    cluster.finish()
}
