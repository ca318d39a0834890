//! The list of a brick's incarnations, for rollback detection. A disk that was restored from a snapshot or an image
//! lacks the latest incarnation, so the namespace rejects it.
//!
//! The file has two slots of one block each, which are overwritten in turn. That works on a full disk, and a torn write
//! leaves the other slot. A slot holds a sequence number, the incarnations with the oldest first, and a checksum.
//!
//! 1. An incarnation is durable before the brick announces it (`incarnation_survives_a_crash`).
//! 2. The list keeps the last [`RETAINED`] incarnations, and as many older ones that the namespace admitted
//!    (`admitted_incarnations_are_kept_longer`).
//! 3. The list restarts empty if it is missing or unreadable, or if the journal has lost its end ([`wire::high_water`]).
//!    The disk then counts as rolled back until the administrator admits it (`damaged_file_restarts_the_list`,
//!    `truncated_journal_restarts_the_list`).
//! 4. Formatting writes an empty list, so a rollback to before the first start is detected too
//!    (`rollback_to_a_new_disk_is_detected`).

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use wire::high_water::HighWaterMark;
use wire::id::BootId;

/// The file in a brick's directory.
pub const INCARNATIONS_FILE: &str = "lives";
const SLOT_BYTES: usize = 4096;
const MAGIC: &[u8; 8] = b"BYLIVES1";
/// The offset of the journal's durable high-water mark, after the slots.
const HIGH_WATER_MARK_AT: u64 = 2 * SLOT_BYTES as u64;
const HEAD_BYTES: usize = 20;
const SUM_BYTES: usize = 4;
/// The number of recent incarnations that the list keeps (rule 2).
pub const RETAINED: usize = 220;

/// One run of a brick, from start to stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Incarnation {
    boot: BootId,
    /// Whether the namespace has admitted it.
    admitted: bool,
}

/// The flag of an admitted incarnation. Flag 2 is reserved: release 0.1.0 sets it, and readers ignore it.
const ADMITTED: u8 = 1;

/// The list and its open file.
#[derive(Debug)]
pub struct Incarnations {
    file: File,
    number: u64,
    incarnations: Vec<Incarnation>,
}

fn encode(number: u64, incarnations: &[Incarnation]) -> Vec<u8> {
    let mut slot = Vec::with_capacity(SLOT_BYTES);
    slot.extend_from_slice(MAGIC);
    slot.extend_from_slice(&number.to_le_bytes());
    slot.extend_from_slice(&(incarnations.len() as u32).to_le_bytes());
    for incarnation in incarnations {
        slot.extend_from_slice(&incarnation.boot.0.to_le_bytes());
        slot.push(if incarnation.admitted { ADMITTED } else { 0 });
    }
    slot.resize(SLOT_BYTES - SUM_BYTES, 0);
    let sum = crc32c::crc32c(&slot);
    slot.extend_from_slice(&sum.to_le_bytes());
    slot
}

/// Whether these bytes begin a list of incarnations.
pub fn is_slot(head: &[u8]) -> bool {
    MAGIC.starts_with(head)
}

fn decode(slot: &[u8]) -> Option<(u64, Vec<Incarnation>)> {
    let (body, sum) = slot.split_at_checked(SLOT_BYTES - SUM_BYTES)?;
    if crc32c::crc32c(body).to_le_bytes() != *sum || !body.starts_with(MAGIC) {
        return None;
    }
    let number = u64::from_le_bytes(body.get(8..16)?.try_into().ok()?);
    let count = u32::from_le_bytes(body.get(16..HEAD_BYTES)?.try_into().ok()?) as usize;
    let list = body.get(HEAD_BYTES..HEAD_BYTES + count.checked_mul(9)?)?;
    let incarnation = |entry: &[u8]| {
        let boot = BootId(u64::from_le_bytes(entry.get(..8)?.try_into().ok()?));
        let flags = *entry.get(8)?;
        Some(Incarnation { boot, admitted: flags & ADMITTED != 0 })
    };
    let incarnations: Option<Vec<Incarnation>> = list.chunks(9).map(incarnation).collect();
    Some((number, incarnations?))
}

