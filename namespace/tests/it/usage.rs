//! Usage accounting and quotas, for directories and users.

use namespace::store::{Read, keys};
use wire::id::Ino;
use wire::meta::volume::{NewSnapshot, ROLLBACK_PREFIX, VolumeRequest};
use wire::meta::*;
use wire::status::FsError;
use wire::version::Added;

use crate::harness::{ROOT, World, name, new};
use crate::snapshots::{manage, manual, taken};

const BLOCK: u64 = 4096;

impl World {
    fn quota(&mut self, of: QuotaOf) -> Quota {
        match self.fs(FsRequest::GetQuota(of)) {
            Ok(FsReply::Quotas(mut quotas)) if quotas.len() == 1 => quotas.remove(0),
            other => panic!("{other:?}"),
        }
    }

    /// The blocks, files and directories below a directory.
    fn usage(&mut self, dir: Ino) -> (u64, u64, u64) {
        let Usage { bytes, files, dirs } = self.quota(QuotaOf::Dir(dir)).usage;
        (bytes / BLOCK, files, dirs)
    }

    fn limit(&mut self, of: QuotaOf, bytes: Option<u64>, files: Option<u64>) {
        let limits = Limits { bytes, files };
        assert_eq!(self.fs(FsRequest::SetQuota { of, limits }), Ok(FsReply::Done));
    }

    fn make(&mut self, parent: Ino, text: &str) -> Result<(), FsError> {
        let (kind, rdev) = (FileKind::File, 0);
        match self.fs(FsRequest::Mknod { parent, name: name(text), new: new(0o644), kind, rdev }) {
            Ok(_) => Ok(()),
            Err(wire::status::Status::Fs(error)) => Err(error),
            Err(other) => panic!("{other:?}"),
        }
    }

    /// Allocates `blocks` more blocks. Returns whether the quota allows further writes.
    fn write(&mut self, ino: Ino, blocks: i64) -> bool {
        let mtime = Timestamp { secs: self.now, nanos: 5 };
        let allocated_delta_bytes = blocks * BLOCK as i64;
        let written = Some(Written { end: 1, mtime, allocated_delta_bytes });
        self.acquire(ino);
        !self.flush(ino, |empty| Flush { written, release: true, ..empty }).is_full
    }
}

/// Usage follows creates, writes, renames and unlinks, at every depth.
#[test]
fn usage_follows_every_operation() {
    let mut world = World::new();
    let (a, b) = (world.mkdir(ROOT, "a"), world.mkdir(ROOT, "b"));
    let sub = world.mkdir(a, "sub");
    let deep = world.mkdir(sub, "deep");
    world.written_file(deep, "file", 3 * BLOCK);
    assert_eq!((world.usage(ROOT), world.usage(a), world.usage(deep)), ((3, 1, 4), (3, 1, 2), (3, 1, 0)));
    world.rename((a, "sub"), (b, "sub"), RenameMode::Replace).unwrap();
    assert_eq!((world.usage(ROOT), world.usage(a), world.usage(b)), ((3, 1, 4), (0, 0, 0), (3, 1, 2)));
    // A rename that replaces a file, and then an exchange.
    world.written_file(a, "new", BLOCK);
    world.rename((a, "new"), (deep, "file"), RenameMode::Replace).unwrap();
    assert_eq!((world.usage(ROOT), world.usage(b)), ((1, 1, 4), (1, 1, 2)));
    world.written_file(a, "large", 9 * BLOCK);
    world.rename((a, "large"), (b, "sub"), RenameMode::Exchange).unwrap();
    assert_eq!((world.usage(ROOT), world.usage(a), world.usage(b)), ((10, 2, 4), (1, 1, 2), (9, 1, 0)));
    world.rename((ROOT, "a"), (b, "a"), RenameMode::Replace).unwrap();
    assert_eq!((world.usage(ROOT), world.usage(b)), ((10, 2, 4), (10, 2, 3)));
    world.assert_consistent();
    // An unlinked file counts for its owner until it is freed, but for no directory.
    world.unlink(b, "sub").unwrap();
    assert_eq!(
        (world.usage(b), world.quota(QuotaOf::User(10)).usage.bytes),
        ((1, 1, 3), 10 * BLOCK + 3 * BLOCK)
    );
    world.reopen();
    world.assert_consistent();
}

