//! GRUB on the node's disk, for both kinds of firmware. With it a node boots while no boot server runs.

use std::fs::File;
use std::io::Write;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use fatfs::{FileSystem, FormatVolumeOptions, FsOptions};

use super::disk::{Disk, Partition};

/// Where the initramfs has GRUB's images.
pub const DIR: &str = "/loader";
/// GRUB's first stage ends here, in front of the partition table.
const BOOT_CODE_BYTES: usize = 440;
/// In the first stage: the number of the second stage's first sector.
const FIRST_SECTOR_AT: usize = 0x5c;
/// In that sector: the number of the sector with which the second stage goes on.
const NEXT_SECTOR_AT: usize = 0x1f4;
/// In the protective MBR: the boot flag of its one partition.
const BOOT_FLAG_AT: u64 = 446;

fn image(name: &str) -> Result<Vec<u8>> {
    std::fs::read(Path::new(DIR).join(name)).with_context(|| format!("the initramfs has no {name}"))
}

fn for_bios(disk: &Disk) -> Result<()> {
    let (mut first, mut second) = (image("boot.img")?, image("core.img")?);
    let fits = first.len() == 512 && (512..=disk.size_of(Partition::Bios)?).contains(&(second.len() as u64));
    ensure!(fits, "GRUB's images have unexpected sizes");
    let start = disk.extent(Partition::Bios)?.start;
    first[FIRST_SECTOR_AT..][..8].copy_from_slice(&(start / 512).to_le_bytes());
    second[NEXT_SECTOR_AT..][..8].copy_from_slice(&(start / 512 + 1).to_le_bytes());
    disk.write(start, &second)?;
    disk.write(0, &first[..BOOT_CODE_BYTES])
}

/// The firmware finds this path without a boot entry, so the network stays first in its order.
fn for_uefi(disk: &Disk) -> Result<()> {
    let mut device = File::options().read(true).write(true).open(disk.device(Partition::Esp)?)?;
    fatfs::format_volume(
        &mut device,
        FormatVolumeOptions::new().bytes_per_sector(disk.sector().try_into()?),
    )?;
    let volume = FileSystem::new(&mut device, FsOptions::new())?;
    volume
        .root_dir()
        .create_dir("EFI")?
        .create_dir("BOOT")?
        .create_file("BOOTX64.EFI")?
        .write_all(&image("grub.efi")?)?;
    volume.unmount()?;
    Ok(device.sync_all()?)
}

/// Some BIOSes boot only a disk whose MBR has the boot flag, and some UEFI firmware ignores a disk that has it.
pub fn set_boot_flag(disk: &Disk, is_uefi: bool) -> Result<()> {
    let flag = [if is_uefi { 0 } else { 0x80 }];
    if disk.read(BOOT_FLAG_AT, 1)? == flag { Ok(()) } else { disk.write(BOOT_FLAG_AT, &flag) }
}

pub fn install(disk: &Disk) -> Result<()> {
    for_bios(disk).and_then(|()| for_uefi(disk)).context("cannot install GRUB")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use gpt::disk::LogicalBlockSize;
    use gpt::mbr::ProtectiveMBR;

    use super::*;
    use crate::installer::choice::tests::{initialised, plan};

    #[test]
    fn the_boot_flag_follows_the_firmware() {
        let disk = initialised(&plan(), None).disk();
        for (is_uefi, flag) in [(false, 0x80), (true, 0)] {
            set_boot_flag(&disk, is_uefi).unwrap();
            let mbr =
                ProtectiveMBR::from_bytes(&disk.read(0, 512).unwrap(), LogicalBlockSize::Lb512).unwrap();
            assert_eq!(
                mbr.partition(0).map(|entry| (entry.boot_indicator, entry.os_type)),
                Some((flag, 0xee))
            );
        }
    }
}
