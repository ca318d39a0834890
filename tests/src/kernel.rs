//! The one place with `unsafe`: shared mappings, byte-range locks, leases, closes whose answer is heard, handles, threads with files of
//! their own, netlink and tap devices, by the C library.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, IntoRawFd};
use std::os::unix::fs::OpenOptionsExt;

use rustix::fs::{FlockOperation, flock};

/// A shared, writable mapping of the beginning of a file.
#[derive(Debug)]
pub struct Mapping {
    start: *mut u8,
    length: usize,
}

impl Mapping {
    /// Maps `length` bytes; the file must be open for reading and writing and at least that long.
    pub fn shared(file: &File, length: usize) -> io::Result<Self> {
        Self::new(file, length, libc::PROT_READ | libc::PROT_WRITE)
    }

    /// The same of a file that is open for reading only. Storing into it ends the process.
    pub fn read_only(file: &File, length: usize) -> io::Result<Self> {
        Self::new(file, length, libc::PROT_READ)
    }

    fn new(file: &File, length: usize, rights: libc::c_int) -> io::Result<Self> {
        // SAFETY: a new mapping at an address the kernel chooses, of a descriptor we hold; the
        // result is checked before use.
        let start = unsafe {
            libc::mmap(std::ptr::null_mut(), length, rights, libc::MAP_SHARED, file.as_raw_fd(), 0)
        };
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        Ok(Self { start: start.cast(), length })
    }

    /// Copies bytes out of the mapping.
    pub fn read(&self, at: usize, length: usize) -> Vec<u8> {
        assert!(at + length <= self.length, "read beyond the mapping");
        let mut copy = vec![0u8; length];
        // SAFETY: the range lies in the mapping, which lives as long as `self`; volatile reads
        // because another process or the kernel may change the pages at any time.
        for (index, byte) in copy.iter_mut().enumerate() {
            *byte = unsafe { self.start.add(at + index).read_volatile() };
        }
        copy
    }

    /// Stores bytes into the mapping.
    pub fn write(&mut self, at: usize, bytes: &[u8]) {
        assert!(at + bytes.len() <= self.length, "write beyond the mapping");
        for (index, byte) in bytes.iter().enumerate() {
            // SAFETY: the range lies in the writable mapping, which lives as long as `self`.
            unsafe { self.start.add(at + index).write_volatile(*byte) };
        }
    }

    /// Stores whole words of 8 bytes, each at once.
    pub fn write_words(&mut self, at: usize, bytes: &[u8]) {
        assert!(at.is_multiple_of(8) && at + bytes.len() <= self.length, "write beyond the mapping");
        for (index, word) in bytes.as_chunks().0.iter().enumerate() {
            // SAFETY: the word is aligned and lies in the writable mapping, which lives as long as `self`.
            unsafe { self.start.add(at).cast::<u64>().add(index).write_volatile(u64::from_ne_bytes(*word)) };
        }
    }

    /// Writes the mapping to a file, up to the first page that would raise `SIGBUS`. Returns the number of bytes.
    pub fn copy_to(&self, file: &File) -> io::Result<usize> {
        // SAFETY: the kernel reads the mapping, which lives as long as `self`.
        match usize::try_from(unsafe { libc::write(file.as_raw_fd(), self.start.cast(), self.length) }) {
            Ok(copied) => Ok(copied),
            Err(_) => match io::Error::last_os_error() {
                error if error.raw_os_error() == Some(libc::EFAULT) => Ok(0),
                error => Err(error),
            },
        }
    }

    /// msync(MS_SYNC): returns when the stores are durable.
    pub fn sync(&self) -> io::Result<()> {
        // SAFETY: exactly the range that was mapped.
        match unsafe { libc::msync(self.start.cast(), self.length, libc::MS_SYNC) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: exactly the range that was mapped, and nobody can use it after the drop.
        unsafe { libc::munmap(self.start.cast(), self.length) };
    }
}

/// What a byte-range lock call shall do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RangeLock {
    /// Shared.
    Read,
    /// Exclusive.
    Write,
    /// None.
    Unlock,
}

fn range(kind: RangeLock, start: i64, length: i64) -> libc::flock {
    // SAFETY: `flock` is a plain C structure for which all zeros is a valid value.
    let mut lock: libc::flock = unsafe { std::mem::zeroed() };
    lock.l_type = match kind {
        RangeLock::Read => libc::F_RDLCK,
        RangeLock::Write => libc::F_WRLCK,
        RangeLock::Unlock => libc::F_UNLCK,
    } as libc::c_short;
    lock.l_whence = libc::SEEK_SET as libc::c_short;
    lock.l_start = start;
    lock.l_len = length;
    lock
}