/// Invariant 2 of `tree::replicated::usage`.
#[test]
fn hard_linked_file_counts_once() {
    let mut world = World::new();
    let (a, b, c) = (world.mkdir(ROOT, "a"), world.mkdir(ROOT, "b"), world.mkdir(ROOT, "c"));
    let file = world.written_file(a, "one", 2 * BLOCK);
    for (dir, text) in [(b, "two"), (c, "three")] {
        world.fs(FsRequest::Link { ino: file, parent: dir, name: name(text), checked: None.into() }).unwrap();
    }
    let usage = |world: &mut World| [a, b, c, ROOT].map(|dir| world.usage(dir).0);
    assert_eq!(usage(&mut world), [0, 0, 2, 2]);
    world.unlink(b, "two").unwrap();
    assert_eq!(usage(&mut world), [0, 0, 2, 2]);
    assert_eq!(world.paths(&[file]), ["/c/three"]);
    world.unlink(c, "three").unwrap();
    assert_eq!((usage(&mut world), world.paths(&[file])), ([2, 0, 0, 2], vec!["/a/one".to_owned()]));
    world.fs(FsRequest::Link { ino: file, parent: b, name: name("again"), checked: None.into() }).unwrap();
    world.rename((a, "one"), (c, "moved"), RenameMode::Replace).unwrap();
    assert_eq!(usage(&mut world), [0, 0, 2, 2]);
    world.write(file, 1);
    assert_eq!(usage(&mut world), [0, 0, 3, 3]);
    world.assert_consistent();
}

/// Invariant 3 of `tree::replicated::usage`, for directories.
#[test]
fn directory_quota_stops_growth() {
    let mut world = World::new();
    let (home, other) = (world.mkdir(ROOT, "home"), world.mkdir(ROOT, "other"));
    let ann = world.mkdir(home, "ann");
    let file = world.written_file(ann, "file", 2 * BLOCK);
    world.written_file(other, "large", 5 * BLOCK);
    world.limit(QuotaOf::Dir(home), Some(4 * BLOCK), Some(4));
    assert!(!world.acquire(file).is_full);
    assert!(world.write(file, 1));
    let exceeded = Err(wire::status::Status::Fs(FsError::QuotaExceeded));
    assert_eq!(world.rename((other, "large"), (ann, "large"), RenameMode::Replace), exceeded);
    // A flush succeeds even over the limit. Only later creates fail.
    assert!(!world.write(file, 3));
    assert_eq!(world.usage(home), (6, 1, 1));
    assert_eq!(world.make(ann, "new"), Err(FsError::QuotaExceeded));
    assert!(world.acquire(file).is_full);
    // A rename within the quota's directory, or out of it, is allowed.
    world.rename((ann, "file"), (home, "file"), RenameMode::Replace).unwrap();
    let elsewhere = world.written_file(other, "small", 0);
    assert!(world.write(elsewhere, 1), "no quota covers this file");
    world.rename((home, "file"), (other, "file"), RenameMode::Replace).unwrap();
    assert!(world.write(file, 1));
    for text in ["1", "2", "3"] {
        world.make(ann, text).unwrap();
    }
    assert_eq!(world.make(ann, "4"), Err(FsError::QuotaExceeded));
    let mkdir = FsRequest::Mkdir { parent: home, name: name("dir"), new: new(0o755) };
    assert_eq!(world.err(mkdir), FsError::QuotaExceeded);
    world.unlink(ann, "1").unwrap();
    world.make(ann, "4").unwrap();
    world.assert_consistent();
    // A quota is no longer listed once its directory is removed or its limits are cleared.
    world.limit(QuotaOf::Dir(ann), Some(1), None);
    let listed = |world: &mut World| match world.fs(FsRequest::ListQuotas) {
        Ok(FsReply::Quotas(quotas)) => quotas.into_iter().filter_map(|quota| quota.path).collect::<Vec<_>>(),
        other => panic!("{other:?}"),
    };
    assert_eq!(listed(&mut world), ["/home", "/home/ann"]);
    for text in ["2", "3", "4"] {
        world.unlink(ann, text).unwrap();
    }
    world.fs(FsRequest::Rmdir { parent: home, name: name("ann"), checked: Default::default() }).unwrap();
    world.limit(QuotaOf::Dir(home), None, None);
    assert_eq!(listed(&mut world), Vec::<bytes::Bytes>::new());
    world.assert_consistent();
}

