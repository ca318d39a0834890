//! The disk operations of the log. They are a trait so that tests can inject a full or failing disk.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// A disk. An error is final: earlier writes may or may not have reached the disk.
pub trait Disk: Send + Sync + 'static {
    /// Writes all of `bytes` at `offset`.
    ///
    /// # Errors
    /// The bytes cannot all be written.
    fn write(&self, file: &File, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Returns when everything written to the file is durable.
    ///
    /// # Errors
    /// The flush failed.
    fn sync(&self, file: &File) -> io::Result<()>;
}

/// The operating system's files.
#[derive(Debug, Clone, Copy, Default)]
pub struct RealDisk;

impl Disk for RealDisk {
    fn write(&self, file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
        file.write_all_at(bytes, offset)
    }

    fn sync(&self, file: &File) -> io::Result<()> {
        file.sync_data()
    }
}
