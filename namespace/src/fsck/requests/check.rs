//! Serves check requests. The scans run on blocking threads, so that they delay no other request.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use wire::id::{Ino, SnapshotId};
use wire::layer::{MAX_LAYERS, Placement};
use wire::layout::FileLayout;
use wire::meta::{CheckReply, CheckRequest, FileKind, InodeSummary};
use wire::ranges::Ranges;
use wire::status::Status;
use wire::version::Added;

use crate::config::CHECK_FILES;
use crate::error::Error;
use crate::fsck::Fsck;
use crate::fsck::requests::long_checks::{LastPoll, WhileWanted};
use crate::fsck::requests::readers;
use crate::fsck::scan::{Report, verify};
use crate::store::layers::{self, LayerId, Owner, SealedLayer, User};
use crate::store::records::{Inode, PendingTruncation, decode};
use crate::store::{Read, keys, volumes};

impl Fsck {
    /// Serves one check request.
    pub(crate) async fn check(self: &Arc<Self>, request: CheckRequest) -> Result<CheckReply, Status> {
        if !matches!(request, CheckRequest::ScanLocal | CheckRequest::Await(_)) {
            self.ctx.log.read_barrier().await?;
        }
        let this = self.clone();
        match request {
            CheckRequest::Namespace => {
                self.start_check(|last_poll| async move {
                    let Report { inodes, entries, problems, .. } = this.scan(last_poll).await?;
                    Ok(CheckReply::Problems { inodes, entries, problems })
                })
                .await
            }
            CheckRequest::Scan | CheckRequest::ScanLocal => {
                self.start_check(|last_poll| async move {
                    let report = this.scan(last_poll).await?;
                    let mendable = report.repairable();
                    let Report { inodes, entries, problems, .. } = report;
                    Ok(CheckReply::Scanned { inodes, entries, problems, repairable: mendable })
                })
                .await
            }
            CheckRequest::Repair => {
                self.start_check(|last_poll| async move { this.repair(last_poll).await }).await
            }
            CheckRequest::Await(number) => self.await_check(number).await,
            CheckRequest::Readers(Added(query)) => {
                let page = self
                    .ctx
                    .read_blocking(move |ctx| ctx.db.with_snapshot(|moment| readers::page(moment, &query)));
                Ok(CheckReply::Readers(Added(page.await?)))
            }
            CheckRequest::Files { after, max } => {
                self.ctx
                    .read_blocking(move |ctx| ctx.db.with_snapshot(|moment| files(moment, after, max)))
                    .await
            }
        }
    }

    /// Verifies a snapshot of this server's state.
    pub(super) async fn scan(self: &Arc<Self>, last_poll: LastPoll) -> Result<Report, Status> {
        self.ctx
            .read_blocking(move |ctx| {
                let is_wanted = || last_poll.is_recent() && !*ctx.stopping.borrow();
                ctx.db.with_snapshot(|moment| verify(&WhileWanted { state: moment, is_wanted: &is_wanted }))
            })
            .await
    }
}

/// One page of data numbers: those of plain files, of layers, and of deleted ones whose chunks are still being freed.
fn files(state: &dyn Read, after: Ino, max: u32) -> Result<CheckReply, Error> {
    let max = max.clamp(1, CHECK_FILES) as usize;
    let Some(first) = after.0.checked_add(1).map(Ino) else {
        return Ok(CheckReply::Inodes { inodes: Vec::new(), end: true });
    };
    let mut owners = plain_files(state, first, max)?;
    for (key, _) in state.page(&keys::data_owner(first), &keys::after(keys::DATA_OWNERS), max)? {
        let data = Ino(keys::first(&key).unwrap_or_default());
        owners.extend(layers::owner(state, data)?.map(|owner| (data, owner)));
    }
    owners.sort_by_key(|(data, _)| *data);
    owners.truncate(max);
    // If a full page is the last one, the next page is empty.
    let last = owners.get(max - 1).map(|(data, _)| *data);
    let mut inodes = deleted(state, first, last)?;
    let deleted_snapshots = volumes::deleted(state)?.into_iter().map(|(_, snapshot)| snapshot.id).collect();
    for (data, owner) in &owners {
        inodes.push(summary(state, *data, owner, &deleted_snapshots)?);
    }
    inodes.sort_by_key(|summary| summary.ino);
    Ok(CheckReply::Inodes { inodes, end: last.is_none() })
}

/// The first `max` files from `first` on whose chunks have their inode number.
fn plain_files(state: &dyn Read, first: Ino, max: usize) -> Result<Vec<(Ino, Owner)>, Error> {
    let mut files = Vec::new();
    state.scan(&keys::inode(first), &keys::after(b"I"), &mut |key, value| {
        let ino = Ino(keys::first(key).unwrap_or_default());
        let inode: Inode = decode(key, value)?;
        if inode.kind == FileKind::File && !*inode.layered {
            files.push((ino, Owner::File(ino, inode)));
        }
        Ok(if files.len() < max { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    Ok(files)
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

/// The data numbers from `first` to `last` that have a pending truncation and no owner.
fn deleted(state: &dyn Read, first: Ino, last: Option<Ino>) -> Result<Vec<InodeSummary>, Error> {
    let until =
        last.map_or_else(|| keys::after(b"T"), |last| keys::successor(&keys::pending_truncation(last)));
    let mut deleted = Vec::new();
    state.scan(&keys::pending_truncation(first), &until, &mut |key, value| {
        let ino = Ino(keys::first(key).unwrap_or_default());
        if layers::owner(state, ino)?.is_none() {
            let truncation: PendingTruncation = decode(key, value)?;
            let layout = FileLayout { chunk_bytes: truncation.chunk_bytes, ..FileLayout::default() };
            deleted.push(InodeSummary {
                ino,
                kind: FileKind::File,
                size: 0,
                allocated_bytes: 0,
                layout,
                open_for_write: false,
                truncating: true,
                coded: None.into(),
                data: Default::default(),
                written: Default::default(),
            });
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(deleted)
}
