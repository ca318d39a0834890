//! Removes a directory tree that a user has made, and may still be changing.
//!
//! 1. The stack and the descriptors are bounded. A directory at the depth limit is moved to the top of the tree, and
//!    emptied from there (`a_tree_of_any_depth_is_removed`).
//! 2. Each step names one entry of an open directory, and none goes up. No link or rename leads the remover to a
//!    directory that was never in the tree (`no_link_is_followed_while_entries_are_swapped`).
//! 3. A mount in the tree stays untouched, and the rest goes (`a_mount_in_the_tree_is_left_alone`).
//! 4. [`remove_litter`] spares the directories that the user who left the tree could not have emptied
//!    (`litter_keeps_the_private_directories_of_other_users`).

use std::ffi::{CStr, CString};
use std::hash::{BuildHasher, RandomState};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Instant;

use rustix::fs::{AtFlags, CWD, Dir, Mode, OFlags, Stat, fstat, openat, renameat, unlinkat};
use rustix::io::Errno;

use crate::{At, Result};

/// The most directories that are open below the top.
const DEPTH_MAX: usize = 16;

/// Removes an entry of any type, with everything in it. A missing one is no error.
pub(crate) fn remove(path: &Path) -> Result<()> {
    remove_with(path, |_, _| true, None).map(drop).at("remove", path)
}

/// Removes an entry that a user has left in a drop box. False if it has stopped at `deadline`: call it again. Each
/// call makes progress.
///
/// A user can move a tree there that holds other users' files. So this enters only directories of the top's owner, and
/// no private one below a top that others can write.
///
/// # Errors
/// A part of the tree stays.
pub fn remove_litter(path: &Path, deadline: Instant) -> Result<bool> {
    let may_enter = |top: &Stat, dir: &Stat| dir.st_uid == top.st_uid && (is_shared(dir) || !is_shared(top));
    remove_with(path, may_enter, Some(deadline)).at("remove", path)
}

fn is_shared(dir: &Stat) -> bool {
    Mode::from_raw_mode(dir.st_mode).intersects(Mode::WGRP | Mode::WOTH)
}

/// Removes an entry, unless it is a directory with content. A mount point gives `EBUSY`.
fn unlink(dir: BorrowedFd<'_>, name: &CStr) -> Result<bool, Errno> {
    let removed = match unlinkat(dir, name, AtFlags::empty()) {
        Err(Errno::ISDIR) => unlinkat(dir, name, AtFlags::REMOVEDIR),
        other => other,
    };
    match removed {
        Ok(()) | Err(Errno::NOENT) => Ok(true),
        Err(Errno::NOTEMPTY | Errno::EXIST) => Ok(false),
        Err(error) => Err(error),
    }
}

fn open(dir: BorrowedFd<'_>, name: &CStr) -> Result<OwnedFd, Errno> {
    openat(dir, name, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())
}

fn remove_with(
    path: &Path,
    may_enter: fn(&Stat, &Stat) -> bool,
    deadline: Option<Instant>,
) -> Result<bool, Errno> {
    let path = CString::new(path.as_os_str().as_bytes()).map_err(|_| Errno::INVAL)?;
    if unlink(CWD, &path)? {
        return Ok(true);
    }
    let top = match open(CWD, &path) {
        Err(Errno::NOENT) => return Ok(true),
        other => other?,
    };
    let mut remover = Remover {
        top: top.as_fd(),
        top_stat: fstat(&top)?,
        may_enter,
        deadline,
        is_late: false,
        salt: RandomState::new().hash_one(0),
        lifted: 0,
        first_error: None,
    };
    remover.empty(Dir::read_from(&top)?, 0)?;
    let mut next = 0;
    while next < remover.lifted && !remover.is_late {
        let name = remover.lifted_name(next)?;
        remover.remove(top.as_fd(), &name, 0);
        next += 1;
    }
    match unlink(CWD, &path)? {
        true => Ok(true),
        false if remover.is_late => Ok(false),
        false => Err(remover.first_error.unwrap_or(Errno::NOTEMPTY)),
    }
}

struct Remover<'a> {
    top: BorrowedFd<'a>,
    top_stat: Stat,
    /// Is called with the top and a directory below it.
    may_enter: fn(&Stat, &Stat) -> bool,
    deadline: Option<Instant>,
    /// The deadline has passed, and something was done.
    is_late: bool,
    /// Keeps a user from taking the names of lifted directories beforehand.
    salt: u64,
    /// How many directories were moved to the top.
    lifted: u64,
    first_error: Option<Errno>,
}

