//! The model of a volume or a snapshot: every path with its inode, attributes and data.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use brickyard_tests::uncached;
use rustix::fs::{FileType, lgetxattr, llistxattr};

use crate::slow::coherence::reads::ensure_bytes;

pub const ACL: &str = "system.posix_acl_access";
const MOST_XATTR_BYTES: usize = 1024;

/// An inode under one of its paths.
#[derive(Clone)]
pub struct Entry {
    pub ino: u64,
    /// The type and the permissions.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    /// The model cannot predict a time, so it learns the times from each new snapshot.
    pub mtime_ns: Option<i64>,
    /// The value of [`ACL`] is only its [`named_user`]. The mode has the rest.
    pub xattrs: BTreeMap<String, Vec<u8>>,
    /// The content of a file, or the target of a symbolic link.
    pub data: Vec<u8>,
}

/// The second entry of an ACL in the kernel's format.
pub fn named_user(acl: &[u8]) -> Vec<u8> {
    acl.iter().skip(12).take(8).copied().collect()
}

fn read_xattrs(path: &Path) -> Result<BTreeMap<String, Vec<u8>>> {
    let mut names = [0_u8; MOST_XATTR_BYTES];
    let length = llistxattr(path, &mut names[..])?;
    let mut xattrs = BTreeMap::new();
    for name in std::str::from_utf8(&names[..length])?.split_terminator('\0') {
        let mut value = [0_u8; MOST_XATTR_BYTES];
        let length = lgetxattr(path, name, &mut value[..])?;
        let value = &value[..length];
        xattrs.insert(name.to_owned(), if name == ACL { named_user(value) } else { value.to_vec() });
    }
    Ok(xattrs)
}

impl Entry {
    /// An inode without data and extended attributes.
    pub fn new(metadata: &fs::Metadata) -> Entry {
        Entry {
            ino: metadata.ino(),
            mode: metadata.mode(),
            uid: metadata.uid(),
            gid: metadata.gid(),
            mtime_ns: Some(metadata.mtime() * 1_000_000_000 + metadata.mtime_nsec()),
            xattrs: BTreeMap::new(),
            data: Vec::new(),
        }
    }

    fn read(path: &Path) -> Result<Entry> {
        let mut entry = Entry::new(&path.symlink_metadata()?);
        entry.xattrs = read_xattrs(path)?;
        if entry.is_file() {
            entry.data = uncached::read(path)?;
        } else if !entry.is_dir() {
            entry.data = fs::read_link(path)?.into_os_string().into_vec();
        }
        Ok(entry)
    }

    pub fn is_dir(&self) -> bool {
        FileType::from_raw_mode(self.mode) == FileType::Directory
    }

    pub fn is_file(&self) -> bool {
        FileType::from_raw_mode(self.mode) == FileType::RegularFile
    }

    fn verify(&self, found: &Entry) -> Result<()> {
        ensure!(found.mode == self.mode, "mode {:o} instead of {:o}", found.mode, self.mode);
        ensure!(found.uid == self.uid, "owner {} instead of {}", found.uid, self.uid);
        ensure!(found.gid == self.gid, "group {} instead of {}", found.gid, self.gid);
        ensure!(found.xattrs == self.xattrs, "attributes {:?} instead of {:?}", found.xattrs, self.xattrs);
        ensure_bytes(&found.data, &self.data)?;
        let is_same_time = self.mtime_ns.is_none() || found.mtime_ns == self.mtime_ns;
        ensure!(is_same_time, "mtime {:?} instead of {:?}", found.mtime_ns, self.mtime_ns);
        Ok(())
    }
}

/// Joins two paths. Unlike [`Path::join`], it adds no slash if the second is empty.
pub fn join(first: &Path, second: &Path) -> PathBuf {
    first.iter().chain(second).collect()
}

/// The top directory has the empty path. Hard links are entries with the same inode number.
#[derive(Clone, Default)]
pub struct Tree {
    pub entries: BTreeMap<PathBuf, Entry>,
}

