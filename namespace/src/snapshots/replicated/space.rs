//! Lists the layers that snapshots keep with their readers, and bounds the space that is still to return. The state must
//! not change during a query.
//!
//! The invariants are tested by `predicted_space_equals_the_blocks_of_one_reader`.
//!
//! 1. A deleted snapshot and a file without a link are no readers, so the result does not wait for the background work.
//! 2. The pages list each family once: at the first version that the volume has saved in it.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use wire::chunk::BLOCK_BYTES;
use wire::id::{Ino, SnapshotId};
use wire::layer::Layer;
use wire::meta::volume::{
    Families, FamiliesRequest, FamilyLayer, Returning, SavedVersion, Shown, VolumeRejection, VolumeReply,
};
use wire::status::FsError;
use wire::version::Added;

use crate::error::Error;
use crate::store::jobs::{self, JobKey, Queue};
use crate::store::layers::{LayerId, SealedLayer, User, owner, sealed, stack, users};
use crate::store::records::{Inode, load};
use crate::store::volumes::{all_visible, deleted, volume};
use crate::store::{Read, keys};
use crate::tree::replicated::history::{first_saved, had_no_link, inode_of, predates, references};
use crate::txn::TxnResult;

/// The most saved versions that a page examines.
const PAGE_VERSIONS: usize = 256;
/// A page ends with the family that takes it past this many records.
const PAGE_RECORDS: usize = 2048;
/// The most layers and users of a family. A larger one is split into those above its lowest layers, which are left out.
const FAMILY_RECORDS: usize = 8192;
/// The most layers that the status examines.
const STATUS_LAYERS: usize = 4096;
/// The most users and snapshots that the status reads for those layers.
const STATUS_RECORDS: usize = 4 * STATUS_LAYERS;
/// The most users of one layer that the status reads.
const STATUS_USERS: usize = 4;

/// The layers of a family, or of a part of it.
#[derive(Default)]
struct Family {
    layers: Vec<FamilyLayer>,
    /// The versions that refer to those layers, in any volume.
    versions: Vec<SavedVersion>,
}

/// Finds the readers of layers.
struct Search<'a> {
    state: &'a dyn Read,
    /// The volume of each deleted snapshot, and of each snapshot that the query is about.
    volumes: BTreeMap<SnapshotId, Ino>,
    /// The snapshots of some of those volumes that are not deleted, oldest first.
    visible: BTreeMap<Ino, Vec<SnapshotId>>,
    /// The number of layers, users and snapshots that it has read.
    records: usize,
}

impl<'a> Search<'a> {
    fn new(state: &'a dyn Read) -> Result<Self, Error> {
        let volumes =
            deleted(state)?.into_iter().map(|(_, snapshot)| (snapshot.id, snapshot.volume)).collect();
        Ok(Self { state, volumes, visible: BTreeMap::new(), records: 0 })
    }

