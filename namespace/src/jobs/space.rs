//! Decides whether the bricks have space for the copy of a conversion. It reads the state and the bricks' reports.
//!
//! Each brick keeps a *reserve* for users: the free space below which it counts as [low](low_bytes), because the leader
//! then deletes trash and snapshots early.
//!
//! 1. A conversion starts only if each of its bricks keeps a quarter more than the reserve, after this copy and all that
//!    are queued (`conversion_starts_only_with_space_for_users`).
//! 2. A conversion ends when its rest would take some of a reserve (`conversion_ends_when_users_need_its_space`).

use std::collections::{BTreeMap, HashMap};

use wire::id::{BrickId, ChainId, GroupId, PoolId};
use wire::layer::Placement;
use wire::map::ClusterMap;
use wire::meta::BrickReport;

use crate::bricks::free_space::low_bytes;
use crate::error::Error;
use crate::store::jobs::{Conversion, Queue, Work, queued};
use crate::store::layers::{LayerId, sealed, users};
use crate::store::records::{Inode, load};
use crate::store::{Read, keys};

/// The most released layers whose space counts as about to be freed.
const RELEASED_COUNTED: usize = 4096;

/// A layer, as far as its space goes.
#[derive(Debug, Clone, Copy)]
pub struct Bulk {
    /// Where it is.
    pub placement: Placement,
    /// The offset at which it ends.
    pub size: u64,
    /// An estimate of its bytes without the holes.
    pub data_bytes: u64,
}

impl Bulk {
    /// The copy of a conversion, unless damage has removed it.
    ///
    /// # Errors
    /// The state cannot be read.
    pub fn of(state: &dyn Read, conversion: Conversion) -> Result<Option<Bulk>, Error> {
        let Some(copy) = sealed(state, conversion.target)? else { return Ok(None) };
        let inode = load::<Inode>(state, &keys::inode(conversion.file))?;
        let of_source = sealed(state, conversion.source)?.map_or(0, |source| source.allocated_bytes);
        let data_bytes = inode.map_or(copy.size, |inode| inode.allocated_bytes.max(of_source));
        Ok(Some(Bulk { placement: copy.placement, size: copy.size, data_bytes }))
    }

    /// The bytes that it takes on each brick, without those that a worker has copied.
    fn on_bricks(&self, map: &ClusterMap, copied_bytes: u64) -> BTreeMap<BrickId, u64> {
        let chains: Vec<ChainId> = self.placement.chains(map, 0..self.size);
        let per_chain = match self.placement {
            Placement::Coded(layout) => {
                let stripes = layout.stripes().saturating_sub(copied_bytes / layout.stripe_bytes().max(1));
                stripes
                    .div_ceil(layout.groups().len().max(1) as u64)
                    .saturating_mul(layout.fragment_bytes().into())
            }
            Placement::Replicated(layout) => {
                let bytes = self.data_bytes.min(self.size).saturating_sub(copied_bytes);
                let share = bytes.div_ceil(chains.len().max(1) as u64);
                share.next_multiple_of(layout.chunk_bytes.max(1).into()).min(bytes)
            }
        };
        let mut bricks = BTreeMap::new();
        for replica in chains.iter().filter_map(|id| map.chains.get(id)).flat_map(|chain| &chain.members) {
            add(&mut bricks, replica.brick, per_chain);
        }
        bricks
    }
}

fn add(sums: &mut BTreeMap<BrickId, u64>, brick: BrickId, bytes: u64) {
    let sum = sums.entry(brick).or_default();
    *sum = sum.saturating_add(bytes);
}

/// A brick that cannot take its part of a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shortage {
    pool: PoolId,
    brick: BrickId,
    needed_bytes: u64,
    free_bytes: u64,
    reserve_bytes: u64,
}

impl Shortage {
    /// The reason for the administrator.
    pub fn describe(&self, map: &ClusterMap) -> String {
        let name = map.pool(self.pool).map_or("?", |pool| pool.name);
        let [needed, free, reserve] =
            [self.needed_bytes, self.free_bytes, self.reserve_bytes].map(|bytes| bytes.div_ceil(1 << 20));
        format!(
            "pool {name} is too full: the copy needs {needed} MiB on brick {}, which has {free} MiB free and keeps \
             {reserve} MiB for users",
            self.brick
        )
    }
}

/// Whether a copy fits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fit {
    /// It fits beside the queued ones.
    Now,
    /// It fits without them, or once the bricks have freed the layers that are in their grace.
    Later,
    /// It does not fit until somebody deletes files or adds disks.
    Never(Shortage),
}

/// The space of the live bricks that have reported.
#[derive(Debug, Default)]
pub struct Ledger {
    reports: BTreeMap<BrickId, BrickReport>,
    /// The bytes that the queued conversions have yet to write.
    promised: BTreeMap<BrickId, u64>,
    /// The bytes that they have written, and those of the layers without users.
    passing: BTreeMap<BrickId, u64>,
}

