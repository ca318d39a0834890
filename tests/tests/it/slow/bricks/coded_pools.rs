//! A 4+2 pool on six hosts, and a pool with one copy, under faults. The replicated data is on two other hosts.
//!
//! A mount that has never known the files' replicas does the reads, because the old chunks stay for two minutes.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use brickyard_tests::classes::{self, Administered, SSDS};
use brickyard_tests::cluster::binary;
use brickyard_tests::expected::{CORRUPTION, EVICTION, LOST_CHAIN, LOST_WRITES, OUTAGE};
use brickyard_tests::hosts::Process;
use brickyard_tests::seed::{self, Rng};
use brickyard_tests::test_dir::sized;
use brickyard_tests::{HostCluster, Run, figure, rot, status, suites, wait};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process_group};

const LIMIT: Duration = Duration::from_secs(180);
const MIB: usize = 1 << 20;
const HDDS: usize = 6;
/// The smallest coded file, one whose last piece is short, and one with two stripes.
const SIZES: [usize; 3] = [MIB, 2 * MIB + 12_345, 16 * MIB + 3];
/// The brick whose disk is replaced.
const REPLACED: usize = SSDS + 1;

/// Reads a range from the bricks.
fn read_direct(path: &Path, at: usize, len: usize) -> std::io::Result<Vec<u8>> {
    let direct = rustix::fs::OFlags::DIRECT.bits() as i32;
    let (file, mut bytes) = (File::options().read(true).custom_flags(direct).open(path)?, vec![0; len]);
    file.read_exact_at(&mut bytes, at as u64).map(|()| bytes)
}

/// Whether a range can be read. Wrong bytes, and an error other than `EIO`, are failures.
fn is_readable(path: &Path, at: usize, expected: &[u8]) -> Result<bool> {
    match read_direct(path, at, expected.len()) {
        Ok(bytes) => match bytes == expected {
            true => Ok(true),
            false => {
                let wrong = bytes.iter().zip(expected).position(|(found, wanted)| found != wanted);
                bail!("{} has wrong bytes from {at} + {wrong:?} on", path.display())
            }
        },
        Err(error) if Errno::from_io_error(&error) == Some(Errno::IO) => Ok(false),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
    }
}

fn ensure_readable(path: &Path, expected: &[u8]) -> Result<()> {
    ensure!(is_readable(path, 0, expected)?, "a read of {} has failed with EIO", path.display());
    Ok(())
}

fn write(path: &Path, bytes: &[u8]) -> Result<()> {
    let mut file = File::create(path)?;
    file.write_all(bytes)
        .and_then(|()| file.sync_all())
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Repeats `round` beside `work`, and once more after it.
fn beside<T>(mut round: impl FnMut() -> Result<()> + Send, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let has_ended = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let rounds = scope.spawn(|| {
            while !has_ended.load(Ordering::Relaxed) {
                round()?;
                // The servers need the processor more.
                std::thread::sleep(Duration::from_millis(100));
            }
            round()
        });
        let done = work();
        has_ended.store(true, Ordering::Relaxed);
        rounds.join().map_err(|_| anyhow!("the thread has panicked"))?.and(done)
    })
}

/// A file that is overwritten in places, and its expected bytes.
struct Changing {
    path: PathBuf,
    bytes: Vec<u8>,
    rng: Rng,
}

impl Changing {
    fn round(&mut self) -> Result<()> {
        let at = self.rng.below((self.bytes.len() - 10_000) as u64) as usize;
        let new = seed::bytes(self.rng.bits(), 0, self.rng.between(1, 10_000) as usize);
        let file = File::options().write(true).open(&self.path)?;
        file.write_all_at(&new, at as u64).and_then(|()| file.sync_all())?;
        self.bytes[at..][..new.len()].copy_from_slice(&new);
        ensure_readable(&self.path, &self.bytes)
    }
}

