//! The model of a snapshot: a complete copy of the tree, read with the queries that clients have.

use std::collections::BTreeMap;

use bytes::Bytes;
use wire::id::{DirCookie, Ino};
use wire::meta::volume::*;
use wire::meta::*;

use super::bricks::{Bricks, Data};
use crate::harness::{World, file_state};

/// Everything about one inode.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    pub attr: Attr,
    xattrs: BTreeMap<Bytes, Bytes>,
    pub entries: BTreeMap<Name, Ino>,
    pub data: Data,
}

/// The attributes that programs see. The others say where the data is.
fn visible(attr: &Attr) -> Attr {
    Attr { layered: false.into(), layout: Default::default(), written: Default::default(), ..attr.clone() }
}

/// The inodes that a root reaches.
pub type Tree = BTreeMap<Ino, Node>;

/// Reads the live tree, or a snapshot.
pub struct Reader<'a> {
    pub world: &'a mut World,
    pub bricks: &'a Bricks,
    pub snapshot: Option<SnapshotRef>,
}

impl Reader<'_> {
    pub fn ask(&mut self, ino: Ino, query: SnapshotQuery) -> FsReply {
        let reply = match self.snapshot {
            Some(snapshot) => self.world.read_in(snapshot, ino, query),
            None => {
                let snapshot = SnapshotRef { volume: ino, id: Default::default() };
                self.world.fs(SnapshotRead { snapshot, ino, query }.as_live())
            }
        };
        reply.unwrap_or_else(|status| panic!("inode {ino} in {:?}: {status}", self.snapshot))
    }

    pub fn file(&mut self, ino: Ino) -> FileState {
        file_state(Ok(self.ask(ino, SnapshotQuery::Layers)))
    }

    fn attr(&mut self, ino: Ino, query: SnapshotQuery) -> Attr {
        visible(self.ask(ino, query).attr().unwrap())
    }

    fn xattrs(&mut self, ino: Ino) -> BTreeMap<Bytes, Bytes> {
        let FsReply::Names(names) = self.ask(ino, SnapshotQuery::ListXattr) else { panic!() };
        let with_value = |name: Bytes| match self.ask(ino, SnapshotQuery::GetXattr(name.clone())) {
            FsReply::Value(value) => (name, value),
            other => panic!("{other:?}"),
        };
        names.into_iter().map(with_value).collect()
    }

    /// Lists a directory in small pages, and looks up each entry.
    fn entries(&mut self, dir: Ino) -> BTreeMap<Name, Ino> {
        let (mut all, mut after) = (BTreeMap::new(), DirCookie(0));
        loop {
            let query = SnapshotQuery::ReadDir { after, max: 200, with_attrs: false };
            let FsReply::Entries { entries, end } = self.ask(dir, query) else { panic!() };
            for entry in entries {
                assert_eq!(self.attr(dir, SnapshotQuery::Lookup(entry.name.clone())).ino, entry.ino);
                assert_eq!(all.insert(entry.name, entry.ino), None);
                after = entry.cookie;
            }
            if end {
                return all;
            }
        }
    }

    pub fn tree(&mut self, root: Ino) -> Tree {
        let (mut tree, mut left) = (Tree::new(), vec![root]);
        while let Some(ino) = left.pop() {
            let (attr, xattrs) = (self.attr(ino, SnapshotQuery::GetAttr), self.xattrs(ino));
            let (entries, data) = match attr.kind {
                FileKind::Directory => (self.entries(ino), Data::new()),
                _ => (BTreeMap::new(), self.bricks.read(&self.file(ino))),
            };
            left.extend(entries.values());
            tree.insert(ino, Node { attr, xattrs, entries, data });
        }
        tree
    }
}

/// Every path of a tree, with its inode.
pub fn paths(tree: &Tree, root: Ino) -> BTreeMap<Bytes, Ino> {
    let (mut all, mut left) = (BTreeMap::new(), vec![(Bytes::new(), root)]);
    while let Some((path, ino)) = left.pop() {
        for (name, child) in &tree[&ino].entries {
            left.push(([&path[..], b"/", name.as_bytes()].concat().into(), *child));
        }
        all.insert(path, ino);
    }
    all
}

/// All pages of a diff.
pub fn diff(world: &mut World, from: SnapshotRef, to: SnapshotRef) -> Vec<Difference> {
    let (mut all, mut next) = (Vec::new(), Some(Bytes::new()));
    while let Some(cursor) = next {
        let request = DiffRequest { volume: from.volume, from: from.id, to: to.id, cursor };
        let VolumeReply::Diff(page) = world.manage(VolumeRequest::Diff(request)) else { panic!() };
        all.extend(page.differences);
        next = page.next;
    }
    all
}

/// Patches `old` as a mirror does. It takes from `new` only what the differences tell it to.
pub fn patch(old: &Tree, new: &Tree, root: Ino, differences: &[Difference]) -> Tree {
    let (mut patched, old_paths, new_paths) = (old.clone(), paths(old, root), paths(new, root));
    let mut created = Vec::new();
    for difference in differences {
        match difference {
            Difference::Entry(change) => {
                assert_eq!(old_paths[&change.old_dir_path], change.dir);
                let new_dir = change.new_dir_path.as_ref().map(|path| new_paths[path]);
                assert_eq!(new_dir, new.contains_key(&change.dir).then_some(change.dir));
                let entries = &mut patched.get_mut(&change.dir).unwrap().entries;
                assert_eq!(entries.remove(&change.name), change.before.as_ref().map(|attr| attr.ino));
                if let Some(after) = &change.after {
                    assert_eq!(change.is_new, !old.contains_key(&after.ino));
                    entries.insert(change.name.clone(), after.ino);
                    created.extend(change.is_new.then_some(after.ino));
                }
            }
            Difference::Inode(change) => {
                let ino = change.after.ino;
                assert_eq!((old_paths[&change.old_path], new_paths[&change.new_path]), (ino, ino));
                let node = patched.get_mut(&ino).unwrap();
                node.attr = visible(&change.after);
                node.xattrs = new[&ino].xattrs.clone();
                if change.has_new_data {
                    node.data = new[&ino].data.clone();
                }
            }
        }
    }
    while let Some(ino) = created.pop() {
        created.extend(new[&ino].entries.values().filter(|child| !old.contains_key(child)));
        patched.insert(ino, new[&ino].clone());
    }
    paths(&patched, root).into_values().map(|ino| (ino, patched[&ino].clone())).collect()
}
