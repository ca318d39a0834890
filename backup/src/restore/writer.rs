//! Writes a version to the target.
//!
//! The top directory is private to the caller until the end, so no other user can interfere with the entries below it.
//!
//! 1. An attribute that the target rejects costs nothing else (`a_restore_reports_only_the_attribute_that_it_cannot_set`).
//! 2. Everything is durable when the restore returns (`a_restore_survives_a_crash`).
//! 3. A file that does not match its checksum is reported and left out (`a_restore_names_every_damaged_file`).

use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use rustix::fs::{self, Mode};
use trees::copy::{copy_special, create_file};
use trees::{Flags, Node, Syncer, check_depth, concurrently};

use super::view::{Entry, View};
use super::{Merge, Treatment};
use crate::Monitor;
use crate::checksum::Checksum;
use crate::label::Label;
use crate::settings::Settings;

const IN_USE: &str = "it exists, and a restore overwrites nothing; give a new path";
/// The most files that stay open for their `fsync`. A mount commits concurrent ones together.
const MAX_UNSYNCED: usize = 128;
/// The most files without a checksum that are named. In a backup of an older release, no file has one.
const MAX_NAMED: usize = 20;

/// The numbers in a [`RestoreReport`](super::RestoreReport).
#[derive(Default)]
pub(super) struct Counts {
    pub restored: u64,
    pub failed: u64,
    pub unchecked: u64,
    pub first_unchecked: Vec<PathBuf>,
}

/// Writes `top` as `name` in `parent`.
pub(super) fn write(
    view: &View<'_>,
    top: &Entry,
    settings: Option<&Settings>,
    parent: &Node,
    name: &OsStr,
    merge: Option<Merge<'_>>,
    monitor: &mut dyn Monitor,
) -> Result<Counts> {
    let mut counts = Counts { restored: 1, ..Counts::default() };
    let is_directory = top.node.meta.is_dir();
    let target = if let Some(merge) = merge {
        (merge.begin)()?;
        parent.get(name)?
    } else if is_directory {
        claim(parent, name)?
    } else {
        ensure!(parent.child(name)?.is_none(), IN_USE);
        copy_content(&top.node, parent, name, &mut counts)?
    };
    let syncer = Syncer::new(target.open_for_reading().or_else(|_| parent.open_for_reading())?)?;
    let mut writer = Writer {
        view,
        top,
        settings,
        merge,
        target: &target,
        monitor,
        links: HashMap::new(),
        unsynced: syncer.needs_fsync_of_files().then(Vec::new),
        flagged: Vec::new(),
        counts,
    };
    if is_directory {
        writer.fill(top, &target, Path::new(""))?;
    }
    writer.finish()?;
    syncer.sync().context("cannot write the files to disk")?;
    Ok(writer.counts)
}

/// Creates an entry with the content of `stored`, which is not a directory. The name must be free.
fn copy_content(stored: &Node, directory: &Node, name: &OsStr, counts: &mut Counts) -> Result<Node> {
    if !stored.meta.is_file() {
        return copy_special(stored, directory, name);
    }
    let from = stored.open_for_reading().context("cannot open the file")?;
    let expected = Label::read(stored)?.checksum;
    let (copy, ()) = create_file(directory, name, |to| {
        let (found, _) = Checksum::copy(&from, to, stored.meta.len())?;
        ensure!(
            expected.is_none_or(|expected| expected == found),
            "{:?} is damaged; try another version with --at",
            stored.real_path()?
        );
        Ok(())
    })?;
    counts.unchecked += u64::from(expected.is_none());
    if expected.is_none() && counts.first_unchecked.len() < MAX_NAMED {
        counts.first_unchecked.push(stored.real_path()?);
    }
    Ok(copy)
}

/// Creates the top directory or takes an empty one, and closes it to other users.
fn claim(parent: &Node, name: &OsStr) -> Result<Node> {
    let target = parent.ensure_directory(name)?;
    ensure!(target.names()?.is_empty(), IN_USE);
    fs::chown(target.handle(), Some(rustix::process::geteuid()), None).context("cannot take ownership")?;
    fs::chmod(target.handle(), Mode::RWXU).context("cannot set the mode")?;
    // Its owner could add entries until now.
    ensure!(target.names()?.is_empty(), IN_USE);
    Ok(target)
}

