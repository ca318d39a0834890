//! Random damage of random trees.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use namespace::fsck::scan::{verify, verify_in_pages};
use namespace::store::records::{BackLink, Counters, Entry, Inode, TreeUsage, UserUsage, decode, encode};
use namespace::store::{Read, keys};
use namespace::txn::load;
use proptest::prelude::*;
use wire::id::*;
use wire::meta::*;

use crate::harness::{ROOT, World, name};

/// The random inputs of one operation or one kind of damage.
type Raw = (u8, u16, u16, u32);

const TEXTS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

/// Builds a tree from random operations.
fn random_tree(steps: &[Raw]) -> World {
    let mut world = World::new();
    let mut dirs = vec![ROOT];
    let mut files = Vec::new();
    for (operation, a, b, n) in steps {
        let dir = dirs[usize::from(*a) % dirs.len()];
        let text = TEXTS[*n as usize % TEXTS.len()];
        let file: Option<Ino> = files.get(usize::from(*b) % files.len().max(1)).copied();
        let is_free = world.lookup(dir, text).is_err();
        match (operation % 6, file) {
            (0 | 1, _) if is_free => dirs.push(world.mkdir(dir, text)),
            (2, Some(ino)) if is_free => {
                world
                    .fs(FsRequest::Link { ino, parent: dir, name: name(text), checked: None.into() })
                    .unwrap();
            }
            (3, Some(ino)) => world.set_xattr(ino, &format!("user.{text}"), b"x").unwrap(),
            (4, _) => {
                let other = dirs[usize::from(*b) % dirs.len()];
                let _ = world.rename((dir, text), (other, TEXTS[*b as usize % 6]), RenameMode::NoReplace);
            }
            _ if is_free => files.push(world.written_file(dir, text, u64::from(*n % 9000))),
            _ => {}
        }
    }
    world
}

/// Damages one record of the tree.
fn damage(world: &World, (operation, a, b, n): Raw) {
    let store = world.store();
    let pick = |tag: &[u8], by: u16| {
        let pairs = store.all(tag).unwrap();
        (!pairs.is_empty()).then(|| pairs[usize::from(by) % pairs.len()].clone())
    };
    let any_ino = |by: u16| pick(b"I", by).and_then(|(key, _)| keys::first(&key)).map_or(Ino(9), Ino);
    let ino = any_ino(a);
    let usage = Usage { bytes: n.into(), files: u64::from(b % 9), dirs: u64::from(n % 3) };
    match operation % 21 {
        0 => pick(b"D", a).into_iter().for_each(|(key, _)| store.put_raw(&key, None)),
        1 => pick(b"R", a).into_iter().for_each(|(key, _)| store.put_raw(&key, None)),
        2 => pick(b"P", a).into_iter().for_each(|(key, _)| store.put_raw(&key, None)),
        3 => store.put_raw(&keys::inode(ino), None),
        4 if store.get(&keys::inode(ino)).unwrap().is_some() => {
            world.corrupt_inode(ino, |inode| inode.nlink = n % 5);
        }
        5 if store.get(&keys::inode(ino)).unwrap().is_some() => world.corrupt_inode(ino, |inode| {
            if inode.kind == FileKind::Directory {
                (inode.size, inode.parent) = (u64::from(n % 7), any_ino(b));
            }
        }),
        6 => world.put_record(keys::orphan(any_ino(a)), &()),
        7 => world.put_record(keys::orphan(Ino(u64::from(n % 90))), &()),
        8 | 9 => {
            let Some((key, value)) = pick(b"D", a) else { return };
            let mut entry: Entry = decode(&key, &value).unwrap();
            match n % 4 {
                0 => entry.ino = any_ino(b),
                1 => entry.ino = Ino(u64::from(n % 90)),
                2 => entry.cookie = DirCookie(u64::from(n % 40)),
                _ => {
                    entry.kind = [FileKind::File, FileKind::Directory, FileKind::Symlink][n as usize % 3];
                }
            }
            store.put_raw(&key, Some(encode(&entry).unwrap()));
        }
        10 => {
            let Some((key, value)) = pick(b"R", a) else { return };
            let dir = if n % 2 == 0 { Ino(keys::first(&key).unwrap()) } else { any_ino(b) };
            store.put_raw(&keys::listed(dir, DirCookie(u64::from(n % 50))), Some(value));
        }
        11 if store.get(&keys::inode(ino)).unwrap().is_some() => {
            world.corrupt_inode(ino, |inode| inode.next_cookie = DirCookie(u64::from(n % 20)));
        }
        12 => world.put_record(
            keys::back_link(ino),
            &BackLink { parent: any_ino(b), cookie: DirCookie(u64::from(n % 40)) },
        ),
        13 => {
            let mut counters: Counters = load(store, keys::COUNTERS).unwrap().unwrap();
            (counters.inodes, counters.orphans) = (u64::from(n % 50), u64::from(a % 5));
            world.put_record(keys::COUNTERS.to_vec(), &counters);
        }
        14 if store.get(&keys::inode(ino)).unwrap().is_some() => {
            world.corrupt_inode(ino, |inode| inode.xattrs = n % 3);
        }
        15 => world.put_record(keys::xattr(Ino(u64::from(n % 90)), b"user.z"), &Bytes::new()),
        16 => pick(b"J", a).into_iter().for_each(|(key, _)| store.put_raw(&key, None)),
        17 => pick(b"Y", a).into_iter().for_each(|(key, _)| store.put_raw(&key, None)),
        18 => pick(b"G", a).into_iter().for_each(|(key, _)| store.put_raw(&key, None)),
        19 => {
            let Some((key, value)) = pick(b"G", a) else { return };
            let tree: TreeUsage = decode(&key, &value).unwrap();
            world.put_record(key, &TreeUsage { usage, ..tree });
        }
        20 => world
            .put_record(keys::user_usage(u32::from(a % 2) + 10), &UserUsage { usage, limits: Limits::NONE }),
        _ => {}
    }
}

