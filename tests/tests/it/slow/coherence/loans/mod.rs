//! The kernel caches names and attributes under the mount's leases. Repeated calls make no requests, and no call sees
//! old state.

mod owners;

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use brickyard_tests::expected::OUTAGE;
use brickyard_tests::run::NOBODY;
use brickyard_tests::{HostCluster, Run, TestDir, figure, metrics, still, wait};
use rustix::fs::{CWD, Gid, RenameFlags, Uid, XattrFlags, renameat_with};
use rustix::process::Signal;

use crate::slow::coherence::reads::two_mounts;

const LIMIT: Duration = Duration::from_secs(60);

/// How often this thread has slept. It does so for each request to a mount.
fn sleeps() -> Result<u64> {
    let status = fs::read_to_string("/proc/thread-self/status")?;
    let count = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
    Ok(count.context("no count of context switches")?.trim().parse()?)
}

/// Returns when the kernel has answered these calls without a request.
fn until_cached<T>(calls: impl Fn() -> T) -> Result<()> {
    wait::until_true("the kernel answers from its cache", LIMIT, || {
        // The first call after a pause only renews the lease.
        for _ in 0..4 {
            let before = sleeps()?;
            calls();
            if sleeps()? == before {
                return Ok(true);
            }
        }
        Ok(false)
    })
}

/// Repeats a call until the mount counts at most `most` FUSE requests for `rounds` of it, and no more RPCs than the
/// renewals of its lease. A slow renewal costs requests, so a loaded machine may need several attempts.
fn ensure_requests(
    cluster: &HostCluster,
    what: &str,
    (rounds, most): (u64, u64),
    call: impl Fn() -> Result<()>,
) -> Result<()> {
    let host = cluster.mounts.last().context("no second mount")?.host();
    let counts = || -> Result<[u64; 3]> {
        let count = |name| metrics::of_mount(host, name);
        Ok([count("fuse_requests")?, count("meta_calls")?, count("brick_calls")?])
    };
    let mut last = String::new();
    let outcome = wait::until_true(what, LIMIT, || {
        call()?;
        let (begun, before) = (Instant::now(), counts()?);
        (0..rounds).try_for_each(|_| call())?;
        let after = counts()?;
        let [requests, rpcs, brick_calls] = [0, 1, 2].map(|index| after[index] - before[index]);
        // Lease renewals, polls, and reports of open files.
        let periodic = 4 + begun.elapsed().as_millis() as u64 / 50;
        last = format!(
            "{what}, {rounds} times: {requests} FUSE requests, {rpcs} RPCs, {brick_calls} brick calls"
        );
        Ok(requests <= most && rpcs <= periodic && brick_calls == 0)
    });
    eprintln!("{last}");
    outcome.context(last)
}

#[test]
fn repeated_calls_make_few_requests() -> Result<()> {
    let (cluster, [first, second]) = two_mounts()?;
    fs::create_dir_all(first.join("a/b/c"))?;
    (0..200).try_for_each(|number| fs::write(first.join(format!("a/b/c/{number}")), b"text"))?;
    fs::write(first.join("a/b/data"), vec![7; 100_000])?;
    symlink("c/7", first.join("a/b/link"))?;
    let dir = second.join("a/b");
    ensure_requests(&cluster, "stat", (2000, 100), || {
        ensure!(fs::metadata(dir.join("c/0"))?.len() == 4 && fs::metadata(dir.join("link"))?.len() == 4);
        ensure!(fs::metadata(dir.join("c/none")).is_err_and(|error| error.kind() == ErrorKind::NotFound));
        Ok(())
    })?;
    // `ls` asks for the ACL of each file, which some kernels cache.
    ensure_requests(&cluster, "ls -l of 200 files", (5, 5 * 260), || {
        let lines = Run::new("ls").arg("-l").arg(dir.join("c")).ok()?.text().lines().count();
        ensure!(lines == 201, "{lines} lines");
        Ok(())
    })?;
    let file = File::open(dir.join("data"))?;
    ensure_requests(&cluster, "read", (2000, 20), || {
        let mut bytes = [0; 4096];
        file.read_exact_at(&mut bytes, 50_000)?;
        ensure!(bytes == [7; 4096]);
        Ok(())
    })?;
    drop(file);
    // `OPEN`, `FLUSH` and `RELEASE`.
    ensure_requests(&cluster, "open, read and close", (500, 3 * 500 + 100), || {
        ensure!(fs::read(dir.join("c/1"))? == b"text");
        Ok(())
    })?;
    cluster.finish()
}

