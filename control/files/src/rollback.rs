//! Rollbacks of the namespace, as the programs that work through a mount notice them.
//!
//! The mount counts the rollbacks, and no rollback lowers that count. The master notes the count on the control directory
//! when it has rebuilt the files there. A rollback takes that note back with everything else, so the two differ until the
//! next rebuild, whichever programs were running.
//!
//! 1. A rebuild is pending exactly while the count exceeds the note (`rebuild_is_pending_until_the_count_is_noted`).
//! 2. A file whose data reads as zeros counts as lost (`file_of_zeros_has_lost_its_data`). So does one that fails with `EIO`.

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;

use rustix::fs::{OFlags, XattrFlags};
use rustix::io::Errno;

use crate::{At, Error, Result, disk, refuse, shown};

/// The virtual extended attribute in which a mount shows the count.
pub const COUNT: &str = "user.brickyard.rollbacks";
/// The ordinary extended attribute of the control directory with the count at the last rebuild.
const REBUILT: &str = "user.rollbacks.rebuilt";
/// The inode numbers that the namespace skips when it adopts the map of the bricks.
const INODES_PER_ROLLBACK: u64 = 1 << 44;
/// The steps in which a file is probed for lost data, from its first byte to its last.
const PROBE_STEPS: u64 = 16;

/// The rollbacks that concern one control directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rollbacks {
    /// The mount's count. `None` on another filesystem, and on a mount of a release before 0.4.0.
    pub count: Option<u64>,
    /// The count at the last rebuild. `None` before the first master.
    pub rebuilt: Option<u64>,
}

fn read_number(path: &Path, name: &str) -> Result<Option<u64>> {
    let mut value = [0; 20];
    match rustix::fs::getxattr(path, name, &mut value[..]) {
        Ok(length) => String::from_utf8_lossy(&value[..length])
            .parse()
            .map(Some)
            .map_err(|_| Error::Format { path: shown(path), reason: format!("its {name} isn't a number") }),
        Err(Errno::NODATA | Errno::NOTSUP) => Ok(None),
        Err(error) => Err(error).at("read an attribute of", path),
    }
}

fn write_number(path: &Path, name: &str, number: u64) -> Result<()> {
    let value = number.to_string();
    rustix::fs::setxattr(path, name, value.as_bytes(), XattrFlags::empty()).at("set an attribute of", path)
}

/// The count of the mount that `path` is on. The kernel first checks the permissions of `path`, which can cost a request
/// to the namespace.
pub fn count(path: &Path) -> Result<Option<u64>> {
    read_number(path, COUNT)
}

/// The rollbacks before the last run of a master of a release before 0.4.0. Such a master notes nothing, but it keeps
/// replacing one file.
fn seen_by_old_master(root: &Path) -> Result<Option<u64>> {
    let path = root.join("master/active");
    let entry = disk::optional(path.symlink_metadata().at("stat", &path))?;
    Ok(entry.map(|entry| entry.ino() / INODES_PER_ROLLBACK))
}

impl Rollbacks {
    /// Reads both numbers for the control directory `root`.
    pub fn read(root: &Path) -> Result<Rollbacks> {
        let count = count(root)?;
        let rebuilt = match read_number(root, REBUILT)? {
            None if count > Some(0) => seen_by_old_master(root)?,
            noted => noted,
        };
        Ok(Rollbacks { count, rebuilt })
    }

    /// Whether the files are from before a rollback, so that no program may act on them.
    pub fn is_pending(self) -> bool {
        self.rebuilt.is_some() && self.count > self.rebuilt
    }

    /// The highest count that either number shows.
    pub fn latest(self) -> u64 {
        self.count.max(self.rebuilt).unwrap_or(0)
    }
}

/// Whether the control directory `root` awaits its rebuild.
pub fn is_pending(root: &Path) -> Result<bool> {
    Ok(count(root)? > Some(0) && Rollbacks::read(root)?.is_pending())
}

/// Fails with [`Error::Refused`] while the control directory `root` awaits its rebuild.
pub fn check_rebuilt(root: &Path) -> Result<()> {
    if !is_pending(root)? {
        return Ok(());
    }
    refuse(format!(
        "the namespace was rolled back, and no master has rebuilt {} yet: start a master, or see its log",
        shown(root).display()
    ))
}

/// Notes durably that the control directory `root` is up to date with this count. For the holder of the master's lock.
pub fn note_rebuilt(root: &Path, count: u64) -> Result<()> {
    write_number(root, REBUILT, count)?;
    disk::Disk::default().sync_dir(root)
}

/// Whether a rollback has brought back a file without its data. For files whose first byte is never zero. A missing
/// file, an empty one and an entry of another type have lost nothing.
pub fn has_lost_data(path: &Path) -> Result<bool> {
    let entry = disk::optional(path.symlink_metadata().at("stat", path))?;
    let Some(last) = entry.filter(|entry| entry.is_file()).and_then(|entry| entry.len().checked_sub(1))
    else {
        return Ok(false);
    };
    let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY;
    let opened = File::options().read(true).custom_flags(flags.bits().cast_signed()).open(path);
    let Some(file) = disk::optional(opened.at("open", path))? else { return Ok(false) };
    for offset in (0..PROBE_STEPS).map(|step| last / PROBE_STEPS * step).chain([last]) {
        let mut byte = [1];
        match file.read_at(&mut byte, offset).at("read", path) {
            Err(error) if error.is_unreadable() => return Ok(true),
            Err(error) => return Err(error),
            Ok(_) if offset == 0 && byte == [0] => return Ok(true),
            Ok(_) => {}
        }
    }
    Ok(false)
}

/// Gives a directory on a local filesystem a count. For tests.
#[doc(hidden)]
pub fn simulate(dir: &Path, count: u64) -> Result<()> {
    write_number(dir, COUNT, count)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn rebuild_is_pending_until_the_count_is_noted() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        simulate(root, 1).unwrap();
        assert!(!is_pending(root).unwrap(), "no master has run");
        std::fs::create_dir_all(root.join("master/active")).unwrap();
        assert!(is_pending(root).unwrap(), "a master of an earlier release has run before the rollback");
        note_rebuilt(root, 1).unwrap();
        check_rebuilt(root).unwrap();
        simulate(root, 3).unwrap();
        assert!(check_rebuilt(root).unwrap_err().to_string().contains("start a master"));
        note_rebuilt(root, 3).unwrap();
        check_rebuilt(root).unwrap();
    }

    #[test]
    fn file_of_zeros_has_lost_its_data() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        assert!(!has_lost_data(&path).unwrap() && !has_lost_data(dir.path()).unwrap());
        for (content, is_lost) in [(&b""[..], false), (b"a\0\0", false), (b"\0", true), (&[0; 5000], true)] {
            std::fs::write(&path, content).unwrap();
            assert_eq!(has_lost_data(&path).unwrap(), is_lost, "{content:?}");
        }
    }
}
