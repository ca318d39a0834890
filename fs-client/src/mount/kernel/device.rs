//! `/dev/fuse`: reading requests and writing replies. The one file of this crate with `unsafe`.
#![allow(unsafe_code)]

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::ioctl::{Getter, Opcode, Setter, ioctl, opcode};
use wire::id::JournalIndex;

use super::abi;

const PATH: &str = "/dev/fuse";
/// `FUSE_DEV_IOC_CLONE`.
const CLONE: Opcode = opcode::read::<u32>(229, 0);

const WATCH_FROM: Opcode = opcode::write::<u64>(b'B', 1);
const WATCH_POSITION: Opcode = opcode::read::<u64>(b'B', 2);
const _: () =
    assert!(WATCH_FROM == abi::WATCH_FROM as Opcode && WATCH_POSITION == abi::WATCH_POSITION as Opcode);

/// Makes an open `.brickyard.watch` report the changes after a journal index, from its next read on.
///
/// # Errors
/// `ENOTTY` if the file is something else.
pub fn watch_from(watch: impl AsFd, after: JournalIndex) -> io::Result<()> {
    // SAFETY: the kernel reads eight bytes where it is pointed to, and `Setter` points it to a `u64`.
    Ok(unsafe { ioctl(watch, Setter::<WATCH_FROM, u64>::new(after.0)) }?)
}

/// The journal position of an open `.brickyard.watch`. Right after the open, it is the newest entry.
///
/// # Errors
/// `ENOTTY` if the file is something else.
pub fn watch_position(watch: impl AsFd) -> io::Result<JournalIndex> {
    // SAFETY: the kernel writes eight bytes where it is pointed to, and `Getter` points it to a `u64`.
    Ok(JournalIndex(unsafe { ioctl(watch, Getter::<WATCH_POSITION, u64>::new()) }?))
}

/// Opens `/dev/fuse`.
pub(in crate::mount) fn open() -> io::Result<OwnedFd> {
    Ok(rustix::fs::open(PATH, OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?)
}

/// One descriptor of a FUSE connection. A reply must go to the descriptor that its request came from.
#[derive(Debug)]
pub(in crate::mount) struct Device(OwnedFd);

impl Device {
    /// Wraps a descriptor of a mounted connection.
    pub(super) fn of(fd: OwnedFd) -> Device {
        Device(fd)
    }

    /// Clones the descriptor for another thread.
    ///
    /// # Errors
    /// The system call fails.
    pub(super) fn another(&self) -> io::Result<Device> {
        let device = open()?;
        // A descriptor is not below zero.
        let ours = self.0.as_raw_fd() as u32;
        // SAFETY: the kernel reads four bytes where it is pointed to, and `Setter` points it to a `u32`.
        unsafe { ioctl(&device, Setter::<CLONE, u32>::new(ours)) }?;
        Ok(Device(device))
    }

    /// Waits for a request. Returns `None` when the mount has ended.
    ///
    /// # Errors
    /// The system call fails.
    pub(super) fn read(&self, buffer: &mut [u8]) -> io::Result<Option<usize>> {
        loop {
            match rustix::io::read(self.0.as_fd(), &mut *buffer) {
                Ok(len) => return Ok(Some(len)),
                // For example, the kernel withdrew the request before it was read.
                Err(Errno::INTR | Errno::AGAIN | Errno::NOENT) => {}
                Err(Errno::NODEV | Errno::CONNABORTED) => return Ok(None),
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Sends a reply, and returns whether the kernel was still waiting for it.
    pub(super) fn write(&self, parts: &[IoSlice<'_>]) -> bool {
        match rustix::io::writev(self.0.as_fd(), parts) {
            Ok(_) => true,
            // The request was withdrawn, or the mount has ended.
            Err(Errno::NOENT | Errno::NODEV | Errno::CONNABORTED | Errno::PERM) => false,
            Err(error) => {
                tracing::warn!(%error, "the kernel rejected a reply");
                false
            }
        }
    }
}
