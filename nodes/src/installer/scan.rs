//! The machine's disks, and what is on them. A scan writes nothing.

use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;

use super::disk::{self, Disk, Record};
use super::identity::Identity;
use crate::records;
use crate::values::DiskName;

const DEVICES: &str = "/dev";
const ATTRIBUTES: &str = "/sys/block";

/// What a disk holds.
#[derive(Debug)]
pub enum Content {
    Empty,
    Recorded(Record),
    Foreign,
}

/// A disk that could be read.
#[derive(Debug)]
pub struct Opened {
    pub disk: Disk,
    pub content: Content,
    /// A name that is computed from the content, for a disk that has no other.
    pub fingerprint: String,
}

impl Opened {
    fn from(path: &Path) -> Result<Opened> {
        let disk = Disk::open(path)?;
        let fingerprint = |bytes: &[u8]| {
            let hash = blake3::Hasher::new().update(&disk.size().to_le_bytes()).update(bytes).finalize();
            format!("content{}", &hash.to_hex()[..12])
        };
        let (fingerprint, content) = match disk.record()? {
            // The edges of a node's disk change with each image.
            Some(record) => {
                let computed = || fingerprint(record.table.as_ref().unwrap_or(&record.node).as_bytes());
                (record.fingerprint.clone().unwrap_or_else(computed), Content::Recorded(record))
            }
            None => {
                let edges = disk.edges()?;
                let is_empty = edges == vec![0; edges.len()];
                (fingerprint(&edges), if is_empty { Content::Empty } else { Content::Foreign })
            }
        };
        Ok(Opened { disk, content, fingerprint })
    }
}

/// One disk of the machine.
#[derive(Debug)]
pub struct Found {
    pub path: PathBuf,
    /// The installer chooses no other disk by itself.
    pub is_fixed: bool,
    pub identity: Identity,
    /// The error says why it cannot be read. One bad disk does not keep a node from booting another.
    pub opened: Result<Opened>,
}

impl Found {
    pub fn examine(path: PathBuf, is_fixed: bool, identity: Identity) -> Found {
        Found { opened: Opened::from(&path), path, is_fixed, identity }
    }

    pub fn content(&self) -> Option<&Content> {
        self.opened.as_ref().ok().map(|opened| &opened.content)
    }

    pub fn record(&self) -> Option<&Record> {
        match self.content()? {
            Content::Recorded(record) => Some(record),
            Content::Empty | Content::Foreign => None,
        }
    }

    fn fingerprint(&self) -> Option<&str> {
        self.opened.as_ref().ok().map(|opened| opened.fingerprint.as_str())
    }

    pub fn has_name(&self, name: &DiskName) -> bool {
        match name.is_stable() {
            true => self.identity.has_name(name) || self.fingerprint() == Some(&**name),
            false => self.path.ends_with(&**name),
        }
    }

    /// A value for `--disk` that means this disk at every boot. If possible, it means no other disk of the list.
    pub fn stable_name(&self, all: &[Found]) -> Option<DiskName> {
        let parse = |text: &str| text.parse::<DiskName>().ok().filter(DiskName::is_stable);
        // The command line would take these for something else.
        let is_usable = |name: &DiskName| &**name != "none" && !name.starts_with('-');
        let is_unique = |name: &DiskName| {
            self.has_name(name) && all.iter().filter(|other| other.has_name(name)).count() == 1
        };
        let reported = [&self.identity.serial, &self.identity.wwn].into_iter().flatten();
        let name = reported.filter_map(|text| parse(text)).find(|name| is_usable(name) && is_unique(name));
        name.or_else(|| parse(self.fingerprint()?))
    }

    /// Whether this is a second path to the same disk, as a SAS disk with two cables has.
    fn repeats(&self, other: &Found) -> bool {
        self.identity.wwn.is_some()
            && self.identity == other.identity
            && self.fingerprint() == other.fingerprint()
    }
}

/// The names that are not those of another one's partitions.
fn whole_disks(names: &[String]) -> Vec<String> {
    let is_partition = |name: &str| {
        let front = name.trim_end_matches(|char: char| char.is_ascii_digit());
        front != name && names.iter().any(|whole| disk::partition_prefix(whole) == front)
    };
    names.iter().filter(|name| !is_partition(name)).cloned().collect()
}

fn attribute(name: &str, attribute: &str) -> Result<String> {
    Ok(records::text(&Path::new(ATTRIBUTES).join(name).join(attribute))?.trim().to_owned())
}

/// The names of the writable disks, in their order.
fn names() -> Result<Vec<String>> {
    let (mut devices, mut disks) = (records::names(Path::new(DEVICES))?, Vec::new());
    let is_block = |name: &String| {
        Path::new(DEVICES).join(name).metadata().is_ok_and(|found| found.file_type().is_block_device())
    };
    // Optical and floppy drives claim a size without a medium, and take long to fail.
    devices.retain(|name| !name.starts_with("sr") && !name.starts_with("fd") && is_block(name));
    for name in whole_disks(&devices) {
        if attribute(&name, "ro")? != "1" && attribute(&name, "size")? != "0" {
            disks.push(name);
        }
    }
    Ok(disks)
}

/// Lists until the list has stayed the same across one `pause`. Controllers report their disks one by one.
fn settled(mut list: impl FnMut() -> Result<Vec<String>>, pause: Duration) -> Result<Vec<String>> {
    let mut before = list()?;
    loop {
        std::thread::sleep(pause);
        let after = list()?;
        if after == before {
            return Ok(after);
        }
        before = after;
    }
}

/// The disks, once none has appeared for the time `quiet`.
pub fn disks(quiet: Duration) -> Result<Vec<Found>> {
    let mut disks: Vec<Found> = Vec::new();
    for name in settled(names, quiet)? {
        let block = Path::new(ATTRIBUTES).join(&name);
        let is_virtual = block.exists() && !block.join("device").exists();
        let is_fixed = !is_virtual && attribute(&name, "removable")? != "1";
        let found = Found::examine(Path::new(DEVICES).join(&name), is_fixed, Identity::read(&block));
        if !disks.iter().any(|earlier| found.repeats(earlier)) {
            disks.push(found);
        }
    }
    Ok(disks)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn list(names: &str) -> Vec<String> {
        names.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn partitions_are_not_disks() {
        let all = list("mmcblk0 mmcblk0p1 nvme0n1 nvme0n10 nvme0n1p3 sda sda1 sda12 sdaa sdap sdap1");
        assert_eq!(whole_disks(&all), list("mmcblk0 nvme0n1 nvme0n10 sda sdaa sdap"));
    }

    #[test]
    fn each_late_disk_prolongs_the_wait() {
        let mut lists = ["sda", "sda sdb", "sda sdb sdc", "sda sdb sdc"].into_iter();
        let found = settled(|| Ok(list(lists.next().unwrap())), Duration::ZERO).unwrap();
        assert_eq!((found, lists.next()), (list("sda sdb sdc"), None));
    }
}
