//! What travels to a machine that was away: at most twice the bytes that changed.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use brickyard_tests::expected::OUTAGE;
use brickyard_tests::hosts::Process;
use brickyard_tests::test_dir::sized;
use brickyard_tests::{HostCluster, Run, Shape, seed, status, uncached, wait};

const LIMIT: Duration = Duration::from_secs(120);
const FILE_BYTES: u64 = 128 << 20;
/// On a slow machine an outage lasts long enough to end the brick's connections, and the new ones need TLS handshakes.
const HANDSHAKE_BYTES: u64 = 30_000;
/// The limits on a link's bytes include the heartbeats of this time.
const USUAL_RESYNC: Duration = Duration::from_secs(3);

/// A file that is written to here and there, in steps of one size. A quarter of them at most: copying chunks whole would show.
struct Scattered {
    path: PathBuf,
    file: File,
    step_bytes: u64,
    content: Vec<u8>,
    random: seed::Rng,
    changed: BTreeSet<u64>,
}

impl Scattered {
    fn on(cluster: &HostCluster, step_bytes: u64, file_bytes: u64) -> Result<Scattered> {
        let (path, content) = (cluster.mountpoint().join("file"), seed::bytes(0, 0, file_bytes as usize));
        let file = File::create(&path)?;
        file.write_all_at(&content, 0)?;
        file.sync_all()?;
        cluster.wait_whole(LIMIT)?;
        Ok(Scattered { path, file, step_bytes, content, random: seed::Rng::new(1), changed: BTreeSet::new() })
    }

    /// One more step, durably; some come twice.
    fn write(&mut self) -> Result<()> {
        let at = self.random.below(self.content.len() as u64 / self.step_bytes / 4) * 4 * self.step_bytes;
        let bytes = &mut self.content[at as usize..][..self.step_bytes as usize];
        seed::fill(1 + self.random.below(u64::MAX - 1), at, bytes);
        self.file.write_all_at(bytes, at)?;
        self.changed.insert(at);
        Ok(self.file.sync_data()?)
    }

    fn changed_bytes(&self) -> u64 {
        self.changed.len() as u64 * self.step_bytes
    }

    /// The end of a test: so much has travelled for what changed, and the file is right on both members.
    fn finish(self, mut cluster: HostCluster, changed: u64, moved: u64) -> Result<()> {
        eprintln!("{changed} bytes changed, {moved} bytes moved");
        ensure!(moved > 0 && moved <= 2 * changed, "{changed} bytes changed, {moved} bytes moved");
        drop(self.file);
        ensure!(uncached::read(&self.path)? == self.content, "the file reads wrong");
        cluster.check(true)?;
        cluster.allow_logs(&[OUTAGE]);
        cluster.finish()
    }
}

/// What the bricks say has travelled to make copies equal, in bytes.
fn resynced(cluster: &HostCluster) -> Result<u64> {
    let mut sum = 0;
    for brick in &cluster.bricks {
        let page = format!(
            "exec 3<>/dev/tcp/{}/9100; printf 'GET /metrics HTTP/1.0\r\n\r\n' >&3; cat <&3",
            brick.host().address()
        );
        let text = cluster.client().run("bash").args(["-c", &page]).ok()?.text();
        let line = text.lines().find(|line| line.starts_with("brickyard_brick_resync_bytes"));
        let value = line.and_then(|line| line.split_whitespace().last()).with_context(|| text.clone())?;
        sum += value.parse::<u64>()?;
    }
    Ok(sum)
}

/// After a minute, and though the writer goes on meanwhile.
#[test]
fn a_member_that_was_away_gets_what_changed() -> Result<()> {
    const AWAY: Duration = Duration::from_secs(60);
    let mut cluster = HostCluster::prepare_with_bricks(Shape { bricks: 2, replicas: 2 })?;
    for number in 0..2 {
        let dir = cluster.brick_dir(number);
        let brick = &mut cluster.bricks[number];
        brick.stop()?;
        let metrics = format!("{}:9100", brick.host().address());
        let args =
            ["brick".as_ref(), "--dir".as_ref(), dir.as_os_str(), "--metrics".as_ref(), metrics.as_ref()];
        brick.set_args(args.map(OsStr::to_owned).to_vec());
        brick.start()?;
    }
    cluster.start_mount()?;
    let mut file = Scattered::on(&cluster, 64 << 10, FILE_BYTES)?;
    let before = resynced(&cluster)?;
    cluster.bricks[1].host().cut()?;
    let begun = Instant::now();
    while begun.elapsed() < AWAY {
        file.write()?;
    }
    let changed = file.changed_bytes();
    cluster.bricks[1].host().heal()?;
    wait::until_true("it is up to date again while the writer goes on", LIMIT, || {
        file.write()?;
        status::all_whole(&cluster.status()?)
    })?;
    let moved = resynced(&cluster)? - before;
    file.finish(cluster, changed, moved)
}

