//! The immutable and append-only flags in the state machine. The tables give what ext4 does for the same system calls.

use namespace::command::{Op, Outcome};
use wire::id::Ino;
use wire::meta::RenameMode::{Exchange, NoReplace, Replace, Whiteout};
use wire::meta::*;
use wire::status::{FsError, Status};

use crate::delegations::create;
use crate::harness::{
    APPEND_ONLY, IMMUTABLE, ROOT, World, acquire, name, new, set_flags, truncation, written,
};

/// The results with the immutable flag and with the append-only flag.
type Results = [Result<(), FsError>; 2];

const REJECTED: Results = [Err(FsError::NotPermitted); 2];
const IF_APPEND_ONLY: Results = [Err(FsError::NotPermitted), Ok(())];
const ALLOWED: Results = [Ok(()); 2];
const EXISTS: Results = [Err(FsError::Exists); 2];
const NOT_FOUND: Results = [Err(FsError::NotFound); 2];

/// `/d/f` with the hard link `/twin`, the directory `/d/s`, and the file `/o`.
#[derive(Clone, Copy)]
struct Tree {
    dir: Ino,
    file: Ino,
    sub: Ino,
    other: Ino,
}

fn tree() -> (World, Tree) {
    let mut world = World::new();
    let dir = world.mkdir(ROOT, "d");
    let (file, sub, other) = (world.written_file(dir, "f", 9), world.mkdir(dir, "s"), world.file(ROOT, "o"));
    world.fs(link(file, ROOT, "twin")).unwrap();
    for ino in [dir, file] {
        world.set_xattr(ino, "user.a", b"1").unwrap();
    }
    (world, Tree { dir, file, sub, other })
}

fn link(ino: Ino, parent: Ino, text: &str) -> FsRequest {
    FsRequest::Link { ino, parent, name: name(text), checked: None.into() }
}

fn mkdir(parent: Ino, text: &str) -> FsRequest {
    FsRequest::Mkdir { parent, name: name(text), new: new(0o755) }
}

fn rename((parent, from): (Ino, &str), (new_parent, to): (Ino, &str), mode: RenameMode) -> FsRequest {
    FsRequest::Rename {
        parent,
        name: name(from),
        new_parent,
        new_name: name(to),
        mode,
        checked: Default::default(),
    }
}

fn clear_flags(ino: Ino) -> FsRequest {
    FsRequest::RemoveXattr { ino, name: FLAGS_XATTR.into(), checked: None.into() }
}

fn chmod() -> AttrChanges {
    AttrChanges { mode: Some(0o700), ..AttrChanges::default() }
}

/// Requests that files and directories answer alike.
fn attribute_cases(ino: Ino) -> Vec<(FsRequest, Results)> {
    let set = |changes| FsRequest::SetAttr { ino, changes, checked: None.into() };
    let times = |atime, mtime| set(AttrChanges { atime, mtime, ..AttrChanges::default() });
    let (now, then) = (Some(SetTime::Now), Some(SetTime::To(Timestamp::default())));
    let (value, mode) = ("1".into(), XattrMode::Any);
    vec![
        (set(chmod()), REJECTED),
        (set(AttrChanges { uid: Some(5), ..AttrChanges::default() }), REJECTED),
        (times(now, now), IF_APPEND_ONLY),
        (times(None, now), REJECTED),
        (times(now, None), REJECTED),
        (times(then, then), REJECTED),
        (FsRequest::SetXattr { ino, name: "user.b".into(), value, mode, checked: None.into() }, REJECTED),
        (FsRequest::RemoveXattr { ino, name: "user.a".into(), checked: None.into() }, REJECTED),
    ]
}

/// Runs each case on a new tree, with each flag on the inode `flagged`.
fn compare(flagged: Ino, cases: Vec<(FsRequest, Results)>) {
    let mut wrong = Vec::new();
    for (request, expected) in cases {
        let got = [IMMUTABLE, APPEND_ONLY].map(|flags| {
            let (mut world, _) = tree();
            world.fs(set_flags(flagged, flags)).unwrap();
            let result = world.fs(request.clone()).map(drop);
            if result == Err(FsError::NotPermitted.into()) {
                world.fs(clear_flags(flagged)).unwrap();
                assert_ne!(world.fs(request.clone()).map(drop), result, "without flags: {request:?}");
            }
            world.assert_consistent();
            result
        });
        if got != expected.map(|result| result.map_err(Status::Fs)) {
            wrong.push(format!("{request:?}: {got:?}"));
        }
    }
    assert_eq!(wrong, Vec::<String>::new());
}

