//! Creates and removes volumes.
//!
//! ```text
//!                Create                  Create, after the last hard link
//!   directory ──────────> unchecked ───────────────────────────────────> ready
//!       ^                     │                                            │
//!       └── a link crosses ───┴──────────── Remove, rmdir ─────────────────┘
//! ```
//!
//! 1. Volumes do not nest (`volumes_do_not_nest`).
//! 2. No hard link crosses the edge of a ready volume. The edge holds from the first command on, so the search for
//!    such links can take many commands (`hard_link_across_the_edge_prevents_a_volume`).
//! 3. No delegation covers the root or spans the edge (`creation_recalls_the_delegations_around_a_volume`).

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use wire::id::Ino;
use wire::meta::Name;
use wire::meta::volume::{MAX_VOLUMES, SNAPSHOTS_NAME, VolumeRejection, VolumeReply};
use wire::status::Status;

use crate::config::CLUSTER_DIR;
use crate::config::VOLUME_CHECK_LINKS;
use crate::snapshots::replicated::queries::{describe, path_of};
use crate::store::records::BackLink;
use crate::store::volumes::{Volume, volume, volumes};
use crate::store::{Read, keys};
use crate::tree::replicated::files::touch_ctime;
use crate::tree::replicated::subtree::Subtree;
use crate::tree::replicated::trash;
use crate::tree::replicated::volumes::{Finder, dissolve};
use crate::txn::{Txn, TxnResult};

/// Makes a directory a volume, or continues to check one that is not ready.
pub fn create(txn: &mut Txn<'_>, root: Ino) -> TxnResult<VolumeReply> {
    let is_empty = txn.live_dir(root)?.size == 0;
    let from = match volume(txn, root)? {
        Some(Volume { unchecked_from: Some(from), .. }) => from,
        Some(_) => return Ok(VolumeRejection::AlreadyVolume.into()),
        None => match obstacle(txn, root)? {
            Some(rejection) => return Ok(rejection.into()),
            None => begin(txn, root).map(|()| Ino(0))?,
        },
    };
    match if is_empty { Links::Checked(None) } else { check_links(txn, root, from)? } {
        Links::Checked(unchecked_from) => {
            let volume = Volume { unchecked_from, ..Volume::default() };
            txn.put(keys::volume(root), &volume)?;
            Ok(VolumeReply::Volume(describe(txn, root, &volume, txn.at)?))
        }
        Links::Crossing(ino) => {
            remove(txn, root)?;
            Ok(VolumeRejection::HardLink(path_of(txn, ino)?).into())
        }
    }
}

/// Why a directory cannot become a volume, apart from hard links.
fn obstacle(txn: &Txn<'_>, dir: Ino) -> TxnResult<Option<VolumeRejection>> {
    let entry =
        |parent, name: &'static [u8]| txn.entry(parent, &Name::new(name).map_err(|_| Status::Malformed)?);
    let is_cluster_dir = entry(Ino::ROOT, CLUSTER_DIR)?.is_some_and(|entry| entry.ino == dir);
    if dir == Ino::ROOT || is_cluster_dir || trash::is_in_trash(txn, dir)? {
        return Ok(Some(VolumeRejection::SystemDirectory));
    }
    if entry(dir, SNAPSHOTS_NAME)?.is_some() {
        return Ok(Some(VolumeRejection::ReservedName));
    }
    let roots: Vec<Ino> = volumes(txn, Ino(0), MAX_VOLUMES)?.into_iter().map(|(root, _)| root).collect();
    if roots.len() == MAX_VOLUMES {
        return Ok(Some(VolumeRejection::TooManyVolumes));
    }
    let above = Finder::default().of_dir(txn, dir)?;
    let below = Subtree::new(txn, dir).filter(roots)?;
    match above.or(below.first().copied()) {
        Some(other) => Ok(Some(VolumeRejection::Nested(path_of(txn, other)?))),
        None => Ok(None),
    }
}