impl Remover<'_> {
    fn lifted_name(&self, number: u64) -> Result<CString, Errno> {
        CString::new(format!("{:x}.{number}", self.salt)).map_err(|_| Errno::INVAL)
    }

    fn empty(&mut self, mut dir: Dir, depth: usize) -> Result<(), Errno> {
        while !self.is_late
            && let Some(entry) = dir.read().transpose()?
        {
            if ![c".", c".."].contains(&entry.file_name()) {
                self.remove(dir.fd()?, entry.file_name(), depth);
            }
        }
        Ok(())
    }

    /// An entry that stays does not keep the others.
    fn remove(&mut self, dir: BorrowedFd<'_>, name: &CStr, depth: usize) {
        match self.try_remove(dir, name, depth) {
            Ok(()) => self.is_late = self.deadline.is_some_and(|deadline| Instant::now() >= deadline),
            Err(Errno::NOENT) => {}
            Err(error) => _ = self.first_error.get_or_insert(error),
        }
    }

    fn try_remove(&mut self, dir: BorrowedFd<'_>, name: &CStr, depth: usize) -> Result<(), Errno> {
        if unlink(dir, name)? {
            return Ok(());
        }
        let below = open(dir, name)?;
        let stat = fstat(&below)?;
        if stat.st_dev != self.top_stat.st_dev {
            return Err(Errno::XDEV);
        }
        if !(self.may_enter)(&self.top_stat, &stat) {
            return Err(Errno::PERM);
        }
        if depth == DEPTH_MAX {
            renameat(dir, name, self.top, self.lifted_name(self.lifted)?)?;
            self.lifted += 1;
            return Ok(());
        }
        self.empty(Dir::new(below)?, depth + 1)?;
        unlink(dir, name)?.then_some(()).ok_or(Errno::NOTEMPTY)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{PermissionsExt, chown, symlink};
    use std::sync::atomic::{AtomicBool, Ordering};

    use rustix::fs::{RenameFlags, mkdirat, renameat_with};
    use rustix::mount::{UnmountFlags, mount_bind, unmount};

    use super::*;

    fn nest(top: &Path, levels: usize) {
        fs::create_dir(top).unwrap();
        let mut dir = OwnedFd::from(fs::File::open(top).unwrap());
        for _ in 0..levels {
            mkdirat(&dir, c"d", Mode::RWXU).unwrap();
            dir = open(dir.as_fd(), c"d").unwrap();
        }
    }

    fn with_file(dir: &Path) {
        fs::create_dir_all(dir).unwrap();
        fs::write(dir.join("file"), "").unwrap();
    }

    #[test]
    fn a_tree_of_any_depth_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().join("top");
        nest(&top, 3_000);
        let small_stack = std::thread::Builder::new().stack_size(128 << 10);
        small_stack.spawn(move || remove(&top)).unwrap().join().unwrap().unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn each_call_makes_progress_after_its_deadline() {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().join("top");
        nest(&top, 100);
        let calls = (1..1_000).find(|_| remove_litter(&top, Instant::now()).unwrap());
        assert!(calls.is_some_and(|calls| calls > 1) && !top.exists(), "{calls:?}");
    }

    #[test]
    fn no_link_is_followed_while_entries_are_swapped() {
        let dir = tempfile::tempdir().unwrap();
        let [top, link, precious] = ["top", "link", "precious"].map(|name| dir.path().join(name));
        with_file(&precious);
        for _ in 0..100 {
            with_file(&top.join("sub"));
            symlink(&precious, &link).unwrap();
            let is_over = AtomicBool::new(false);
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    let swap = || renameat_with(CWD, top.join("sub"), CWD, &link, RenameFlags::EXCHANGE);
                    while !is_over.load(Ordering::Relaxed) && swap().is_ok() {
                        std::hint::spin_loop();
                    }
                });
                let _a_swap_may_make_it_fail = remove(&top);
                is_over.store(true, Ordering::Relaxed);
            });
            remove(&top).and_then(|()| remove(&link)).unwrap();
            assert!(precious.join("file").exists());
        }
    }

    #[test]
    fn a_mount_in_the_tree_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let [top, precious] = ["top", "precious"].map(|name| dir.path().join(name));
        [&precious, &top, &top.join("mount")].into_iter().for_each(|dir| with_file(dir));
        mount_bind(&precious, top.join("mount")).unwrap();
        let removed = remove(&top);
        unmount(top.join("mount"), UnmountFlags::DETACH).unwrap();
        assert!(removed.is_err() && precious.join("file").exists() && !top.join("file").exists());
    }

    #[test]
    fn litter_keeps_the_private_directories_of_other_users() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path: &str| dir.path().join(path);
        for (path, uid, mode) in [
            ("own", 1, 0o755),
            ("own/foreign", 2, 0o755),
            ("own/private", 1, 0o700),
            ("shared", 2, 0o775),
            ("shared/open", 2, 0o775),
            ("shared/private", 2, 0o700),
        ] {
            with_file(&at(path));
            chown(at(path), Some(uid), None).unwrap();
            fs::set_permissions(at(path), Permissions::from_mode(mode)).unwrap();
        }
        let never = Instant::now() + std::time::Duration::from_secs(3_600);
        for (top, kept) in [("own", "own/foreign/file"), ("shared", "shared/private/file")] {
            assert!(remove_litter(&at(top), never).unwrap_err().is_denied());
            assert!(at(kept).exists() && fs::read_dir(at(top)).unwrap().count() == 1, "{top}");
        }
    }
}
