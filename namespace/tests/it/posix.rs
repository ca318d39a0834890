//! The POSIX semantics of each operation, one scenario a test.

use bytes::Bytes;
use namespace::command::Op;
use wire::chunk::MAX_FILE_BYTES;
use wire::id::Ino;
use wire::meta::*;
use wire::status::{FsError, Status};

use crate::harness::{ROOT, World, acquire, name, new, truncation};

fn changes() -> AttrChanges {
    AttrChanges::default()
}

/// Creating and removing names updates times and link counts as POSIX specifies.
#[test]
fn operations_update_times_and_link_counts() {
    let mut world = World::new();
    let dir = world.mkdir(ROOT, "dir");
    let before = world.attr(dir);
    let file = world.file(dir, "f");
    let after = world.attr(dir);
    assert!(after.mtime > before.mtime && after.ctime == after.mtime && after.nlink == 2);
    let made = world.attr(file);
    world.fs(FsRequest::Link { ino: file, parent: dir, name: name("g"), checked: None.into() }).unwrap();
    let linked = world.attr(file);
    assert_eq!((linked.nlink, linked.mtime), (2, made.mtime));
    assert!(linked.ctime > made.ctime);
    world.unlink(dir, "f").unwrap();
    assert!(world.attr(file).ctime > linked.ctime);
    world.mkdir(dir, "sub");
    assert_eq!(world.attr(dir).nlink, 3);
    let old = world.attr(file);
    world.rename((dir, "g"), (dir, "h"), RenameMode::Replace).unwrap();
    let moved = world.attr(file);
    assert!(moved.ctime > old.ctime && moved.mtime == old.mtime);
    world.assert_consistent();
}

/// A file's path follows renames of the file and of its ancestors. An unlinked file has no path.
#[test]
fn paths_follow_renames_and_links() {
    let mut world = World::new();
    let (a, b) = (world.mkdir(ROOT, "a"), world.mkdir(ROOT, "b"));
    let sub = world.mkdir(a, "sub");
    let (one, two) = (world.file(sub, "one"), world.file(b, "two"));
    assert_eq!(world.paths(&[one, two, sub, ROOT]), ["/a/sub/one", "/b/two", "/a/sub", ""]);
    world.rename((a, "sub"), (b, "moved"), RenameMode::Replace).unwrap();
    assert_eq!(world.paths(&[one, sub]), ["/b/moved/one", "/b/moved"]);
    world.rename((b, "two"), (sub, "one"), RenameMode::Exchange).unwrap();
    assert_eq!(world.paths(&[one, two]), ["/b/two", "/b/moved/one"]);
    world.rename((b, "two"), (sub, "one"), RenameMode::Replace).unwrap();
    assert_eq!(world.paths(&[one, two]), ["/b/moved/one", "?"]);
    world.rename((sub, "one"), (sub, "other"), RenameMode::Replace).unwrap();
    assert_eq!(world.paths(&[one]), ["/b/moved/other"]);
    world.fs(FsRequest::Link { ino: one, parent: a, name: name("link"), checked: None.into() }).unwrap();
    assert_eq!(world.paths(&[one]), ["/a/link"]);
    world.unlink(sub, "other").unwrap();
    assert_eq!(world.paths(&[one]), ["/a/link"]);
    world.assert_consistent();
    world.unlink(a, "link").unwrap();
    assert_eq!(world.paths(&[one, Ino(1 << 40)]), ["?", "?"]);
    world.assert_consistent();
}

