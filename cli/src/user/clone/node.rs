//! A reference to an inode that stays valid when another user renames or replaces its directory entry.

use std::ffi::OsString;
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FileType, Mode, OFlags, openat};

/// An open inode of any type, with its attributes at the time of the open.
#[derive(Debug)]
pub(in crate::user) struct Node {
    file: File,
    pub(in crate::user) meta: Metadata,
}

impl Node {
    /// Opens an entry with `O_PATH`. It follows no final symbolic link, and has no effect on a device or FIFO.
    pub(in crate::user) fn open(directory: impl AsFd, name: impl AsRef<Path>) -> io::Result<Node> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Node::of(openat(directory, name.as_ref(), flags, Mode::empty())?.into())
    }

    /// Opens a directory that the command line names.
    pub(in crate::user) fn directory(path: &Path) -> io::Result<Node> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        Node::of(openat(CWD, path, flags, Mode::empty())?.into())
    }

    pub(super) fn of(file: File) -> io::Result<Node> {
        Ok(Node { meta: file.metadata()?, file })
    }

    /// The device and inode numbers.
    pub(super) fn id(&self) -> (u64, u64) {
        (self.meta.dev(), self.meta.ino())
    }

    pub(super) fn kind(&self) -> FileType {
        FileType::from_raw_mode(self.meta.mode())
    }

    /// A path for the calls that reject an `O_PATH` descriptor. It resolves to this inode, even to a symbolic link.
    pub(super) fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.file.as_raw_fd()).into()
    }

    /// Opens a regular file or a directory for reading.
    pub(super) fn read(&self) -> io::Result<File> {
        if !self.meta.is_file() && !self.meta.is_dir() {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        File::open(self.path())
    }

    /// The names in a directory.
    pub(super) fn names(&self) -> io::Result<Vec<OsString>> {
        std::fs::read_dir(self.path())?.map(|entry| Ok(entry?.file_name())).collect()
    }
}

impl AsFd for Node {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}
