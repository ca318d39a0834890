//! Which lives a brick has had, on its disk: a disk that was set back as a whole, to a snapshot or from an image, does not know
//! the last one, and the namespace, which does, refuses it.
//!
//! Two slots of a block each, written in turn and in place: a full disk has room for that, and a torn write leaves the other
//! one. Each holds a number, the lives with the oldest first, and a checksum.
//!
//! 1. A life is on stable storage before anybody hears of it (`a_life_is_known_after_a_crash`).
//! 2. Of many lives the last [`KEPT`] stay, and before them as many of those that the namespace took note of
//!    (`lives_that_counted_are_kept_longer`).
//! 3. A list that is gone or can't be read knows of no life before the present one, and so does one beside a journal that has lost its end
//!    ([`wire::reached`]): such a brick lacks something that it had, and counts as one whose disk was set back, until somebody says that it
//!    is to be let in all the same (`a_damaged_file_knows_of_no_life`, `a_journal_that_lost_its_end_is_known`).
//! 4. A new brick has a list with no life in it, so that a disk set back to before its first start does not know the last one
//!    either (`a_new_list_knows_of_no_life`).

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use wire::id::BootId;
use wire::reached::Reached;

/// The file in a brick's directory.
pub const LIVES_FILE: &str = "lives";
const SLOT_BYTES: usize = 4096;
const MAGIC: &[u8; 8] = b"BYLIVES1";
/// Behind the slots it is noted how far the journal has come.
const REACHED_AT: u64 = 2 * SLOT_BYTES as u64;
const HEAD_BYTES: usize = 20;
const SUM_BYTES: usize = 4;
/// See 2 in the module's head.
pub const KEPT: usize = 220;

/// One life of a brick.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Life {
    boot: BootId,
    /// The namespace knows it.
    counted: bool,
}

/// A flag of a life in the file. Flag 2 is reserved: release 0.1.0 sets it, and readers ignore it.
const COUNTED: u8 = 1;

/// See the module's head.
#[derive(Debug)]
pub struct Lives {
    file: File,
    number: u64,
    lives: Vec<Life>,
}

fn encode(number: u64, lives: &[Life]) -> Vec<u8> {
    let mut slot = Vec::with_capacity(SLOT_BYTES);
    slot.extend_from_slice(MAGIC);
    slot.extend_from_slice(&number.to_le_bytes());
    slot.extend_from_slice(&(lives.len() as u32).to_le_bytes());
    for life in lives {
        slot.extend_from_slice(&life.boot.0.to_le_bytes());
        slot.push(if life.counted { COUNTED } else { 0 });
    }
    slot.resize(SLOT_BYTES - SUM_BYTES, 0);
    let sum = crc32c::crc32c(&slot);
    slot.extend_from_slice(&sum.to_le_bytes());
    slot
}

/// Whether a file that begins so is a list of lives.
pub fn is_slot(head: &[u8]) -> bool {
    MAGIC.starts_with(head)
}

fn decode(slot: &[u8]) -> Option<(u64, Vec<Life>)> {
    let (body, sum) = slot.split_at_checked(SLOT_BYTES - SUM_BYTES)?;
    if crc32c::crc32c(body).to_le_bytes() != *sum || !body.starts_with(MAGIC) {
        return None;
    }
    let number = u64::from_le_bytes(body.get(8..16)?.try_into().ok()?);
    let count = u32::from_le_bytes(body.get(16..HEAD_BYTES)?.try_into().ok()?) as usize;
    let list = body.get(HEAD_BYTES..HEAD_BYTES + count.checked_mul(9)?)?;
    let life = |entry: &[u8]| {
        let boot = BootId(u64::from_le_bytes(entry.get(..8)?.try_into().ok()?));
        let flags = *entry.get(8)?;
        Some(Life { boot, counted: flags & COUNTED != 0 })
    };
    let lives: Option<Vec<Life>> = list.chunks(9).map(life).collect();
    Some((number, lives?))
}

impl Lives {
    /// Makes the list of a new brick in `dir`: no life yet. It is on stable storage when the directory is.
    ///
    /// # Errors
    /// What the disk says.
    pub fn create(dir: &Path) -> io::Result<()> {
        let file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(dir.join(LIVES_FILE))?;
        let mut this = Lives { file, number: 0, lives: Vec::new() };
        this.write_both()?;
        Reached::begin(this.file.try_clone()?, REACHED_AT, 0)?;
        this.file.sync_all()
    }

