//! Random changes of a volume. Each one is made on a mount and in the model, and must succeed.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

use anyhow::Result;
use brickyard_tests::seed::{self, Rng};
use rustix::fs::{XattrFlags, lremovexattr, lsetxattr};

use super::tree::{ACL, Entry, Tree, join, named_user};
use crate::slow::coherence::reads::write_model;

/// All types of file share these few names, so a path is soon used again, also by another type.
const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];
const XATTRS: [&str; 2] = ["user.first", "user.second"];
/// A smaller tree only grows.
const LEAST_ENTRIES: usize = 16;
/// A larger tree gets no new entries.
const MOST_ENTRIES: usize = 40;
/// An ACL sets the permissions to those of its owner, mask and others.
const ACL_PERMISSIONS: u32 = 0o754;

/// The paths begin at the volume's root.
#[derive(Debug)]
pub enum Change {
    CreateDir {
        path: PathBuf,
    },
    CreateFile {
        path: PathBuf,
        pattern: u64,
        length: usize,
    },
    Symlink {
        path: PathBuf,
        target: &'static str,
    },
    Link {
        from: PathBuf,
        to: PathBuf,
    },
    Rename {
        from: PathBuf,
        to: PathBuf,
    },
    Remove {
        path: PathBuf,
    },
    /// Puts a new directory in the place of one that is renamed.
    ReplaceDir {
        path: PathBuf,
        old_to: PathBuf,
    },
    /// Puts a new directory in the place of any entry, which is removed.
    RecreateDir {
        path: PathBuf,
    },
    Write {
        path: PathBuf,
        pattern: u64,
        at: usize,
        length: usize,
    },
    Truncate {
        path: PathBuf,
        size: usize,
    },
    Chmod {
        path: PathBuf,
        permissions: u32,
    },
    Chown {
        path: PathBuf,
        uid: u32,
        gid: u32,
    },
    SetXattr {
        path: PathBuf,
        name: &'static str,
        value: String,
    },
    RemoveXattr {
        path: PathBuf,
        name: String,
    },
    SetAcl {
        path: PathBuf,
        reader: u32,
    },
}

/// An ACL in the kernel's format that lets one more user read.
fn acl(reader: u32) -> Vec<u8> {
    const NO_ID: u32 = u32::MAX;
    // The owner, the named user, the group, the mask and the others.
    let entries: [(u16, u16, u32); 5] =
        [(1, 7, NO_ID), (2, 4, reader), (4, 5, NO_ID), (16, 5, NO_ID), (32, 4, NO_ID)];
    let mut bytes = 2_u32.to_le_bytes().to_vec();
    for (tag, rights, id) in entries {
        bytes.extend(tag.to_le_bytes());
        bytes.extend(rights.to_le_bytes());
        bytes.extend(id.to_le_bytes());
    }
    bytes
}

/// An offset or a length. Half of them are small enough for an inline file, unless `unit` is larger.
fn any_size(rng: &mut Rng, unit: usize) -> usize {
    let limit = if rng.chance(50) { 2000 } else { 150_000 };
    (rng.below(limit) as usize).next_multiple_of(unit)
}

fn any_path(tree: &Tree, rng: &mut Rng, is_wanted: impl Fn(&Entry) -> bool) -> Option<PathBuf> {
    rng.pick(&tree.paths(is_wanted)).cloned()
}

/// Any path but that of the root.
fn any_child(tree: &Tree, rng: &mut Rng, is_wanted: impl Fn(&Entry) -> bool) -> Option<PathBuf> {
    any_path(tree, rng, is_wanted).filter(|path| path.parent().is_some())
}

fn unused_path(tree: &Tree, rng: &mut Rng) -> Option<PathBuf> {
    let path = any_path(tree, rng, Entry::is_dir)?.join(rng.pick(&NAMES)?);
    (!tree.entries.contains_key(&path)).then_some(path)
}

fn any_creation(tree: &Tree, rng: &mut Rng, unit: usize) -> Option<Change> {
    let path = unused_path(tree, rng).filter(|_| tree.entries.len() < MOST_ENTRIES)?;
    Some(match rng.below(10) {
        0..=2 => Change::CreateDir { path },
        3..=6 => Change::CreateFile { path, pattern: rng.bits(), length: any_size(rng, unit) },
        7 => Change::Symlink { path, target: rng.pick(&NAMES).copied()? },
        _ => Change::Link { from: any_path(tree, rng, Entry::is_file)?, to: path },
    })
}

fn any_rename_or_removal(tree: &Tree, rng: &mut Rng) -> Option<Change> {
    Some(match rng.below(10) {
        0..=2 => {
            let from = any_child(tree, rng, Entry::is_dir)?;
            let to = unused_path(tree, rng).filter(|to| !to.starts_with(&from))?;
            Change::Rename { from, to }
        }
        3 => {
            let path = any_child(tree, rng, Entry::is_dir)?;
            let old_to = unused_path(tree, rng).filter(|to| !to.starts_with(&path))?;
            Change::ReplaceDir { path, old_to }
        }
        4 => Change::Rename {
            from: any_path(tree, rng, |entry| !entry.is_dir())?,
            to: unused_path(tree, rng)?,
        },
        5 => {
            let from = any_path(tree, rng, Entry::is_file)?;
            let ino = tree.entries[&from].ino;
            Change::Rename { from, to: any_path(tree, rng, |entry| !entry.is_dir() && entry.ino != ino)? }
        }
        6 => Change::RecreateDir { path: any_child(tree, rng, |_| true)? },
        _ => Change::Remove { path: any_child(tree, rng, |_| true)? },
    })
}