#[test]
fn file_with_flags_behaves_as_on_ext4() {
    let Tree { dir, file, .. } = tree().1;
    let mut cases = attribute_cases(file);
    cases.extend([
        (acquire(file, WriteMode::Exclusive, None), IF_APPEND_ONLY),
        (FsRequest::Unlink { parent: dir, name: name("f"), checked: Default::default() }, REJECTED),
        (link(file, ROOT, "new"), REJECTED),
        (link(file, ROOT, "o"), EXISTS),
        (rename((dir, "f"), (ROOT, "new"), Replace), REJECTED),
        (rename((dir, "f"), (ROOT, "new"), Whiteout), REJECTED),
        (rename((ROOT, "o"), (dir, "f"), Replace), REJECTED),
        (rename((ROOT, "o"), (dir, "f"), Exchange), REJECTED),
        (rename((ROOT, "o"), (dir, "f"), NoReplace), EXISTS),
        (rename((dir, "f"), (ROOT, "o"), NoReplace), EXISTS),
        (rename((dir, "f"), (ROOT, "twin"), Replace), ALLOWED),
        (rename((ROOT, "d"), (ROOT, "new"), Replace), ALLOWED),
    ]);
    compare(file, cases);
}

#[test]
fn directory_with_flags_behaves_as_on_ext4() {
    let Tree { dir, file, sub, other } = tree().1;
    let (parent, access) = (dir, Access::Write);
    let mut cases = attribute_cases(dir);
    cases.extend([
        (FsRequest::Create { parent, name: name("n"), new: new(0), exclusive: true, access }, IF_APPEND_ONLY),
        (FsRequest::CreateUnnamed { parent, new: new(0) }, IF_APPEND_ONLY),
        (FsRequest::Symlink { parent, name: name("n"), target: "x".into(), new: new(0) }, IF_APPEND_ONLY),
        (mkdir(dir, "n"), IF_APPEND_ONLY),
        (mkdir(dir, "f"), EXISTS),
        (mkdir(sub, "n"), ALLOWED),
        (link(other, dir, "n"), IF_APPEND_ONLY),
        (FsRequest::SetAttr { ino: file, changes: chmod(), checked: None.into() }, ALLOWED),
        (FsRequest::Unlink { parent, name: name("f"), checked: Default::default() }, REJECTED),
        (FsRequest::Unlink { parent, name: name("n"), checked: Default::default() }, NOT_FOUND),
        (FsRequest::Rmdir { parent, name: name("s"), checked: Default::default() }, REJECTED),
        (FsRequest::Rmdir { parent: ROOT, name: name("d"), checked: Default::default() }, REJECTED),
        (rename((ROOT, "d"), (ROOT, "new"), Replace), REJECTED),
        (rename((ROOT, "o"), (dir, "n"), Replace), IF_APPEND_ONLY),
        (rename((ROOT, "missing"), (dir, "n"), Replace), NOT_FOUND),
        (rename((ROOT, "o"), (dir, "f"), Replace), REJECTED),
        (rename((ROOT, "o"), (dir, "f"), Exchange), REJECTED),
        (rename((ROOT, "o"), (dir, "n"), Exchange), NOT_FOUND),
        (rename((dir, "f"), (dir, "n"), Replace), REJECTED),
        (rename((dir, "f"), (ROOT, "new"), Replace), REJECTED),
        (rename((dir, "f"), (ROOT, "new"), Whiteout), REJECTED),
    ]);
    compare(dir, cases);
}

#[test]
fn append_only_file_grows_and_is_not_truncated() {
    let (mut world, Tree { file, .. }) = tree();
    world.fs(set_flags(file, APPEND_ONLY)).unwrap();
    assert_eq!(world.acquire(file).flags, APPEND_ONLY);
    let (written, at) = (written(100, world.at()), world.at());
    assert_eq!(world.flush(file, |empty| Flush { written, ..empty }).attr.size, 100);
    for then in [truncation(0, at), truncation(200, at), Some(DeferredSetAttr { changes: chmod(), at })] {
        assert_eq!(world.try_flush(file, |empty| Flush { then, ..empty }), Err(FsError::NotPermitted.into()));
    }
}

