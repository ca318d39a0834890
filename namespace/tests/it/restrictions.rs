//! The requests of restricted clients, by inode number and without a kernel in between.

use bytes::Bytes;
use namespace::auth::restrictions::Guard;
use namespace::txn::TxnError;
use wire::grant::GrantRequest;
use wire::id::{DirCookie, Ino};
use wire::meta::volume::{NewSnapshot, SnapshotQuery, VolumeRequest};
use wire::meta::*;
use wire::net::Restrictions;
use wire::status::{FsError, Status};
use wire::version::Added;

use crate::harness::{IMMUTABLE, ROOT, World, acquire, name, new, set_flags};
use crate::snapshots::{clone_file, in_snapshot, manage, manual, taken};

const DENIED: Result<(), Status> = Err(Status::Denied);
const EPERM: Result<(), Status> = Err(Status::Fs(FsError::NotPermitted));
const NO_ROOT: Restrictions = Restrictions { read_only: false, no_root: true, dir: None };

impl World {
    fn admit(&self, restrictions: Restrictions, request: &mut FsRequest) -> Result<(), Status> {
        let guard = Guard {
            state: self.store(),
            restrictions,
            is_open: &|_| Ok(false),
            has_write_lease: &|_| Ok(false),
        };
        guard.admit(request).map_err(|fail| match fail {
            TxnError::Status(status) => status,
            TxnError::Store(error) => panic!("{error}"),
        })
    }

    #[track_caller]
    fn expect<const N: usize>(
        &self,
        restrictions: Restrictions,
        answer: Result<(), Status>,
        all: [FsRequest; N],
    ) {
        for mut request in all {
            assert_eq!(self.admit(restrictions, &mut request), answer, "{request:?}");
        }
    }

    fn give_to_root(&mut self, ino: Ino, mode: u16, gid: u32) -> Ino {
        let changes =
            AttrChanges { mode: Some(mode), uid: Some(0), gid: Some(gid), ..AttrChanges::default() };
        self.attr_of(FsRequest::SetAttr { ino, changes, checked: None.into() }).ino
    }

    fn roots_file(&mut self, parent: Ino, text: &str, mode: u16, gid: u32) -> Ino {
        let ino = self.file(parent, text);
        self.give_to_root(ino, mode, gid)
    }

    fn roots_dir(&mut self, text: &str, mode: u16) -> Ino {
        let ino = self.mkdir(ROOT, text);
        self.give_to_root(ino, mode, 0)
    }
}

fn lookup(parent: Ino, text: &str) -> FsRequest {
    FsRequest::Lookup { parent, name: name(text) }
}

fn list(ino: Ino) -> FsRequest {
    FsRequest::ReadDir { ino, after: DirCookie(0), max: 9, with_attrs: true }
}

fn read(ino: Ino) -> FsRequest {
    FsRequest::Lease(LeaseRequest::Open { ino, access: Access::Read })
}

fn write(ino: Ino) -> FsRequest {
    acquire(ino, WriteMode::Exclusive, None)
}

fn mkdir(parent: Ino) -> FsRequest {
    FsRequest::Mkdir { parent, name: name("new"), new: new(0o755) }
}

fn unlink(parent: Ino, text: &str) -> FsRequest {
    FsRequest::Unlink { parent, name: name(text), checked: Default::default() }
}

fn rename(parent: Ino, text: &str, new_parent: Ino, new_text: &str) -> FsRequest {
    FsRequest::Rename {
        parent,
        name: name(text),
        new_parent,
        new_name: name(new_text),
        mode: RenameMode::Replace,
        checked: Default::default(),
    }
}

fn link(ino: Ino, parent: Ino) -> FsRequest {
    FsRequest::Link { ino, parent, name: name("link"), checked: None.into() }
}

fn set_attr(ino: Ino, change: impl FnOnce(&mut AttrChanges)) -> FsRequest {
    let mut changes = AttrChanges::default();
    change(&mut changes);
    FsRequest::SetAttr { ino, changes, checked: None.into() }
}

fn set_xattr(ino: Ino, name: &'static [u8]) -> FsRequest {
    FsRequest::SetXattr {
        ino,
        name: Bytes::from_static(name),
        value: Bytes::new(),
        mode: XattrMode::Any,
        checked: None.into(),
    }
}

#[test]
fn read_only_client_changes_nothing() {
    let mut world = World::new();
    let file = world.file(ROOT, "file");
    let read_only = Restrictions { read_only: true, ..Restrictions::default() };
    world.expect(read_only, Ok(()), [lookup(ROOT, "file"), list(ROOT), read(file)]);
    let open = FsRequest::Lease(LeaseRequest::Open { ino: file, access: Access::Write });
    let delegation = FsRequest::TakeDelegation { dir: ROOT, uid: 1, reserve: 1 };
    let changes =
        [open, delegation, write(file), mkdir(ROOT), unlink(ROOT, "file"), set_xattr(file, b"user.a")];
    world.expect(read_only, Err(FsError::ReadOnly.into()), changes);
}