/// An unnamed file (`O_TMPFILE`) is freed when it is closed, unless the session that has it open links it.
#[test]
fn unnamed_file_is_freed_unless_it_is_linked() {
    let mut world = World::new();
    let dir = world.mkdir(ROOT, "dir");
    let make = |world: &mut World| world.attr_of(FsRequest::CreateUnnamed { parent: dir, new: new(0o644) });
    let (kept, lost) = (make(&mut world), make(&mut world));
    assert_eq!((kept.nlink, kept.mode, kept.uid, kept.kind), (0, 0o644, 10, FileKind::File));
    assert_eq!(world.attr(dir).size, 0);
    world.assert_consistent();
    let reclaim = |world: &mut World| {
        world.op(Op::Reclaim(vec![kept.ino, lost.ino])).unwrap();
    };
    reclaim(&mut world);
    let link = |ino| FsRequest::Link { ino, parent: dir, name: name("named"), checked: None.into() };
    // A session that does not have the file open cannot link it.
    let (session, other) = (world.session, world.open_session(2));
    world.session = other;
    assert_eq!(world.err(link(kept.ino)), FsError::NotFound);
    world.session = session;
    assert_eq!(world.attr_of(link(kept.ino)).nlink, 1);
    assert_eq!(world.lookup(dir, "named").unwrap().ino, kept.ino);
    assert_eq!(world.paths(&[kept.ino, lost.ino]), ["/dir/named", "?"]);
    for ino in [kept.ino, lost.ino] {
        world.release(ino);
    }
    let late = FsRequest::Link { ino: lost.ino, parent: dir, name: name("late"), checked: None.into() };
    assert_eq!(world.err(late), FsError::NotFound);
    reclaim(&mut world);
    assert_eq!(world.attr(kept.ino).nlink, 1);
    assert_eq!(world.err(FsRequest::GetAttr { ino: lost.ino }), FsError::Stale);
    world.assert_consistent();
    world.unlink(dir, "named").unwrap();
    reclaim(&mut world);
    assert_eq!(world.err(FsRequest::GetAttr { ino: kept.ino }), FsError::Stale);
    world.assert_consistent();
    world.fs(FsRequest::Rmdir { parent: ROOT, name: name("dir"), checked: Default::default() }).unwrap();
    assert_eq!(world.err(FsRequest::CreateUnnamed { parent: dir, new: new(0o644) }), FsError::NotFound);
}

/// A rename leaves a whiteout whether or not the target exists. A rename onto a hard link of the same file leaves
/// none.
#[test]
fn rename_may_leave_a_whiteout() {
    let mut world = World::new();
    let (file, other) = (world.file(ROOT, "f"), world.file(ROOT, "other"));
    for to in ["new", "other"] {
        world.rename((ROOT, "f"), (ROOT, to), RenameMode::Whiteout).unwrap();
        assert_eq!(world.lookup(ROOT, to).unwrap().ino, file);
        let left = world.lookup(ROOT, "f").unwrap();
        assert_eq!((left.kind, left.rdev, left.mode, left.nlink), (FileKind::CharDevice, 0, 0, 1));
        world.assert_consistent();
        world.rename((ROOT, to), (ROOT, "f"), RenameMode::Replace).unwrap();
    }
    assert_eq!(world.attr(other).nlink, 0);
    world.fs(FsRequest::Link { ino: file, parent: ROOT, name: name("twin"), checked: None.into() }).unwrap();
    world.rename((ROOT, "f"), (ROOT, "twin"), RenameMode::Whiteout).unwrap();
    assert_eq!(world.lookup(ROOT, "f").unwrap().ino, file);
    world.assert_consistent();
}

/// With `RENAME_NOREPLACE`, a failed rename leaves no whiteout.
#[test]
fn failed_rename_leaves_no_whiteout() {
    let mut world = World::new();
    let (file, other) = (world.file(ROOT, "f"), world.file(ROOT, "other"));
    let rejected = world.rename((ROOT, "f"), (ROOT, "other"), RenameMode::NoReplaceWhiteout);
    assert_eq!(rejected, Err(Status::Fs(FsError::Exists)));
    assert_eq!(world.lookup(ROOT, "f").unwrap().ino, file);
    assert_eq!(world.lookup(ROOT, "other").unwrap().ino, other);
    world.rename((ROOT, "f"), (ROOT, "new"), RenameMode::NoReplaceWhiteout).unwrap();
    assert_eq!(world.lookup(ROOT, "new").unwrap().ino, file);
    let left = world.lookup(ROOT, "f").unwrap();
    assert_eq!((left.kind, left.rdev), (FileKind::CharDevice, 0));
    world.assert_consistent();
}