/// fcntl(F_SETLK): `Ok(false)` if another process holds a lock in the way. Length 0: to the end.
pub fn try_range_lock(file: &File, kind: RangeLock, start: i64, length: i64) -> io::Result<bool> {
    is_granted(set_lock(file, libc::F_SETLK, range(kind, start, length)))
}

fn is_granted(attempt: io::Result<()>) -> io::Result<bool> {
    match attempt {
        Err(error) if matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::EACCES)) => Ok(false),
        other => other.map(|()| true),
    }
}

/// fcntl(F_SETLKW): waits until the lock is given.
pub fn range_lock(file: &File, kind: RangeLock, start: i64, length: i64) -> io::Result<()> {
    set_lock(file, libc::F_SETLKW, range(kind, start, length))
}

/// fcntl(F_OFD_SETLKW): the same of a lock that belongs to the open file, not to the process.
pub fn ofd_lock(file: &File, kind: RangeLock, start: i64, length: i64) -> io::Result<()> {
    set_lock(file, libc::F_OFD_SETLKW, range(kind, start, length))
}

fn set_lock(file: &File, command: libc::c_int, lock: libc::flock) -> io::Result<()> {
    // SAFETY: the call reads one `flock` structure that outlives it.
    match unsafe { libc::fcntl(file.as_raw_fd(), command, &lock) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// The call that takes a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockKind {
    /// `flock`.
    Flock,
    /// `fcntl`, for the process.
    Range,
    /// `fcntl`, for the open file.
    OpenFile,
}

impl LockKind {
    /// All kinds.
    pub const ALL: [LockKind; 3] = [LockKind::Flock, LockKind::Range, LockKind::OpenFile];

    /// Takes an exclusive lock on the whole file, and returns false if another holder has one.
    pub fn try_exclusive(self, file: &File) -> io::Result<bool> {
        let whole = range(RangeLock::Write, 0, 0);
        is_granted(match self {
            LockKind::Flock => flock(file, FlockOperation::NonBlockingLockExclusive).map_err(Into::into),
            LockKind::Range => set_lock(file, libc::F_SETLK, whole),
            LockKind::OpenFile => set_lock(file, libc::F_OFD_SETLK, whole),
        })
    }

    /// Takes, converts or releases a lock on the whole file. It waits for other holders.
    pub fn set(self, file: &File, mode: RangeLock) -> io::Result<()> {
        let operation = match mode {
            RangeLock::Read => FlockOperation::LockShared,
            RangeLock::Write => FlockOperation::LockExclusive,
            RangeLock::Unlock => FlockOperation::Unlock,
        };
        match self {
            LockKind::Flock => Ok(flock(file, operation)?),
            LockKind::Range => range_lock(file, mode, 0, 0),
            LockKind::OpenFile => ofd_lock(file, mode, 0, 0),
        }
    }
}

/// fcntl(F_GETLK): who would be in the way of this lock, if anybody: its process id.
pub fn range_lock_holder(file: &File, kind: RangeLock, start: i64, length: i64) -> io::Result<Option<i32>> {
    let mut lock = range(kind, start, length);
    // SAFETY: the call reads and writes one `flock` structure that outlives it.
    match unsafe { libc::fcntl(file.as_raw_fd(), libc::F_GETLK, &mut lock) } {
        0 if i32::from(lock.l_type) == libc::F_UNLCK => Ok(None),
        0 => Ok(Some(lock.l_pid)),
        _ => Err(io::Error::last_os_error()),
    }
}

/// What a file is found by without its name: NFS servers give it to their clients.
#[derive(Debug, Clone)]
pub struct Handle {
    /// A `file_handle`: its length and kind, then the bytes that only the filesystem understands. Of `u32`, as it is to be aligned.
    record: [u32; Handle::WORDS],
}

impl Handle {
    const HEAD: usize = size_of::<libc::file_handle>() / 4;
    const WORDS: usize = Handle::HEAD + libc::MAX_HANDLE_SZ as usize / 4;

    /// That of a file.
    ///
    /// # Errors
    /// Among others EOPNOTSUPP, if the filesystem has none.
    pub fn of(path: &std::path::Path) -> io::Result<Handle> {
        let path = std::ffi::CString::new(path.as_os_str().as_encoded_bytes())?;
        let mut handle = Handle { record: [0; Handle::WORDS] };
        handle.record[0] = libc::MAX_HANDLE_SZ as u32;
        let mut mount = 0;
        // SAFETY: the record has room for as many bytes behind its head as it says.
        let done = unsafe {
            libc::name_to_handle_at(
                libc::AT_FDCWD,
                path.as_ptr(),
                handle.record.as_mut_ptr().cast(),
                &mut mount,
                0,
            )
        };
        if done == 0 { Ok(handle) } else { Err(io::Error::last_os_error()) }
    }

    /// Opens it for reading; `mount`: anything on that filesystem.
    ///
    /// # Errors
    /// ESTALE if there is no such file any more.
    pub fn open(&self, mount: &File) -> io::Result<File> {
        let mut record = self.record;
        // SAFETY: the record is one that the kernel has filled.
        let opened = unsafe {
            libc::open_by_handle_at(
                mount.as_raw_fd(),
                record.as_mut_ptr().cast(),
                libc::O_RDONLY | libc::O_CLOEXEC,
            )
        };
        if opened < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: it was opened just now, and nobody else has it.
        Ok(unsafe { File::from_raw_fd(opened) })
    }
}

/// Gives this thread a table of files of its own, empty but for the standard ones. Whatever another thread starts closes the files that it
/// has inherited first, and waits until what was written to them is with the bricks: it must not be what they wait for.
///
/// # Errors
/// If the kernel is older than 5.9.
pub fn own_files() -> io::Result<()> {
    // SAFETY: the table is copied before anything in it is closed, so descriptors of other threads stay what they are; this thread has opened
    // none yet.
    match unsafe { libc::close_range(3, libc::c_uint::MAX, libc::CLOSE_RANGE_UNSHARE as libc::c_int) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Gives this thread a working directory and a root of its own. The threads that it starts later share them.
pub fn own_working_directory() -> io::Result<()> {
    // SAFETY: the call takes no pointers, and this flag leaves the descriptors as they are.
    match unsafe { libc::unshare(libc::CLONE_FS) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Makes `root` the root directory of this thread alone.
///
/// # Errors
/// The caller is not root, or `root` is no directory.
pub fn own_root(root: &std::path::Path) -> io::Result<()> {
    own_working_directory()?;
    std::os::unix::fs::chroot(root).and_then(|()| std::env::set_current_dir("/"))
}

/// Takes a write lease. Until the file is closed, another process's `open` blocks or fails with `EWOULDBLOCK`.
///
/// # Errors
/// The file is another user's, or is open elsewhere.
pub fn write_lease(file: &File) -> io::Result<()> {
    /// The C library defines it only for GNU programs.
    const F_SETSIG: libc::c_int = 10;
    // The kernel announces each such `open` by a signal. SIGIO would end this process, and SIGURG is ignored.
    for (command, argument) in [(F_SETSIG, libc::SIGURG), (libc::F_SETLEASE, libc::F_WRLCK)] {
        // SAFETY: both commands take a number.
        if unsafe { libc::fcntl(file.as_raw_fd(), command, argument) } != 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

/// Writes a file as `fs::write` does, and hears what its close says.
///
/// # Errors
/// What the operating system says, at the close as well.
pub fn write_and_close(path: &std::path::Path, bytes: &[u8]) -> io::Result<()> {
    use std::io::Write;
    let mut file = std::fs::File::create(path)?;
    file.write_all(bytes)?;
    close(file)
}

/// Closes a file, and returns the error that dropping it would discard.
pub fn close(file: File) -> io::Result<()> {
    // Safety: the descriptor was given up to us, and nobody else has it.
    match unsafe { libc::close(file.into_raw_fd()) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// A connection to the kernel's settings of the network that the calling thread is in.
pub fn route_socket() -> io::Result<File> {
    // SAFETY: the call takes no pointers.
    let made =
        unsafe { libc::socket(libc::AF_NETLINK, libc::SOCK_RAW | libc::SOCK_CLOEXEC, libc::NETLINK_ROUTE) };
    if made < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: it has just been opened, and nobody else knows of it.
    Ok(unsafe { File::from_raw_fd(made) })
}

/// Creates a tap device in the network that the calling thread is in. It ends with the descriptor, which does not block.
pub fn tap_device(name: &str) -> io::Result<File> {
    let file = File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun")?;
    let flags = (libc::IFF_TAP | libc::IFF_NO_PI) as u16;
    // `struct ifreq`: the name, then the flags at the start of a union.
    let mut request = [0u8; size_of::<libc::ifreq>()];
    request[..libc::IFNAMSIZ - 1].iter_mut().zip(name.bytes()).for_each(|(to, byte)| *to = byte);
    request[libc::IFNAMSIZ..][..2].copy_from_slice(&flags.to_ne_bytes());
    // SAFETY: the descriptor is open, and the kernel reads and writes at most one `ifreq` at this address.
    match unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) } {
        0 => Ok(file),
        _ => Err(io::Error::last_os_error()),
    }
}
