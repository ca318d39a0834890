//! Removals and renames whose entries have changed since the caller's kernel checked them, and changes of inodes whose
//! ownership has.

use wire::id::Ino;
use wire::meta::SeenEntry::{Absent, Inode, Unknown};
use wire::meta::*;
use wire::status::{FsError, Status};
use wire::version::{Added, Since};

use crate::harness::{ROOT, World, name};

const EPERM: Result<(), Status> = Err(Status::Fs(FsError::NotPermitted));
const EACCES: Result<(), Status> = Err(Status::Denied);
const ESTALE: Result<(), Status> = Err(Status::Fs(FsError::Stale));
/// The owner and the group of everything that the harness creates.
const OWNER: u32 = 10;
const GROUP: u32 = 20;
const STRANGER: u32 = 11;
/// An entry that has named another inode.
const SWAPPED: SeenEntry = Inode(Ino(u64::MAX));

fn caller(uid: u32, groups: Option<&[u32]>, source: SeenEntry, target: SeenEntry) -> KernelCheck {
    KernelCheck { uid, groups: groups.map(<[u32]>::to_vec), source, target }
}

impl World {
    fn dir_with(&mut self, parent: Ino, text: &str, mode: u16, uid: u32) -> Ino {
        let new = NewInode { mode, umask: 0, uid, gid: GROUP, creator: None.into() };
        self.attr_of(FsRequest::Mkdir { parent, name: name(text), new }).ino
    }

    fn unlink_as(&mut self, caller: KernelCheck, parent: Ino, text: &str) -> Result<(), Status> {
        self.fs(FsRequest::Unlink { parent, name: name(text), checked: Since(Some(caller.into())) }).map(drop)
    }

    fn rename_as(
        &mut self,
        caller: KernelCheck,
        from: (Ino, &str),
        to: (Ino, &str),
        mode: RenameMode,
    ) -> Result<(), Status> {
        let (name, new_name, checked) = (name(from.1), name(to.1), Since(Some(caller.into())));
        self.fs(FsRequest::Rename { parent: from.0, name, new_parent: to.0, new_name, mode, checked })
            .map(drop)
    }
}

#[test]
fn swapped_entry_of_a_sticky_directory_is_protected() {
    let mut world = World::new();
    let tmp = world.dir_with(ROOT, "tmp", 0o1777, 0);
    let (file, dir, own) =
        (world.file(tmp, "file"), world.mkdir(tmp, "dir"), world.dir_with(tmp, "own", 0o755, STRANGER));
    for (seen, refusal) in [(SWAPPED, EPERM), (Absent, EPERM), (Unknown, ESTALE)] {
        let source = caller(STRANGER, None, seen, Absent);
        assert_eq!(world.unlink_as(source.clone(), tmp, "file"), refusal);
        assert_eq!(
            world.rename_as(source.clone(), (tmp, "file"), (tmp, "new"), RenameMode::Replace),
            refusal
        );
        let rmdir = FsRequest::Rmdir { parent: tmp, name: name("dir"), checked: Since(Some(source.into())) };
        assert_eq!(world.fs(rmdir).map(drop), refusal);
        for mode in [RenameMode::Replace, RenameMode::Exchange, RenameMode::Whiteout] {
            let target = caller(STRANGER, None, Inode(own), seen);
            assert_eq!(world.rename_as(target, (tmp, "own"), (tmp, "dir"), mode), refusal);
        }
    }
    assert_eq!(["file", "dir"].map(|text| world.lookup(tmp, text).unwrap().ino), [file, dir]);
    // The kernel has allowed this one, so the caller has a capability.
    assert_eq!(world.unlink_as(caller(STRANGER, None, Inode(file), Absent), tmp, "file"), Ok(()));
}

#[test]
fn swapped_directory_is_moved_only_if_writable() {
    let mut world = World::new();
    let [from, to] = ["from", "to"].map(|text| world.dir_with(ROOT, text, 0o777, 0));
    let own = world.dir_with(to, "own", 0o755, STRANGER);
    // user::rwx, user:12:rwx, user:13:r-x, group::r-x, group:21:rwx, mask::rwx, other::r-x
    let any = u32::MAX;
    let acl =
        [(1u16, 7u16, any), (2, 7, 12), (2, 5, 13), (4, 5, any), (8, 7, 21), (0x10, 7, any), (0x20, 5, any)]
            .map(|(tag, rights, id)| {
                [&tag.to_le_bytes()[..], &rights.to_le_bytes(), &id.to_le_bytes()].concat()
            });
    // A mode of `None` stands for that ACL.
    let cases = [
        (Some(0o755), OWNER, None, Ok(())),
        (Some(0o577), OWNER, None, EACCES),
        (Some(0o755), STRANGER, None, EACCES),
        (Some(0o777), STRANGER, None, Ok(())),
        (Some(0o775), STRANGER, None, ESTALE),
        (Some(0o775), STRANGER, Some([GROUP]), Ok(())),
        (Some(0o775), STRANGER, Some([21]), EACCES),
        (Some(0o757), STRANGER, Some([GROUP]), EACCES),
        (None, 12, None, Ok(())),
        (None, 13, Some([21]), EACCES),
        (None, STRANGER, Some([21]), Ok(())),
        (None, STRANGER, Some([GROUP]), EACCES),
    ];
    for (number, (mode, uid, groups, expected)) in cases.into_iter().enumerate() {
        let text = number.to_string();
        let dir = world.dir_with(from, &text, mode.unwrap_or(0o755), OWNER);
        if mode.is_none() {
            world
                .set_xattr(dir, "system.posix_acl_access", &[vec![2, 0, 0, 0], acl.concat()].concat())
                .unwrap();
        }
        let groups = groups.as_ref().map(|groups| &groups[..]);
        if expected.is_err() {
            let target = caller(uid, groups, Inode(own), SWAPPED);
            assert_eq!(
                world.rename_as(target, (to, "own"), (from, &text), RenameMode::Exchange),
                expected,
                "{number}"
            );
        }
        let source = caller(uid, groups, SWAPPED, Absent);
        assert_eq!(
            world.rename_as(source, (from, &text), (to, &text), RenameMode::Replace),
            expected,
            "{number}"
        );
    }
}

