//! Compares a file with its class, and plans the next conversion. It changes nothing.
//!
//! The *tail* of a file is its lowest layer, with the layers above it that no snapshot or clone separates from it. The
//! tail is converted into one layer. Each higher layer is converted alone, and stays replicated.
//!
//! The invariants are tested by `files_survive_conversions_and_rebuilds`.
//!
//! 1. While a file and its class stay as they are, its plans come to an end. All its layers are then in its class.
//! 2. A layer that clones share moves only if all of them want that. A file that needs another pool gets its own copy
//!    (`clone_in_another_class_gets_its_own_copy`).
//! 3. A move into a weaker class takes no redundancy from a snapshot (`snapshot_keeps_its_copies`).
//! 4. A coded layer is rewritten when half of it is hidden, or when it is cold and its end is
//!    (`coded_layer_loses_its_hidden_bytes`).
//! 5. A file below the size that its class keeps is judged as if the class had no pool for cold data
//!    (`small_files_stay_in_the_pool_for_new_data`).

use std::collections::BTreeSet;

use crate::gates::LEAN_LAYERS;
use wire::chunk::BLOCK_BYTES;
use wire::coded::MIN_CODED_BYTES;
use wire::id::{Ino, PoolId};
use wire::layer::{MAX_LAYERS, Placement};
use wire::map::ClusterMap;
use wire::meta::{Class, Timestamp};
use wire::ranges::Ranges;
use wire::status::FsError;

use crate::bricks::replicated::truncations;
use crate::store::jobs::{JobKey, Scope};
use crate::store::layers::{LayerId, User, sealed, stack_of, users};
use crate::store::records::{Classes, Inode, Trashes, load};
use crate::store::{Read, keys};
use crate::tree::replicated::misplaced::ClassFinder;
use crate::tree::replicated::{hidden, history};
use crate::txn::TxnResult;

/// The most users of a shared layer whose classes are compared.
const USERS_ASKED: usize = 256;

/// The times that decide whether a file is cold.
#[derive(Debug, Clone, Copy)]
pub struct Ages {
    /// The present.
    pub now: Timestamp,
    /// A file that has not changed after this time is cold, whatever the age of its class.
    pub cold_until: Option<Timestamp>,
}

/// How a file compares with its class.
#[derive(Debug, Default)]
pub struct Verdict {
    /// The pools of its layers.
    pub pools: BTreeSet<PoolId>,
    /// Whether a class applies to it. None does to a deleted file or one in a trash.
    pub has_class: bool,
    /// Whether it has a layer, or would put new data, outside its class.
    pub is_foreign: bool,
    /// Whether such a layer survives fewer failures than the class's pool.
    pub is_underprotected: bool,
    /// A conversion of one of its layers. The file has no plan meanwhile.
    pub conversion: Option<JobKey>,
    /// Its next step.
    pub plan: Option<Plan>,
}

/// The next step for a file. Each gives it a layout in the class's pool for new data.
#[derive(Debug, Clone, Copy)]
pub struct Plan {
    /// That pool.
    pub hot: PoolId,
    /// The data to move.
    pub transfer: Option<Transfer>,
    /// Whether the file must have no writer.
    pub seals: bool,
    /// Whether a merge or a truncation has to end first.
    pub is_busy: bool,
}

/// The layers that one conversion copies.
#[derive(Debug, Clone, Copy)]
pub struct Transfer {
    /// The highest of them. `None` is the file's first layer.
    pub source: Option<LayerId>,
    /// Which others they are.
    pub scope: Scope,
    /// The offset at which the copy ends.
    pub size: u64,
    /// The pool of the copy.
    pub pool: PoolId,
    /// Whether a code may suit the copy: it has no parent, and its users show most of it.
    may_code: bool,
}

/// One layer of a file.
#[derive(Debug, Clone, Copy)]
struct Level {
    /// `None` for the top.
    id: Option<LayerId>,
    placement: Placement,
    size: u64,
    /// See [`SealedLayer::allocated_bytes`](crate::store::layers::SealedLayer::allocated_bytes).
    allocated_bytes: u64,
    /// The offset up to which it shows the next lower layer.
    limit: u64,
    job: Option<JobKey>,
    /// Whether only the next higher layer, or only the file, uses it.
    is_private: bool,
}

