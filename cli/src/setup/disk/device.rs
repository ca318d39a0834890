//! Formats a block device, but only one that holds nothing.
//!
//! 1. A device is empty if it has no signature, partition or user, and all samples of it are zeros.
//! 2. Before `mkfs` starts, the last sector gets a claim with the new UUID. The filesystem ends before that sector.
//! 3. A filesystem is ours if the claim or our line in `/etc/fstab` has its UUID, or if it holds a server. It is never
//!    formatted again.
//! 4. `mkfs` writes the superblock last. A claimed device without one is formatted again, but only if its samples have
//!    data nowhere except in the blocks that `mkfs` writes.
//! 5. An encrypted device has the same claim, and the UUID is that of its LUKS header.

use std::fs::{self, File};
use std::io::{Seek, SeekFrom};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::fs::{MemfdFlags, OFlags, major, memfd_create, minor};

use super::Formatting;
use super::content::Content;
use super::luks::{self, Luks};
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
    /// The UUID that it has, or will get.
    uuid: String,
    is_encrypted: bool,
    /// Whether it has never been mounted.
    is_new: bool,
    may_overwrite: bool,
    pub(super) content: Content,
}

/// One line for each signature of a filesystem, a partition table, RAID, LVM, swap or encryption.
fn signatures(path: &Path, columns: &str) -> Result<String> {
    let words = ["wipefs", "--no-act", "--noheadings", "--output", columns].map(Path::new);
    step::output(words.into_iter().chain([path]))
}

/// The type and the UUID of a device that has ext4 or LUKS, and nothing else.
fn signature(path: &Path) -> Result<Option<(String, String)>> {
    let listed = signatures(path, "TYPE,UUID")?;
    let mut lines = Vec::from_iter(listed.lines().map(|line| Vec::from_iter(line.split_whitespace())));
    // LUKS has two headers.
    lines.dedup();
    Ok(match lines.concat()[..] {
        [kind @ ("ext4" | luks::SIGNATURE), uuid] => Some((kind.to_owned(), uuid.to_owned())),
        _ => None,
    })
}

impl Device {
    /// A device that is taken to be empty, with the UUID of its claim.
    fn open(path: &Path, formatting: Formatting) -> Result<Device> {
        let mut file = File::open(path).context("cannot read it")?;
        let bytes = file.seek(SeekFrom::End(0))?;
        ensure!(
            bytes >= SMALLEST_DEVICE,
            "it has less than {} MiB: give a larger device",
            SMALLEST_DEVICE / MIB
        );
        let mut device = Device {
            path: path.to_owned(),
            bytes,
            uuid: String::new(),
            is_encrypted: formatting.encrypt,
            is_new: true,
            may_overwrite: formatting.overwrite,
            content: Content::default(),
        };
        device.uuid = device.claim(&file)?.map_or_else(random_uuid, Ok)?;
        Ok(device)
    }

    /// The device, if it is ours. It opens an encrypted one, and writes nothing.
    pub(super) fn recognise(path: &Path, table: &[Line], formatting: Formatting) -> Result<Option<Device>> {
        let Some((kind, uuid)) = signature(path)? else { return Ok(None) };
        let empty = Device::open(path, formatting)?;
        let mut device =
            Device { is_new: empty.uuid == uuid, uuid, is_encrypted: kind == luks::SIGNATURE, ..empty };
        if !device.is_new {
            if let Some(luks) = device.luks() {
                ensure!(
                    Path::new(&luks.key()).exists(),
                    "it is encrypted, and this host lacks its key: restore {}, or give up its data with `wipefs --all {}` \
                     and add --format --overwrite",
                    luks.key(),
                    path.display()
                );
                luks.open()?;
            }
            device.content = Content::read(&device.filesystem())?;
        }
        if !device.is_new && !table.iter().any(|line| line.is_ours() && line.source == device.fstab_source())
        {
            if device.content.brick.is_none() && device.content.server.is_none() {
                return Ok(None);
            }
            open_exclusively(&device.filesystem(), false)?;
        }
        ensure!(
            device.is_encrypted || !formatting.encrypt,
            "it is formatted already, without encryption: leave out --encrypt"
        );
        Ok(Some(device))
    }

    /// Accepts a device that is ours, or that may be formatted. It only reads.
    pub(super) fn inspect(path: &Path, table: &[Line], formatting: Formatting) -> Result<Device> {
        if let Some(device) = Device::recognise(path, table, formatting)? {
            return Ok(device);
        }
        let device = Device::open(path, formatting)?;
        device.open_empty(false)?;
        ensure!(formatting.format, "it has no filesystem: add --format to create one");
        step::output(["mkfs.ext4", "-V"]).context("install the package e2fsprogs")?;
        if formatting.encrypt {
            luks::check_programs()?;
        }
        Ok(device)
    }