#[test]
fn permitted_races_succeed() {
    let mut world = World::new();
    let dirs = [("open", 0o777, 0, STRANGER), ("tmp", 0o1777, 0, OWNER), ("own", 0o1777, STRANGER, STRANGER)];
    for (text, mode, dir_owner, uid) in dirs {
        let dir = world.dir_with(ROOT, text, mode, dir_owner);
        for seen in [SWAPPED, Absent, Unknown] {
            let racer = caller(uid, None, seen, seen);
            let _ = (world.file(dir, "a"), world.file(dir, "b"), world.mkdir(dir, "dir"));
            assert_eq!(world.rename_as(racer.clone(), (dir, "a"), (dir, "b"), RenameMode::Replace), Ok(()));
            assert_eq!(world.unlink_as(racer.clone(), dir, "b"), Ok(()));
            assert_eq!(world.rename_as(racer, (dir, "dir"), (dir, "renamed"), RenameMode::Replace), Ok(()));
        }
    }
    // The errors of a missing source and of an existing target stay the same.
    let tmp = world.lookup(ROOT, "tmp").unwrap().ino;
    let racer = caller(STRANGER, None, Inode(world.file(tmp, "a")), Absent);
    let errors = [("none", RenameMode::Replace), ("a", RenameMode::NoReplace)]
        .map(|(source, mode)| world.rename_as(racer.clone(), (tmp, source), (tmp, "renamed"), mode));
    assert_eq!(errors, [FsError::NotFound, FsError::Exists].map(|error| Err(Status::Fs(error))));
}

#[test]
fn change_needs_the_checked_ownership() {
    let mut world = World::new();
    let ino = world.file(ROOT, "file");
    let changes = AttrChanges { mode: Some(0o4755), ..AttrChanges::default() };
    let before = world.attr_of(FsRequest::SetAttr { ino, changes, checked: Since(None) });
    let requests = |(uid, gid, mode): (u32, u32, u16)| {
        let (checked, changes) =
            (Since(Some(Ownership::new(uid, gid, mode))), AttrChanges { mode: Some(0o700), ..changes });
        [
            FsRequest::SetXattr {
                ino,
                name: "user.a".into(),
                value: "x".into(),
                mode: XattrMode::Any,
                checked,
            },
            FsRequest::RemoveXattr { ino, name: "user.a".into(), checked },
            FsRequest::Link { ino, parent: ROOT, name: name("link"), checked },
            FsRequest::SetAttr { ino, changes, checked },
        ]
    };
    let others =
        [(STRANGER, GROUP, 0o4755), (OWNER, 0, 0o4755), (OWNER, GROUP, 0o755), (OWNER, GROUP, 0o5755)];
    for request in others.into_iter().flat_map(requests) {
        assert_eq!(world.err(request), FsError::OwnershipChanged(Added(())));
    }
    assert_eq!(world.lookup(ROOT, "file").unwrap(), before);
    // The permission bits are no part of it.
    for request in requests((OWNER, GROUP, 0o4000)) {
        world.fs(request).unwrap();
    }
    let after = world.lookup(ROOT, "link").unwrap();
    assert_eq!((after.ino, after.mode), (ino, 0o700));
}

#[test]
fn clearing_of_set_id_bits_undoes_no_chmod() {
    let mut world = World::new();
    let ino = world.file(ROOT, "file");
    let set_mode = |mode: u16, checked: Option<Ownership>| {
        let changes = AttrChanges { mode: Some(mode), ..AttrChanges::default() };
        FsRequest::SetAttr { ino, changes, checked: Since(checked) }
    };
    let clear = |read: &Attr| set_mode(read.mode & 0o777, Some(Ownership::with_permissions(read)));
    let outdated = world.attr_of(set_mode(0o4777, None));
    let present = world.attr_of(set_mode(0o4700, None));
    assert_eq!(world.err(clear(&outdated)), FsError::OwnershipChanged(Added(())));
    assert_eq!(world.attr_of(clear(&present)).mode, 0o700);
}