/// Puts up the edge. The delegation of an ancestor covers the directory if its holder has created that.
fn begin(txn: &mut Txn<'_>, root: Ino) -> TxnResult<()> {
    let mut conflicts = Subtree::new(txn, root).filter(txn.delegations.keys().copied())?;
    // The walk ends, because the search for a trash has found no cycle.
    let mut dir = root;
    loop {
        conflicts.extend(txn.delegations.contains_key(&dir).then_some(dir));
        if dir == Ino::ROOT {
            break;
        }
        dir = txn.dir(dir)?.parent;
    }
    if !conflicts.is_empty() {
        txn.needed_delegations.extend(conflicts);
        return Err(Status::Busy.into());
    }
    let mut inode = txn.inode(root)?;
    *inode.is_volume = true;
    touch_ctime(&mut inode, txn.at);
    txn.put_inode(root, &inode)?;
    txn.put(keys::volume(root), &Volume { unchecked_from: Some(Ino(0)), ..Volume::default() })
}

/// The result of one step of the search for hard links.
enum Links {
    /// None crosses the edge so far. The search continues at this inode, or is complete.
    Checked(Option<Ino>),
    /// This inode has links on both sides.
    Crossing(Ino),
}

/// Examines the next inodes of the cluster that have several links.
fn check_links(txn: &Txn<'_>, root: Ino, from: Ino) -> TxnResult<Links> {
    let mut dirs_of: BTreeMap<Ino, Vec<Ino>> = BTreeMap::new();
    let (mut links, mut next) = (0, None);
    txn.scan(&keys::other_back_links(from), &keys::after(b"Y"), &mut |key, _| {
        let ino = Ino(keys::first(key).unwrap_or_default());
        if links >= VOLUME_CHECK_LINKS && !dirs_of.contains_key(&ino) {
            next = Some(ino);
            return Ok(ControlFlow::Break(()));
        }
        dirs_of.entry(ino).or_default().extend(keys::second(key).map(Ino));
        links += 1;
        Ok(ControlFlow::Continue(()))
    })?;
    let mut finder = Finder::default();
    for (ino, mut dirs) in dirs_of {
        dirs.extend(txn.load::<BackLink>(&keys::back_link(ino))?.map(|link| link.parent));
        let mut inside = 0;
        for dir in &dirs {
            inside += usize::from(finder.of_dir(txn, *dir)? == Some(root));
        }
        if 0 < inside && inside < dirs.len() {
            return Ok(Links::Crossing(ino));
        }
    }
    Ok(Links::Checked(next))
}

/// Sets whether `.snapshots` is an ordinary name below the volume's root.
pub fn free_name(txn: &mut Txn<'_>, root: Ino, is_free: bool) -> TxnResult<VolumeReply> {
    let Some(volume) = volume(txn, root)? else { return Ok(VolumeRejection::NotVolume.into()) };
    if volume.unchecked_from.is_some() {
        return Ok(VolumeRejection::NotReady.into());
    }
    txn.put(keys::volume(root), &Volume { is_name_free: is_free.into(), ..volume })?;
    Ok(VolumeReply::Done)
}

/// Makes a volume an ordinary directory. Deleted snapshots count until their grace has passed, because only a volume
/// keeps their data from being overwritten.
pub fn remove(txn: &mut Txn<'_>, root: Ino) -> TxnResult<VolumeReply> {
    let Some(volume) = volume(txn, root)? else { return Ok(VolumeRejection::NotVolume.into()) };
    if volume.newest.is_some() {
        return Ok(VolumeRejection::HasSnapshots.into());
    }
    let mut inode = txn.inode(root)?;
    dissolve(txn, root, &mut inode)?;
    touch_ctime(&mut inode, txn.at);
    txn.put_inode(root, &inode)?;
    Ok(VolumeReply::Done)
}