/// The times of an inode strictly grow even when the clock goes back, unless a request sets them explicitly.
#[test]
fn times_grow_strictly() {
    let mut world = World::new();
    let file = world.file(ROOT, "f");
    let mut last = world.attr(file);
    for _ in 0..5 {
        world.now -= 50;
        let now = world.set_size(file, 0);
        assert!(now.ctime > last.ctime && now.mtime > last.mtime);
        last = now;
    }
    let old = Timestamp { secs: -5, nanos: 1 };
    let set = world.attr_of(FsRequest::SetAttr {
        ino: file,
        changes: AttrChanges { mtime: Some(SetTime::To(old)), atime: Some(SetTime::To(old)), ..changes() },
        checked: None.into(),
    });
    assert_eq!((set.mtime, set.atime), (old, old));
    assert!(set.ctime > last.ctime);
    let bad = Timestamp { secs: 0, nanos: 1_000_000_000 };
    let changes = AttrChanges { mtime: Some(SetTime::To(bad)), ..changes() };
    assert_eq!(world.err(FsRequest::SetAttr { ino: file, changes, checked: None.into() }), FsError::Invalid);
}

/// A set-group-id directory passes its group to all new entries, and the bit to new directories.
#[test]
fn set_group_id_is_inherited() {
    let mut world = World::new();
    let dir = world.mkdir(ROOT, "dir");
    let changes = AttrChanges { mode: Some(0o2775), gid: Some(77), ..changes() };
    world.attr_of(FsRequest::SetAttr { ino: dir, changes, checked: None.into() });
    let sub = world.mkdir(dir, "sub");
    let sub = world.attr(sub);
    assert_eq!((sub.gid, sub.mode, sub.uid), (77, 0o2755, 10));
    let file = world.file(dir, "f");
    let file = world.attr(file);
    assert_eq!((file.gid, file.mode), (77, 0o644));
    let deeper = world.file(sub.ino, "g");
    assert_eq!(world.attr(deeper).gid, 77);
}

#[test]
fn invalid_operations_fail_with_the_right_errno() {
    let mut world = World::new();
    let dir = world.mkdir(ROOT, "dir");
    let file = world.file(ROOT, "file");
    let n = || name("x");
    let (parent, absent) = (file, Ino(999));
    assert_eq!(world.err(FsRequest::Mkdir { parent, name: n(), new: new(0) }), FsError::NotDirectory);
    assert_eq!(world.err(FsRequest::Mkdir { parent: absent, name: n(), new: new(0) }), FsError::Stale);
    assert_eq!(world.err(FsRequest::Lookup { parent, name: n() }), FsError::NotDirectory);
    assert_eq!(world.err(FsRequest::Lookup { parent: absent, name: n() }), FsError::Stale);
    assert_eq!(world.err(FsRequest::Lookup { parent: ROOT, name: n() }), FsError::NotFound);
    assert_eq!(world.err(FsRequest::GetAttr { ino: absent }), FsError::Stale);
    assert_eq!(world.err(FsRequest::Readlink { ino: file }), FsError::Invalid);
    assert_eq!(
        world.err(FsRequest::Link { ino: dir, parent: ROOT, name: n(), checked: None.into() }),
        FsError::NotPermitted
    );
    assert_eq!(
        world.err(FsRequest::Unlink { parent: ROOT, name: name("dir"), checked: Default::default() }),
        FsError::IsDirectory
    );
    assert_eq!(
        world.err(FsRequest::Rmdir { parent: ROOT, name: name("file"), checked: Default::default() }),
        FsError::NotDirectory
    );
    world.file(dir, "in");
    assert_eq!(
        world.err(FsRequest::Rmdir { parent: ROOT, name: name("dir"), checked: Default::default() }),
        FsError::NotEmpty
    );
    assert_eq!(
        world.err(FsRequest::Mknod {
            parent: ROOT,
            name: n(),
            new: new(0),
            kind: FileKind::Directory,
            rdev: 0
        }),
        FsError::Invalid
    );
    assert_eq!(world.err(acquire(dir, WriteMode::Exclusive, None)), FsError::IsDirectory);
    world.acquire(file);
    let then = truncation(MAX_FILE_BYTES + 1, world.at());
    assert_eq!(world.try_flush(file, |empty| Flush { then, ..empty }), Err(FsError::TooLarge.into()));
    let long = Bytes::from(vec![b'x'; MAX_SYMLINK_BYTES + 1]);
    assert_eq!(
        world.err(FsRequest::Symlink { parent: ROOT, name: n(), target: long, new: new(0) }),
        FsError::NameTooLong
    );
    world.assert_consistent();
}