/// Single sectors, as virtual machines may write them.
#[test]
fn scattered_sectors_cost_the_link_less_than_twice_their_bytes() -> Result<()> {
    scattered_over_the_link(512, sized(1000, 4000)?)
}

/// It is killed, and finds on its disk what was written.
#[test]
fn records_cost_the_link_no_more_after_a_restart_of_the_survivor() -> Result<()> {
    records_in_files(1000, 1, Record::Within(300), |survivor| {
        survivor.kill9()?;
        survivor.start().map(drop)
    })
}

/// So many bytes for a file.
#[derive(Clone, Copy)]
pub enum Record {
    /// Over some that it has.
    Within(usize),
    /// In place of all.
    Alone(usize),
}

/// Of so many small files one in `every` gets a record; `then` befalls the brick that has them.
pub fn records_in_files(
    files: u64,
    every: usize,
    record: Record,
    then: impl FnOnce(&mut Process) -> Result<()>,
) -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    let write = |cluster: &mut HostCluster, round: u64, every: usize, record: Record| {
        let (at, len, truncate) = match record {
            Record::Within(len) => (777, len, false),
            Record::Alone(len) => (0, len, true),
        };
        for number in (0..files).step_by(every) {
            let path = cluster.mountpoint().join(number.to_string());
            let file = File::options().write(true).create(true).truncate(truncate).open(path)?;
            file.write_all_at(&seed::bytes(round * files + number, at, len), at)?;
        }
        // It leaves nothing unwritten.
        cluster.mount.stop()?;
        cluster.mount.start()?;
        anyhow::Ok(files / every as u64 * len as u64)
    };
    write(&mut cluster, 0, 1, Record::Alone(5120))?;
    // The last of what making the files costs its link.
    wait::until_true("it has noted their names", LIMIT, || {
        Ok(std::fs::read_to_string(cluster.brick_dir(1).join("hints"))?.lines().count() as u64 >= files)
    })?;
    cluster.bricks[1].host().cut()?;
    // What is sent to it before would wait in TCP, and pass the link beside the resync.
    wait::until_true("it is missed", LIMIT, || Ok(!status::all_whole(&cluster.status()?)?))?;
    let changed = write(&mut cluster, 1, every, record)?;
    then(&mut cluster.bricks[0])?;
    let moved = on_the_link_until_whole(&cluster, changed)?;
    eprintln!("{changed} bytes changed, {moved} bytes moved");
    ensure!(moved <= 2 * changed + HANDSHAKE_BYTES, "{changed} bytes changed, {moved} bytes moved");
    cluster.check(true)?;
    cluster.allow_logs(&[OUTAGE]);
    cluster.finish()
}

/// A page for each row, and a journal that is made and removed for every few: of each the brick is told that it is gone.
#[test]
fn rows_of_a_database_cost_the_link_less_than_twice_their_bytes() -> Result<()> {
    const ROW_BYTES: u64 = 250;
    let (rows, allowance): (u64, u64) = sized((1000, HANDSHAKE_BYTES), (3000, 0))?;
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    let db = cluster.mountpoint().join("db");
    let sqlite = |script: &str| {
        Run::new("sqlite3").args(["-batch", "-bail"]).arg(&db).stdin(script).limit(2 * LIMIT).ok()
    };
    sqlite(&format!(
        "CREATE TABLE t(k INTEGER PRIMARY KEY, v BLOB);
         INSERT INTO t SELECT value, randomblob({ROW_BYTES}) FROM generate_series(1, {rows} * 20);"
    ))?;
    cluster.bricks[1].host().cut()?;
    // What is sent to it before would wait in TCP, and pass the link beside the resync.
    wait::until_true("it is missed", LIMIT, || Ok(!status::all_whole(&cluster.status()?)?))?;
    let update = |row| {
        format!("UPDATE t SET v = randomblob({ROW_BYTES}) WHERE k IN ({row} * 10, ({row} + {rows}) * 10);\n")
    };
    sqlite(&(1..=rows).step_by(2).map(update).collect::<String>())?;
    // The leader keeps a removed file for a second, and a resync would copy the last journals.
    wait::until_true("the journals are freed", LIMIT, || Ok(cluster.status()?["orphans"] == 0))?;
    let changed = rows * ROW_BYTES;
    let moved = on_the_link_until_whole(&cluster, changed)?;
    eprintln!("{changed} bytes changed, {moved} bytes moved");
    ensure!(moved <= 2 * changed + allowance, "{changed} bytes changed, {moved} bytes moved");
    cluster.check(true)?;
    cluster.allow_logs(&[OUTAGE]);
    cluster.finish()
}