    pub(super) fn luks(&self) -> Option<Luks> {
        self.is_encrypted.then(|| Luks { device: self.path.clone(), uuid: self.uuid.clone() })
    }

    /// The device that has the filesystem.
    pub(super) fn filesystem(&self) -> PathBuf {
        self.luks().map_or_else(|| self.path.clone(), |luks| luks.mapping())
    }

    pub(super) fn fstab_source(&self) -> String {
        self.luks().map_or_else(|| format!("UUID={}", self.uuid), |luks| luks.mapping().display().to_string())
    }

    pub fn is_formatted(&self) -> Result<bool> {
        Ok(!self.is_new
            || self.filesystem().exists()
                && signature(&self.filesystem())?
                    .is_some_and(|(_, uuid)| self.is_encrypted || uuid == self.uuid))
    }

    /// The shell line that [`Device::format`] stands for.
    pub fn format_line(&self) -> String {
        let commands =
            self.luks().map(|luks| luks.format_command()).into_iter().chain([self.format_command()]);
        Vec::from_iter(commands.map(step::shell_line)).join(" && ")
    }

    pub fn format_command(&self) -> Vec<String> {
        self.mkfs(self.filesystem().display().to_string(), "nodiscard")
    }

    fn mkfs(&self, path: String, extended: &str) -> Vec<String> {
        // Two devices must not have one UUID.
        let (uuid, header_mib) =
            if self.is_encrypted { ("random", luks::HEADER_MIB) } else { (&*self.uuid, 0) };
        let words = ["mkfs.ext4", "-q", "-b", "4096", "-m", "0", "-E", extended, "-U", uuid];
        words
            .map(str::to_owned)
            .into_iter()
            .chain([path, format!("{}m", self.bytes / MIB - 1 - header_mib)])
            .collect()
    }

    /// Checks the device again, claims it and formats it.
    pub fn format(&self) -> Result<()> {
        let has_header =
            self.is_encrypted && signature(&self.path)?.is_some_and(|(_, uuid)| uuid == self.uuid);
        if !has_header {
            self.write_last_sector(self.open_empty(true)?, &format!("{CLAIM_PREFIX}{}", self.uuid))?;
        }
        self.luks().map_or(Ok(()), |luks| luks.create())?;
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

    /// Opens the device exclusively, if it holds nothing.
    fn open_empty(&self, for_writing: bool) -> Result<File> {
        let number = self.path.metadata()?.rdev();
        let in_sys = PathBuf::from(format!("/sys/dev/block/{}:{}", major(number), minor(number)));
        for entry in in_sys.read_dir().with_context(|| format!("cannot read {}", in_sys.display()))? {
            ensure!(!entry?.path().join("partition").exists(), "it has partitions: {REMEDY_FOR_DATA}");
        }
        ensure!(fs::read(in_sys.join("ro"))?.starts_with(b"0"), "it is read-only: give another device");
        let file = open_exclusively(&self.path, for_writing)?;
        if let Some(kind) = signatures(&self.path, "TYPE")?.split_whitespace().next() {
            bail!("it has a signature of {kind}, and only an empty device is formatted: {REMEDY_FOR_DATA}");
        }
        after_probes(|| match process_that_has_open(number)? {
            Some(pid) => bail!("process {pid} has it open: wait for that process, or give another device"),
            None => Ok(()),
        })?;
        if !self.may_overwrite
            && let Some(offset) = self.first_foreign_block(&file).context("cannot read it")?
        {
            bail!(
                "it has data near byte {offset}, and only an empty device is formatted: give another, or add --overwrite if \
                 it is a new volume that reads as random bytes"
            );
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
        let first = if is_claimed && self.is_encrypted { luks::HEADER_MIB } else { 0 };
        for start in ends.chain(spread).filter(|mib| *mib >= first).map(|mib| mib * MIB) {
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

/// A mount, swap, RAID, LVM and multipath all hold their devices exclusively.
fn open_exclusively(path: &Path, for_writing: bool) -> Result<File> {
    let mut options = File::options();
    options.read(true).write(for_writing).custom_flags(OFlags::EXCL.bits().cast_signed());
    after_probes(|| options.open(path).context("it is mounted or in use: see `lsblk`, and give another"))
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
