//! Bricks lose unstable writes while the client that made them is stopped. Another client changes the same files and
//! syncs. The first client returns and overwrites nothing: it replays its writes, or its `fsync` reports their loss.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::expected::{EVICTION, LOST_WRITES, OUTAGE};
use brickyard_tests::{HostCluster, Shape, seed, uncached};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::process::Signal;

const LIMIT: Duration = Duration::from_secs(60);
/// Bytes of a file.
const LENGTH: usize = 65_536;
const FILES: u64 = 16;

/// What is expected of a file.
struct Expected {
    /// What the machine wrote that was away then.
    old: Vec<u8>,
    /// What the other one had made durable, by bytes; nothing: it left them alone.
    durable: Vec<Option<u8>>,
}

impl Expected {
    /// Bytes that are none of those that may be there; `said_yes`: fsync of the first machine.
    fn wrong(&self, read: &[u8], said_yes: bool) -> usize {
        let may_be = |at: usize, byte: u8| match self.durable[at] {
            Some(durable) => byte == durable,
            None => byte == self.old[at] || !said_yes && byte == 0,
        };
        (0..LENGTH).filter(|at| !read.get(*at).is_some_and(|byte| may_be(*at, *byte))).count()
    }
}

/// What the second machine does with a file.
fn change(path: &Path, number: u64, old: Vec<u8>) -> Result<Expected> {
    let file = OpenOptions::new().read(true).write(true).open(path)?;
    let new = seed::bytes(number + 100, 0, LENGTH);
    let mut durable = vec![None; LENGTH];
    let mut write = |from: usize, to: usize| -> Result<()> {
        file.write_all_at(&new[from..to], from as u64)?;
        durable[from..to].iter_mut().zip(&new[from..to]).for_each(|(byte, new)| *byte = Some(*new));
        Ok(())
    };
    match number % 4 {
        0 => write(0, LENGTH)?,
        1 => write(8192, 12_288)?,
        2 => {
            file.set_len(0)?;
            write(0, LENGTH)?;
        }
        _ => {
            let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            fallocate(&file, flags, 8192, 40_960)?;
            durable[8192..8192 + 40_960].fill(Some(0));
        }
    }
    file.sync_all().with_context(|| format!("fsync of file {number}"))?;
    Ok(Expected { old, durable })
}

/// A cluster with two copies, the client's mount, and another one.
fn with_two_mounts(bricks: usize) -> Result<(HostCluster, PathBuf, PathBuf)> {
    let mut cluster = HostCluster::start(Shape { bricks, replicas: 2 })?;
    let there = cluster.add_mount()?;
    let here = cluster.mountpoint().to_owned();
    cluster.allow_logs(&[OUTAGE, EVICTION, LOST_WRITES]);
    Ok((cluster, here, there))
}

/// Writes to a file, and leaves the write unstable for up to a second.
///
/// A `close` sends the write, and the last one would also commit it. A child therefore keeps the file open until
/// [`close_all`]. A descriptor of this process would not do: each program that it starts would wait for a stopped mount.
fn write_unstable(file: File, bytes: &[u8], at: u64) -> Result<Child> {
    file.write_all_at(bytes, at)?;
    Ok(Command::new("cat").stdin(Stdio::piped()).stdout(file).stderr(Stdio::null()).spawn()?)
}

/// The children may report the loss of their writes.
fn close_all(children: Vec<Child>) -> Result<()> {
    children.into_iter().try_for_each(|mut child| Ok(child.wait().map(drop)?))
}

fn lose_all(cluster: &mut HostCluster) -> Result<()> {
    for brick in &mut cluster.bricks {
        brick.kill9()?;
    }
    for brick in &mut cluster.bricks {
        brick.start()?;
    }
    cluster.wait_whole(LIMIT)
}

/// Syncs a file. Returns false if that reports lost writes.
fn is_synced(path: &Path) -> Result<bool> {
    match File::open(path)?.sync_all() {
        Ok(()) => Ok(true),
        Err(error) if error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error()) => Ok(false),
        Err(error) => Err(error).with_context(|| format!("fsync of {}", path.display())),
    }
}