    /// The two newest snapshots that read a saved version.
    fn snapshots_with(&mut self, ino: Ino, saved_for: SnapshotId) -> Result<Vec<SnapshotId>, Error> {
        let state = self.state;
        let Some(&root) = self.volumes.get(&saved_for) else { return Ok(vec![saved_for]) };
        let visible = match self.visible.entry(root) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => {
                let all = all_visible(state, root)?;
                self.records += all.len();
                unknown.insert(all.iter().map(|info| info.id).collect())
            }
        };
        let mut snapshots = Vec::new();
        for &id in visible.iter().rev().filter(|id| **id <= saved_for).take(2) {
            let reads_it = first_saved(state, &keys::stack(ino), id)?.is_some_and(|(by, _)| by == saved_for);
            if id == saved_for || (reads_it && predates(ino, id) && !had_no_link(state, ino, id)?) {
                snapshots.push(id);
            }
        }
        Ok(snapshots)
    }

    /// The readers whose lists begin with a layer that has these users.
    fn readers(&mut self, users: &[User]) -> Result<Vec<Shown>, Error> {
        self.records += users.len() + 1;
        let mut readers = Vec::new();
        for &user in users {
            let stack = references(self.state, user)?.filter(|stack| stack.top.is_none());
            let Some(backing) = stack.and_then(|stack| stack.backing) else { continue };
            match user {
                User::File(ino) => {
                    readers.extend(linked(self.state, ino)?.map(|_| Shown::up_to(backing.limit, None)));
                }
                User::Snapshot(ino, saved_for) => {
                    let snapshots = self.snapshots_with(ino, saved_for)?;
                    readers.extend(snapshots.into_iter().map(|id| Shown::up_to(backing.limit, Some(id))));
                }
                User::Layer(_) => {}
            }
        }
        Ok(readers)
    }

    /// A layer and those above it, except for the branch of `known`. Each comes after the one below it. `None` if they
    /// have more records than are `left`.
    fn branch(&mut self, id: LayerId, known: Option<LayerId>, left: &mut usize) -> TxnResult<Option<Family>> {
        let mut branch = Family::default();
        let mut waiting = vec![id];
        while let Some(id) = waiting.pop() {
            let layer = sealed(self.state, id)?.ok_or(FsError::Stale)?;
            let users = users(self.state, id, *left)?;
            let Some(rest) = left.checked_sub(users.len() + 1) else {
                self.records += users.len();
                return Ok(None);
            };
            *left = rest;
            branch.layers.push(FamilyLayer {
                id: id.0,
                below: layer.backing.map(|backing| backing.layer.0),
                layer: layer.listed(),
                readers: self.readers(&users)?,
                is_merging: is_merging(self.state, &layer)?,
            });
            for user in users {
                match user {
                    User::File(ino) => branch.layers.extend(top_of(self.state, ino)?),
                    User::Layer(upper) if Some(upper) == known => {}
                    User::Layer(upper) => waiting.push(upper),
                    User::Snapshot(ino, snapshot) => branch.versions.push(SavedVersion { ino, snapshot }),
                }
            }
        }
        Ok(Some(branch))
    }

    /// The largest family with this layer that has at most [`FAMILY_RECORDS`]. It is the same for all its layers.
    fn family(&mut self, id: LayerId) -> TxnResult<Family> {
        let mut family = Family::default();
        let mut left = FAMILY_RECORDS;
        let mut known = None;
        let mut next = Some(id);
        while let Some(id) = next
            && let Some(branch) = self.branch(id, known, &mut left)?
        {
            known = Some(id);
            next = branch.layers.first().and_then(|lowest| lowest.below).map(LayerId);
            family.layers.extend(branch.layers.into_iter().rev());
            family.versions.extend(branch.versions);
        }
        Ok(family)
    }
}

/// The inode of a file, if it has a link.
fn linked(state: &dyn Read, ino: Ino) -> Result<Option<Inode>, Error> {
    Ok(load::<Inode>(state, &keys::inode(ino))?.filter(|inode| inode.nlink > 0))
}

/// The top of a linked file, if it lies over a sealed layer.
fn top_of(state: &dyn Read, ino: Ino) -> Result<Option<FamilyLayer>, Error> {
    let stack = stack(state, ino)?;
    let (Some(top), Some(backing), Some(inode)) = (stack.top, stack.backing, linked(state, ino)?) else {
        return Ok(None);
    };
    Ok(Some(FamilyLayer {
        id: top.0,
        below: Some(backing.layer.0),
        layer: Layer { limit: backing.limit, ..Layer::base(top, inode.layout) },
        readers: vec![Shown::up_to(backing.limit, None)],
        is_merging: false,
    }))
}

/// Whether a layer is in a merge, or the bricks still have the chunks that its last merge has retired.
fn is_merging(state: &dyn Read, layer: &SealedLayer) -> Result<bool, Error> {
    if layer.job.is_some_and(|job| job.queue == Queue::Merges) {
        return Ok(true);
    }
    let Some(retired) = *layer.retired else { return Ok(false) };
    Ok(owner(state, retired)?.is_some() || state.get(&keys::pending_truncation(retired))?.is_some())
}