#[test]
fn flags_attribute_is_validated_hidden_and_not_inherited() {
    let (mut world, Tree { dir, other, .. }) = tree();
    let get = |ino| FsRequest::GetXattr { ino, name: FLAGS_XATTR.into() };
    for (ino, listed) in [(dir, vec!["user.a".into()]), (other, Vec::new())] {
        world.fs(set_flags(ino, APPEND_ONLY)).unwrap();
        assert_eq!(world.fs(FsRequest::ListXattr { ino }), Ok(FsReply::Names(listed)));
        assert_eq!(world.fs(get(ino)), Ok(FsReply::Value(APPEND_ONLY.encode().to_vec().into())));
    }
    let made = world.mkdir(dir, "made");
    assert_eq!(world.err(get(made)), FsError::NoAttribute);
    let flags_xattr = std::str::from_utf8(FLAGS_XATTR).unwrap();
    assert_eq!(world.set_xattr(made, flags_xattr, &[4]), Err(FsError::NotSupported.into()));
    let symlink = FsRequest::Symlink { parent: ROOT, name: name("l"), target: "x".into(), new: new(0) };
    let symlink = world.attr_of(symlink).ino;
    assert_eq!(world.err(set_flags(symlink, IMMUTABLE)), FsError::NotSupported);
    world.assert_consistent();
}

/// A holder knows only the flags that came with its grant.
#[test]
fn flags_are_not_set_while_another_session_holds_the_lease() {
    let (mut world, Tree { file, .. }) = tree();
    let holder = world.open_session(2);
    world.as_session(holder, |world| world.acquire(file));
    assert_eq!(world.fs(set_flags(file, IMMUTABLE)), Err(Status::Busy));
    world.as_session(holder, |world| world.release(file));
    assert_eq!(world.fs(set_flags(file, IMMUTABLE)), Ok(FsReply::Done));
}

#[test]
fn directory_that_contains_flags_is_not_delegated() {
    let (mut world, Tree { dir, file, sub, .. }) = tree();
    let take = FsRequest::TakeDelegation { dir, uid: 10, reserve: 0 };
    for ino in [dir, file, sub] {
        world.fs(set_flags(ino, APPEND_ONLY)).unwrap();
        assert!(matches!(world.fs(take.clone()), Ok(FsReply::Attr(_))), "{ino}");
        world.fs(set_flags(ino, FileFlags::default())).unwrap();
    }
    assert!(matches!(world.fs(take), Ok(FsReply::Delegation { .. })), "all flags are cleared");
}

#[test]
fn delegated_operations_obey_the_flags() {
    let (mut world, Tree { dir, file, sub, .. }) = tree();
    let empty = world.file(dir, "empty");
    let made = world.delegate(dir, 1);
    for ino in [file, sub, empty] {
        world.fs(set_flags(ino, IMMUTABLE)).unwrap();
    }
    let (parent, new_parent, mtime) = (dir, dir, world.at());
    let ops = [
        DelegatedOp::Unlink { parent, name: name("f"), ino: file },
        DelegatedOp::Rmdir { parent, name: name("s"), ino: sub },
        DelegatedOp::Rename { parent, name: name("f"), ino: file, new_parent, new_name: name("g") },
        DelegatedOp::Link { parent, name: name("h"), ino: file },
        DelegatedOp::SetAttr { ino: file, changes: chmod() },
        DelegatedOp::Write { ino: empty, data: "x".into(), base_ctime: world.attr(empty).ctime, mtime },
        create(sub, "new", made, false),
    ];
    let before = [file, sub, empty].map(|ino| world.attr(ino));
    assert_eq!(world.flush_legacy(&ops).0, Vec::from_iter((0..7).map(|step| (step, FsError::NotPermitted))));
    assert_eq!([file, sub, empty].map(|ino| world.attr(ino)), before);
    world.assert_consistent();
}

#[test]
fn late_delegated_operations_obey_directory_flags() {
    let (mut world, Tree { dir, file, .. }) = tree();
    let made = world.delegate(dir, 1);
    let ops =
        [DelegatedOp::Unlink { parent: dir, name: name("f"), ino: file }, create(dir, "new", made, false)];
    let failed = world.flush_late(&ops, |world| drop(world.fs(set_flags(dir, IMMUTABLE)).unwrap()));
    assert_eq!((failed, world.attr(dir).size), (vec![0, 1], 2));
    assert_eq!(world.paths(&[made]), [format!("/lost+found/.lost-{}-new", made.0)]);
    world.assert_consistent();
}

