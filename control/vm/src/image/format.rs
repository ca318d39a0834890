//! Recognizes a disk's format, and refuses a disk that is damaged or that names other files.

use std::fmt;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::process::Stdio;

use files::users;
use plan::config::machines::UNPRIVILEGED;
use serde::{Deserialize, Serialize};

const SECTOR_BYTES: u64 = 512;
/// So much of a disk's start holds every header that is read here.
const HEAD_BYTES: usize = 2048;
const QCOW2_MAGIC: &[u8] = b"QFI\xfb";
/// Formats that users mistake for raw disks: the offset of the magic bytes, those bytes, and what to do.
const FOREIGN: [(usize, &[u8], &str); 8] = [
    (0, b"\x1f\x8b\x08", "it is compressed with gzip: decompress it first"),
    (0, b"\xfd7zXZ\0", "it is compressed with xz: decompress it first"),
    (0, b"\x28\xb5\x2f\xfd", "it is compressed with zstd: decompress it first"),
    (257, b"ustar", "it is a tar archive: extract the disk first"),
    (0, b"KDMV", "it is a VMDK file: convert it with qemu-img convert -O raw"),
    (0, b"vhdxfile", "it is a VHDX file: convert it with qemu-img convert -O raw"),
    (0, b"conectix", "it is a VHD file: convert it with qemu-img convert -O raw"),
    (64, b"\x7f\x10\xda\xbe", "it is a VDI file: convert it with qemu-img convert -O raw"),
];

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

/// The start of a disk, padded with zeros.
pub(crate) struct Head([u8; HEAD_BYTES]);

impl Head {
    pub fn read(disk: &File) -> std::io::Result<Head> {
        let (mut bytes, size) = ([0; HEAD_BYTES], disk.metadata()?.len());
        disk.read_exact_at(&mut bytes[..size.min(HEAD_BYTES as u64) as usize], 0)?;
        Ok(Head(bytes))
    }

    fn big_endian(&self, at: usize, len: usize) -> u64 {
        self.0[at..at + len].iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
    }

    fn little_endian(&self, at: usize, len: usize) -> u64 {
        self.0[at..at + len].iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte))
    }

    /// The format that an imported file appears to have.
    pub(super) fn format(&self) -> Result<Format, String> {
        match FOREIGN.iter().find(|(at, magic, _)| self.0[*at..].starts_with(magic)) {
            Some((.., advice)) => Err((*advice).to_owned()),
            None if self.0.starts_with(QCOW2_MAGIC) => Ok(Format::Qcow2),
            None => Ok(Format::Raw),
        }
    }

    /// The size that a guest sees, if QEMU may open the disk. `size` is that of the file.
    pub fn virtual_size(&self, format: Format, size: u64) -> Result<u64, String> {
        const CORRUPT: u64 = 1 << 1;
        const DATA_FILE: u64 = 1 << 2;
        if format == Format::Raw {
            return Ok(size);
        }
        let version = self.big_endian(4, 4);
        let features = if version == 3 { self.big_endian(72, 8) } else { 0 };
        let faults = [
            (
                !self.0.starts_with(QCOW2_MAGIC) || !(2..=3).contains(&version),
                "it is not qcow2 of version 2 or 3",
            ),
            (self.big_endian(8, 8) != 0, "it names a backing file: merge the two with qemu-img convert"),
            (
                features & DATA_FILE != 0,
                "it names an external data file: merge the two with qemu-img convert",
            ),
            (self.big_endian(32, 4) != 0, "it is encrypted"),
            (features & CORRUPT != 0, "it is marked as corrupt"),
        ];
        faults
            .iter()
            .find(|(applies, _)| *applies)
            .map_or(Ok(self.big_endian(24, 8)), |(_, why)| Err((*why).into()))
    }

    /// The bytes that a raw disk needs for its partitions or its ext4 filesystem. 0 if it has neither.
    fn declared_size(&self) -> u64 {
        const SUPERBLOCK: usize = 1024;
        if self.0[512..].starts_with(b"EFI PART") {
            return self.little_endian(512 + 32, 8).saturating_add(1).saturating_mul(SECTOR_BYTES);
        }
        if self.little_endian(SUPERBLOCK + 56, 2) == 0xef53 {
            return self.little_endian(SUPERBLOCK + 4, 4)
                << (10 + self.little_endian(SUPERBLOCK + 24, 4).min(6));
        }
        // The boot sector of a filesystem has the same signature, with code where the entries would be.
        let entries = [446, 462, 478, 494];
        if self.0[510..512] != [0x55, 0xaa] || entries.iter().any(|at| self.0[*at] & 0x7f != 0) {
            return 0;
        }
        let end =
            |at: &usize| (self.little_endian(at + 8, 4) + self.little_endian(at + 12, 4)) * SECTOR_BYTES;
        entries.iter().filter(|at| self.0[*at + 4] != 0).map(end).max().unwrap_or(0)
    }

    /// Looks for the signs of an incomplete or corrupt file.
    pub(super) fn check_whole(&self, format: Format, disk: &File, size: u64) -> Result<(), String> {
        match (format, self.declared_size()) {
            (Format::Qcow2, _) => check_qcow2(disk),
            _ if size == 0 => Err("it is empty".into()),
            (_, declared) if declared > size => {
                Err(format!("it is truncated: it has {size} bytes, and its content needs {declared}"))
            }
            _ if !size.is_multiple_of(SECTOR_BYTES) => {
                Err(format!("it is truncated or not a disk: its {size} bytes are not whole sectors"))
            }
            _ => Ok(()),
        }
    }
}

