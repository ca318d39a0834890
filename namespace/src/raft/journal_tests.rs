#![allow(clippy::unwrap_used)]

use std::sync::atomic::AtomicBool;

use super::*;
use crate::disk::RealDisk;

const OURS: Owner = Owner { cluster: ClusterId([7; 16]), server: 3 };

type Found = Vec<(u8, Vec<u8>)>;

fn open(dir: &Path, owner: Owner) -> Result<(Journal, Found), JournalError> {
    open_as(dir, owner, LostEnd::Rejected)
}

fn open_as(dir: &Path, owner: Owner, lost_end: LostEnd) -> Result<(Journal, Found), JournalError> {
    let mut found = Vec::new();
    let journal =
        Journal::open(dir, owner, Arc::new(RealDisk), DirGuard::default(), lost_end, |_, kind, body| {
            found.push((kind, body.to_vec()));
            Ok(())
        })?;
    Ok((journal, found))
}

/// A log directory inside a temporary one, which also holds the high-water mark.
fn log_dir() -> (tempfile::TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    (dir, log)
}

fn wait(journal: &Journal) -> io::Result<()> {
    let (done, synced) = mpsc::channel();
    journal.sync(Box::new(move |result| done.send(result).unwrap()));
    synced.recv().unwrap()
}

/// Writes records with a flush after each, so that each one shows that all earlier ones were durable.
fn written(dir: &Path, count: u8) -> Vec<RecordLocation> {
    let (journal, _) = open(dir, OURS).unwrap();
    let mut locations = Vec::new();
    for n in 0..count {
        locations.push(journal.push(1, &[n; 100]).unwrap());
        wait(&journal).unwrap();
    }
    locations
}

fn patch(dir: &Path, segment: u64, at: u64, bytes: &[u8]) {
    let file = OpenOptions::new().write(true).open(dir.join(file_name(segment))).unwrap();
    file.write_all_at(bytes, at).unwrap();
}

/// Records are recovered in order across segments, and can be read by their location.
#[test]
fn records_are_recovered_in_order() {
    let (_dir, log) = log_dir();
    let (journal, _) = open(&log, OURS).unwrap();
    let mut locations = Vec::new();
    for n in 0..30u8 {
        if n % 10 == 9 {
            journal.rotate().unwrap();
        }
        locations.push(journal.push(n, &[n; 50]).unwrap());
    }
    wait(&journal).unwrap();
    assert_eq!(journal.read(locations[17]).unwrap(), [17; 50]);
    journal.delete_before(locations[9].segment).unwrap();
    drop(journal);
    let (journal, found) = open(&log, OURS).unwrap();
    assert_eq!(found, (9..30u8).map(|n| (n, vec![n; 50])).collect::<Vec<_>>());
    journal.push(99, b"more").unwrap();
    wait(&journal).unwrap();
    drop(journal);
    assert_eq!(open(&log, OURS).unwrap().1.len(), 22);
}

/// Invariant 1: a torn last record is truncated, and the journal continues there.
#[test]
fn torn_last_record_is_truncated() {
    let (_dir, log) = log_dir();
    written(&log, 4);
    let (journal, _) = open(&log, OURS).unwrap();
    // This record is never reported durable.
    let location = journal.push(1, &[4; 100]).unwrap();
    drop(journal);
    patch(&log, 1, location.offset + 50, &[9; 10]);
    let (journal, found) = open(&log, OURS).unwrap();
    assert_eq!(found.len(), 4);
    journal.push(2, b"again").unwrap();
    wait(&journal).unwrap();
    drop(journal);
    let found = open(&log, OURS).unwrap().1;
    assert_eq!((found.len(), found[4].1.as_slice()), (5, b"again".as_slice()));
}

