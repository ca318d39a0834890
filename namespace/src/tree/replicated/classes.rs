//! Storage classes, and the directories on which they are set.
//!
//! 1. A file has the class of its nearest ancestor with a setting. A file with several names follows the newest
//!    (`new_files_take_the_pool_of_their_class`).
//! 2. If no directory has a setting, a create reads no extra record, because the settings are in memory.
//! 3. A class names existing pools, and a setting names an existing class (`pool_or_class_in_use_stays`). Only the
//!    adoption of a later map can remove a class's pool. New files then go to the pool `default`.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::gates::{SMALL_CHAINS, SMALL_FILE_RULE};
use wire::id::{Ino, PoolId};
use wire::layout::FileLayout;
use wire::map::{ClusterMap, DEFAULT_NAME, Pool};
use wire::meta::{
    Class, ClassSetting, Cold, FileKind, MAX_CLASS_SETTINGS, MAX_CLASSES, PoolRejection, PoolReply,
};

use crate::bricks::chain::pools::{check_name, shortened};
use crate::bricks::replicated::pools::{self, Failure};
use crate::error::Error;
use crate::store::records::{BackLink, Classes, Inode};
use crate::store::{Read, keys};
use crate::tree::replicated::ascent::Ascent;
use crate::tree::replicated::misplaced;
use crate::tree::replicated::queries::path;
use crate::txn::{Txn, TxnResult, load};

/// The chains of a file with one copy. The loss of a disk then damages only a part of the large files.
pub const UNREPLICATED_STRIPE: u16 = 4;
/// The most chains of any other file. A lost chain or a slow disk then affects only a part of the large files.
const MAX_STRIPE: u16 = 32;
/// 2^64 divided by the golden ratio. Its consecutive multiples spread evenly over all numbers of 64 bits.
const GOLDEN_STEP: u64 = 0x9e37_79b9_7f4a_7c15;
/// The most bytes of a path in a listing, so that all settings fit into one reply.
const LISTED_PATH_BYTES: usize = 512;

/// The classes and their settings.
///
/// # Errors
/// The state cannot be read.
pub fn read(state: &(impl Read + ?Sized)) -> Result<Classes, Error> {
    Ok(load(state, keys::CLASSES)?.unwrap_or_default())
}

/// The nearest directory with a setting, from `dir` upwards.
fn setting_above(state: &dyn Read, classes: &Classes, mut dir: Ino) -> TxnResult<Option<Ino>> {
    let mut ascent = Ascent::default();
    while !classes.dirs.contains_key(&dir) {
        if dir == Ino::ROOT || classes.is_empty() {
            return Ok(None);
        }
        ascent.visit(dir)?;
        // The parent of a removed directory may have been freed.
        let Some(inode) = load::<Inode>(state, &keys::inode(dir))? else { return Ok(None) };
        dir = inode.parent;
    }
    Ok(Some(dir))
}

/// The directory whose setting applies to an inode.
pub fn setting_of(state: &dyn Read, classes: &Classes, ino: Ino) -> TxnResult<Option<Ino>> {
    if classes.is_empty() {
        return Ok(None);
    }
    let Some(inode) = load::<Inode>(state, &keys::inode(ino))? else { return Ok(None) };
    if inode.kind == FileKind::Directory {
        return setting_above(state, classes, ino);
    }
    let link: Option<BackLink> = load(state, &keys::back_link(ino))?;
    link.map_or(Ok(None), |link| setting_above(state, classes, link.parent))
}

/// The class of a directory, which is that of its new files.
pub fn of_dir(state: &dyn Read, classes: &Classes, dir: Ino) -> TxnResult<Class> {
    Ok(classes.set_on(setting_above(state, classes, dir)?))
}

/// The class of a file or directory. A file without a name has the class `default`.
pub fn of_inode(state: &dyn Read, classes: &Classes, ino: Ino) -> TxnResult<Class> {
    Ok(classes.set_on(setting_of(state, classes, ino)?))
}