/// Invariant 3 of `tree::replicated::usage`, for users.
#[test]
fn user_quota_stops_growth() {
    let mut world = World::new();
    let dir = world.mkdir(ROOT, "dir");
    let user = QuotaOf::User(10);
    let chown = |ino: Ino, uid: u32| FsRequest::SetAttr {
        ino,
        changes: AttrChanges { uid: Some(uid), ..AttrChanges::default() },
        checked: None.into(),
    };
    world.limit(QuotaOf::EachUser, None, Some(3));
    world.make(dir, "1").unwrap();
    world.make(dir, "2").unwrap();
    assert_eq!(world.make(dir, "3"), Err(FsError::QuotaExceeded), "the directory is the third inode");
    // A user's own limits replace the default ones.
    world.limit(user, Some(9 * BLOCK), None);
    world.make(dir, "3").unwrap();
    let given = world.lookup(dir, "3").unwrap().ino;
    world.fs(chown(given, 0)).unwrap();
    assert_eq!(world.quota(user).usage, Usage { bytes: 0, files: 2, dirs: 1 });
    world.limit(user, None, Some(3));
    assert_eq!(world.err(chown(given, 10)), FsError::QuotaExceeded);
    // Root cannot have a quota.
    let limits = Limits { bytes: None, files: Some(0) };
    assert_eq!(world.err(FsRequest::SetQuota { of: QuotaOf::User(0), limits }), FsError::Invalid);
    world.reopen();
    assert_eq!(world.quota(user).limits, Limits { bytes: None, files: Some(3) });
    world.assert_consistent();
}

#[test]
fn holder_learns_that_the_owners_quota_is_used_up() {
    let mut world = World::new();
    let file = world.file(ROOT, "file");
    world.limit(QuotaOf::User(10), Some(2 * BLOCK), None);
    assert!(world.write(file, 1));
    assert!(!world.write(file, 4), "the flush succeeds over the limit");
    assert_eq!(world.quota(QuotaOf::User(10)).usage.bytes, 5 * BLOCK);
    assert!(world.acquire(file).is_full);
    world.set_size(file, 0);
    assert!(!world.flush(file, |empty| empty).is_full);
    world.assert_consistent();
}

/// Opening a state from before usage accounting counts its usage.
#[test]
fn usage_of_an_older_state_is_counted_on_open() {
    let mut world = World::new();
    let dir = world.mkdir(ROOT, "dir");
    let file = world.written_file(dir, "file", BLOCK);
    world.fs(FsRequest::Link { ino: file, parent: ROOT, name: name("hard"), checked: None.into() }).unwrap();
    let before = world.store().dump();
    for tag in [&b"G"[..], b"Y", b"Z"] {
        for (key, _) in world.store().all(tag).unwrap() {
            world.store().put_raw(&key, None);
        }
    }
    world.store().put_raw(keys::COUNTS_USAGE, None);
    world.reopen();
    assert_eq!(world.store().dump(), before);
}

/// A reservation is all or nothing, is not counted again when it is written, and ends with a punch or a truncation.
#[test]
fn reservation_counts_against_the_quota() {
    let mut world = World::new();
    let dir = world.mkdir(ROOT, "dir");
    world.limit(QuotaOf::Dir(dir), Some(10 * BLOCK), None);
    let change = |world: &mut World, ino, blocks: std::ops::Range<u64>, reserves| {
        let change = ReservationChange { start: blocks.start * BLOCK, end: blocks.end * BLOCK, reserves };
        let storage = Some(Storage::Reserve(wire::version::Added(change)));
        world.acquire(ino);
        world.try_flush(ino, |empty| Flush { storage, release: true, ..empty }).map(|_| world.usage(dir).0)
    };
    let (log, image) = (world.written_file(dir, "log", 2 * BLOCK), world.file(dir, "image"));
    assert_eq!(change(&mut world, log, 2..3, true), Ok(3), "it counts in addition to the data");
    assert_eq!(change(&mut world, image, 0..8, true), Err(FsError::QuotaExceeded.into()));
    assert_eq!(change(&mut world, image, 0..6, true), Ok(9));
    assert_eq!(change(&mut world, image, 0..6, true), Ok(9));
    world.set_size(image, 6 * BLOCK);
    assert!(world.write(image, 1));
    world.assert_consistent();
    assert_eq!(change(&mut world, image, 4..5, false), Ok(8));
    assert_eq!(world.acquire(image).reserved.bytes(), 5 * BLOCK);
    world.release(image);
    world.set_size(image, 2 * BLOCK);
    assert_eq!(world.usage(dir).0, 5);
    world.assert_consistent();
}

