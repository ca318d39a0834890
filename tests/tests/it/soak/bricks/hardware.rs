//! A cluster on hard disks that are overloaded, slow or hung, and on long links. Only the soak tier runs these tests.

use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use brickyard_tests::expected::OUTAGE;
use brickyard_tests::hardware::{Hardware, Impairment, ModelDisk, Speed};
use brickyard_tests::{HostCluster, Shape, figure, kernel, seed, uncached, wait};
use serde_json::Value;

use crate::slow::bricks::hardware::{
    CHUNK_BYTES, EXTENT_BYTES, LIMIT, ensure_servers_run, overload_two_hard_disks, set_brick_speed,
    write_and_sync, write_sparse_file,
};

const ONE_BRICK: Shape = Shape { bricks: 1, replicas: 1 };
const FOUR_BRICKS: Shape = Shape { bricks: 4, replicas: 2 };
/// The chunks of the files that are written and read beside a slow disk. Every brick has some of them.
const BUSY_CHUNKS: u64 = 32;
const SLOW_DISK_NAMED_WITHIN: Duration = Duration::from_secs(150);

fn join<T>(thread: ScopedJoinHandle<'_, Result<T>>) -> Result<T> {
    thread.join().map_err(|_| anyhow!("a thread panicked"))?
}

/// A mounted cluster of four bricks on model disks, which have no delay yet.
fn four_hard_disks() -> Result<HostCluster> {
    let hardware = Hardware { hard_disks: true, ..Hardware::default() };
    let mut cluster = HostCluster::prepare_with_servers_on(FOUR_BRICKS, 1, hardware)?;
    set_brick_speed(&cluster, Speed::UNLIMITED)?;
    cluster.start_mount()?;
    cluster.wait_whole(LIMIT)?;
    Ok(cluster)
}

#[test]
fn twenty_four_mounts_overload_hard_disks_and_nothing_fails() -> Result<()> {
    overload_two_hard_disks(24, 128)
}

/// The leader's entry in a list of the namespace servers.
fn leader_in(servers: &[Value]) -> Option<&Value> {
    servers.iter().find(|server| server["leads"] == true)
}

#[test]
fn a_leader_whose_disk_hangs_is_replaced_and_follows_later() -> Result<()> {
    let hardware = Hardware { namespace_hard_disks: true, ..Hardware::default() };
    let mut cluster = HostCluster::prepare_with_servers_on(ONE_BRICK, 3, hardware)?;
    cluster.start_mount_with(",dirsync")?;
    let dir = cluster.mountpoint().to_owned();
    let content = seed::bytes(3, 0, 100_000);
    write_and_sync(&dir.join("before"), &content)?;
    let name = cluster.leader()?.name().to_owned();
    let hung = leader_in(&cluster.member_list()?).context("no server leads")?["member"].clone();

    cluster.disk(&name)?.hang();
    let begun = Instant::now();
    std::thread::scope(|scope| -> Result<()> {
        let writer = scope.spawn(|| -> Result<Duration> {
            kernel::own_files()?;
            write_and_sync(&dir.join("during"), &content).context("a write while the leader's disk hangs")?;
            Ok(begun.elapsed())
        });
        wait::until_true("another server leads", LIMIT, || match cluster.member_list() {
            Ok(servers) => Ok(leader_in(&servers).is_some_and(|leader| leader["member"] != hung)),
            Err(error) => {
                eprintln!("no list of the servers during the election: {error:#}");
                Ok(false)
            }
        })?;
        figure::timed("the replacement of a leader whose disk hangs", begun.elapsed())?;
        figure::timed("a write while the leader's disk hangs", join(writer)?)
    })?;

    cluster.disk(&name)?.resume();
    write_and_sync(&dir.join("after"), &content)?;
    let last_index = cluster.member_list()?.iter().filter_map(|server| server["has"].as_u64()).max();
    ensure!(last_index.is_some(), "no server has a log");
    wait::until_true("all three servers have the leader's log", LIMIT, || {
        let servers = cluster.member_list()?;
        let is_current = |server: &Value| {
            server["answers"] == true && server["votes"] == true && server["has"].as_u64() >= last_index
        };
        Ok(servers.len() == 3 && leader_in(&servers).is_some() && servers.iter().all(is_current))
    })?;
    ensure_servers_run(&mut cluster)?;
    for file in ["before", "during", "after"] {
        ensure!(uncached::read(dir.join(file))? == content, "the file {file} is wrong");
    }
    cluster.allow_logs(&[OUTAGE]);
    cluster.allow_log("this server's disk hangs");
    cluster.finish()
}

