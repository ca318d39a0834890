//! Formats a block device, but only one that holds nothing.
//!
//! 1. A device is empty if it has no signature, partition or user, and all samples of it are zeros.
//! 2. Before `mkfs` starts, the last sector gets a claim with the new UUID. The filesystem ends before that sector.
//! 3. A filesystem is ours if the claim or our line in `/etc/fstab` has its UUID. It is never formatted again.
//! 4. `mkfs` writes the superblock last. A claimed device without one is formatted again, but only if its samples have
//!    data nowhere except in the blocks that `mkfs` writes.

use std::fs::{self, File};
use std::io::{Seek, SeekFrom};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::fs::{MemfdFlags, OFlags, major, memfd_create, minor};

use crate::setup::fstab::Line;
use crate::setup::step;

const MIB: u64 = 1 << 20;
const SMALLEST_DEVICE: u64 = 64 * MIB;
const BLOCK_BYTES: usize = 4096;
const CLAIM_BYTES: usize = 512;
const CLAIM_PREFIX: &str = "Brickyard formats this device as ";
/// The number of samples, of 1 MiB each, that are spread over a device. A device of up to 1 GiB is read in full.
const SAMPLES: u64 = 1024;
/// This many MiB at each end are read in full.
const MIB_AT_EACH_END: u64 = 16;
/// udev, `blkid` and multipath open a device briefly. A program that keeps it open for longer counts as its user.
const LONGEST_PROBE: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const REMEDY_FOR_DATA: &str = "give an empty device, or mount a filesystem and give an empty directory in it";

#[derive(Debug, Clone)]
pub struct Device {
    path: PathBuf,
    bytes: u64,
    /// The UUID that its filesystem has, or will get.
    uuid: String,
}

impl Device {
    /// Accepts a device that is ours, or that may be formatted. It only reads.
    pub(super) fn inspect(path: &Path, table: &[Line], may_format: bool) -> Result<Device> {
        let mut file = File::open(path).context("cannot read it")?;
        let bytes = file.seek(SeekFrom::End(0))?;
        ensure!(
            bytes >= SMALLEST_DEVICE,
            "it has less than {} MiB: give a larger device",
            SMALLEST_DEVICE / MIB
        );
        let mut device = Device { path: path.to_owned(), bytes, uuid: String::new() };
        let claim = device.claim(&file)?;
        if let Some(uuid) = device.ext4_uuid()? {
            device.uuid = uuid;
            let is_listed = table.iter().any(|line| line.is_ours() && line.source == device.fstab_source());
            if is_listed || claim.as_ref() == Some(&device.uuid) {
                return Ok(device);
            }
        }
        device.uuid = claim.map_or_else(random_uuid, Ok)?;
        device.open_empty(false)?;
        ensure!(may_format, "it has no filesystem: add --format to create one");
        step::output(["mkfs.ext4", "-V"]).context("install the package e2fsprogs")?;
        Ok(device)
    }

    pub(super) fn fstab_source(&self) -> String {
        format!("UUID={}", self.uuid)
    }

    pub fn is_formatted(&self) -> Result<bool> {
        Ok(self.ext4_uuid()?.as_ref() == Some(&self.uuid))
    }

    pub fn format_command(&self) -> Vec<String> {
        self.mkfs(self.path.display().to_string(), "nodiscard")
    }

    fn mkfs(&self, path: String, extended: &str) -> Vec<String> {
        let words = ["mkfs.ext4", "-q", "-b", "4096", "-m", "0", "-E", extended, "-U", &self.uuid];
        words.map(str::to_owned).into_iter().chain([path, format!("{}m", self.bytes / MIB - 1)]).collect()
    }

    /// Checks the device again, claims it and formats it.
    pub fn format(&self) -> Result<()> {
        self.write_last_sector(self.open_empty(true)?, &format!("{CLAIM_PREFIX}{}", self.uuid))?;
        step::output(self.format_command()).map(drop)
    }

    /// From now on, only the line in `/etc/fstab` makes the filesystem ours.
    pub(super) fn remove_claim(&self) -> Result<()> {
        if self.claim(&File::open(&self.path)?)?.as_ref() == Some(&self.uuid) {
            self.write_last_sector(File::options().write(true).open(&self.path)?, "")?;
        }
        Ok(())
    }

    fn write_last_sector(&self, file: File, text: &str) -> Result<()> {
        file.write_all_at(format!("{text:\0<CLAIM_BYTES$}").as_bytes(), self.bytes - CLAIM_BYTES as u64)?;
        Ok(file.sync_all()?)
    }

    fn claim(&self, file: &File) -> Result<Option<String>> {
        let mut sector = [0; CLAIM_BYTES];
        file.read_exact_at(&mut sector, self.bytes - CLAIM_BYTES as u64).context("cannot read it")?;
        let text = String::from_utf8_lossy(&sector);
        let is_uuid =
            |text: &&str| text.len() == 36 && text.chars().all(|c| c == '-' || c.is_ascii_hexdigit());
        Ok(text.trim_end_matches('\0').strip_prefix(CLAIM_PREFIX).filter(is_uuid).map(str::to_owned))
    }

