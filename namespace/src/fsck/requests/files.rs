//! Lists the data numbers that a check compares with the chunks on the bricks.
//!
//! 1. A page has a limited size, however many files are layered or wait for their purge
//!    (`pages_of_a_check_count_deleted_files`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use wire::id::{Ino, SnapshotId};
use wire::layer::{MAX_LAYERS, Placement};
use wire::layout::FileLayout;
use wire::meta::conversion::TreeCursor;
use wire::meta::{CheckReply, FileKind, InodeSummary, Name};
use wire::ranges::Ranges;
use wire::status::FsError;
use wire::version::Added;

use crate::config::CHECK_FILES;
use crate::error::Error;
use crate::jobs::replicated::walk;
use crate::store::layers::{self, LayerId, Owner, SealedLayer, User};
use crate::store::records::{Entry, Inode, PendingTruncation, decode, load};
use crate::store::{Read, keys, volumes};
use crate::tree::replicated::layers::of_file;
use crate::txn::TxnResult;

/// What a data number belongs to.
enum Number {
    Owned(Box<Owner>),
    /// A deleted file or layer whose chunks are still being freed.
    Deleted(PendingTruncation),
}

/// The lowest data numbers that the scans have found so far.
struct Page {
    numbers: BTreeMap<Ino, Number>,
    max: usize,
}

impl Page {
    /// Scans the records with the tag of `from`, as far as they can belong to the page.
    fn add(
        &mut self,
        state: &dyn Read,
        from: &[u8],
        find: impl Fn(Ino, &[u8], &[u8]) -> Result<Option<Number>, Error>,
    ) -> Result<(), Error> {
        state.scan(from, &keys::after(&from[..1]), &mut |key, value| {
            let data = Ino(keys::first(key).unwrap_or_default());
            let is_highest = self.numbers.last_key_value().is_none_or(|(last, _)| *last < data);
            if is_highest && self.numbers.len() == self.max {
                return Ok(ControlFlow::Break(()));
            }
            if let Some(number) = find(data, key, value)? {
                self.numbers.entry(data).or_insert(number);
            }
            if self.numbers.len() > self.max {
                self.numbers.pop_last();
            }
            Ok(ControlFlow::Continue(()))
        })
    }
}

/// One page of data numbers: those of plain files, of layers, and of deleted ones whose chunks are still being freed.
pub(super) fn page(state: &dyn Read, after: Ino, max: u32) -> Result<CheckReply, Error> {
    let Some(first) = after.0.checked_add(1).map(Ino) else {
        return Ok(CheckReply::Inodes { inodes: Vec::new(), end: true });
    };
    let mut page = Page { numbers: BTreeMap::new(), max: max.clamp(1, CHECK_FILES) as usize };
    let owned = |owner: Owner| Number::Owned(Box::new(owner));
    // These come first, so that they end the scan of the inodes where all files are layered.
    page.add(state, &keys::data_owner(first), |data, _, _| Ok(layers::owner(state, data)?.map(owned)))?;
    page.add(state, &keys::inode(first), |ino, key, value| {
        let inode: Inode = decode(key, value)?;
        let is_plain = inode.kind == FileKind::File && !*inode.layered;
        Ok(is_plain.then(|| owned(Owner::File(ino, inode))))
    })?;
    page.add(state, &keys::pending_truncation(first), |data, key, value| {
        if layers::owner(state, data)?.is_some() {
            return Ok(None);
        }
        Ok(Some(Number::Deleted(decode(key, value)?)))
    })?;
    let deleted_snapshots = volumes::deleted(state)?.into_iter().map(|(_, snapshot)| snapshot.id).collect();
    let mut inodes = Vec::with_capacity(page.numbers.len());
    for (data, number) in &page.numbers {
        inodes.push(match number {
            Number::Owned(owner) => summary(state, *data, owner, &deleted_snapshots)?,
            Number::Deleted(truncation) => summary_of_deleted(*data, truncation),
        });
    }
    // If a full page is the last one, the next page is empty.
    let end = inodes.len() < page.max;
    Ok(CheckReply::Inodes { inodes, end })
}