/// Does some work at the start of each chunk in turn, until `stop` is set.
fn visit_chunks(stop: &AtomicBool, mut work: impl FnMut(u64) -> Result<()>) -> Result<()> {
    let offsets = (0..BUSY_CHUNKS).cycle().map(|chunk| chunk * CHUNK_BYTES);
    for offset in offsets.take_while(|_| !stop.load(Ordering::Relaxed)) {
        work(offset)?;
    }
    Ok(())
}

fn keep_writing(path: &Path, stop: &AtomicBool) -> Result<()> {
    kernel::own_files()?;
    let file = File::create(path)?;
    visit_chunks(stop, |offset| {
        file.write_all_at(&seed::bytes(4, offset, EXTENT_BYTES), offset)?;
        Ok(file.sync_data()?)
    })
}

fn keep_reading(path: &Path, stop: &AtomicBool) -> Result<()> {
    kernel::own_files()?;
    let file = File::options().read(true).custom_flags(libc::O_DIRECT).open(path)?;
    let mut found = vec![0; EXTENT_BYTES];
    visit_chunks(stop, |offset| {
        file.read_exact_at(&mut found, offset)?;
        ensure!(found == seed::bytes(1, offset, EXTENT_BYTES), "wrong bytes at {offset}");
        Ok(())
    })
}

/// The lines of `brickyard status` that call a disk slow.
fn slow_disk_lines(cluster: &HostCluster) -> Result<Vec<String>> {
    let text = cluster.admin(&["status"])?.ok()?.text();
    Ok(text.lines().filter(|line| line.contains("its disk is slow")).map(str::to_owned).collect())
}

#[test]
fn status_names_the_one_slow_disk() -> Result<()> {
    let mut cluster = four_hard_disks()?;
    let source = cluster.mountpoint().join("read");
    let target = cluster.mountpoint().join("written");
    write_sparse_file(&source, BUSY_CHUNKS)?;
    set_brick_speed(&cluster, Speed::HARD_DISK)?;
    let disk = cluster.disk("brick2")?;
    let stop = AtomicBool::new(false);

    let lines = std::thread::scope(|scope| -> Result<Vec<String>> {
        let writer = scope.spawn(|| keep_writing(&target, &stop).context("the writer"));
        let reader = scope.spawn(|| keep_reading(&source, &stop).context("the reader"));
        disk.set_speed(Speed { seek: Duration::from_millis(500), ..Speed::HARD_DISK });
        let begun = Instant::now();
        let lines = wait::until("`status` names a slow disk", SLOW_DISK_NAMED_WITHIN, || {
            ensure!(!writer.is_finished() && !reader.is_finished(), "the writer or the reader has ended");
            Ok(Some(slow_disk_lines(&cluster)?).filter(|lines| !lines.is_empty()))
        });
        let took = begun.elapsed();
        stop.store(true, Ordering::Relaxed);
        join(writer)?;
        join(reader)?;
        let lines = lines?;
        figure::record("until a slow disk is named", took.as_secs_f64(), "s")?;
        Ok(lines)
    })?;

    let names_brick = |number: usize| {
        let host = cluster.bricks[number].host().label();
        lines.iter().any(|line| line.split(|c: char| !c.is_alphanumeric()).any(|word| word == host))
    };
    let named: Vec<usize> = (0..FOUR_BRICKS.bricks).filter(|number| names_brick(*number)).collect();
    ensure!(named == [2], "brick 2 is slow, and `status` says: {lines:?}");
    disk.release();
    cluster.allow_logs(&[OUTAGE]);
    cluster.allow_log("a brick's disk stays slow");
    cluster.finish()
}