/// A file with its class.
struct Subject<'a> {
    ino: Ino,
    inode: &'a Inode,
    class: Class,
}

/// Judges files in one state.
pub struct Judge<'a> {
    state: &'a dyn Read,
    map: &'a ClusterMap,
    classes: ClassFinder<'a>,
    ages: Ages,
}

impl<'a> Judge<'a> {
    /// A judge for a state with these settings.
    pub fn new(
        state: &'a dyn Read,
        map: &'a ClusterMap,
        (classes, trashes): (&'a Classes, &'a Trashes),
        ages: Ages,
    ) -> Self {
        Self { state, map, classes: ClassFinder::new(state, map, classes, trashes), ages }
    }

    /// Judges a regular file.
    pub fn verdict(&mut self, ino: Ino, inode: &Inode) -> TxnResult<Verdict> {
        let levels = self.levels(ino, inode)?;
        let pools: BTreeSet<PoolId> = levels.iter().map(|level| level.placement.pool()).collect();
        let Some(class) = self.class_of(ino, inode)? else {
            return Ok(Verdict { pools, ..Verdict::default() });
        };
        let least_spare = pools.iter().filter(|pool| !class.uses(**pool)).map(|pool| self.spare(*pool)).min();
        let is_foreign = least_spare.is_some() || inode.layout.pool() != class.pool;
        let is_underprotected = least_spare.is_some_and(|spare| spare < self.spare(class.pool));
        let conversion = levels.iter().filter_map(|level| level.job).find(|job| job.queue.converts());
        let plan =
            if conversion.is_some() { None } else { self.plan(&Subject { ino, inode, class }, &levels)? };
        Ok(Verdict { pools, has_class: true, is_foreign, is_underprotected, conversion, plan })
    }

    fn class_of(&mut self, ino: Ino, inode: &Inode) -> TxnResult<Option<Class>> {
        Ok(self.classes.of_file(ino, inode)?.map(|class| class.for_size(inode.size)))
    }

    fn spare(&self, pool: PoolId) -> u8 {
        self.map.pool(pool).map_or(0, |pool| pool.redundancy.spare())
    }

    /// The layers of a file, from the top. A file without chunks has none.
    fn levels(&self, ino: Ino, inode: &Inode) -> TxnResult<Vec<Level>> {
        if !inode.has_chunks() {
            return Ok(Vec::new());
        }
        let stack = stack_of(self.state, ino, inode)?;
        let (mut next, mut levels) = (stack.backing, Vec::new());
        if stack.top.is_some() {
            let (placement, limit) =
                (Placement::Replicated(inode.layout), next.map_or(0, |below| below.limit));
            levels.push(Level {
                id: None,
                placement,
                size: inode.size,
                allocated_bytes: 0,
                limit,
                job: None,
                is_private: true,
            });
        }
        while let Some(backing) = next {
            let layer = sealed(self.state, backing.layer)?.filter(|_| levels.len() < MAX_LAYERS);
            let layer = layer.ok_or(FsError::Stale)?;
            next = layer.backing;
            levels.push(Level {
                id: Some(backing.layer),
                placement: layer.placement,
                size: layer.size,
                allocated_bytes: layer.allocated_bytes,
                limit: layer.limit(),
                job: layer.job,
                is_private: users(self.state, backing.layer, 2)?.len() == 1,
            });
        }
        Ok(levels)
    }

