//! A node's disk: its partition table, and the record that marks it as Brickyard's.

use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use gpt::mbr::ProtectiveMBR;
use gpt::{GptConfig, GptDisk, partition_types};
use serde::{Deserialize, Serialize};

use crate::boot::protocol::Plan;
use crate::program;
use crate::records::Version;

const MIB: u64 = 1 << 20;
/// The record lies in the gap in front of the first partition. It fills one sector, so it is written whole or not at all.
const RECORD_AT: u64 = MIB - 4096;
const RECORD_BYTES: usize = 512;
const MAGIC: &[u8] = b"BRICKYARD NODE\n";
/// Partition tables, filesystems, RAID and LVM all leave marks this near to an end of a disk.
const EDGE_BYTES: u64 = 4 * MIB;
const ESP_MIB: u64 = 32;
const DATA_MIB_LEAST: u64 = 64;

/// The partitions, with their numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Partition {
    /// GRUB for BIOS firmware.
    Bios = 1,
    /// GRUB for UEFI firmware.
    Esp = 2,
    System = 3,
    Data = 4,
    /// It is optional, so it comes last.
    Swap = 5,
}

impl Partition {
    fn name(self) -> String {
        format!("brickyard-{self:?}").to_lowercase()
    }

    fn kind(self) -> partition_types::Type {
        match self {
            Partition::Bios => partition_types::BIOS,
            Partition::Esp => partition_types::EFI,
            Partition::System | Partition::Data => partition_types::LINUX_FS,
            Partition::Swap => partition_types::LINUX_SWAP,
        }
    }
}

/// Whose disk it is, and what is on it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    version: Version,
    pub cluster: String,
    pub node: String,
    /// The GUID of the partition table, from the moment that the data partition may hold data.
    pub table: Option<String>,
    /// The BLAKE3 checksum of the image on the system partition.
    pub image: Option<String>,
    /// The fingerprint of the disk's former content, if `--disk` has named the disk by that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fingerprint: Option<String>,
}

impl Record {
    pub fn new(plan: &Plan) -> Record {
        Record {
            version: Version,
            cluster: plan.cluster.clone(),
            node: plan.node.to_string(),
            table: None,
            image: None,
            fingerprint: None,
        }
    }
}

/// What the kernel puts in front of the number of a disk's partition.
pub fn partition_prefix(disk: &str) -> String {
    let separator = if disk.ends_with(|char: char| char.is_ascii_digit()) { "p" } else { "" };
    format!("{disk}{separator}")
}

/// A block device, or a file in tests.
#[derive(Debug)]
pub struct Disk {
    path: PathBuf,
    file: File,
    size: u64,
    sector: u64,
}