impl Incarnations {
    /// Creates the empty list of a new brick. The caller must sync `dir`.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn create(dir: &Path) -> io::Result<()> {
        let file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(dir.join(INCARNATIONS_FILE))?;
        let mut this = Incarnations { file, number: 0, incarnations: Vec::new() };
        this.write_both()?;
        HighWaterMark::create(this.file.try_clone()?, HIGH_WATER_MARK_AT, 0)?;
        this.file.sync_all()
    }

    /// Durably adds an incarnation. `records` is the last record of the brick's journal. It also returns the writer of
    /// the journal's high-water mark.
    ///
    /// # Errors
    /// Any I/O error. The earlier incarnations stay intact.
    pub fn begin(dir: &Path, boot: BootId, records: u64) -> io::Result<(Incarnations, HighWaterMark)> {
        let path = dir.join(INCARNATIONS_FILE);
        let file =
            OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(&path)?;
        let is_new = file.metadata()?.len() < 2 * SLOT_BYTES as u64;
        let read = |slot: u64| {
            let mut bytes = vec![0; SLOT_BYTES];
            file.read_exact_at(&mut bytes, slot * SLOT_BYTES as u64).map(|()| decode(&bytes)).ok().flatten()
        };
        let found = [read(0), read(1)].into_iter().flatten().max_by_key(|(number, _)| *number);
        let reached = HighWaterMark::read(&file, HIGH_WATER_MARK_AT)?;
        let lost_end = reached.filter(|reached| *reached > records);
        if let Some(reached) = lost_end {
            tracing::error!(dir = %dir.display(), ends = records, had = reached,
                "the journal has lost its end: the latest commits are missing, so the disk counts as rolled back");
        } else if found.is_none() {
            tracing::error!(file = %path.display(),
                "the list of incarnations is missing or damaged, so the disk counts as rolled back");
        }
        let (number, mut incarnations) = found.unwrap_or_default();
        if lost_end.is_some() {
            incarnations.clear();
        }
        let mut this = Incarnations { file, number, incarnations };
        this.incarnations.push(Incarnation { boot, admitted: false });
        this.prune();
        if is_new {
            this.write_both()?;
        } else if lost_end.is_some() {
            // Both slots must lose the old list before the high-water mark is lowered.
            this.write_both()?;
            this.file.sync_all()?;
        } else {
            this.write()?;
        }
        let reached = HighWaterMark::create(this.file.try_clone()?, HIGH_WATER_MARK_AT, records)?;
        this.file.sync_all()?;
        File::open(dir)?.sync_all()?;
        Ok((this, reached))
    }

    fn prune(&mut self) {
        let recent = self.incarnations.len().saturating_sub(RETAINED);
        let (old, new) = self.incarnations.split_at(recent);
        let admitted: Vec<Incarnation> =
            old.iter().filter(|incarnation| incarnation.admitted).copied().collect();
        let from = admitted.len().saturating_sub(RETAINED);
        self.incarnations = admitted[from..].iter().chain(new).copied().collect();
    }

    fn write(&mut self) -> io::Result<()> {
        let number = self.number + 1;
        self.file.write_all_at(&encode(number, &self.incarnations), number % 2 * SLOT_BYTES as u64)?;
        self.number = number;
        Ok(())
    }

    /// Writes both slots, so that neither needs free space later.
    fn write_both(&mut self) -> io::Result<()> {
        self.write()?;
        self.write()
    }

    /// Records that the namespace has admitted the present incarnation. No flush is needed, because recent incarnations
    /// are kept in any case.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn mark_admitted(&mut self) -> io::Result<()> {
        match self.incarnations.last_mut() {
            Some(last) if !last.admitted => {
                last.admitted = true;
                self.write()
            }
            _ => Ok(()),
        }
    }

    /// The known incarnations, with the present one last.
    pub fn known(&self) -> Vec<BootId> {
        self.incarnations.iter().map(|incarnation| incarnation.boot).collect()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn boots(incarnations: &Incarnations) -> Vec<u64> {
        incarnations.known().iter().map(|boot| boot.0).collect()
    }

    fn begin(dir: &Path, boot: u64) -> Incarnations {
        Incarnations::begin(dir, BootId(boot), 0).unwrap().0
    }

    #[test]
    fn the_reserved_flag_is_ignored() {
        let incarnations = [Incarnation { boot: BootId(9), admitted: true }];
        let mut slot = encode(3, &incarnations);
        slot[HEAD_BYTES + 8] |= 2;
        let (body, sum) = slot.split_at_mut(SLOT_BYTES - SUM_BYTES);
        sum.copy_from_slice(&crc32c::crc32c(body).to_le_bytes());
        assert_eq!(decode(&slot), Some((3, incarnations.to_vec())));
    }

    #[test]
    fn incarnation_survives_a_crash() {
        let dir = tempfile::tempdir().unwrap();
        Incarnations::create(dir.path()).unwrap();
        assert_eq!(boots(&begin(dir.path(), 1)), [1]);
        assert_eq!(boots(&begin(dir.path(), 2)), [1, 2]);
        let before = std::fs::read(dir.path().join(INCARNATIONS_FILE)).unwrap();
        assert_eq!(before.len(), 3 * SLOT_BYTES);
        assert_eq!(boots(&begin(dir.path(), 3)), [1, 2, 3]);
        // The last write was torn: the one before it counts.
        let after = std::fs::read(dir.path().join(INCARNATIONS_FILE)).unwrap();
        let at = after.iter().zip(&before).position(|(a, b)| a != b).unwrap();
        let torn = [&after[..at + 7], &before[at + 7..]].concat();
        std::fs::write(dir.path().join(INCARNATIONS_FILE), torn).unwrap();
        assert_eq!(boots(&begin(dir.path(), 4)), [1, 2, 4]);
        // The whole disk is rolled back.
        std::fs::write(dir.path().join(INCARNATIONS_FILE), before).unwrap();
        assert_eq!(boots(&begin(dir.path(), 5)), [1, 2, 5]);
    }

    #[test]
    fn rollback_to_a_new_disk_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        Incarnations::create(dir.path()).unwrap();
        let new = std::fs::read(dir.path().join(INCARNATIONS_FILE)).unwrap();
        assert_eq!(boots(&begin(dir.path(), 1)), [1]);
        assert_eq!(boots(&begin(dir.path(), 2)), [1, 2]);
        std::fs::write(dir.path().join(INCARNATIONS_FILE), new).unwrap();
        assert_eq!(boots(&begin(dir.path(), 3)), [3], "it was rolled back");
    }

    #[test]
    fn admitted_incarnations_are_kept_longer() {
        let dir = tempfile::tempdir().unwrap();
        for boot in 1..=10 {
            begin(dir.path(), boot).mark_admitted().unwrap();
        }
        for boot in 11..=1000 {
            begin(dir.path(), boot);
        }
        let known = boots(&begin(dir.path(), 1001));
        let recent = 1002 - RETAINED as u64..=1001;
        assert_eq!(known, (1..=10).chain(recent).collect::<Vec<_>>());
        for boot in 2000..3000 {
            begin(dir.path(), boot).mark_admitted().unwrap();
        }
        let known = boots(&begin(dir.path(), 3000));
        assert_eq!(known, (3001 - 2 * RETAINED as u64..=3000).collect::<Vec<_>>());
    }

    #[test]
    fn damaged_file_restarts_the_list() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(INCARNATIONS_FILE);
        Incarnations::create(dir.path()).unwrap();
        begin(dir.path(), 1);
        begin(dir.path(), 2);
        let good = std::fs::read(&file).unwrap();
        for damaged in [vec![7; 3 * SLOT_BYTES], Vec::new(), good[..100].to_vec()] {
            std::fs::write(&file, damaged).unwrap();
            let third = begin(dir.path(), 3);
            assert_eq!(boots(&third), [3]);
            assert_eq!(boots(&begin(dir.path(), 4)), [3, 4]);
        }
        std::fs::remove_file(&file).unwrap();
        let third = begin(dir.path(), 3);
        assert_eq!(boots(&third), [3]);
        // A file without a high-water mark.
        std::fs::write(&file, &good[..2 * SLOT_BYTES]).unwrap();
        assert_eq!(boots(&begin(dir.path(), 3)), [1, 2, 3]);
        assert_eq!(std::fs::metadata(&file).unwrap().len(), 3 * SLOT_BYTES as u64);
    }

    #[test]
    fn truncated_journal_restarts_the_list() {
        let dir = tempfile::tempdir().unwrap();
        Incarnations::create(dir.path()).unwrap();
        let (_, reached) = Incarnations::begin(dir.path(), BootId(1), 5).unwrap();
        reached.record(9).unwrap();
        let (second, reached) = Incarnations::begin(dir.path(), BootId(2), 9).unwrap();
        assert_eq!(boots(&second), [1, 2]);
        reached.record(12).unwrap();
        let (third, _) = Incarnations::begin(dir.path(), BootId(3), 11).unwrap();
        assert_eq!(boots(&third), [3]);
        // The earlier incarnations stay forgotten after another restart.
        let (fourth, _) = Incarnations::begin(dir.path(), BootId(4), 11).unwrap();
        assert_eq!(boots(&fourth), [3, 4]);
    }

    #[test]
    fn slot_is_golden() {
        let incarnations = [
            Incarnation { boot: BootId(0x0102_0304_0506_0708), admitted: true },
            Incarnation { boot: BootId(9), admitted: false },
        ];
        let slot = encode(3, &incarnations);
        assert_eq!(slot.len(), SLOT_BYTES);
        let head =
            b"BYLIVES1\x03\0\0\0\0\0\0\0\x02\0\0\0\x08\x07\x06\x05\x04\x03\x02\x01\x01\x09\0\0\0\0\0\0\0\0";
        assert_eq!(&slot[..head.len()], head);
        assert_eq!(decode(&slot), Some((3, incarnations.to_vec())));
        let mut flipped = slot;
        flipped[30] ^= 1;
        assert_eq!(decode(&flipped), None);
    }
}
