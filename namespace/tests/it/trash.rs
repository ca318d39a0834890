//! The trash: where removed files go, who can access them there, and when they are freed.

use std::collections::BTreeMap;

use namespace::command::{Op, Outcome};
use namespace::gates::TRASH_KEEPS_DIRECTORIES;
use namespace::store::records::{Inode, Trashes};
use namespace::store::{Read, keys};
use namespace::tree::replicated::dirs::MAX_DIR_LINKS;
use namespace::tree::replicated::trash::read;
use proptest::prelude::*;
use std::sync::atomic::Ordering;
use wire::id::{DirCookie, Ino};
use wire::join::TokenHash;
use wire::meta::trash::{Day, original_name};
use wire::meta::*;
use wire::net::Role;
use wire::status::{FsError, Status};
use wire::version::Added;

use crate::cluster::{Client, Cluster, until};
use crate::harness::{ROOT, World, name, new, written};
use crate::service_helpers::CREATORS_GRANT;

const DAY_S: i64 = 86_400;

impl World {
    fn trashes(&self) -> Trashes {
        read(&**self.machine.store()).unwrap()
    }

    fn path(&self, ino: Ino) -> String {
        self.paths(&[ino]).remove(0)
    }

    /// Whether the inode has no name and awaits freeing.
    fn is_orphan(&self, ino: Ino) -> bool {
        self.machine.store().get(&keys::orphan(ino)).unwrap().is_some()
    }

    fn chmod(&mut self, ino: Ino, mode: u16) {
        let changes = AttrChanges { mode: Some(mode), ..AttrChanges::default() };
        self.fs(FsRequest::SetAttr { ino, changes, checked: None.into() }).unwrap();
    }

    fn discard(&mut self, of: Ino, names: Vec<(Ino, Name)>) -> (u64, u64) {
        match self.op(Op::Discard { of, names }) {
            Ok(Outcome::Discarded { names, bytes }) => (names, bytes),
            other => panic!("{other:?}"),
        }
    }
}

/// An unlinked or replaced file keeps its inode, and its path below the day's directory in the trash. Pipes, and
/// directories in the trash, are freed as usual.
#[test]
fn file_that_loses_its_last_name_goes_to_the_trash() {
    let mut world = World::new();
    let dir = world.mkdir(ROOT, "dir");
    let sub = world.mkdir(dir, "sub");
    let outside = world.file(ROOT, "outside");
    world.enable_trash(dir);
    let (file, two) = (world.written_file(sub, "file", 300), world.written_file(sub, "two", 5));
    world.fs(FsRequest::Link { ino: two, parent: dir, name: name("other"), checked: None.into() }).unwrap();
    let target = FsRequest::Symlink { parent: dir, name: name("link"), target: "to".into(), new: new(0) };
    let link = world.attr_of(target).ino;
    let pipe =
        FsRequest::Mknod { parent: dir, name: name("pipe"), new: new(0o600), kind: FileKind::Fifo, rdev: 0 };
    let pipe = world.attr_of(pipe).ino;
    let before = world.attr(file);
    for (parent, text) in [(sub, "file"), (sub, "two"), (dir, "link"), (dir, "pipe"), (ROOT, "outside")] {
        world.unlink(parent, text).unwrap();
        assert_eq!(world.lookup(parent, text).unwrap_err(), FsError::NotFound.into());
    }
    assert_eq!(world.path(file), "/dir/.trash/1970-01-01/sub/file");
    assert_eq!(world.path(link), "/dir/.trash/1970-01-01/link");
    assert_eq!(world.attr(two).nlink, 1, "the other name remains");
    assert_eq!(world.lookup(dir, "other").unwrap().ino, two);
    let after = world.attr(file);
    assert!(after.ctime > before.ctime);
    assert_eq!(Attr { ctime: before.ctime, ..after }, before);
    assert!(world.is_orphan(pipe) && world.is_orphan(outside));
    // A rename puts the replaced file in the trash, whether it comes from outside or from the same directory.
    let (old, fresh) = (world.file(dir, "state"), world.file(ROOT, "new"));
    world.rename((ROOT, "new"), (dir, "state"), RenameMode::Replace).unwrap();
    assert_eq!(
        (world.path(old), world.path(fresh)),
        ("/dir/.trash/1970-01-01/state".into(), "/dir/state".into())
    );
    world.rename((dir, "state"), (dir, "other"), RenameMode::Replace).unwrap();
    assert_eq!(world.path(two), "/dir/.trash/1970-01-01/other");
    // A plain rename restores a file, and a plain unlink frees it.
    let (trash, day) = (world.lookup(dir, ".trash").unwrap().ino, "1970-01-01");
    let day = world.lookup(trash, day).unwrap().ino;
    let stored = world.lookup(day, "sub").unwrap().ino;
    world.rename((stored, "file"), (sub, "file"), RenameMode::NoReplace).unwrap();
    assert_eq!(world.path(file), "/dir/sub/file");
    world.unlink(day, "state").unwrap();
    assert!(world.is_orphan(old));
    world.fs(FsRequest::Rmdir { parent: day, name: name("sub"), checked: Default::default() }).unwrap();
    assert!(world.is_orphan(stored), "directories are freed as usual");
    world.assert_consistent();
}

