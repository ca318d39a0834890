//! Conversions between the kernel's types and the library's.

use bytes::Bytes;
use rustix::fs::OFlags;
use rustix::io::Errno;
use wire::meta::{FileKind, Name, SetTime};

use super::kernel::{Reply, When};
use crate::client::{OpenOptions, SyncMode};
use crate::error::Error;

/// The error number for the kernel.
pub(super) fn errno(error: &Error) -> Errno {
    error.errno()
}

pub(super) fn name(name: &[u8]) -> Result<Name, Error> {
    Ok(Name::new(name.to_vec())?)
}

/// The file kind in the type bits of a mode. `None` for directories, links and invalid bits.
pub(super) fn node_kind(mode: u32) -> Option<FileKind> {
    use rustix::fs::FileType as Kind;
    match Kind::from_raw_mode(mode) {
        Kind::RegularFile => Some(FileKind::File),
        Kind::Fifo => Some(FileKind::Fifo),
        Kind::Socket => Some(FileKind::Socket),
        Kind::CharacterDevice => Some(FileKind::CharDevice),
        Kind::BlockDevice => Some(FileKind::BlockDevice),
        _ => None,
    }
}

pub(super) fn set_time(time: When) -> SetTime {
    match time {
        When::Now => SetTime::Now,
        When::At(time) => SetTime::To(time),
    }
}

/// Converts the flags of `open`.
pub(super) fn open_options(flags: u32) -> OpenOptions {
    let flags = OFlags::from_bits_retain(flags);
    let access = flags & OFlags::RWMODE;
    let write = access == OFlags::WRONLY || access == OFlags::RDWR;
    OpenOptions {
        // The kernel also reads through a write-only handle, to fill partial pages.
        read: true,
        write,
        append: flags.contains(OFlags::APPEND),
        truncate: flags.contains(OFlags::TRUNC),
        direct: flags.contains(OFlags::DIRECT),
        sync: if flags.intersects(OFlags::DSYNC | OFlags::SYNC) { SyncMode::Each } else { SyncMode::None },
    }
}

/// Replies with a value or a list of names, or with its length if `size` is 0.
pub(super) fn answer_xattr(reply: Reply, size: u32, result: Result<Bytes, Error>) {
    match result {
        Ok(value) if size == 0 => reply.count(value.len() as u32),
        Ok(value) if value.len() > size as usize => reply.error(Errno::RANGE),
        Ok(value) => reply.data(&value),
        Err(error) => reply.error(errno(&error)),
    }
}
