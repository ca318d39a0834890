//! The model hard disk and the model link themselves, without the product.

use std::fs::File;
use std::io::{self, Write};
use std::net::UdpSocket;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use brickyard_tests::cluster::{Workshop, mounts_below};
use brickyard_tests::hardware::{Hardware, Impairment, ModelDisk, Speed};
use brickyard_tests::netns::World;
use brickyard_tests::{Run, seed, wait};

const LIMIT: Duration = Duration::from_secs(30);
const DISK_MIB: u64 = 256;
const BLOCK_BYTES: usize = 4096;

/// A buffer that `O_DIRECT` accepts.
#[repr(align(4096))]
struct Block([u8; BLOCK_BYTES]);

/// Reads a block of the pattern 1 at each offset, and returns the number of the disk's seeks.
fn seeks_to_read(disk: &ModelDisk, path: &Path, offsets: &[u64]) -> Result<u64> {
    let file = File::options().read(true).custom_flags(libc::O_DIRECT).open(path)?;
    let mut block = Block([0; BLOCK_BYTES]);
    let before = disk.counts();
    for offset in offsets {
        file.read_exact_at(&mut block.0, *offset)?;
        ensure!(block.0[..] == seed::bytes(1, *offset, BLOCK_BYTES)[..], "wrong bytes at {offset}");
    }
    let after = disk.counts();
    let blocks = offsets.len() as u64;
    ensure!(after.reads - before.reads >= blocks, "{before:?}, then {after:?}");
    ensure!(
        after.bytes_read - before.bytes_read >= blocks * BLOCK_BYTES as u64,
        "{before:?}, then {after:?}"
    );
    Ok(after.seeks - before.seeks)
}

fn write_and_sync(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}

#[test]
fn random_reads_seek_and_sequential_reads_do_not() -> Result<()> {
    let workshop = Workshop::new()?;
    let disk = ModelDisk::mount(&workshop.path().join("disk"), DISK_MIB)?;
    let path = disk.dir().join("file");
    let before = disk.counts();
    write_and_sync(&path, &seed::bytes(1, 0, 32 << 20))?;
    let after = disk.counts();
    ensure!(after.bytes_written - before.bytes_written >= 32 << 20, "{before:?}, then {after:?}");
    ensure!(after.flushes > before.flushes, "{before:?}, then {after:?}");

    // The filesystem's own requests may add a few seeks.
    let sequential: Vec<u64> = (0..64).map(|number| number * BLOCK_BYTES as u64).collect();
    let seeks = seeks_to_read(&disk, &path, &sequential)?;
    ensure!(seeks <= 16, "64 sequential reads made {seeks} seeks");

    let random: Vec<u64> = (0..64).map(|number| (number * 37 % 64) << 19).collect();
    let begun = Instant::now();
    let seeks = seeks_to_read(&disk, &path, &random)?;
    ensure!(seeks >= 60, "64 random reads made {seeks} seeks");
    // A busy machine can only lengthen this time.
    ensure!(begun.elapsed() >= Speed::HARD_DISK.seek * 50, "{seeks} seeks took {:?}", begun.elapsed());
    Ok(())
}

/// Hangs the disk, and returns a thread that waits for it to write the file `file`.
fn hang_under_a_writer(disk: &ModelDisk) -> Result<JoinHandle<io::Result<()>>> {
    let mut file = File::create(disk.dir().join("file"))?;
    file.sync_all()?;
    let before = disk.counts();
    disk.hang();
    let writer = std::thread::spawn(move || file.write_all(b"data").and_then(|()| file.sync_all()));
    wait::until_true("a request reaches the disk", LIMIT, || Ok(disk.counts() != before))?;
    Ok(writer)
}

fn finish(writer: JoinHandle<io::Result<()>>) -> Result<()> {
    wait::until_true("the writer ends", LIMIT, || Ok(writer.is_finished()))?;
    Ok(writer.join().map_err(|_| anyhow!("the writer panicked"))??)
}

#[test]
fn a_hung_disk_completes_nothing_until_it_resumes() -> Result<()> {
    let workshop = Workshop::new()?;
    let disk = ModelDisk::mount(&workshop.path().join("disk"), DISK_MIB)?;
    let writer = hang_under_a_writer(&disk)?;
    // A disk that works needs a few seeks for this write.
    std::thread::sleep(Speed::HARD_DISK.seek * 40);
    ensure!(!writer.is_finished(), "fsync returned while the disk hung");
    let hung = disk.counts();
    disk.resume();
    finish(writer)?;
    ensure!(disk.counts().flushes > hung.flushes, "{hung:?}, then {:?}", disk.counts());
    ensure!(std::fs::read(disk.dir().join("file"))? == b"data");
    Ok(())
}