/// A removed directory is freed, and the trash gets one with its path and permissions. A young one leaves no trace, and
/// neither does any in the replay of an old log.
#[test]
fn removed_directory_is_kept() {
    let mut world = World::at_version(TRASH_KEEPS_DIRECTORIES - 1);
    let top = world.mkdir(ROOT, "top");
    world.set_trash(top, TrashRule::Keep { for_s: 9, min_age_s: 60, frees_early: false.into() }).unwrap();
    world.mkdir(top, "early");
    world.now += 60;
    world.fs(FsRequest::Rmdir { parent: top, name: name("early"), checked: Default::default() }).unwrap();
    assert_eq!(world.lookup(top, ".trash").unwrap().size, 0);
    world.op(Op::RaiseVersion(Added(TRASH_KEEPS_DIRECTORIES))).unwrap();
    let tree = world.mkdir(top, "tree");
    let (empty, full) = (world.mkdir(tree, "empty"), world.mkdir(tree, "full"));
    world.chmod(empty, 0o710);
    world.file(full, "file");
    world.now += 60;
    world.mkdir(tree, "young");
    world.unlink(full, "file").unwrap();
    for (parent, text) in [(tree, "empty"), (tree, "full"), (tree, "young"), (top, "tree")] {
        world.fs(FsRequest::Rmdir { parent, name: name(text), checked: Default::default() }).unwrap();
    }
    assert!([empty, full, tree].iter().all(|ino| world.is_orphan(*ino)));
    let day = [".trash", "1970-01-01"].iter().fold(top, |at, text| world.lookup(at, text).unwrap().ino);
    let stored = world.lookup(day, "tree").unwrap();
    assert_eq!((world.attr(day).size, stored.size), (1, 2));
    let empty = world.lookup(stored.ino, "empty").unwrap();
    assert_eq!((empty.kind, empty.mode, empty.size), (FileKind::Directory, 0o710, 0));
    assert_eq!(world.lookup(stored.ino, "full").unwrap().size, 1);
    world.assert_consistent();
}

#[test]
fn removed_directory_keeps_its_times_and_attributes() {
    let mut world = World::new();
    world.enable_trash(ROOT);
    let rmdir = |world: &mut World, parent, text: &str| {
        world.fs(FsRequest::Rmdir { parent, name: name(text), checked: Default::default() }).unwrap();
    };
    let xattr =
        |world: &mut World, ino, text: &'static str| world.fs(FsRequest::GetXattr { ino, name: text.into() });
    let tree = world.mkdir(ROOT, "tree");
    let full = world.mkdir(tree, "full");
    let empty = world.mkdir(tree, "empty");
    world.file(full, "a");
    world.file(full, "b");
    world.set_xattr(tree, "user.colour", b"red").unwrap();
    let colour = xattr(&mut world, tree, "user.colour").unwrap();
    let originals = [tree, full, empty].map(|ino| world.attr(ino));
    world.unlink(full, "a").unwrap();
    world.unlink(full, "b").unwrap();
    rmdir(&mut world, tree, "full");
    rmdir(&mut world, tree, "empty");
    rmdir(&mut world, ROOT, "tree");
    let day = [".trash", "1970-01-01"].iter().fold(ROOT, |at, text| world.lookup(at, text).unwrap().ino);
    let stored = world.lookup(day, "tree").unwrap().ino;
    for (original, (parent, text)) in
        originals.iter().zip([(day, "tree"), (stored, "full"), (stored, "empty")])
    {
        let kept = world.lookup(parent, text).unwrap();
        assert_eq!((kept.atime, kept.mtime), (original.atime, original.mtime), "{text}");
    }
    assert_eq!(xattr(&mut world, stored, "user.colour"), Ok(colour));
    // A second directory of that name replaces the attributes.
    let second = world.mkdir(ROOT, "tree");
    world.set_xattr(second, "user.shape", b"round").unwrap();
    let shape = xattr(&mut world, second, "user.shape").unwrap();
    rmdir(&mut world, ROOT, "tree");
    assert_eq!(xattr(&mut world, stored, "user.shape"), Ok(shape));
    assert_eq!(xattr(&mut world, stored, "user.colour"), Err(FsError::NoAttribute.into()));
    world.assert_consistent();
}

