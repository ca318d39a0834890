//! Puts a guest's entry in the place of the host's, in one step.
//!
//! 1. Of several jobs that replace one file at once, only one succeeds (`one_of_several_jobs_replaces_a_file`).
//! 2. A new file has the group and the ACL of the old one (`a_replaced_file_keeps_its_group_and_its_acl`).

use std::fs::{self, File, Metadata, Permissions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

use files::access::Access;
use files::disk::{self, UNFINISHED};
use rustix::fs::{CWD, RenameFlags};
use rustix::io::Errno;

use super::listing::{Item, checksum};

/// What a new entry may take the place of.
#[derive(Clone, Copy)]
pub(crate) enum Old<'a> {
    Anything,
    Nothing,
    /// An entry that still has this type, mode and content.
    Unchanged(&'a Item),
}

pub(super) fn changed() -> io::Error {
    io::Error::other("it has changed here since the job began")
}

/// Fails unless the entry at `path` is still `old`. The result locks a regular file against other jobs.
pub(super) fn claim(path: &Path, old: &Item) -> io::Result<Option<File>> {
    let found = match path.symlink_metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => return Err(changed()),
        found => found?,
    };
    if !old.has_type_of(&found) || found.mode() & 0o7777 != old.mode {
        return Err(changed());
    }
    if !found.is_file() {
        let is_same = found.is_dir() || checksum(path.read_link()?.as_os_str().as_bytes())? == old.content;
        return if is_same { Ok(None) } else { Err(changed()) };
    }
    let file = File::open(path)?;
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => return Err(io::Error::other("another process has locked it")),
        // NFS locks only a file that is open for writing. The comparison below remains.
        Err(TryLockError::Error(error)) => tracing::debug!(%error, "a file is replaced without a lock"),
        Ok(()) => {}
    }
    let state = |meta: &Metadata| (meta.ino(), meta.len(), meta.mode(), meta.mtime(), meta.mtime_nsec());
    let is_same = checksum(&file)? == old.content && state(&path.symlink_metadata()?) == state(&found);
    if is_same { Ok(Some(file)) } else { Err(changed()) }
}

fn rename(new: &Path, path: &Path, old: Old<'_>) -> io::Result<()> {
    let _lock = match old {
        Old::Anything => None,
        Old::Unchanged(item) => claim(path, item)?,
        Old::Nothing => {
            return match rustix::fs::renameat_with(CWD, new, CWD, path, RenameFlags::NOREPLACE) {
                Err(Errno::EXIST) => Err(io::Error::other("it exists here, and the job did not get it")),
                // NFS lacks the flag. The kernel has found the name free before it says so.
                Err(Errno::INVAL) => fs::rename(new, path),
                renamed => Ok(renamed?),
            };
        }
    };
    if new.symlink_metadata()?.is_dir() {
        fs::remove_file(path)?;
    }
    fs::rename(new, path)
}

/// Lets `make` create an entry beside `path`, and gives it that name. After a failure `path` is as before.
pub(super) fn replace(
    path: &Path,
    old: Old<'_>,
    make: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<()> {
    let temporary = path.with_file_name(format!("{UNFINISHED}{}", disk::unique()));
    let replaced = make(&temporary).and_then(|()| rename(&temporary, path, old));
    // A rename between two links of one file leaves both.
    let removed = temporary.symlink_metadata().and_then(|left| match left.is_dir() {
        true => fs::remove_dir(&temporary),
        false => fs::remove_file(&temporary),
    });
    match removed {
        Err(error) if error.kind() != ErrorKind::NotFound => replaced.and(Err(error)),
        _ => replaced,
    }
}

/// Creates or replaces a regular file in one step. `fill` writes its content.
pub(crate) fn replace_file(
    path: &Path,
    old: Old<'_>,
    mode: u32,
    fill: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    replace(path, old, |temporary| {
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(temporary)?;
        fill(&mut file)?;
        if path.symlink_metadata().is_ok_and(|found| found.is_file()) {
            Access::of(path).map_err(io::Error::other)?.with_mode(mode).give_to(&file)?;
        } else {
            file.set_permissions(Permissions::from_mode(mode & 0o777))?;
        }
        // A network filesystem may report a full disk only here.
        file.sync_all()
    })
}
