//! Small public messages between daemons. A message is the target of a symbolic link, or a file if it is too long for that.
//!
//! A link is one change on a mount. A file takes about five, and its reader recalls the writer's lease.
//!
//! 1. A message is complete before its name appears, in either form (`a_message_of_any_length_is_read_back`).
//! 2. A reader never finds a message missing while it is replaced (`a_message_is_never_missing_while_it_is_replaced`).

use std::io::ErrorKind;
use std::path::Path;

use crate::disk::{self, Disk, UNFINISHED};
use crate::{At, Error, Result};

/// The longest target of a symbolic link. Some filesystems allow less.
const TARGET_MAX: usize = 4095;
/// The largest message.
const FILE_MAX: u64 = 256 << 20;
/// How often a reader starts over because the message was replaced under it.
const READS_MAX: u32 = 100;

/// Whether the link was made. False if a link cannot hold the bytes.
fn try_link(disk: &Disk, path: &Path, bytes: &[u8]) -> Result<bool> {
    if bytes.is_empty() || bytes.len() > TARGET_MAX || bytes.contains(&0) {
        return Ok(false);
    }
    match disk.symlink(bytes, path) {
        Err(Error::Io { why, .. }) if why.kind() == ErrorKind::InvalidFilename => Ok(false),
        other => other.map(|()| true),
    }
}

/// Publishes a message under an unused name. The name is durable after the next [`Disk::sync_dir`].
pub fn post(disk: &Disk, dir: &Path, name: &str, bytes: &[u8]) -> Result<()> {
    if try_link(disk, &dir.join(name), bytes)? { Ok(()) } else { disk.publish(dir, name, bytes, 0o644) }
}

/// The same for a name that may have an earlier message.
pub fn replace(disk: &Disk, dir: &Path, name: &str, bytes: &[u8]) -> Result<()> {
    let temporary = dir.join(format!("{UNFINISHED}{name}.{}", disk::unique()));
    if try_link(disk, &temporary, bytes)? {
        disk.rename(&temporary, &dir.join(name))
    } else {
        disk.publish(dir, name, bytes, 0o644)
    }
}

/// Reads a message that is never replaced. `None` if it is missing.
pub fn read(path: &Path) -> Result<Option<Vec<u8>>> {
    // The standard library begins with a small buffer, and each longer try would be another request to the namespace.
    let read = match rustix::fs::readlink(path, Vec::<u8>::with_capacity(TARGET_MAX + 1)) {
        Err(rustix::io::Errno::INVAL) => disk::read_bounded(path, FILE_MAX).map(|found| found.bytes),
        other => other.map(std::ffi::CString::into_bytes).at("read", path),
    };
    match read {
        Err(Error::Io { why, .. }) if why.kind() == ErrorKind::StaleNetworkFileHandle => Ok(None),
        other => disk::optional(other),
    }
}

/// Reads a message that its writer may replace at any time. `None` if there is none.
pub fn read_latest(dir: &Path, name: &str) -> Result<Option<Vec<u8>>> {
    let path = dir.join(name);
    for _ in 0..READS_MAX {
        match read(&path) {
            // On a mount, a link that is replaced between its lookup and its reading seems to be missing.
            Ok(None)
                if disk::optional(disk::names(dir))?.is_some_and(|all| all.iter().any(|own| own == name)) => {
            }
            // A link has just replaced a file.
            Err(Error::Format { .. }) if !path.is_dir() => {}
            other => return other,
        }
    }
    Err(ErrorKind::ResourceBusy).at("read", &path)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_message_of_any_length_is_read_back() {
        let (dir, disk) = (tempfile::tempdir().unwrap(), Disk::default());
        for length in [0, 1, TARGET_MAX, TARGET_MAX + 1, 100] {
            let (name, bytes) = (length.to_string(), vec![b'x'; length]);
            post(&disk, dir.path(), &name, &bytes).unwrap();
            assert_eq!(read(&dir.path().join(name)).unwrap().as_ref(), Some(&bytes));
            replace(&disk, dir.path(), "latest", &bytes).unwrap();
            assert_eq!(read_latest(dir.path(), "latest").unwrap(), Some(bytes));
        }
        assert!(dir.path().join("latest").is_symlink());
        assert_eq!(read_latest(dir.path(), "other").unwrap(), None);
    }

    #[test]
    fn a_message_is_never_missing_while_it_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let write = |length| replace(&Disk::default(), dir.path(), "latest", &vec![b'x'; length]).unwrap();
        write(1);
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| (0..20).for_each(|round| write(1 + round % 2 * TARGET_MAX)));
            while !writer.is_finished() {
                assert!(read_latest(dir.path(), "latest").unwrap().is_some());
            }
        });
    }
}
