//! A model hard disk: ext4, on a loop device, on a file that a thread serves from memory through FUSE.
//!
//! The disk serves one request at a time, in the order of arrival. It has no cache, so a flush takes no time.
//!
//! 1. The FUSE mount is detached as soon as the loop device has opened it, and the loop device clears itself. Unmounting
//!    the ext4 therefore frees everything (`model_hardware::a_hung_disk_is_freed_when_dropped`).
//! 2. The FUSE connection ends when this process is killed, whatever its other threads wait for
//!    (`model_hardware::a_hung_disk_is_freed_when_its_process_is_killed`).

use std::fs::File;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::channel;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context, Result};
use fuser::{
    Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, INodeNo, LockOwner, OpenFlags,
    ReplyAttr, ReplyData, ReplyEmpty, ReplyOpen, ReplyWrite, Request, Session, SessionACL, WriteFlags,
};
use rustix::fs::{FallocateFlags, MemfdFlags, memfd_create};
use rustix::mount::MountFlags;

use crate::cluster::unmount_below;
use crate::kernel;
use crate::run::{Run, need};

/// A request needs a seek if it begins further than this from the end of the previous one.
const SEEK_BEYOND_BYTES: u64 = 256 << 10;
/// The disk counts this much of a pause between two requests as work on the second. That hides the model's own overhead.
const MAX_PAUSE_CREDITED: Duration = Duration::from_millis(1);
/// The attributes never change. Any `losetup` on this machine reads them, and must not wait for a disk that hangs.
const ATTRIBUTES_VALID_FOR: Duration = Duration::from_secs(365 * 24 * 3600);

/// How fast a disk is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Speed {
    /// The time of one seek.
    pub seek: Duration,
    /// The rate of a transfer.
    pub bytes_per_second: u64,
}

impl Speed {
    /// The speed of a new model disk.
    pub const HARD_DISK: Speed = Speed { seek: Duration::from_millis(8), bytes_per_second: 150_000_000 };
    /// No delay, for the preparation of a test.
    pub const UNLIMITED: Speed = Speed { seek: Duration::ZERO, bytes_per_second: u64::MAX };
}

/// The requests that have arrived at a disk, including one that hangs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskCounts {
    /// Read requests.
    pub reads: u64,
    /// Write requests.
    pub writes: u64,
    /// Flushes.
    pub flushes: u64,
    /// Reads and writes that needed a seek.
    pub seeks: u64,
    /// The bytes of all reads.
    pub bytes_read: u64,
    /// The bytes of all writes.
    pub bytes_written: u64,
}

/// A mounted model disk. Dropping it ends a hang and unmounts it. Its data is freed when its last file is closed.
#[derive(Debug)]
pub struct ModelDisk {
    dir: PathBuf,
    drive: Arc<Drive>,
}

impl ModelDisk {
    /// Mounts an empty disk on `dir`, which it creates. It needs root.
    pub fn mount(dir: &Path, mib: u64) -> Result<ModelDisk> {
        need(&[("mkfs.ext4", "e2fsprogs")])?;
        std::fs::create_dir_all(dir)?;
        let disk = ModelDisk { dir: dir.to_owned(), drive: Arc::new(Drive::new()) };
        let image = dir.with_extension("disk");
        File::create_new(&image).with_context(|| format!("cannot create {}", image.display()))?;
        let mounted = serve(&image, mib << 20, disk.drive.clone()).and_then(|()| mount_new_ext4(&image, dir));
        unmount_below(&image);
        mounted.with_context(|| format!("cannot mount a model disk on {}", dir.display()))?;
        std::fs::remove_file(&image)?;
        disk.set_speed(Speed::HARD_DISK);
        Ok(disk)
    }

    /// The directory on which it is mounted.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Sets the speed of all further requests.
    pub fn set_speed(&self, speed: Speed) {
        self.drive.state().speed = speed;
    }

    /// Completes no further request until [`ModelDisk::resume`]. A process that waits for one cannot be killed.
    pub fn hang(&self) {
        self.drive.state().hangs = true;
    }

    /// Ends a hang. The waiting requests succeed.
    pub fn resume(&self) {
        self.drive.state().hangs = false;
        self.drive.resumed.notify_all();
    }

    /// Ends a hang and all delays, so that the processes on the disk can end.
    pub fn release(&self) {
        self.set_speed(Speed::UNLIMITED);
        self.resume();
    }

