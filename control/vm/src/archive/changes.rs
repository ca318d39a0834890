//! Does to a job's directory what the job has done to the copy in its guest. Other jobs may be working in the directory.
//!
//! 1. A change of only a mode or a time keeps the data that other processes have written
//!    (`new_attributes_keep_the_data_of_other_jobs`).
//! 2. An entry is deleted only after everything else has come back, because the job may have renamed it
//!    (`nothing_is_deleted_after_a_failure`).
//! 3. An entry that the guest did not get, or that has changed since, is neither replaced nor deleted. The guest's
//!    copy is kept (`what_the_job_did_not_get_stays`, `a_deletion_keeps_the_data_of_other_jobs`).
//! 4. All changes are durable when [`apply_changes`] returns.

use std::collections::{BTreeSet, HashSet};
use std::fs::{self, DirBuilder, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use super::extract::{Omissions, Rule, SPECIAL_BITS, extract, path_in, set_mode, set_modified, sync};
use super::from_start;
use super::listing::{Item, Listing, list};
use super::replace::{changed, claim};

/// Applies the differences between `before` and `archive` to `dir`. It makes the directory `kept` if entries cannot take
/// their places. `may_delete` is false if the job may have moved an entry to a place from which it cannot come back.
pub(crate) fn apply_changes(
    archive: &File,
    before: &Listing,
    dir: &Path,
    kept: &Path,
    may_delete: bool,
) -> io::Result<Omissions> {
    let after = list(archive)?;
    let top = dir.canonicalize()?;
    let unsynced = BTreeSet::from([top.clone()]);
    let mut work =
        Changes { top, before, after: &after, may_delete, unsynced, omissions: Omissions::default() };
    let copies = work.update_in_place();
    // A directory has to be empty before a file can take its name.
    let was_directory = |name: &Path| before.get(name).is_some_and(|old| old.kind.is_dir());
    let is_late = |name: &&Path| was_directory(name) || was_directory(&after[*name].first_link);
    let (late, early): (HashSet<&Path>, HashSet<&Path>) = copies.iter().copied().partition(is_late);
    work.copy(archive, &early)?;
    let is_in_the_way = |name: &Path| name.ancestors().any(|top| late.contains(top));
    work.delete(is_in_the_way);
    work.copy(archive, &late)?;
    work.delete(|name| !is_in_the_way(name));
    if let Err(error) = work.keep_missing(archive, kept) {
        work.omissions.skipped.push(format!("the guest's copies are lost: cannot write {kept:?}: {error}"));
    }
    for (name, new) in after.iter().rev() {
        let old = before.get(name).filter(|_| !copies.contains(name.as_path()));
        if let Err(error) = work.finish(name, old, new) {
            work.omissions.failed.push(format!("{name:?}: {error}"));
        }
    }
    for path in &work.unsynced {
        if let Err(error) = sync(path) {
            work.omissions.failed.push(format!("{path:?}: {error}"));
        }
    }
    Ok(work.omissions)
}

struct Changes<'a> {
    /// The directory, without symbolic links.
    top: PathBuf,
    before: &'a Listing,
    after: &'a Listing,
    may_delete: bool,
    /// The entries with new attributes, and the directories that have lost an entry.
    unsynced: BTreeSet<PathBuf>,
    omissions: Omissions,
}

/// An entry on the host.
struct Found {
    path: PathBuf,
    meta: Metadata,
}

impl Found {
    /// Whether another process has set a mode that the job's would undo.
    fn has_other_mode(&self, old: &Item, new: &Item) -> bool {
        let ours = if self.meta.is_dir() { new.mode | 0o700 } else { new.mode };
        let mode = self.meta.mode() & 0o7777;
        old.mode != new.mode && mode != old.mode && (mode ^ ours) & 0o777 != 0
    }
}

