//! Everything about a tree that a restore must reproduce.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    pub mode: u32,
    pub owner: (u32, u32),
    pub mtime: (i64, i64),
    pub device: u64,
    pub content: Vec<u8>,
    pub xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The first path of the same inode.
    pub first_link: PathBuf,
}

pub type Snapshot = BTreeMap<PathBuf, Entry>;

/// A directory and everything below it, sorted.
pub fn paths(top: &Path) -> Result<Vec<PathBuf>> {
    let mut found = vec![top.to_owned()];
    if top.symlink_metadata()?.is_dir() {
        for entry in fs::read_dir(top)? {
            found.extend(paths(&entry?.path())?);
        }
    }
    found.sort();
    Ok(found)
}

pub fn take(top: &Path) -> Result<Snapshot> {
    take_except(top, None)
}

/// Leaves out one entry of the top directory, with everything below it.
pub fn take_except(top: &Path, name: Option<&str>) -> Result<Snapshot> {
    let (mut snapshot, mut links) = (Snapshot::new(), HashMap::new());
    for path in
        paths(top)?.into_iter().filter(|path| name.is_none_or(|name| !path.starts_with(top.join(name))))
    {
        let (meta, relative) = (path.symlink_metadata()?, path.strip_prefix(top)?.to_owned());
        let content = match meta.file_type() {
            kind if kind.is_file() => fs::read(&path)?,
            kind if kind.is_symlink() => fs::read_link(&path)?.into_os_string().into_vec(),
            _ => Vec::new(),
        };
        let entry = Entry {
            mode: meta.mode(),
            owner: (meta.uid(), meta.gid()),
            mtime: (meta.mtime(), meta.mtime_nsec()),
            device: meta.rdev(),
            content,
            xattrs: xattrs(&path)?,
            first_link: links.entry(meta.ino()).or_insert_with(|| relative.clone()).clone(),
        };
        snapshot.insert(relative, entry);
    }
    Ok(snapshot)
}

fn xattrs(path: &Path) -> Result<BTreeMap<Vec<u8>, Vec<u8>>> {
    let (mut names, mut value) = ([0; 1024], vec![0; 64 << 10]);
    let length = rustix::fs::llistxattr(path, &mut names[..])?;
    let mut found = BTreeMap::new();
    for name in names[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        let length = rustix::fs::lgetxattr(path, name, &mut value[..])?;
        found.insert(name.to_vec(), value[..length].to_vec());
    }
    Ok(found)
}

/// The contents of the regular files, sorted.
pub fn contents(snapshot: &Snapshot) -> Vec<String> {
    let files = snapshot.values().filter(|entry| entry.mode & 0o170_000 == 0o100_000);
    let mut contents: Vec<_> =
        files.map(|entry| String::from_utf8_lossy(&entry.content).into_owned()).collect();
    contents.sort();
    contents
}

pub fn ensure_equal(expected: &Snapshot, found: &Snapshot) -> Result<()> {
    for path in expected.keys().chain(found.keys()) {
        let (expected, found) = (expected.get(path), found.get(path));
        ensure!(expected == found, "{path:?} is\n{found:?}\ninstead of\n{expected:?}");
    }
    Ok(())
}
