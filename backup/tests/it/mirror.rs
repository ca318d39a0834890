//! Mirrors between two directories of a local filesystem. A run can end at each of its steps, as if it were killed.

use std::cell::Cell;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use brickyard_backup::mirror::{self, Hold, Options, Report, Role, UnfinishedRun};
use brickyard_backup::{BackupOptions, NoSnapshot, Snapshot, Volume, backup_snapshot};
use proptest::collection::vec;
use proptest::prelude::*;

use crate::fixture::{Fixture, hook};
use crate::mounts::{Mount, with_own_mounts};
use crate::random::{Operation, perform};
use crate::snapshot;
use crate::volume::{BLOCK, FakeVolume, Fuse, Race, Raced};

const NAME: &str = "a-name-of-the-full-size.";
const FILL: &str = "mkdir -p one/deep two three; echo one > one/file; echo two > two/file; ln one/file link
    seq 9000 > one/deep/large; ln -s missing two/dangling; mkfifo three/fifo; chmod 2750 two";
/// It swaps a directory with its parent, and gives a name to an inode of another type.
const CHANGE: &str = "mv one/deep deep; mv one deep/one; rm -r three; mv two/file three; echo more >> link
    printf x | dd of=deep/large bs=1 seek=5000 conv=notrunc status=none; truncate -s 30000 deep/large
    mkdir new; echo new > new/file; ln new/file new/link; ln link new/old; mv two new/";
const CHANGE_AGAIN: &str = "mv new/two two; rm -r new; mv deep/one one; echo last > one/file";

/// One cluster. Its volume is the whole filesystem of a fixture.
struct Site<'a> {
    files: Fixture,
    volume: FakeVolume<'a>,
}

impl<'a> Site<'a> {
    fn new(fuse: &'a Fuse) -> Result<Site<'a>> {
        let files = Fixture::new()?;
        let top = &files.journal.top;
        Ok(Site { volume: FakeVolume::new(top, top.with_file_name("snapshots"), fuse)?, files })
    }

    fn sh(&self, script: &str) -> Result<()> {
        let status = Command::new("sh").args(["-ec", script]).current_dir(self.volume.root()).status()?;
        ensure!(status.success(), "{script} has failed");
        Ok(())
    }

    /// Does to a file what the operations of backups leave out, or else performs one of those.
    fn perform(&mut self, operation: Operation) -> Result<()> {
        let [kind, first, second, third] = operation;
        let all = snapshot::paths(self.volume.root())?;
        let path = &all[usize::from(first) % all.len()];
        let (is_workspace, offset) = (path.ends_with(".brickyard-mirror/lock"), u64::from(second) * 100);
        if kind < 192 || is_workspace || !path.symlink_metadata()?.is_file() {
            // The operations choose among all entries, and the workspace is not theirs.
            let (workspace, aside) =
                (self.volume.root().join(".brickyard-mirror"), self.files.temporary.path().join("aside"));
            let has_workspace = workspace.exists();
            has_workspace.then(|| fs::rename(&workspace, &aside)).transpose()?;
            if fs::read_dir(self.volume.root())?.any(|entry| entry.is_ok_and(|entry| entry.path().is_dir())) {
                perform(&mut self.files, operation)?;
            }
            return Ok(has_workspace.then(|| fs::rename(&aside, &workspace)).transpose().map(drop)?);
        }
        let file = File::options().write(true).open(path)?;
        Ok(if kind % 3 == 0 { file.set_len(offset) } else { file.write_all_at(&[third; 300], offset) }?)
    }

    fn roles(&self) -> Result<Vec<Role>> {
        let snapshots = self.volume.snapshots()?;
        Ok(snapshots
            .iter()
            .flat_map(|snapshot| &snapshot.holds)
            .filter_map(|tag| Some(Hold::parse(tag)?.role))
            .collect())
    }

    /// The entries below the root, apart from the workspace.
    fn entries(&self) -> Result<snapshot::Snapshot> {
        snapshot::take(self.volume.root()).map(copied_entries)
    }

    fn raced<'r>(&'r self, race: Race<'r>) -> Raced<'r> {
        Raced { volume: &self.volume, race: Cell::new(Some(race)) }
    }

    /// Backs up the whole volume, and returns the restored entries.
    fn backup(&self, race: Race<'_>) -> Result<snapshot::Snapshot> {
        let options = BackupOptions { source: self.volume.root().to_owned(), ..self.files.options.clone() };
        let report = backup_snapshot(&options, &self.raced(race), None, &mut hook(|| Ok(())))?;
        let is_held = |held: &Snapshot| held.holds.iter().any(|tag| tag.starts_with("backup:"));
        let held = Vec::from_iter(self.volume.snapshots()?.into_iter().filter(is_held).map(|held| held.name));
        assert_eq!((report.failed, held), (0, Vec::from_iter(report.snapshot)));
        self.files.restored(None).map(copied_entries)
    }

    fn snapshot(&self, name: &str) -> Result<Snapshot> {
        self.volume
            .snapshots()?
            .into_iter()
            .find(|snapshot| snapshot.name == name)
            .context("no such snapshot")
    }
}

/// A closed root appears with the attributes that it will have once it is open.
fn tree(root: &Path) -> Result<snapshot::Snapshot> {
    let (mut tree, stand_in) =
        (snapshot::take_except(root, Some(".brickyard-mirror"))?, root.join(".brickyard-mirror/root"));
    if stand_in.exists() {
        tree.extend(snapshot::take(&stand_in)?);
    }
    Ok(tree)
}

fn copied_entries(mut tree: snapshot::Snapshot) -> snapshot::Snapshot {
    tree.retain(|path, _| !path.as_os_str().is_empty() && !path.starts_with(".brickyard-mirror"));
    tree
}

struct Pair<'a> {
    source: Site<'a>,
    target: Site<'a>,
    fuse: &'a Fuse,
    options: Options,
}

