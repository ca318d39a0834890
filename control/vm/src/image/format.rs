//! The two formats that guests run on. It refuses a disk that is incomplete or that names other files.

use std::fmt;
use std::fs::File;
use std::os::unix::fs::FileExt;

use serde::{Deserialize, Serialize};

const SECTOR_BYTES: u64 = 512;
/// So much of a disk's start holds every header that is read here.
const HEAD_BYTES: usize = 2048;
pub(super) const QCOW2_MAGIC: &[u8] = b"QFI\xfb";

/// The format of a disk. QEMU always gets it explicitly, because a guest can write any header into a raw disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Format {
    /// The bytes that the guest sees.
    #[default]
    Raw,
    /// QEMU's format, without a backing file or a data file.
    Qcow2,
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Format::Raw { "raw" } else { "qcow2" })
    }
}

/// A piece of a file. It reads as zeros past its end.
pub(super) struct Bytes(pub Vec<u8>);

impl Bytes {
    pub fn read(file: &File, offset: u64, length: usize) -> std::io::Result<Bytes> {
        let mut bytes = vec![0; file.metadata()?.len().saturating_sub(offset).min(length as u64) as usize];
        file.read_exact_at(&mut bytes, offset).map(|()| Bytes(bytes))
    }

    /// Those of the bytes that exist.
    pub fn get(&self, at: usize, length: usize) -> &[u8] {
        let rest = self.0.get(at..).unwrap_or_default();
        &rest[..length.min(rest.len())]
    }

    pub fn has(&self, at: usize, bytes: &[u8]) -> bool {
        self.get(at, bytes.len()) == bytes
    }

    /// A big-endian number.
    pub fn big(&self, at: usize, length: usize) -> u64 {
        (at..at + length).fold(0, |number, at| number << 8 | self.little(at, 1))
    }

    /// A little-endian number.
    pub fn little(&self, at: usize, length: usize) -> u64 {
        self.get(at, length).iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte))
    }
}

/// The start of a disk.
pub(crate) struct Head(Bytes);

impl Head {
    pub fn read(disk: &File) -> std::io::Result<Head> {
        Bytes::read(disk, 0, HEAD_BYTES).map(Head)
    }

    /// The size that a guest sees, if QEMU may open the disk. `size` is that of the file.
    pub fn virtual_size(&self, format: Format, size: u64) -> Result<u64, String> {
        const CORRUPT: u64 = 1 << 1;
        const DATA_FILE: u64 = 1 << 2;
        if format == Format::Raw {
            return Ok(size);
        }
        let version = self.0.big(4, 4);
        let features = if version == 3 { self.0.big(72, 8) } else { 0 };
        let faults = [
            (!self.0.has(0, QCOW2_MAGIC) || !(2..=3).contains(&version), "it is not qcow2 of version 2 or 3"),
            (self.0.big(8, 8) != 0, "it names a backing file: merge the two with qemu-img convert"),
            (
                features & DATA_FILE != 0,
                "it names an external data file: merge the two with qemu-img convert",
            ),
            (self.0.big(32, 4) != 0, "it is encrypted"),
            (features & CORRUPT != 0, "it is marked as corrupt"),
        ];
        faults
            .iter()
            .find(|(applies, _)| *applies)
            .map_or(Ok(self.0.big(24, 8)), |(_, why)| Err((*why).into()))
    }

    /// The bytes that a raw disk needs for its partitions or its ext4 filesystem. 0 if it has neither.
    fn declared_size(&self) -> u64 {
        const SUPERBLOCK: usize = 1024;
        if self.0.has(512, b"EFI PART") {
            return self.0.little(512 + 32, 8).saturating_add(1).saturating_mul(SECTOR_BYTES);
        }
        if self.0.little(SUPERBLOCK + 56, 2) == 0xef53 {
            return self.0.little(SUPERBLOCK + 4, 4) << (10 + self.0.little(SUPERBLOCK + 24, 4).min(6));
        }
        // The boot sector of a filesystem has the same signature, with code where the entries would be.
        let entries = [446, 462, 478, 494];
        if !self.0.has(510, &[0x55, 0xaa]) || entries.iter().any(|at| self.0.little(*at, 1) & 0x7f != 0) {
            return 0;
        }
        let end = |at: &usize| (self.0.little(at + 8, 4) + self.0.little(at + 12, 4)) * SECTOR_BYTES;
        entries.iter().filter(|at| self.0.little(*at + 4, 1) != 0).map(end).max().unwrap_or(0)
    }

    /// Looks for the signs of an incomplete raw disk.
    pub(super) fn check_whole(&self, size: u64) -> Result<(), String> {
        match self.declared_size() {
            _ if size == 0 => Err("it is empty".into()),
            declared if declared > size => {
                Err(format!("it is truncated: it has {size} bytes, and its content needs {declared}"))
            }
            _ if !size.is_multiple_of(SECTOR_BYTES) => {
                Err(format!("it is truncated or not a disk: its {size} bytes are not whole sectors"))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn head(parts: &[(usize, &[u8])]) -> Head {
        let mut head = vec![0; HEAD_BYTES];
        parts.iter().for_each(|(at, bytes)| head[*at..][..bytes.len()].copy_from_slice(bytes));
        Head(Bytes(head))
    }

    #[test]
    fn a_raw_disk_that_ends_before_its_content_is_truncated() {
        let mbr =
            head(&[(510, &[0x55, 0xaa]), (446, &[0x80, 0, 0, 0, 0x83, 0, 0, 0, 0, 8, 0, 0, 0, 8, 0, 0])]);
        let gpt = head(&[(512, b"EFI PART"), (544, &[0xff, 0x0f])]);
        let ext4 = head(&[(1028, &[0, 2]), (1048, &[2]), (1080, &[0x53, 0xef])]);
        for head in [mbr, gpt, ext4] {
            assert_eq!(head.check_whole(2 << 20), Ok(()));
            assert!(head.check_whole(1 << 20).unwrap_err().contains("needs 2097152"));
        }
    }

    #[test]
    fn a_qcow2_header_that_names_another_file_is_refused() {
        let size = |at, byte| {
            head(&[(0, b"QFI\xfb\0\0\0\x03"), (30, &[2]), (at, &[byte])]).virtual_size(Format::Qcow2, 0)
        };
        assert_eq!(size(200, 1), Ok(512));
        assert!(size(15, 0x68).unwrap_err().contains("backing file"));
        assert!(size(79, 4).unwrap_err().contains("data file"));
    }
}
