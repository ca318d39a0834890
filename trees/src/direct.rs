//! Reads short ranges of a file with `O_DIRECT`, because a mount would read several times as much ahead.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;

use rustix::fs::{self, Mode, OFlags};

use crate::sync::is_fuse;

/// A range of this length gains more from read-ahead than it wastes.
const LONG_BYTES: u64 = 16 << 20;

/// A second handle of a file. Only a file on FUSE has one, because `O_DIRECT` needs no alignment there.
#[derive(Debug, Default)]
pub struct DirectHandle(Option<File>);

impl DirectHandle {
    /// Opens the second handle.
    pub fn of(file: &File) -> io::Result<DirectHandle> {
        if !is_fuse(file)? {
            return Ok(DirectHandle(None));
        }
        let flags = OFlags::RDONLY | OFlags::DIRECT | OFlags::CLOEXEC;
        let direct = fs::open(format!("/proc/self/fd/{}", file.as_raw_fd()), flags, Mode::empty())?;
        Ok(DirectHandle(Some(direct.into())))
    }

    /// The handle, if it is the better one for this range.
    pub fn for_range(&self, range: &Range<u64>) -> Option<&File> {
        self.0.as_ref().filter(|_| range.end.saturating_sub(range.start) < LONG_BYTES)
    }
}