    /// The pool in which a file wants a layer that is made now. `base_bytes` is the size of a layer without a parent.
    fn wanted_pool(&self, file: &Subject<'_>, base_bytes: Option<u64>) -> PoolId {
        let (ctime, Ages { now, cold_until }) = (file.inode.ctime, self.ages);
        let is_old =
            |after_s| now.secs.saturating_sub(ctime.secs) > i64::try_from(after_s).unwrap_or(i64::MAX);
        // Holes become zeros, so a sparse layer would grow.
        let is_codable = |bytes| bytes >= MIN_CODED_BYTES && bytes / 2 <= file.inode.allocated_bytes;
        let fits = |pool| {
            let is_coded = self.map.pool(pool).is_none_or(|pool| pool.redundancy.code().is_some());
            !is_coded || base_bytes.is_some_and(is_codable)
        };
        let cold = file.class.cold.filter(|cold| is_old(cold.after_s) || Some(ctime) <= cold_until);
        cold.map(|cold| cold.pool).filter(|pool| fits(*pool)).unwrap_or(file.class.pool)
    }

    fn plan(&mut self, file: &Subject<'_>, levels: &[Level]) -> TxnResult<Option<Plan>> {
        let (hot, mut chosen) = (file.class.pool, None);
        for (index, transfer) in self.wishes(file, levels)? {
            chosen = self.with_consent(file, levels, index, transfer)?;
            if chosen.is_some() {
                break;
            }
        }
        let changes_layout = file.inode.layout.pool() != hot;
        let Some((index, transfer)) = chosen else {
            if !changes_layout {
                return Ok(None);
            }
            // The chunks of the old layout must be gone before the same data number gets another.
            let top = stack_of(self.state, file.ino, file.inode)?.top.unwrap_or(file.ino);
            let is_busy = truncations::is_pending(self.state, self.map, top)?;
            return Ok(Some(Plan { hot, transfer: None, seals: true, is_busy }));
        };
        let count = if transfer.scope.flattens() { usize::MAX } else { 1 };
        let is_busy = levels.iter().skip(index).take(count).any(|level| level.job.is_some());
        Ok(Some(Plan { hot, transfer: Some(transfer), seals: changes_layout || index == 0, is_busy }))
    }

    /// The bytes of a level that none of its users shows.
    fn hidden(&self, level: &Level) -> TxnResult<Ranges> {
        let Some(id) = level.id else { return Ok(Ranges::default()) };
        let layer = sealed(self.state, id)?.ok_or(FsError::Stale)?;
        Ok(hidden::blocks(self.state, self.map, id, &layer)?.within(0..level.size))
    }

    /// The copy of a tail whose highest layer is this one.
    fn copy_of_tail(&self, file: &Subject<'_>, highest: &Level) -> TxnResult<Transfer> {
        let mut size = file.inode.size;
        let mut may_code = true;
        if !highest.is_private {
            let shown = self.hidden(highest)?.complement(0..highest.size);
            size = shown.iter().last().map_or(highest.size.min(BLOCK_BYTES.into()), |last| last.end);
            // A code would keep the hidden blocks, which a pruning can free.
            may_code = shown.bytes() > size / 2;
        }
        let pool = self.wanted_pool(file, may_code.then_some(size));
        Ok(Transfer { source: None, scope: Scope::Tail, size, pool, may_code })
    }

    /// Whether writes and holes hide half of the lowest layer of a tail, and no pruning can free that.
    fn is_half_replaced(&self, file: &Subject<'_>, tail: &[Level], base: &Level) -> TxnResult<bool> {
        if !self.is_lean_code(base) {
            return Ok(false);
        }
        let is_written_alone = tail.len() > 1 && tail.iter().all(|level| level.is_private);
        let is_half_punched = is_written_alone && file.inode.allocated_bytes <= base.allocated_bytes / 2;
        Ok(is_half_punched || self.hidden(base)?.bytes() >= base.size.div_ceil(2))
    }

    /// Whether invariant 4 applies to a level.
    fn is_lean_code(&self, level: &Level) -> bool {
        matches!(level.placement, Placement::Coded(_)) && self.map.version() >= LEAN_LAYERS
    }