#[test]
fn namespace_servers_150_ms_apart_serve_and_elect_a_leader() -> Result<()> {
    const FILES: u64 = 16;
    let hardware = Hardware { round_trip_ms: Some(0), ..Hardware::default() };
    let mut cluster = HostCluster::prepare_with_servers_on(ONE_BRICK, 3, hardware)?;
    cluster.start_mount_with(",dirsync")?;
    // The brick and the mount are half as far from each server.
    for server in cluster.namespace_processes() {
        server.host().link()?.impair(Impairment::between_hosts(Duration::from_millis(150), 0.0));
    }
    let dir = cluster.mountpoint().to_owned();
    let path = |number: u64| dir.join(format!("file{number}"));
    let content = |number: u64| seed::bytes(number, 0, 100_000);
    let write = |number: u64| write_and_sync(&path(number), &content(number));

    // These writes last for several election timeouts.
    (0..FILES / 2).try_for_each(write).context("before the leader is killed")?;
    cluster.leader()?.kill9()?;
    let begun = Instant::now();
    write(FILES / 2).context("while a leader is elected")?;
    figure::timed("a write after the leader's death, with servers 150 ms apart", begun.elapsed())?;
    (FILES / 2 + 1..FILES).try_for_each(write).context("under the new leader")?;
    for number in 0..FILES {
        ensure!(uncached::read(path(number))? == content(number), "file {number} is wrong");
    }
    cluster.allow_logs(&[OUTAGE]);
    cluster.finish()
}

/// The number of short intervals in which disks were read.
#[derive(Debug, Default)]
struct Intervals {
    with_any_disk: u64,
    with_all_disks: u64,
}

/// Watches the counters of the disks until `has_ended`. An interval is shorter than the read of one chunk.
fn count_intervals(disks: &[&ModelDisk], has_ended: impl Fn() -> bool) -> Intervals {
    let reads = || -> Vec<u64> { disks.iter().map(|disk| disk.counts().reads).collect() };
    let mut intervals = Intervals::default();
    let mut before = reads();
    while !has_ended() {
        std::thread::sleep(Duration::from_millis(60));
        let now = reads();
        let active = before.iter().zip(&now).filter(|(before, now)| before != now).count();
        intervals.with_any_disk += u64::from(active > 0);
        intervals.with_all_disks += u64::from(active == disks.len());
        before = now;
    }
    intervals
}

#[test]
fn a_check_of_data_reads_all_disks_at_once() -> Result<()> {
    const FILE_MIB: u64 = 512;
    // At a hard disk's full rate, a small machine's processors would limit the check.
    const SPEED: Speed = Speed { bytes_per_second: 40_000_000, ..Speed::HARD_DISK };
    let cluster = four_hard_disks()?;
    let file = File::create(cluster.mountpoint().join("file"))?;
    for mib in 0..FILE_MIB {
        file.write_all_at(&seed::bytes(5, mib << 20, 1 << 20), mib << 20)?;
    }
    file.sync_all()?;
    drop(file);
    set_brick_speed(&cluster, SPEED)?;
    let disks = cluster.brick_disks()?;
    let bytes_read = || disks.iter().map(|disk| disk.counts().bytes_read).sum::<u64>();
    let read_before = bytes_read();

    let (checked, intervals) = std::thread::scope(|scope| {
        let check = scope.spawn(|| cluster.check(true));
        let intervals = count_intervals(&disks, || check.is_finished());
        (join(check), intervals)
    });
    let stored = (FILE_MIB << 20) * u64::from(FOUR_BRICKS.replicas);
    let rate = stored as f64 / checked?.took.as_secs_f64();
    let rate_of_disks = SPEED.bytes_per_second as f64 * disks.len() as f64;
    figure::record("`check --data-too`, as a share of its disks' rate", 100.0 * rate / rate_of_disks, "%")?;
    let read = bytes_read() - read_before;
    ensure!(read >= stored, "the check read {read} of {stored} bytes");
    ensure!(intervals.with_all_disks * 3 >= intervals.with_any_disk, "the disks took turns: {intervals:?}");
    cluster.finish()
}