#[test]
fn client_stays_in_its_directory() {
    let mut world = World::new();
    let projects = world.mkdir(ROOT, "projects");
    let [own, other] = ["own", "other"].map(|text| world.mkdir(projects, text));
    let [inside, outside] = [own, other].map(|dir| world.file(dir, "file"));
    let within = Restrictions { dir: Some(own), ..Restrictions::default() };
    let path = [FsRequest::GetAttr { ino: ROOT }, lookup(ROOT, "projects"), lookup(projects, "own")];
    world.expect(within, Ok(()), path);
    world.expect(within, Ok(()), [list(own), write(inside), mkdir(own), rename(own, "file", own, "b")]);
    world.expect(
        within,
        DENIED,
        [lookup(projects, "other"), lookup(projects, "none"), lookup(other, "file")],
    );
    world.expect(
        within,
        DENIED,
        [list(projects), mkdir(projects), unlink(projects, "own"), FsRequest::ListQuotas],
    );
    world.expect(within, DENIED, [read(outside), write(outside), FsRequest::GetAttr { ino: outside }]);
    world.expect(within, DENIED, [link(outside, own), link(inside, other)]);
    world.expect(within, DENIED, [rename(own, "file", other, "b"), rename(other, "file", own, "b")]);
    let quota = FsRequest::SetQuota { of: QuotaOf::Dir(own), limits: Limits::NONE };
    world.expect(within, DENIED, [quota, FsRequest::TakeDelegation { dir: own, uid: 1, reserve: 1 }]);
    world.expect(within, DENIED, [FsRequest::SetTrash { ino: own, rule: TrashRule::Free }]);
    let mut batch = FsRequest::GetInline(vec![outside, inside]);
    assert_eq!((world.admit(within, &mut batch), batch), (Ok(()), FsRequest::GetInline(vec![inside])));

    world.rename((projects, "own"), (ROOT, "moved"), RenameMode::Replace).unwrap();
    world.fs(link(inside, other)).unwrap();
    world.expect(within, Ok(()), [lookup(ROOT, "moved"), read(inside)]);
    world.unlink(own, "file").unwrap();
    world.expect(within, DENIED, [read(inside)]);

    let removed = world.file(own, "removed");
    world.unlink(own, "removed").unwrap();
    world.unlink(other, "file").unwrap();
    world.expect(within, Ok(()), [read(removed)]);
    world.expect(within, DENIED, [read(outside), link(outside, own)]);
}

#[test]
fn client_without_root_has_the_rights_of_other_users() {
    let mut world = World::new();
    let [secret, public, shared, staff] =
        [("secret", 0o660, 0), ("public", 0o644, 0), ("shared", 0o666, 0), ("staff", 0o640, 50)]
            .map(|(text, mode, gid)| world.roots_file(ROOT, text, mode, gid));
    let (users, closed) = (world.file(ROOT, "users"), world.roots_dir("closed", 0o700));
    let hidden = world.file(closed, "hidden");
    world.expect(NO_ROOT, Ok(()), [read(public), write(shared), read(staff), write(users), list(ROOT)]);
    world.expect(
        NO_ROOT,
        DENIED,
        [read(secret), write(public), write(staff), FsRequest::ReadInline { ino: secret }],
    );
    world.expect(NO_ROOT, DENIED, [mkdir(ROOT), unlink(ROOT, "users"), set_xattr(public, b"user.a")]);
    world.expect(NO_ROOT, DENIED, [FsRequest::SetTrash { ino: users, rule: TrashRule::Free }]);
    world.expect(NO_ROOT, DENIED, [list(closed), lookup(closed, "hidden"), read(hidden)]);
    let chmod = |ino| set_attr(ino, |changes| changes.mode = Some(0o666));
    world.expect(NO_ROOT, Ok(()), [chmod(users)]);
    world.expect(NO_ROOT, EPERM, [chmod(secret), set_xattr(secret, ACL_ACCESS)]);
    let [chown, chgrp] =
        [set_attr(users, |changes| changes.uid = Some(0)), set_attr(users, |changes| changes.gid = Some(0))];
    world.expect(NO_ROOT, EPERM, [chown, chgrp]);
    let privileged =
        [&b"trusted.a"[..], b"security.capability", FLAGS_XATTR].map(|name| set_xattr(users, name));
    world.expect(NO_ROOT, EPERM, privileged);

    // user::rw-, user:7:r--, group::rw-, mask::rw-, other::---
    let entries =
        [(1u16, 6u16, u32::MAX), (2, 4, 7), (4, 6, u32::MAX), (0x10, 6, u32::MAX), (0x20, 0, u32::MAX)];
    let entries = entries
        .map(|(tag, rights, id)| [&tag.to_le_bytes()[..], &rights.to_le_bytes(), &id.to_le_bytes()].concat());
    world
        .set_xattr(secret, "system.posix_acl_access", &[vec![2, 0, 0, 0], entries.concat()].concat())
        .unwrap();
    world.expect(NO_ROOT, Ok(()), [read(secret)]);
    world.expect(NO_ROOT, DENIED, [write(secret)]);
}

