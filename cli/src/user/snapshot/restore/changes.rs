//! The changes that a restore makes to the live tree, recorded so that they can be undone.
//!
//! 1. Only the restore's own clones are ever deleted. All other entries are renamed (`a_restore_loses_nothing`).

use std::collections::HashSet;
use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use files::Stop;
use rustix::fs::{self, AtFlags, Mode, RenameFlags};
use rustix::process::geteuid;
use trees::Node;

use super::Source;
use super::directory::{Directory, Entry};
use crate::term::{errors, show};
use crate::user::clone::{self, Failures};
use crate::user::volume::shown;

enum Step {
    Created(Entry),
    /// A private directory with a clone was created.
    Staged(Entry),
    Renamed {
        from: Entry,
        to: Entry,
        flags: RenameFlags,
    },
}

pub(super) struct Changes {
    steps: Vec<Step>,
    /// The inodes that this restore has created.
    created: HashSet<(u64, u64)>,
    stop: Stop,
}

impl Changes {
    pub(super) fn new(stop: Stop) -> Changes {
        Changes { steps: Vec::new(), created: HashSet::new(), stop }
    }

    /// Creates a private directory.
    pub(super) fn create(&mut self, entry: &Entry) -> Result<Directory> {
        self.create_as(entry, Step::Created)
    }

    fn create_as(&mut self, entry: &Entry, step: fn(Entry) -> Step) -> Result<Directory> {
        let parent = entry.parent.open()?;
        ensure!(
            !clone::is_append_only(&parent),
            "{} is append-only; give --to DST",
            shown(&entry.parent.path)
        );
        let node = trees::workspace::create(&parent, &entry.name)
            .with_context(|| format!("cannot create an entry in {}", shown(&entry.parent.path)))?;
        self.created.insert(node.id());
        self.steps.push(step(entry.clone()));
        entry.as_directory(&node)
    }

    /// Clones `source` into a new private directory in `parent`. The paths in `omitted` are relative to `source`.
    pub(super) fn stage(
        &mut self,
        source: &Source,
        parent: &Directory,
        omitted: &HashSet<PathBuf>,
    ) -> Result<Entry> {
        let name = format!(".brickyard-restore-{}-{}-{}", super::now(), std::process::id(), self.steps.len());
        let copy = self.create_as(&parent.entry(name), Step::Staged)?.entry("copy");
        let private = copy.parent.open()?;
        let node = source.open(Path::new(""))?;
        ensure!(
            node.meta.dev() == private.meta.dev(),
            "{} is not on the same Brickyard mount; use cp -a to copy between filesystems",
            shown(&parent.path)
        );
        let is_wanted = |below: &Path| !self.stop.is_set() && !omitted.contains(below);
        let mut failures = Failures { source: &source.path, is_wanted: &is_wanted, count: 0 };
        let cloned = trees::clone::tree(&node, &private, &copy.name, &mut failures);
        let failures = failures.count;
        self.note_created(&private)?;
        cloned?;
        ensure!(failures == 0, "{} could not be cloned", show::counted(failures, "entry", "entries"));
        self.check_signal().map(|()| copy)
    }

    fn note_created(&mut self, node: &Node) -> Result<()> {
        self.created.insert(node.id());
        if node.meta.is_dir() {
            node.names()?.iter().try_for_each(|name| self.note_created(&Node::open(node, name)?))?;
        }
        Ok(())
    }

    fn check_signal(&self) -> Result<()> {
        ensure!(!self.stop.is_set(), "a signal has stopped the restore");
        Ok(())
    }

    /// `flags` must keep the rename from replacing an entry.
    pub(super) fn rename(&mut self, from: &Entry, to: &Entry, flags: RenameFlags) -> Result<()> {
        self.check_signal()?;
        rename(from, to, flags)?;
        self.steps.push(Step::Renamed { from: from.clone(), to: to.clone(), flags });
        Ok(())
    }

    /// Deletes the private directories of the clones. A failure is reported, and leaves the restore complete.
    pub(super) fn commit(self) {
        for step in &self.steps {
            if let Step::Staged(entry) = step
                && let Err(error) = self.discard(entry)
            {
                errors::report(&error);
            }
        }
    }

    /// Undoes all steps. Reports those that fail, and returns whether none has.
    pub(super) fn undo(self) -> bool {
        let undo = |step: &Step| match step {
            Step::Created(entry) | Step::Staged(entry) => self.discard(entry),
            Step::Renamed { from, to, flags } => rename(to, from, *flags),
        };
        self.steps.iter().rev().filter_map(|step| undo(step).err()).inspect(errors::report).count() == 0
    }

    fn discard(&self, entry: &Entry) -> Result<()> {
        let removed = entry.parent.open().and_then(|parent| self.remove(&parent, &entry.name));
        removed.with_context(|| format!("cannot remove {}", shown(&entry.path())))
    }

    fn remove(&self, parent: &Node, name: &OsStr) -> Result<()> {
        let node = Node::open(parent, name)?;
        ensure!(self.created.contains(&node.id()), "it holds {name:?}, which is not from the snapshot");
        let mut flags = AtFlags::empty();
        if node.meta.is_dir() {
            node.names()?.iter().try_for_each(|name| self.remove(&node, name))?;
            flags = AtFlags::REMOVEDIR;
        } else if node.meta.is_file() && node.meta.nlink() == 1 {
            // The removal may move the file to the trash, where its data would still take space.
            let _ = File::options().write(true).truncate(true).open(node.handle());
        }
        while_writable(parent, || Ok(fs::unlinkat(parent, name, flags)?))
    }
}

fn rename(from: &Entry, to: &Entry, flags: RenameFlags) -> Result<()> {
    let old = from.parent.open()?;
    let new = to.parent.open()?;
    let moved = from.open()?;
    let rename = || -> Result<()> { Ok(old.rename_with(&from.name, &new, &to.name, flags)?) };
    while_writable(&old, || while_writable(&new, || while_writable(&moved, rename)))
        .with_context(|| format!("cannot move {} to {}", shown(&from.path()), shown(&to.path())))
}

/// Lets the owner of a read-only directory change it, or move it to another parent. Root needs no such permission.
fn while_writable(node: &Node, change: impl FnOnce() -> Result<()>) -> Result<()> {
    let mode = Mode::from_raw_mode(node.meta.mode());
    let is_own = !geteuid().is_root() && node.meta.uid() == geteuid().as_raw();
    if !node.meta.is_dir() || !is_own || mode.contains(Mode::WUSR) {
        return change();
    }
    fs::chmod(node.handle(), mode | Mode::WUSR)?;
    let changed = change();
    // The caller must learn whether the change has happened, so this error does not replace its result.
    if let Err(error) = fs::chmod(node.handle(), mode) {
        eprintln!("brickyard: a read-only directory stays writable for its owner: {error}");
    }
    changed
}
