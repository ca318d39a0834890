//! `/dev/fuse`: reading requests and writing replies.
#![allow(unsafe_code)]

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::thread::JoinHandleExt;
use std::sync::Arc;
use std::thread::JoinHandle;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::ioctl::{Getter, Opcode, Setter, ioctl, opcode};
use wire::id::JournalIndex;

use super::abi;
use super::gate::Gate;
use super::queue::Queue;

const PATH: &str = "/dev/fuse";
/// `FUSE_DEV_IOC_CLONE`.
const CLONE: Opcode = opcode::read::<u32>(229, 0);

const WATCH_FROM: Opcode = opcode::write::<u64>(b'B', 1);
const WATCH_POSITION: Opcode = opcode::read::<u64>(b'B', 2);
const _: () =
    assert!(WATCH_FROM == abi::WATCH_FROM as Opcode && WATCH_POSITION == abi::WATCH_POSITION as Opcode);
const VOLUME_CALL: Opcode = opcode::write::<[u8; abi::VOLUME_CALL_BYTES]>(b'B', 3);
const _: () = assert!(VOLUME_CALL == abi::VOLUME_CALL as Opcode);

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

/// Makes a call through an open control file for volumes.
pub(in crate::mount) fn volume_call(
    control: impl AsFd,
    call: [u8; abi::VOLUME_CALL_BYTES],
) -> Result<(), Errno> {
    // SAFETY: the kernel reads as many bytes as the opcode says, and `Setter` points it to an array of that size.
    unsafe { ioctl(control, Setter::<VOLUME_CALL, [u8; abi::VOLUME_CALL_BYTES]>::new(call)) }
}

/// Whether a process, a process group or a session has this number. `file` is any descriptor that raises no `SIGIO`.
pub(in crate::mount) fn is_pid_in_use(file: impl AsFd, pid: u32) -> bool {
    // SAFETY: the call takes no pointers.
    let outcome = unsafe { libc::fcntl(file.as_fd().as_raw_fd(), libc::F_SETOWN, pid.cast_signed()) };
    outcome == 0 || io::Error::last_os_error().raw_os_error() != Some(libc::ESRCH)
}

