//! Makes written files durable. Linux does not pass `syncfs` to a FUSE filesystem, so each file there needs an `fsync`.

use std::fs::File;
use std::io;

use rustix::fs;

const FUSE_SUPER_MAGIC: fs::FsWord = 0x6573_5546;

/// An open file or directory, by which its filesystem is synced.
#[derive(Debug)]
pub struct Syncer {
    file: File,
    is_fuse: bool,
}

impl Syncer {
    /// Errors of the filesystem are reported from the moment at which `file` was opened.
    pub fn new(file: File) -> io::Result<Syncer> {
        Ok(Syncer { is_fuse: is_fuse(&file)?, file })
    }

    /// Whether [`Syncer::sync`] leaves out the data of files.
    pub fn needs_fsync_of_files(&self) -> bool {
        self.is_fuse
    }

    /// On Brickyard, one `fsync` covers all metadata operations of the mount.
    pub fn sync(&self) -> io::Result<()> {
        fs::syncfs(&self.file)?;
        self.file.sync_all()
    }
}

/// Syncs a file that [`Syncer::sync`] would leave out.
pub fn sync_unless_local(file: &File) -> io::Result<()> {
    if is_fuse(file)? { file.sync_all() } else { Ok(()) }
}

pub(crate) fn is_fuse(file: &File) -> io::Result<bool> {
    Ok(fs::fstatfs(file)?.f_type == FUSE_SUPER_MAGIC)
}