    /// One line for each signature of a filesystem, a partition table, RAID, LVM, swap or encryption.
    fn signatures(&self, columns: &str) -> Result<String> {
        let words = ["wipefs", "--no-act", "--noheadings", "--output", columns].map(Path::new);
        step::output(words.into_iter().chain([&*self.path]))
    }

    fn ext4_uuid(&self) -> Result<Option<String>> {
        Ok(match self.signatures("TYPE,UUID")?.split_whitespace().collect::<Vec<_>>()[..] {
            ["ext4", uuid] => Some(uuid.to_owned()),
            _ => None,
        })
    }

    /// Opens the device exclusively, if it holds nothing.
    fn open_empty(&self, for_writing: bool) -> Result<File> {
        let number = self.path.metadata()?.rdev();
        let in_sys = PathBuf::from(format!("/sys/dev/block/{}:{}", major(number), minor(number)));
        for entry in in_sys.read_dir().with_context(|| format!("cannot read {}", in_sys.display()))? {
            ensure!(!entry?.path().join("partition").exists(), "it has partitions: {REMEDY_FOR_DATA}");
        }
        ensure!(fs::read(in_sys.join("ro"))?.starts_with(b"0"), "it is read-only: give another device");
        let mut options = File::options();
        options.read(true).write(for_writing).custom_flags(OFlags::EXCL.bits().cast_signed());
        // A mount, swap, RAID, LVM and multipath all hold their devices exclusively.
        let file = after_probes(|| {
            options.open(&self.path).context("it is mounted or in use: see `lsblk`, and give another")
        })?;
        if let Some(kind) = self.signatures("TYPE")?.split_whitespace().next() {
            bail!("it has a signature of {kind}, and only an empty device is formatted: {REMEDY_FOR_DATA}");
        }
        after_probes(|| match process_that_has_open(number)? {
            Some(pid) => bail!("process {pid} has it open: wait for that process, or give another device"),
            None => Ok(()),
        })?;
        if let Some(offset) = self.first_foreign_block(&file).context("cannot read it")? {
            bail!("it has data near byte {offset}, and only an empty device is formatted: {REMEDY_FOR_DATA}");
        }
        Ok(file)
    }

    fn first_foreign_block(&self, file: &File) -> Result<Option<u64>> {
        let is_claimed = self.claim(file)?.as_ref() == Some(&self.uuid);
        let model = is_claimed.then(|| self.formatted_model()).transpose()?;
        let end = self.bytes - if is_claimed { CLAIM_BYTES as u64 } else { 0 };
        let count = end.div_ceil(MIB);
        let ends = (0..MIB_AT_EACH_END).chain(count - MIB_AT_EACH_END..count);
        let spread = (0..SAMPLES.min(count)).map(|index| index * count / SAMPLES.min(count));
        let is_zero = |block: &[u8]| *block == [0; BLOCK_BYTES][..block.len()];
        for start in ends.chain(spread).map(|mib| mib * MIB) {
            let mut sample = vec![0; usize::try_from(MIB.min(end - start))?];
            let mut written = sample.clone();
            file.read_exact_at(&mut sample, start)?;
            model.as_ref().map_or(Ok(()), |model| model.read_exact_at(&mut written, start))?;
            let mut blocks = sample.chunks(BLOCK_BYTES).zip(written.chunks(BLOCK_BYTES));
            if let Some(index) = blocks.position(|(found, written)| !is_zero(found) && is_zero(written)) {
                return Ok(Some(start + (index * BLOCK_BYTES) as u64));
            }
        }
        Ok(None)
    }

    /// A sparse file in memory with all that `mkfs` writes before the superblock.
    fn formatted_model(&self) -> Result<File> {
        let model = File::from(memfd_create("model", MemfdFlags::CLOEXEC)?);
        model.set_len(self.bytes)?;
        let path = format!("/proc/{}/fd/{}", std::process::id(), model.as_raw_fd());
        step::output(self.mkfs(path, "nodiscard,lazy_itable_init,lazy_journal_init"))?;
        model.write_all_at(&[0; BLOCK_BYTES], 0)?;
        Ok(model)
    }
}

/// Repeats a check that fails while another program has the device open, for up to [`LONGEST_PROBE`].
fn after_probes<T>(check: impl Fn() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + LONGEST_PROBE;
    loop {
        match check() {
            Err(_) if Instant::now() < deadline => std::thread::sleep(RETRY_INTERVAL),
            outcome => return outcome,
        }
    }
}

/// A program such as QEMU uses a device without holding it exclusively.
fn process_that_has_open(device: u64) -> Result<Option<u32>> {
    let is_device = |meta: fs::Metadata| meta.file_type().is_block_device() && meta.rdev() == device;
    // Only paths below /dev are followed, because any other may lie on a mount that hangs.
    let leads_there = |link: PathBuf| {
        link.read_link().is_ok_and(|path| path.starts_with("/dev") && path.metadata().is_ok_and(is_device))
    };
    let has_it = |pid: &u32| {
        let mut open = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        open.any(|entry| leads_there(entry.path()))
    };
    let pids = fs::read_dir("/proc")?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    Ok(pids.filter(|pid| *pid != std::process::id()).find(has_it))
}

fn random_uuid() -> Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/uuid").context("cannot make a UUID")?.trim().to_owned())
}