/// The writes of one flush may reach the disk in any order. A complete record after a torn one is therefore not damage
/// if neither was reported durable.
#[test]
fn flush_torn_in_the_middle_is_truncated() {
    let (_dir, log) = log_dir();
    let (journal, _) = open(&log, OURS).unwrap();
    let locations: Vec<_> = (0..5u8).map(|n| journal.push(1, &[n; 100]).unwrap()).collect();
    drop(journal);
    patch(&log, 1, locations[2].offset + 50, &[9; 10]);
    assert_eq!(open(&log, OURS).unwrap().1.len(), 2);
}

/// Invariant 1: a damaged record is never truncated if a later one shows that it was durable.
#[test]
fn damaged_durable_record_is_rejected() {
    let (_dir, log) = log_dir();
    let locations = written(&log, 5);
    patch(&log, 1, locations[1].offset + 50, &[9; 10]);
    let before = fs::read(log.join(file_name(1))).unwrap();
    let error = open(&log, OURS).err().unwrap().to_string();
    assert!(error.contains("damaged at byte"), "{error}");
    assert_eq!(fs::read(log.join(file_name(1))).unwrap(), before);
}

/// Invariant 1: only the high-water mark reveals this damage, because no record follows it.
#[test]
fn journal_that_lost_its_end_is_rejected() {
    let (_dir, log) = log_dir();
    let locations = written(&log, 5);
    let file = log.join(file_name(1));
    let whole = fs::read(&file).unwrap();
    let zeroed = |from: u64| {
        let mut bytes = whole.clone();
        bytes[from as usize..].fill(0);
        bytes
    };
    let end = locations[3].offset + u64::from(locations[3].length);
    let damaged = [
        ("its last record is zeros", zeroed(end)),
        ("half of it is zeros", zeroed(locations[2].offset)),
        ("all of it is zeros", zeroed(0)),
        ("it was truncated", whole[..end as usize].to_vec()),
        ("it was emptied", Vec::new()),
        (
            "its last record is torn",
            [&whole[..end as usize + 30], &[9; 10], &whole[end as usize + 40..]].concat(),
        ),
    ];
    for (what, bytes) in damaged {
        fs::write(&file, &bytes).unwrap();
        let error = open(&log, OURS).err().unwrap_or_else(|| panic!("{what}, but it opens")).to_string();
        assert!(error.contains("durable") && error.contains("remove this server"), "{what}: {error}");
        if bytes.iter().any(|byte| *byte != 0) {
            assert_eq!(fs::read(&file).unwrap(), bytes, "{what}: it was changed");
        }
    }
    for removed in [&file, &log] {
        fs::remove_file(removed).or_else(|_| fs::remove_dir_all(removed)).unwrap();
        assert!(open(&log, OURS).err().unwrap().to_string().contains("ends with record 0, and record 5 was"));
    }
    // Once the loss is accepted, the remaining records are the whole journal.
    fs::write(&file, zeroed(end)).unwrap();
    let (journal, found) = open_as(&log, OURS, LostEnd::Accepted).unwrap();
    assert_eq!(found.len(), 4);
    journal.push(1, b"new").unwrap();
    wait(&journal).unwrap();
    drop(journal);
    assert_eq!(open(&log, OURS).unwrap().1.len(), 5);
    // A journal from before high-water marks existed has none.
    fs::remove_file(high_water_path(&log)).unwrap();
    assert_eq!(open(&log, OURS).unwrap().1.len(), 5);
}

/// A large record is written without a sync. It counts as durable once a later round has flushed it.
#[test]
fn later_flush_makes_earlier_writes_durable() {
    let (_dir, log) = log_dir();
    let (journal, _) = open(&log, OURS).unwrap();
    for n in 1..=10 {
        let location = journal.push(1, &vec![n; PIECE_BYTES]).unwrap();
        let is_written = || {
            let mut end = [0; 100];
            let file = fs::File::open(log.join(file_name(1)))?;
            file.read_exact_at(&mut end, location.offset + u64::from(location.length) - 100)?;
            io::Result::Ok(end == [n; 100])
        };
        while !is_written().is_ok_and(|written| written) {
            std::thread::yield_now();
        }
        assert_eq!(journal.durable.load(Ordering::Acquire), u64::from(n) - 1);
        wait(&journal).unwrap();
        assert_eq!(journal.durable.load(Ordering::Acquire), u64::from(n));
    }
}

