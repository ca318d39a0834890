//! Where a brick's index is: in `DIR/index`, or on another disk, to which `DIR/index` is then a symbolic link.
//!
//! The link is the only record, so every program that opens the brick finds the index, and so do older releases.
//!
//! 1. A missing or foreign index is rejected, and the brick stays unchanged (`wrong_indexes_are_refused`).
//! 2. A move copies the index to `DIR/index.moving`, and exchanges the two names atomically. `DIR/index` is therefore
//!    always complete, and `DIR/index.moving` is never needed (`interrupted_moves_lose_nothing`).
//! 3. A copy of a brick's directory has the same link, and neither changes nor deletes that index
//!    (`copied_brick_leaves_the_index_of_the_original_alone`).

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use rustix::fs::{CWD, RenameFlags, renameat_with};
use wire::id::StoreId;

use super::error::DirError;
use super::{INDEX_DIR, LockedDir, at, identify};
use crate::disk::file::file_name;

/// The new copy of the index before the exchange, and the old one after it. Either can be a link.
const MOVING: &str = "index.moving";
/// An empty file in the index has this name, followed by the store id. Indexes of releases up to 0.3.0 have none.
const OWNER_PREFIX: &str = "owner-";
/// This file in an index on another disk has the [`fingerprint`] of the directory that uses the index.
const USER_FILE: &str = "used-by";

/// What tells a brick's directory from a copy of it, and survives a rename or another mount point.
fn fingerprint(dir: &Path) -> Result<String, DirError> {
    let data = dir.join(file_name(0));
    let found = fs::metadata(&data).map_err(at(&data))?;
    // Some filesystems record no time of creation.
    let created = found.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    Ok(format!("{} {}\n", found.ino(), created.unwrap_or_default().as_nanos()))
}

/// Whether another directory uses this index.
fn is_used_by_another(index: &Path, dir: &Path) -> Result<bool, DirError> {
    let file = index.join(USER_FILE);
    match fs::read_to_string(&file) {
        // A crash during a move can leave the file empty.
        Ok(user) => Ok(!user.is_empty() && user != fingerprint(dir)?),
        Err(why) if why.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(why) => Err(at(&file)(why)),
    }
}

/// The real path of the index, if this directory may change it.
pub(super) fn writable_index(dir: &Path, store: StoreId) -> Result<PathBuf, DirError> {
    let index = find_index(dir, store)?;
    if dir.join(INDEX_DIR).is_symlink() && is_used_by_another(&index, dir)? {
        return Err(DirError::IndexOfOriginal { dir: dir.to_owned(), index });
    }
    Ok(index)
}

/// Records the brick that an index belongs to, and makes the index's directory durable.
pub(super) fn claim(index: &Path, store: StoreId) -> Result<(), DirError> {
    let owner = index.join(format!("{OWNER_PREFIX}{store}"));
    File::create(&owner).map_err(at(&owner))?;
    sync(index)
}

/// The real path of a brick's index.
///
/// # Errors
/// [`DirError::IndexMissing`], [`DirError::Missing`], [`DirError::OtherIndex`], [`DirError::Io`].
pub fn find_index(dir: &Path, store: StoreId) -> Result<PathBuf, DirError> {
    let index = dir.join(INDEX_DIR);
    for part in [INDEX_DIR.to_owned(), format!("{INDEX_DIR}/CURRENT")] {
        if !dir.join(&part).exists() {
            return Err(match fs::read_link(&index) {
                Ok(index) => DirError::IndexMissing { dir: dir.to_owned(), index },
                Err(_) => DirError::Missing { dir: dir.to_owned(), part },
            });
        }
    }
    let index = index.canonicalize().map_err(at(&index))?;
    for entry in fs::read_dir(&index).map_err(at(&index))? {
        let name = entry.map_err(at(&index))?.file_name();
        let owner = name.to_str().and_then(|name| name.strip_prefix(OWNER_PREFIX));
        if owner.is_some_and(|owner| owner != store.to_string()) {
            return Err(DirError::OtherIndex { dir: dir.to_owned(), index });
        }
    }
    Ok(index)
}