    /// The conversions that a file wants, from the bottom, each with the index of its highest layer.
    fn wishes(&self, file: &Subject<'_>, levels: &[Level]) -> TxnResult<Vec<(usize, Transfer)>> {
        let Some((base, uppers)) = levels.split_last() else { return Ok(Vec::new()) };
        // A warm file leaves its layers in the cold pool.
        let moves = |level: &Level, wanted| {
            let pool = level.placement.pool();
            pool != wanted && (wanted != file.class.pool || !file.class.uses(pool))
        };
        let wish = |index: usize, transfer| {
            let source = levels[index].id.filter(|_| index > 0);
            (index, Transfer { source, ..transfer })
        };
        let tail = levels.iter().rposition(|level| !level.is_private).unwrap_or(0);
        let copy = self.copy_of_tail(file, &levels[tail])?;
        // Merges and truncations reclaim the hidden bytes only within one layout.
        let shown = uppers[tail..].iter().fold(copy.size, |shown, level| shown.min(level.limit));
        let is_half_hidden = (shown <= base.size / 2
            && base.placement != Placement::Replicated(file.inode.layout))
            || self.is_half_replaced(file, &levels[tail..], base)?;
        let is_split = uppers[tail..].iter().any(|level| level.placement != base.placement);
        let is_shortened = shown < base.size && self.is_lean_code(base);
        let stays = base.placement.pool() == copy.pool;
        let mut wishes = Vec::new();
        if moves(base, copy.pool) || is_half_hidden || (stays && (is_split || is_shortened)) {
            wishes.push(wish(tail, copy));
        }
        let pool = self.wanted_pool(file, None);
        for (index, level) in uppers.iter().enumerate().rev().filter(|(_, level)| moves(level, pool)) {
            let copy =
                Transfer { source: None, scope: Scope::Layer, size: level.size, pool, may_code: false };
            wishes.push(wish(index, copy));
        }
        Ok(wishes)
    }

    /// A wish if the layer's other users agree. Otherwise the file's own copy if it needs one (invariants 2 and 3).
    fn with_consent(
        &mut self,
        file: &Subject<'_>,
        levels: &[Level],
        index: usize,
        transfer: Transfer,
    ) -> TxnResult<Option<(usize, Transfer)>> {
        let count = if transfer.scope.flattens() { usize::MAX } else { 1 };
        let pools = levels.iter().skip(index).take(count).map(|level| level.placement.pool());
        let foreign_spare = pools.filter(|pool| !file.class.uses(*pool)).map(|pool| self.spare(pool)).max();
        let weakens = foreign_spare.is_some_and(|spare| spare > self.spare(transfer.pool));
        // A snapshot is no user of the layers that it still shares with the live file.
        let agree = !(weakens && history::may_hold(self.state, file.ino)?)
            && self.others_agree(file.ino, levels[index].id, transfer, weakens)?;
        if agree {
            return Ok(Some((index, transfer)));
        }
        let (size, pool) = (file.inode.size, self.wanted_pool(file, Some(file.inode.size)));
        Ok(foreign_spare
            .map(|_| (0, Transfer { source: None, scope: Scope::OwnCopy, size, pool, may_code: true })))
    }

    /// Whether the other files on a layer want the same pool for it.
    fn others_agree(
        &mut self,
        ino: Ino,
        id: Option<LayerId>,
        transfer: Transfer,
        weakens: bool,
    ) -> TxnResult<bool> {
        let (mut layers, mut left) = (Vec::from_iter(id), USERS_ASKED);
        while let Some(id) = layers.pop() {
            for user in users(self.state, id, left)? {
                left -= 1;
                match user {
                    User::Layer(upper) => layers.push(upper),
                    User::Snapshot(..) if weakens => return Ok(false),
                    User::File(other) if other != ino && !self.wants(other, transfer)? => return Ok(false),
                    User::Snapshot(..) | User::File(_) => {}
                }
            }
        }
        Ok(left > 0 || !weakens)
    }

    fn wants(&mut self, ino: Ino, transfer: Transfer) -> TxnResult<bool> {
        let Some(inode) = load::<Inode>(self.state, &keys::inode(ino))? else { return Ok(true) };
        let Some(class) = self.class_of(ino, &inode)? else { return Ok(true) };
        let base_bytes = transfer.may_code.then_some(transfer.size);
        Ok(self.wanted_pool(&Subject { ino, inode: &inode, class }, base_bytes) == transfer.pool)
    }
}