/// Changes a few rows of a database of 1.5 MB, and checks all of them. `done` is the number of earlier calls.
fn transaction(database: &Path, done: u64) -> Result<()> {
    let sql = "create table if not exists t as select value n, 0 changes, zeroblob(3000) b, sha3(zeroblob(3000)) h \
               from generate_series(0, 399); \
               begin; update t set b = randomblob(3000), changes = changes + 1 where n % 50 = (select abs(random() % 50)); \
               update t set h = sha3(b) where changes % 2 = 1; update t set changes = changes + 1 where changes % 2 = 1; commit; \
               pragma integrity_check; select sum(changes) / 16, sum(h <> sha3(b)) from t";
    let found = Run::new("sqlite3").arg("-bail").arg(database).arg(sql).limit(LIMIT).ok()?.text();
    ensure!(found == format!("ok\n{}|0", done + 1), "after {done} transactions: {found}");
    Ok(())
}

struct Story {
    cluster: HostCluster,
    /// The second mount.
    other: PathBuf,
    /// The coded files, on a mount that has never known their replicas.
    files: Vec<(PathBuf, Vec<u8>)>,
    /// A coded file with a replicated layer above.
    changing: Changing,
}

impl Story {
    fn start() -> Result<Story> {
        let mut cluster = classes::with_disk_servers(HDDS, &[])?;
        cluster.allow_logs(&[OUTAGE, EVICTION, LOST_WRITES, CORRUPTION, LOST_CHAIN]);
        cluster.each(&[
            "pool create archive --code 4+2 --disks hdd",
            "class create data --pool default --cold archive --after 30d",
        ])?;
        cluster.wait_whole(LIMIT)?;
        let (dir, seed) = (cluster.class_dir(cluster.mountpoint(), "data")?, seed::of_this_run()?);
        let content =
            |(number, size): (u64, usize)| (number.to_string(), seed::bytes(seed + number, 0, size));
        let mut files = Vec::from_iter((0..).zip(SIZES.into_iter().chain([MIB + MIB / 2])).map(content));
        files.iter().try_for_each(|(name, bytes)| write(&dir.join(name), bytes))?;
        let (name, bytes) = &files[1];
        beside(
            || ensure_readable(&dir.join(name), bytes),
            || cluster.json("class apply --cold", Some(&dir)),
        )?;
        let pools = cluster.files_by_pool(&dir)?;
        ensure!(pools == [("archive".to_owned(), files.len() as u64)].into(), "{pools:?}");

        let other = cluster.add_mount()?;
        let dir = other.join("data");
        let (name, bytes) = files.pop().context("no files")?;
        let changing = Changing { path: dir.join(name), bytes, rng: Rng::new(seed) };
        let files = files.into_iter().map(|(name, bytes)| (dir.join(name), bytes)).collect();
        Ok(Story { cluster, other, files, changing })
    }

    fn verify(&self) -> Result<()> {
        self.files.iter().try_for_each(|(path, bytes)| ensure_readable(path, bytes))?;
        ensure_readable(&self.changing.path, &self.changing.bytes)
    }

    /// Runs `work` while some hosts are cut off.
    fn without(&self, bricks: &[usize], work: impl FnOnce() -> Result<()>) -> Result<()> {
        let hosts = || bricks.iter().map(|brick| self.cluster.bricks[*brick].host());
        hosts().try_for_each(|host| host.cut())?;
        let done = work().with_context(|| format!("without the bricks {bricks:?}"));
        hosts().try_for_each(|host| host.heal())?;
        done.and_then(|()| self.cluster.wait_whole(LIMIT))
    }

    fn wait_for_pool(&self, health: &str, survives: Option<u64>) -> Result<()> {
        wait::until_true(&format!("the pool is {health} and survives {survives:?} failures"), LIMIT, || {
            let pool = self.cluster.pool("archive")?;
            Ok(pool["health"] == health && pool["survives_hosts"].as_u64() == survives)
        })
    }