/// Moves the index of a stopped brick into its own subdirectory of `to`, or back into the brick's directory. Returns
/// its path. An index that is there already stays, even if its brick runs.
///
/// # Errors
/// See [`DirError`]. The brick has a complete index after every error.
pub fn move_index(dir: &Path, to: Option<&Path>) -> Result<PathBuf, DirError> {
    let identity = identify(dir)?;
    let dir = &dir.canonicalize().map_err(at(dir))?;
    let link = dir.join(INDEX_DIR);
    let moving = dir.join(MOVING);
    let old = find_index(dir, identity.store)?;
    let name = format!("brick-{}-{}", identity.brick, identity.store);
    let elsewhere = to.map(|to| to.canonicalize().map(|to| to.join(name)).map_err(at(to))).transpose()?;
    let is_there = elsewhere.as_ref().map_or(!link.is_symlink(), |new| is_same(new, &old));
    if is_there && moving.symlink_metadata().is_err() {
        return Ok(old);
    }
    let _held = LockedDir::acquire(dir, identity.cluster, None)?;
    discard_moving(dir)?;
    if is_there {
        return Ok(old);
    }
    if let Some(new) = &elsewhere {
        if new.starts_with(dir) || new.starts_with(&old) || new.symlink_metadata().is_ok() {
            return Err(DirError::IndexDestination { index: new.clone() });
        }
        // The link comes first, so that the next move finds an incomplete copy.
        symlink(new, &moving).map_err(at(&moving))?;
        sync(dir)?;
    }
    let moved = copy(&link, elsewhere.as_ref().unwrap_or(&moving), identity.store).and_then(|()| {
        elsewhere.iter().try_for_each(|new| record_user(new, dir))?;
        renameat_with(CWD, &moving, CWD, &link, RenameFlags::EXCHANGE).map_err(|why| at(&link)(why.into()))
    });
    // The exchange must be durable before the old copy goes.
    let discarded = sync(dir).and_then(|()| discard_moving(dir));
    moved.and(discarded)?;
    Ok(elsewhere.unwrap_or(link))
}

fn record_user(index: &Path, dir: &Path) -> Result<(), DirError> {
    let file = index.join(USER_FILE);
    fs::write(&file, fingerprint(dir)?).map_err(at(&file))?;
    sync(&file)?;
    sync(index)
}

/// Makes a durable copy of a closed index.
fn copy(from: &Path, to: &Path, store: StoreId) -> Result<(), DirError> {
    DirBuilder::new().mode(0o700).create(to).map_err(at(to))?;
    for entry in fs::read_dir(from).map_err(at(from))? {
        let entry = entry.map_err(at(from))?;
        if entry.file_name() == USER_FILE {
            continue;
        }
        let file = to.join(entry.file_name());
        fs::copy(entry.path(), &file).map_err(at(&file))?;
        sync(&file)?;
    }
    claim(to, store)?;
    to.parent().map_or(Ok(()), sync)
}

/// Removes `DIR/index.moving`, and the copy that it links to.
fn discard_moving(dir: &Path) -> Result<(), DirError> {
    let moving = dir.join(MOVING);
    // An administrator may have linked the brick to that copy since.
    let linked = moving.canonicalize().ok().filter(|copy| !is_same(copy, &dir.join(INDEX_DIR)));
    if let Some(copy) = linked
        && !is_used_by_another(&copy, dir)?
    {
        match fs::remove_dir_all(&copy) {
            Err(why) if why.kind() == io::ErrorKind::ReadOnlyFilesystem => {
                tracing::warn!(index = %copy.display(), "the old index stays, because its disk is read-only");
            }
            removed => removed.map_err(at(&copy))?,
        }
    }
    match fs::remove_dir_all(&moving) {
        Err(why) if why.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(at(&moving)),
    }
}

/// Whether two paths lead to one directory, through links or bind mounts.
fn is_same(one: &Path, other: &Path) -> bool {
    let id = |path: &Path| fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
    id(one).is_some_and(|one| Some(one) == id(other))
}

fn sync(path: &Path) -> Result<(), DirError> {
    File::open(path).and_then(|file| file.sync_all()).map_err(at(path))
}