/// The layout of a file's new data in a replicated pool. `template` gives the chunk size.
pub fn layout_in(map: &ClusterMap, pool: PoolId, ino: Ino, template: FileLayout) -> FileLayout {
    let table = map.pool(pool).and_then(|pool| pool.current).or(map.current).unwrap_or_default();
    let is_limited = map.version() >= SMALL_CHAINS;
    let stripe = if map.is_unreplicated(table.pool()) {
        UNREPLICATED_STRIPE
    } else if is_limited {
        MAX_STRIPE
    } else {
        0
    };
    let width = map.table(table).map_or(0, <[_]>::len);
    let seed = if is_limited && width > usize::from(MAX_STRIPE) {
        // Consecutive files begin far apart, because neighbouring stripes would share all chains but one.
        ((u128::from(ino.0.wrapping_mul(GOLDEN_STEP)) * width as u128) >> 64) as u32
    } else {
        // Consecutive files begin on consecutive chains. Only the low bits matter.
        ino.0 as u32
    };
    FileLayout { table, seed, stripe, ..template }
}

/// The layout of a new file in a directory.
pub fn layout_of(txn: &Txn<'_>, dir: Ino, ino: Ino, template: FileLayout) -> TxnResult<FileLayout> {
    let pool = if txn.classes.is_empty() { PoolId::DEFAULT } else { of_dir(txn, &txn.classes, dir)?.pool };
    Ok(layout_in(&txn.map, pool, ino, template))
}

/// Lists the classes and their directories.
///
/// # Errors
/// The state cannot be read.
pub fn list(state: &dyn Read) -> Result<PoolReply, Error> {
    let Classes { defined, dirs, .. } = read(state)?;
    let (mut settings, mut paths) = (Vec::new(), BTreeMap::new());
    for (dir, class) in dirs {
        let mut path = path(state, dir, &mut paths)?.unwrap_or_default();
        if path.len() > LISTED_PATH_BYTES {
            path.splice(..path.len() - LISTED_PATH_BYTES, *b"...");
        }
        settings.push(ClassSetting { dir, path: path.into(), class });
    }
    let classes = std::iter::once(Class::default()).chain(defined.into_values()).collect();
    Ok(PoolReply::Classes { classes, settings })
}

/// Checks that no class uses a pool.
///
/// # Errors
/// The first class that does.
pub fn check_unused(classes: &Classes, pool: &Pool<'_>) -> Result<(), PoolRejection> {
    if pool.id == PoolId::DEFAULT {
        return Err(PoolRejection::BuiltIn);
    }
    match classes.defined.values().find(|class| class.uses(pool.id)) {
        Some(class) => {
            Err(PoolRejection::UsedByClass { pool: pool.name.to_owned(), class: class.name.clone() })
        }
        None => Ok(()),
    }
}

fn change(txn: &mut Txn<'_>, edit: impl FnOnce(&mut Classes)) -> TxnResult<()> {
    edit(Arc::make_mut(&mut txn.classes));
    let classes = txn.classes.clone();
    txn.put(keys::CLASSES.to_vec(), &*classes)
}

/// Creates a class, or changes one that `exists`.
pub fn put(
    txn: &mut Txn<'_>,
    name: &str,
    pool: &str,
    cold: Option<&(String, u64)>,
    keep_below: u64,
    exists: bool,
) -> Result<(), Failure> {
    check_name(name)?;
    let rejection = match (exists, txn.classes.defined.contains_key(name)) {
        _ if name == DEFAULT_NAME => Some(PoolRejection::BuiltIn),
        _ if keep_below > 0 && txn.map.version() < SMALL_FILE_RULE => Some(PoolRejection::NotFinalized),
        (true, false) => Some(PoolRejection::UnknownClass(name.to_owned())),
        (false, true) => Some(PoolRejection::ClassExists(name.to_owned())),
        (false, false) if txn.classes.defined.len() >= MAX_CLASSES => Some(PoolRejection::TooManyClasses),
        _ => None,
    };
    rejection.map_or(Ok(()), Err)?;
    let new = pools::named(&txn.map, pool)?;
    if new.redundancy.code().is_some() {
        return Err(PoolRejection::Coded(pool.to_owned()).into());
    }
    let cold = match cold {
        Some((cold, _)) if cold == pool => return Err(PoolRejection::SamePool.into()),
        Some((cold, after_s)) => Some(Cold { pool: pools::named(&txn.map, cold)?.id, after_s: *after_s }),
        None => None,
    };
    let class = Class { name: name.to_owned(), pool: new.id, cold, keep_below: keep_below.into() };
    change(txn, |classes| {
        classes.generation += 1;
        classes.defined.insert(name.to_owned(), class);
    })?;
    let dirs: Vec<Ino> = txn.classes.dirs_with(name).collect();
    Ok(dirs.into_iter().try_for_each(|dir| misplaced::note(txn, dir))?)
}

