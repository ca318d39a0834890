//! Replaces the contents of a live directory.
//!
//! Quotas, trash rules, storage classes, watches and mounts refer to a directory's inode, and a user cannot copy them.
//! So each directory that the snapshot has too stays in place, and only its other entries are exchanged.
//!
//! 1. Such a directory keeps its settings, its permissions and its trash (`a_restore_keeps_what_belongs_to_the_place`).
//! 2. A directory of the replaced tree has the permissions of its original, or is private.
//! 3. No file returns into a directory whose mode has been opened since (`a_failed_restore_changes_nothing`).

use std::collections::HashSet;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use rustix::fs::{self, Access, RenameFlags};
use serde_json::Value;
use trees::{Attributes, Node, check_depth};
use wire::meta::TRASH_NAME;

use super::changes::Changes;
use super::directory::{Directory, Entry};
use super::{Source, free_name};
use crate::term::errors;
use crate::user::snapshot::figures;
use crate::user::snapshot::paths::unless_missing;
use crate::user::volume::shown;

/// A directory that stays in place.
struct Kept {
    live: Directory,
    /// Its path within the restored tree.
    below: PathBuf,
    /// The index of its parent. The top directory has none.
    parent: Option<usize>,
    /// The value of `user.brickyard.quota`.
    limits: Value,
}

impl Kept {
    fn has_quota(&self) -> bool {
        self.limits["bytes"].is_u64() || self.limits["files"].is_u64()
    }
}

pub(super) struct Contents {
    /// A parent comes before its children.
    kept: Vec<Kept>,
    /// The counterparts of `kept` in the clone.
    copies: Vec<Directory>,
    /// The live paths of the entries that are not exchanged.
    staying: HashSet<PathBuf>,
    /// The directory that gets the replaced tree.
    aside: Directory,
}

impl Contents {
    /// Clones the tree, and checks that it fits into the quotas.
    pub(super) fn prepare(changes: &mut Changes, source: &Source, target: &Entry) -> Result<Contents> {
        let top = target.directory()?;
        let mut kept = vec![keep(top.clone(), PathBuf::new(), None)?];
        let mut trashes = HashSet::new();
        let mut index = 0;
        while index < kept.len() {
            let live = kept[index].live.clone();
            let old = source.open(&kept[index].below)?;
            check_access(&old, &live)?;
            for name in live.names()? {
                let entry = live.entry(&name);
                let below = kept[index].below.join(&name);
                let node = entry.open()?;
                if !node.meta.is_dir() {
                    continue;
                }
                if name.as_bytes() == TRASH_NAME && node.meta.uid() == 0 {
                    trashes.insert(below);
                } else if unless_missing(Node::open(&old, &name))?.is_some_and(|old| old.meta.is_dir()) {
                    check_depth(&below)?;
                    kept.push(keep(entry.as_directory(&node)?, below, Some(index))?);
                }
            }
            index += 1;
        }

        // A user cannot write beside the user's home directory.
        let is_beside = fs::access(target.parent.open()?.handle(), Access::WRITE_OK).is_ok();
        let aside = if is_beside { target.parent.clone() } else { top.clone() };
        let copy = changes.stage(source, &aside, &trashes)?;
        let copies = counterparts(&kept, &copy, Entry::directory)?;
        for (kept, copy) in kept.iter().zip(&copies).filter(|(kept, _)| kept.has_quota()) {
            let trashes = trashes.iter().filter(|trash| trash.starts_with(&kept.below));
            check_quota(kept, copy, trashes.map(|trash| top.path.join(trash)))?;
        }
        let mut staying: HashSet<PathBuf> = trashes.iter().map(|trash| top.path.join(trash)).collect();
        staying.extend(kept.iter().map(|kept| kept.live.path.clone()));
        staying.insert(copy.parent.path);
        Ok(Contents { kept, copies, staying, aside })
    }

