//! The system calls of changes and queries, each relative to an open descriptor.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;

use rustix::fs::{self, AtFlags, Dir, FileType, Mode, OFlags, RenameFlags, Timespec, Timestamps};
use rustix::io::Result;
use rustix::process::Uid;
use rustix::thread::set_thread_res_uid;

use super::judge::{Answer, Attributes, Query};
use super::model::{Change, Id, SECOND, target};
use crate::run::NOBODY;

/// More bytes than any file has.
const WHOLE: usize = 16 << 10;

pub fn open(at: &OwnedFd, path: &str, flags: OFlags) -> Result<OwnedFd> {
    fs::openat(at, path, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::from(0o644))
}

/// Makes the change with this number.
pub fn change(at: &OwnedFd, change: &Change, number: Id) -> Result<()> {
    match change {
        Change::Create(path) => open(at, path, OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY).map(drop),
        Change::Mkdir(path) => fs::mkdirat(at, path, Mode::from(0o755)),
        Change::Symlink(path) => fs::symlinkat(target(number), at, path),
        Change::Link(from, to) => fs::linkat(at, from, at, to, AtFlags::empty()),
        Change::Unlink(path) => fs::unlinkat(at, path, AtFlags::empty()),
        Change::Rmdir(path) => fs::unlinkat(at, path, AtFlags::REMOVEDIR),
        Change::Rename(from, to) => fs::renameat(at, from, at, to),
        Change::Exchange(from, to) => fs::renameat_with(at, from, at, to, RenameFlags::EXCHANGE),
        Change::Chmod(path, mode) => fs::chmodat(at, path, Mode::from(*mode), AtFlags::empty()),
        Change::Chown(path, uid) => {
            fs::chownat(at, path, Some(Uid::from_raw(*uid)), None, AtFlags::SYMLINK_NOFOLLOW)
        }
        Change::Touch(path, seconds) => {
            let time = Timespec { tv_sec: *seconds, tv_nsec: 0 };
            fs::utimensat(
                at,
                path,
                &Timestamps { last_access: time, last_modification: time },
                AtFlags::SYMLINK_NOFOLLOW,
            )
        }
        Change::Truncate(path, size) => fs::ftruncate(open(at, path, OFlags::WRONLY)?, *size),
        Change::Append(path) => {
            rustix::io::write(open(at, path, OFlags::WRONLY | OFlags::APPEND)?, b"x").map(drop)
        }
    }
}

/// Runs a query. An empty path stands for the descriptor itself.
pub fn query(at: &OwnedFd, path: &str, query: Query) -> Result<Answer> {
    let flags = AtFlags::SYMLINK_NOFOLLOW;
    match query {
        Query::Stat => {
            let stat = fs::statx(at, path, flags | AtFlags::EMPTY_PATH, fs::StatxFlags::BASIC_STATS)?;
            let nanos =
                |time: fs::StatxTimestamp| i128::from(time.tv_sec) * SECOND + i128::from(time.tv_nsec);
            Ok(Answer::Attributes(Attributes {
                ino: stat.stx_ino,
                kind: FileType::from_raw_mode(stat.stx_mode.into()),
                mode: u32::from(stat.stx_mode) & 0o7777,
                uid: stat.stx_uid,
                nlink: stat.stx_nlink.into(),
                size: stat.stx_size,
                mtime: nanos(stat.stx_mtime),
                ctime: nanos(stat.stx_ctime),
            }))
        }
        Query::ReadLink => Ok(Answer::Target(fs::readlinkat(at, path, [])?.to_string_lossy().into_owned())),
        Query::Access => {
            let user = Uid::from_raw(NOBODY);
            set_thread_res_uid(user, user, Uid::ROOT)?;
            let result = fs::accessat(at, path, fs::Access::READ_OK, flags);
            set_thread_res_uid(Uid::ROOT, Uid::ROOT, Uid::ROOT)?;
            result.map(|()| Answer::Allowed)
        }
        Query::List => {
            let mut entries = BTreeMap::new();
            for entry in Dir::new(open(at, if path.is_empty() { "." } else { path }, OFlags::DIRECTORY)?)? {
                let entry = entry?;
                entries.insert(entry.file_name().to_string_lossy().into_owned(), entry.ino());
            }
            entries.retain(|name, _| !name.starts_with('.'));
            Ok(Answer::Entries(entries))
        }
        Query::Read => {
            let opened = (!path.is_empty()).then(|| open(at, path, OFlags::RDONLY)).transpose()?;
            let read = || rustix::io::pread(opened.as_ref().unwrap_or(at), &mut [0; WHOLE], 0);
            Ok(Answer::Length(rustix::io::retry_on_intr(read)? as u64))
        }
    }
}