#[test]
fn missing_segment_is_rejected() {
    let (_dir, log) = log_dir();
    let (journal, _) = open(&log, OURS).unwrap();
    for n in 0..3u8 {
        journal.push(n, b"x").unwrap();
        journal.rotate().unwrap();
    }
    journal.push(3, b"x").unwrap();
    wait(&journal).unwrap();
    drop(journal);
    fs::remove_file(log.join(file_name(2))).unwrap();
    let error = open(&log, OURS).err().unwrap().to_string();
    assert!(error.contains("file 2 of the log is missing"), "{error}");
}

/// Invariant 2.
#[test]
fn foreign_journals_are_rejected() {
    let (_dir, log) = log_dir();
    written(&log, 2);
    let other = Owner { cluster: ClusterId([8; 16]), ..OURS };
    assert!(open(&log, other).err().unwrap().to_string().contains("another cluster"));
    let other = Owner { server: 4, ..OURS };
    assert!(open(&log, other).err().unwrap().to_string().contains("server 0000000000000003"));
    patch(&log, 1, 8, &9u32.to_le_bytes());
    assert!(open(&log, OURS).err().unwrap().to_string().contains("format 9"));
    patch(&log, 1, 0, b"SOMETHING");
    assert!(open(&log, OURS).err().unwrap().to_string().contains("not a file of a namespace's log"));
}

struct Failing(AtomicBool);

impl Disk for Failing {
    fn write(&self, file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
        RealDisk.write(file, bytes, offset)
    }

    fn sync(&self, file: &File) -> io::Result<()> {
        if self.0.swap(false, Ordering::SeqCst) { Err(io::Error::other("EIO")) } else { RealDisk.sync(file) }
    }
}

/// Invariant 3: after one failed flush, later syncs fail even though the disk works again.
#[test]
fn nothing_is_durable_after_a_failed_flush() {
    let (_dir, log) = log_dir();
    let disk = Arc::new(Failing(AtomicBool::new(false)));
    let journal =
        Journal::open(&log, OURS, disk.clone(), DirGuard::default(), LostEnd::Rejected, |_, _, _| Ok(()))
            .unwrap();
    journal.push(1, b"a").unwrap();
    wait(&journal).unwrap();
    disk.0.store(true, Ordering::SeqCst);
    journal.push(1, b"b").unwrap();
    assert!(wait(&journal).is_err());
    journal.push(1, b"c").unwrap();
    assert!(wait(&journal).is_err());
    drop(journal);
    assert_eq!(open(&log, OURS).unwrap().1[0].1, b"a");
}

/// Format 1, byte for byte.
#[test]
fn journal_layout_is_golden() {
    let (_dir, log) = log_dir();
    let (journal, _) = open(&log, OURS).unwrap();
    journal.push(5, b"hi").unwrap();
    wait(&journal).unwrap();
    drop(journal);
    let bytes = fs::read(log.join("00000000000000000001.log")).unwrap();
    let mut expected = b"BRYDRLOG\x01\0\0\0".to_vec();
    expected.extend([7; 16]);
    expected.extend([3, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0]);
    let sum = crc32c::crc32c(&expected);
    expected.extend(sum.to_le_bytes());
    let record = [[1, 0, 0, 0, 0, 0, 0, 0], [0; 8]].concat();
    let body = [record.as_slice(), &[5], b"hi"].concat();
    expected.extend(2u32.to_le_bytes());
    expected.extend(crc32c::crc32c(&body).to_le_bytes());
    expected.extend(body);
    assert_eq!(bytes[..expected.len()], expected);
    assert!(bytes[expected.len()..].iter().all(|b| *b == 0));
}