#[test]
fn client_without_root_creates_nothing_owned_by_root() {
    let mut world = World::new();
    let tmp = world.roots_dir("tmp", 0o1777);
    let roots = world.roots_file(tmp, "roots", 0o644, 0);
    world.file(tmp, "users");
    let node = |kind, id| FsRequest::Mknod {
        parent: tmp,
        name: name("new"),
        new: NewInode { mode: 0o4755, umask: 0, uid: id, gid: id, creator: None.into() },
        kind,
        rdev: 0,
    };
    let mut request = node(FileKind::File, 0);
    assert_eq!((world.admit(NO_ROOT, &mut request), request), (Ok(()), node(FileKind::File, 65534)));
    world.expect(
        NO_ROOT,
        EPERM,
        [node(FileKind::BlockDevice, 7), unlink(tmp, "roots"), rename(tmp, "users", tmp, "roots")],
    );
    world.expect(NO_ROOT, DENIED, [link(roots, tmp)]);
    world.expect(NO_ROOT, Ok(()), [unlink(tmp, "users")]);
}

#[test]
fn restricted_client_names_no_job() {
    let mut world = World::new();
    let tmp = world.roots_dir("tmp", 0o1777);
    let node = |creator: Option<Creator>| FsRequest::Mknod {
        parent: tmp,
        name: name("new"),
        new: NewInode { mode: 0o644, umask: 0, uid: 7, gid: 7, creator: creator.into() },
        kind: FileKind::File,
        rdev: 0,
    };
    let mut request = node(Some(Creator { job: 1, task: 1 }));
    assert_eq!((world.admit(NO_ROOT, &mut request), request), (Ok(()), node(None)));
}

#[test]
fn grants_follow_the_rights_on_the_file() {
    let mut world = World::new();
    let [secret, public, program, drop_box] =
        [("secret", 0o600), ("public", 0o644), ("program", 0o711), ("drop", 0o622)]
            .map(|(text, mode)| world.roots_file(ROOT, text, mode, 0));
    let frozen = world.file(ROOT, "frozen");
    world.fs(set_flags(frozen, IMMUTABLE)).unwrap();
    let grant = |ino, write| FsRequest::Grant(Added(GrantRequest { ino, write }));
    world.expect(
        NO_ROOT,
        Ok(()),
        [grant(public, false), grant(program, false), grant(drop_box, true), grant(frozen, false)],
    );
    world.expect(
        NO_ROOT,
        DENIED,
        [grant(secret, false), grant(public, true), grant(program, true), grant(drop_box, false)],
    );
    world.expect(NO_ROOT, EPERM, [grant(frozen, true)]);
    let read_only = Restrictions { read_only: true, ..NO_ROOT };
    world.expect(read_only, Err(FsError::ReadOnly.into()), [grant(drop_box, true)]);

    // The holder of the write lease can flush after a `chmod`.
    let holder = Guard {
        state: world.store(),
        restrictions: NO_ROOT,
        is_open: &|_| Ok(true),
        has_write_lease: &|_| Ok(true),
    };
    assert_eq!([true, false].map(|write| holder.admit(&mut grant(secret, write)).is_ok()), [true, false]);
}

/// A mount reports its working directories as open.
#[test]
fn only_an_open_file_stays_reachable_outside_the_directory() {
    let mut world = World::new();
    let [top, outside] = ["top", "outside"].map(|text| world.mkdir(ROOT, text));
    let inside = world.mkdir(top, "inside");
    let file = world.file(outside, "file");
    let holder = Guard {
        state: world.store(),
        restrictions: Restrictions { read_only: false, no_root: false, dir: Some(top) },
        is_open: &|_| Ok(true),
        has_write_lease: &|_| Ok(false),
    };
    let is_admitted = |mut request: FsRequest| holder.admit(&mut request).is_ok();
    assert!(is_admitted(read(file)) && !is_admitted(list(outside)));
    assert!(
        is_admitted(FsRequest::EntryOf(Added(inside))) && !is_admitted(FsRequest::EntryOf(Added(outside)))
    );
}