    /// Waits until a page of the dashboard has a line with all these parts.
    fn wait_for_page(&self, page: &str, parts: &[&str]) -> Result<()> {
        let mut last = String::new();
        wait::until_true(&format!("/{page} shows {parts:?}"), LIMIT, || {
            let curl = self.cluster.client().run("curl").arg("-sSf").arg(format!("127.0.0.1:7080/{page}"));
            last = curl.ok()?.text();
            Ok(last.lines().any(|line| parts.iter().all(|part| line.contains(part))))
        })
        .context(last)
    }

    fn start_dashboard(&self) -> Result<Process> {
        let (cluster, credential) = (&self.cluster, self.cluster.admin_credential());
        let root = cluster.mountpoint().join(".cluster");
        let args = vec!["dashboard".into(), "--root".into(), root.into(), "--cred".into(), credential.into()];
        let mut dashboard = Process::new("dashboard", cluster.client(), &binary()?, args);
        dashboard.start().map(|_| dashboard)
    }

    /// fsx runs on one mount, and SQLite on both, while their files move between two replicated pools and the coded one.
    fn programs_work_on_files_that_are_converted(&self) -> Result<()> {
        let cluster = &self.cluster;
        cluster.each(&[
            "pool create triple --copies 3 --disks hdd",
            "class create busy --pool default --cold archive --after 30d",
        ])?;
        cluster.wait_whole(LIMIT)?;
        let (dir, local) = (cluster.class_dir(cluster.mountpoint(), "busy")?, cluster.workshop().dir("fsx")?);
        let (databases, mut done) = ([dir.join("db"), self.other.join("busy/db")], 0);
        let mut change = || transaction(&databases[done as usize % 2], done).map(|()| done += 1);
        change()?;
        let mut fsx = suites::start_fsx(&dir, &local, seed::of_this_run()?)?;
        let (group, exercised) = (Pid::from_child(&fsx.0), dir.join(format!("fsx.{}", fsx.0.id())));
        let mut fsx_goes_on = || {
            let changed = || exercised.metadata().and_then(|found| found.modified()).ok();
            (0..5).try_for_each(|_| {
                let before = changed();
                wait::until_true("fsx changes its file", LIMIT, || {
                    ensure!(fsx.0.try_wait()?.is_none(), "{}", fs::read_to_string(local.join("fsx.log"))?);
                    Ok(changed() != before)
                })
            })
        };
        for pool in ["triple", "default"].iter().cycle().take(sized(2, 30)?) {
            fsx_goes_on()?;
            beside(&mut change, || {
                cluster.each(&[&format!("class change busy --pool {pool}")])?;
                cluster.json("class apply", Some(&dir))
            })?;
            let pools = cluster.files_by_pool(&dir)?;
            ensure!(pools.keys().all(|name| name == pool || name == "archive"), "{pool}: {pools:?}");
            // Only a file that does not change is cold.
            kill_process_group(group, Signal::STOP)?;
            cluster.json("class apply --cold", Some(&dir))?;
            let pools = cluster.files_by_pool(&databases[0])?;
            ensure!(pools == [("archive".to_owned(), 1)].into(), "{pools:?}");
            kill_process_group(group, Signal::CONT)?;
        }
        change()?;
        fsx_goes_on()
    }

    /// A read finds one of the two blocks, and the scrubber the other.
    fn flipped_blocks_are_repaired(&self) -> Result<()> {
        let (cluster, (path, bytes)) = (&self.cluster, &self.files[0]);
        let flip = |brick, at: usize| rot::flip_in(&cluster.brick_dir(brick), &bytes[at..at + 32]);
        let mut bricks = SSDS..SSDS + HDDS;
        let brick = loop {
            let brick = bricks.next().context("no brick has the first piece")?;
            if flip(brick, 100)? > 0 {
                break brick;
            }
        };
        ensure_readable(path, bytes)?;
        ensure!(flip(brick, 100_000)? > 0, "brick {brick} has only a part of the piece");
        ensure!(cluster.json("brick scrub --wait", None)?["lost_blocks"] == 0);
        wait::until_true("both blocks are repaired", LIMIT, || {
            Ok(status::brick_sum(&cluster.status()?, "repaired_blocks")? >= 2)
        })?;
        cluster.check(true).map(drop)
    }