/// The rule of the nearest ancestor applies, even after that directory is moved.
#[test]
fn nearest_ancestor_decides_the_trash_rule() {
    let mut world = World::new();
    let dir = world.mkdir(ROOT, "dir");
    let (scratch, home) = (world.mkdir(dir, "scratch"), world.mkdir(dir, "home"));
    let deep = world.mkdir(scratch, "deep");
    world.enable_trash(ROOT);
    world.enable_trash(home);
    world.set_trash(scratch, TrashRule::Free).unwrap();
    let mut removed = |parent| {
        let file = world.file(parent, "file");
        world.unlink(parent, "file").unwrap();
        if world.is_orphan(file) { None } else { Some(world.path(file)) }
    };
    assert_eq!(removed(dir).as_deref(), Some("/.trash/1970-01-01/dir/file"));
    assert_eq!(removed(home).as_deref(), Some("/dir/home/.trash/1970-01-01/file"));
    assert_eq!(removed(deep), None);
    world.rename((dir, "home"), (ROOT, "moved"), RenameMode::Replace).unwrap();
    world.set_trash(scratch, TrashRule::AsAbove).unwrap();
    world.reopen();
    let mut removed = |parent| {
        let file = world.file(parent, "file");
        world.unlink(parent, "file").unwrap();
        world.path(file)
    };
    assert_eq!(removed(home), "/moved/.trash/1970-01-01/file.~2~");
    assert_eq!(removed(deep), "/.trash/1970-01-01/dir/scratch/deep/file");
    let FsReply::Trashes(listed) = world.fs(FsRequest::ListTrashes { of: None }).unwrap() else { panic!() };
    let rule = TrashRule::Keep { for_s: 86_400, min_age_s: 0, frees_early: false.into() };
    let setting = |dir, path: &'static str| TrashSetting { dir, path: path.into(), rule };
    assert_eq!(listed, [setting(ROOT, ""), setting(home, "/moved")]);
    let listed = world.fs(FsRequest::ListTrashes { of: Some(scratch) }).unwrap();
    assert_eq!(listed, FsReply::Trashes(vec![]));
    world.assert_consistent();
}

/// Files younger than the minimum age are freed, and so are empty files that are open for writing.
#[test]
fn short_lived_files_bypass_the_trash() {
    let mut world = World::new();
    world.set_trash(ROOT, TrashRule::Keep { for_s: 9, min_age_s: 60, frees_early: false.into() }).unwrap();
    let (young, old) = (world.written_file(ROOT, "young", 5), world.written_file(ROOT, "old", 5));
    world.unlink(ROOT, "young").unwrap();
    world.now += 60;
    world.unlink(ROOT, "old").unwrap();
    assert!(world.is_orphan(young) && !world.is_orphan(old));
    let (lock, log, empty) =
        (world.file(ROOT, "lock"), world.written_file(ROOT, "log", 5), world.file(ROOT, "empty"));
    for ino in [lock, log] {
        world.acquire(ino);
    }
    world.now += 60;
    for text in ["lock", "log", "empty"] {
        world.unlink(ROOT, text).unwrap();
    }
    assert!(world.is_orphan(lock) && !world.is_orphan(log) && !world.is_orphan(empty));
    // The holder of the write lease can keep writing.
    let written = written(900, world.at());
    world.flush(log, |empty| Flush { written, release: true, ..empty });
    assert_eq!((world.attr(log).size, world.path(log)), (900, "/.trash/1970-01-01/log".into()));
    let unnamed = world.attr_of(FsRequest::CreateUnnamed { parent: ROOT, new: new(0o600) }).ino;
    world.now += 60;
    world.release(unnamed);
    assert!(world.is_orphan(unnamed));
    world.assert_consistent();
}