/// The bricks restart a second time before the first client returns.
#[test]
fn returning_client_overwrites_no_newer_data() -> Result<()> {
    let (mut cluster, here, there) = with_two_mounts(3)?;
    let (mut written, mut writers) = (Vec::new(), Vec::new());
    // The `close` of a file that exists waits until the bricks have its data.
    (0..FILES).try_for_each(|number| File::create(there.join(number.to_string()))?.set_len(LENGTH as u64))?;
    for number in 0..FILES {
        let old = seed::bytes(number, 0, LENGTH);
        writers.push(write_unstable(
            OpenOptions::new().write(true).open(here.join(number.to_string()))?,
            &old,
            0,
        )?);
        written.push(old);
    }
    // The first mount is the client's.
    cluster.mount.signal(Signal::STOP)?;
    lose_all(&mut cluster)?;
    let mut expected = Vec::new();
    for (number, old) in (0..FILES).zip(written) {
        expected.push(change(&there.join(number.to_string()), number, old)?);
    }
    lose_all(&mut cluster)?;
    cluster.mount.signal(Signal::CONT)?;
    let said_yes: Vec<bool> =
        (0..FILES).map(|number| is_synced(&here.join(number.to_string()))).collect::<Result<_>>()?;
    let judge = |mount: &Path, direct: i32| -> Result<()> {
        for (number, (expected, said_yes)) in expected.iter().zip(&said_yes).enumerate() {
            let path = mount.join(number.to_string());
            let file = OpenOptions::new().read(true).custom_flags(direct).open(&path)?;
            ensure!(file.metadata()?.len() == LENGTH as u64, "{}: another length", path.display());
            let mut read = vec![0; LENGTH];
            file.read_exact_at(&mut read, 0).with_context(|| path.display().to_string())?;
            let wrong = expected.wrong(&read, *said_yes);
            ensure!(wrong == 0, "{}: {wrong} bytes are wrong, fsync said yes: {said_yes}", path.display());
        }
        Ok(())
    };
    for mount in [&there, &here] {
        judge(mount, 0)?;
        judge(mount, rustix::fs::OFlags::DIRECT.bits() as i32)?;
    }
    let refused = said_yes.iter().filter(|yes| !**yes).count();
    ensure!((refused > 0) == cluster.mount.log().warned("written data is lost"), "{refused} refused");
    close_all(writers)?;
    // Told once; what is written from now on is durable.
    for number in 0..FILES {
        let file = OpenOptions::new().read(true).write(true).open(here.join(number.to_string()))?;
        file.write_all_at(b"and on", 100)?;
        file.sync_all().with_context(|| format!("the next fsync of file {number}"))?;
    }
    cluster.check(true)?;
    cluster.finish()
}

/// Bricks commit by themselves two seconds after they did last: that is now, for all of them.
fn commit_everywhere(mount: &Path) -> Result<()> {
    let everywhere = File::create(mount.join("everywhere"))?;
    for chunk in 0..16 {
        everywhere.write_all_at(&seed::bytes(2, 0, 8192), chunk * (4 << 20))?;
    }
    Ok(everywhere.sync_all()?)
}

/// Bricks lose a chunk whole, another machine makes a hole of a hundred chunks over it, or cuts the file and makes it longer again; then
/// comes back who wrote it. The hole stays one.
#[test]
fn long_hole_outlasts_two_restarts() -> Result<()> {
    const LONG: u64 = 400 << 20;
    const AT: u64 = 200 << 20;
    let (mut cluster, here, there) = with_two_mounts(3)?;
    let open = |mount: &Path, name: &str| OpenOptions::new().read(true).write(true).open(mount.join(name));
    for name in ["hole", "cut"] {
        let file = File::create(here.join(name))?;
        file.set_len(LONG)?;
        file.sync_all()?;
    }
    commit_everywhere(&here)?;
    let write = |name| write_unstable(open(&here, name)?, &seed::bytes(1, 0, LENGTH), AT);
    let writers = vec![write("hole")?, write("cut")?];
    cluster.mount.signal(Signal::STOP)?;
    lose_all(&mut cluster)?;
    let read = |mount: &Path, name: &str| -> Result<bool> {
        let mut read = vec![1; LENGTH];
        open(mount, name)?.read_exact_at(&mut read, AT)?;
        Ok(read.iter().all(|byte| *byte == 0))
    };
    ensure!(
        read(&there, "hole")? && read(&there, "cut")?,
        "bricks have not lost it: nothing is shown by this"
    );
    let (hole, cut) = (open(&there, "hole")?, open(&there, "cut")?);
    fallocate(&hole, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 0, LONG)?;
    cut.set_len(100)?;
    cut.set_len(LONG)?;
    for file in [hole, cut] {
        file.sync_all()?;
    }
    lose_all(&mut cluster)?;
    cluster.mount.signal(Signal::CONT)?;
    for name in ["hole", "cut"] {
        ensure!(!is_synced(&here.join(name))?, "{name}: the loss of the write was not reported");
        for mount in [&there, &here] {
            ensure!(read(mount, name)?, "{name}: filled again, seen at {}", mount.display());
        }
        // A file of which nothing at all is left is told of, and was meant to be.
        let file = open(&here, name)?;
        file.write_all_at(b"new", 0)?;
        file.sync_all()?;
    }
    close_all(writers)?;
    cluster.check(true)?;
    cluster.finish()
}

