//! Trees of small files on a shared mount: few RPCs, and the same results as with one RPC per operation.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use anyhow::{Result, anyhow, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::expected::{LOST_WRITES, OUTAGE};
use brickyard_tests::hardware::{Hardware, Impairment};
use brickyard_tests::{HostCluster, Run, Shape, disks, metrics, seed, tree, uncached};

const DIRS: u64 = 20;
const FILES_PER_DIR: u64 = 20;
const FILES: u64 = DIRS * FILES_PER_DIR;

/// A cluster that stores small files inline. The first mount serves its counters.
struct Mounts {
    cluster: HostCluster,
    here: PathBuf,
    there: PathBuf,
}

impl Mounts {
    fn start() -> Result<Self> {
        Self::of(HostCluster::prepare_with_bricks(Shape { bricks: 2, replicas: 1 })?)
    }

    fn of(mut cluster: HostCluster) -> Result<Self> {
        cluster.start_mount_with(metrics::MOUNT_OPTION)?;
        Ok(Self { here: cluster.mountpoint().to_owned(), there: cluster.add_mount()?, cluster })
    }

    /// By how much some work raises a counter of the first mount.
    fn count(&self, counter: &str, work: impl FnOnce() -> Result<()>) -> Result<u64> {
        let before = metrics::of_mount(self.cluster.client(), counter)?;
        work()?;
        Ok(metrics::of_mount(self.cluster.client(), counter)? - before)
    }

    /// Makes the second mount release its leases and delegations.
    fn remount_there(&mut self) -> Result<()> {
        self.cluster.mounts[0].stop()?;
        self.cluster.mounts[0].start().map(drop)
    }

    fn finish(self) -> Result<()> {
        self.cluster.check(true)?;
        self.cluster.finish()
    }
}

/// Every other file is too large to be stored inline.
fn content(number: u64) -> Vec<u8> {
    seed::bytes(number, 0, [700, 30_000, 4096, 300_000][number as usize % 4])
}

fn file_in(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("file{number}"))
}

fn fill(dir: &Path, files: u64) -> Result<()> {
    fs::create_dir_all(dir)?;
    (0..files).try_for_each(|number| Ok(fs::write(file_in(dir, number), content(number))?))
}

/// A tree with two levels of directories.
fn make_tree(top: &Path) -> Result<()> {
    (0..DIRS).try_for_each(|number| fill(&top.join(format!("dir{}/sub{number}", number / 5)), FILES_PER_DIR))
}

#[test]
fn an_unpacked_tree_is_the_same_on_another_mount() -> Result<()> {
    let m = Mounts::start()?;
    let source = m.cluster.workshop().dir("source")?;
    make_tree(&source.join("tree"))?;
    Run::sh("chown -R 7:8 tree && chmod -R o-r tree && find tree -exec touch -d @1000000000 {} + && tar cf tar tree")
        .cwd(&source)
        .ok()?;
    let unpack = || Run::new("tar").arg("xf").arg(source.join("tar")).cwd(&m.here).ok().map(drop);
    let delegated = m.count("delegated_operations", unpack)?;
    ensure!(delegated > 3 * FILES, "only {delegated} creates and attribute changes were delegated");
    tree::same(&source.join("tree"), &m.there.join("tree"))?;
    tree::same(&source.join("tree"), &m.here.join("tree"))?;
    m.finish()
}