/// A directory in the trash has the permissions of its original. If these have changed, the trash gets a second
/// directory.
#[test]
fn trash_preserves_directory_permissions() {
    let mut world = World::new();
    let top = world.mkdir(ROOT, "top");
    let dir = world.mkdir(top, "dir");
    world.enable_trash(top);
    let list = vec![
        2, 0, 0, 0, 1, 0, 7, 0, 255, 255, 255, 255, 2, 0, 5, 0, 9, 0, 0, 0, 4, 0, 0, 0, 255, 255, 255, 255,
    ]
    .into_iter()
    .chain([16, 0, 5, 0, 255, 255, 255, 255, 32, 0, 0, 0, 255, 255, 255, 255])
    .collect::<Vec<u8>>();
    world
        .fs(FsRequest::SetAttr {
            ino: dir,
            changes: AttrChanges { uid: Some(7), gid: Some(8), ..Default::default() },
            checked: None.into(),
        })
        .unwrap();
    let removed = |world: &mut World| {
        let file = world.file(dir, "file");
        world.unlink(dir, "file").unwrap();
        let path = world.path(file);
        let stored = path.trim_start_matches('/').split('/').fold(vec![ROOT], |mut ancestors, part| {
            ancestors.push(world.lookup(ancestors[ancestors.len() - 1], part).unwrap().ino);
            ancestors
        });
        let (day, stored) = (stored[3], stored[4]);
        let permissions = |world: &mut World, ino| {
            let attr = world.attr(ino);
            let list = world.fs(FsRequest::GetXattr { ino, name: ACL_ACCESS.into() }).ok();
            (attr.uid, attr.gid, attr.mode, list)
        };
        assert_eq!(permissions(world, stored), permissions(world, dir));
        assert_eq!(permissions(world, day), permissions(world, top));
        path
    };
    assert_eq!(removed(&mut world), "/top/.trash/1970-01-01/dir/file");
    world.chmod(dir, 0o700);
    assert_eq!(removed(&mut world), "/top/.trash/1970-01-01/dir.~2~/file");
    world
        .fs(FsRequest::SetXattr {
            ino: dir,
            name: ACL_ACCESS.into(),
            value: list.into(),
            mode: XattrMode::Any,
            checked: None.into(),
        })
        .unwrap();
    assert_eq!(removed(&mut world), "/top/.trash/1970-01-01/dir.~3~/file");
    assert_eq!(removed(&mut world), "/top/.trash/1970-01-01/dir.~3~/file.~2~");
    world.fs(FsRequest::RemoveXattr { ino: dir, name: ACL_ACCESS.into(), checked: None.into() }).unwrap();
    world.chmod(dir, 0o755);
    assert_eq!(removed(&mut world), "/top/.trash/1970-01-01/dir/file.~2~");
    world.chmod(top, 0o750);
    assert_eq!(removed(&mut world), "/top/.trash/1970-01-01.~2~/dir/file");
    let trash = world.lookup(top, ".trash").unwrap();
    assert_eq!((trash.uid, trash.gid, trash.mode), (0, 0, 0o755));
    world.assert_consistent();
}

/// Only the state machine creates or renames `.trash`. A user's existing directory of that name is left as it is.
#[test]
fn users_cannot_create_or_replace_the_trash() {
    let mut world = World::new();
    let dir = world.mkdir(ROOT, "dir");
    let other = world.mkdir(dir, ".trash");
    let keep = TrashRule::Keep { for_s: 9, min_age_s: 0, frees_early: false.into() };
    assert_eq!(world.set_trash(dir, keep), Err(FsError::Exists.into()), "a user's directory has the name");
    world.rename((dir, ".trash"), (dir, "other"), RenameMode::Replace).unwrap();
    world.enable_trash(dir);
    let trash = world.lookup(dir, ".trash").unwrap().ino;
    for mode in [RenameMode::Replace, RenameMode::Exchange] {
        assert_eq!(world.rename((dir, ".trash"), (dir, "other"), mode), Err(FsError::NotPermitted.into()));
        assert_eq!(world.rename((dir, "other"), (dir, ".trash"), mode), Err(FsError::NotPermitted.into()));
    }
    assert_eq!(world.set_trash(trash, keep), Err(FsError::Invalid.into()));
    assert_eq!(
        world.set_trash(dir, TrashRule::Keep { for_s: 0, min_age_s: 0, frees_early: false.into() }),
        Err(Status::Malformed)
    );
    // An empty trash can be removed, and is recreated when needed.
    world.fs(FsRequest::Rmdir { parent: dir, name: name(".trash"), checked: Default::default() }).unwrap();
    let request = FsRequest::Mkdir { parent: dir, name: name(".trash"), new: new(0o777) };
    assert_eq!(world.err(request), FsError::NotPermitted);
    let file = world.file(other, "file");
    world.unlink(other, "file").unwrap();
    assert_eq!(world.path(file), "/dir/.trash/1970-01-01/other/file");
    assert_ne!(world.lookup(dir, ".trash").unwrap().ino, trash);
    world.assert_consistent();
}

