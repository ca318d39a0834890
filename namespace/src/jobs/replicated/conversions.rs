//! Conversions: jobs that copy sealed layers to another placement. [`super::policy`] decides which.
//!
//! The copy belongs to a layer without users, so the garbage collector and `check` need no rule for it. At the end the
//! two records swap their chunks, as in a merge.
//!
//! The invariants are tested by `files_survive_conversions_and_rebuilds`.
//!
//! 1. A conversion changes no byte, inode number or time of any file. It changes no file's usage
//!    (`coding_keeps_holes_out_of_the_usage`), except before cluster version 5 (`filled_holes_count_as_used`).
//! 2. The copy replaces its sources only if they and its groups are as they were when the worker got its order.
//! 3. The old chunks stay for a grace, because clients may still have them in their lists.
//! 4. A writer never waits for a conversion. It gets a new top, in the pool of the file's class.

use crate::gates::LEAN_LAYERS;
use wire::chunk::BLOCK_BYTES;
use wire::chunk::MAX_FILE_BYTES;
use wire::coded::{CodedLayout, MAX_GROUPS};
use wire::id::{GroupId, Ino, PoolId};
use wire::job::{ConvertTask, Task};
use wire::layer::{Layer, Placement};
use wire::layout::FileLayout;
use wire::map::ClusterMap;
use wire::meta::FileKind;
use wire::ranges::Ranges;
use wire::status::FsError;
use wire::version::JOB_EXTENTS;

use crate::bricks::replicated::truncations;
use crate::coherence::replicated::write_leases;
use crate::command::snapshots::Placing;
use crate::error::Error;
use crate::jobs::replicated::policy::{Ages, Judge, Plan, Transfer, Verdict};
use crate::jobs::replicated::table::{self, Readiness};
use crate::store::jobs::{Conversion, JobKey, Queue, Replacement, Scope, Work};
use crate::store::layers::{
    self as stored, Backing, FileOnLayer, LayerId, SealedLayer, Stack, Ticket, sealed, users,
};
use crate::store::records::Inode;
use crate::store::{Read, keys};
use crate::tree::replicated::inode_numbers::next_number;
use crate::tree::replicated::{classes, history, layers, misplaced};
use crate::txn::{Txn, TxnResult, load};

/// Where a plan puts a file's data.
#[derive(Debug, Clone, Copy)]
pub struct Destination {
    /// The layout for new data.
    layout: FileLayout,
    /// The placement of the copy.
    pub copy: Option<Placement>,
}

/// Chooses chains that all serve. `open_groups` are the groups with free space.
///
/// # Errors
/// The pool that has no such chains now.
pub fn destination(
    map: &ClusterMap,
    (ino, inode): (Ino, &Inode),
    plan: &Plan,
    open_groups: &[GroupId],
) -> Result<Destination, PoolId> {
    let fresh = |pool| {
        let layout = classes::layout_in(map, pool, ino, inode.layout);
        Some(layout).filter(|layout| layout.pool() == pool && layout.chains(map).is_some()).ok_or(pool)
    };
    let is_rewritten =
        plan.transfer.is_some_and(|t| t.source.is_none() && t.scope.flattens() && t.pool == plan.hot);
    let layout =
        if is_rewritten || inode.layout.pool() != plan.hot { fresh(plan.hot)? } else { inode.layout };
    let Some(Transfer { pool, size, .. }) = plan.transfer else {
        return Ok(Destination { layout, copy: None });
    };
    let copy = match map.pool(pool).ok_or(pool)?.redundancy.code() {
        Some(code) => {
            let groups = choose_groups(map, pool, ino, open_groups);
            Placement::Coded(CodedLayout::new(code, size, &groups).ok_or(pool)?)
        }
        // Layers with the file's own layout can be merged with its later ones.
        None => Placement::Replicated(if pool == plan.hot { layout } else { fresh(pool)? }),
    };
    let is_served = copy.chains(map, 0..size).into_iter().all(|chain| map.is_served(chain));
    if is_served { Ok(Destination { layout, copy: Some(copy) }) } else { Err(pool) }
}