/// No brick has a trace of the cut, and the size tells nothing. What was written after the cut is not taken with it.
#[test]
fn what_was_cut_stays_away_in_a_file_that_has_grown() -> Result<()> {
    let (mut cluster, here, there) = with_two_mounts(3)?;
    let mut expected = Vec::new();
    for (number, left) in (0..FILES).zip([0, 0, 5000].into_iter().cycle()) {
        let open = |mount: &Path| OpenOptions::new().write(true).open(mount.join(number.to_string()));
        let mut bytes = seed::bytes(number, 0, LENGTH);
        std::fs::write(here.join(number.to_string()), &bytes)?;
        let file = open(&there)?;
        file.set_len(left as u64)?;
        file.set_len(LENGTH as u64)?;
        file.sync_all()?;
        bytes[left..].fill(0);
        if number % 2 == 1 {
            bytes[20_000..30_000].fill(7);
            open(&here)?.write_all_at(&bytes[20_000..30_000], 20_000)?;
        }
        expected.push((number.to_string(), bytes));
    }
    lose_all(&mut cluster)?;
    for (name, bytes) in expected {
        File::open(here.join(&name))?.sync_all()?;
        ensure!(uncached::read(there.join(&name))? == bytes, "file {name} has other bytes");
    }
    cluster.finish()
}

/// Bricks lose a write, cut its chunk behind it, and restart once more.
#[test]
fn a_cut_does_not_pass_for_a_lost_write() -> Result<()> {
    const LEFT: usize = 40_000;
    let (mut cluster, here, there) = with_two_mounts(3)?;
    let open = |mount: &Path| OpenOptions::new().write(true).open(mount.join("file"));
    let (old, new) = (seed::bytes(1, 0, LENGTH), seed::bytes(2, 0, LEFT));
    std::fs::write(here.join("file"), &old)?;
    open(&here)?.sync_all()?;
    commit_everywhere(&here)?;
    let writer = write_unstable(open(&here)?, &new, 0)?;
    cluster.mount.signal(Signal::STOP)?;
    lose_all(&mut cluster)?;
    ensure!(uncached::read(there.join("file"))? == old, "bricks have not lost it: nothing is shown by this");
    open(&there)?.set_len(LEFT as u64)?;
    lose_all(&mut cluster)?;
    cluster.mount.signal(Signal::CONT)?;
    let synced = open(&here)?.sync_all();
    close_all(vec![writer])?;
    let read = uncached::read(there.join("file"))?;
    match synced {
        Ok(()) => ensure!(read == new, "fsync said yes, and it is not there"),
        Err(error) => {
            ensure!(error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error()), "{error}");
            ensure!(read == old[..LEFT], "it was refused, and what was there is not");
        }
    }
    cluster.finish()
}

/// A brick is away while its fellow takes writes and loses them. Their copies are equal then, and it is head when the writes come again.
#[test]
fn a_brick_that_was_away_takes_what_its_fellow_has_lost() -> Result<()> {
    let (mut cluster, here, there) = with_two_mounts(2)?;
    let create = |number: u64| File::create(here.join(number.to_string()));
    let files = (0..FILES).map(create).collect::<Result<Vec<_>, _>>()?;
    let write_durably = |file: &File| file.write_all_at(&[1; LENGTH], 0).and_then(|()| file.sync_all());
    files.iter().try_for_each(write_durably)?;
    cluster.bricks[1].host().cut()?;
    // That ends when the brick is missed.
    write_durably(&create(FILES)?)?;
    files.iter().step_by(2).try_for_each(|file| file.set_len(0))?;
    let write = |(number, file)| write_unstable(file, &seed::bytes(number, 0, LENGTH), 0);
    let writers = (0..).zip(files).map(write).collect::<Result<_>>()?;
    cluster.mount.signal(Signal::STOP)?;
    cluster.bricks[0].kill9()?;
    cluster.bricks[0].start()?;
    cluster.bricks[1].host().heal()?;
    cluster.wait_whole(LIMIT)?;
    cluster.bricks[0].kill9()?;
    cluster.mount.signal(Signal::CONT)?;
    for number in 0..FILES {
        File::open(here.join(number.to_string()))?.sync_all()?;
        let read = uncached::read(there.join(number.to_string()))?;
        ensure!(read == seed::bytes(number, 0, LENGTH), "file {number} has other bytes");
    }
    close_all(writers)?;
    cluster.bricks[0].start()?;
    cluster.wait_whole(LIMIT)?;
    cluster.finish()
}