fn any_data_change(tree: &Tree, rng: &mut Rng, unit: usize) -> Option<Change> {
    let path = any_path(tree, rng, Entry::is_file)?;
    let at = if rng.chance(30) { 0 } else { any_size(rng, unit) };
    if rng.chance(25) {
        return Some(Change::Truncate { path, size: at });
    }
    Some(Change::Write { path, pattern: rng.bits(), at, length: any_size(rng, unit).max(unit) })
}

fn any_attribute_change(tree: &Tree, rng: &mut Rng) -> Option<Change> {
    let path = any_path(tree, rng, |entry| entry.is_dir() || entry.is_file())?;
    Some(match rng.below(5) {
        // The ordinary view of a snapshot hides the set-ID bits.
        0 => Change::Chmod { path, permissions: rng.below(0o2000) as u32 },
        1 => Change::Chown { path, uid: rng.below(3) as u32, gid: rng.below(3) as u32 },
        2 => Change::SetXattr { path, name: rng.pick(&XATTRS).copied()?, value: rng.below(100).to_string() },
        3 => {
            let names = Vec::from_iter(tree.entries[&path].xattrs.keys().cloned());
            Change::RemoveXattr { path, name: rng.pick(&names)?.clone() }
        }
        _ => Change::SetAcl { path, reader: rng.between(1, 100) as u32 },
    })
}

/// The model takes the inode number, the mode and the owner of a new inode from the mount.
fn add_to_model(volume: &Path, tree: &mut Tree, path: &Path, data: Vec<u8>) -> Result<()> {
    let entry = Entry::new(&volume.join(path).symlink_metadata()?);
    tree.entries.insert(path.to_owned(), Entry { data, mtime_ns: None, ..entry });
    Ok(())
}

impl Change {
    /// A change that is possible in the tree. Its offsets and lengths are multiples of `unit`.
    pub fn any(tree: &Tree, rng: &mut Rng, unit: usize) -> Change {
        loop {
            let is_small = tree.entries.len() < LEAST_ENTRIES;
            let change = match rng.below(if is_small { 4 } else { 12 }) {
                0..=2 => any_creation(tree, rng, unit),
                3..=5 => any_data_change(tree, rng, unit),
                6..=9 => any_rename_or_removal(tree, rng),
                _ => any_attribute_change(tree, rng),
            };
            if let Some(change) = change {
                return change;
            }
        }
    }

    pub fn apply(&self, volume: &Path, tree: &mut Tree) -> Result<()> {
        let real = |path: &Path| join(volume, path);
        match self {
            Change::CreateDir { path } => {
                fs::create_dir(real(path))?;
                add_to_model(volume, tree, path, Vec::new())?;
            }
            Change::CreateFile { path, pattern, length } => {
                let data = seed::bytes(*pattern, 0, *length);
                fs::write(real(path), &data)?;
                add_to_model(volume, tree, path, data)?;
            }
            Change::Symlink { path, target } => {
                symlink(target, real(path))?;
                add_to_model(volume, tree, path, target.as_bytes().to_vec())?;
            }
            Change::Link { from, to } => {
                fs::hard_link(real(from), real(to))?;
                let entry = tree.entries[from].clone();
                tree.entries.insert(to.clone(), entry);
            }
            Change::Rename { from, to } => {
                fs::rename(real(from), real(to))?;
                tree.rename(from, to);
            }
            Change::Remove { path } => {
                if tree.entries[path].is_dir() {
                    fs::remove_dir_all(real(path))?;
                } else {
                    fs::remove_file(real(path))?;
                }
                tree.remove(path);
            }
            Change::ReplaceDir { path, old_to } => {
                Change::Rename { from: path.clone(), to: old_to.clone() }.apply(volume, tree)?;
                Change::CreateDir { path: path.clone() }.apply(volume, tree)?;
            }
            Change::RecreateDir { path } => {
                Change::Remove { path: path.clone() }.apply(volume, tree)?;
                Change::CreateDir { path: path.clone() }.apply(volume, tree)?;
            }
            Change::Write { path, pattern, at, length } => {
                let data = seed::bytes(*pattern, 0, *length);
                File::options().write(true).open(real(path))?.write_all_at(&data, *at as u64)?;
                tree.update(path, |entry| write_model(&mut entry.data, *at, &data));
            }
            Change::Truncate { path, size } => {
                File::options().write(true).open(real(path))?.set_len(*size as u64)?;
                tree.update(path, |entry| entry.data.resize(*size, 0));
            }
            Change::Chmod { path, permissions } => {
                fs::set_permissions(real(path), Permissions::from_mode(*permissions))?;
                tree.update(path, |entry| entry.mode = (entry.mode & !0o7777) | *permissions);
            }
            Change::Chown { path, uid, gid } => {
                lchown(real(path), Some(*uid), Some(*gid))?;
                tree.update(path, |entry| {
                    entry.uid = *uid;
                    entry.gid = *gid;
                });
            }
            Change::SetXattr { path, name, value } => {
                lsetxattr(real(path), *name, value.as_bytes(), XattrFlags::empty())?;
                tree.update(path, |entry| {
                    entry.xattrs.insert((*name).to_owned(), value.clone().into_bytes());
                });
            }
            Change::RemoveXattr { path, name } => {
                lremovexattr(real(path), name.as_str())?;
                tree.update(path, |entry| {
                    entry.xattrs.remove(name);
                });
            }
            Change::SetAcl { path, reader } => {
                let value = acl(*reader);
                lsetxattr(real(path), ACL, &value, XattrFlags::empty())?;
                tree.update(path, |entry| {
                    entry.mode = (entry.mode & !0o777) | ACL_PERMISSIONS;
                    entry.xattrs.insert(ACL.to_owned(), named_user(&value));
                });
            }
        }
        Ok(())
    }
}