/// Runs `qemu-img check` without root's rights. The file must be readable by all.
fn check_qcow2(disk: &File) -> Result<(), String> {
    /// Leaked clusters only waste space.
    const ONLY_LEAKS: i32 = 3;
    let mut command = std::process::Command::new("qemu-img");
    users::drop_root(&mut command, UNPRIVILEGED).map_err(|error| error.to_string())?;
    command.args(["check", "-U", "-f", "qcow2", "/proc/self/fd/0"]).stdout(Stdio::null());
    let output = disk.try_clone().and_then(|disk| command.stdin(disk).output());
    let output =
        output.map_err(|error| format!("qemu-img, which checks qcow2 files, cannot be run: {error}"))?;
    if matches!(output.status.code(), Some(0 | ONLY_LEAKS)) {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&output.stderr);
    Err(format!(
        "it is truncated or corrupt; qemu-img check says: {}",
        said.lines().next().unwrap_or_default()
    ))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn head(parts: &[(usize, &[u8])]) -> Head {
        let mut head = Head([0; HEAD_BYTES]);
        parts.iter().for_each(|(at, bytes)| head.0[*at..][..bytes.len()].copy_from_slice(bytes));
        head
    }

    #[test]
    fn a_raw_disk_that_ends_before_its_content_is_truncated() {
        let mbr =
            head(&[(510, &[0x55, 0xaa]), (446, &[0x80, 0, 0, 0, 0x83, 0, 0, 0, 0, 8, 0, 0, 0, 8, 0, 0])]);
        let gpt = head(&[(512, b"EFI PART"), (544, &[0xff, 0x0f])]);
        let ext4 = head(&[(1028, &[0, 2]), (1048, &[2]), (1080, &[0x53, 0xef])]);
        let file = tempfile::tempfile().unwrap();
        for head in [mbr, gpt, ext4] {
            assert_eq!(head.check_whole(Format::Raw, &file, 2 << 20), Ok(()));
            assert!(head.check_whole(Format::Raw, &file, 1 << 20).unwrap_err().contains("needs 2097152"));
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
        assert!(head(&[(0, b"\xfd7zXZ\0")]).format().unwrap_err().contains("decompress"));
    }
}
