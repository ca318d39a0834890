//! Moves and deletes files in the trash, while other users may write to both the source and the target.
//!
//! 1. No symbolic link is followed in any path component. Otherwise a user could make root move or delete any file
//!    (`no_link_is_followed`). The paths are absolute, and had no links when they were found.
//! 2. The owner of a read-only directory in the trash can take entries out of it, and it keeps its mode
//!    (`an_owner_restores_and_frees_files_of_a_read_only_directory`).

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail};
use rustix::fs::{
    AtFlags, Mode, OFlags, RenameFlags, fchmod, fstat, mkdirat, openat, renameat_with, unlinkat,
};
use rustix::io::Errno;
use trees::Node;

/// Opens a directory one component at a time. A symbolic link gives `ENOTDIR`, and the virtual `.snapshots` `ENOENT`.
pub(super) fn open_dir(path: &Path, access: OFlags) -> Result<OwnedFd, Errno> {
    let flags = access | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    if path.parent().is_none() {
        return rustix::fs::open(path, flags, Mode::empty());
    }
    if Node::is_snapshot_dir(path) {
        return Err(Errno::NOENT);
    }
    at(path, |dir, name| openat(dir, name, flags, Mode::empty()))
}

/// Calls `work` with the open parent directory and the last component of a path.
fn at<T>(path: &Path, work: impl FnOnce(OwnedFd, &Path) -> Result<T, Errno>) -> Result<T, Errno> {
    let (dir, name) = path.parent().zip(path.file_name()).ok_or(Errno::INVAL)?;
    work(open_dir(dir, OFlags::PATH)?, name.as_ref())
}

/// Like [`at`], for `work` that takes an entry out of a directory in the trash. If the user owns that directory and it
/// is read-only, it is writable during the call.
fn take_out(path: &Path, work: impl Fn(&OwnedFd, &Path) -> Result<(), Errno>) -> Result<(), Errno> {
    match at(path, |dir, name| work(&dir, name)) {
        Err(Errno::ACCESS) => {}
        done => return done,
    }
    let (dir, name) = path.parent().zip(path.file_name()).ok_or(Errno::INVAL)?;
    let dir = open_dir(dir, OFlags::RDONLY)?;
    let stat = fstat(&dir)?;
    let mode = Mode::from_raw_mode(stat.st_mode);
    if stat.st_uid != rustix::process::geteuid().as_raw() || mode.contains(Mode::WUSR) {
        return Err(Errno::ACCESS);
    }
    fchmod(&dir, mode | Mode::WUSR)?;
    let done = work(&dir, Path::new(name));
    fchmod(&dir, mode)?;
    done
}

/// See [`Node::make_way`].
fn make_way(path: &Path) -> Result<()> {
    let made = at(path, |dir, name| Ok(Node::make_way(dir, name.as_os_str())));
    made.map_err(io::Error::from).and_then(|made| made).with_context(|| path.display().to_string())
}

pub(super) fn remove_file(path: &Path) -> io::Result<()> {
    Ok(take_out(path, |dir, name| unlinkat(dir, name, AtFlags::empty()))?)
}

pub(super) fn remove_dir(path: &Path) -> io::Result<()> {
    Ok(take_out(path, |dir, name| unlinkat(dir, name, AtFlags::REMOVEDIR))?)
}

/// Moves a file out of the trash. Adds each created directory to `made`, with its counterpart in the trash.
pub(super) fn move_back(
    source: &Path,
    target: &Path,
    replace: bool,
    made: &mut Vec<(PathBuf, PathBuf)>,
) -> Result<()> {
    let (stored, shown) = (source.display(), target.display());
    if let (Some(dir), Some(like)) = (target.parent(), source.parent()) {
        make_dirs(dir, like, made)?;
    }
    make_way(target)?;
    let flags = if replace { RenameFlags::empty() } else { RenameFlags::NOREPLACE };
    match take_out(source, |from, name| {
        at(target, |to, new_name| renameat_with(from, name, to, new_name, flags))
    }) {
        Ok(()) => Ok(()),
        Err(Errno::EXIST) => Err(anyhow!(
            "{shown} already exists: --replace moves it to the trash, and --to DIR restores elsewhere"
        )),
        Err(Errno::XDEV) => Err(anyhow!("{shown} is on another filesystem: copy it there from {stored}")),
        Err(Errno::PERM | Errno::ACCESS) => Err(anyhow!(
            "{shown}: you may not move it there, or not out of the trash; if you may read it, copy it from {stored}"
        )),
        Err(error) => Err(error).with_context(|| format!("{shown}: cannot move {stored} there")),
    }
}