impl Disk {
    pub fn open(path: &Path) -> Result<Disk> {
        let attempt = || {
            let mut file = File::options().read(true).write(true).open(path)?;
            let is_device = file.metadata()?.file_type().is_block_device();
            let sector = if is_device { rustix::fs::ioctl_blksszget(&file)?.into() } else { 512 };
            anyhow::Ok(Disk { path: path.to_owned(), size: file.seek(SeekFrom::End(0))?, file, sector })
        };
        attempt().with_context(|| format!("cannot open {}", path.display()))
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn sector(&self) -> u64 {
        self.sector
    }

    pub fn size(&self) -> u64 {
        self.size
    }

    pub fn read(&self, offset: u64, length: u64) -> Result<Vec<u8>> {
        let mut bytes = vec![0; length.min(self.size.saturating_sub(offset)) as usize];
        self.file
            .read_exact_at(&mut bytes, offset)
            .with_context(|| format!("cannot read {}", self.path.display()))?;
        Ok(bytes)
    }

    /// Writes durably.
    pub fn write(&self, offset: u64, bytes: &[u8]) -> Result<()> {
        let written = self.file.write_all_at(bytes, offset).and_then(|()| self.file.sync_all());
        written.with_context(|| format!("cannot write {}", self.path.display()))
    }

    /// The bytes at both ends. They are zeros on an empty disk.
    pub fn edges(&self) -> Result<Vec<u8>> {
        Ok([self.read(0, EDGE_BYTES)?, self.read(self.size.saturating_sub(EDGE_BYTES), EDGE_BYTES)?].concat())
    }

    fn config(&self) -> Result<GptConfig> {
        Ok(GptConfig::new().logical_block_size(self.sector.try_into()?))
    }

    fn table(&self) -> Result<GptDisk<&File>> {
        let table = self.config()?.open_from_device(&self.file);
        table.with_context(|| format!("{} has no partition table", self.path.display()))
    }

    /// The record, unless the disk has been repartitioned since it was written.
    pub fn record(&self) -> Result<Option<Record>> {
        let sector = self.read(RECORD_AT, RECORD_BYTES as u64)?;
        let Some(text) = sector.strip_prefix(MAGIC) else { return Ok(None) };
        let record: Record = serde_json::from_slice(text)
            .with_context(|| format!("cannot read the record on {}", self.path.display()))?;
        let is_ours = |table: GptDisk<_>| {
            let has = |part: Partition| {
                table.partitions().get(&(part as u32)).is_some_and(|entry| entry.name == part.name())
            };
            record.table == Some(table.guid().to_string()) && has(Partition::System) && has(Partition::Data)
        };
        let is_valid = record.table.is_none() || self.table().is_ok_and(is_ours);
        Ok(is_valid.then_some(record))
    }

    pub fn set_record(&self, record: &Record) -> Result<()> {
        let mut sector = [MAGIC, &serde_json::to_vec(record)?].concat();
        ensure!(sector.len() <= RECORD_BYTES, "the disk's record is too long");
        sector.resize(RECORD_BYTES, b' ');
        self.write(RECORD_AT, &sector)
    }

    /// The size of each partition in MiB. The first and the last MiB of the disk stay free.
    pub fn sizes_for(&self, plan: &Plan) -> Result<Vec<(Partition, u64)>> {
        let (system, swap) = (u64::from(plan.system_mib), u64::from(plan.swap_mib));
        ensure!(
            plan.system.size <= system * MIB,
            "{} does not fit into a system partition of {system} MiB",
            plan.image
        );
        let (whole, fixed) = (self.size / MIB, 3 + ESP_MIB + system + swap);
        ensure!(
            whole >= fixed + DATA_MIB_LEAST,
            "{} has {whole} MiB, and the group's partitions need {}; see `brickyard node group --help`",
            self.path.display(),
            fixed + DATA_MIB_LEAST
        );
        use Partition::{Bios, Data, Esp, Swap, System};
        let sizes = [(Bios, 1), (Esp, ESP_MIB), (System, system), (Data, whole - fixed), (Swap, swap)];
        Ok(sizes.into_iter().filter(|(_, mib)| *mib > 0).collect())
    }

    /// Erases the signatures of the disk's former content, writes a new partition table, and returns its GUID.
    pub fn partition(&self, sizes: &[(Partition, u64)]) -> Result<String> {
        for (offset, length) in [(0, RECORD_AT), (MIB, EDGE_BYTES), (self.size - EDGE_BYTES, EDGE_BYTES)] {
            self.write(offset, &vec![0; length as usize])?;
        }
        let mut table = self.config()?.writable(true).create_from_device(&self.file, None)?;
        for (partition, mib) in sizes {
            table.add_partition(
                &partition.name(),
                mib * MIB,
                partition.kind(),
                0,
                Some(MIB / self.sector),
            )?;
        }
        table.write_inplace()?;
        let sectors = u32::try_from(self.size / self.sector - 1).unwrap_or(u32::MAX);
        self.write(0, &ProtectiveMBR::with_lb_size(sectors).to_bytes())?;
        if self.file.metadata()?.file_type().is_block_device() {
            program::run(Command::new("blockdev").arg("--rereadpt").arg(&self.path))?;
        }
        Ok(table.guid().to_string())
    }

    /// The bytes of the disk that a partition has.
    pub fn extent(&self, partition: Partition) -> Result<Range<u64>> {
        let table = self.table()?;
        let entry = table
            .partitions()
            .get(&(partition as u32))
            .with_context(|| format!("there is no partition {}", partition.name()))?;
        Ok(entry.first_lba * self.sector..(entry.last_lba + 1) * self.sector)
    }

    /// A partition's GUID, if the disk has that partition.
    pub fn guid_of(&self, partition: Partition) -> Result<Option<String>> {
        Ok(self.table()?.partitions().get(&(partition as u32)).map(|entry| entry.part_guid.to_string()))
    }

    pub fn size_of(&self, partition: Partition) -> Result<u64> {
        self.extent(partition).map(|bytes| bytes.end - bytes.start)
    }

    /// The kernel's device of a partition, such as `/dev/sda3` or `/dev/nvme0n1p3`.
    pub fn device(&self, partition: Partition) -> Result<PathBuf> {
        let prefix = partition_prefix(&self.path.display().to_string());
        let device = PathBuf::from(format!("{prefix}{}", partition as u32));
        ensure!(device.exists(), "the kernel has not made {}", device.display());
        Ok(device)
    }
}