impl Ledger {
    /// A ledger that knows of no conversion.
    pub fn new(map: &ClusterMap, reports: Vec<(BrickId, BrickReport)>) -> Ledger {
        let reports = reports.into_iter().filter(|(brick, _)| map.is_alive(*brick)).collect();
        Ledger { reports, ..Ledger::default() }
    }

    /// Enters the queued conversions and the layers that are about to be freed. `progress` has the copied bytes of each
    /// assignment.
    ///
    /// # Errors
    /// The state cannot be read.
    pub fn enter(
        &mut self,
        state: &dyn Read,
        map: &ClusterMap,
        progress: &HashMap<u64, u64>,
    ) -> Result<(), Error> {
        for (_, record) in
            [queued(state, Queue::UrgentConversions)?, queued(state, Queue::Conversions)?].concat()
        {
            let Work::Convert(conversion) = record.work else { continue };
            let Some(copy) = Bulk::of(state, conversion)? else { continue };
            let copied_bytes = record.assignment.and_then(|id| progress.get(&id)).copied().unwrap_or(0);
            let rest = copy.on_bricks(map, copied_bytes);
            for (brick, whole) in copy.on_bricks(map, 0) {
                let left = rest.get(&brick).copied().unwrap_or(0);
                add(&mut self.promised, brick, left);
                add(&mut self.passing, brick, whole.saturating_sub(left));
            }
        }
        for (key, _) in
            state.page(keys::RELEASED_LAYERS, &keys::after(keys::RELEASED_LAYERS), RELEASED_COUNTED)?
        {
            let id = LayerId(keys::second(&key).unwrap_or_default());
            let Some(layer) = sealed(state, id)? else { continue };
            let data_bytes = layer.allocated_bytes.max(layer.known.bytes());
            if data_bytes > 0 && users(state, id, 1)?.is_empty() {
                let old = Bulk { placement: layer.placement, size: layer.size, data_bytes };
                old.on_bricks(map, 0)
                    .into_iter()
                    .for_each(|(brick, bytes)| add(&mut self.passing, brick, bytes));
            }
        }
        Ok(())
    }

    /// Whether all bricks of a group have more than the reserve for a start.
    pub fn has_space(&self, map: &ClusterMap, group: GroupId) -> bool {
        let chains = map.group(group).into_iter().flat_map(|group| &group.chains);
        let replicas = chains.filter_map(|id| map.chains.get(id)).flat_map(|chain| &chain.members);
        let mut reports = replicas.filter_map(|replica| self.reports.get(&replica.brick));
        reports.all(|report| report.free_bytes > reserve_for_start(report.total_bytes))
    }

    /// Invariant 1.
    pub fn fit(&self, map: &ClusterMap, copy: &Bulk) -> Fit {
        let sum = |sums: &BTreeMap<BrickId, u64>, brick| sums.get(&brick).copied().unwrap_or(0);
        let at_best = |brick, free: u64| free.saturating_add(sum(&self.passing, brick));
        let at_present = |brick, free: u64| free.saturating_sub(sum(&self.promised, brick));
        let needs = copy.on_bricks(map, 0);
        match self.shortage(copy, &needs, reserve_for_start, at_best) {
            Some(shortage) => Fit::Never(shortage),
            None if self.shortage(copy, &needs, reserve_for_start, at_present).is_some() => Fit::Later,
            None => Fit::Now,
        }
    }

    /// Counts a copy as queued.
    pub fn promise(&mut self, map: &ClusterMap, copy: &Bulk) {
        copy.on_bricks(map, 0).into_iter().for_each(|(brick, bytes)| add(&mut self.promised, brick, bytes));
    }

    /// Invariant 2.
    pub fn shortage_of_rest(&self, map: &ClusterMap, copy: &Bulk, copied_bytes: u64) -> Option<Shortage> {
        self.shortage(copy, &copy.on_bricks(map, copied_bytes), low_bytes, |_, free| free)
    }

    /// The first brick that cannot take its part. `usable` corrects the free bytes that a brick has reported.
    fn shortage(
        &self,
        copy: &Bulk,
        needs: &BTreeMap<BrickId, u64>,
        reserve: fn(u64) -> u64,
        usable: impl Fn(BrickId, u64) -> u64,
    ) -> Option<Shortage> {
        needs.iter().find_map(|(&brick, &needed_bytes)| {
            let BrickReport { total_bytes, free_bytes, .. } = *self.reports.get(&brick)?;
            let reserve_bytes = reserve(total_bytes);
            let pool = copy.placement.pool();
            let is_short = needed_bytes > usable(brick, free_bytes).saturating_sub(reserve_bytes);
            is_short.then_some(Shortage { pool, brick, needed_bytes, free_bytes, reserve_bytes })
        })
    }
}

/// The extra quarter keeps a few writes, or a late report, from ending a conversion.
fn reserve_for_start(total_bytes: u64) -> u64 {
    let reserve = low_bytes(total_bytes);
    reserve + reserve / 4
}