/// A file whose content changes when the disk's loop device is detached. Another test may take the device at once.
fn sequence_file(disk: &ModelDisk) -> Result<PathBuf> {
    let device = std::fs::metadata(disk.dir())?.dev();
    Ok(format!("/sys/dev/block/{}:{}/diskseq", rustix::fs::major(device), rustix::fs::minor(device)).into())
}

fn wait_detached(sequence_file: &Path, attached: &[u8]) -> Result<()> {
    wait::until_true("the loop device is detached", LIMIT, || Ok(std::fs::read(sequence_file)? != attached))
}

#[test]
fn a_hung_disk_is_freed_when_dropped() -> Result<()> {
    let workshop = Workshop::new()?;
    let disk = ModelDisk::mount(&workshop.path().join("disk"), DISK_MIB)?;
    let sequence_file = sequence_file(&disk)?;
    let attached = std::fs::read(&sequence_file)?;
    let writer = hang_under_a_writer(&disk)?;
    drop(disk);
    finish(writer)?;
    let left = mounts_below(workshop.path());
    ensure!(left.is_empty(), "still mounted: {left:?}");
    wait_detached(&sequence_file, &attached)
}

/// The test starts itself again as the process to kill. That process is the last one in its mount namespace, as under nextest.
#[test]
fn a_hung_disk_is_freed_when_its_process_is_killed() -> Result<()> {
    const VICTIM_DIR: &str = "BRICKYARD_VICTIM_DIR";
    if let Some(dir) = std::env::var_os(VICTIM_DIR).map(PathBuf::from) {
        let disk = ModelDisk::mount(&dir.join("disk"), DISK_MIB)?;
        let sequence_file = sequence_file(&disk)?;
        let writer = hang_under_a_writer(&disk)?;
        std::os::unix::fs::symlink(sequence_file, dir.join("sequence"))?;
        return finish(writer);
    }
    let workshop = Workshop::new()?;
    let run = Run::new("unshare").arg("--mount").arg(std::env::current_exe()?);
    let run = run
        .args(["--exact", "quick::project::model_hardware::a_hung_disk_is_freed_when_its_process_is_killed"]);
    let mut victim = run.env(VICTIM_DIR, workshop.path()).start()?;
    let sequence_file = workshop.path().join("sequence");
    let attached = wait::until("the disk hangs", LIMIT, || Ok(std::fs::read(&sequence_file).ok()))?;
    victim.0.kill()?;
    let status = wait::until("the process ends", LIMIT, || Ok(victim.0.try_wait()?))?;
    ensure!(status.code().is_none(), "the process ended before the kill: {status}");
    wait_detached(&sequence_file, &attached)
}

/// Receives datagrams up to the first one with the byte `last`. Returns how many came before it.
fn count_until(socket: &UdpSocket, last: u8) -> Result<u64> {
    let mut count = 0;
    loop {
        let mut byte = [0];
        socket.recv(&mut byte).with_context(|| format!("the datagram {last} did not arrive"))?;
        if byte == [last] {
            return Ok(count);
        }
        count += 1;
    }
}

#[test]
fn a_link_loses_and_delays_frames() -> Result<()> {
    const SENT: u64 = 160;
    let mut world = World::on(Hardware { round_trip_ms: Some(0), ..Hardware::default() })?;
    let near = world.host()?;
    let far = world.host()?;
    let sender = near.inside(|| UdpSocket::bind((near.address(), 0)))?;
    let receiver = far.inside(|| UdpSocket::bind((far.address(), 0)))?;
    receiver.set_read_timeout(Some(LIMIT))?;
    sender.connect(receiver.local_addr()?)?;
    let send = |byte: u8, times: u64| (0..times).try_for_each(|_| sender.send(&[byte]).map(drop));
    // The first datagram waits for ARP.
    send(1, 1)?;
    count_until(&receiver, 1)?;

    near.link()?.impair(Impairment { delay: Duration::ZERO, loss: 0.25 });
    send(0, SENT)?;
    // The link keeps the order, so the first of these that arrives marks the end.
    send(2, 20)?;
    let lost = SENT - count_until(&receiver, 2)?;
    ensure!((15..=65).contains(&lost), "{lost} of {SENT} datagrams were lost, and not a quarter");
    let counts = near.link()?.counts();
    ensure!(counts.frames > SENT && counts.lost >= lost, "{lost} were lost: {counts:?}");
    ensure!(far.link()?.counts().lost == 0, "the other link lost frames");

    let round_trip = Duration::from_millis(200);
    world.impair_links(Impairment::between_hosts(round_trip, 0.0))?;
    let begun = Instant::now();
    send(3, 1)?;
    count_until(&receiver, 3)?;
    // A busy machine can only lengthen this time.
    ensure!(begun.elapsed() >= round_trip / 2, "one way took {:?}", begun.elapsed());
    Ok(())
}