#[test]
fn separate_quota_replaces_that_of_the_user() {
    let mut world = World::new();
    let [home, first, second] = ["home", "first", "second"].map(|text| world.mkdir(ROOT, text));
    for (dir, number) in [(first, 1), (second, 2)] {
        world.limit(QuotaOf::Separate(Added(SeparateQuota { dir, number })), Some(2 * BLOCK), Some(4));
    }
    world.limit(QuotaOf::User(10), Some(BLOCK), None);
    let large = world.file(home, "large");
    assert!(!world.write(large, 100));
    assert_eq!(world.make(home, "more"), Err(FsError::QuotaExceeded));
    let own = world.quota(QuotaOf::User(10)).usage;

    let below = world.mkdir(first, "below");
    let record = world.file(below, "record");
    assert!(world.write(record, 1));
    world.make(first, "last").unwrap();
    assert_eq!(world.make(below, "more"), Err(FsError::QuotaExceeded), "the quota has four inodes");
    world.rename((below, "record"), (home, "record"), RenameMode::Replace).unwrap();
    assert!(!world.write(record, 1), "a file keeps its quota when it moves");
    world.make(second, "command").unwrap();
    assert_eq!(world.quota(QuotaOf::User(10)).usage, own);
    let Ok(FsReply::Quotas(listed)) = world.fs(FsRequest::ListQuotas) else { panic!("no list") };
    assert!(listed.iter().all(|quota| matches!(quota.of, QuotaOf::User(0 | 10))), "{listed:?}");
    world.assert_consistent();
}

#[test]
fn quota_lets_a_running_rollback_pass() {
    let (mut world, volume) = World::with_volume();
    world.written_file(volume, "file", 2 * BLOCK);
    world.limit(QuotaOf::Dir(volume), Some(BLOCK), None);
    let by_root = NewSnapshot { uid: 0, ..manual(volume, "start") };
    let start = taken(volume, world.fs(manage(VolumeRequest::Take(by_root))));
    let temporary = |id: u64, number: u32| format!("{ROLLBACK_PREFIX}{id}-{number}");
    let tag = name("in-use:undo:1.0");
    assert_eq!(world.make(volume, &temporary(start.id.0, 0)), Err(FsError::QuotaExceeded), "no command runs");
    world.fs(manage(VolumeRequest::Hold(start, tag.clone()))).unwrap();
    assert_eq!(world.make(volume, &temporary(start.id.0, 0)), Ok(()));
    for other in ["new".to_owned(), temporary(start.id.0 + 1, 0)] {
        assert_eq!(world.make(volume, &other), Err(FsError::QuotaExceeded), "{other}");
    }
    world.fs(manage(VolumeRequest::Release(start, tag))).unwrap();
    assert_eq!(world.make(volume, &temporary(start.id.0, 1)), Err(FsError::QuotaExceeded));
    world.fs(manage(VolumeRequest::Hold(start, name("in-use:diff:1.0")))).unwrap();
    assert_eq!(world.make(volume, &temporary(start.id.0, 1)), Err(FsError::QuotaExceeded), "another command");

    world.limit(QuotaOf::Dir(volume), None, Some(2));
    let own = world.snapshot(volume, "own");
    world.fs(manage(VolumeRequest::Hold(own, name("in-use:undo:2.0")))).unwrap();
    let made = (0..4).take_while(|number| world.make(volume, &temporary(own.id.0, *number)).is_ok());
    assert!((1..=2).contains(&made.count()), "a user's rollback gets twice the limit");
    world.assert_consistent();
}
