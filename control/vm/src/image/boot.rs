//! Which firmware a disk or a CD needs. BIOS is the choice wherever it works, because every host has it.

use std::fmt;
use std::fs::File;
use std::io;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::format::Bytes;

/// So much of a disk's start holds its partition table.
pub(super) const TABLE_BYTES: usize = 64 << 10;
/// The partition type of the EFI system partition in an MBR, and the platform of a CD's EFI boot image.
const EFI: u8 = 0xef;
/// The GUID of the EFI system partition, as a GPT stores it.
const SYSTEM_PARTITION: &[u8] = b"\x28\x73\x2a\xc1\x1f\xf8\xd2\x11\xba\x4b\x00\xa0\xc9\x3e\xc9\x3b";
/// The GUIDs of the partitions that hold the BIOS loaders of GRUB and of FreeBSD.
const LOADER_PARTITIONS: [&[u8]; 2] =
    [b"Hah!IdontNeedEFI", b"\x9d\x6b\xbd\x83\x41\x7f\xdc\x11\xbe\x0b\x00\x15\x60\xb8\x4f\x0f"];

/// What a guest boots with.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Firmware {
    /// SeaBIOS, which comes with QEMU.
    #[default]
    Bios,
    /// OVMF, without Secure Boot.
    Uefi,
}

impl fmt::Display for Firmware {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Firmware::Bios { "bios" } else { "uefi" })
    }
}

impl FromStr for Firmware {
    type Err = String;

    fn from_str(text: &str) -> Result<Firmware, String> {
        match text.to_ascii_lowercase().as_str() {
            "bios" => Ok(Firmware::Bios),
            "uefi" | "efi" => Ok(Firmware::Uefi),
            _ => Err("the firmware is bios or uefi".into()),
        }
    }
}

/// `start` has the disk's first [`TABLE_BYTES`].
///
/// Boot code in the first sector proves nothing on a GPT disk: Windows and `parted` leave some there that loads nothing.
pub(super) fn of_disk(start: &Bytes) -> Firmware {
    const PROTECTIVE: u8 = 0xee;
    const LEGACY_BOOTABLE: u64 = 1 << 2;
    let has_code = start.get(0, 440).iter().any(|byte| *byte != 0);
    let mbr = [446, 462, 478, 494].map(|at| (start.little(at, 1) == 0x80, start.little(at + 4, 1) as u8));
    let (has_efi, has_loader) = if start.has(512, b"EFI PART") {
        let (first, count, size) = (start.little(584, 4) * 512, start.little(592, 4), start.little(596, 4));
        let mut entries = (0..count.min(512)).map(|index| (first + index * size) as usize);
        let has_efi = entries.clone().any(|at| start.has(at, SYSTEM_PARTITION));
        let is_loader = |at: usize| {
            LOADER_PARTITIONS.iter().any(|kind| start.has(at, kind))
                || start.little(at + 48, 8) & LEGACY_BOOTABLE != 0
        };
        (
            has_efi,
            entries.any(is_loader) || mbr.iter().any(|(is_active, kind)| *is_active && *kind != PROTECTIVE),
        )
    } else {
        (start.has(510, &[0x55, 0xaa]) && mbr.iter().any(|(_, kind)| *kind == EFI), true)
    };
    if has_efi && !(has_code && has_loader) { Firmware::Uefi } else { Firmware::Bios }
}

/// Reads a CD's El Torito catalog.
pub(super) fn of_cd(cd: &File) -> io::Result<Firmware> {
    const SECTOR_BYTES: usize = 2048;
    let record = Bytes::read(cd, 17 * SECTOR_BYTES as u64, SECTOR_BYTES)?;
    if !record.has(0, b"\0CD001\x01EL TORITO") {
        return Ok(Firmware::Bios);
    }
    let catalog = Bytes::read(cd, record.little(71, 4) * SECTOR_BYTES as u64, SECTOR_BYTES)?;
    let is_header = |at: &usize| *at == 0 || matches!(catalog.little(*at, 1), 0x90 | 0x91);
    let mut platforms =
        (0..SECTOR_BYTES).step_by(32).filter(is_header).map(|at| catalog.little(at + 1, 1) as u8);
    Ok(if platforms.all(|platform| platform == EFI) { Firmware::Uefi } else { Firmware::Bios })
}