    fn a_replaced_disk_is_rebuilt_under_load(&mut self) -> Result<()> {
        let Story { cluster, files, changing, .. } = self;
        let mut next = files.iter().cycle();
        let read = || next.next().map_or(Ok(()), |(path, bytes)| ensure_readable(path, bytes));
        let replace = || {
            cluster.lose_disk(REPLACED)?;
            ensure!(cluster.pool("archive")?["survives_hosts"] == 1);
            cluster.replacement(REPLACED)?.ok()?;
            cluster.bricks[REPLACED].start()?;
            cluster.wait_whole(LIMIT)
        };
        beside(read, || beside(|| changing.round(), replace))?;
        self.wait_for_pool("healthy", Some(2))?;
        // It finds a fragment that the rebuild has left out.
        self.cluster.check(true).map(drop)
    }

    /// Without two of the other hosts, every stripe needs the rebuilt disk.
    fn any_two_hosts_can_be_cut_off(&mut self) -> Result<()> {
        let hdds = || SSDS..SSDS + HDDS;
        let mut pairs =
            Vec::from_iter(hdds().flat_map(|one| (one + 1..hdds().end).map(move |other| [one, other])));
        let rng = &mut self.changing.rng;
        pairs.sort_by_cached_key(|pair| (pair.contains(&REPLACED), rng.bits()));
        pairs.truncate(sized(1, usize::MAX)?);
        pairs.iter().try_for_each(|pair| {
            self.without(pair, || {
                // The first reads begin before the cluster has noticed.
                self.verify()?;
                self.wait_for_pool("degraded", Some(0))?;
                self.verify()?;
                self.wait_for_page("storage", &["archive", "4+2 coding", "no disk"])?;
                self.wait_for_page("metrics", &["brickyard_alert{", "pool_at_risk", "archive"])
            })
        })
    }

    /// Each failing read takes a minute, so all run at once.
    fn three_hosts_give_errors_and_no_wrong_byte(&self) -> Result<()> {
        self.without(&[SSDS, SSDS + 2, SSDS + 5], || {
            self.wait_for_pool("unavailable", None)?;
            ensure_each_fails(&self.files)?;
            self.wait_for_page("storage", &["archive", "data is unavailable"])?;
            self.wait_for_page("metrics", &["brickyard_alert{", "data_unavailable", "archive"])
        })?;
        self.verify()
    }