/// The flush of the data comes after the attribute changes, and must change nothing that a program has seen.
#[test]
fn attributes_that_follow_writes_survive_their_flush() -> Result<()> {
    let m = Mounts::start()?;
    let old = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000);
    let future = SystemTime::now() + Duration::from_secs(1_000_000);
    let seen = |path: &Path| {
        fs::metadata(path).map(|found| (found.len(), found.mode(), found.uid(), found.modified().ok()))
    };
    let ctime = |path: &Path| fs::metadata(path).map(|found| (found.ctime(), found.ctime_nsec()));
    let cases = [(Some(old), false), (Some(old), true), (Some(future), false), (None, false)];
    for (round, (mtime, writes_again)) in cases.into_iter().cycle().take(2 * cases.len()).enumerate() {
        let dir = format!("dir{round}");
        fill(&m.here.join(&dir), 8)?;
        let [here, there] = [&m.here, &m.there].map(|mount| mount.join(&dir).join("new"));
        let mut file = File::create_new(&here)?;
        file.write_all(&content((round / cases.len()) as u64))?;
        mtime.map_or(Ok(()), |time| file.set_modified(time))?;
        fchown(&file, Some(7), None)?;
        file.set_permissions(PermissionsExt::from_mode(0o600))?;
        if writes_again {
            file.write_all(b"more")?;
        }
        let (before, changed) = (seen(&here)?, ctime(&here)?);
        ensure!((before.3 == mtime) == (mtime.is_some() && !writes_again), "round {round}: {before:?}");
        ensure!(seen(&there)? == before, "round {round}: {:?} while it is open", seen(&there)?);
        file.sync_all()?;
        drop(file);
        for path in [here, there] {
            ensure!((seen(&path)?, ctime(&path)?) == (before, changed), "round {round}: {}", path.display());
        }
    }
    m.finish()
}

#[test]
fn a_file_that_was_just_closed_goes_to_the_trash() -> Result<()> {
    let m = Mounts::start()?;
    fs::create_dir(m.here.join("top"))?;
    Run::new(binary()?)
        .args(["trash", "keep", "--for", "30d", "--min-age", "0s"])
        .arg(m.here.join("top"))
        .ok()?;
    for (round, remover) in [&m.here, &m.there].into_iter().cycle().take(6).enumerate() {
        let dir = format!("top/dir{round}");
        fill(&m.here.join(&dir), 8)?;
        fs::remove_file(file_in(&remover.join(&dir), 7))?;
        // The mount that removed the file shows it at once. After that, every mount does.
        for mount in [remover, &m.here, &m.there] {
            let days = fs::read_dir(mount.join("top/.trash"))?.collect::<Result<Vec<_>, _>>()?;
            let kept =
                days.iter().find_map(|day| fs::read(day.path().join(format!("dir{round}/file7"))).ok());
            ensure!(
                kept == Some(content(7)),
                "round {round}: the trash on {} lacks the file",
                mount.display()
            );
        }
    }
    m.finish()
}

#[test]
fn close_waits_when_a_brick_is_nearly_full() -> Result<()> {
    let mut cluster = HostCluster::prepare(Shape { bricks: 1, replicas: 1 })?;
    disks::give(&cluster, 0, 300)?;
    cluster.add_brick(0)?;
    cluster.allow_logs(&[OUTAGE, LOST_WRITES]);
    let m = Mounts::of(cluster)?;
    fs::create_dir(m.here.join("dir"))?;
    let script = "n=0; while head -c 900000 /dev/urandom >../local && cp ../local dir/$n; do n=$((n + 1)); done; echo $n";
    let copied: u64 = Run::sh(script).cwd(&m.here).limit(Duration::from_secs(300)).ok()?.text().parse()?;
    ensure!(copied > 50, "only {copied} files fit");
    for number in 0..copied {
        let len = fs::read(m.there.join(format!("dir/{number}")))?.len();
        ensure!(len == 900_000, "cp reported no error for file {number} of {copied}, which has {len} bytes");
    }
    m.cluster.finish()
}

#[test]
fn programs_that_go_through_a_directory_need_few_requests() -> Result<()> {
    let mut m = Mounts::start()?;
    ["listed", "by-name"].iter().try_for_each(|dir| fill(&m.there.join(dir), FILES))?;
    fs::create_dir(m.there.join("scattered"))?;
    (0..FILES).try_for_each(|number| fs::write(file_in(&m.there.join("scattered"), number), ""))?;
    m.remount_there()?;
    let listing =
        m.count("meta_calls", || Run::new("ls").args(["-l", "listed"]).cwd(&m.here).ok().map(drop))?;
    ensure!(listing < FILES / 8, "ls -l of {FILES} files needs {listing} RPCs");
    let read_all = || {
        (0..FILES).try_for_each(|number| {
            ensure!(fs::read(file_in(&m.here.join("by-name"), number))? == content(number), "file {number}");
            Ok(())
        })
    };
    let ahead = m.count("readahead_files", read_all)?;
    ensure!(ahead > FILES / 2, "only {ahead} of {FILES} files were read ahead");
    a_warmed_tree_is_read_without_a_brick_call(&m)?;
    random_lookups_need_few_requests(&m)?;
    m.finish()
}