/// The paths that the tests look at. [`make_tree`] creates the first half.
const PATHS: [&str; 18] = [
    "d",
    "e",
    "d/sub",
    "d/empty",
    "d/a",
    "d/b",
    "d/sub/f",
    "e/c",
    "d/link", //
    "d/new",
    "d/other",
    "d/moved",
    "d/moved/f",
    "d/sub/new",
    "e/a",
    "e/b",
    "e/sub",
    "e/sub/f",
];

fn make_tree(top: &Path) -> io::Result<()> {
    PATHS[..4].iter().try_for_each(|dir| fs::create_dir_all(top.join(dir)))?;
    (1..).zip(&PATHS[4..8]).try_for_each(|(length, file)| fs::write(top.join(file), vec![b'x'; length]))?;
    symlink("a", top.join("d/link"))
}

/// What does not depend on the filesystem, for each path and for what a link points to.
fn look(top: &Path) -> Vec<String> {
    let describe = |found: io::Result<fs::Metadata>| {
        let of_file = |found: &fs::Metadata| (!found.is_dir()).then(|| (found.len(), found.nlink()));
        format!(
            "{:?}",
            found.map(|found| (found.mode(), found.uid(), of_file(&found))).map_err(|error| error.kind())
        )
    };
    let found = PATHS.iter().map(|path| format!("{path}: {}", describe(top.join(path).symlink_metadata())));
    found.chain([describe(top.join("d/link").metadata())]).collect()
}

