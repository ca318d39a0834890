//! Inline data under the write lease.

use bytes::Bytes;
use namespace::command::Op;
use wire::id::Ino;
use wire::meta::*;
use wire::status::{FsError, Status};

use crate::harness::{ROOT, World, acquire, file_state, name, new, truncation, written};

fn inline(bytes: &[u8]) -> Storage {
    Storage::Inline(Bytes::copy_from_slice(bytes))
}

impl World {
    fn try_store(&mut self, ino: Ino, storage: Storage) -> Result<FsReply, Status> {
        self.try_flush(ino, |empty| Flush { storage: Some(storage), ..empty })
    }

    fn store_as(&mut self, ino: Ino, storage: Storage) -> FileState {
        file_state(self.try_store(ino, storage))
    }

    /// A file with the inline data `hello`, whose creator still holds the write lease.
    fn inline_file(&mut self) -> Ino {
        let (parent, access) = (ROOT, Access::Write);
        let create =
            FsRequest::Create { parent, name: name("file"), new: new(0o644), exclusive: true, access };
        let ino = self.attr_of(create).ino;
        self.store_as(ino, inline(b"hello"));
        ino
    }

    fn inline_data(&mut self, ino: Ino) -> Option<Bytes> {
        match self.fs(FsRequest::ReadInline { ino }) {
            Ok(FsReply::InlineFile { data: content, .. }) => Some(content),
            Ok(FsReply::Attr(attr)) if !attr.kept => None,
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn only_an_exclusive_holder_stores_inline_data() {
    let mut world = World::new();
    let ino = world.inline_file();
    let attr = world.attr(ino);
    assert_eq!((attr.kept, attr.size, attr.allocated_bytes), (true, 5, 4096));
    assert_eq!(world.store_as(ino, inline(b"bye")).attr.size, 3);
    for bytes in [&b""[..], &[1; MAX_INLINE_BYTES + 1]] {
        assert_eq!(world.try_store(ino, inline(bytes)), Err(FsError::Invalid.into()));
    }
    assert_eq!(world.inline_data(ino).unwrap(), "bye");
    let shared = world.file(ROOT, "shared");
    world.acquire_shared(shared);
    assert_eq!(world.try_store(shared, inline(b"small")), Err(Status::Malformed));
    world.assert_consistent();
}

#[test]
fn declined_flush_changes_nothing() {
    let mut world = World::new();
    let ino = world.written_file(ROOT, "on bricks", 100);
    let (attr, lease) = (world.acquire(ino).attr, world.lease(ino));
    let (storage, then) = (Some(inline(b"small")), truncation(3, world.at()));
    let reply = world.try_flush(ino, |empty| Flush { storage, then, release: true, ..empty });
    assert_eq!(reply, Ok(FsReply::NotInline(attr.clone())));
    assert_eq!((world.attr(ino), world.lease(ino)), (attr, lease));
}

#[test]
fn replacing_inline_data_updates_the_times() {
    let mut world = World::new();
    let ino = world.inline_file();
    let mtime = Some(SetTime::To(Timestamp { secs: 17, nanos: 0 }));
    let set = world.attr_of(FsRequest::SetAttr {
        ino,
        changes: AttrChanges { mtime, ..AttrChanges::default() },
        checked: None.into(),
    });
    let (storage, written) = (Some(inline(b"other")), written(5, Timestamp { secs: 1, nanos: 0 }));
    let file = world.flush(ino, |empty| Flush { storage, written, ..empty });
    assert!(file.attr.ctime > set.ctime && file.attr.mtime > set.mtime);
    assert_eq!(file.inline.unwrap(), "other");
    world.assert_consistent();
}

#[test]
fn one_session_at_a_time_moves_inline_data_to_bricks() {
    let mut world = World::new();
    let ino = world.inline_file();
    let (first, second) = (world.session, world.open_session(2));
    assert_eq!(world.store_as(ino, Storage::Moving).inline.unwrap(), "hello");
    world.session = second;
    assert_eq!(world.fs(acquire(ino, WriteMode::Shared, None)), Err(Status::Busy));
    world.evict(first);
    let granted = world.acquire_shared(ino);
    assert_eq!((granted.mode, granted.inline.unwrap()), (WriteMode::Exclusive, "hello".into()));
    assert!(world.machine.map().blocked.since(first).is_some_and(|since| since <= granted.map));
    world.store_as(ino, Storage::Moving);
    let moved = world.store_as(ino, Storage::Moved);
    assert_eq!((moved.inline, moved.attr.size, world.inline_data(ino)), (None, 5, None));
    assert_eq!(world.acquire_shared(ino).mode, WriteMode::Shared);
    world.assert_consistent();
}

/// If the file stayed inline, readers would get zeros for everything that the client has written to the bricks.
#[test]
fn resumed_lease_completes_the_move_to_the_bricks() {
    let mut world = World::new();
    let ino = world.inline_file();
    let lost = world.store_as(ino, Storage::Moving).versions.data;
    world.session = world.open_session(1);
    file_state(world.fs(acquire(ino, WriteMode::Exclusive, Some(lost))));
    let (storage, written) = (Some(Storage::Moved), written(9000, world.at()));
    let file = world.flush(ino, |empty| Flush { storage, written, release: true, ..empty });
    assert_eq!((file.attr.size, file.inline), (9000, None));
    world.assert_consistent();
}

/// Truncating a file to zero, or deleting it, removes its inline data.
#[test]
fn inline_data_is_removed_with_its_file() {
    let mut world = World::new();
    let ino = world.inline_file();
    assert_eq!(world.set_size(ino, 3).size, 3);
    assert_eq!(world.set_size(ino, 6).size, 6);
    assert_eq!(world.inline_data(ino).unwrap(), "hel", "the bytes after the inline data are zeros");
    assert!(!world.set_size(ino, 0).kept && world.inline_data(ino).is_none());
    assert!(world.store_as(ino, inline(b"again")).attr.kept);
    world.release(ino);
    world.unlink(ROOT, "file").unwrap();
    world.op(Op::Reclaim(vec![ino])).unwrap();
    assert_eq!(world.err(FsRequest::ReadInline { ino }), FsError::Stale);
    world.assert_consistent();
}

/// An evicted holder may have copied the data to the bricks. That copy must not show when the file grows.
#[test]
fn abandoned_copy_on_the_bricks_never_reappears() {
    let mut world = World::new();
    let ino = world.inline_file();
    world.store_as(ino, Storage::Moving);
    world.evict(world.session);
    world.session = world.open_session(2);
    assert!(world.set_size(ino, 0).kept && world.set_size(ino, 5).kept);
    assert_eq!(world.acquire(ino).inline, Some(Bytes::new()));
    world.assert_consistent();
}
