//! Inodes that a process holds without a FUSE `OPEN`: open pipes, `O_PATH` descriptors and working directories.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, Stat};
use rustix::io::Errno;

use crate::seed;

/// The types of inode that [`create`] makes.
pub const KINDS: [FileType; 5] =
    [FileType::Directory, FileType::RegularFile, FileType::Fifo, FileType::Socket, FileType::Symlink];
const LINK_TARGET: &str = "target";

/// Creates an inode. Only a regular file uses `size`, which must not be 0.
pub fn create(path: &Path, kind: FileType, size: usize) -> io::Result<()> {
    match kind {
        FileType::Directory => fs::create_dir(path),
        FileType::RegularFile => fs::write(path, seed::bytes(size as u64, 0, size)),
        FileType::Symlink => std::os::unix::fs::symlink(LINK_TARGET, path),
        _ => Ok(rustix::fs::mknodat(CWD, path, kind, Mode::from(0o644), 0)?),
    }
}

/// Fails unless a regular file has what [`create`] wrote. The size is the seed of the content, so a short file fails too.
pub fn ensure_content(path: &Path) -> Result<()> {
    let bytes = fs::read(path).context("read")?;
    let size = bytes.len();
    ensure!(size > 0 && bytes == seed::bytes(size as u64, 0, size), "the file has {size} wrong bytes");
    Ok(())
}

#[derive(Debug)]
enum Reference {
    Path(OwnedFd),
    Pipe(OwnedFd),
    WorkingDirectory,
}

/// A reference to an inode that [`create`] has made.
#[derive(Debug)]
pub struct Held {
    reference: Reference,
    kind: FileType,
}

impl Held {
    /// Opens any inode with `O_PATH`.
    pub fn open_path(path: &Path) -> io::Result<Held> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let descriptor = rustix::fs::open(path, flags, Mode::empty())?;
        let kind = FileType::from_raw_mode(rustix::fs::fstat(&descriptor)?.st_mode);
        Ok(Held { reference: Reference::Path(descriptor), kind })
    }

    /// Opens both ends of a FIFO.
    pub fn open_pipe(path: &Path) -> io::Result<Held> {
        let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let descriptor = rustix::fs::open(path, flags, Mode::empty())?;
        Ok(Held { reference: Reference::Pipe(descriptor), kind: FileType::Fifo })
    }

    /// Enters a directory. The result is valid until the next `chdir`.
    /// The thread needs [its own working directory](crate::kernel::own_working_directory).
    pub fn enter(path: &Path) -> io::Result<Held> {
        std::env::set_current_dir(path)?;
        Ok(Held { reference: Reference::WorkingDirectory, kind: FileType::Directory })
    }

    /// The type of the inode.
    pub fn kind(&self) -> FileType {
        self.kind
    }

    /// Whether [`Held::enter`] has made it.
    pub fn is_working_directory(&self) -> bool {
        matches!(self.reference, Reference::WorkingDirectory)
    }

    fn descriptor(&self) -> BorrowedFd<'_> {
        match &self.reference {
            Reference::Path(descriptor) | Reference::Pipe(descriptor) => descriptor.as_fd(),
            Reference::WorkingDirectory => CWD,
        }
    }

    /// A path that leads to the inode without its name.
    fn link(&self) -> PathBuf {
        match self.reference {
            Reference::WorkingDirectory => PathBuf::from("."),
            _ => PathBuf::from(format!("/proc/self/fd/{}", self.descriptor().as_raw_fd())),
        }
    }

    fn stat(&self) -> Result<Stat> {
        rustix::fs::statat(self.descriptor(), "", AtFlags::EMPTY_PATH).context("fstat")
    }

    /// Whether the link count is above 0.
    pub fn is_linked(&self) -> Result<bool> {
        Ok(self.stat()?.st_nlink > 0)
    }

    /// The inode number of a directory's `..`.
    pub fn parent(&self) -> Result<u64> {
        Ok(rustix::fs::statat(self.descriptor(), "..", AtFlags::empty()).context("stat of ..")?.st_ino)
    }

    /// The path that the kernel has for it, or `None` if the kernel takes it for removed. The mount gets no request.
    pub fn path(&self) -> Result<Option<PathBuf>> {
        if !self.is_working_directory() {
            let path = fs::read_link(self.link())?;
            return Ok(Some(path).filter(|path| !path.to_string_lossy().ends_with(" (deleted)")));
        }
        match std::env::current_dir() {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            path => Ok(Some(path.context("getcwd")?)),
        }
    }

    /// Makes the calls that must work with and without a name.
    pub fn ensure_usable(&self) -> Result<()> {
        let stat = self.stat()?;
        ensure!(FileType::from_raw_mode(stat.st_mode) == self.kind, "the mode is {:o}", stat.st_mode);
        match self.reference {
            Reference::WorkingDirectory => rustix::fs::statfs(".").context("statfs")?,
            _ => rustix::fs::fstatfs(self.descriptor()).context("fstatfs")?,
        };
        if let Reference::Pipe(pipe) = &self.reference {
            let mut bytes = [0_u8; 4];
            rustix::io::write(pipe, b"text").context("write")?;
            rustix::io::read(pipe, &mut bytes[..]).context("read")?;
            ensure!(bytes == *b"text", "the pipe has delivered {bytes:?}");
            let mode = stat.st_mode ^ 0o040;
            rustix::fs::fchmod(pipe, Mode::from(mode & 0o777)).context("fchmod")?;
            ensure!(self.stat()?.st_mode == mode, "fchmod had no effect");
        }
        if self.kind == FileType::Symlink {
            let target = rustix::fs::readlinkat(self.descriptor(), "", Vec::new()).context("readlink")?;
            ensure!(target.as_bytes() == LINK_TARGET.as_bytes(), "the target is {target:?}");
        }
        if self.kind == FileType::RegularFile {
            ensure_content(&self.link())?;
        }
        Ok(())
    }

    /// Fails unless the inode behaves as a removed one does on a local disk.
    pub fn ensure_removed(&self) -> Result<()> {
        ensure!(!self.is_linked()?, "the link count is not 0");
        self.ensure_usable()?;
        if self.kind != FileType::Directory {
            return Ok(());
        }
        let entries: Vec<_> = fs::read_dir(self.link()).context("opendir")?.collect();
        ensure!(entries.is_empty(), "the listing has {entries:?}");
        let dir = self.descriptor();
        let mode = Mode::from(0o755);
        let create = OFlags::CREATE | OFlags::WRONLY | OFlags::CLOEXEC;
        let errors = [
            rustix::fs::statat(dir, "a", AtFlags::empty()).err(),
            rustix::fs::mkdirat(dir, "a", mode).err(),
            rustix::fs::openat(dir, "a", create, mode).err(),
        ];
        ensure!(errors == [Some(Errno::NOENT); 3], "stat, mkdir and creat gave {errors:?}");
        self.parent().map(drop)
    }
}