#[test]
fn directories_in_the_trash_do_not_copy_flags() {
    let (mut world, Tree { dir, sub, .. }) = tree();
    world.enable_trash(ROOT);
    let removed = world.written_file(sub, "removed", 9);
    world.fs(set_flags(dir, IMMUTABLE)).unwrap();
    world.unlink(sub, "removed").unwrap();
    assert_eq!(world.paths(&[removed]), ["/.trash/1970-01-01/d/s/removed"]);
    let copy =
        [".trash", "1970-01-01", "d"].iter().fold(ROOT, |at, text| world.lookup(at, text).unwrap().ino);
    assert_eq!(world.err(FsRequest::GetXattr { ino: copy, name: FLAGS_XATTR.into() }), FsError::NoAttribute);
    world.assert_consistent();
}

/// Returns the inodes of `/.trash`, of its day and of a file in that day.
fn with_removed_file() -> (World, [Ino; 3]) {
    let mut world = World::new();
    world.enable_trash(ROOT);
    let file = world.written_file(ROOT, "f", 9);
    world.unlink(ROOT, "f").unwrap();
    let trash = world.lookup(ROOT, ".trash").unwrap().ino;
    let day = world.lookup(trash, "1970-01-01").unwrap().ino;
    (world, [trash, day, file])
}

#[test]
fn trash_expiry_keeps_files_that_flags_protect() {
    let (mut world, [_, day, file]) = with_removed_file();
    let discard = |world: &mut World| match world.op(Op::Discard { of: ROOT, names: vec![(day, name("f"))] })
    {
        Ok(Outcome::Discarded { names, .. }) => names,
        other => panic!("{other:?}"),
    };
    for (ino, flags) in [(file, IMMUTABLE), (file, APPEND_ONLY), (day, APPEND_ONLY)] {
        world.fs(set_flags(ino, flags)).unwrap();
        assert_eq!(discard(&mut world), 0, "{ino}");
        world.fs(clear_flags(ino)).unwrap();
    }
    assert_eq!(discard(&mut world), 1);
    world.assert_consistent();
}

#[test]
fn trash_adds_no_entry_to_an_immutable_directory() {
    let (mut world, [trash, day, _]) = with_removed_file();
    let remove = |world: &mut World| {
        let ino = world.written_file(ROOT, "g", 9);
        world.unlink(ROOT, "g").unwrap();
        world.paths(&[ino]).remove(0)
    };
    world.fs(set_flags(day, IMMUTABLE)).unwrap();
    assert_eq!(remove(&mut world), "/.trash/1970-01-01.~2~/g");
    world.fs(set_flags(trash, IMMUTABLE)).unwrap();
    world.now += 86_400;
    assert_eq!(remove(&mut world), "?", "a file that cannot be kept is freed");
    assert_eq!((world.attr(trash).size, world.attr(day).size), (2, 1));
    world.assert_consistent();
}

#[test]
fn flags_block_creation_and_removal_of_a_trash() {
    let (mut world, Tree { dir, sub, .. }) = tree();
    let removed = world.written_file(sub, "removed", 9);
    world.enable_trash(dir);
    let trash = world.lookup(dir, ".trash").unwrap().ino;
    world.fs(FsRequest::Rmdir { parent: dir, name: name(".trash"), checked: Default::default() }).unwrap();
    world.op(Op::Reclaim(vec![trash])).unwrap();
    world.fs(set_flags(dir, IMMUTABLE)).unwrap();
    let before = world.attr(dir);
    assert_eq!(world.set_trash(dir, TrashRule::Free), Err(FsError::NotPermitted.into()));
    world.unlink(sub, "removed").unwrap();
    assert_eq!((world.attr(dir), world.attr(removed).nlink), (before, 0));

    world.enable_trash(ROOT);
    let trash = world.lookup(ROOT, ".trash").unwrap().ino;
    world.fs(set_flags(trash, APPEND_ONLY)).unwrap();
    world.set_trash(ROOT, TrashRule::Free).unwrap();
    assert_eq!(world.attr(trash).nlink, 2);
    world.assert_consistent();
}
