//! Names that two machines want at the same moment, and a file that the one removes while the other has it open.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::{HostCluster, Shape, seed, wait};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::thread::{Gid, Uid, set_thread_gid, set_thread_groups, set_thread_uid};

const LIMIT: Duration = Duration::from_secs(60);
const ROUNDS: u64 = 100;

/// A cluster, and one directory as two machines see it.
fn two_machines() -> Result<(HostCluster, [PathBuf; 2])> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    let there = cluster.add_mount()?;
    let dirs = [cluster.mountpoint().join("dir"), there.join("dir")];
    fs::create_dir(&dirs[0])?;
    Ok((cluster, dirs))
}

/// Does something on both machines at one moment.
fn both<T: Send>(dirs: &[PathBuf; 2], work: impl Fn(usize, &Path) -> Result<T> + Sync) -> Result<[T; 2]> {
    let (work, begin) = (&work, &Barrier::new(2));
    std::thread::scope(|scope| {
        let there = scope.spawn(move || {
            begin.wait();
            work(1, &dirs[1])
        });
        begin.wait();
        let here = work(0, &dirs[0]);
        let there = there.join().map_err(|_| anyhow::anyhow!("it panicked"))?;
        Ok([here?, there?])
    })
}

/// `O_EXCL`: one of the two makes the file, the other one hears that it exists.
#[test]
fn a_file_is_made_by_one_of_two() -> Result<()> {
    let (cluster, dirs) = two_machines()?;
    let mut made_by = [0; 2];
    for round in 0..ROUNDS {
        let name = format!("file-{round}");
        let made = both(&dirs, |machine, dir| match File::create_new(dir.join(&name)) {
            Ok(mut file) => {
                file.write_all(&[machine as u8])?;
                Ok(true)
            }
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
            Err(error) => Err(error).with_context(|| format!("{name}, machine {machine}")),
        })?;
        ensure!(made[0] != made[1], "{name}: made by {made:?}");
        let winner = usize::from(made[1]);
        made_by[winner] += 1;
        for dir in &dirs {
            let read = fs::read(dir.join(&name))?;
            ensure!(read == [winner as u8], "{name} was made by machine {winner}, and has {read:?}");
        }
    }
    eprintln!("made by the one and by the other: {made_by:?}");
    cluster.check(true)?;
    cluster.finish()
}

/// Both replace one file by a rename, as editors do: whoever reads it then gets all of what the one or the other has written, and never what was there
/// before.
#[test]
fn a_file_that_two_replace_is_whole_and_new() -> Result<()> {
    let (cluster, dirs) = two_machines()?;
    for round in 0..ROUNDS {
        // The namespace keeps the short ones itself.
        let length = if round % 2 == 0 { 100 } else { 50_000 };
        let content = |machine: usize| seed::bytes(2 * round + machine as u64, 0, length);
        let is_new = |read: &[u8]| (0..2).any(|machine| content(machine) == read);
        for (machine, dir) in dirs.iter().enumerate() {
            fs::write(dir.join(format!("new-{machine}")), content(machine))?;
        }
        both(&dirs, |machine, dir| {
            fs::rename(dir.join(format!("new-{machine}")), dir.join("file"))?;
            let read = fs::read(dir.join("file"))
                .with_context(|| format!("round {round}, machine {machine}: the file"))?;
            ensure!(is_new(&read), "round {round}, machine {machine}: {} bytes of neither", read.len());
            Ok(())
        })?;
        let (here, there) = (fs::read(dirs[0].join("file"))?, fs::read(dirs[1].join("file"))?);
        ensure!(is_new(&here) && here == there, "round {round}: {} and {} bytes", here.len(), there.len());
    }
    for dir in &dirs {
        ensure!(fs::read_dir(dir)?.count() == 1, "names are left in {}", dir.display());
    }
    cluster.check(true)?;
    cluster.finish()
}

/// A file that another machine removes is there for who has it open, to be read and written, until it is closed.
#[test]
fn a_file_removed_elsewhere_lives_while_it_is_open() -> Result<()> {
    let (cluster, dirs) = two_machines()?;
    for length in [1_000, 300_000] {
        let name = format!("file-{length}");
        let (here, there) = (dirs[0].join(&name), dirs[1].join(&name));
        let mut expected = seed::bytes(1, 0, length);
        fs::write(&here, &expected)?;
        let file = File::options().read(true).write(true).open(&here)?;
        fs::remove_file(&there)?;
        ensure!(!here.exists(), "{name} has a name still");
        for written in [false, true] {
            if written {
                expected[..500].copy_from_slice(&seed::bytes(2, 0, 500));
                file.write_all_at(&expected[..500], 0)?;
                file.sync_all()?;
            }
            let mut read = vec![0; length];
            file.read_exact_at(&mut read, 0)?;
            ensure!(read == expected, "{name} reads wrong, written: {written}");
        }
        ensure!(cluster.status()?["orphans"] == 1, "{name} is not kept");
        drop(file);
        wait::until_true("it is freed", LIMIT, || Ok(cluster.status()?["orphans"] == 0))?;
    }
    cluster.check(true)?;
    cluster.finish()
}