/// Creates the missing directories. They are private until they get the permissions of their counterparts in the trash.
pub(super) fn make_dirs(dir: &Path, like: &Path, made: &mut Vec<(PathBuf, PathBuf)>) -> Result<()> {
    let shown = dir.display();
    match open_dir(dir, OFlags::PATH) {
        Err(Errno::NOENT) => {}
        Err(Errno::NOTDIR) => bail!(
            "{shown}: a link or a file is where a directory was: move that away, or restore with --to DIR"
        ),
        opened => return opened.map(drop).with_context(|| shown.to_string()),
    }
    if let (Some(up), Some(like_up)) = (dir.parent(), like.parent()) {
        make_dirs(up, like_up, made)?;
    }
    make_way(dir)?;
    at(dir, |up, name| mkdirat(up, name, Mode::RWXU))
        .with_context(|| format!("{shown}: cannot create it"))?;
    made.push((dir.to_owned(), like.to_owned()));
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::{MetadataExt, PermissionsExt};

    use super::*;
    use crate::user::trash::{EmptyOptions, RestoreOptions, empty, permissions, restore};

    #[test]
    fn an_owner_restores_and_frees_files_of_a_read_only_directory() {
        let work = || {
            // Root needs no write permission, so this thread becomes another user.
            if rustix::process::geteuid().is_root() {
                rustix::thread::set_thread_uid(rustix::process::Uid::from_raw(1234)).unwrap();
            }
            let dir = tempfile::tempdir_in("/tmp").unwrap();
            let top = dir.path().canonicalize().unwrap();
            let (stored, restored) = (top.join(".trash/2026-12-19/ro"), top.join("ro"));
            std::fs::create_dir_all(stored.join("sub")).unwrap();
            for file in ["f", "g", "sub/h"] {
                std::fs::write(stored.join(file), "").unwrap();
            }
            std::fs::set_permissions(&stored, Permissions::from_mode(0o555)).unwrap();
            let options = RestoreOptions { from: None, to: None, replace: false, paths: Vec::new() };
            restore::restore_one(&options, &restored.join("f"), None).unwrap();
            assert!(restored.join("f").exists());
            for dir in [&stored, &restored] {
                assert_eq!(dir.metadata().unwrap().mode() & 0o777, 0o555);
            }
            assert_eq!(
                empty(&EmptyOptions { older_than: None, dir: top }).unwrap(),
                std::process::ExitCode::SUCCESS
            );
            assert!(!stored.exists());
            std::fs::set_permissions(&restored, Permissions::from_mode(0o755)).unwrap();
        };
        std::thread::spawn(work).join().unwrap();
    }

    #[test]
    fn no_link_is_followed() {
        let dir = tempfile::tempdir().unwrap();
        let path = |below: &str| dir.path().canonicalize().unwrap().join(below);
        let mode = |dir: &str| path(dir).metadata().unwrap().mode() & 0o777;
        for (dir, mode) in [("trash", 0o755), ("other", 0o700), ("other/sub", 0o700)] {
            std::fs::create_dir(path(dir)).unwrap();
            std::fs::set_permissions(path(dir), Permissions::from_mode(mode)).unwrap();
        }
        std::fs::write(path("trash/evil"), "").unwrap();
        std::fs::write(path("other/precious"), "").unwrap();
        std::os::unix::fs::symlink(path("other"), path("link")).unwrap();
        for target in ["link/evil", "link/sub/evil", "link/new/evil"] {
            let refused = move_back(&path("trash/evil"), &path(target), true, &mut Vec::new()).unwrap_err();
            assert!(refused.to_string().contains("--to DIR"), "{refused}");
        }
        assert!(move_back(&path("link/precious"), &path("stolen"), true, &mut Vec::new()).is_err());
        assert!(remove_file(&path("link/precious")).is_err() && remove_dir(&path("link/sub")).is_err());
        for dir in ["link", "link/sub"] {
            assert!(permissions::copy(&path(dir), &path("trash"), &[]).is_err());
            assert_eq!(mode(dir), 0o700);
        }
        assert_eq!(std::fs::read_dir(path("other")).unwrap().count(), 2);
        permissions::copy(&path("other"), &path("trash"), &[]).unwrap();
        assert_eq!(mode("other"), 0o755);
    }
}