#[test]
fn client_without_root_cannot_swap_an_entry_after_its_check() {
    let mut world = World::new();
    let [from, to] = ["from", "to"].map(|text| world.roots_dir(text, 0o777));
    let roots = world.mkdir(from, "roots");
    world.give_to_root(roots, 0o755, 0);
    world.mkdir(from, "own");
    let claimed =
        KernelCheck { uid: 0, groups: None, source: SeenEntry::Inode(roots), target: SeenEntry::Absent };
    for claimed in [None, Some(Box::new(claimed))] {
        let mut request = rename(from, "own", to, "moved");
        if let FsRequest::Rename { checked, .. } = &mut request {
            checked.0 = claimed;
        }
        assert_eq!(world.admit(NO_ROOT, &mut request), Ok(()));
        world.rename((from, "own"), (from, "roots"), RenameMode::Exchange).unwrap();
        assert_eq!(world.fs(request).map(drop), DENIED);
        world.rename((from, "own"), (from, "roots"), RenameMode::Exchange).unwrap();
    }
}

/// The permissions are those of the moment of the snapshot.
#[test]
fn snapshot_shows_a_restricted_client_no_directory_that_was_outside() {
    let (mut world, volume) = World::with_volume();
    let own = world.mkdir(volume, "own");
    let other = world.mkdir(volume, "other");
    let moved = world.mkdir(other, "moved");
    let snapshot = world.snapshot(volume, "s");
    world.rename((other, "moved"), (own, "moved"), RenameMode::Replace).unwrap();
    let below = Restrictions { dir: Some(own), ..Restrictions::default() };
    let ask = |ino, query| in_snapshot(snapshot, ino, query);
    let listing = || SnapshotQuery::ReadDir { after: DirCookie(0), max: 9, with_attrs: false };
    let acl = || SnapshotQuery::GetXattr(Bytes::from_static(ACL_ACCESS));
    world.expect(below, Ok(()), [list(moved), ask(own, listing()), ask(own, SnapshotQuery::LookupParent)]);
    world.expect(
        below,
        DENIED,
        [ask(moved, SnapshotQuery::GetAttr), ask(moved, listing()), ask(other, acl())],
    );
    // Of a directory above its own, the client gets only the permissions.
    world.expect(below, Ok(()), [ask(volume, acl())]);
    world.expect(
        below,
        DENIED,
        [ask(volume, listing()), ask(volume, SnapshotQuery::GetXattr("user.a".into()))],
    );
}

#[test]
fn restrictions_apply_in_snapshots() {
    let (mut world, volume) = World::with_volume();
    let (own, elsewhere) = (world.mkdir(volume, "own"), world.mkdir(ROOT, "elsewhere"));
    let (mine, moved, secret) =
        (world.file(own, "mine"), world.file(volume, "moved"), world.roots_file(own, "s", 0o600, 0));
    let snapshot = world.snapshot(volume, "s");
    world.rename((volume, "moved"), (own, "moved"), RenameMode::Replace).unwrap();
    world.give_to_root(secret, 0o644, 0);
    let data = |ino| in_snapshot(snapshot, ino, SnapshotQuery::Layers);
    let grant = |ino| in_snapshot(snapshot, ino, SnapshotQuery::Grant);
    let restore = |ino| clone_file(ino, Some(snapshot), mine, 1);
    let below = |dir| Restrictions { dir: Some(dir), ..Restrictions::default() };
    world.expect(NO_ROOT, Ok(()), [data(mine), data(moved), read(secret)]);
    world.expect(NO_ROOT, DENIED, [data(secret), grant(secret), restore(secret)]);
    world.expect(below(own), Ok(()), [data(mine), grant(mine), restore(mine), read(moved)]);
    world.expect(below(own), DENIED, [data(moved), grant(moved), restore(moved)]);
    world.expect(below(volume), Ok(()), [data(moved)]);
    world.expect(below(elsewhere), DENIED, [data(mine), manage(VolumeRequest::Snapshots { volume })]);
    let families = VolumeRequest::Families(Added(wire::meta::volume::FamiliesRequest {
        volume,
        from: Default::default(),
    }));
    world.expect(NO_ROOT, DENIED, [manage(families.clone())]);
    world.expect(below(volume), DENIED, [manage(families)]);
    // A write without the lease would change the snapshot.
    world.expect(NO_ROOT, DENIED, [FsRequest::Grant(Added(GrantRequest { ino: mine, write: true }))]);

    let of_root = manage(VolumeRequest::Take(NewSnapshot { uid: 0, ..manual(volume, "root") }));
    let of_root = taken(volume, world.fs(of_root));
    for restrictions in [NO_ROOT, below(own)] {
        world.expect(restrictions, Ok(()), [manage(VolumeRequest::Delete(snapshot))]);
        world.expect(restrictions, EPERM, [manage(VolumeRequest::Delete(of_root))]);
        world.expect(
            restrictions,
            DENIED,
            [manage(VolumeRequest::Schedule {
                volume,
                schedule: Default::default(),
                frees_early: false.into(),
            })],
        );
    }
}
