//! A directory that a user controls, opened by another user or by root.
//!
//! Its owner can put links there, so only regular files with the directory's owner are opened.
//! `links_and_other_users_files_are_refused`

use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use crate::{At, Error, Result, shown, text_file};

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
    /// Opens a directory, and rejects a symbolic link.
    pub fn open(path: &Path) -> Result<UserDir> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let dir = File::from(rustix::fs::open(path, flags, Mode::empty()).at("open", path)?);
        let meta = dir.metadata().at("stat", path)?;
        if !meta.is_dir() {
            return refuse(path, "it is not a directory");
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
    use super::*;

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