/// A removed directory that is still open is empty, and no entry can be added to it.
#[test]
fn removed_directory_accepts_no_entry() {
    let mut world = World::new();
    let dir = world.mkdir(ROOT, "dir");
    world.fs(FsRequest::Rmdir { parent: ROOT, name: name("dir"), checked: Default::default() }).unwrap();
    assert_eq!(world.attr(dir).nlink, 0);
    assert_eq!(world.err(FsRequest::Mkdir { parent: dir, name: name("x"), new: new(0) }), FsError::NotFound);
    let file = world.file(ROOT, "f");
    assert_eq!(
        world.err(FsRequest::Link { ino: file, parent: dir, name: name("x"), checked: None.into() }),
        FsError::NotFound
    );
    let moved = world.rename((ROOT, "f"), (dir, "f"), RenameMode::Replace);
    assert_eq!(moved, Err(Status::Fs(FsError::NotFound)));
    assert_eq!(world.page(dir, wire::id::DirCookie(0), 10), (Vec::new(), true));
    world.unlink(ROOT, "f").unwrap();
    assert_eq!(
        world.err(FsRequest::Link { ino: file, parent: ROOT, name: name("y"), checked: None.into() }),
        FsError::NotFound
    );
    world.assert_consistent();
}

/// A rename updates a directory's `..` and never moves it into itself. An exchange works across parents.
#[test]
fn directory_rename_updates_its_parent() {
    let mut world = World::new();
    let (a, b) = (world.mkdir(ROOT, "a"), world.mkdir(ROOT, "b"));
    let sub = world.mkdir(a, "sub");
    let deep = world.mkdir(sub, "deep");
    for to in [sub, deep] {
        let moved = world.rename((a, "sub"), (to, "x"), RenameMode::Replace);
        assert_eq!(moved, Err(Status::Fs(FsError::Invalid)));
    }
    // An ancestor is never empty, so it cannot be replaced.
    let moved = world.rename((sub, "deep"), (ROOT, "a"), RenameMode::Replace);
    assert_eq!(moved, Err(Status::Fs(FsError::NotEmpty)));
    let moved = world.rename((sub, "deep"), (ROOT, "a"), RenameMode::Exchange);
    assert_eq!(moved, Err(Status::Fs(FsError::Invalid)));
    world.rename((a, "sub"), (b, "sub"), RenameMode::Replace).unwrap();
    assert_eq!(world.attr_of(FsRequest::LookupParent { ino: sub }).ino, b);
    assert_eq!((world.attr(a).nlink, world.attr(b).nlink), (2, 3));
    let file = world.file(a, "f");
    world.rename((a, "f"), (b, "sub"), RenameMode::Exchange).unwrap();
    assert_eq!(world.lookup(a, "f").unwrap().ino, sub);
    assert_eq!(world.lookup(b, "sub").unwrap().ino, file);
    assert_eq!(world.attr_of(FsRequest::LookupParent { ino: sub }).ino, a);
    assert_eq!((world.attr(a).nlink, world.attr(b).nlink), (3, 2));
    world.assert_consistent();
}

