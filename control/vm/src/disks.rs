//! The disks of a VM: which of its files they are, and how one is cloned.
//!
//! | file | content |
//! |---|---|
//! | `disk` | the root disk |
//! | `disk-NAME` | a raw data disk |
//! | `uefi-vars` | the variables of the UEFI firmware |
//!
//! 1. No start shrinks a disk or replaces its content (`a_data_disk_grows_and_never_shrinks`).
//! 2. A clone has the bytes and the holes of its source (`a_clone_keeps_bytes_and_holes`).

use std::fmt;
use std::fs::File;
use std::io;
use std::str::FromStr;

use files::names::check_label;
use files::user_dir::UserDir;
use files::{At, Result, disk};
use plan::config::size::Size;
use rustix::fs::{OFlags, SeekFrom};
use rustix::io::{Errno, retry_on_intr};
use serde::{Deserialize, Serialize};

use crate::image::{DISK, UEFI_VARS};

/// The most data disks of a VM. Each takes a PCI slot.
pub(crate) const DATA_DISKS_MAX: usize = 12;
const DATA_PREFIX: &str = "disk-";
/// A virtio serial number has 20 bytes, and begins with `data-`.
const NAME_MAX: usize = 15;
/// The bytes that one system call asks for. A mount shares them with one request, or else returns after a shorter step.
const STEP_BYTES: u64 = 2 << 30;
/// A mount shares only whole blocks.
const BLOCK_BYTES: u64 = 4096;
/// The BIOS cannot read a disk of less than one cylinder, which is 504 KiB.
const BOOTABLE_BYTES_MIN: u64 = 1 << 20;

/// A further disk, written as `NAME=SIZE`. It is empty at first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct DataDisk {
    /// Its name among the VM's disks.
    pub name: String,
    /// The size that it grows to.
    pub size: Size,
}

impl FromStr for DataDisk {
    type Err = String;

    fn from_str(text: &str) -> Result<DataDisk, String> {
        let Some((name, size)) = text.split_once('=').map(|(name, size)| (name.trim(), size.trim())) else {
            return Err(format!("{text:?} is not a data disk: give a name and a size, such as data=10G"));
        };
        if name.len() > NAME_MAX || check_label("disk", name).is_err() {
            return Err(format!(
                "a disk cannot be called {name:?}: use up to {NAME_MAX} letters, digits and inner hyphens"
            ));
        }
        Ok(DataDisk { name: name.to_owned(), size: size.parse()? })
    }
}

impl TryFrom<String> for DataDisk {
    type Error = String;

    fn try_from(text: String) -> Result<DataDisk, String> {
        text.parse()
    }
}

impl fmt::Display for DataDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.name, self.size)
    }
}

impl From<DataDisk> for String {
    fn from(disk: DataDisk) -> String {
        disk.to_string()
    }
}

impl DataDisk {
    /// The data disk that a file of a VM holds, if it holds one.
    pub(crate) fn of_file(file: &str, bytes: u64) -> Option<DataDisk> {
        format!("{}={}", file.strip_prefix(DATA_PREFIX)?, Size::of_bytes(bytes.max(1))).parse().ok()
    }

    /// Its name in the VM's directory.
    pub(crate) fn file(&self) -> String {
        format!("{DATA_PREFIX}{}", self.name)
    }

    /// The serial number by which the guest finds it.
    pub(crate) fn serial(&self) -> String {
        format!("data-{}", self.name)
    }

    /// Creates its file, or grows it. No guest may be using it.
    pub(crate) fn prepare(&self, dir: &UserDir) -> Result<()> {
        let path = dir.path().join(self.file());
        let file = dir.file_with(&self.file(), OFlags::WRONLY | OFlags::CREATE)?;
        if file.metadata().at("stat", &path)?.len() < self.size.bytes() {
            file.set_len(self.size.bytes()).and_then(|()| file.sync_all()).at("grow", &path)?;
        }
        pad(dir, &self.file())
    }
}

/// Whether a guest can write to the file of this name in its VM's directory.
pub fn is_disk(name: &str) -> bool {
    name == DISK || name == UEFI_VARS || DataDisk::of_file(name, 0).is_some()
}