/// One page of the data numbers that the files at or below a path read.
pub(super) fn of_tree(state: &dyn Read, path: &[Name], cursor: Option<TreeCursor>) -> TxnResult<CheckReply> {
    let cursor = match cursor {
        Some(cursor) => cursor,
        None => TreeCursor::at(resolve(state, path)?),
    };
    let max = CHECK_FILES as usize;
    let mut data = Vec::new();
    let next = walk::page(state, cursor, max, &mut |ino| {
        if data.len() >= max {
            return Ok(ControlFlow::Break(()));
        }
        let inode: Inode = load(state, &keys::inode(ino))?.ok_or(FsError::Stale)?;
        if *inode.layered {
            data.extend(of_file(state, ino, &inode)?.iter().map(|layer| layer.data));
        } else if !inode.is_inline() {
            data.push(ino);
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(CheckReply::Tree { data: Added(data), next })
}

/// The inode at a path. It follows no symbolic link.
fn resolve(state: &dyn Read, path: &[Name]) -> TxnResult<Ino> {
    let mut ino = Ino::ROOT;
    for name in path {
        let entry: Entry = load(state, &keys::entry(ino, name))?.ok_or(FsError::NotFound)?;
        ino = entry.ino;
    }
    Ok(ino)
}

/// Whether a layer is about to be freed or merged. After a rollback, the lost state may have freed its chunks already.
fn is_expendable(
    state: &dyn Read,
    (mut id, layer): (LayerId, &SealedLayer),
    deleted_snapshots: &BTreeSet<SnapshotId>,
) -> Result<bool, Error> {
    // The walk goes up because a layer is freed with its only user. Only adjacent layers of one placement are merged.
    for depth in 0..MAX_LAYERS {
        let mut users = layers::users(state, id, deleted_snapshots.len() + 2)?;
        users.retain(
            |user| !matches!(user, User::Snapshot(_, snapshot) if deleted_snapshots.contains(snapshot)),
        );
        let merges_with = |upper: Option<Placement>| depth == 0 && upper == Some(layer.placement);
        match users[..] {
            [] => return Ok(true),
            [User::Layer(upper)]
                if merges_with(layers::sealed(state, upper)?.map(|upper| upper.placement)) =>
            {
                return Ok(true);
            }
            [User::Layer(upper)] => id = upper,
            [User::File(ino)] => {
                let top = layers::stack(state, ino)?.top.map(|top| layers::owner(state, top)).transpose()?;
                return Ok(merges_with(top.flatten().map(|top| top.placement())));
            }
            _ => break,
        }
    }
    Ok(false)
}

fn summary(
    state: &dyn Read,
    data: Ino,
    owner: &Owner,
    deleted_snapshots: &BTreeSet<SnapshotId>,
) -> Result<InodeSummary, Error> {
    let allocated_bytes = match owner {
        // Inline data takes no space on bricks. The share of a top in the space of several layers is unknown.
        Owner::File(ino, inode)
            if inode.is_inline() || layers::stack_of(state, *ino, inode)?.backing.is_some() =>
        {
            0
        }
        Owner::File(_, inode) => inode.allocated_bytes,
        Owner::Layer(id, layer) if is_expendable(state, (*id, layer), deleted_snapshots)? => 0,
        Owner::Layer(_, layer) => layer.allocated_bytes,
    };
    let (layout, coded) = match owner.placement() {
        Placement::Replicated(layout) => (layout, None),
        Placement::Coded(coded) => (FileLayout::default(), Some(coded)),
    };
    Ok(InodeSummary {
        ino: data,
        kind: FileKind::File,
        size: owner.size(),
        allocated_bytes,
        layout,
        coded: coded.into(),
        open_for_write: owner.may_grow(state)?,
        truncating: state.get(&keys::pending_truncation(data))?.is_some(),
        data: own_data(state, owner)?.into(),
        written: match owner {
            Owner::File(_, inode) => inode.epochs,
            Owner::Layer(_, layer) => layer.written,
        },
    })
}

/// The known data of a file or a layer, without that of the layers below it.
fn own_data(state: &dyn Read, owner: &Owner) -> Result<Ranges, Error> {
    let (mut own, backing) = match owner {
        Owner::File(ino, inode) => (inode.data.0.clone(), layers::stack_of(state, *ino, inode)?.backing),
        Owner::Layer(_, layer) => (layer.known.0.clone(), layer.backing),
    };
    if let Some(backing) = backing
        && let Some(lower) = layers::sealed(state, backing.layer)?
    {
        lower.known.parts_of(0..backing.limit).for_each(|inherited| own.remove(inherited));
        own.keep_longest(wire::meta::MAX_DATA_RANGES);
    }
    Ok(own)
}

fn summary_of_deleted(data: Ino, truncation: &PendingTruncation) -> InodeSummary {
    InodeSummary {
        ino: data,
        kind: FileKind::File,
        size: 0,
        allocated_bytes: 0,
        layout: FileLayout { chunk_bytes: truncation.chunk_bytes, ..FileLayout::default() },
        open_for_write: false,
        truncating: true,
        coded: None.into(),
        data: Default::default(),
        written: Default::default(),
    }
}