/// The numbers below [`FILES`], with long steps between them.
fn scattered() -> impl Iterator<Item = u64> {
    (0..FILES).map(|nth| nth * 173 % FILES)
}

fn a_warmed_tree_is_read_without_a_brick_call(m: &Mounts) -> Result<()> {
    let dir = m.here.join("listed");
    let bytes: usize = (0..FILES).map(|number| content(number).len()).sum();
    let read_all = || {
        scattered().try_for_each(|number| {
            ensure!(fs::read(file_in(&dir, number))? == content(number), "file {number}");
            Ok(())
        })
    };
    // Other tests drop the kernel's caches of the whole host, so one attempt can fail.
    let mut counts = Vec::new();
    while counts.last() != Some(&0) {
        ensure!(counts.len() < 3, "the passes after `warm` made {counts:?} brick calls");
        let warm = Run::new(binary()?).args(["warm", "--json", "missing", "listed"]).cwd(&m.here);
        let done = warm.run()?.exited_with(&[1])?;
        ensure!(done.error_text().contains("cannot read missing"), "{}", done.error_text());
        let report: serde_json::Value = serde_json::from_slice(&done.stdout)?;
        ensure!(report["files"] == FILES && report["bytes"] == bytes && report["failed"] == 1, "{report}");
        counts.push(m.count("brick_calls", read_all)?);
    }
    Ok(())
}

/// The mount has no lease on these files, as after a long pause.
fn random_lookups_need_few_requests(m: &Mounts) -> Result<()> {
    let dir = m.here.join("scattered");
    let stat_all = || scattered().try_for_each(|number| Ok(file_in(&dir, number).metadata().map(drop)?));
    let requests = m.count("meta_calls", stat_all)?;
    ensure!(requests < FILES / 4, "{FILES} lookups in random order need {requests} RPCs");
    Ok(())
}

/// Each round trip takes 50 ms. The listed directory is unchanged, but its parent changes before each listing.
#[test]
fn a_listing_needs_few_requests_while_replies_are_delayed() -> Result<()> {
    const LISTED: u64 = 100;
    let hardware = Hardware { round_trip_ms: Some(0), ..Hardware::default() };
    let shape = Shape { bricks: 1, replicas: 1 };
    let mut m = Mounts::of(HostCluster::prepare_with_servers_on(shape, 1, hardware)?)?;
    let listed = m.there.join("parent/listed");
    fs::create_dir_all(&listed)?;
    (0..LISTED).try_for_each(|number| fs::write(file_in(&listed, number), ""))?;
    m.remount_there()?;
    m.cluster.impair_links(Impairment::between_hosts(Duration::from_millis(50), 0.0))?;
    let list = || {
        let entries = fs::read_dir(m.here.join("parent/listed"))?.collect::<Result<Vec<_>, _>>()?;
        ensure!(entries.len() as u64 == LISTED, "{} entries", entries.len());
        entries.iter().try_for_each(|entry| Ok(fs::metadata(entry.path()).map(drop)?))
    };
    for changer in [&m.there, &m.here] {
        let mut requests = Vec::new();
        for mode in [0o755, 0o775, 0o755, 0o775, 0o755] {
            fs::set_permissions(changer.join("parent"), PermissionsExt::from_mode(mode))?;
            requests.push(m.count("meta_calls", list)?);
        }
        // A stall of the host can cost a listing its leases.
        requests.sort_unstable();
        ensure!(requests[3] <= 15, "listings after changes through {changer:?} need {requests:?} RPCs");
    }
    m.cluster.impair_links(Impairment::default())?;
    m.finish()
}