#[test]
fn rename_onto_a_hard_link_of_itself_does_nothing() {
    let mut world = World::new();
    let file = world.file(ROOT, "f");
    world.fs(FsRequest::Link { ino: file, parent: ROOT, name: name("g"), checked: None.into() }).unwrap();
    let before = world.attr(file);
    world.rename((ROOT, "f"), (ROOT, "g"), RenameMode::Replace).unwrap();
    assert_eq!(world.attr(file), before);
    assert!(world.lookup(ROOT, "f").is_ok() && world.lookup(ROOT, "g").is_ok());
    let moved = world.rename((ROOT, "f"), (ROOT, "g"), RenameMode::NoReplace);
    assert_eq!(moved, Err(Status::Fs(FsError::Exists)));
}

#[test]
fn link_count_is_limited() {
    let mut world = World::new();
    let file = world.file(ROOT, "f");
    let mut commands = Vec::new();
    for i in 1..MAX_LINKS {
        let link =
            FsRequest::Link { ino: file, parent: ROOT, name: name(&format!("l{i}")), checked: None.into() };
        let mut command = world.command(link);
        let who = command.caller.as_mut().unwrap();
        who.answered_below = who.seq;
        commands.push(command);
    }
    for some in commands.chunks(1000) {
        assert!(world.batch(some.to_vec()).answers.iter().all(Result::is_ok));
    }
    assert_eq!(world.attr(file).nlink, MAX_LINKS);
    let mut one_more =
        world.command(FsRequest::Link { ino: file, parent: ROOT, name: name("x"), checked: None.into() });
    one_more.caller.as_mut().unwrap().answered_below = one_more.caller.unwrap().seq;
    assert_eq!(world.batch(vec![one_more]).answers, [Err(FsError::TooManyLinks.into())]);
}

/// A directory may have more subdirectories than a file may have links.
#[test]
fn subdirectories_may_exceed_the_link_limit() {
    let mut world = World::new();
    let mut commands = Vec::new();
    for i in 0..MAX_LINKS {
        let name = name(&format!("d{i}"));
        let mut command = world.command(FsRequest::Mkdir { parent: ROOT, name, new: new(0o755) });
        let who = command.caller.as_mut().unwrap();
        who.answered_below = who.seq;
        commands.push(command);
    }
    for some in commands.chunks(1000) {
        assert!(world.batch(some.to_vec()).answers.iter().all(Result::is_ok));
    }
    assert_eq!(world.attr(ROOT).nlink, 2 + MAX_LINKS);
}

/// The names and sizes of extended attributes are validated, and the attributes are freed with their file.
#[test]
fn extended_attributes_have_limits() {
    let mut world = World::new();
    let file = world.file(ROOT, "f");
    for good in ["user.a", "trusted.b", "security.selinux", "system.c"] {
        world.set_xattr(file, good, b"v").unwrap();
    }
    assert_eq!(world.attr(file).xattrs, 4);
    let error_of = |error: FsError| Err(Status::Fs(error));
    assert_eq!(world.set_xattr(file, "other.a", b"v"), error_of(FsError::NotSupported));
    assert_eq!(world.set_xattr(file, "user.", b"v"), error_of(FsError::Invalid));
    let large = vec![0; MAX_XATTR_VALUE_BYTES + 1];
    assert_eq!(world.set_xattr(file, "user.big", &large), error_of(FsError::AttributeTooLarge));
    world.set_xattr(file, "user.big", &large[1..]).unwrap();
    let ino = file;
    let value = FsRequest::GetXattr { ino, name: Bytes::from_static(b"user.a") };
    assert_eq!(world.fs(value), Ok(FsReply::Value(Bytes::from_static(b"v"))));
    let missing = Bytes::from_static(b"user.none");
    assert_eq!(world.err(FsRequest::GetXattr { ino, name: missing.clone() }), FsError::NoAttribute);
    assert_eq!(
        world.err(FsRequest::RemoveXattr { ino, name: missing, checked: None.into() }),
        FsError::NoAttribute
    );
    let mut list = MAX_XATTR_LIST_BYTES;
    let mut i = 0;
    let rejected = loop {
        let text = format!("user.{i:0>240}");
        i += 1;
        match world.set_xattr(file, &text, b"") {
            Ok(()) => list -= text.len() + 1,
            Err(error) => break error,
        }
    };
    assert_eq!(rejected, Status::Fs(FsError::AttributeTooLarge));
    assert!(list < 300);
    world.unlink(ROOT, "f").unwrap();
    world.op(namespace::command::Op::Reclaim(vec![file])).unwrap();
    assert!(!world.machine.store().dump().keys().any(|k| k[0] == b'X'));
    world.assert_consistent();
}