/// A disabled trash is removed once it is empty. A rule is removed with its directory.
#[test]
fn disabled_trash_is_removed_when_empty() {
    let mut world = World::new();
    let dir = world.mkdir(ROOT, "dir");
    world.enable_trash(dir);
    world.set_trash(dir, TrashRule::AsAbove).unwrap();
    assert_eq!(world.lookup(dir, ".trash").unwrap_err(), FsError::NotFound.into());
    assert!(world.trashes().is_empty());
    world.enable_trash(dir);
    let file = world.written_file(dir, "file", 4096);
    world.unlink(dir, "file").unwrap();
    world.set_trash(dir, TrashRule::Free).unwrap();
    assert_eq!(world.path(file), "/dir/.trash/1970-01-01/file", "files in the trash stay until they expire");
    let next = world.file(dir, "file");
    world.unlink(dir, "file").unwrap();
    assert!(world.is_orphan(next));
    world.set_trash(dir, TrashRule::AsAbove).unwrap();
    let trash = world.lookup(dir, ".trash").unwrap().ino;
    let day = world.lookup(trash, "1970-01-01").unwrap().ino;
    assert_eq!(world.discard(dir, vec![(day, name("file")), (trash, name("1970-01-01"))]), (2, 4096));
    assert!(world.trashes().is_empty() && world.attr(dir).size == 0);
    world.set_trash(dir, TrashRule::Free).unwrap();
    world.fs(FsRequest::Rmdir { parent: ROOT, name: name("dir"), checked: Default::default() }).unwrap();
    assert!(world.trashes().is_empty(), "the rule is removed with its directory");
    world.assert_consistent();
}

/// A discard skips entries that were moved out of the trash meanwhile, and entries that were never in it.
#[test]
fn only_entries_in_the_trash_are_discarded() {
    let mut world = World::new();
    let dir = world.mkdir(ROOT, "dir");
    let sub = world.mkdir(dir, "sub");
    world.enable_trash(dir);
    for text in ["a", "b"] {
        world.written_file(sub, text, 10);
        world.unlink(sub, text).unwrap();
    }
    world.file(sub, "here");
    let trash = world.lookup(dir, ".trash").unwrap().ino;
    let day = world.lookup(trash, "1970-01-01").unwrap().ino;
    let stored = world.lookup(day, "sub").unwrap().ino;
    assert_eq!(
        world.discard(dir, vec![(trash, name("1970-01-01")), (day, name("sub"))]),
        (0, 0),
        "not empty"
    );
    let wrong = vec![
        (sub, name("here")),
        (ROOT, name("dir")),
        (dir, name(".trash")),
        (Ino(999), name("a")),
        (stored, name("c")),
    ];
    assert_eq!(world.discard(dir, wrong), (0, 0));
    assert_eq!(world.discard(sub, vec![(stored, name("a"))]), (0, 0), "the directory has no trash");
    world.rename((day, "sub"), (dir, "back"), RenameMode::Replace).unwrap();
    assert_eq!(world.discard(dir, vec![(stored, name("a")), (trash, name("1970-01-01"))]), (1, 0));
    assert_eq!(world.lookup(stored, "a").unwrap().size, 10);
    world.assert_consistent();
}

/// An unlink succeeds even if the trash cannot take the file.
#[test]
fn file_that_the_trash_cannot_take_is_freed() {
    let mut world = World::new();
    let dir = world.mkdir(ROOT, "dir");
    world.enable_trash(dir);
    let (full, damaged, lost) =
        (world.file(dir, "full"), world.file(dir, "damaged"), world.file(dir, "lost"));
    world.fs(FsRequest::Rmdir { parent: dir, name: name(".trash"), checked: Default::default() }).unwrap();
    world.corrupt_inode(dir, |dir| dir.nlink = MAX_DIR_LINKS);
    world.unlink(dir, "full").unwrap();
    assert!(world.is_orphan(full));
    world.corrupt_inode(dir, |dir| dir.nlink = 2);
    let sub = world.mkdir(dir, "sub");
    world.put_record(keys::entry(dir, &name(".trash")), &7u8);
    world.unlink(dir, "damaged").unwrap();
    assert!(world.is_orphan(damaged));
    world.remove(keys::entry(dir, &name(".trash")));
    // A directory without a back link is named after its inode number.
    world.rename((dir, "lost"), (sub, "lost"), RenameMode::Replace).unwrap();
    world.remove(keys::back_link(sub));
    world.unlink(sub, "lost").unwrap();
    assert_eq!(world.path(lost), format!("/dir/.trash/1970-01-01/#{sub}/lost"));
}

/// One random step: an operation, two directories, two names and a number.
type Step = (u8, usize, usize, usize, usize, u16);

const NAMES: [&str; 4] = ["a", "b", "a.~2~", "c"];

fn step() -> impl Strategy<Value = Step> {
    (0u8..12, 0usize..8, 0usize..8, 0usize..4, 0usize..4, any::<u16>())
}