impl<'a> Changes<'a> {
    /// The entry with that name, if there is one.
    fn find(&self, name: &Path) -> io::Result<Option<Found>> {
        let path = if name.as_os_str().is_empty() { Ok(self.top.clone()) } else { path_in(&self.top, name) };
        match path.and_then(|path| Ok(Found { meta: path.symlink_metadata()?, path })) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
            found => found.map(Some),
        }
    }

    /// Invariant 1. Returns the names that have to be copied instead.
    fn update_in_place(&mut self) -> HashSet<&'a Path> {
        let mut copies = HashSet::new();
        // An old inode can stand for only one new inode.
        let mut kept = HashSet::new();
        for (name, new) in self.after.iter().filter(|(name, new)| **name == new.first_link) {
            let is_kept = self.before.get(name).is_some_and(|old| {
                old.kind == new.kind
                    && old.content == new.content
                    && kept.insert(&old.first_link)
                    // After an error a file is copied, and a directory gets a second try. Both report a failure.
                    && (self.update(name, old, new).unwrap_or(false) || new.kind.is_dir())
            });
            if !is_kept && !name.as_os_str().is_empty() {
                copies.insert(name.as_path());
            }
        }
        for (name, new) in self.after.iter().filter(|(name, new)| **name != new.first_link) {
            let old = self.before.get(name).zip(self.before.get(&new.first_link));
            let was_linked = old.is_some_and(|(this, first)| this.first_link == first.first_link);
            if !was_linked || copies.contains(new.first_link.as_path()) {
                copies.insert(name.as_path());
            }
        }
        copies
    }

    /// Gives an entry with unchanged content its new attributes. Returns false if that takes a copy.
    fn update(&mut self, name: &Path, old: &Item, new: &Item) -> io::Result<bool> {
        // BusyBox's tar gives every symbolic link a new time.
        if new.kind.is_symlink() || (old.mode == new.mode && old.mtime == new.mtime) {
            return Ok(true);
        }
        let found =
            self.find(name)?.filter(|found| new.has_type_of(&found.meta) && !found.has_other_mode(old, new));
        // A file can have links outside the directory.
        let found = found.filter(|found| found.meta.is_dir() || found.meta.nlink() == 1);
        let Some(Found { path, meta }) = found else { return Ok(false) };
        if old.mode != new.mode {
            // A directory stays writable until it has its entries.
            set_mode(&path, if meta.is_dir() { new.mode | 0o700 } else { new.mode })?;
        }
        if old.mtime != new.mtime && meta.is_file() {
            set_modified(&path, new.mtime)?;
        }
        self.unsynced.insert(path);
        Ok(true)
    }

    fn copy(&mut self, archive: &File, names: &HashSet<&Path>) -> io::Result<()> {
        if names.is_empty() {
            return Ok(());
        }
        let rule = Rule::Job(self.before);
        extract(from_start(archive)?, &self.top, rule, |name| names.contains(name), &mut self.omissions)
    }

    /// Extracts the entries that have not taken their places into the new, private directory `kept`.
    fn keep_missing(&self, archive: &File, kept: &Path) -> io::Result<()> {
        let missing = self.omissions.missing.iter().filter_map(|name| self.after.get_key_value(name));
        let names: HashSet<&Path> =
            missing.flat_map(|(name, new)| name.ancestors().chain(new.first_link.ancestors())).collect();
        if names.is_empty() {
            return Ok(());
        }
        DirBuilder::new().mode(0o700).create(kept)?;
        let mut omissions = Omissions::default();
        let nothing = Listing::new();
        extract(
            from_start(archive)?,
            kept,
            Rule::Job(&nothing),
            |name| names.contains(name),
            &mut omissions,
        )?;
        omissions.failed.pop().map_or(Ok(()), |line| Err(io::Error::other(line)))
    }

    /// Deletes the entries that the guest has deleted, and the directories whose names other entries take.
    fn delete(&mut self, is_due: impl Fn(&Path) -> bool) {
        let may_delete = self.may_delete && self.omissions.failed.is_empty();
        let after = self.after;
        let is_deleted = |name: &Path, old: &Item| {
            after.get(name).is_none_or(|new| old.kind.is_dir() && !new.kind.is_dir())
        };
        for (name, old) in
            self.before.iter().rev().filter(|(name, old)| is_due(name) && is_deleted(name, old))
        {
            match may_delete.then(|| self.remove(name, old)) {
                Some(Ok(())) => {}
                Some(Err(error)) => {
                    self.omissions.failed.push(format!("{name:?}: cannot delete it: {error}"))
                }
                None if name.parent().is_some_and(|parent| !self.after.contains_key(parent)) => {}
                None => self.omissions.skipped.push(format!(
                    "{name:?}: it was deleted in the guest, and is kept because it may have moved"
                )),
            }
        }
    }

    /// Invariant 3.
    fn remove(&mut self, name: &Path, old: &Item) -> io::Result<()> {
        let Some(Found { path, meta }) = self.find(name)? else { return Ok(()) };
        let _lock = claim(&path, old)?;
        self.unsynced.extend(path.parent().map(Path::to_owned));
        self.unsynced.remove(&path);
        match if meta.is_dir() { fs::remove_dir(&path) } else { fs::remove_file(&path) } {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => Err(changed()),
            removed => removed,
        }
    }

    /// Sets the attributes of a directory, which has all its entries by now. `old` is `None` for a copied entry.
    fn finish(&mut self, name: &Path, old: Option<&Item>, new: &Item) -> io::Result<()> {
        let has_new_mode = old.is_none_or(|old| old.mode != new.mode);
        let has_new_time = old.is_none_or(|old| old.mtime != new.mtime);
        // Without input, the top directory is the user's home, of which the guest knows nothing.
        let is_home = old.is_none() && name.as_os_str().is_empty();
        if is_home || self.omissions.missing.contains(name) || !(has_new_mode || has_new_time) {
            return Ok(());
        }
        let Some(found) = self.find(name)?.filter(|found| new.has_type_of(&found.meta)) else {
            return Ok(());
        };
        if found.meta.is_dir() && old.is_some_and(|old| found.has_other_mode(old, new)) {
            return Err(changed());
        }
        let Found { path, meta } = found;
        if meta.is_dir() {
            self.unsynced.insert(path.clone());
        }
        let changed_bits = old.map_or(0, |old| old.mode) ^ new.mode;
        if changed_bits & new.mode & !meta.mode() & SPECIAL_BITS != 0 {
            self.omissions.skipped.push(format!("{name:?}: its set-ID or sticky bit"));
        }
        if meta.is_dir() && old.is_some() && has_new_mode {
            set_mode(&path, new.mode)?;
        }
        match (meta.is_dir() && has_new_time).then(|| set_modified(&path, new.mtime)) {
            // Only the owner can choose a time. The new entries have given another user's directory the present one.
            Some(Err(error)) if error.kind() != ErrorKind::PermissionDenied => Err(error),
            _ => Ok(()),
        }
    }
}
