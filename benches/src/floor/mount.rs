//! A mount whose root is one file. It passes each read and write to a brick.

use std::ffi::CString;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::Mutex;
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, anyhow};
use brickyard_tests::kernel;
use fuser::{
    Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, INodeNo, LockOwner, OpenFlags,
    ReplyAttr, ReplyData, ReplyOpen, ReplyWrite, Request, Session, SessionACL, WriteFlags,
};
use rustix::mount::{MountFlags, UnmountFlags};

use super::link::{Header, Link};
use super::{FILE_BYTES, brick};
use crate::data::MIB;

/// Mounts the file in `dir`, with two bricks, while `work` runs. `work` gets the file's path.
pub fn with<T>(dir: &Path, work: impl FnOnce(&Path) -> Result<T>) -> Result<T> {
    let path = dir.join("file");
    File::create(&path)?;
    let (mounted, is_mounted) = channel();
    std::thread::scope(|scope| {
        let server = scope.spawn(|| serve(dir, &path, mounted));
        let done = is_mounted.recv().ok().map(|()| {
            let done = work(&path);
            rustix::mount::unmount(&path, UnmountFlags::DETACH)?;
            done
        });
        server.join().map_err(|_| anyhow!("the mount panicked"))??;
        done.context("it did not mount")?
    })
}

fn serve(dir: &Path, path: &Path, mounted: Sender<()>) -> Result<()> {
    // A killed process then closes `/dev/fuse` without waiting for the close of the mounted file.
    kernel::own_files()?;
    let head_data = brick::create_data(&dir.join("head"))?;
    let replica_data = brick::create_data(&dir.join("replica"))?;
    let [to_head, from_mount] = Link::pair()?;
    let [to_replica, from_head] = Link::pair()?;
    let device = File::options().read(true).write(true).open("/dev/fuse").context("/dev/fuse")?;
    let options = CString::new(format!("fd={},rootmode=100000,user_id=0,group_id=0", device.as_raw_fd()))?;
    rustix::mount::mount("floor", path, "fuse", MountFlags::empty(), options.as_c_str())?;
    std::thread::scope(|scope| {
        let bricks = [
            scope.spawn(|| brick::serve(from_mount, Some(to_replica), &head_data)),
            scope.spawn(|| brick::serve(from_head, None, &replica_data)),
        ];
        let relay = Relay(Mutex::new((to_head, vec![0; MIB as usize])));
        let session = Session::from_fd(relay, device.into(), SessionACL::Owner, Config::default())?;
        mounted.send(())?;
        session.run()?;
        bricks.into_iter().try_for_each(|brick| brick.join().map_err(|_| anyhow!("a brick panicked"))?)
    })
}

/// The link to the first brick, and a buffer.
struct Relay(Mutex<(Link, Vec<u8>)>);

impl Relay {
    /// Sends a request, and passes the payload of its reply on.
    fn call(&self, request: Header, data: &[u8], reply: impl FnOnce(Result<&[u8]>)) {
        let Ok(mut state) = self.0.lock() else { return reply(Err(anyhow!("an earlier request panicked"))) };
        let (link, buffer) = &mut *state;
        let mut exchange = || {
            buffer[..data.len()].copy_from_slice(data);
            link.send(request, &mut buffer[..data.len()])?;
            link.receive(buffer)?.context("the brick has ended")
        };
        reply(exchange().map(|answer| &buffer[..answer.payload as usize]));
    }
}

impl Filesystem for Relay {
    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let attributes = FileAttr {
            ino,
            size: FILE_BYTES,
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
        reply.attr(&Duration::ZERO, &attributes);
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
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
        self.call(Header { offset, wanted: size.into(), payload: 0 }, &[], |answer| match answer {
            Ok(data) => reply.data(data),
            Err(_) => reply.error(Errno::EIO),
        });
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
        self.call(Header { offset, ..Header::default() }, data, |answer| match answer {
            Ok(_) => reply.written(data.len() as u32),
            Err(_) => reply.error(Errno::EIO),
        });
    }
}