/// The first `max` versions from `from` on that were saved for these snapshots.
fn saved_versions(
    state: &dyn Read,
    snapshots: impl Iterator<Item = SnapshotId>,
    from: SavedVersion,
    max: usize,
) -> Result<BTreeSet<SavedVersion>, Error> {
    let mut versions: BTreeSet<SavedVersion> = BTreeSet::new();
    for snapshot in snapshots {
        let key = |ino| keys::history_index(snapshot, &keys::stack(ino));
        let last = versions.last().filter(|_| versions.len() == max).map_or(Ino(u64::MAX), |last| last.ino);
        for (found, _) in state.page(&key(from.ino), &keys::successor(&key(last)), max + 1)? {
            let version = SavedVersion { ino: inode_of(keys::rest(&found)), snapshot };
            versions.extend((version >= from).then_some(version));
        }
        while versions.len() > max {
            versions.pop_last();
        }
    }
    Ok(versions)
}

/// The highest layer of a saved version, if that has chunks.
fn layer_of(state: &dyn Read, version: SavedVersion) -> Result<Option<LayerId>, Error> {
    let stack = references(state, User::Snapshot(version.ino, version.snapshot))?;
    Ok(stack.and_then(|stack| stack.backing).map(|backing| backing.layer))
}

/// A page of the families in which a volume has saved versions.
pub fn page(state: &dyn Read, request: &FamiliesRequest) -> TxnResult<VolumeReply> {
    let root = request.volume;
    if volume(state, root)?.is_none() {
        return Ok(VolumeRejection::NotVolume.into());
    }
    let mut search = Search::new(state)?;
    search.volumes.extend(all_visible(state, root)?.iter().map(|info| (info.id, root)));
    let own: BTreeSet<SnapshotId> =
        search.volumes.iter().filter(|(_, of)| **of == root).map(|(id, _)| *id).collect();
    let versions = saved_versions(state, own.iter().copied(), request.from, PAGE_VERSIONS + 1)?;
    let mut page = Families::default();
    let mut seen = BTreeSet::new();
    for (nth, version) in versions.into_iter().enumerate() {
        if nth == PAGE_VERSIONS || search.records > PAGE_RECORDS {
            page.next = Some(version);
            break;
        }
        let Some(id) = layer_of(state, version)?.filter(|id| !seen.contains(&id.0)) else { continue };
        let family = search.family(id)?;
        seen.extend(family.layers.iter().map(|layer| layer.id));
        // Invariant 2.
        if family.versions.iter().filter(|saved| own.contains(&saved.snapshot)).min() == Some(&version) {
            page.families.push(family.layers);
        }
    }
    Ok(VolumeReply::Families(Added(page)))
}

/// The layers of deleted snapshots, the released layers and those of merges, unless a reader shows all of one.
///
/// # Errors
/// The state cannot be read.
pub fn returning(state: &dyn Read) -> Result<Returning, Error> {
    let mut search = Search::new(state)?;
    let versions =
        saved_versions(state, search.volumes.keys().copied(), SavedVersion::default(), STATUS_LAYERS)?;
    let released = state.page(keys::RELEASED_LAYERS, &keys::after(keys::RELEASED_LAYERS), STATUS_LAYERS)?;
    let merges = jobs::page(state, JobKey { queue: Queue::Merges, number: 0 }, STATUS_LAYERS)?;
    let is_partial = [versions.len(), released.len(), merges.len()].contains(&STATUS_LAYERS);
    let mut returning = Returning { is_partial, ..Returning::default() };

    let mut ids: BTreeSet<LayerId> = merges.iter().map(|(key, _)| LayerId(key.number)).collect();
    ids.extend(released.iter().filter_map(|(key, _)| keys::second(key)).map(LayerId));
    for version in versions {
        ids.extend(layer_of(state, version)?);
    }
    for id in ids {
        if search.records > STATUS_RECORDS {
            return Ok(Returning { is_partial: true, ..returning });
        }
        let Some(layer) = sealed(state, id)? else { continue };
        let readers = search.readers(&users(state, id, STATUS_USERS)?)?;
        if readers.iter().all(|reader| reader.bytes.end < layer.size) {
            let bytes = if layer.allocated_bytes > 0 { layer.allocated_bytes } else { layer.size };
            returning.layers += 1;
            returning.max_bytes =
                returning.max_bytes.saturating_add(bytes.next_multiple_of(BLOCK_BYTES.into()));
        }
    }
    Ok(returning)
}