/// Opens `/dev/fuse`.
pub(in crate::mount) fn open() -> io::Result<OwnedFd> {
    Ok(rustix::fs::open(PATH, OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?)
}

/// Opens the inode with a node id, with `O_PATH`. `mount` is any open file of its filesystem.
pub(super) fn open_node(mount: &OwnedFd, node: u64) -> io::Result<OwnedFd> {
    // `struct file_handle`: the length in bytes, the type `FILEID_INO64_GEN`, the node id and the generation.
    let handle: [u32; 5] = [12, 0x81, (node >> 32) as u32, node as u32, 0];
    let (mount, flags) = (mount.as_raw_fd(), libc::O_PATH | libc::O_CLOEXEC);
    // SAFETY: the call reads the head of the handle and the 12 bytes after it, and keeps no pointer.
    match unsafe { libc::syscall(libc::SYS_open_by_handle_at, mount, handle.as_ptr(), flags) } {
        -1 => Err(io::Error::last_os_error()),
        // SAFETY: the call has returned a new descriptor.
        descriptor => Ok(unsafe { OwnedFd::from_raw_fd(descriptor as RawFd) }),
    }
}

/// Gives the calling thread, and those that it starts, a descriptor table with only the standard streams. They must not
/// use or drop any descriptor of the other threads afterwards.
pub(super) fn leave_descriptors() -> io::Result<()> {
    // SAFETY: the call takes no pointers, and closes descriptors only in the new table.
    if unsafe { libc::syscall(libc::SYS_close_range, 3_u32, u32::MAX, libc::CLOSE_RANGE_UNSHARE) } == 0 {
        return Ok(());
    }
    // Linux has that call from 5.9 on.
    // SAFETY: the thread gets a copy of the table, and the caller keeps to the rule above.
    unsafe { rustix::thread::unshare_unsafe(rustix::thread::UnshareFlags::FILES) }?;
    let names = std::fs::read_dir("/proc/thread-self/fd")?.flatten().map(|entry| entry.file_name());
    let open: Vec<RawFd> = names.filter_map(|name| name.to_str()?.parse().ok()).collect();
    for descriptor in open.into_iter().filter(|descriptor| *descriptor > 2) {
        // SAFETY: nothing owns the copies in the new table.
        unsafe { libc::close(descriptor) };
    }
    Ok(())
}

/// Makes [`Device::read`] return in these threads, if they wait in it now. Nothing else wakes such a thread.
///
/// It uses SIGURG, which is ignored by default. The handler has no `SA_RESTART`, and stays installed.
pub(super) fn interrupt_reads(threads: &[JoinHandle<()>]) -> io::Result<()> {
    extern "C" fn do_nothing(_: libc::c_int) {}
    // SAFETY: all zeros is a valid `sigaction`, with no flags and an empty mask.
    let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
    action.sa_sigaction = do_nothing as extern "C" fn(libc::c_int) as libc::sighandler_t;
    // SAFETY: the call reads one structure that outlives it, and the handler touches nothing.
    if unsafe { libc::sigaction(libc::SIGURG, &action, std::ptr::null_mut()) } != 0 {
        return Err(io::Error::last_os_error());
    }
    for thread in threads {
        // SAFETY: the ID is valid while the handle lives, because the thread is neither joined nor detached.
        match unsafe { libc::pthread_kill(thread.as_pthread_t(), libc::SIGURG) } {
            0 | libc::ESRCH => {}
            error => return Err(io::Error::from_raw_os_error(error)),
        }
    }
    Ok(())
}

/// The result of a read.
#[derive(Debug)]
pub(super) enum Received {
    /// A request of this length.
    Request(usize),
    /// A signal has arrived, or the kernel has withdrawn the request.
    Nothing,
    /// The mount has ended.
    End,
}

/// One descriptor or one queue of a FUSE connection. A reply must go to where its request came from.
#[derive(Debug)]
pub(in crate::mount) struct Device {
    fd: Arc<OwnedFd>,
    pub(super) queue: Option<Queue>,
    /// Its index among the devices of the connection. The queues come last.
    pub(super) number: usize,
    pub(super) gate: Arc<Gate>,
}

impl AsFd for Device {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

impl Device {
    /// Wraps the first descriptor of a mounted connection.
    pub(super) fn of(fd: OwnedFd) -> Device {
        Device::behind(Arc::default(), 0, fd)
    }

    /// Wraps a descriptor of the connection that has this gate.
    pub(super) fn behind(gate: Arc<Gate>, number: usize, fd: OwnedFd) -> Device {
        Device { fd: Arc::new(fd), queue: None, number, gate }
    }

    /// The device of a queue, which shares this descriptor.
    pub(super) fn with_queue(&self, number: usize, queue: Queue) -> Device {
        Device { fd: self.fd.clone(), queue: Some(queue), number, gate: self.gate.clone() }
    }

    /// Clones the descriptor for another thread.
    ///
    /// # Errors
    /// The system call fails.
    pub(super) fn another(&self, number: usize) -> io::Result<Device> {
        let device = open()?;
        // A descriptor is not below zero.
        let ours = self.fd.as_raw_fd() as u32;
        // SAFETY: the kernel reads four bytes where it is pointed to, and `Setter` points it to a `u32`.
        unsafe { ioctl(&device, Setter::<CLONE, u32>::new(ours)) }?;
        Ok(Device::behind(self.gate.clone(), number, device))
    }

    /// Like [`leave_descriptors`], but the thread gets a clone of this descriptor. It needs Linux 5.9.
    pub(super) fn leave_other_descriptors(&self) -> io::Result<Device> {
        let close = |first: u32, last: u32| {
            // SAFETY: the call takes no pointers, and closes descriptors only in the thread's own table.
            match unsafe { libc::syscall(libc::SYS_close_range, first, last, libc::CLOSE_RANGE_UNSHARE) } {
                0 => Ok(()),
                _ => Err(io::Error::last_os_error()),
            }
        };
        // The standard streams have the numbers up to 2.
        let ours = self.fd.as_raw_fd() as u32;
        close(ours + 1, u32::MAX)?;
        if ours > 3 {
            close(3, ours - 1)?;
        }
        let clone = self.another(self.number)?;
        close(ours, ours).map(|()| clone)
    }

    /// Whether the connection is closed. The kernel then rejects each notification as invalid.
    pub(super) fn has_ended(&self) -> bool {
        let mut polled = [PollFd::new(&self.fd, PollFlags::empty())];
        poll(&mut polled, Some(&Timespec::default())).is_ok() && polled[0].revents().contains(PollFlags::ERR)
    }

    /// Waits for a request.
    ///
    /// # Errors
    /// The system call fails.
    pub(super) fn read(&self, buffer: &mut [u8]) -> io::Result<Received> {
        match rustix::io::read(&self.fd, buffer) {
            Ok(len) => Ok(Received::Request(len)),
            Err(Errno::INTR | Errno::AGAIN | Errno::NOENT) => Ok(Received::Nothing),
            Err(Errno::NODEV | Errno::CONNABORTED) => Ok(Received::End),
            Err(error) => Err(error.into()),
        }
    }

    /// Writes a notification or a reply, and returns whether the kernel has taken it.
    pub(super) fn write(&self, parts: &[IoSlice<'_>]) -> bool {
        match rustix::io::writev(&self.fd, parts) {
            Ok(_) => true,
            // The request was withdrawn, or the mount has ended.
            Err(Errno::NOENT | Errno::NODEV | Errno::CONNABORTED | Errno::PERM) => false,
            Err(_) if self.has_ended() => false,
            Err(error) => {
                tracing::warn!(%error, "the kernel rejected a reply");
                false
            }
        }
    }
}