    /// Begins a life of the brick in `dir`, whose journal ends with that record: it is on stable storage when this returns. With it comes where
    /// is to be noted how far the journal comes.
    ///
    /// # Errors
    /// What the disk says; the lives before are as they were.
    pub fn begin(dir: &Path, boot: BootId, records: u64) -> io::Result<(Lives, Reached)> {
        let path = dir.join(LIVES_FILE);
        let file =
            OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(&path)?;
        let is_new = file.metadata()?.len() < 2 * SLOT_BYTES as u64;
        let read = |slot: u64| {
            let mut bytes = vec![0; SLOT_BYTES];
            file.read_exact_at(&mut bytes, slot * SLOT_BYTES as u64).map(|()| decode(&bytes)).ok().flatten()
        };
        let found = [read(0), read(1)].into_iter().flatten().max_by_key(|(number, _)| *number);
        let reached = Reached::read(&file, REACHED_AT)?;
        let lost_end = reached.filter(|reached| *reached > records);
        if let Some(reached) = lost_end {
            tracing::error!(dir = %dir.display(), ends = records, had = reached,
                "the journal has lost its end: what was committed last is gone from this disk, and it counts as one that was set back");
        } else if found.is_none() {
            tracing::error!(file = %path.display(),
                "is gone or damaged: whether this disk has all that it had can't be known, and it counts as one that was set back");
        }
        let (number, mut lives) = found.unwrap_or_default();
        if lost_end.is_some() {
            lives.clear();
        }
        let mut this = Lives { file, number, lives };
        this.lives.push(Life { boot, counted: false });
        this.forget();
        if is_new {
            this.write_both()?;
        } else if lost_end.is_some() {
            // Neither slot may say otherwise, before it is noted that the journal ends here.
            this.write_both()?;
            this.file.sync_all()?;
        } else {
            this.write()?;
        }
        let reached = Reached::begin(this.file.try_clone()?, REACHED_AT, records)?;
        this.file.sync_all()?;
        File::open(dir)?.sync_all()?;
        Ok((this, reached))
    }

    fn forget(&mut self) {
        let recent = self.lives.len().saturating_sub(KEPT);
        let (old, new) = self.lives.split_at(recent);
        let counted: Vec<Life> = old.iter().filter(|life| life.counted).copied().collect();
        let from = counted.len().saturating_sub(KEPT);
        self.lives = counted[from..].iter().chain(new).copied().collect();
    }

    fn write(&mut self) -> io::Result<()> {
        let number = self.number + 1;
        self.file.write_all_at(&encode(number, &self.lives), number % 2 * SLOT_BYTES as u64)?;
        self.number = number;
        Ok(())
    }

    /// Writes both slots, so that neither needs room later.
    fn write_both(&mut self) -> io::Result<()> {
        self.write()?;
        self.write()
    }

    /// The namespace knows the present life. Need not be durable: it is kept for long anyhow.
    ///
    /// # Errors
    /// What the disk says.
    pub fn counts(&mut self) -> io::Result<()> {
        match self.lives.last_mut() {
            Some(last) if !last.counted => {
                last.counted = true;
                self.write()
            }
            _ => Ok(()),
        }
    }

