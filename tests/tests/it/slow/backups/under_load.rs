//! Backups of a tree that processes on two mounts change meanwhile. `rsync` judges the restore.
//!
//! `BRICKYARD_SEED` repeats the operations, though not their timing. `BRICKYARD_BACKUP_ROUNDS` sets the length.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{FileExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::seed::{self, Rng};
use brickyard_tests::test_dir::setting;
use brickyard_tests::{HostCluster, Run, run};
use rustix::fs::{CWD, RenameFlags, XattrFlags, lsetxattr, renameat_with};
use serde_json::Value;

use crate::slow::coherence::reads::two_mounts;

/// The directories below `kept`. Each has one file. They only move, so every version must have all those files.
const KEPT: usize = 8;

/// A random path below `busy` or outside the source. Few names make entries meet.
fn any_path(top: &Path, random: &mut Rng) -> PathBuf {
    let mut path = top.join(if random.chance(12) { "outside" } else { "source/busy" });
    for _ in 0..random.below(3) {
        path.push(format!("d{}", random.below(2)));
    }
    path
}

/// One random operation. It may fail because its operands do not exist or do not fit.
fn change(top: &Path, random: &mut Rng) -> io::Result<()> {
    let mut name =
        |letter: char, count: u64| any_path(top, random).join(format!("{letter}{}", random.below(count)));
    let (file, other_file, dir, other_dir, link) =
        (name('f', 3), name('f', 3), name('d', 2), name('d', 2), name('l', 2));
    let limit = if random.chance(30) { 300_000 } else { 3000 };
    let data = seed::bytes(random.bits(), 0, random.below(limit) as usize);
    let either = if random.chance(50) { &file } else { &dir };
    match random.below(20) {
        0..=2 => fs::create_dir_all(dir),
        3..=5 => fs::write(file, data),
        6 => File::options().append(true).open(file)?.write_all(&data),
        7 => File::options().write(true).open(file)?.write_all_at(&data, random.below(1 << 20)),
        8 => fs::write(file.with_extension("new"), data)
            .and_then(|()| fs::rename(file.with_extension("new"), file)),
        9 | 10 => fs::hard_link(file, other_file),
        11 => fs::rename(file, other_file),
        12 | 13 => fs::rename(dir, other_dir),
        14 => Ok(renameat_with(CWD, &dir, CWD, &other_dir, RenameFlags::EXCHANGE)?),
        15 if random.chance(25) => fs::remove_dir_all(dir),
        15 => fs::remove_file(if random.chance(50) { file } else { link }),
        16 => symlink(format!("target{}", random.bits()), link),
        17 => fs::set_permissions(either, Permissions::from_mode(random.below(0o2000) as u32)),
        18 => lchown(either, Some(random.below(3) as u32), Some(random.below(3) as u32)),
        // The larger value does not fit on ext4.
        _ => Ok(lsetxattr(either, "user.note", &data[..data.len().min(6000)], XattrFlags::empty())?),
    }
}

fn keep_changing(top: &Path, mut random: Rng, is_done: &AtomicBool) -> Result<()> {
    use ErrorKind::{AlreadyExists, DirectoryNotEmpty, InvalidInput, NotFound, StaleNetworkFileHandle};
    while !is_done.load(Ordering::SeqCst) {
        match change(top, &mut random) {
            Err(error)
                if matches!(
                    error.kind(),
                    AlreadyExists | DirectoryNotEmpty | InvalidInput | NotFound | StaleNetworkFileHandle
                ) => {}
            changed => changed.context("a random operation has failed")?,
        }
        std::thread::sleep(Duration::from_millis(random.below(10)));
    }
    Ok(())
}

/// Moves the kept directories between new names and into each other. The lookup of a directory that the other mount
/// has moved fails with `ESTALE` while a process on this mount is in a `rename`.
fn keep_moving(top: &Path, mut random: Rng, is_done: &AtomicBool) -> Result<()> {
    while !is_done.load(Ordering::SeqCst) {
        let find =
            Run::new("find").arg(top.join("source/kept")).args(["-type", "d"]).env("LC_ALL", "C").run()?;
        if find.error_text().contains("Stale file handle") {
            continue;
        }
        let listed = find.success()?.text();
        let all: Vec<&Path> = listed.lines().map(Path::new).collect();
        let (from, into) = random.pick(&all[1..]).zip(random.pick(&all)).context("no directory")?;
        if !into.starts_with(from) {
            fs::rename(from, into.join(format!("{:x}", random.bits())))?;
        }
        std::thread::sleep(Duration::from_millis(random.below(400)));
    }
    Ok(())
}