/// Collects the paths of all files below a directory.
fn files_below(world: &mut World, dir: Ino, path: &str, found: &mut BTreeMap<Ino, Vec<String>>) {
    for entry in world.page(dir, DirCookie(0), 1000).0 {
        let path = format!("{path}/{}", entry.name);
        match entry.kind {
            FileKind::Directory => files_below(world, entry.ino, &path, found),
            _ => found.entry(entry.ino).or_default().push(path),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    /// No sequence of changes to names and directory permissions loses a file. A file without its last name is in the
    /// trash under its old path, in directories with the old permissions.
    #[test]
    fn trash_records_the_path_of_every_removed_file(steps in prop::collection::vec(step(), 1..80)) {
        let mut world = World::new();
        let top = world.mkdir(ROOT, "top");
        world.enable_trash(top);
        let mut dirs = vec![top, world.mkdir(top, "d"), world.mkdir(top, "e")];
        let mut files: BTreeMap<Ino, Vec<String>> = BTreeMap::new();
        for (operation, d, e, x, y, n) in steps {
            let (parent, other) = (dirs[d % dirs.len()], dirs[e % dirs.len()]);
            let (x, y) = (name(NAMES[x]), name(NAMES[y]));
            let inodes: Vec<Ino> = files.keys().copied().collect();
            let mode = [RenameMode::Replace, RenameMode::Replace, RenameMode::Exchange][usize::from(n) % 3];
            // The entry that the request may remove or replace.
            let mut victim = None;
            let request = match operation {
                0 => FsRequest::Mkdir { parent, name: x, new: new(0o755) },
                1..=4 => FsRequest::Mknod { parent, name: x, new: new(0o644), kind: FileKind::File, rdev: 0 },
                5 if !inodes.is_empty() => {
                    FsRequest::Link { ino: inodes[usize::from(n) % inodes.len()], parent, name: x, checked: None.into() }
                }
                6 | 7 => {
                    victim = Some((parent, x.clone()));
                    FsRequest::Unlink { parent, name: x, checked: Default::default() }
                }
                8 | 9 => {
                    victim = Some((other, y.clone()));
                    FsRequest::Rename { parent, name: x, new_parent: other, new_name: y, mode, checked: Default::default() }
                }
                10 => FsRequest::Rmdir { parent, name: x, checked: Default::default() },
                _ => {
                    let changes = AttrChanges { mode: Some(0o700 | n & 0o77), ..AttrChanges::default() };
                    FsRequest::SetAttr { ino: parent, changes, checked: None.into() }
                }
            };
            let was = victim.map(|(dir, name)| (dir, format!("{}/{name}", world.path(dir))));
            let command = world.command(request);
            let answers = world.batch(vec![command.clone(), command]).answers;
            prop_assert_eq!(&answers[0], &answers[1], "a retry does nothing");
            if let Ok(Outcome::Fs(FsReply::Attr(attr))) = &answers[0]
                && attr.kind == FileKind::Directory
                && !dirs.contains(&attr.ino)
            {
                dirs.push(attr.ino);
            }
            dirs.retain(|dir| !world.is_orphan(*dir));
            let mut now = BTreeMap::new();
            files_below(&mut world, top, "/top", &mut now);
            for (ino, before) in &files {
                let paths = now.get(ino);
                prop_assert!(paths.is_some(), "{before:?} is lost");
                let is_in_trash = |path: &&String| path.starts_with("/top/.trash/");
                let Some(stored) = paths.and_then(|paths| paths.iter().find(is_in_trash)) else { continue };
                if before.iter().any(|path| is_in_trash(&path)) {
                    continue;
                }
                let (dir, was) = was.as_ref().unwrap();
                let parts = stored.split('/').skip(4).map(|part| String::from_utf8_lossy(original_name(part.as_bytes())));
                let decoded = parts.fold("/top".to_owned(), |path, part| format!("{path}/{part}"));
                prop_assert_eq!(&decoded, was);
                // Compare the ancestors in the trash with the original ones.
                let (mut at, mut source) = (parent_of(&world, *ino), *dir);
                loop {
                    let (one, other) = (inode(&world, at), inode(&world, source));
                    prop_assert_eq!((one.uid, one.gid, one.mode), (other.uid, other.gid, other.mode));
                    if source == top {
                        break;
                    }
                    (at, source) = (one.parent, other.parent);
                }
            }
            files = now;
        }
        world.assert_consistent();
    }
}

fn inode(world: &World, ino: Ino) -> Inode {
    namespace::txn::load(&**world.machine.store(), &keys::inode(ino)).unwrap().unwrap()
}

fn parent_of(world: &World, ino: Ino) -> Ino {
    let place: namespace::store::records::BackLink =
        namespace::txn::load(&**world.machine.store(), &keys::back_link(ino)).unwrap().unwrap();
    place.parent
}

impl Client {
    pub async fn mkdir(&self, parent: Ino, text: &str) -> Ino {
        self.attr(FsRequest::Mkdir { parent, name: name(text), new: new(0o755) }).await.unwrap().ino
    }

    /// Resolves a path from the root.
    pub async fn find(&self, path: &str) -> Option<Ino> {
        let mut at = Ino::ROOT;
        for part in path.split('/') {
            at = match self.attr(FsRequest::Lookup { parent: at, name: name(part) }).await {
                Ok(attr) => attr.ino,
                Err(Status::Fs(FsError::NotFound)) => return None,
                Err(status) => panic!("{path}: {status}"),
            };
        }
        Some(at)
    }

    /// Creates `count` files in a directory and removes them.
    pub async fn remove_files(&self, parent: Ino, count: usize, bytes: u64) {
        for number in 0..count {
            let name = name(&format!("file{number}"));
            let access = Access::Write;
            let create =
                FsRequest::Create { parent, name: name.clone(), new: new(0o644), exclusive: true, access };
            let ino = self.attr(create).await.unwrap().ino;
            self.write_and_release(ino, CREATORS_GRANT, bytes).await;
            self.fs(FsRequest::Unlink { parent, name, checked: Default::default() }).await.unwrap();
        }
    }
}

fn keep_for(for_s: u32) -> TrashRule {
    TrashRule::Keep { for_s, min_age_s: 0, frees_early: false.into() }
}

/// A day's directory expires after the retention time of its rule, and not earlier, however many files it has.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn trash_day_expires_after_its_retention() {
    let mut cluster = Cluster::new(2, |_| {}).await;
    let client = cluster.client(1).await;
    let (soon, late) = (client.mkdir(Ino::ROOT, "soon").await, client.mkdir(Ino::ROOT, "late").await);
    client.fs(FsRequest::SetTrash { ino: soon, rule: keep_for(3600) }).await.unwrap();
    client.fs(FsRequest::SetTrash { ino: late, rule: keep_for(7 * 86_400) }).await.unwrap();
    let today = Day::of(Timestamp::now().secs);
    let deep = client.mkdir(soon, "deep").await;
    // These are more files than one command discards.
    client.remove_files(deep, 300, 10).await;
    client.remove_files(late, 2, 10).await;
    let stored = [format!("soon/.trash/{today}"), format!("late/.trash/{today}")];
    assert!(client.find(&stored[0]).await.is_some() && client.find(&stored[1]).await.is_some());
    // Three hours into the next day; then ten days later.
    let offset = today.end_s() + 3 * 3600 - Timestamp::now().secs;
    for (offset, expired) in [(offset, &stored[0]), (offset + 10 * DAY_S, &stored[1])] {
        assert!(client.find(&stored[1]).await.is_some());
        cluster.config.clock_offset_s = offset;
        cluster.restart().await;
        until("the day has expired", async || client.find(expired).await.is_none().then_some(())).await;
    }
    assert!(client.find("soon/.trash").await.is_some(), "the trash itself remains");
    cluster.assert_consistent().await;
}

/// The leader's clock was once far ahead, and the state has recorded that time. Files that are removed now still stay
/// for their retention time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clock_that_was_ahead_expires_nothing_early() {
    let mut cluster = Cluster::new(2, |config| config.clock_offset_s = 100 * DAY_S).await;
    let token = ClusterRequest::MakeToken {
        hash: TokenHash([7; 32]),
        role: Role::Brick,
        ttl_s: 60,
        uses: 1,
        purpose: Default::default(),
    };
    cluster.request(token).await.unwrap();
    cluster.config.clock_offset_s = 0;
    cluster.restart().await;
    let client = cluster.client(1).await;
    let (kept, expiring) = (client.mkdir(Ino::ROOT, "kept").await, client.mkdir(Ino::ROOT, "passing").await);
    for ino in [kept, expiring] {
        client.fs(FsRequest::SetTrash { ino, rule: keep_for(3600) }).await.unwrap();
    }
    let today = Day::of(Timestamp::now().secs).to_string();
    client.remove_files(kept, 1, 10).await;
    // When the second day has expired, the leader has made a full pass over all trashes.
    for day in ["2020-01-01", "2020-01-02"] {
        client.remove_files(expiring, 1, 10).await;
        let parent = client.find("passing/.trash").await.unwrap();
        let (new_parent, mode) = (parent, RenameMode::Replace);
        let rename = FsRequest::Rename {
            parent,
            name: name(&today),
            new_parent,
            new_name: name(day),
            mode,
            checked: Default::default(),
        };
        client.fs(rename).await.unwrap();
        let old = format!("passing/.trash/{day}");
        until("the old day has expired", async || client.find(&old).await.is_none().then_some(())).await;
    }
    assert!(
        client.find(&format!("kept/.trash/{today}/file0")).await.is_some(),
        "the file was removed just now"
    );
    cluster.assert_consistent().await;
}