    /// The scratch pool shares its two bricks with the default pool.
    fn a_lost_scratch_disk_stalls_nothing_else(&mut self) -> Result<()> {
        let cluster = &mut self.cluster;
        cluster.each(&["pool create single --copies 1 --disks ssd", "class create scratch --pool single"])?;
        cluster.wait_whole(LIMIT)?;
        let root = cluster.mountpoint().to_owned();
        let dir = cluster.class_dir(&root, "scratch")?;
        let files = Vec::from_iter(
            (0..32).map(|number| (dir.join(number.to_string()), seed::bytes(number, 0, 9000))),
        );
        files.iter().try_for_each(|(path, bytes)| write(path, bytes))?;
        // This one spreads over the chains of both bricks.
        let large = dir.join("large");
        write(&large, &[1; 9000])?;
        let written = AtomicU64::new(0);

        cluster.lose_disk(1)?;
        let flooded = std::thread::scope(|scope| {
            let flood = scope.spawn(|| flood(&large, &written));
            let worked = until_blocked(&written).and_then(|()| {
                let (begun, path, bytes) = (Instant::now(), root.join("other"), seed::bytes(7, 0, 5 * MIB));
                write(&path, &bytes).and_then(|()| ensure_readable(&path, &bytes))?;
                figure::timed("a write and a read beside a dead scratch disk", begun.elapsed())?;
                let error = cluster.replacement(1)?.run()?.exited_with(&[1])?.error_text();
                ensure!(error.contains("--lose-data"), "{error}");
                cluster.replacement(1)?.arg("--lose-data").ok()?;
                cluster.bricks[1].start()
            });
            worked.and(flood.join().map_err(|_| anyhow!("the writer has panicked")))
        })?;
        ensure!(
            flooded.is_err_and(|error| Errno::from_io_error(&error) == Some(Errno::IO)),
            "the writer got no EIO"
        );
        cluster.wait_whole(LIMIT)?;

        let readable =
            files.iter().map(|(path, bytes)| is_readable(path, 0, bytes)).collect::<Result<Vec<_>>>()?;
        let lost = readable.iter().position(|is_readable| !is_readable).context("no file gives EIO")?;
        ensure!(readable.contains(&true), "the files of the other brick are lost too");
        let report = cluster.check_of_loss()?.text();
        ensure!(report.lines().any(|line| line.ends_with(&format!(": /scratch/{lost}"))), "{report}");
        for (path, bytes) in &files {
            fs::remove_file(path)?;
            write(path, bytes).and_then(|()| ensure_readable(path, bytes)).context("a new scratch file")?;
        }
        Ok(fs::remove_file(large)?)
    }
}

/// Reads every file in eight parts. Each stripe lacks a piece of data, so every file has a part that fails.
fn ensure_each_fails(files: &[(PathBuf, Vec<u8>)]) -> Result<()> {
    fn has_failing_part(path: &Path, bytes: &[u8]) -> Result<bool> {
        let len = bytes.len().div_ceil(8);
        let parts =
            bytes.chunks(len).enumerate().map(|(number, part)| move || is_readable(path, number * len, part));
        Ok(wait::together(parts.collect())?.contains(&false))
    }
    let failed =
        wait::together(files.iter().map(|(path, bytes)| move || has_failing_part(path, bytes)).collect())?;
    ensure!(
        !failed.contains(&false),
        "a file was read although three of its six hosts are cut off: {failed:?}"
    );
    Ok(())
}

/// Writes more to a file than the mount can buffer, and counts the bytes.
fn flood(path: &Path, written: &AtomicU64) -> std::io::Result<()> {
    // A program that the test starts must not inherit the file, because closing it can wait for the dead brick.
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_FILES)?;
    let mut file = File::options().write(true).open(path)?;
    let block = vec![1; MIB];
    for _ in 0..512 {
        file.write_all(&block)?;
        written.fetch_add(MIB as u64, Ordering::Relaxed);
    }
    file.sync_all()
}

/// Waits until a counter has stopped for a while.
fn until_blocked(written: &AtomicU64) -> Result<()> {
    let (mut last, mut since) = (0, Instant::now());
    wait::until_true("the writer is blocked", LIMIT, || {
        let now = written.load(Ordering::Relaxed);
        if now != last {
            (last, since) = (now, Instant::now());
        }
        Ok(since.elapsed() >= Duration::from_secs(2))
    })
}

#[test]
fn coded_and_scratch_files_never_read_wrong() -> Result<()> {
    let mut story = Story::start()?;
    story.verify()?;
    story.flipped_blocks_are_repaired().context("flipped blocks")?;
    story.a_replaced_disk_is_rebuilt_under_load().context("a replaced disk")?;
    let mut dashboard = story.start_dashboard()?;
    story.any_two_hosts_can_be_cut_off()?;
    story.three_hosts_give_errors_and_no_wrong_byte()?;
    dashboard.stop()?;
    story.a_lost_scratch_disk_stalls_nothing_else().context("a lost scratch disk")?;
    story.verify()?;
    story.programs_work_on_files_that_are_converted().context("fsx and SQLite")?;
    story.cluster.check(true)?;
    story.cluster.finish()
}