/// Removes a class that no directory has.
pub fn remove(txn: &mut Txn<'_>, name: &str) -> Result<(), Failure> {
    if name == DEFAULT_NAME {
        return Err(PoolRejection::BuiltIn.into());
    }
    if !txn.classes.defined.contains_key(name) {
        return Err(PoolRejection::UnknownClass(shortened(name)).into());
    }
    let directories = u32::try_from(txn.classes.dirs_with(name).count()).unwrap_or(u32::MAX);
    if directories > 0 {
        return Err(PoolRejection::ClassInUse { class: name.to_owned(), directories }.into());
    }
    Ok(change(txn, |classes| drop(classes.defined.remove(name)))?)
}

/// Sets the class of a directory, or with `None` deletes its setting.
pub fn set(txn: &mut Txn<'_>, dir: Ino, class: Option<&str>) -> Result<(), Failure> {
    let is_set = txn.classes.dirs.contains_key(&dir);
    let Some(class) = class else {
        // A repair may have freed the directory of a setting.
        if !is_set {
            txn.dir(dir)?;
            return Ok(());
        }
        forget(txn, dir)?;
        return Ok(misplaced::note(txn, dir)?);
    };
    txn.live_dir(dir)?;
    if class != DEFAULT_NAME && !txn.classes.defined.contains_key(class) {
        return Err(PoolRejection::UnknownClass(shortened(class)).into());
    }
    if !is_set && txn.classes.dirs.len() >= MAX_CLASS_SETTINGS {
        return Err(PoolRejection::TooManySettings.into());
    }
    change(txn, |classes| drop(classes.dirs.insert(dir, class.to_owned())))?;
    Ok(misplaced::note(txn, dir)?)
}

/// Deletes the setting of a directory, if it has one.
pub fn forget(txn: &mut Txn<'_>, dir: Ino) -> TxnResult<()> {
    if txn.classes.dirs.contains_key(&dir) {
        change(txn, |classes| drop(classes.dirs.remove(&dir)))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use wire::id::{ChainId, ClusterId};

    use super::*;

    const WIDTH: u32 = 1152;

    /// How many of so many consecutive files use each chain for their first `bytes`.
    fn users(map: &ClusterMap, files: u64, bytes: u64) -> Vec<u32> {
        let mut users = vec![0; WIDTH as usize];
        for ino in (1 << 40..).take(files as usize).map(Ino) {
            let layout = layout_in(map, PoolId::DEFAULT, ino, FileLayout::default());
            layout.chains_of(map, 0..bytes).for_each(|chain| users[chain.0 as usize] += 1);
        }
        users
    }

    #[test]
    fn narrow_stripes_spread_over_all_chains() {
        let mut map = ClusterMap::new(ClusterId([1; 16]), 2);
        map.add_table((0..WIDTH).map(ChainId).collect());
        assert_eq!(users(&map, 1, 1 << 40).iter().sum::<u32>(), 32);
        // Both give a chain 10 files on average.
        for (files, bytes) in [(360, 1 << 40), (11_520, 1)] {
            let users = users(&map, files, bytes);
            assert!(users.iter().all(|count| (7..=13).contains(count)), "{users:?}");
        }
    }
}