    /// The counts since the disk was created.
    pub fn counts(&self) -> DiskCounts {
        self.drive.state().counts
    }
}

impl Drop for ModelDisk {
    fn drop(&mut self) {
        self.release();
        unmount_below(&self.dir);
    }
}

/// Makes the model disk below a block device slow, or dead.
#[derive(Debug)]
pub struct Fault(Arc<Drive>);

impl Fault {
    /// Attaches an empty disk without delays to a free loop device, whose path it returns. It creates the file `image`.
    pub(crate) fn attach(image: &Path, mib: u64) -> Result<(String, Fault)> {
        let drive = Arc::new(Drive::new());
        File::create_new(image).with_context(|| format!("cannot create {}", image.display()))?;
        serve(image, mib << 20, drive.clone())?;
        let device = Run::new("losetup").args(["--find", "--show"]).arg(image).ok();
        unmount_below(image);
        Ok((device?.text(), Fault(drive)))
    }

    /// Sets the speed of all further requests.
    pub fn set_speed(&self, speed: Speed) {
        self.0.state().speed = speed;
    }

    /// Fails all further reads and writes.
    pub fn kill(&self) {
        self.0.state().is_dead = true;
    }
}

/// Unwritten blocks read as zeros, so neither `mkfs` nor the kernel needs to clear the journal and the inode tables.
fn mount_new_ext4(image: &Path, dir: &Path) -> Result<()> {
    let extended = "nodiscard,lazy_itable_init=1,lazy_journal_init=1";
    Run::new("mkfs.ext4").args(["-q", "-F", "-m", "0", "-b", "4096", "-E", extended]).arg(image).ok()?;
    let options = "loop,noatime,noinit_itable,errors=remount-ro";
    Run::new("mount").args(["-t", "ext4", "-o", options]).arg(image).arg(dir).ok().map(drop)
}

/// The timing and the counts of a disk.
#[derive(Debug)]
struct Drive {
    state: Mutex<State>,
    resumed: Condvar,
}

#[derive(Debug)]
struct State {
    speed: Speed,
    hangs: bool,
    is_dead: bool,
    counts: DiskCounts,
    /// The end of the previous read or write.
    position: u64,
    busy_until: Instant,
}

enum Operation {
    Read(Range<u64>),
    Write(Range<u64>),
    Flush,
}