/// A new inode inherits its directory's default ACL, masked by the requested mode. The umask applies only without a
/// default ACL. The access ACL and the mode bits stay in step.
#[test]
fn acls_are_inherited_and_track_the_mode() {
    const ACCESS: &str = "system.posix_acl_access";
    const DEFAULT: &str = "system.posix_acl_default";
    // owner, user 7, group, mask, other.
    let list = |[owner, user, group, mask, other]: [u8; 5]| {
        let mut value = vec![2, 0, 0, 0];
        for (tag, rights, id) in [
            (1, owner, u32::MAX),
            (2, user, 7),
            (4, group, u32::MAX),
            (16, mask, u32::MAX),
            (32, other, u32::MAX),
        ] {
            value.extend_from_slice(&[tag, 0, rights, 0]);
            value.extend_from_slice(&id.to_le_bytes());
        }
        value
    };
    let mut world = World::new();
    let get = |world: &mut World, ino, name: &str| match world
        .fs(FsRequest::GetXattr { ino, name: Bytes::copy_from_slice(name.as_bytes()) })
    {
        Ok(FsReply::Value(value)) => Some(value.to_vec()),
        Err(Status::Fs(FsError::NoAttribute)) => None,
        other => panic!("{other:?}"),
    };
    let dir = world.mkdir(ROOT, "d");
    let make = |world: &mut World, parent, text: &str, mode, umask| {
        let new = NewInode { umask, ..new(mode) };
        world.attr_of(FsRequest::Mknod { parent, name: name(text), new, kind: FileKind::File, rdev: 0 })
    };
    assert_eq!(make(&mut world, dir, "plain", 0o666, 0o027).mode, 0o640);
    world.set_xattr(dir, DEFAULT, &list([7, 6, 5, 7, 1])).unwrap();
    assert_eq!(world.attr(dir).mode, 0o755);
    let file = make(&mut world, dir, "heir", 0o664, 0o077);
    assert_eq!(file.mode, 0o660);
    assert_eq!(get(&mut world, file.ino, ACCESS), Some(list([6, 6, 5, 6, 0])));
    assert_eq!(get(&mut world, file.ino, DEFAULT), None);
    let sub = world.mkdir(dir, "sub");
    assert_eq!(get(&mut world, sub, DEFAULT), Some(list([7, 6, 5, 7, 1])));
    assert_eq!(world.attr(sub).xattrs, 2);
    // `chmod` changes the mask entry and not the group entry. Setting an ACL changes the mode.
    let changes = AttrChanges { mode: Some(0o4710), ..AttrChanges::default() };
    assert_eq!(
        world.attr_of(FsRequest::SetAttr { ino: file.ino, changes, checked: None.into() }).mode,
        0o4710
    );
    assert_eq!(get(&mut world, file.ino, ACCESS), Some(list([7, 6, 5, 1, 0])));
    world.set_xattr(file.ino, ACCESS, &list([4, 7, 7, 2, 1])).unwrap();
    assert_eq!(world.attr(file.ino).mode, 0o4421);
    // An ACL that is equivalent to the mode is not stored.
    let bits = [
        &[2, 0, 0, 0][..],
        &[1, 0, 6, 0, 255, 255, 255, 255],
        &[4, 0, 4, 0, 0, 0, 0, 0],
        &[32, 0, 0, 0, 0, 0, 0, 0],
    ];
    world.set_xattr(file.ino, ACCESS, &bits.concat()).unwrap();
    assert_eq!((world.attr(file.ino).mode, world.attr(file.ino).xattrs), (0o4640, 0));
    // Removing an absent ACL succeeds. A malformed ACL is rejected, and so is a default ACL on a file.
    let remove = FsRequest::RemoveXattr {
        ino: dir,
        name: Bytes::from_static(DEFAULT.as_bytes()),
        checked: None.into(),
    };
    for _ in 0..2 {
        world.fs(remove.clone()).unwrap();
    }
    assert_eq!(world.attr(dir).xattrs, 0);
    assert_eq!(world.set_xattr(dir, ACCESS, b"nonsense"), Err(FsError::NotSupported.into()));
    let rejected = world.set_xattr(file.ino, DEFAULT, &list([7, 7, 7, 7, 7]));
    assert_eq!(rejected, Err(FsError::NotPermitted.into()));
    world.assert_consistent();
}