const BUSY_USER: u32 = 4001;
const QUIET_USER: u32 = 4002;
const BUSY_READERS: u64 = 256;

/// Gives the calling thread its own descriptors and a user.
fn become_user(uid: u32) -> Result<()> {
    kernel::own_files()?;
    Ok(rustix::thread::set_thread_uid(rustix::thread::Uid::from_raw(uid))?)
}

/// Reads one extent after the other, and counts them.
fn count_reads(path: &Path, reader: u64, reads: &AtomicU64, stop: &AtomicBool) -> Result<()> {
    become_user(BUSY_USER)?;
    let file = File::options().read(true).custom_flags(libc::O_DIRECT).open(path)?;
    let mut found = vec![0; EXTENT_BYTES];
    while !stop.load(Ordering::Relaxed) {
        file.read_exact_at(&mut found, reader * CHUNK_BYTES)?;
        reads.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

/// Each busy reader always has a read waiting. In the order of arrival, all of those would end before a later request.
#[test]
fn a_quiet_user_passes_the_queue_at_a_hard_disk() -> Result<()> {
    let hardware = Hardware { hard_disks: true, ..Hardware::default() };
    let mut cluster = HostCluster::prepare_with_servers_on(ONE_BRICK, 1, hardware)?;
    set_brick_speed(&cluster, Speed::UNLIMITED)?;
    cluster.bricks[0].stop()?;
    cluster.bricks[0].set_env("BRICKYARD_READ_CACHE", "0");
    cluster.bricks[0].start()?;
    cluster.start_mount()?;
    cluster.wait_whole(LIMIT)?;
    let source = cluster.mountpoint().join("read");
    let own = cluster.mountpoint().join("own");
    write_sparse_file(&source, BUSY_READERS)?;
    std::fs::create_dir(&own)?;
    std::os::unix::fs::chown(&own, Some(QUIET_USER), None)?;
    set_brick_speed(&cluster, Speed::HARD_DISK)?;

    let (reads, stop) = (AtomicU64::new(0), AtomicBool::new(false));
    let count = || reads.load(Ordering::Relaxed);
    let quiet_work = || -> Result<Vec<u64>> {
        become_user(QUIET_USER)?;
        wait::until_true("the readers have begun", LIMIT, || Ok(count() > 2 * BUSY_READERS))?;
        let round = |number: usize| {
            let before = count();
            write_and_sync(&own.join(number.to_string()), &seed::bytes(2, 0, 16 << 10))?;
            let sizes = std::fs::read_dir(&own)?.map(|entry| Ok(entry?.metadata()?.len()));
            ensure!(sizes.collect::<Result<Vec<_>>>()? == vec![16 << 10; number]);
            Ok(count() - before)
        };
        (1..=9).map(round).collect()
    };
    let mut passed_by = std::thread::scope(|scope| {
        let (source, reads, stop) = (&source, &reads, &stop);
        let readers =
            (0..BUSY_READERS).map(|reader| scope.spawn(move || count_reads(source, reader, reads, stop)));
        let readers = Vec::from_iter(readers);
        let counts = join(scope.spawn(quiet_work));
        stop.store(true, Ordering::Relaxed);
        readers.into_iter().try_for_each(join).and(counts)
    })?;
    passed_by.sort_unstable();
    eprintln!("reads during a synced write and a listing: {passed_by:?}");
    ensure!(
        passed_by[passed_by.len() / 2] < BUSY_READERS / 2,
        "the quiet user waited for {passed_by:?} reads"
    );
    // The brick may warn of its overload.
    cluster.allow_logs(&[OUTAGE]);
    cluster.finish()
}
