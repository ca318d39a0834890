//! Gives the directories that a restore has created their owners, modes and ACLs.
//!
//! A directory has several *counterparts* in the trash if its permissions changed between two removals.
//!
//! 1. It gets the permissions of its newest counterpart, less those that would expose a file from another counterpart
//!    (`restore_exposes_no_file`).
//! 2. It keeps no ACL that it has inherited from its parent (`restore_drops_inherited_acls`).

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, Metadata, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use rustix::fs::{OFlags, XattrFlags};
use rustix::io::Errno;
use wire::meta::MAX_XATTR_VALUE_BYTES;

use super::{RemovedFile, attributes, is_trash, moves};

const ACCESS_ACL: &str = "system.posix_acl_access";
const DEFAULT_ACL: &str = "system.posix_acl_default";
/// The bits that let the group and others list and enter a directory.
const OPEN: u32 = 0o055;

/// The counterparts of the directories above some entries.
#[derive(Default)]
pub(super) struct Counterparts<'a> {
    /// The original path of each counterpart.
    original: BTreeMap<&'a Path, &'a Path>,
    /// For each original path, the counterpart with the entry that was removed last.
    newest: BTreeMap<&'a Path, &'a Path>,
    /// For each original path, the counterparts that hold a chosen entry.
    used: BTreeMap<&'a Path, BTreeSet<&'a Path>>,
    /// For each path in `used`, the state of its newest counterpart before the restore.
    before: BTreeMap<&'a Path, Metadata>,
}

impl<'a> Counterparts<'a> {
    pub(super) fn new(newest_first: &'a [RemovedFile], chosen: &[&'a RemovedFile]) -> Self {
        let mut all = Self::default();
        for (path, stored) in newest_first.iter().flat_map(directories) {
            all.newest.entry(path).or_insert(stored);
        }
        for (path, stored) in chosen.iter().copied().flat_map(directories) {
            all.original.insert(stored, path);
            all.used.entry(path).or_default().insert(stored);
        }
        for (path, stored) in all.newest.iter().filter(|(path, _)| all.used.contains_key(*path)) {
            // `apply` reports a counterpart that is missing here.
            all.before.extend(stored.symlink_metadata().ok().map(|before| (*path, before)));
        }
        all
    }

    /// Sets the attributes and the permissions of `dir`, which was created for its counterpart `like`.
    pub(super) fn apply(&self, dir: &Path, like: &Path) -> Result<()> {
        let path = *self.original.get(like).context("it has no counterpart in the trash")?;
        let newest = self.newest.get(path).copied().unwrap_or(like);
        let used = self.used.get(path).into_iter().flatten().copied();
        // The attributes come first, because the mode may forbid writing them.
        let before = self.before.get(path).context("its counterpart in the trash cannot be read");
        let copied = before.and_then(|before| attributes::copy(open(dir)?, open(newest)?, before));
        copy(dir, newest, &used.filter(|other| *other != newest).collect::<Vec<_>>()).and(copied)
    }
}

/// The original path and the counterpart of each directory on the path of an entry.
fn directories(removed: &RemovedFile) -> impl Iterator<Item = (&Path, &Path)> {
    let pairs = removed.path.ancestors().zip(removed.stored.ancestors());
    pairs.skip(usize::from(!removed.is_dir)).take_while(|(_, stored)| !is_trash(stored))
}

/// Who may use a directory.
struct Access {
    uid: u32,
    gid: u32,
    mode: u32,
    acl: Option<Vec<u8>>,
}

impl Access {
    fn of(dir: &File) -> Result<Self> {
        let meta = dir.metadata()?;
        let acl = read_acl(dir, ACCESS_ACL)?;
        Ok(Self { uid: meta.uid(), gid: meta.gid(), mode: meta.mode() & 0o7777, acl })
    }

    fn is_open_to_all(&self) -> bool {
        self.acl.is_none() && self.mode & OPEN == OPEN
    }

    fn make_private(&mut self) {
        self.mode &= !0o077;
        self.acl = None;
    }

    /// Shuts out the users whom `other` shuts out.
    fn limit_to(&mut self, other: &Self) -> Result<()> {
        if other.is_open_to_all() {
            return Ok(());
        }
        ensure!(self.uid == other.uid, "it has private files of several owners, so only you may enter it");
        if self.gid == other.gid && self.acl == other.acl {
            self.mode &= other.mode | !0o077;
        } else {
            self.make_private();
        }
        Ok(())
    }
}

fn open(dir: &Path) -> Result<File> {
    Ok(moves::open_dir(dir, OFlags::RDONLY)?.into())
}