#[test]
fn a_cached_listing_shows_changes_of_other_mounts() -> Result<()> {
    let m = Mounts::start()?;
    let (here, there) = (m.here.join("dir"), m.there.join("dir"));
    fill(&there, 10)?;
    let list =
        |dir: &Path| Run::new("ls").args(["-lai", "--full-time", "."]).cwd(dir).ok().map(|done| done.text());
    for change in
        ["touch new", "rm file0", "mv file1 other", "chmod 600 file2", "echo more >>file3", "mkdir sub"]
    {
        // A directory that has just changed gets no lease.
        let is_cached = || Ok(m.count("meta_calls", || list(&here).map(drop))? <= 1);
        brickyard_tests::wait::until_true("the listing is cached", Duration::from_secs(60), is_cached)?;
        Run::sh(change).cwd(&there).ok()?;
        let (ours, theirs) = (list(&here)?, list(&there)?);
        ensure!(ours == theirs, "after `{change}`:\n{ours}\ninstead of\n{theirs}");
    }
    m.finish()
}

#[test]
fn files_read_ahead_never_show_old_bytes() -> Result<()> {
    let mut m = Mounts::start()?;
    let dirs = ["changed-here", "changed-there"];
    dirs.iter().try_for_each(|dir| fill(&m.there.join(dir), 40))?;
    m.remount_there()?;
    for (dir, writer) in dirs.into_iter().zip([&m.here, &m.there]) {
        fs::read_dir(m.here.join(dir))?.count();
        for number in 0..40 {
            let mut expected = content(number);
            if number >= 10 && number % 3 == 0 {
                // Neither the size nor the mtime shows this write.
                let file = File::options().write(true).open(file_in(&writer.join(dir), number))?;
                let mtime = file.metadata()?.modified()?;
                file.write_all_at(b"new", 0)?;
                file.set_modified(mtime)?;
                expected[..3].copy_from_slice(b"new");
            }
            ensure!(uncached::read(file_in(&m.here.join(dir), number))? == expected, "{dir}: file {number}");
        }
    }
    ensure!(metrics::of_mount(m.cluster.client(), "readahead_files")? > 0, "nothing was read ahead");
    m.finish()
}

#[test]
fn an_existing_tree_is_removed_under_delegations() -> Result<()> {
    let mut m = Mounts::start()?;
    make_tree(&m.there.join("tree"))?;
    (0..100).try_for_each(|number| fs::create_dir_all(m.there.join(format!("empty/{number}"))))?;
    m.remount_there()?;
    let removed =
        m.count("delegated_operations", || Run::new("rm").args(["-r", "tree"]).cwd(&m.here).ok().map(drop))?;
    ensure!(removed > FILES * 3 / 4, "only {removed} removals were delegated");
    let rename_and_remove = |number: u64| {
        let [old, new] = ["", "new"].map(|prefix| m.here.join(format!("empty/{prefix}{number}")));
        fs::rename(old, &new)?;
        Ok(fs::remove_dir(new)?)
    };
    let changed = m.count("delegated_operations", || (0..100).try_for_each(rename_and_remove))?;
    ensure!(changed > 150, "only {changed} of 200 operations on directories were delegated");
    ensure!(!m.there.join("tree").exists() && fs::read_dir(m.there.join("empty"))?.count() == 0);
    m.finish()
}

/// A tree of 259 directories with two files each.
fn make_deep_tree(top: &Path, depth: u32) -> Result<()> {
    fs::create_dir(top)?;
    ["a", "b"].iter().try_for_each(|name| fs::write(top.join(name), name))?;
    (0..6)
        .filter(|_| depth > 0)
        .try_for_each(|number| make_deep_tree(&top.join(number.to_string()), depth - 1))
}

/// The namespace's count of requests about names and attributes. The counts of flushes, polls and renewals depend on
/// the machine's speed.
fn metadata_requests(cluster: &HostCluster) -> Result<u64> {
    let page = metrics::page(cluster.namespace.host())?;
    let operations =
        ["lookup", "get_attr", "list", "list_dirs", "take_estate", "take_delegations", "unlink", "rmdir"];
    let counts = page.lines().filter_map(|line| line.rsplit_once(' ')).filter(|(name, _)| {
        name.starts_with("brickyard_request_duration_seconds_count")
            && operations.iter().any(|operation| name.contains(&format!("\"{operation}\"")))
    });
    counts.map(|(_, count)| Ok(count.parse::<u64>()?)).sum()
}