/// Consecutive whole groups of a pool. Files begin at different ones.
fn choose_groups(map: &ClusterMap, pool: PoolId, ino: Ino, open: &[GroupId]) -> Vec<GroupId> {
    let is_usable =
        |id: &GroupId| id.pool() == pool && map.group(*id).is_some_and(|group| group.is_whole(map));
    let mut groups: Vec<GroupId> = open.iter().copied().filter(is_usable).collect();
    // The multiplication spreads inode numbers that rise in steps.
    let first = (ino.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as usize % groups.len().max(1);
    groups.rotate_left(first);
    groups.truncate(MAX_GROUPS);
    groups
}

/// The sum of the epochs of a placement's groups.
fn group_epochs(map: &ClusterMap, placement: &Placement) -> u64 {
    let Placement::Coded(layout) = placement else { return 0 };
    layout.groups().iter().filter_map(|id| map.group(*id)).fold(0, |sum, group| sum.wrapping_add(group.epoch))
}

/// Applies the leader's command after a page of a scan.
pub fn apply(txn: &mut Txn<'_>, placing: &Placing) -> TxnResult<()> {
    for (ino, mark) in &placing.forgotten {
        misplaced::forget(txn, *ino, *mark)?;
    }
    for ino in &placing.noted {
        misplaced::note(txn, *ino)?;
    }
    for ino in &placing.files {
        // A file that cannot take its step now must not fail the others.
        if txn.step(|txn| take_step(txn, *ino, placing))? != Ok(true) {
            misplaced::note(txn, *ino)?;
        }
    }
    Ok(())
}

/// Takes the next step for a file. Returns false if the file has to be examined again.
fn take_step(txn: &mut Txn<'_>, ino: Ino, placing: &Placing) -> TxnResult<bool> {
    let inode = txn.load::<Inode>(&keys::inode(ino))?;
    let Some(mut inode) = inode.filter(|inode| inode.kind == FileKind::File) else { return Ok(true) };
    let ages = Ages { now: txn.at, cold_until: placing.cold_until };
    let Verdict { plan, is_foreign, is_underprotected, conversion, .. } =
        Judge::new(txn, &txn.map, (&txn.classes, &txn.trashes), ages).verdict(ino, &inode)?;
    let Some(plan) = plan.filter(|plan| !plan.is_busy) else {
        return Ok(!is_foreign && conversion.is_none());
    };
    let is_free = !plan.seals || layers::can_seal(txn, &txn.map, ino)?;
    let destination = destination(&txn.map, (ino, &inode), &plan, &placing.open_groups);
    let Some(Destination { layout, copy }) = destination.ok().filter(|_| is_free) else {
        return Ok(!is_foreign);
    };
    let is_own_copy = plan.transfer.is_some_and(|transfer| transfer.scope == Scope::OwnCopy);
    let first = if plan.seals { seal(txn, (ino, &mut inode), layout, is_own_copy)? } else { None };
    if let Some((transfer, placement)) = plan.transfer.zip(copy)
        && let Some(source) = transfer.source.or(first)
    {
        let queue = if is_underprotected { Queue::UrgentConversions } else { Queue::Conversions };
        begin(txn, JobKey { queue, number: source.0 }, ino, transfer, placement)?;
    }
    Ok(true)
}

/// Seals a file and gives it a layout for its next top. Returns its first layer, which only this file uses if
/// `is_own_copy`.
pub fn seal(
    txn: &mut Txn<'_>,
    (ino, inode): (Ino, &mut Inode),
    layout: FileLayout,
    is_own_copy: bool,
) -> TxnResult<Option<LayerId>> {
    if is_own_copy {
        history::preserve_data(txn, ino, inode)?;
    }
    let mut first = layers::seal(txn, ino, inode)?.map(|backing| backing.layer);
    if inode.layout != layout {
        inode.layout = layout;
        txn.put_inode(ino, inode)?;
        // With this record, a repeated create gets no lease under the layout that it knows.
        let lease = write_leases::get(txn, ino)?;
        txn.put(keys::file_lease(ino), &lease)?;
        // A layer in the new pool can become the top again.
        first.map_or(Ok(()), |first| layers::release(txn, first, Ticket::default()))?;
    }
    if let Some(shared) = first
        && is_own_copy
        && users(txn, shared, 2)?.len() > 1
    {
        layers::ensure_top(txn, ino, inode)?;
        first = layers::seal(txn, ino, inode)?.map(|backing| backing.layer);
    }
    Ok(first)
}

fn begin(
    txn: &mut Txn<'_>,
    key: JobKey,
    file: Ino,
    transfer: Transfer,
    placement: Placement,
) -> TxnResult<()> {
    let source = LayerId(key.number);
    let Some(layer) = sealed(txn, source)? else { return Ok(()) };
    txn.put(keys::layer(source), &SealedLayer { job: Some(key), ..layer })?;
    let data = Ino(next_number(txn));
    let target = add_target(txn, data, placement, transfer.size, Some(key))?;
    let group_epochs = group_epochs(&txn.map, &placement);
    table::add(
        txn,
        key,
        Work::Convert(Conversion { file, source, scope: transfer.scope, target, group_epochs }),
    )
}

/// Adds the layer that owns a copy.
pub fn add_target(
    txn: &mut Txn<'_>,
    data: Ino,
    placement: Placement,
    size: u64,
    job: Option<JobKey>,
) -> TxnResult<LayerId> {
    let (target, released) = (LayerId(next_number(txn)), Ticket::default());
    let copy = SealedLayer {
        data,
        placement,
        size,
        allocated_bytes: 0,
        backing: None,
        released,
        job,
        known: Default::default(),
        written: Default::default(),
        overwrites: Default::default(),
        pruned: Default::default(),
        retired: Default::default(),
    };
    layers::put_layer(txn, target, &copy).map(|()| target)
}

/// The order for a conversion in the present state. `None` if its copy could not be used (invariant 2).
///
/// # Errors
/// The state cannot be read.
pub fn task(
    state: &dyn Read,
    map: &ClusterMap,
    conversion: Conversion,
) -> Result<Option<ConvertTask>, Error> {
    let (Some(source), Some(target)) = (sealed(state, conversion.source)?, sealed(state, conversion.target)?)
    else {
        return Ok(None);
    };
    let SealedLayer { data, placement, size, .. } = target;
    let is_damaged = placement.chains(map, 0..size).into_iter().any(|chain| map.is_lost(chain));
    if is_damaged || group_epochs(map, &placement) != conversion.group_epochs {
        return Ok(None);
    }
    let (layers, limit) = if conversion.scope.flattens() {
        let stack = Stack { top: None, backing: Some(Backing { layer: conversion.source, limit: size }) };
        (stored::list(state, stack, FileLayout::default(), size)?, 0)
    } else {
        (Some(vec![source.listed()]), source.limit())
    };
    let Some(layers) = layers else { return Ok(None) };
    Ok(Some(ConvertTask {
        file: conversion.file,
        holes: stored::holes_of(state, &layers)?.into(),
        known_holes: known_holes(state, map, conversion, &layers)?.into(),
        layers,
        size,
        to: Layer { data, limit, placement, written: Default::default() },
        data: if limit == 0 { source.known.within(0..size).into() } else { Default::default() },
    }))
}

/// The holes that spare a conversion a lost chain. They are those of its file, while that shows exactly the sources.
fn known_holes(
    state: &dyn Read,
    map: &ClusterMap,
    conversion: Conversion,
    layers: &[Layer],
) -> Result<Ranges, Error> {
    let mut chains = layers.iter().flat_map(|layer| layer.placement.chains(map, 0..MAX_FILE_BYTES));
    if map.version() < JOB_EXTENTS || !conversion.scope.flattens() || !chains.any(|chain| map.is_lost(chain))
    {
        return Ok(Ranges::default());
    }
    let Some(inode) = load::<Inode>(state, &keys::inode(conversion.file))? else {
        return Ok(Ranges::default());
    };
    let Stack { top, backing } = stored::stack(state, conversion.file)?;
    let shown = backing.filter(|backing| top.is_none() && backing.layer == conversion.source);
    Ok(inode.known_holes.within(0..shown.map_or(0, |backing| backing.limit)))
}

/// A conversion is ready when the live bricks have truncated its sources.
///
/// # Errors
/// The state cannot be read.
pub fn readiness(state: &dyn Read, map: &ClusterMap, conversion: Conversion) -> Result<Readiness, Error> {
    let Some(task) = task(state, map, conversion)? else { return Ok(Readiness::Obsolete) };
    for layer in &task.layers {
        if truncations::is_pending(state, map, layer.data)? {
            return Ok(Readiness::Later);
        }
    }
    Ok(Readiness::Ready(Task::Convert(task)))
}

/// Completes a conversion whose worker has carried out this order.
pub fn finish(
    txn: &mut Txn<'_>,
    conversion: Conversion,
    order: &ConvertTask,
    allocated_bytes: u64,
) -> TxnResult<()> {
    let Conversion { file, source, scope, target, .. } = conversion;
    let ticket = swap(txn, source, target, scope, allocated_bytes)?;
    let replaced = if scope == Scope::OwnCopy { 1 } else { usize::MAX };
    let (sources, Layer { data, placement, .. }) =
        (order.layers.iter().take(replaced).map(|layer| layer.data).collect(), order.to);
    let replacement =
        Replacement { file, sources, scope, data, placement, size: order.size, allocated_bytes };
    txn.put(keys::unlogged(ticket), &replacement)?;
    let only_layer = Stack { top: None, backing: Some(Backing { layer: source, limit: order.size }) };
    if !scope.flattens() || stored::stack(txn, file)? != only_layer {
        misplaced::note(txn, file)?;
    }
    Ok(())
}

/// Gives the source the copy. It keeps its users. The target is left with the old chunks, so compaction frees them.
/// Returns the ticket of their grace.
pub fn swap(
    txn: &mut Txn<'_>,
    source: LayerId,
    target: LayerId,
    scope: Scope,
    allocated_bytes: u64,
) -> TxnResult<Ticket> {
    let (old, copy) = sealed(txn, source)?.zip(sealed(txn, target)?).ok_or(FsError::Stale)?;
    layers::delete_layer(txn, source, &old);
    layers::delete_layer(txn, target, &copy);
    let backing = old.backing.filter(|_| !scope.flattens());
    let known = old.known.within(0..copy.size).into();
    let overwrites = if backing.is_some() { old.overwrites.clone() } else { Default::default() };
    layers::put_layer(
        txn,
        source,
        &SealedLayer {
            allocated_bytes,
            backing,
            released: old.released,
            job: None,
            known,
            overwrites,
            ..copy
        },
    )?;
    layers::put_layer(txn, target, &SealedLayer { backing: None, job: None, ..old })?;
    let fills_holes = matches!(copy.placement, Placement::Coded(_)) && txn.map.version() < LEAN_LAYERS;
    if fills_holes && old.allocated_bytes < old.size {
        count_filled_holes(txn, source, old.size - old.allocated_bytes)?;
    }
    let now = release(txn, source, target)?;
    if let Some(below) = old.backing.filter(|_| scope.flattens()) {
        layers::release(txn, below.layer, now)?;
    }
    Ok(now)
}

/// Adds the former holes of a coded layer to the usage of its files, because a client of release 0.3.0 counts a write
/// over them as a replacement. The layer had at most `holes` bytes of them.
fn count_filled_holes(txn: &mut Txn<'_>, id: LayerId, holes: u64) -> TxnResult<()> {
    for FileOnLayer { ino, visible_bytes, .. } in stored::files_on(txn, id)? {
        let Some(inode) = txn.load::<Inode>(&keys::inode(ino))? else { continue };
        let filled = inode.allocated_bytes.saturating_add(holes.min(visible_bytes));
        let allocated_bytes = filled.min(inode.size).next_multiple_of(BLOCK_BYTES.into());
        if allocated_bytes > inode.allocated_bytes && inode.allocated_bytes < inode.size {
            txn.put_inode(ino, &Inode { allocated_bytes, ..inode })?;
        }
    }
    Ok(())
}

/// Drops a conversion. The worker may still write to the copy, so that is freed only after a grace.
pub fn cancel(txn: &mut Txn<'_>, conversion: Conversion) -> TxnResult<()> {
    layers::end_job(txn, conversion.target)?;
    layers::end_job(txn, conversion.source)?;
    release(txn, conversion.source, conversion.target)?;
    misplaced::note(txn, conversion.file)
}

/// Frees the copy of a cancelled conversion at once, because its worker stops. Its record stays for the grace, after which
/// the bricks also free what has arrived late.
pub fn free_failed_copy(txn: &mut Txn<'_>, conversion: Conversion) -> TxnResult<()> {
    let copy = sealed(txn, conversion.target)?.filter(|_| txn.map.version() >= LEAN_LAYERS);
    copy.map_or(Ok(()), |copy| truncations::record_for_layer(txn, &copy, 0))
}

/// Queues the target to be freed, and the layers whose compaction the job may have held up. Returns the target's ticket.
fn release(txn: &mut Txn<'_>, source: LayerId, target: LayerId) -> TxnResult<Ticket> {
    let now = layers::new_ticket(txn);
    layers::release(txn, target, now)?;
    layers::release(txn, source, Ticket::default())?;
    if let Some(below) = sealed(txn, source)?.and_then(|source| source.backing) {
        layers::release(txn, below.layer, Ticket::default())?;
    }
    Ok(now)
}
