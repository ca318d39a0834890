//! A directory that a user controls, opened by another user or by root.
//!
//! By the rule of [`drop_box`](crate::drop_box), the directory stands for its owner only if no other user can write it.
//!
//! 1. A directory or a file that another user can write is refused (`what_others_can_write_is_refused`).
//! 2. The owner can put links there, so only the owner's regular files are opened
//!    (`links_and_other_users_files_are_refused`).

use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use crate::drop_box::only_owner_writes;
use crate::{At, Error, Result, shown, text_file};

const SHARED: &str = "other users can write to it; if you trust its content, run chmod go-w on it";

/// An open directory that a user controls.
#[derive(Debug)]
pub struct UserDir {
    dir: File,
    /// Its owner.
    pub uid: u32,
    /// Its mode bits.
    pub mode: u32,
    /// Its inode number.
    pub inode: u64,
}

fn refuse<T>(path: &Path, reason: &str) -> Result<T> {
    Err(Error::Format { path: shown(path), reason: reason.into() })
}

impl UserDir {
    /// Opens a directory, and rejects a symbolic link and a directory that others can write.
    pub fn open(path: &Path) -> Result<UserDir> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let dir = File::from(rustix::fs::open(path, flags, Mode::empty()).at("open", path)?);
        let meta = dir.metadata().at("stat", path)?;
        if !meta.is_dir() {
            return refuse(path, "it is not a directory");
        }
        if !only_owner_writes(meta.mode()) {
            return refuse(path, SHARED);
        }
        Ok(UserDir { dir, uid: meta.uid(), mode: meta.mode(), inode: meta.ino() })
    }

    /// A path that leads to this very directory while `self` lives.
    pub fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.dir.as_raw_fd()).into()
    }

    /// Opens one of its files for reading.
    pub fn file(&self, name: &str) -> Result<File> {
        self.file_with(name, OFlags::RDONLY)
    }

    /// Opens one of its files with `flags`. It follows no symbolic link, and accepts only a regular file of the owner.
    pub fn file_with(&self, name: &str, flags: OFlags) -> Result<File> {
        let (path, careful) = (self.path().join(name), OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY);
        let file = match rustix::fs::open(&path, flags | careful | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR) {
            Err(Errno::LOOP) => return refuse(&path, "it is a symbolic link"),
            other => File::from(other.at("open", &path)?),
        };
        let meta = file.metadata().at("stat", &path)?;
        if !meta.is_file() || meta.uid() != self.uid {
            return refuse(&path, "it is not a regular file of the directory's owner");
        }
        // In a private directory the mode does not matter, and an editor sets it from the umask.
        let is_reachable = self.mode & 0o011 != 0 || meta.nlink() > 1;
        if is_reachable && !only_owner_writes(meta.mode()) {
            return refuse(&path, SHARED);
        }
        rustix::fs::fcntl_setfl(&file, flags).at("open", &path)?;
        Ok(file)
    }

    /// Reads a text file of at most 1 MiB.
    pub fn text(&self, name: &str) -> Result<String> {
        text_file::read_from(self.file(name)?, &self.path().join(name))
    }

    /// Reads a TOML file whose key `version` is at most `known`.
    pub fn toml<T: serde::de::DeserializeOwned>(&self, name: &str, known: u32) -> Result<T> {
        #[derive(serde::Deserialize)]
        struct Versioned {
            version: u32,
        }
        let (text, path) = (self.text(name)?, self.path().join(name));
        match text_file::parse(&text, &path)? {
            Versioned { version } if version > known => {
                Err(Error::Newer { path: shown(&path), found: version, known })
            }
            _ => text_file::parse(&text, &path),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn what_others_can_write_is_refused() {
        let temporary = tempfile::tempdir().unwrap();
        let (dir, file) = (temporary.path(), temporary.path().join("file"));
        std::fs::write(&file, "").unwrap();
        let opens = |of_dir, of_file| {
            for (path, mode) in [(dir, of_dir), (file.as_path(), of_file)] {
                std::fs::set_permissions(path, PermissionsExt::from_mode(mode)).unwrap();
            }
            match UserDir::open(dir).and_then(|dir| dir.file("file")) {
                Err(Error::Format { .. }) => false,
                other => other.map(|_| true).unwrap(),
            }
        };
        assert!(opens(0o755, 0o444) && opens(0o700, 0o664));
        assert!(!opens(0o775, 0o600) && !opens(0o1757, 0o600) && !opens(0o755, 0o664));
        std::fs::hard_link(&file, dir.join("link")).unwrap();
        assert!(opens(0o700, 0o644) && !opens(0o700, 0o664));
    }

    #[test]
    fn links_and_other_users_files_are_refused() {
        let temporary = tempfile::tempdir().unwrap();
        let at = |name: &str| temporary.path().join(name);
        std::fs::write(at("own"), "version = 2").unwrap();
        std::os::unix::fs::symlink("own", at("link")).unwrap();
        std::os::unix::fs::symlink(".", at("here")).unwrap();
        rustix::fs::mkfifoat(rustix::fs::CWD, at("fifo"), Mode::RWXU).unwrap();
        let dir = UserDir::open(temporary.path()).unwrap();
        assert!(matches!(dir.toml::<toml::Table>("own", 1), Err(Error::Newer { found: 2, .. })));
        let of_another = UserDir { uid: dir.uid + 1, ..UserDir::open(temporary.path()).unwrap() };
        for opened in [dir.file("link"), dir.file("fifo"), of_another.file("own")] {
            assert!(matches!(opened, Err(Error::Format { .. })), "{opened:?}");
        }
        assert!(UserDir::open(&at("here")).is_err());
    }
}