struct Backup<'a> {
    cluster: &'a HostCluster,
    source: PathBuf,
    local: PathBuf,
}

impl Backup<'_> {
    /// Returns the report and the messages.
    fn run(&self, more: &[&str]) -> Result<(Value, String)> {
        let run = self
            .cluster
            .admin(&["backup", "--json"])?
            .args(more)
            .arg(&self.source)
            .arg(self.local.join("backup"));
        let done = run.run()?.exited_with(&[0, 1])?;
        let report = serde_json::from_slice(&done.stdout).with_context(|| done.error_text())?;
        Ok((report, done.error_text()))
    }

    /// A run may complain only of entries that move or change. Unless it does so of a kept one, it has them all.
    fn run_beside_changes(&self, more: &[&str]) -> Result<()> {
        let (report, messages) = self.run(more)?;
        let expected = ["kept moving", "changed during its copy", "the next backup tries again"];
        ensure!(messages.lines().all(|line| expected.iter().any(|words| line.contains(words))), "{messages}");
        let find = Run::new("find").arg(self.local.join("backup/current/kept"));
        let mut found: Vec<String> =
            find.args(["-type", "f", "-printf", "%f\n"]).ok()?.text().lines().map(Into::into).collect();
        found.sort();
        found.dedup();
        eprintln!("{report}");
        ensure!(
            found.len() == KEPT || messages.contains("source/kept/"),
            "the version has only {found:?}: {messages}"
        );
        Ok(())
    }

    /// It restores to the mount, which can hold every attribute. `rsync` does not see a surplus hard link in its
    /// destination, so it compares in both directions.
    fn ensure_quiet_run_restores(&self, target: &Path) -> Result<()> {
        let (report, messages) = self.run(&[])?;
        ensure!(
            report["scanned"] == false && report["failed"] == 0 && messages.is_empty(),
            "{report} {messages}"
        );
        Run::new(binary()?).arg("restore").arg(self.local.join("backup")).arg(target).ok()?;
        for (from, to) in [(self.source.as_path(), target), (target, self.source.as_path())] {
            let rsync = Run::new("rsync").args(["-naHAXci", "--delete", "--modify-window=-1"]);
            let differences = rsync.arg(from.join("")).arg(to).ok()?.text();
            ensure!(differences.is_empty(), "rsync from {from:?} would change:\n{differences}");
        }
        Ok(fs::remove_dir_all(target)?)
    }
}

#[test]
fn a_tree_that_changes_during_backups_is_restored() -> Result<()> {
    run::need(&[("rsync", "rsync")])?;
    let mut random = Rng::new(seed::of_this_run()?);
    let (cluster, [here, there]) = two_mounts()?;
    let fill = format!(
        "mkdir -p outside/d0 source/busy/d{{0,1}}/d{{0,1}}
         for n in {{1..{KEPT}}}; do mkdir -p source/kept/$n; echo $n > source/kept/$n/file$n; done"
    );
    Run::bash(&fill).cwd(&here).ok()?;
    let backup =
        Backup { cluster: &cluster, source: here.join("source"), local: cluster.workshop().dir("local")? };
    for round in 0..setting("BRICKYARD_BACKUP_ROUNDS", 2)? {
        let is_done = &AtomicBool::new(false);
        let is_full = random.chance(20);
        let mut fork = || Rng::new(random.bits());
        std::thread::scope(|scope| {
            let mut workers = Vec::new();
            for top in [&here, &there, &there] {
                let random = fork();
                workers.push(scope.spawn(move || keep_changing(top, random, is_done)));
            }
            let (top, random) = (if round % 2 == 0 { &there } else { &here }, fork());
            workers.push(scope.spawn(move || keep_moving(top, random, is_done)));
            let first: &[&str] = if is_full { &["--full"] } else { &[] };
            let backups = backup.run_beside_changes(first).and_then(|()| backup.run_beside_changes(&[]));
            is_done.store(true, Ordering::SeqCst);
            let mut results = workers
                .into_iter()
                .map(|worker| worker.join().map_err(|_| anyhow!("a worker has panicked"))?);
            backups.and(results.try_for_each(|result| result))
        })?;
        // The tree is quiet once both mounts have sent their changes.
        for mount in [&here, &there] {
            Run::new("getfattr").args(["-n", "trusted.brickyard.sync"]).arg(mount).ok()?;
        }
        backup
            .ensure_quiet_run_restores(&there.join("restored"))
            .with_context(|| format!("round {round}"))?;
    }
    cluster.finish()
}