fn raw(max: usize) -> impl Strategy<Value = Vec<Raw>> {
    prop::collection::vec((any::<u8>(), any::<u16>(), any::<u16>(), any::<u32>()), 1..max)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn page_size_does_not_change_the_scan(steps in raw(60), damages in raw(12), page in 1usize..5) {
        let world = random_tree(&steps);
        prop_assert_eq!(verify_in_pages(world.store(), page).unwrap().problems, Vec::<String>::new());
        for raw in &damages {
            damage(&world, *raw);
        }
        let [mut whole, mut paged] = [usize::MAX, page].map(|page| verify_in_pages(world.store(), page).unwrap());
        whole.problems.sort();
        paged.problems.sort();
        prop_assert_eq!(whole, paged);
    }

    /// Invariant 3 of `fsck::replicated`: the repaired state is consistent, and every surviving inode keeps its
    /// attributes and has a name, unless it was unlinked.
    #[test]
    fn repair_of_random_damage_loses_no_file(steps in raw(60), damages in raw(12)) {
        let mut world = random_tree(&steps);
        world.assert_consistent();
        for raw in &damages {
            damage(&world, *raw);
        }
        world.reopen();
        let before: BTreeMap<Ino, Inode> = world
            .store()
            .all(b"I")
            .unwrap()
            .into_iter()
            .map(|(key, value)| {
                let inode = decode(&key, &value).unwrap();
                (Ino(keys::first(&key).unwrap()), inode)
            })
            .collect();
        let done = world.repair();
        let left = verify(world.store()).unwrap().problems;
        prop_assert_eq!(left, Vec::<String>::new(), "{:?}", done);
        let mut named = BTreeSet::new();
        for (key, value) in world.store().all(b"D").unwrap() {
            let entry: Entry = decode(&key, &value).unwrap();
            named.insert(entry.ino);
        }
        for (ino, was) in before {
            let is = world.inode(ino);
            prop_assert_eq!((is.kind, is.mode, is.uid, is.gid), (was.kind, was.mode, was.uid, was.gid));
            if is.kind != FileKind::Directory {
                let content = |inode: &Inode| {
                    (inode.size, inode.layout, inode.allocated_bytes, inode.written, inode.mtime, inode.target.clone())
                };
                prop_assert_eq!(content(&is), content(&was));
            }
            let is_removed = world.store().get(&keys::orphan(ino)).unwrap().is_some();
            prop_assert!(named.contains(&ino) || ino == ROOT || (is_removed && was.nlink == 0), "inode {}", ino);
        }
        world.reopen();
        world.mkdir(ROOT, "later");
        world.assert_consistent();
    }
}