/// Its paths are relative to the target.
struct Writer<'a> {
    view: &'a View<'a>,
    top: &'a Entry,
    /// The settings to apply, by their paths in the backup.
    settings: Option<&'a Settings>,
    merge: Option<Merge<'a>>,
    target: &'a Node,
    monitor: &'a mut dyn Monitor,
    /// For each inode of the backup that has several links, its first path.
    links: HashMap<u64, PathBuf>,
    /// The files that await their `fsync`. `None` if the filesystem needs none.
    unsynced: Option<Vec<(PathBuf, Node)>>,
    /// The entries that get flags at the end. An immutable file could get no further link.
    flagged: Vec<(PathBuf, Flags)>,
    counts: Counts,
}

impl Writer<'_> {
    /// Restores the entries of a directory into `copy`, which is at `path`.
    fn fill(&mut self, directory: &Entry, copy: &Node, path: &Path) -> Result<()> {
        check_depth(path)?;
        let setting = self.settings.and_then(|all| all.get(&directory.path));
        // The class comes first, so that the data needs no conversion.
        if let Some(setting) = setting {
            let applied = setting.apply_class(copy, self.monitor);
            self.note(path, applied);
        }
        for name in self.view.candidates(directory)? {
            let path = path.join(&name);
            let result = self.entry(directory, copy, &name, &path);
            self.note(&path, result);
        }
        if let Some(setting) = setting {
            self.note(path, setting.apply_trash(copy));
            self.note(path, setting.apply_quota(copy));
        }
        Ok(())
    }

    fn entry(&mut self, parent: &Entry, into: &Node, name: &OsStr, path: &Path) -> Result<()> {
        let Some(entry) = self.view.child(parent, name)? else { return Ok(()) };
        let meta = &entry.node.meta;
        match self.merge.map(|merge| (merge.choose)(path, &entry.node)) {
            Some(Treatment::Skip) => return Ok(()),
            Some(Treatment::Enter) => return self.fill(&entry, &into.ensure_directory(name)?, path),
            Some(Treatment::Restore) if !meta.is_dir() => into.remove(name).context("cannot replace it")?,
            Some(Treatment::Restore) | None => {}
        }
        if let Some(first) = self.links.get(&meta.ino()) {
            self.target.get(first)?.link_into(into, name).context("cannot create the hard link")?;
            self.counts.restored += 1;
            return Ok(());
        }
        let copy = if meta.is_dir() {
            into.ensure_directory(name)?
        } else {
            copy_content(&entry.node, into, name, &mut self.counts)?
        };
        if meta.is_dir() {
            self.fill(&entry, &copy, path)?;
        } else if meta.nlink() > 1 {
            self.links.insert(meta.ino(), path.to_owned());
        }
        self.counts.restored += 1;
        let applied = self.view.attributes(&entry).and_then(|attributes| {
            self.flagged.extend((!attributes.flags.is_empty()).then(|| (path.to_owned(), attributes.flags)));
            attributes.apply(&copy)
        });
        if let Some(unsynced) = self.unsynced.as_mut().filter(|_| meta.is_file()) {
            unsynced.push((path.to_owned(), copy));
            if unsynced.len() >= MAX_UNSYNCED {
                self.sync_files();
            }
        }
        applied
    }

    fn sync_files(&mut self) {
        let files = self.unsynced.as_mut().map(std::mem::take).unwrap_or_default();
        for ((path, _), synced) in files.iter().zip(concurrently(&files, |(_, file)| file.fd.sync_all())) {
            self.note(path, synced.context("cannot write the file to disk"));
        }
    }

    /// Sets the flags, and then the attributes of the top entry, which open it to other users.
    fn finish(&mut self) -> Result<()> {
        self.sync_files();
        for (path, flags) in std::mem::take(&mut self.flagged) {
            self.note(&path, self.target.get(&path).and_then(|node| flags.apply(&node)));
        }
        let attributes = self.view.attributes(self.top)?;
        self.note(Path::new(""), attributes.apply(self.target).and(attributes.flags.apply(self.target)));
        Ok(())
    }

    /// Reports a failure under the entry's path in the backup.
    fn note(&mut self, path: &Path, result: Result<()>) {
        if let Err(error) = result {
            let path: PathBuf = self.top.path.iter().chain(path).collect();
            self.monitor.failed(if path.as_os_str().is_empty() { Path::new(".") } else { &path }, &error);
            self.counts.failed += 1;
        }
    }
}
