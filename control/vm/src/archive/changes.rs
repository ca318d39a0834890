//! Does to a job's directory what the job has done to the copy in its guest. Other jobs may be working in the directory.
//!
//! 1. A change of only a mode or a time keeps the data that other processes have written
//!    (`new_attributes_keep_the_data_of_other_jobs`).
//! 2. An entry is deleted only after everything else has come back, because the job may have renamed it
//!    (`nothing_is_deleted_after_a_failure`).
//! 3. Data that the guest has not seen is never deleted (`a_deletion_keeps_the_data_of_other_jobs`).

use std::collections::HashSet;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::extract::{Omissions, SPECIAL_BITS, extract, path_in, set_mode, set_modified};
use super::from_start;
use super::listing::{Item, Listing, checksum, list};

/// Applies the differences between `before` and `archive` to `dir`. `may_delete` is false if the job may have moved an
/// entry to a place from which it cannot come back.
pub(crate) fn apply_changes(
    archive: &File,
    before: &Listing,
    dir: &Path,
    may_delete: bool,
) -> io::Result<Omissions> {
    let after = list(archive)?;
    let omissions = Omissions::default();
    let mut work = Changes { top: dir.canonicalize()?, before, after: &after, may_delete, omissions };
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
    for (name, new) in after.iter().rev() {
        let old = before.get(name).filter(|_| !copies.contains(name.as_path()));
        if let Err(error) = work.finish(name, old, new) {
            work.omissions.failed.push(format!("{name:?}: {error}"));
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
    omissions: Omissions,
}

/// An entry on the host.
struct Found {
    path: PathBuf,
    meta: Metadata,
}

impl<'a> Changes<'a> {
    /// The entry with that name, if it has the type of `item`.
    fn find(&self, name: &Path, item: &Item) -> io::Result<Option<Found>> {
        let path = if name.as_os_str().is_empty() { Ok(self.top.clone()) } else { path_in(&self.top, name) };
        match path.and_then(|path| Ok(Found { meta: path.symlink_metadata()?, path })) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
            found => Ok(Some(found?).filter(|Found { meta, .. }| {
                (meta.is_dir() && item.kind.is_dir())
                    || (meta.is_file() && item.kind.is_file())
                    || (meta.is_symlink() && item.kind.is_symlink())
            })),
        }
    }

    /// Invariant 1. Returns the names that have to be copied instead.
    fn update_in_place(&self) -> HashSet<&'a Path> {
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
    fn update(&self, name: &Path, old: &Item, new: &Item) -> io::Result<bool> {
        // BusyBox's tar gives every symbolic link a new time.
        if new.kind.is_symlink() || (old.mode == new.mode && old.mtime == new.mtime) {
            return Ok(true);
        }
        // A file can have links outside the directory.
        let found = self.find(name, new)?.filter(|found| found.meta.is_dir() || found.meta.nlink() == 1);
        let Some(Found { path, meta }) = found else { return Ok(false) };
        if old.mode != new.mode {
            // A directory stays writable until it has its entries.
            set_mode(&path, if meta.is_dir() { new.mode | 0o700 } else { new.mode })?;
        }
        if old.mtime != new.mtime && meta.is_file() {
            set_modified(&path, new.mtime)?;
        }
        Ok(true)
    }

    fn copy(&mut self, archive: &File, names: &HashSet<&Path>) -> io::Result<()> {
        if !names.is_empty() {
            let omissions = extract(from_start(archive)?, &self.top, |name| names.contains(name))?;
            self.omissions.failed.extend(omissions.failed);
            self.omissions.skipped.extend(omissions.skipped);
        }
        Ok(())
    }

    /// Deletes the entries that the guest has deleted, and the directories whose names other entries take.
    fn delete(&mut self, is_due: impl Fn(&Path) -> bool) {
        let may_delete = self.may_delete && self.omissions.failed.is_empty();
        let is_deleted = |name: &Path, old: &Item| {
            self.after.get(name).is_none_or(|new| old.kind.is_dir() && !new.kind.is_dir())
        };
        for (name, old) in
            self.before.iter().rev().filter(|(name, old)| is_due(name) && is_deleted(name, old))
        {
            let kept = |why| format!("{name:?}: it was deleted in the guest, and is kept because {why}");
            match may_delete.then(|| self.remove(name, old)) {
                Some(Ok(true)) => {}
                Some(Ok(false)) => self.omissions.skipped.push(kept("it has changed here")),
                Some(Err(error)) => {
                    self.omissions.failed.push(format!("{name:?}: cannot delete it: {error}"))
                }
                None if name.parent().is_some_and(|parent| !self.after.contains_key(parent)) => {}
                None => self.omissions.skipped.push(kept("it may have moved to a file that is lost")),
            }
        }
    }

    /// Invariant 3. Returns false if the entry has to stay.
    fn remove(&self, name: &Path, old: &Item) -> io::Result<bool> {
        let Some(Found { path, meta }) = self.find(name, old)? else { return Ok(true) };
        let remove = || {
            if meta.is_dir() {
                return fs::remove_dir(&path).map(|()| true);
            }
            let content = match meta.is_file() {
                true => checksum(File::open(&path)?)?,
                false => checksum(path.read_link()?.as_os_str().as_bytes())?,
            };
            if content == old.content { fs::remove_file(&path).map(|()| true) } else { Ok(false) }
        };
        match remove() {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(true),
            Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => Ok(false),
            removed => removed,
        }
    }

    /// Sets the attributes of a directory, which has all its entries by now. `old` is `None` for a copied entry.
    fn finish(&mut self, name: &Path, old: Option<&Item>, new: &Item) -> io::Result<()> {
        let has_new_mode = old.is_none_or(|old| old.mode != new.mode);
        let has_new_time = old.is_none_or(|old| old.mtime != new.mtime);
        // Without input, the top directory is the user's home, of which the guest knows nothing.
        let is_home = old.is_none() && name.as_os_str().is_empty();
        if is_home || !(has_new_mode || has_new_time) {
            return Ok(());
        }
        let Some(Found { path, meta }) = self.find(name, new)? else { return Ok(()) };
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