fn read_acl(dir: &File, name: &str) -> Result<Option<Vec<u8>>> {
    let mut value = vec![0; MAX_XATTR_VALUE_BYTES];
    match rustix::fs::fgetxattr(dir, name, value.as_mut_slice()) {
        Ok(length) => {
            value.truncate(length);
            Ok(Some(value))
        }
        Err(Errno::NODATA | Errno::OPNOTSUPP) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn write_acl(dir: &File, name: &str, value: Option<&[u8]>) -> Result<(), Errno> {
    match value {
        Some(value) => rustix::fs::fsetxattr(dir, name, value, XattrFlags::empty()),
        None => match rustix::fs::fremovexattr(dir, name) {
            Err(Errno::NODATA | Errno::OPNOTSUPP) => Ok(()),
            removed => removed,
        },
    }
}

/// Copies the owner, group, ACLs and mode of `like` to `dir`, as far as the user is permitted. `dir` also holds entries
/// from `others`, and does not expose them.
pub(super) fn copy(dir: &Path, like: &Path, others: &[&Path]) -> Result<()> {
    let (dir, like) = (open(dir)?, open(like)?);
    let mut access = Access::of(&like)?;
    for other in others {
        access.limit_to(&Access::of(&open(other)?)?)?;
    }
    // A user who may not set the owner may still belong to the group.
    for (uid, gid) in [(None, Some(access.gid)), (Some(access.uid), None)] {
        match fchown(&dir, uid, gid) {
            Err(error) if error.kind() != ErrorKind::PermissionDenied => return Err(error.into()),
            _ => {}
        }
    }
    // Another group gets no more than everybody had.
    if dir.metadata()?.gid() != access.gid {
        if access.acl.is_some() {
            access.make_private();
        }
        access.mode &= !0o070 | ((access.mode & 0o007) << 3);
    }
    write_acl(&dir, DEFAULT_ACL, read_acl(&like, DEFAULT_ACL)?.as_deref())?;
    write_acl(&dir, ACCESS_ACL, access.acl.as_deref())?;
    // The mode comes last, because it would raise the mask of an inherited ACL.
    Ok(dir.set_permissions(Permissions::from_mode(access.mode))?)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::user::trash::{RestoreOptions, restore};

    /// Puts a file into a directory of the trash, with a later change time than the previous file has.
    fn put(top: &Path, dir: &str, mode: u32, file: &str) -> Result<()> {
        let dir = top.join(".trash/2026-12-19").join(dir);
        std::fs::create_dir_all(&dir)?;
        std::fs::set_permissions(&dir, Permissions::from_mode(mode))?;
        std::thread::sleep(Duration::from_millis(20));
        Ok(std::fs::write(dir.join(file), "")?)
    }

    fn bring_back(path: &Path) -> Result<String> {
        let options = RestoreOptions { from: None, to: None, replace: false, paths: Vec::new() };
        restore::restore_one(&options, path, None)
    }

    #[test]
    fn restore_exposes_no_file() -> Result<()> {
        for (older, newer, path, expected) in [
            (0o755, 0o700, "m", 0o700),
            (0o755, 0o700, "m/a", 0o700),
            (0o750, 0o755, "m", 0o750),
            (0o755, 0o775, "m", 0o775),
        ] {
            let dir = tempfile::tempdir()?;
            let top = dir.path().canonicalize()?;
            put(&top, "m", older, "a")?;
            put(&top, "m.~2~", newer, "b")?;
            bring_back(&top.join(path))?;
            assert!(top.join("m/a").exists());
            assert_eq!(top.join("m").metadata()?.mode() & 0o777, expected, "{older:o}, {newer:o}, {path}");
        }
        Ok(())
    }

    #[test]
    fn restore_drops_inherited_acls() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let top = dir.path().canonicalize()?;
        put(&top, "d", 0o750, "f")?;
        // The version, and the entries for the owner, user 99, the group, the mask and others. Each allows everything.
        let mut acl = 2u32.to_le_bytes().to_vec();
        for (tag, id) in [(1u8, u32::MAX), (2, 99), (4, u32::MAX), (16, u32::MAX), (32, u32::MAX)] {
            acl.extend([tag, 0, 7, 0]);
            acl.extend(id.to_le_bytes());
        }
        write_acl(&open(&top)?, DEFAULT_ACL, Some(acl.as_slice()))?;
        bring_back(&top.join("d"))?;
        let restored = open(&top.join("d"))?;
        assert_eq!((read_acl(&restored, ACCESS_ACL)?, read_acl(&restored, DEFAULT_ACL)?), (None, None));
        assert_eq!(restored.metadata()?.mode() & 0o777, 0o750);
        Ok(())
    }
}