impl Drive {
    fn new() -> Drive {
        let state = State {
            speed: Speed::UNLIMITED,
            hangs: false,
            is_dead: false,
            counts: DiskCounts::default(),
            position: 0,
            busy_until: Instant::now(),
        };
        Drive { state: Mutex::new(state), resumed: Condvar::new() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a request, and returns when the disk would have completed it.
    fn wait_for(&self, operation: Operation) -> std::io::Result<()> {
        let mut state = self.state();
        if state.is_dead {
            return Err(rustix::io::Errno::IO.into());
        }
        let takes = state.count(operation);
        state = self.resumed.wait_while(state, |state| state.hangs).unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        let earliest = now.checked_sub(MAX_PAUSE_CREDITED).unwrap_or(now);
        state.busy_until = state.busy_until.max(earliest) + takes;
        let left = state.busy_until.saturating_duration_since(now);
        drop(state);
        std::thread::sleep(left);
        Ok(())
    }
}

impl State {
    /// Returns the time that the request takes.
    fn count(&mut self, operation: Operation) -> Duration {
        let range = match operation {
            Operation::Read(range) => {
                self.counts.reads += 1;
                self.counts.bytes_read += range.end - range.start;
                range
            }
            Operation::Write(range) => {
                self.counts.writes += 1;
                self.counts.bytes_written += range.end - range.start;
                range
            }
            Operation::Flush => {
                self.counts.flushes += 1;
                return Duration::ZERO;
            }
        };
        let needs_seek = range.start.abs_diff(self.position) > SEEK_BEYOND_BYTES;
        self.counts.seeks += u64::from(needs_seek);
        self.position = range.end;
        let transfer_s = (range.end - range.start) as f64 / self.speed.bytes_per_second.max(1) as f64;
        Duration::from_secs_f64(transfer_s) + self.speed.seek * u32::from(needs_seek)
    }
}

/// Mounts the disk's content on the file `image`, and serves it in a thread until the kernel releases it.
fn serve(image: &Path, bytes: u64, drive: Arc<Drive>) -> Result<()> {
    let image = image.to_owned();
    let (sender, mounted) = channel::<Result<()>>();
    // The receiver waits for the one message, so sending cannot fail.
    std::thread::spawn(move || match Server::mount(&image, bytes, drive) {
        Ok(server) => {
            let _ = sender.send(Ok(()));
            if let Err(error) = server.session.run() {
                eprintln!("the model disk {} has failed: {error}", image.display());
            }
        }
        Err(error) => {
            let _ = sender.send(Err(error));
        }
    });
    mounted.recv().context("the disk's thread panicked")?
}

/// The descriptors of a disk. They are valid only in the thread that has opened them, and in the threads that it starts.
///
/// When the process is killed, only the closing of `/dev/fuse` frees a thread that waits for the disk. That descriptor must
/// therefore not be in such a thread's table of files.
struct Server {
    session: Session<Content>,
    /// The last thread to leave a mount namespace unmounts the ext4 before the kernel releases that thread's files. It would
    /// wait for its own `/dev/fuse`. This descriptor keeps the namespace until those files are released.
    _mount_namespace: File,
}

impl Server {
    fn mount(image: &Path, bytes: u64, drive: Arc<Drive>) -> Result<Server> {
        kernel::own_files()?;
        super::raise_priority();
        let mount_namespace = File::open("/proc/thread-self/ns/mnt")?;
        let memory = File::from(memfd_create("model-disk", MemfdFlags::CLOEXEC)?);
        memory.set_len(bytes)?;
        let device = File::options().read(true).write(true).open("/dev/fuse").context("/dev/fuse")?;
        // The root of this filesystem is a regular file.
        let options = format!("fd={},rootmode=100000,user_id=0,group_id=0", device.as_raw_fd());
        let options = std::ffi::CString::new(options)?;
        rustix::mount::mount("model-disk", image, "fuse", MountFlags::empty(), options.as_c_str())?;
        let content = Content { memory, bytes, drive };
        let session = Session::from_fd(content, device.into(), SessionACL::Owner, Config::default())?;
        Ok(Server { session, _mount_namespace: mount_namespace })
    }
}

/// The file below the loop device.
struct Content {
    /// A sparse file, so only written blocks take memory.
    memory: File,
    bytes: u64,
    drive: Arc<Drive>,
}

impl Content {
    /// Zeros take no memory.
    fn write_zeros(&self, offset: u64, length: u64) -> std::io::Result<()> {
        let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        Ok(rustix::fs::fallocate(&self.memory, punch, offset, length)?)
    }
}

impl Filesystem for Content {
    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let attributes = FileAttr {
            ino,
            size: self.bytes,
            blocks: 0,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: FileType::RegularFile,
            perm: 0o600,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: 4096,
            flags: 0,
        };
        reply.attr(&ATTRIBUTES_VALID_FOR, &attributes);
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        // The page cache would answer in place of the disk.
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let length = self.bytes.saturating_sub(offset).min(u64::from(size));
        let served = self.drive.wait_for(Operation::Read(offset..offset + length));
        let mut data = vec![0; length as usize];
        match served.and_then(|()| self.memory.read_exact_at(&mut data, offset)) {
            Ok(()) => reply.data(&data),
            Err(_) => reply.error(Errno::EIO),
        }
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let served = self.drive.wait_for(Operation::Write(offset..offset + data.len() as u64));
        let store = |()| match data.iter().all(|byte| *byte == 0) {
            true => self.write_zeros(offset, data.len() as u64),
            false => self.memory.write_all_at(data, offset),
        };
        match served.and_then(store) {
            Ok(()) => reply.written(data.len() as u32),
            Err(_) => reply.error(Errno::EIO),
        }
    }

    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        match self.drive.wait_for(Operation::Flush) {
            Ok(()) => reply.ok(),
            Err(_) => reply.error(Errno::EIO),
        }
    }

    /// The loop device writes zeros with this call.
    fn fallocate(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        length: u64,
        _: fuser::FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let served = self.drive.wait_for(Operation::Write(offset..offset + length));
        match served.and_then(|()| self.write_zeros(offset, length)) {
            Ok(()) => reply.ok(),
            Err(_) => reply.error(Errno::EIO),
        }
    }
}