    /// The lives it is known to have had, the present one last.
    pub fn known(&self) -> Vec<BootId> {
        self.lives.iter().map(|life| life.boot).collect()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn boots(lives: &Lives) -> Vec<u64> {
        lives.known().iter().map(|boot| boot.0).collect()
    }

    fn begin(dir: &Path, boot: u64) -> Lives {
        Lives::begin(dir, BootId(boot), 0).unwrap().0
    }

    #[test]
    fn the_reserved_flag_is_ignored() {
        let lives = [Life { boot: BootId(9), counted: true }];
        let mut slot = encode(3, &lives);
        slot[HEAD_BYTES + 8] |= 2;
        let (body, sum) = slot.split_at_mut(SLOT_BYTES - SUM_BYTES);
        sum.copy_from_slice(&crc32c::crc32c(body).to_le_bytes());
        assert_eq!(decode(&slot), Some((3, lives.to_vec())));
    }

    #[test]
    fn a_life_is_known_after_a_crash() {
        let dir = tempfile::tempdir().unwrap();
        Lives::create(dir.path()).unwrap();
        assert_eq!(boots(&begin(dir.path(), 1)), [1]);
        assert_eq!(boots(&begin(dir.path(), 2)), [1, 2]);
        let before = std::fs::read(dir.path().join(LIVES_FILE)).unwrap();
        assert_eq!(before.len(), 3 * SLOT_BYTES);
        assert_eq!(boots(&begin(dir.path(), 3)), [1, 2, 3]);
        // The last write was torn: the one before it counts.
        let after = std::fs::read(dir.path().join(LIVES_FILE)).unwrap();
        let at = after.iter().zip(&before).position(|(a, b)| a != b).unwrap();
        let torn = [&after[..at + 7], &before[at + 7..]].concat();
        std::fs::write(dir.path().join(LIVES_FILE), torn).unwrap();
        assert_eq!(boots(&begin(dir.path(), 4)), [1, 2, 4]);
        // Set back as a whole.
        std::fs::write(dir.path().join(LIVES_FILE), before).unwrap();
        assert_eq!(boots(&begin(dir.path(), 5)), [1, 2, 5]);
    }

    #[test]
    fn a_new_list_knows_of_no_life() {
        let dir = tempfile::tempdir().unwrap();
        Lives::create(dir.path()).unwrap();
        let new = std::fs::read(dir.path().join(LIVES_FILE)).unwrap();
        assert_eq!(boots(&begin(dir.path(), 1)), [1]);
        assert_eq!(boots(&begin(dir.path(), 2)), [1, 2]);
        std::fs::write(dir.path().join(LIVES_FILE), new).unwrap();
        assert_eq!(boots(&begin(dir.path(), 3)), [3], "it was set back");
    }

    #[test]
    fn lives_that_counted_are_kept_longer() {
        let dir = tempfile::tempdir().unwrap();
        for boot in 1..=10 {
            begin(dir.path(), boot).counts().unwrap();
        }
        for boot in 11..=1000 {
            begin(dir.path(), boot);
        }
        let known = boots(&begin(dir.path(), 1001));
        let recent = 1002 - KEPT as u64..=1001;
        assert_eq!(known, (1..=10).chain(recent).collect::<Vec<_>>());
        for boot in 2000..3000 {
            begin(dir.path(), boot).counts().unwrap();
        }
        let known = boots(&begin(dir.path(), 3000));
        assert_eq!(known, (3001 - 2 * KEPT as u64..=3000).collect::<Vec<_>>());
    }

    #[test]
    fn a_damaged_file_knows_of_no_life() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(LIVES_FILE);
        Lives::create(dir.path()).unwrap();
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
        // One of before the journal's end was noted.
        std::fs::write(&file, &good[..2 * SLOT_BYTES]).unwrap();
        assert_eq!(boots(&begin(dir.path(), 3)), [1, 2, 3]);
        assert_eq!(std::fs::metadata(&file).unwrap().len(), 3 * SLOT_BYTES as u64);
    }

    #[test]
    fn a_journal_that_lost_its_end_is_known() {
        let dir = tempfile::tempdir().unwrap();
        Lives::create(dir.path()).unwrap();
        let (_, reached) = Lives::begin(dir.path(), BootId(1), 5).unwrap();
        reached.note(9).unwrap();
        let (second, reached) = Lives::begin(dir.path(), BootId(2), 9).unwrap();
        assert_eq!(boots(&second), [1, 2]);
        reached.note(12).unwrap();
        let (third, _) = Lives::begin(dir.path(), BootId(3), 11).unwrap();
        assert_eq!(boots(&third), [3]);
        // It is told once, and not forgotten: the lives before stay unknown.
        let (fourth, _) = Lives::begin(dir.path(), BootId(4), 11).unwrap();
        assert_eq!(boots(&fourth), [3, 4]);
    }

    /// Bytes on disk.
    #[test]
    fn a_slot_is_what_it_always_was() {
        let lives = [
            Life { boot: BootId(0x0102_0304_0506_0708), counted: true },
            Life { boot: BootId(9), counted: false },
        ];
        let slot = encode(3, &lives);
        assert_eq!(slot.len(), SLOT_BYTES);
        let head =
            b"BYLIVES1\x03\0\0\0\0\0\0\0\x02\0\0\0\x08\x07\x06\x05\x04\x03\x02\x01\x01\x09\0\0\0\0\0\0\0\0";
        assert_eq!(&slot[..head.len()], head);
        assert_eq!(decode(&slot), Some((3, lives.to_vec())));
        let mut flipped = slot;
        flipped[30] ^= 1;
        assert_eq!(decode(&flipped), None);
    }
}