#[derive(Debug, Clone, Copy)]
enum Change {
    Append(&'static str),
    Mkdir(&'static str),
    Unlink(&'static str),
    Rmdir(&'static str),
    Rename(&'static str, &'static str),
    Exchange(&'static str, &'static str),
    Link(&'static str, &'static str),
    Symlink(&'static str, &'static str),
    Chmod(&'static str),
    Chown(&'static str),
}

impl Change {
    fn apply(self, top: &Path) -> io::Result<()> {
        let at = |path| top.join(path);
        match self {
            Change::Append(path) => {
                File::options().append(true).create(true).open(at(path))?.write_all(b"more text")
            }
            Change::Mkdir(path) => fs::create_dir(at(path)),
            Change::Unlink(path) => fs::remove_file(at(path)),
            Change::Rmdir(path) => fs::remove_dir(at(path)),
            Change::Rename(from, to) => fs::rename(at(from), at(to)),
            Change::Exchange(one, other) => {
                Ok(renameat_with(CWD, at(one), CWD, at(other), RenameFlags::EXCHANGE)?)
            }
            Change::Link(from, to) => fs::hard_link(at(from), at(to)),
            Change::Symlink(target, path) => symlink(target, at(path)),
            Change::Chmod(path) => fs::set_permissions(at(path), Permissions::from_mode(0o751)),
            Change::Chown(path) => chown(at(path), Some(NOBODY), None),
        }
    }
}

/// Fails unless a tree on a mount looks like its copy on the local disk.
fn ensure_same(seen: &[String], model: &Path) -> Result<()> {
    let wrong: Vec<_> = seen.iter().zip(look(model)).filter(|(seen, right)| *seen != right).collect();
    ensure!(wrong.is_empty(), "seen, and right: {wrong:#?}");
    Ok(())
}

/// Runs changes on a new tree whose names the second mount has lent, and looks at it there after each.
/// `makers` says which mount creates the tree, and which makes the odd and the even changes.
fn ensure_coherent(
    cluster: &HostCluster,
    mounts: &[PathBuf; 2],
    (name, changes): (&str, &[Change]),
    makers: [usize; 3],
) -> Result<()> {
    let name = format!("{name}-{}{}{}", makers[0], makers[1], makers[2]);
    let (model, tops) = (cluster.workshop().dir(&name)?, mounts.each_ref().map(|mount| mount.join(&name)));
    make_tree(&model)?;
    make_tree(&tops[makers[0]])?;
    until_cached(|| look(&tops[1]))?;
    for (index, change) in changes.iter().enumerate() {
        change.apply(&model)?;
        change.apply(&tops[makers[1 + index % 2]]).with_context(|| format!("{name}: {change:?}"))?;
        ensure_same(&look(&tops[1]), &model).with_context(|| format!("{name}: after {change:?}"))?;
    }
    Ok(())
}

/// Each first change ends a lease or a delegation, and the later ones find names that are still lent.
#[test]
fn another_mount_sees_every_change_of_what_it_has_lent() -> Result<()> {
    use Change::*;
    let names = [Append("d/new"), Unlink("d/a"), Rename("d/b", "d/other"), Mkdir("e/a"), Rmdir("d/empty")];
    let attributes = [Chmod("d/a"), Append("d/b"), Chown("e/c"), Link("d/sub/f", "d/new"), Chmod("d/sub")];
    let links = [Exchange("d/a", "e/c"), Unlink("d/link"), Symlink("b", "d/link"), Rename("d/a", "d/b")];
    let (cluster, mounts) = two_mounts()?;
    for case in [("names", &names[..]), ("attributes", &attributes), ("links", &links)] {
        for makers in [[0, 0, 0], [1, 0, 0], [0, 1, 0], [1, 1, 1]] {
            ensure_coherent(&cluster, &mounts, case, makers)?;
        }
    }
    cluster.finish()
}

#[test]
fn a_renamed_name_stays_coherent() -> Result<()> {
    use Change::*;
    let files = [Rename("d/a", "e/a"), Unlink("e/a"), Rename("d/b", "d/new"), Rename("d/new", "e/b")];
    let dirs = [Rename("d/sub", "e/sub"), Rename("e/sub", "d/moved"), Unlink("d/moved/f"), Rmdir("d/moved")];
    let (cluster, mounts) = two_mounts()?;
    for case in [("files", &files[..]), ("dirs", &dirs)] {
        for makers in [[0, 1, 0], [1, 1, 0], [0, 0, 1]] {
            ensure_coherent(&cluster, &mounts, case, makers)?;
        }
    }
    cluster.finish()
}

/// No other call uses its names. The machines take turns, and each finds the directory where it last took it from.
#[test]
fn two_mounts_move_a_directory_back_and_forth() -> Result<()> {
    let (cluster, mounts) = two_mounts()?;
    let model = cluster.workshop().dir("model")?;
    make_tree(&model)?;
    make_tree(&mounts[0])?;
    for round in 0..8 {
        let change = [Change::Rename("d/sub", "e/sub"), Change::Rename("e/sub", "d/sub")][round % 2];
        change.apply(&model)?;
        change.apply(&mounts[round % 2]).with_context(|| format!("round {round}"))?;
    }
    mounts.iter().try_for_each(|mount| ensure_same(&look(mount), &model))?;
    cluster.finish()
}

#[test]
fn a_renamed_directory_keeps_its_users() -> Result<()> {
    let (cluster, [first, second]) = two_mounts()?;
    make_tree(&first)?;
    let dir = File::open(second.join("d/sub"))?;
    until_cached(|| look(&second))?;
    Change::Rename("d/sub", "d/moved").apply(&first)?;
    ensure!(second.join("d/a").exists());
    // The kernel marks a detached directory as deleted.
    let path = || fs::read_link(format!("/proc/self/fd/{}", dir.as_raw_fd()));
    wait::until_true("the kernel follows the rename", LIMIT, || Ok(path()? == second.join("d/moved")))?;
    ensure!(!second.join("d/sub").exists(), "the old name is still there");
    ensure!(second.join("d/moved/f").exists() && path()? == second.join("d/moved"), "{:?}", path());
    drop(dir);
    cluster.finish()
}

/// Four workers claim files by renaming them. Each holds a directory's lock while the other mount changes lent names.
#[test]
fn two_mounts_change_lent_names_at_once() -> Result<()> {
    const FILES: usize = 24;
    let (cluster, mounts) = two_mounts()?;
    for round in 0..3 {
        let dirs = mounts.each_ref().map(|mount| mount.join(round.to_string()));
        fs::create_dir_all(dirs[0].join("done"))?;
        (0..FILES).try_for_each(|file| fs::write(dirs[0].join(file.to_string()), b""))?;
        let left = |dir: &Path| (0..FILES).filter(|file| dir.join(file.to_string()).exists()).count();
        until_cached(|| dirs.each_ref().map(|dir| left(dir)))?;
        let claim = |worker: usize| {
            let (dir, mut claimed) = (&dirs[worker % 2], 0);
            for file in (0..FILES).map(|file| ((file + 6 * worker) % FILES).to_string()) {
                match fs::rename(dir.join(&file), dir.join(format!("done/{file}-{worker}"))) {
                    Ok(()) => claimed += 1,
                    Err(error) => ensure!(error.kind() == ErrorKind::NotFound, "{file}: {error}"),
                }
                ensure!(dirs.iter().all(|dir| !dir.join(&file).exists()), "{file} is still there");
            }
            Ok(claimed)
        };
        let claim = &claim;
        let claimed: usize =
            wait::together((0..4).map(|worker| move || claim(worker)).collect())?.iter().sum();
        ensure!((claimed, fs::read_dir(dirs[1].join("done"))?.count()) == (FILES, FILES), "{claimed} claims");
    }
    cluster.finish()
}

#[test]
fn a_withdrawn_permission_applies_to_lent_names_at_once() -> Result<()> {
    let (cluster, [first, second]) = two_mounts()?;
    make_tree(&first)?;
    // A thread of its own keeps the change of user from the others.
    let as_nobody = |work: &(dyn Fn() -> Result<()> + Sync)| {
        wait::together(vec![|| {
            let (uid, gid) = (Uid::from_raw(NOBODY), Gid::from_raw(NOBODY));
            rustix::thread::set_thread_res_gid(gid, gid, gid)?;
            rustix::thread::set_thread_res_uid(uid, uid, uid)?;
            work()
        }])
    };
    // Some kernels ask for the ACL of a mount's root at each use.
    let top = File::open(second.join("d"))?;
    let open =
        |path: &str| rustix::fs::openat(&top, path, rustix::fs::OFlags::RDONLY, rustix::fs::Mode::empty());
    let stat = |path: &str| rustix::fs::statat(&top, path, rustix::fs::AtFlags::empty());
    for (changed, path) in [("d/a", "a"), ("d/sub", "sub/f")] {
        as_nobody(&|| {
            open(path)?;
            until_cached(|| stat(path))
        })?;
        fs::set_permissions(first.join(changed), Permissions::from_mode(0o700))?;
        as_nobody(&|| {
            ensure!(open(path).err() == Some(rustix::io::Errno::ACCESS), "{path} can be opened");
            Ok(())
        })?;
    }
    drop(top);
    cluster.finish()
}

/// The other mount waits for the lease alone. Calls on the stopped mount wait for it, or see the new state.
#[test]
fn a_stopped_mount_shows_nothing_stale() -> Result<()> {
    use Change::*;
    let (mut cluster, [first, second]) = two_mounts()?;
    cluster.allow_logs(&[OUTAGE]);
    let model = cluster.workshop().dir("model")?;
    make_tree(&model)?;
    make_tree(&first)?;
    // This recalls the writer's lease, under which the handle would bypass the cache.
    fs::read(second.join("e/c"))?;
    let (file, mount) = (File::open(second.join("e/c"))?, cluster.mounts.last().context("no second mount")?);
    let read = || file.read_at(&mut [0; 100], 0);
    until_cached(|| (look(&second), read()))?;
    let changes = [Append("d/new"), Unlink("d/a"), Rename("d/sub", "d/moved"), Chmod("d/b"), Append("e/c")];
    changes.iter().try_for_each(|change| change.apply(&model))?;
    mount.signal(Signal::STOP)?;
    let begun = Instant::now();
    let changed = changes.iter().try_for_each(|change| change.apply(&first));
    let took = still::waited(begun);
    let (seen, length) = std::thread::scope(|scope| {
        let (seen, length) = (scope.spawn(|| look(&second)), scope.spawn(read));
        // A loan that had outlived the lease would answer them meanwhile.
        std::thread::sleep(Duration::from_millis(100));
        mount.signal(Signal::CONT).map(|()| (seen.join().ok(), length.join().ok()))
    })?;
    changed?;
    figure::timed("five changes while a mount that has lent names is paused", took)?;
    ensure_same(&seen.context("the look panicked")?, &model)?;
    ensure!(length.context("the read panicked")?? as u64 == model.join("e/c").metadata()?.len());
    ensure_same(&look(&second), &model)?;
    drop(file);
    cluster.finish()
}

/// Every change through the same mount shows in the next `stat`, which is compared with one that bypasses the cache.
#[test]
fn a_written_file_is_never_shown_stale() -> Result<()> {
    for place in [TestDir::new()?, TestDir::shared()?] {
        let (path, other) = (place.join("file"), place.join("other"));
        File::create(&path)?.set_len(1 << 20)?;
        let write = |offset| File::options().write(true).open(&path)?.write_all_at(&[1; 70_000], offset);
        let changes: [&dyn Fn() -> io::Result<()>; 6] = [
            &|| write(0),
            &|| write(2 << 20),
            &|| Ok(rustix::fs::setxattr(&path, "user.note", b"text", XattrFlags::empty())?),
            &|| fs::hard_link(&path, &other),
            &|| fs::rename(&other, place.join("third")),
            &|| fs::remove_file(place.join("third")),
        ];
        let stat = |flags| {
            let found = rustix::fs::statx(CWD, &path, flags, rustix::fs::StatxFlags::BASIC_STATS)?;
            let times = [found.stx_mtime, found.stx_ctime].map(|time| (time.tv_sec, time.tv_nsec));
            Ok::<_, io::Error>((found.stx_size, found.stx_blocks, found.stx_nlink, times))
        };
        let (cached, fresh) = (rustix::fs::AtFlags::empty(), rustix::fs::AtFlags::STATX_FORCE_SYNC);
        until_cached(|| stat(cached))?;
        for (number, change) in changes.iter().enumerate() {
            let before = stat(cached)?;
            change()?;
            ensure!(stat(cached)? != before, "change {number} does not show");
            until_cached(|| stat(cached))?;
            ensure!(stat(cached)? == stat(fresh)?, "change {number}: the kernel has old attributes");
        }
        place.finish()?;
    }
    Ok(())
}