#[test]
fn an_existing_tree_is_removed_with_few_requests() -> Result<()> {
    let mut cluster = HostCluster::prepare_with_bricks(Shape { bricks: 2, replicas: 1 })?;
    cluster.namespace.stop()?;
    cluster.namespace.add_args(["--metrics", metrics::ADDRESS]);
    cluster.namespace.start()?;
    let mut m = Mounts::of(cluster)?;
    ["listed", "removed"].iter().try_for_each(|top| make_deep_tree(&m.there.join(top), 3))?;
    (0..300).try_for_each(|number| fs::create_dir_all(m.there.join(format!("empty/{number}"))))?;
    m.remount_there()?;
    let requests = |script: &str| {
        let before = metadata_requests(&m.cluster)?;
        Run::sh(script).cwd(&m.here).ok()?;
        anyhow::Ok(metadata_requests(&m.cluster)? - before)
    };
    let walk = requests("test $(find listed -size 1c -type f | wc -l) = 518")?;
    ensure!((1..60).contains(&walk), "a walk through 259 directories needs {walk} RPCs");
    let tree = requests("rm -r removed")?;
    ensure!(tree < 100, "the removal of 259 directories needs {tree} RPCs");
    let flat = requests("cd empty && rmdir $(seq 0 299)")?;
    ensure!(flat < 40, "300 calls of rmdir need {flat} RPCs");
    ensure!(!m.there.join("removed").exists() && fs::read_dir(m.there.join("empty"))?.count() == 0);
    m.finish()
}

/// The first mount holds the delegations of directories that it has not reached yet.
#[test]
fn a_directory_that_another_mount_fills_is_not_removed() -> Result<()> {
    let mut m = Mounts::start()?;
    (0..30).try_for_each(|number| fs::create_dir_all(m.there.join(format!("top/{number}"))))?;
    m.remount_there()?;
    let [filled, removed] = [11, 9].map(|number| File::open(m.there.join(format!("top/{number}"))));
    let (filled, removed) = (filled?, removed?);
    (0..10).try_for_each(|number| fs::remove_dir(m.here.join(format!("top/{number}"))))?;
    let mkdir_in = |dir: &File| rustix::fs::mkdirat(dir, "inside", 0o755.into());
    mkdir_in(&filled)?;
    ensure!(mkdir_in(&removed).is_err(), "a removed directory took an entry");
    let refused = fs::remove_dir(m.here.join("top/11")).map_err(|error| error.kind());
    ensure!(refused == Err(std::io::ErrorKind::DirectoryNotEmpty), "{refused:?}");
    drop((filled, removed));
    m.finish()
}

/// The kernel keeps the attributes of a delegated directory for a few milliseconds.
#[test]
fn a_delegated_directory_shows_changes_of_other_mounts() -> Result<()> {
    let m = Mounts::start()?;
    for round in 0..20 {
        let top = format!("top{round}");
        fill(&m.here.join(&top), 8)?;
        fs::create_dir(m.here.join(&top).join("sub"))?;
        let sub = File::open(m.here.join(&top).join("sub"))?;
        let is_changed = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let changer = scope.spawn(|| {
                let changed =
                    fs::set_permissions(m.there.join(&top).join("sub"), PermissionsExt::from_mode(0o701));
                is_changed.store(true, Ordering::SeqCst);
                changed
            });
            while !is_changed.load(Ordering::SeqCst) {
                sub.metadata()?;
            }
            let mode = sub.metadata()?.mode() & 0o777;
            changer.join().map_err(|_| anyhow!("the thread panicked"))??;
            ensure!(mode == 0o701, "round {round}: the mode is still {mode:o}");
            Ok(())
        })?;
    }
    m.finish()
}

/// The creator's handle bypasses the page cache, and the reader's does not.
#[test]
fn a_reader_sees_each_write_to_a_new_file() -> Result<()> {
    let m = Mounts::start()?;
    let writer = File::create(m.here.join("new"))?;
    let reader = File::open(m.here.join("new"))?;
    let mut found = vec![0; 30_000];
    for round in 0..50 {
        let written = seed::bytes(round, 0, found.len());
        writer.write_all_at(&written, 100)?;
        reader.read_exact_at(&mut found, 100)?;
        ensure!(found == written, "round {round}");
    }
    drop((writer, reader));
    m.finish()
}