impl<'a> Pair<'a> {
    fn new(fuse: &'a Fuse) -> Result<Pair<'a>> {
        let (source, target) = (Site::new(fuse)?, Site::new(fuse)?);
        target.sh("rmdir source outside")?;
        Ok(Pair {
            source,
            target,
            fuse,
            options: Options { name: NAME.into(), verify: true, ..Options::default() },
        })
    }

    /// A pair whose source has changed since one run.
    fn diverged(fuse: &'a Fuse) -> Result<Pair<'a>> {
        let pair = Pair::new(fuse)?;
        pair.source.sh(FILL)?;
        pair.run()?;
        pair.source.sh(CHANGE)?;
        Ok(pair)
    }

    fn reverse(&mut self) {
        std::mem::swap(&mut self.source, &mut self.target);
    }

    fn try_run(&self, options: &Options) -> Result<Report> {
        mirror::run(options, &self.source.volume, &self.target.volume, &mut hook(|| self.fuse.step()))
    }

    fn refusal(&self) -> String {
        self.try_run(&self.options)
            .map_or_else(|error| error.to_string(), |report| format!("accepted: {report:?}"))
    }

    /// Runs the mirror to its end, and compares the volumes.
    fn run(&self) -> Result<Report> {
        let report = self.try_run(&self.options)?;
        snapshot::ensure_equal(&tree(self.source.volume.root())?, &tree(self.target.volume.root())?)?;
        assert_eq!((report.failed, report.differences), (0, Some(0)));
        assert_eq!((self.source.roles()?, self.target.roles()?), (vec![Role::Source], vec![Role::Target]));
        assert_eq!(fs::read_dir(self.target.volume.root().join(".brickyard-mirror"))?.count(), 2);
        Ok(report)
    }

    /// Runs the mirror, and a script in the target at the run's first step. Returns the failures.
    fn run_beside(&self, script: &str) -> Result<Vec<String>> {
        let mut script = Some(script);
        let mut monitor = hook(|| script.take().map_or(Ok(()), |script| self.target.sh(script)));
        mirror::run(&self.options, &self.source.volume, &self.target.volume, &mut monitor)?;
        Ok(monitor.failures)
    }

    /// Does something with a limit on its steps. Returns whether it was interrupted.
    fn limited(&self, steps: u32, act: impl FnOnce() -> Result<Report>) -> Result<bool> {
        self.fuse.set(Some(steps));
        let result = act();
        self.fuse.set(None);
        match result {
            Err(error) if error.root_cause().to_string() != "interrupted" => Err(error),
            result => Ok(result.is_err()),
        }
    }

    fn interrupt(&self, steps: u32) -> Result<bool> {
        let was_interrupted =
            self.limited(steps, || self.try_run(&Options { verify: false, ..self.options.clone() }))?;
        self.ensure_copies_are_complete().map(|()| was_interrupted)
    }

    /// Ends a run as soon as it has changed the target.
    fn leave_unfinished(&self) -> Result<()> {
        let before = self.target.entries()?;
        let mut monitor = hook(|| snapshot::ensure_equal(&before, &self.target.entries()?));
        let result = mirror::run(&self.options, &self.source.volume, &self.target.volume, &mut monitor);
        assert!(result.is_err() && self.target.entries()? != before);
        assert_ne!(self.target.entries()?, self.source.entries()?);
        Ok(())
    }

    fn ensure_copies_are_complete(&self) -> Result<()> {
        let is_copy = |tag: &String| Hold::parse(tag).is_some_and(|hold| hold.role == Role::Target);
        let copies = self.target.volume.snapshots()?;
        let Some(copy) = copies.iter().rfind(|snapshot| snapshot.holds.iter().any(is_copy)) else {
            return Ok(());
        };
        let original = self.source.volume.path(&self.source.snapshot(&copy.name)?)?;
        snapshot::ensure_equal(&tree(&original)?, &tree(&self.target.volume.path(copy)?)?)
    }

    /// The cluster takes scheduled snapshots of a target unless it has this role.
    fn ensure_a_mixed_target_is_marked(&self) -> Result<()> {
        if self.target.roles()?.contains(&Role::Receiving) {
            return Ok(());
        }
        let is_copy = |tag: &String| Hold::parse(tag).is_some_and(|hold| hold.role == Role::Target);
        let snapshots = self.target.volume.snapshots()?;
        let copy =
            snapshots.iter().rfind(|snapshot| snapshot.holds.iter().any(is_copy)).context("no copy")?;
        snapshot::ensure_equal(&tree(&self.target.volume.path(copy)?)?, &tree(self.target.volume.root())?)
    }

    fn promote(&self) -> Result<Report> {
        mirror::promote(NAME, &self.target.volume, false, &mut hook(|| self.fuse.step()))
    }
}

/// The soak tier sets this.
fn is_full_size() -> bool {
    std::env::var_os("BRICKYARD_FULL_SIZE").is_some_and(|value| value != "0")
}

/// Calls `test` with 0, 1, 2 and so on, until it says that the run was not interrupted. A short test takes every fourth
/// number.
fn at_every_step(test: impl Fn(&Fuse, u32) -> Result<bool>) -> Result<()> {
    for steps in (0..).step_by(if is_full_size() { 1 } else { 4 }) {
        if !test(&Fuse::default(), steps).with_context(|| format!("after {steps} steps"))? {
            assert!(steps > 10);
            break;
        }
    }
    Ok(())
}

#[test]
fn a_mirror_equals_its_source_after_any_interruption() -> Result<()> {
    at_every_step(|fuse, steps| {
        let pair = Pair::new(fuse)?;
        pair.source.sh(FILL)?;
        let first = pair.interrupt(steps)?;
        assert_eq!(pair.run()?.overwritten, None);
        pair.source.sh(CHANGE)?;
        let second = pair.interrupt(steps)?;
        pair.ensure_a_mixed_target_is_marked()?;
        pair.source.sh(CHANGE_AGAIN)?;
        pair.interrupt(steps / 2 + 8)?;
        pair.run()?;
        assert!(pair.target.volume.snapshots()?.iter().all(|kept| !kept.name.ends_with("-discarded")));
        Ok(first || second)
    })
}

#[test]
fn a_promotion_undoes_an_unfinished_run() -> Result<()> {
    at_every_step(|fuse, steps| {
        let mut pair = Pair::diverged(fuse)?;
        let was_interrupted = pair.interrupt(steps)?;
        pair.limited(steps / 2, || pair.promote())?;
        let copy = pair.source.snapshot(&pair.promote()?.snapshot)?;
        snapshot::ensure_equal(&tree(&pair.source.volume.path(&copy)?)?, &tree(pair.target.volume.root())?)?;
        assert!(pair.refusal().contains("promoted"));

        pair.target.sh("echo written at the second site >> link")?;
        pair.reverse();
        pair.options.force = true;
        pair.run().map(|_| was_interrupted)
    })
}

#[test]
fn a_planned_switch_needs_no_force() -> Result<()> {
    let fuse = Fuse::default();
    let mut pair = Pair::diverged(&fuse)?;
    for _ in 0..2 {
        pair.run()?;
        pair.reverse();
        assert!(pair.refusal().contains("promote"), "{}", pair.refusal());
        pair.reverse();
        pair.promote()?;
        pair.reverse();
        pair.source.sh("echo more >> three")?;
        let report = pair.run()?;
        assert_eq!((report.work.files, report.overwritten), (1, None));
    }
    Ok(())
}

#[test]
fn changes_in_an_open_target_need_force() -> Result<()> {
    let fuse = Fuse::default();
    let mut pair = Pair::new(&fuse)?;
    pair.source.sh(FILL)?;
    for change in
        ["echo mine > mine", "echo mine > mine", "echo mine > two/file", "chmod 700 one", "rm -r one"]
    {
        pair.target.sh(&format!("chmod 755 .; {change}"))?;
        let changed = tree(pair.target.volume.root())?;
        pair.options.force = false;
        assert!(pair.refusal().contains("--force"), "{change}: {}", pair.refusal());
        snapshot::ensure_equal(&changed, &tree(pair.target.volume.root())?)?;
        pair.options.force = true;
        let discarded = pair.target.snapshot(&pair.run()?.discarded.pop().context("nothing was kept")?)?;
        let kept = tree(&pair.target.volume.path(&discarded)?)?;
        assert_eq!(snapshot::contents(&changed), snapshot::contents(&kept));
    }
    Ok(())
}

#[test]
fn a_target_is_closed_until_its_promotion() -> Result<()> {
    let fuse = Fuse::default();
    let (pair, mut third) = (Pair::new(&fuse)?, Pair::new(&fuse)?);
    pair.source.sh("chown 1234:5678 .; chmod 3775 .; setfacl -m u:42:rwx,d:u:43:rx .")?;
    pair.target.sh("chown 99 .; setfacl -m u:42:rwx .")?;
    pair.run()?;
    let root = pair.target.volume.root().metadata()?;
    assert_eq!((root.uid(), root.mode() & 0o777), (0, 0o700));

    third.options.name = "onward".into();
    mirror::run(&third.options, &pair.target.volume, &third.target.volume, &mut hook(|| Ok(())))?;
    mirror::forget("onward", &third.target.volume)?;
    mirror::forget("onward", &pair.target.volume)?;
    assert_eq!(pair.target.volume.root().metadata()?.uid(), 0);
    pair.promote()?;
    for site in [&pair.target, &third.target] {
        let found = snapshot::take_except(site.volume.root(), Some(".brickyard-mirror"))?;
        snapshot::ensure_equal(&tree(pair.source.volume.root())?, &found)?;
    }
    Ok(())
}

#[test]
fn changes_in_a_closed_target_are_undone_and_reported() -> Result<()> {
    let fuse = Fuse::default();
    let pair = Pair::new(&fuse)?;
    pair.source.sh("echo original > file")?;
    pair.run()?;
    for round in 0..10 {
        pair.target.sh("echo mine > file")?;
        let Report { overwritten, discarded, .. } = pair.run()?;
        assert_eq!((overwritten, discarded.len()), (Some("file".into()), usize::from(round < 8)));
        for name in discarded {
            assert_eq!(
                fs::read(pair.target.volume.path(&pair.target.snapshot(&name)?)?.join("file"))?,
                b"mine\n"
            );
        }
    }
    Ok(())
}

#[test]
fn changes_during_a_run_are_found_and_repaired() -> Result<()> {
    let (fuse, outside) = (Fuse::default(), tempfile::tempdir()?);
    let mut pair = Pair::new(&fuse)?;
    pair.source.sh("mkdir a b c; echo 1 | tee a/file b/file c/file c/other; ln c/file link")?;
    pair.run()?;
    fs::write(outside.path().join("file"), "not the mirror's")?;
    let before = snapshot::take(outside.path())?;
    pair.source.sh("echo 2 | tee a/file a/new b/file")?;
    pair.options.verify = false;
    let failures = pair.run_beside(&format!(
        "rm -r a b/file c/other; ln -s {0} a; ln -s {0}/file b/file; echo mine >> link; touch c/stray",
        outside.path().display()
    ))?;
    let paths = Vec::from_iter(failures.iter().filter_map(|failure| failure.split(':').next()));
    assert_eq!(paths, ["c", "c/other", "c/stray", "link"], "{failures:?}");
    pair.source.sh("mv c d")?;
    pair.options.verify = true;
    pair.run()?;
    snapshot::ensure_equal(&before, &snapshot::take(outside.path())?)
}

#[test]
fn a_mirror_refuses_other_volumes() -> Result<()> {
    let fuse = Fuse::default();
    let (mut pair, mut other) = (Pair::diverged(&fuse)?, Pair::new(&fuse)?);
    std::mem::swap(&mut pair.target, &mut other.target);
    assert!(pair.refusal().contains("another target") && other.refusal().contains("no snapshot in common"));
    let (options, volume) = (Options { force: true, ..pair.options.clone() }, &pair.source.volume);
    let same = mirror::run(&options, volume, volume, &mut hook(|| Ok(())));
    assert!(same.is_err_and(|error| error.to_string().contains("same volume")));
    mirror::forget(NAME, volume)?;
    assert_eq!(volume.snapshots()?, []);
    pair.run().map(drop)
}

#[test]
fn only_changed_ranges_are_copied() -> Result<()> {
    let fuse = Fuse::default();
    let pair = Pair::new(&fuse)?;
    pair.source.sh(
        "mkdir -p a/b; seq 90000 > a/b/large; seq 90000 > a/other; truncate -s 2M holes; echo x >> holes",
    )?;
    pair.run()?;
    pair.source
        .sh("mv a/b b; mv a b/a; ln b/large link; chmod 600 b/a/other; fallocate -p -o 8K -l 64K link
        printf x | dd of=link bs=1 seek=200000 conv=notrunc status=none")?;
    let work = pair.run()?.work;
    assert_eq!((work.files, work.bytes), (1, BLOCK as u64));
    for name in ["link", "holes"] {
        let blocks = |site: &Site| site.volume.root().join(name).metadata().map(|meta| meta.blocks());
        assert_eq!(blocks(&pair.source)?, blocks(&pair.target)?, "{name}");
    }
    assert_eq!(pair.run()?.work.examined, 0);
    Ok(())
}

#[test]
fn a_resumed_run_keeps_the_finished_files() -> Result<()> {
    let fuse = Fuse::default();
    let pair = Pair::new(&fuse)?;
    pair.source.sh("mkdir many; for n in $(seq 140); do echo $n > many/$n; done")?;
    // A file takes two steps, and one more when its batch of 128 gets its attributes.
    assert!(pair.interrupt(3 * 128 + 15)?);
    assert_eq!(pair.run()?.work.files, 140 - 128);
    Ok(())
}

#[test]
fn an_entry_that_cannot_be_copied_is_tried_again() -> Result<()> {
    crate::with_stack_for_walks(|| {
        let fuse = Fuse::default();
        let mut pair = Pair::new(&fuse)?;
        let complete = pair.run()?.snapshot;
        let deep = "d/".repeat(1000);
        pair.source.sh(&format!("mkdir -p {deep}; echo deep > {deep}file"))?;
        for round in ["1", "2"] {
            pair.source.sh(&format!("printf {round} > later"))?;
            assert_eq!(pair.run_beside("")?, [format!("{deep}file: the path has more than 1000 components")]);
            assert_eq!(fs::read_to_string(pair.target.volume.root().join("later"))?, round);
            assert_eq!(pair.target.roles()?, [Role::Fallback, Role::Target]);
        }
        pair.source.sh("mv d/d e")?;
        pair.run()?;
        assert!(pair.target.snapshot(&complete).is_err());

        // The first site has an entry that the second one never got.
        pair.source.sh(&format!("mkdir -p e/{}", "d/".repeat(1000)))?;
        assert_eq!(pair.try_run(&pair.options)?.failed, 1);
        let promoted = pair.promote()?;
        assert!(promoted.failed == 1 && promoted.fallback.is_some());
        pair.reverse();
        assert!(pair.refusal().contains("--force"));
        pair.source.sh("rm -r e")?;
        pair.options.force = true;
        pair.try_run(&pair.options)?;
        snapshot::ensure_equal(&tree(pair.source.volume.root())?, &tree(pair.target.volume.root())?)
    })
}

#[test]
fn a_mount_in_the_target_fails_its_entry_and_gets_no_copy() -> Result<()> {
    with_own_mounts(|| {
        let changes = ["echo new > one/deep/large", "echo new > one/deep/new", "rm -r one"];
        for (change, is_bound) in changes.into_iter().flat_map(|change| [(change, false), (change, true)]) {
            let fuse = Fuse::default();
            let pair = Pair::new(&fuse)?;
            pair.source.sh(FILL)?;
            pair.run()?;
            let hidden = pair.target.volume.root().join("one");
            let other = tempfile::tempdir_in(pair.target.files.temporary.path())?;
            let mount = if is_bound { Mount::bind(other.path(), &hidden)? } else { Mount::tmpfs(&hidden)? };
            pair.target.sh("mkdir one/deep; echo foreign > one/deep/large")?;
            let foreign = snapshot::take(&hidden)?;
            pair.source.sh(change)?;
            let failures = pair.run_beside("")?;
            assert!(failures.iter().any(|line| line.starts_with("one: a mount hides")), "{failures:?}");
            snapshot::ensure_equal(&foreign, &snapshot::take(&hidden)?)?;
            drop(mount);
            pair.run()?;
        }
        Ok(())
    })
}

#[test]
fn hard_links_stay_joined_around_a_failed_entry() -> Result<()> {
    crate::with_stack_for_walks(|| {
        let fuse = Fuse::default();
        let pair = Pair::new(&fuse)?;
        let deep = "d/".repeat(1001);
        // The diff names the last link of a file.
        pair.source.sh(&format!("mkdir -p {deep}; echo 1 | tee a b; ln a b {deep}"))?;
        pair.try_run(&pair.options)?;
        pair.source.sh("printf 2 > a")?;
        assert_eq!(pair.try_run(&pair.options)?.failed, 1);
        assert_eq!(fs::read(pair.target.volume.root().join("a"))?, b"2");
        pair.source.sh("mv d/d/d e")?;
        pair.run().map(drop)
    })
}

#[test]
fn a_write_to_a_file_that_the_run_updates_is_found() -> Result<()> {
    let fuse = Fuse::default();
    let mut pair = Pair::diverged(&fuse)?;
    pair.options.verify = false;
    // The run gives this file its time afterwards.
    let failures = pair.run_beside("echo 0 | dd of=one/deep/large conv=notrunc status=none")?;
    assert_eq!(
        failures,
        ["deep/large: another process has changed the target during the run: the contents differ"]
    );
    pair.options.verify = true;
    pair.run().map(drop)
}

#[test]
fn changes_after_an_interruption_are_reported() -> Result<()> {
    for (change, path) in [("echo mine > quiet/file", "quiet/file"), ("echo mine > quiet/new", "quiet/new")] {
        let fuse = Fuse::default();
        let pair = Pair::new(&fuse)?;
        pair.source.sh(&format!("{FILL}; mkdir quiet; echo original > quiet/file"))?;
        pair.run()?;
        pair.source.sh(CHANGE)?;
        pair.leave_unfinished()?;
        pair.target.sh(change)?;
        let Report { overwritten, discarded, .. } = pair.run()?;
        assert_eq!((overwritten, discarded.len()), (Some(path.into()), 1));
        let kept = pair.target.volume.path(&pair.target.snapshot(&discarded[0])?)?;
        assert_eq!(fs::read(kept.join(path))?, b"mine\n");
    }
    Ok(())
}

#[test]
fn a_verification_finds_what_no_diff_shows() -> Result<()> {
    let fuse = Fuse::default();
    let pair = Pair::new(&fuse)?;
    pair.source.sh("echo new | tee file other")?;
    let copy = pair.target.volume.root().join("file");
    // The run gives this new file its time afterwards.
    let mut monitor = hook(|| {
        if fs::read(&copy).is_ok_and(|content| content == b"new\n") {
            fs::write(&copy, "bad\n")?;
        }
        Ok(())
    });
    mirror::run(&pair.options, &pair.source.volume, &pair.target.volume, &mut monitor)?;
    assert_eq!(monitor.failures, ["file: the contents differ"]);
    assert_eq!(pair.run()?.work.files, 1);
    let full = pair.try_run(&Options { full: true, ..pair.options.clone() })?;
    assert!(full.work.files > 1 && full.differences == Some(0));
    Ok(())
}

#[test]
fn two_runs_exclude_each_other() -> Result<()> {
    let fuse = Fuse::default();
    let pair = Pair::diverged(&fuse)?;
    let mut refusal = None;
    let mut monitor = hook(|| {
        refusal.get_or_insert_with(|| pair.refusal());
        Ok(())
    });
    mirror::run(&pair.options, &pair.source.volume, &pair.target.volume, &mut monitor)?;
    assert!(refusal.is_some_and(|refusal| refusal.contains("another run")));
    Ok(())
}

#[test]
fn a_backup_of_a_target_shows_one_copy_at_each_step_of_a_run() -> Result<()> {
    let fuse = Fuse::default();
    let pair = Pair::diverged(&fuse)?;
    // Before the second run, the backup has a snapshot that is newer than the mirror's.
    for change in [CHANGE_AGAIN, "true"] {
        let (before, mut steps) = (pair.target.entries()?, 0);
        let mut monitor = hook(|| {
            steps += 1;
            snapshot::ensure_equal(&before, &pair.target.backup(&|| Ok(()))?)
        });
        let options = Options { verify: false, ..pair.options.clone() };
        assert_eq!(mirror::run(&options, &pair.source.volume, &pair.target.volume, &mut monitor)?.failed, 0);
        assert!(steps > 3);
        snapshot::ensure_equal(&pair.source.entries()?, &pair.target.backup(&|| Ok(()))?)?;
        pair.source.sh(change)?;
    }
    Ok(())
}

#[test]
fn a_backup_of_a_target_shows_one_copy_while_runs_begin_and_end() -> Result<()> {
    let fuse = Fuse::default();
    let pair = Pair::diverged(&fuse)?;
    let before = pair.target.entries()?;
    snapshot::ensure_equal(&before, &pair.target.backup(&|| pair.leave_unfinished())?)?;
    pair.run()?;
    pair.source.sh(CHANGE_AGAIN)?;
    pair.leave_unfinished()?;
    snapshot::ensure_equal(&pair.source.entries()?, &pair.target.backup(&|| pair.run().map(drop))?)
}

#[test]
fn a_target_has_no_backup_before_its_first_copy() -> Result<()> {
    let fuse = Fuse::default();
    let pair = Pair::new(&fuse)?;
    pair.source.sh("mkdir a; echo b > b")?;
    pair.leave_unfinished()?;
    let error = pair.target.backup(&|| Ok(())).err().context("the backup has succeeded")?;
    // The command would read the live files after `NoSnapshot`.
    assert!(error.to_string().contains("first run") && !error.is::<NoSnapshot>(), "{error:#}");
    pair.run()?;
    snapshot::ensure_equal(&pair.source.entries()?, &pair.target.backup(&|| Ok(()))?)
}

#[test]
fn a_chain_passes_on_only_finished_copies() -> Result<()> {
    let fuse = Fuse::default();
    let (pair, third) = (Pair::diverged(&fuse)?, Pair::new(&fuse)?.target);
    let options = Options { name: "onward".into(), ..Options::default() };
    let onward =
        |race: Race<'_>| mirror::run(&options, &pair.target.raced(race), &third.volume, &mut hook(|| Ok(())));
    assert!(onward(&|| pair.leave_unfinished()).is_err_and(|error| error.is::<UnfinishedRun>()));
    assert!(onward(&|| Ok(())).is_err_and(|error| error.is::<UnfinishedRun>()));
    pair.run()?;
    onward(&|| Ok(()))?;
    snapshot::ensure_equal(&pair.source.entries()?, &third.entries()?)
}

/// The operations on the source and on the target, and the steps after which two runs end.
type Round = (Vec<Operation>, Vec<Operation>, [u8; 2]);

fn check(rounds: Vec<Round>) -> Result<()> {
    let fuse = Fuse::default();
    let mut pair = Pair::new(&fuse)?;
    pair.options.force = true;
    pair.run()?;
    for (in_source, in_target, interruptions) in rounds {
        let mut in_source = in_source.into_iter();
        in_target.into_iter().try_for_each(|operation| pair.target.perform(operation))?;
        for steps in interruptions {
            in_source.by_ref().take(40).try_for_each(|operation| pair.source.perform(operation))?;
            pair.interrupt((steps % 64).into())?;
        }
        pair.run()?;
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: if is_full_size() { 100 } else { 6 }, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn random_changes_on_both_sides_end_equal(
        rounds in vec((vec(any::<Operation>(), 0..60), vec(any::<Operation>(), 0..20), any::<[u8; 2]>()), 2..6)
    ) {
        check(rounds).map_err(|error| TestCaseError::fail(format!("{error:#}")))?;
    }
}