impl Tree {
    /// Reads a directory of a mount, with the data from the bricks.
    pub fn read(top: &Path) -> Result<Tree> {
        let mut tree = Tree::default();
        let mut unread = vec![PathBuf::new()];
        while let Some(path) = unread.pop() {
            let real = join(top, &path);
            let entry = Entry::read(&real).with_context(|| format!("cannot read {real:?}"))?;
            if entry.is_dir() {
                for child in fs::read_dir(&real).with_context(|| format!("cannot list {real:?}"))? {
                    unread.push(path.join(child?.file_name()));
                }
            }
            ensure!(tree.entries.insert(path, entry).is_none(), "{real:?} is listed twice");
        }
        Ok(tree)
    }

    pub fn paths(&self, is_wanted: impl Fn(&Entry) -> bool) -> Vec<PathBuf> {
        self.entries.iter().filter(|(_, entry)| is_wanted(entry)).map(|(path, _)| path.clone()).collect()
    }

    /// The part that begins at `top`, with paths from there.
    pub fn below(&self, top: &Path) -> Tree {
        let mut tree = Tree::default();
        for (path, entry) in &self.entries {
            if let Ok(rest) = path.strip_prefix(top) {
                tree.entries.insert(rest.to_owned(), entry.clone());
            }
        }
        tree
    }

    /// Removes a path and all below it.
    pub fn remove(&mut self, top: &Path) {
        self.entries.retain(|path, _| !path.starts_with(top));
    }

    pub fn without(&self, top: &Path) -> Tree {
        let mut tree = self.clone();
        tree.remove(top);
        tree
    }

    pub fn rename(&mut self, from: &Path, to: &Path) {
        let moved = self.below(from);
        self.remove(from);
        self.entries.extend(moved.entries.into_iter().map(|(rest, entry)| (join(to, &rest), entry)));
    }

    /// Changes an inode under all its paths.
    pub fn update(&mut self, path: &Path, change: impl FnMut(&mut Entry)) {
        let ino = self.entries[path].ino;
        self.entries.values_mut().filter(|entry| entry.ino == ino).for_each(change);
    }

    pub fn forget_times(&mut self) {
        self.entries.values_mut().for_each(|entry| entry.mtime_ns = None);
    }

    fn first_path_of(&self, ino: u64) -> Option<&Path> {
        self.entries.iter().find(|(_, entry)| entry.ino == ino).map(|(path, _)| path.as_path())
    }

    /// The path that a live directory has in this snapshot. That is the path of its inode. If the snapshot lacks the
    /// inode, it is the same path below the nearest ancestor that the snapshot has.
    pub fn former_path(&self, live: &Tree, dir: &Path) -> Option<PathBuf> {
        let former = dir.ancestors().find_map(|ancestor| {
            let former_ancestor = self.first_path_of(live.entries[ancestor].ino)?;
            Some(join(former_ancestor, dir.strip_prefix(ancestor).ok()?))
        })?;
        self.entries.get(&former).is_some_and(Entry::is_dir).then_some(former)
    }

    fn verify_path(&self, found: &Tree, path: &Path) -> Result<()> {
        let expected_entry = &self.entries[path];
        let found_entry = found.entries.get(path).context("it is missing")?;
        expected_entry.verify(found_entry)?;
        let expected_link = self.first_path_of(expected_entry.ino);
        let found_link = found.first_path_of(found_entry.ino);
        ensure!(found_link == expected_link, "its first link is {found_link:?} instead of {expected_link:?}");
        Ok(())
    }

    /// Fails with all differences. The inode numbers may differ, but the same paths must share an inode.
    pub fn verify(&self, found: &Tree) -> Result<()> {
        let mut differences = Vec::new();
        for path in self.entries.keys() {
            if let Err(error) = self.verify_path(found, path) {
                differences.push(format!("{path:?}: {error}"));
            }
        }
        for path in found.entries.keys().filter(|path| !self.entries.contains_key(*path)) {
            differences.push(format!("{path:?}: the model lacks it"));
        }
        ensure!(differences.is_empty(), "the tree differs from the model:\n{}", differences.join("\n"));
        Ok(())
    }

    /// As [`Tree::verify`], and the inode numbers must be equal too.
    pub fn verify_with_inodes(&self, found: &Tree) -> Result<()> {
        self.verify(found)?;
        for (path, entry) in &self.entries {
            let ino = found.entries[path].ino;
            ensure!(ino == entry.ino, "{path:?}: inode {ino} instead of {}", entry.ino);
        }
        Ok(())
    }
}
