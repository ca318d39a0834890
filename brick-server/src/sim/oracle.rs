//! Decides which values a read may return. Each cell is written with growing numbers, by one client or by all in turn.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;
use wire::chunk::ChunkKey;
use wire::durability::Holders;
use wire::id::BrickId;

use crate::sim::world::World;

/// A cell: its chunk and its offset.
pub type CellId = (ChunkKey, u32);
/// The offset of the cell that all clients write, in every chunk.
pub const SHARED: u32 = 2000;

#[derive(Debug, Clone)]
pub struct Acked {
    pub value: u64,
    at: Instant,
    pub holders: Holders,
    committed: bool,
}

impl Acked {
    pub fn new(value: u64, holders: Holders) -> Acked {
        Acked { value, at: Instant::now(), holders, committed: false }
    }
}

#[derive(Debug, Default)]
struct Cell {
    invoked: u64,
    /// The writes that are not known to be committed, and the last committed one.
    acked: Vec<Acked>,
    forbidden: BTreeMap<u64, &'static str>,
    /// The last value seen, and how many crashes there had been.
    seen: Option<(u64, u64)>,
    /// The value of each version under each head, since the last crash. A head may renumber a copy to reconcile a
    /// syncing replica, and a successor that does not know this reuses the number.
    versions: BTreeMap<(u64, u64), u64>,
    versions_of: u64,
}

/// The history of all cells.
pub struct Oracle {
    world: Arc<World>,
    cells: Mutex<BTreeMap<CellId, Cell>>,
}

/// The lower bound for a read, taken when the read began.
pub struct Floor {
    guaranteed: Vec<Acked>,
    seen: Option<(u64, u64)>,
    crashes: u64,
}

impl Oracle {
    pub fn new(world: Arc<World>) -> Oracle {
        Oracle { world, cells: Mutex::default() }
    }

    fn with<T>(&self, cell: CellId, work: impl FnOnce(&mut Cell) -> T) -> T {
        work(self.cells.lock().entry(cell).or_default())
    }

    /// The next value of a cell.
    pub fn invoke(&self, cell: CellId) -> u64 {
        self.with(cell, |cell| {
            cell.invoked += 1;
            cell.invoked
        })
    }

    pub fn acked(&self, cell: CellId, acked: Acked) {
        tracing::info!(?cell, ?acked, "acknowledged");
        self.with(cell, |cell| {
            // Earlier ones that are not committed are overwritten.
            cell.acked.retain(|a| a.committed || a.value > acked.value);
            cell.acked.push(acked);
        });
    }

    /// The value must never be seen.
    pub fn forbid(&self, cell: CellId, value: u64, why: &'static str) {
        tracing::info!(?cell, value, why, "forbidden");
        self.with(cell, |cell| {
            cell.forbidden.insert(value, why);
            // An earlier write of this value that was lost may not be replayed.
            cell.acked.retain(|acked| acked.value != value);
        });
    }

    /// The writes that are not known to be committed.
    pub fn uncommitted(&self, cell: CellId) -> Vec<Acked> {
        self.with(cell, |cell| cell.acked.iter().filter(|a| !a.committed).cloned().collect())
    }

    pub fn committed(&self, cell: CellId, acked: &Acked) {
        let value = acked.value;
        self.with(cell, |cell| {
            cell.acked.retain(|a| a.value > value);
            cell.acked.push(Acked { committed: true, ..acked.clone() });
        });
    }

    fn is_kept(&self, acked: &Acked) -> bool {
        acked.committed || acked.holders.replicas.iter().any(|h| self.world.kept(h.brick, h.boot, acked.at))
    }

    pub fn begin_read(&self, cell: CellId) -> Floor {
        let crashes = self.world.crash_count();
        self.with(cell, |cell| Floor {
            guaranteed: cell.acked.iter().filter(|a| self.is_kept(a)).cloned().collect(),
            seen: cell.seen,
            crashes,
        })
    }

    /// # Panics
    /// If the value must not be seen.
    pub fn end_read(
        &self,
        cell: CellId,
        floor: &Floor,
        (tenure, version): (u64, u64),
        value: u64,
        from: BrickId,
    ) {
        let crashes = self.world.crash_count();
        let now = Instant::now();
        self.with(cell, |state| {
            let place = || format!("cell {cell:?} at version {version} of brick {from}, {now:?}");
            assert!(value <= state.invoked, "{value} was never written: {}", place());
            let refused = state.forbidden.get(&value);
            assert!(refused.is_none(), "{value} was refused ({refused:?}): {}", place());
            for acked in floor.guaranteed.iter().filter(|a| self.is_kept(a)) {
                assert!(value >= acked.value, "read {value} after {acked:?}: {}", place());
            }
            if let Some((seen, then)) = floor.seen.filter(|(_, then)| *then == crashes) {
                assert!(value >= seen, "read {value} after {seen} was ({then} crashes): {}", place());
            }
            if state.versions_of != crashes || state.versions.len() > 1000 {
                state.versions.clear();
                state.versions_of = crashes;
            }
            if floor.crashes == crashes {
                let known = *state.versions.entry((tenure, version)).or_insert(value);
                assert_eq!(known, value, "two contents of one version: {}", place());
                let seen = state.seen.filter(|(_, then)| *then == crashes).map_or(0, |(seen, _)| seen);
                state.seen = Some((seen.max(value), crashes));
            }
        });
    }

    /// # Panics
    /// If a cell does not hold its last written value.
    pub fn at_rest(&self, read: impl Fn(CellId) -> u64) {
        for (id, cell) in self.cells.lock().iter() {
            let value = read(*id);
            assert!(!cell.forbidden.contains_key(&value), "{value} of {id:?} was refused, and stays");
            if let Some(last) = cell.acked.iter().filter(|a| a.committed).map(|a| a.value).max() {
                assert!(value >= last, "{id:?} ends with {value}, committed was {last}");
            }
            assert!(value <= cell.invoked);
        }
    }
}
