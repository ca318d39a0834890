//! The extended attributes through which a Brickyard mount exposes locks and guards (`docs/user/locks.md`).

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use files::disk::is_on_fuse;
use rustix::fs::{XattrFlags, fgetxattr, fremovexattr, fsetxattr};
use rustix::io::{Errno, Result};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

const LOCKS: &str = "user.brickyard.lock";
const TOKEN: &str = "user.brickyard.lock.token";
const BREAK: &str = "user.brickyard.lock.break";
const GUARD: &str = "user.brickyard.lock.guard";
const WAIT: &str = "user.brickyard.lock.guard.wait";
/// An ordinary attribute. It lives in the namespace, so a heartbeat does not depend on any brick.
const HEARTBEAT: &str = "user.ha.heartbeat";
/// The lock generations that the namespace skips for each step of the count of rollbacks.
const GENERATIONS_PER_ROLLBACK: u64 = 1 << 44;
/// The kernel's limit for a value.
const VALUE_MAX: usize = 64 << 10;

/// Which processes a guard covers beside the caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// No other process.
    Process,
    /// All descendants of the caller.
    Descendants,
    /// All processes of the caller's cgroup.
    Cgroup,
}

impl Reach {
    fn value(self) -> &'static [u8] {
        match self {
            Reach::Process => b"process",
            Reach::Descendants => b"descendants",
            Reach::Cgroup => b"cgroup",
        }
    }
}

/// One `flock` on a file.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(crate) struct Holder {
    pub generation: u64,
    kind: String,
    #[serde(default)]
    pub host: String,
    pub pid: u32,
}

/// What a holder writes to show that it is alive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Heartbeat {
    /// The lock that it is for.
    pub generation: u64,
    /// Others may break the lock when `count` has not changed for this long.
    pub timeout_ms: u64,
    pub count: u64,
}

/// `None` if the file or its filesystem has no such attribute.
fn get(file: &File, name: &str) -> Result<Option<Vec<u8>>> {
    let mut value = vec![0; VALUE_MAX];
    match fgetxattr(file, name, &mut value[..]) {
        Ok(len) => Ok(Some(value[..len].to_vec())),
        Err(Errno::NODATA | Errno::OPNOTSUPP) => Ok(None),
        Err(error) => Err(error),
    }
}

fn get_json<T: DeserializeOwned>(file: &File, name: &str) -> Result<Option<T>> {
    Ok(get(file, name)?.and_then(|value| serde_json::from_slice(&value).ok()))
}

/// The holders of `flock` locks on the file. `None` if the filesystem is not Brickyard.
pub(crate) fn holders(file: &File) -> Result<Option<Vec<Holder>>> {
    let lines = |value: Vec<u8>| {
        let locks = value.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice(line).ok());
        locks.filter(|holder: &Holder| holder.kind == "flock").collect()
    };
    Ok(get(file, LOCKS)?.map(lines))
}

/// The generation of this process's lock.
pub(crate) fn generation(file: &File) -> Result<u64> {
    get_json(file, TOKEN)?.ok_or(Errno::NOLCK)
}

/// Whether a lock was granted before the last rollback of the namespace. The namespace may have forgotten such a lock, or
/// its release.
pub(crate) fn predates_rollback(file: &File, generation: u64) -> Result<bool> {
    let count: Option<u64> = get_json(file, files::rollback::COUNT)?;
    Ok(count.is_some_and(|count| generation / GENERATIONS_PER_ROLLBACK < count))
}

/// Breaks a lock, and returns when its holder is fenced. It is no error if the lock has ended already.
pub(crate) fn break_lock(file: &File, generation: u64) -> Result<()> {
    match fsetxattr(file, BREAK, generation.to_string().as_bytes(), XattrFlags::empty()) {
        Err(Errno::NODATA) => Ok(()),
        other => other,
    }
}

/// Guards this process with its lock on the file. `false` if locks cannot be lost on this filesystem.
pub(crate) fn set_guard(file: &File, reach: Reach) -> Result<bool> {
    if !is_on_fuse(file)? || holders(file)?.is_none() {
        return Ok(false);
    }
    match fsetxattr(file, GUARD, reach.value(), XattrFlags::empty()) {
        Err(Errno::OPNOTSUPP) => Ok(false),
        other => other.map(|()| true),
    }
}

/// Guards this process with the lock that its parent holds on `path`.
pub fn join_guard(path: &Path, reach: Reach) -> Result<()> {
    rustix::fs::setxattr(path, GUARD, reach.value(), XattrFlags::empty())
}

/// For how long the guard's lock is guaranteed. `None` without a guard; `EIO` once it has ended.
pub(crate) fn guaranteed_for(file: &File) -> Result<Option<Duration>> {
    Ok(get_json(file, GUARD)?.map(Duration::from_millis))
}

/// Blocks until the guard has ended (`EIO`) or the mount has, and returns that error.
pub(crate) fn wait_for_loss(file: &File) -> Errno {
    loop {
        match get(file, WAIT) {
            Err(Errno::INTR) => {}
            Err(error) => return error,
            Ok(_) => return Errno::IO,
        }
    }
}

/// Lets this process change the filesystem again after its guards have ended. `file` is any file on the mount.
pub(crate) fn lift_guards(file: &File) -> Result<()> {
    match is_on_fuse(file)?.then(|| fremovexattr(file, GUARD)) {
        None | Some(Err(Errno::NODATA | Errno::OPNOTSUPP)) => Ok(()),
        Some(result) => result,
    }
}

pub(crate) fn heartbeat(file: &File) -> Result<Option<Heartbeat>> {
    get_json(file, HEARTBEAT)
}

pub(crate) fn set_heartbeat(file: &File, heartbeat: Heartbeat) -> Result<()> {
    let value = serde_json::to_vec(&heartbeat).map_err(|_| Errno::INVAL)?;
    fsetxattr(file, HEARTBEAT, &value, XattrFlags::empty())
}