const USER: u32 = 2001;
const OTHER_USER: u32 = 2002;
const SHARED_GROUP: u32 = 3000;

fn make_dir(path: &Path, mode: u32, owner: u32) -> Result<()> {
    fs::create_dir(path)?;
    chown(path, Some(owner), Some(SHARED_GROUP))?;
    Ok(fs::set_permissions(path, PermissionsExt::from_mode(mode))?)
}

/// Repeats `step` as [`USER`] on one machine, while root repeats `meanwhile` on the other.
fn race(
    dirs: &[PathBuf; 2],
    step: impl Fn(&Path) -> Result<()> + Sync,
    meanwhile: impl Fn(&Path) -> Result<()> + Sync,
) -> Result<()> {
    let is_over = AtomicBool::new(false);
    // `both` runs the second machine's work in a thread of its own, which may therefore change its user.
    let work = |machine, dir: &Path| {
        if machine == 0 {
            while !is_over.load(Ordering::SeqCst) {
                meanwhile(dir)?;
            }
            return Ok(());
        }
        let as_user = || {
            set_thread_groups(&[Gid::from_raw(SHARED_GROUP)])?;
            set_thread_gid(Gid::from_raw(USER))?;
            set_thread_uid(Uid::from_raw(USER))?;
            (0..ROUNDS).try_for_each(|_| step(dir))
        };
        let result = as_user();
        is_over.store(true, Ordering::SeqCst);
        result
    };
    both(dirs, work).map(drop)
}

/// Exchanges two entries, unless one is missing.
fn swap(dir: &Path) -> Result<()> {
    match renameat_with(CWD, dir.join("a"), CWD, dir.join("b"), RenameFlags::EXCHANGE) {
        Err(rustix::io::Errno::NOENT) => Ok(()),
        result => Ok(result?),
    }
}

/// Moves the entry `a` to `to` and back. Returns its owner, or `None` if the user may not move it.
fn move_and_return(dir: &Path, to: &str) -> Result<Option<u32>> {
    match fs::rename(dir.join("a"), dir.join(to)) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => return Ok(None),
        moved => moved.context("the rename")?,
    }
    let owner = dir.join(to).metadata()?.uid();
    fs::rename(dir.join(to), dir.join("a"))
        .with_context(|| format!("a directory of user {owner} has been moved"))?;
    Ok(Some(owner))
}

/// One machine keeps exchanging a user's directory with another user's, while the user renames one of the two names.
#[test]
fn swapping_an_entry_gets_no_user_past_a_permission() -> Result<()> {
    let (cluster, dirs) = two_machines()?;
    // The parent's mode, the mode of the other user's directory, the new name, and whether the user may move both.
    let cases =
        [(0o1777, 0o777, "new", false), (0o777, 0o755, "out/new", false), (0o777, 0o775, "out/new", true)];
    for (number, (parent_mode, mode, to, is_permitted)) in cases.into_iter().enumerate() {
        let dirs = dirs.each_ref().map(|dir| dir.join(number.to_string()));
        make_dir(&dirs[0], parent_mode, 0)?;
        for (name, mode, owner) in [("out", 0o777, 0), ("a", 0o755, USER), ("b", mode, OTHER_USER)] {
            make_dir(&dirs[0].join(name), mode, owner)?;
        }
        let step = |dir: &Path| {
            let owner = move_and_return(dir, to)?;
            ensure!(
                if is_permitted { owner.is_some() } else { owner != Some(OTHER_USER) },
                "moved: {owner:?}"
            );
            Ok(())
        };
        race(&dirs, step, swap).with_context(|| format!("case {number}"))?;
    }
    cluster.finish()
}

/// Two machines replace one of a user's files in a sticky directory again and again. No call fails.
#[test]
fn racing_renames_over_one_name_succeed() -> Result<()> {
    let (cluster, dirs) = two_machines()?;
    fs::set_permissions(&dirs[0], PermissionsExt::from_mode(0o1777))?;
    let replace = |dir: &Path, name: &str| {
        std::os::unix::fs::fchown(File::create_new(dir.join(name))?, Some(USER), None)?;
        Ok(fs::rename(dir.join(name), dir.join("target"))?)
    };
    race(&dirs, |dir| replace(dir, "by-user"), |dir| replace(dir, "by-root"))?;
    cluster.finish()
}
