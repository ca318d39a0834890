//! An inode held by descriptor, so that a concurrent rename cannot redirect an operation.

use std::ffi::{OsStr, OsString};
use std::fs::{File, Metadata};
use std::io::{self, ErrorKind, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use rustix::fs::{self, AtFlags, FileType, Mode, OFlags, RenameFlags, StatxAttributes, StatxFlags};
use rustix::io::Errno;

/// The name of a directory that keeps removed files.
pub const TRASH: &str = ".trash";
/// The name under which each directory of a volume shows its snapshots, unless a stored entry has that name.
const SNAPSHOTS: &str = ".snapshots";
/// Only that virtual directory has this attribute.
const SNAPSHOTS_MARKER: &str = "user.brickyard.snapshots";
const HOLD: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// An inode of any kind, with its metadata from the time it was opened.
#[derive(Debug)]
pub struct Node {
    /// The descriptor. It has `O_PATH`, unless the node was made from an open file.
    pub fd: File,
    /// The metadata from the time of the open.
    pub meta: Metadata,
}

impl Node {
    /// Takes over an open descriptor.
    pub fn new(fd: impl Into<OwnedFd>) -> io::Result<Node> {
        let fd = File::from(fd.into());
        Ok(Node { meta: fd.metadata()?, fd })
    }

    /// The same inode, with its present metadata.
    pub fn reopen(&self) -> io::Result<Node> {
        Node::new(self.fd.try_clone()?)
    }

    /// Opens a path below `directory`. It follows no final symbolic link, and has no effect on a device or FIFO.
    ///
    /// The name `.snapshots` gives only a stored entry. A longer path, such as `./.snapshots`, also gives the virtual
    /// directory.
    pub fn open(directory: impl AsFd, path: impl AsRef<Path>) -> io::Result<Node> {
        let path = path.as_ref();
        let node = Node::new(fs::openat(directory, path, HOLD, Mode::empty())?)?;
        if path.as_os_str() == SNAPSHOTS && node.meta.is_dir() && has_snapshots_marker(&node.handle())? {
            return Err(Errno::NOENT.into());
        }
        Ok(node)
    }

    /// Whether a path ends in the virtual `.snapshots`. No stored entry has that path then.
    pub fn is_snapshot_dir(path: &Path) -> bool {
        path.ends_with(SNAPSHOTS) && !path.is_symlink() && has_snapshots_marker(path).unwrap_or(false)
    }

    /// Lets `directory` take a stored entry with this name. For `.snapshots` below a volume's root, it frees that name in the
    /// whole volume, and says so.
    pub fn make_way(directory: impl AsFd, name: &OsStr) -> io::Result<()> {
        let link = Path::new("/proc/self/fd").join(directory.as_fd().as_raw_fd().to_string());
        let path = link.join(name);
        if !Node::is_snapshot_dir(&path) {
            return Ok(());
        }
        fs::removexattr(&path, SNAPSHOTS_MARKER).map_err(|error| {
            io::Error::other(format!(
                "the name .snapshots is reserved there ({error}); below a volume's root, its owner can free the name with \
                 `brickyard volume snapshots VOLUME root`"
            ))
        })?;
        eprintln!(
            "brickyard: {:?} gets a .snapshots of its own, so its volume now shows the snapshots only at its root; \
             `brickyard volume snapshots VOLUME everywhere` undoes that",
            link.read_link()?
        );
        Ok(())
    }

    /// Checks the name of a new entry, and makes way for it.
    pub fn admit<'a>(&self, name: &'a OsStr) -> io::Result<&'a OsStr> {
        Node::make_way(self, checked(name)?).map(|()| name)
    }

    /// Opens a directory, and follows all symbolic links on the way.
    pub fn directory(path: &Path) -> io::Result<Node> {
        Node::new(fs::open(path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?)
    }

    /// Opens a directory that the user named. No component may be a symbolic link.
    pub fn open_directory(path: &Path) -> Result<Node> {
        let mut node = Node::new(fs::open(if path.has_root() { "/" } else { "." }, HOLD, Mode::empty())?)?;
        let mut walked = PathBuf::new();
        for part in path {
            walked.push(part);
            let shown = walked.display();
            let fd = fs::openat(&node.fd, part, HOLD, Mode::empty());
            node = Node::new(fd.with_context(|| format!("cannot open {shown}"))?)?;
            ensure!(!node.meta.is_symlink(), "{shown} is a symbolic link; give the real path");
            ensure!(node.meta.is_dir(), "{shown} is not a directory");
        }
        Ok(node)
    }

    /// The device and inode numbers.
    pub fn id(&self) -> (u64, u64) {
        (self.meta.dev(), self.meta.ino())
    }

    /// The type of the inode.
    pub fn kind(&self) -> FileType {
        FileType::from_raw_mode(self.meta.mode())
    }

    /// A path that the kernel resolves to this very inode, even if it is a symbolic link.
    pub fn handle(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.fd.as_raw_fd()).into()
    }

    /// The absolute path at which the inode is now.
    pub fn real_path(&self) -> Result<PathBuf> {
        std::fs::read_link(self.handle()).context("cannot read /proc/self/fd; is /proc mounted?")
    }

    /// Whether a mount shows this inode in place of an entry of `parent`. Linux before 5.8 reveals no bind mount within
    /// one filesystem.
    pub fn is_mounted_in(&self, parent: &Node) -> io::Result<bool> {
        if self.meta.dev() != parent.meta.dev() {
            return Ok(true);
        }
        match fs::statx(&self.fd, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::empty()) {
            Err(Errno::NOSYS) => Ok(false),
            found => Ok(found?.stx_attributes.contains(StatxAttributes::MOUNT_ROOT)),
        }
    }

    /// The entry with that name, if there is one.
    pub fn child(&self, name: impl AsRef<OsStr>) -> io::Result<Option<Node>> {
        match Node::open(self, checked(name.as_ref())?) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
            opened => opened.map(Some),
        }
    }

    /// The inode at a relative path, if there is one. The empty path names this node.
    pub fn find(&self, path: &Path) -> io::Result<Option<Node>> {
        let mut node = self.reopen()?;
        for name in path {
            let Some(child) = node.child(name)? else { return Ok(None) };
            node = child;
        }
        Ok(Some(node))
    }

    /// The inode at a relative path, which must exist.
    pub fn get(&self, path: impl AsRef<Path>) -> Result<Node> {
        let path = path.as_ref();
        self.find(path)?.with_context(|| format!("{path:?} is missing"))
    }

    /// Opens a subdirectory. A missing one is created with mode 0700.
    pub fn ensure_directory(&self, name: impl AsRef<OsStr>) -> Result<Node> {
        let name = self.admit(name.as_ref())?;
        match fs::mkdirat(&self.fd, name, Mode::RWXU) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(error) => return Err(error).with_context(|| format!("cannot create {name:?}")),
        }
        let node = self.get(name)?;
        ensure!(node.meta.is_dir(), "{name:?} is not a directory");
        Ok(node)
    }

    /// Creates a regular file with mode 0600. The name must be free.
    pub fn create(&self, name: impl AsRef<OsStr>) -> io::Result<File> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        Ok(fs::openat(&self.fd, self.admit(name.as_ref())?, flags, Mode::RUSR | Mode::WUSR)?.into())
    }

    /// Opens a regular file or a directory for reading.
    pub fn open_for_reading(&self) -> io::Result<File> {
        if !self.meta.is_file() && !self.meta.is_dir() {
            return Err(io::Error::new(ErrorKind::InvalidInput, "not a regular file"));
        }
        File::open(self.handle())
    }

    /// The content of a file in this directory, if there is one.
    pub fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        let Some(node) = self.child(name)? else { return Ok(None) };
        let mut content = Vec::new();
        node.open_for_reading()?.read_to_end(&mut content)?;
        Ok(Some(content))
    }

    /// The names in a directory.
    pub fn names(&self) -> io::Result<Vec<OsString>> {
        std::fs::read_dir(self.handle())?.map(|entry| Ok(entry?.file_name())).collect()
    }

    /// The target of a symbolic link.
    pub fn link_target(&self) -> io::Result<OsString> {
        Ok(OsString::from_vec(fs::readlinkat(&self.fd, "", Vec::new())?.into_bytes()))
    }

    /// Gives this inode another name.
    pub fn link_into(&self, directory: &Node, name: impl AsRef<OsStr>) -> io::Result<()> {
        // The flag applies to the handle only. The kernel does not go on to the target of a symbolic link.
        let name = directory.admit(name.as_ref())?;
        Ok(fs::linkat(fs::CWD, self.handle(), &directory.fd, name, AtFlags::SYMLINK_FOLLOW)?)
    }

    /// Renames an entry, and replaces one that has the new name.
    pub fn rename(&self, name: impl AsRef<OsStr>, to: &Node, new_name: impl AsRef<OsStr>) -> io::Result<()> {
        Ok(fs::renameat(&self.fd, checked(name.as_ref())?, &to.fd, to.admit(new_name.as_ref())?)?)
    }

    /// Renames an entry to a name that is free, or exchanges it with another one.
    pub fn rename_with(
        &self,
        name: &OsStr,
        to: &Node,
        new_name: &OsStr,
        flags: RenameFlags,
    ) -> io::Result<()> {
        Ok(fs::renameat_with(&self.fd, checked(name)?, &to.fd, to.admit(new_name)?, flags)?)
    }

    /// Lets the owner change a directory, or move it to another parent. Root needs no such permission.
    pub fn make_writable(&self) -> io::Result<()> {
        if self.meta.is_dir() && !rustix::process::geteuid().is_root() {
            let mode = Mode::from_raw_mode(self.fd.metadata()?.mode());
            if !mode.contains(Mode::RWXU) {
                fs::chmod(self.handle(), mode | Mode::RWXU)?;
            }
        }
        Ok(())
    }

    /// Removes an entry and everything below it. A missing entry is not an error.
    pub fn remove(&self, name: impl AsRef<OsStr>) -> io::Result<()> {
        let Some(node) = self.child(&name)? else { return Ok(()) };
        let mut flags = AtFlags::empty();
        if node.meta.is_dir() {
            node.make_writable()?;
            node.names()?.iter().try_for_each(|name| node.remove(name))?;
            flags = AtFlags::REMOVEDIR;
        }
        Ok(fs::unlinkat(&self.fd, name.as_ref(), flags)?)
    }
}

impl AsFd for Node {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

/// The parent and the last name of a path.
pub fn split(path: &Path) -> Result<(&Path, &OsStr)> {
    path.parent().zip(path.file_name()).with_context(|| format!("{path:?} does not end in a name"))
}

/// A trash belongs to root, unlike a directory that a user has named so.
pub fn is_trash(name: &OsStr, node: &Node) -> bool {
    name == TRASH && node.meta.is_dir() && node.meta.uid() == 0
}

fn has_snapshots_marker(directory: &Path) -> io::Result<bool> {
    match fs::getxattr(directory, SNAPSHOTS_MARKER, &mut [0_u8; 32][..]) {
        Ok(_) => Ok(true),
        Err(Errno::NODATA | Errno::NOTSUP | Errno::ACCESS | Errno::RANGE) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Refuses a name that would lead out of its directory.
fn checked(name: &OsStr) -> io::Result<&OsStr> {
    if matches!(name.as_bytes(), b"" | b"." | b"..") || name.as_bytes().contains(&b'/') {
        return Err(io::Error::new(ErrorKind::InvalidInput, format!("{name:?} is not a file name")));
    }
    Ok(name)
}