const FREE_EARLY: TrashRule =
    TrashRule::Keep { for_s: u32::MAX, min_age_s: 0, frees_early: wire::version::Since(true) };

/// The pass that frees the last trash has come by the others first, and space stays short.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_cluster_keeps_the_trash() {
    let cluster = Cluster::new(2, |_| {}).await;
    let client = cluster.client(1).await;
    let today = Day::of(Timestamp::now().secs);
    let outer = client.mkdir(Ino::ROOT, "outer").await;
    let [inner, plain, last] = [
        client.mkdir(outer, "inner").await,
        client.mkdir(Ino::ROOT, "plain").await,
        client.mkdir(Ino::ROOT, "last").await,
    ];
    for (ino, rule) in
        [(outer, FREE_EARLY), (inner, keep_for(86_400)), (plain, keep_for(86_400)), (last, FREE_EARLY)]
    {
        client.fs(FsRequest::SetTrash { ino, rule }).await.unwrap();
        client.remove_files(ino, 1, 1 << 20).await;
    }
    cluster.bricks.iter().for_each(|brick| brick.free_bytes.store(1 << 30, Ordering::SeqCst));
    let has_file = async |dir: &str| client.find(&format!("{dir}/.trash/{today}/file0")).await.is_some();
    until("the last trash is freed", async || (!has_file("last").await).then_some(())).await;
    assert_eq!(
        [has_file("outer").await, has_file("outer/inner").await, has_file("plain").await],
        [false, true, true]
    );
}