/// Lets brick 1 back in, and returns the bytes that cross its link in both directions, with headers. Heartbeats after
/// [`USUAL_RESYNC`] do not count. It is an error if fewer than `changed` bytes cross.
fn on_the_link_until_whole(cluster: &HostCluster, changed: u64) -> Result<u64> {
    let away = &cluster.bricks[1];
    let on_its_link = || anyhow::Ok(away.received_bytes()? + away.sent_bytes()?);
    let before = on_its_link()?;
    let began = Instant::now();
    away.host().heal()?;
    cluster.wait_whole(LIMIT)?;
    let moved = on_its_link()? - before;
    let overtime = began.elapsed().saturating_sub(USUAL_RESYNC);
    ensure!(moved >= changed, "{moved} bytes can't have brought it {changed}");
    if overtime.is_zero() {
        return Ok(moved);
    }
    let before = on_its_link()?;
    let began = Instant::now();
    std::thread::sleep(Duration::from_secs(2));
    let idle_rate = (on_its_link()? - before) as f64 / began.elapsed().as_secs_f64();
    eprintln!("{overtime:?} longer than usual, at {idle_rate:.0} bytes of heartbeats a second");
    Ok(moved.saturating_sub((idle_rate * overtime.as_secs_f64()) as u64))
}

/// The file has 32 KiB for each step, so each chunk gets as many steps in a short run as in a long one.
pub fn scattered_over_the_link(step_bytes: u64, steps: usize) -> Result<()> {
    let cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    let mut file = Scattered::on(&cluster, step_bytes, steps.next_power_of_two() as u64 * (32 << 10))?;
    cluster.bricks[1].host().cut()?;
    while file.changed.len() < steps {
        file.write()?;
    }
    let changed = file.changed_bytes();
    let moved = on_the_link_until_whole(&cluster, changed)?;
    file.finish(cluster, changed, moved)
}

/// Some blocks in each chunk, as of a large image: as the kernel counts what the brick sends to its disk, journal and index too.
#[test]
fn a_member_writes_what_has_changed_and_not_its_chunks() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    let mut file = Scattered::on(&cluster, 16 << 10, FILE_BYTES)?;
    cluster.bricks[1].stop()?;
    while file.changed.len() < 500 {
        file.write()?;
    }
    cluster.bricks[1].start()?;
    cluster.wait_whole(LIMIT)?;
    let io = std::fs::read_to_string(format!("/proc/{}/io", cluster.bricks[1].pid()?))?;
    let written = io.lines().find_map(|line| line.strip_prefix("write_bytes: ")).context("no write_bytes")?;
    let changed = file.changed_bytes();
    file.finish(cluster, changed, written.parse()?)
}

/// The superblock of ext4 ends in its own CRC32C: whatever is changed in it, that of its block stays the same.
#[test]
fn a_change_of_the_superblock_in_an_image_reaches_who_was_away() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    cluster.allow_logs(&[OUTAGE]);
    let image = cluster.mountpoint().join("disk.img");
    let on_it = |script| Run::sh(script).env("IMAGE", &image).limit(LIMIT).ok();
    on_it(r#"mkfs.ext4 -q -b 4096 -O metadata_csum "$IMAGE" 16M && sync "$IMAGE""#)?;
    cluster.bricks[1].stop()?;
    on_it(r#"e2label "$IMAGE" meanwhile && sync "$IMAGE""#)?;
    cluster.bricks[1].start()?;
    cluster.wait_whole(LIMIT)?;
    cluster.check(true)?;
    cluster.finish()
}