/// Pads a raw disk with zeros to whole pages. QEMU writes with `O_DIRECT` to no other. No guest may be using it.
pub(crate) fn pad(dir: &UserDir, name: &str) -> Result<()> {
    let path = dir.path().join(name);
    let file = dir.file_with(name, OFlags::WRONLY)?;
    let bytes = file.metadata().at("stat", &path)?.len();
    let padded = bytes.max(BOOTABLE_BYTES_MIN).next_multiple_of(procfs::page_size());
    if bytes < padded {
        file.set_len(padded).and_then(|()| file.sync_all()).at("grow", &path)?;
    }
    Ok(())
}

/// Opens all disks in the directory of a VM or a snapshot, each with its name.
pub(crate) fn open_all(dir: &UserDir) -> Result<Vec<(String, File)>> {
    let names = disk::names(&dir.path())?.into_iter().filter(|name| is_disk(name));
    names.map(|name| dir.file(&name).map(|file| (name, file))).collect()
}

/// Makes the empty file `to` a clone of `from`, which must not change meanwhile. Snapshots and rollbacks copy no data in
/// any other way. `progress` gets the offset after each step.
pub(crate) fn clone_file(
    from: &File,
    to: &File,
    mut progress: impl FnMut(u64) -> io::Result<()>,
) -> io::Result<()> {
    let (size, mut offset) = (from.metadata()?.len(), 0);
    while offset < size {
        offset = match retry_on_intr(|| rustix::fs::seek(from, SeekFrom::Data(offset))) {
            Ok(data) => offset.max(data / BLOCK_BYTES * BLOCK_BYTES),
            Err(Errno::NXIO) => break,
            Err(error) => return Err(error.into()),
        };
        // A step does not end with the data: a mount would copy a short range, and could then share no later one.
        let step = size.saturating_sub(offset).min(STEP_BYTES) as usize;
        let (mut read_at, mut write_at) = (offset, offset);
        let copy = || rustix::fs::copy_file_range(from, Some(&mut read_at), to, Some(&mut write_at), step);
        match retry_on_intr(copy)? {
            0 => return Err(io::Error::other("the disk's size has changed")),
            copied => offset += copied as u64,
        }
        progress(offset)?;
    }
    to.set_len(size)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::{FileExt, MetadataExt};

    use super::*;

    #[test]
    fn a_data_disk_has_a_short_name_and_a_size() {
        assert_eq!(" pg = 1.5g".parse::<DataDisk>().unwrap().to_string(), "pg=1536M");
        for wrong in ["10G", "=1G", "a=", "a=0G", "../a=1G", "a,b=1G", "sixteen-letters0=1G"] {
            assert!(wrong.parse::<DataDisk>().is_err(), "{wrong}");
        }
        assert_eq!(["disk", "disk-pg", "uefi-vars"].map(is_disk), [true; 3]);
        assert_eq!(["disk.new", "disk-", "seed.img"].map(is_disk), [false; 3]);
    }

    #[test]
    fn a_data_disk_grows_and_never_shrinks() {
        let temporary = tempfile::tempdir().unwrap();
        let (dir, path) = (UserDir::open(temporary.path()).unwrap(), temporary.path().join("disk-a"));
        std::fs::write(&path, "kept").unwrap();
        std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
        for disk in ["a=2M", "a=1M"] {
            disk.parse::<DataDisk>().unwrap().prepare(&dir).unwrap();
            let bytes = std::fs::read(&path).unwrap();
            assert_eq!((bytes.len(), &bytes[..4]), (2 << 20, &b"kept"[..]));
        }
        File::options().write(true).open(&path).unwrap().set_len((2 << 20) + 1).unwrap();
        "a=1M".parse::<DataDisk>().unwrap().prepare(&dir).unwrap();
        assert_eq!(path.metadata().unwrap().len(), (2 << 20) + procfs::page_size());
        File::options().write(true).open(&path).unwrap().set_len(512).unwrap();
        pad(&dir, "disk-a").unwrap();
        assert_eq!(path.metadata().unwrap().len(), BOOTABLE_BYTES_MIN);
    }

    #[test]
    fn a_clone_keeps_bytes_and_holes() {
        let [from, to] = [(); 2].map(|()| tempfile::tempfile().unwrap());
        let (size, mut found) = (1 << 34, [0; 3]);
        from.write_all_at(b"end", size - 3).unwrap();
        clone_file(&from, &to, |_| Ok(())).unwrap();
        to.read_exact_at(&mut found, size - 3).unwrap();
        let copy = to.metadata().unwrap();
        assert_eq!((copy.len(), &found), (size, b"end"));
        assert!(copy.blocks() * 512 < 1 << 20);
    }
}