/// When space is short, the oldest day of the trashes that allow it is discarded first, and only as much as is needed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_cluster_discards_the_oldest_trash() {
    let cluster = Cluster::new(2, |config| config.brick_grace = std::time::Duration::from_millis(100)).await;
    let client = cluster.client(1).await;
    let today = Day::of(Timestamp::now().secs);
    for (dir, day) in [("a", "2020-02-02"), ("b", "2020-01-01"), ("c", "2020-03-03")] {
        let ino = client.mkdir(Ino::ROOT, dir).await;
        client.fs(FsRequest::SetTrash { ino, rule: FREE_EARLY }).await.unwrap();
        client.remove_files(ino, 1, 40 << 30).await;
        let parent = client.find(&format!("{dir}/.trash")).await.unwrap();
        let rename = FsRequest::Rename {
            parent,
            name: name(&today.to_string()),
            new_parent: parent,
            new_name: name(day),
            mode: RenameMode::Replace,
            checked: Default::default(),
        };
        client.fs(rename).await.unwrap();
    }
    // The bricks report freed space only after they have deleted the chunks. A leader that did not wait for that
    // would discard too much.
    for brick in &cluster.bricks {
        brick.may_truncate.send_replace(false);
        brick.free_bytes.store(20 << 30, Ordering::SeqCst);
    }
    // 62.5 of 1000 GiB must be free, so 42.5 GiB are missing.
    until("the second oldest file is discarded", async || {
        client.find("a/.trash/2020-02-02/file0").await.is_none().then_some(())
    })
    .await;
    assert_eq!(client.find("b/.trash/2020-01-01").await, None);
    assert!(client.find("c/.trash/2020-03-03/file0").await.is_some());
    for brick in &cluster.bricks {
        brick.free_bytes.store(500 << 30, Ordering::SeqCst);
        brick.may_truncate.send_replace(true);
    }
    cluster.assert_consistent().await;
}

mod slow {
    use super::*;

    /// Covers names of 255 bytes, a hundred files with the same name, and a depth of 300 directories.
    #[test]
    fn names_and_paths_of_any_length_are_kept() {
        let mut world = World::new();
        world.enable_trash(ROOT);
        let long = "x".repeat(255);
        let mut at = ROOT;
        for _ in 0..300 {
            at = world.mkdir(at, "deeper");
        }
        let files: Vec<Ino> = (0..100)
            .flat_map(|_| {
                [(at, "file"), (at, &*long), (ROOT, &*long)].map(|(parent, text)| {
                    let file = world.file(parent, text);
                    world.unlink(parent, text).unwrap();
                    file
                })
            })
            .collect();
        let paths = world.paths(&files);
        let ancestors = "/deeper".repeat(300);
        assert_eq!(paths[0], format!("/.trash/1970-01-01{ancestors}/file"));
        assert_eq!(paths[297], format!("/.trash/1970-01-01{ancestors}/file.~100~"));
        assert_eq!(paths[1], format!("/.trash/1970-01-01{ancestors}/{long}"));
        assert_eq!(paths[298], format!("/.trash/1970-01-01.~100~{ancestors}/{long}"));
        assert_eq!(paths[299], format!("/.trash/1970-01-01.~100~/{long}"));
        world.assert_consistent();
    }
}