/// A truncated file's allocated size is at most its size, rounded up to a block.
#[test]
fn truncation_limits_the_allocated_size() {
    let mut world = World::new();
    let file = world.written_file(ROOT, "f", 100_000);
    assert_eq!(world.attr(file).allocated_bytes, 100_000);
    assert_eq!(world.set_size(file, 5000).allocated_bytes, 8192);
    assert_eq!(world.set_size(file, 1 << 40).allocated_bytes, 8192);
    assert_eq!(world.set_size(file, 0).allocated_bytes, 0);
}

/// Invariant 5 of `machine`.
#[test]
fn inode_numbers_are_never_reused() {
    let mut world = World::new();
    let mut last = Ino::ROOT;
    for _ in 0..5 {
        let file = world.file(ROOT, "f");
        assert!(file > last);
        last = file;
        world.unlink(ROOT, "f").unwrap();
        world.op(namespace::command::Op::Reclaim(vec![file])).unwrap();
        world.reopen();
    }
    world.assert_consistent();
}

/// The scan finds each missing or corrupt record: inodes, entries, orphans, sessions, counters and the map.
#[test]
fn scan_finds_missing_and_corrupt_records() {
    use namespace::fsck::scan::verify;
    use namespace::store::keys;
    let mut world = World::new();
    let dir = world.mkdir(ROOT, "dir");
    let file = world.file(dir, "f");
    let removed = world.file(ROOT, "g");
    world.unlink(ROOT, "g").unwrap();
    world.assert_consistent();
    let whole = world.machine.store().dump();
    let victims = [
        keys::inode(file),
        keys::inode(dir),
        keys::entry(dir, &name("f")),
        keys::listed(dir, wire::id::DirCookie(16)),
        keys::orphan(removed),
        keys::session(world.session),
        keys::COUNTERS.to_vec(),
        keys::MAP.to_vec(),
    ];
    let store = world.machine.store().clone();
    for key in victims {
        store.put_raw(&key, None);
        let missing = verify(&*store).unwrap();
        assert!(!missing.problems.is_empty(), "{}", key.escape_ascii());
        store.put_raw(&key, Some(vec![1, 0xff]));
        let broken = verify(&*store).unwrap();
        let value_is_unread = matches!(key[0], b'O' | b'S');
        assert!(value_is_unread || !broken.problems.is_empty(), "{}", key.escape_ascii());
        store.put_raw(&key, Some(whole[&key].clone()));
        world.assert_consistent();
    }
}