    /// Moves all old entries out before the first new one moves in, so that no quota has to hold both. Returns the
    /// path of the replaced tree.
    pub(super) fn exchange(&mut self, changes: &mut Changes, target: &Entry) -> Result<PathBuf> {
        let replaced = free_name(&self.aside, &target.name)?;
        self.staying.insert(replaced.path());
        let olds = counterparts(&self.kept, &replaced, |entry| changes.create(entry))?;
        // The top directory of the replaced tree stays private until those below it have their permissions.
        for (kept, old) in self.kept.iter().zip(&olds).rev() {
            let before = kept.live.open()?;
            self.move_entries(changes, kept, &kept.live, old)?;
            Attributes::copy_if_same_owner(&before, &old.open()?).with_context(|| shown(&old.path))?;
        }
        for (kept, copy) in self.kept.iter().zip(&self.copies) {
            self.move_entries(changes, kept, copy, &kept.live)?;
        }
        Ok(replaced.path())
    }

    fn move_entries(
        &self,
        changes: &mut Changes,
        kept: &Kept,
        from: &Directory,
        to: &Directory,
    ) -> Result<()> {
        for name in from.names()?.iter().filter(|name| !self.staying.contains(&kept.live.path.join(name))) {
            changes.rename(&from.entry(name), &to.entry(name), RenameFlags::NOREPLACE)?;
        }
        Ok(())
    }

    /// Restores the times and attributes of the directories, and says what the user might not expect. A directory of
    /// another user keeps its times, which does not fail the restore.
    pub(super) fn finish(&self, source: &Source) {
        for kept in &self.kept {
            let path = shown(&kept.live.path);
            if kept.has_quota() && kept.live.path != self.aside.path {
                eprintln!("brickyard: {path} keeps its quota, which does not count the replaced files");
            }
            let finished = source.open(&kept.below).and_then(|old| {
                let live = kept.live.open()?;
                if !old.has_same_permissions(&live)? {
                    eprintln!(
                        "brickyard: {path} keeps its owner, mode and ACL, which differ from the snapshot's"
                    );
                }
                Attributes::copy_all_but_permissions(&old, &live)
            });
            if let Err(error) = finished {
                errors::report(&error.context(format!("only the entries of {path} are restored")));
            }
        }
    }
}

/// Rule 3. The files of a closed directory often have mode 0644.
fn check_access(old: &Node, live: &Directory) -> Result<()> {
    let mode = old.meta.mode() & 0o7777;
    ensure!(
        live.open()?.meta.mode() & !mode & 0o055 == 0,
        "more users can read {} than in the snapshot: first run `chmod {mode:o}` on it, or restore with --to",
        shown(&live.path)
    );
    Ok(())
}

fn keep(live: Directory, below: PathBuf, parent: Option<usize>) -> Result<Kept> {
    let limits = figures(&live.open()?, "quota").with_context(|| shown(&live.path))?;
    Ok(Kept { live, below, parent, limits })
}

/// Opens or creates a directory below `top` for each one that stays.
fn counterparts(
    kept: &[Kept],
    top: &Entry,
    mut directory: impl FnMut(&Entry) -> Result<Directory>,
) -> Result<Vec<Directory>> {
    let mut all: Vec<Directory> = Vec::new();
    for kept in kept {
        let entry = kept.parent.zip(kept.below.file_name()).map(|(parent, name)| all[parent].entry(name));
        all.push(directory(entry.as_ref().unwrap_or(top))?);
    }
    Ok(all)
}

/// A rename would find the quota full too. But a directory that is over its quota could not get its old entries back.
fn check_quota(kept: &Kept, copy: &Directory, trashes: impl Iterator<Item = PathBuf>) -> Result<()> {
    let mut usages = vec![figures(&copy.open()?, "usage")?];
    for trash in trashes {
        usages.push(figures(&Node::directory(&trash)?, "usage")?);
    }
    let sum = |key: &str| usages.iter().filter_map(|usage| usage[key].as_u64()).sum::<u64>();
    // The usage of a trash lacks its own directory.
    let inodes = sum("files") + sum("directories") + usages.len() as u64 - 1;
    ensure!(
        kept.limits["bytes"].as_u64().is_none_or(|most| sum("bytes") < most)
            && kept.limits["files"].as_u64().is_none_or(|most| inodes <= most),
        "the restored files and the trash do not fit into the quota of {}",
        shown(&kept.live.path)
    );
    Ok(())
}
