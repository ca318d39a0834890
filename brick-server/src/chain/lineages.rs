//! Which changes are in a copy, of those that may be sent again.
//!
//! A client that finds that bricks have restarted sends again what they may have lost. It may be there all the same, made durable by
//! another client's commit, or on a member that went on living; and others may have written over it since. Done as if it came now, it would
//! undo that. So it is done only where it is lost, and beneath what was written since.
//!
//! A copy that was changed since its brick started has a [`Lineage`]: the version it was at then, up to which it has everything that
//! the life before took over (versions are given in order), and what was written since. Who is given a copy whole is given its lineage,
//! too. A copy without one is as it came from the disk, or its brick has lived for so long that nobody sends again what was acknowledged
//! before: then it has all that it seems to have.
//!
//! ```text
//!    sent again: version v,      lineage?
//!    taken over by ...             none: by this life                               -> it has it
//!                                        by the life before, and it is at v or later -> it has it
//!                                        it is at v or later, and lives long         -> it has it
//!                                        by another one: see eras below
//!                                        otherwise                                   -> lost, done whole
//!                                  some: v <= floor, by the life it speaks of        -> it has it
//!                                        by another one: see eras below
//!                                        otherwise                                   -> lost, done where nothing
//!                                                                                       later was written
//!    by another life, of an
//!    era (e) before v's                                                              -> lost
//!        that of v                                                                   -> as if by the same life
//!        after v's                                                                   -> in doubt, refused, unless all of it
//!                                                                                       lies beneath what was written since
//! ```
//!
//! 1. What is in a copy is not done again (`what_is_there_is_not_done_again`).
//! 2. Bytes that were written since are left alone; of what is sent again, the later change wins, in whatever order it comes
//!    (`laws_of_what_is_written_since`).
//! 3. Versions of a chunk that is made anew begin above those of all that this life has removed (`what_is_there_is_not_done_again`).
//! 4. Nor does a copy have more because its number was raised to be above another one's (`a_number_is_no_content`).
//! 5. The members of a chain keep the same lineages: the head passes its floor on with each change, and its lineage with each copy
//!    (`members_keep_what_the_head_keeps`, `what_was_given_is_known_to_the_giver`). Who has no lineage gets it with a copy.
//! 6. A chunk that was lost whole is not there to keep anything. Holes over many such chunks and cuts of their files are kept as
//!    [`Voids`]: what was written before lies beneath them (`what_was_lost_whole_stays_away`). One that was dropped has a lineage of
//!    nothing, which keeps them (`what_was_dropped_and_then_cut_stays_away`).
//! 7. Clients find out within [`AGAIN_WITHIN`] and then ask no more. After [`REMEMBERED_FOR`] a lineage is forgotten; beyond [`MOST`] of
//!    them nothing is known for as long (`in_the_end_nothing_is_known`), but not for those whose time is over (`old_lineages_blind_nobody`).
//! 8. Where something that is forgotten may lie, nothing is done: it is refused, unless this life is sure to have it
//!    (`runs_that_are_forgotten_are_not_undone`).
//! 9. While a brick was not in a chain, others may have taken something over and lost it, which leaves the copies equal. So to *enter* a chain
//!    is like a start for its chunks: lineages and voids of before are outdated (`what_was_known_before_an_absence_hides_nothing`), and an era
//!    begins, with new ones (`who_has_entered_a_chain_keeps_lineages_at_any_age`).
//!
//! A life in which copies were taken from others that may have lost something does not vouch for its changes after its end, for as long
//! as lineages are kept: that is noted on the disk ([`crate::store::lives`]).
//!
//! # Eras
//!
//! Bricks may start more than once before a change is sent again. The first change of a chunk in a life, and of a copy whose giver may
//! have lost something, is numbered by the time at which that life began, or the copy was given: its *era*. Copies of the era of a
//! change, or of an earlier one, say by their version whether they have it (`an_era_says_whether_somebody_wrote_since`). If somebody has
//! written to the chunk in a later era, nobody knows where: it is refused, and its writer is told that it may be lost. What was never
//! made durable may be lost; what was may not be undone.
//!
//! Members cut a chunk each by itself, and must come to the same version. So a cut makes the era after the one that it finds: with the next
//! version it would pass for a write that was lost before it (`brick-server/tests`: `a_cut_between_two_losses_passes_for_no_write`). And a cut
//! begins or renews a lineage at any age: a fellow may take a write and lose it while this brick is away, and come to the same version by the
//! same cut (`a_cut_is_remembered_at_any_age`).

use std::cmp::Ordering;
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;
use wire::brick::{AGAIN_WITHIN, Again, Floor, Lineage, Run};
use wire::chunk::ChunkKey;
use wire::id::{BootId, BrickId, ChainId, ChunkVersion, Ino};

use crate::chain::runs::{self, Changed, Part};
use crate::chain::voids::Voids;
use crate::config::ERA_BITS;

/// How long lineages are kept.
pub const REMEMBERED_FOR: Duration = Duration::from_secs(600);
/// What lineages may cost at most, in runs of 16 bytes: some 70 MB.
const MOST: usize = 1 << 22;
/// What a lineage costs without its runs.
const OF_A_LINEAGE: usize = 8;

const _: () = assert!(AGAIN_WITHIN.as_secs() < REMEMBERED_FOR.as_secs());

/// Since when something is there that lies beneath a hole over a chunk that is not.
const BENEATH: ChunkVersion = ChunkVersion(0);
/// Such a hole: beneath all that was not sent again, and above all that was.
const VOID: Run = Run { from: 0, to: u32::MAX, made: BENEATH, first: Some(runs::ON_TOP) };

fn era_of(version: ChunkVersion) -> u64 {
    version.0 >> ERA_BITS
}

/// No life has this number.
const NO_BOOT: BootId = BootId(0);

/// A chunk with its chain.
#[derive(Debug, Clone, Copy)]
pub struct Chunk {
    /// Not known to who cuts one that is not there: it may be any.
    pub chain: Option<ChainId>,
    /// Which.
    pub key: ChunkKey,
}

impl Chunk {
    /// One of this chain.
    pub const fn of(chain: ChainId, key: ChunkKey) -> Chunk {
        Chunk { chain: Some(chain), key }
    }
}

/// A life of a brick.
#[derive(Debug, Clone, Copy)]
pub struct Beginning {
    /// This one.
    pub boot: BootId,
    /// It had no life before, so it has lost nothing.
    pub is_first: bool,
    /// The one before, if it vouches for what it took over.
    pub vouching: Option<BootId>,
    /// When it began, by the clock, in milliseconds since 1970.
    pub began_ms: u64,
}

/// Whether a change that is sent again is lost can't be told, nor what was written since.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InDoubt;

#[derive(Debug)]
struct Kept {
    lineage: Lineage,
    /// Versions made on this copy are above this.
    era: ChunkVersion,
    until: Instant,
}

/// The lineages a brick keeps; see the module's head.
#[derive(Debug)]
pub struct Lineages {
    began: Instant,
    me: (BrickId, BootId),
    /// The life before.
    before: (BrickId, BootId),
    is_first: bool,
    began_ms: u64,
    kept: BTreeMap<ChunkKey, Kept>,
    voids: Voids,
    /// When it last entered each chain.
    entered: HashMap<ChainId, Instant>,
    /// The latest of those.
    last_entered: Option<Instant>,
    /// The highest version of a chunk that was removed: those of one that is made anew begin above it.
    removed: ChunkVersion,
    /// Of those in `kept`.
    cost: usize,
    blind_until: Option<Instant>,
    /// When a copy was last replaced by that of another member, or cut while no lineages were kept; by its [`bucket`].
    last_taken: HashMap<u16, Instant>,
    /// Until when copies matter that were taken from others which may have lost something.
    doubtful_until: Option<Instant>,
}

impl Lineages {
    /// Of a life that begins.
    pub fn new(brick: BrickId, life: Beginning, now: Instant) -> Lineages {
        Lineages {
            began: now,
            me: (brick, life.boot),
            before: (brick, life.vouching.unwrap_or(NO_BOOT)),
            is_first: life.is_first,
            began_ms: life.began_ms,
            kept: BTreeMap::new(),
            voids: Voids::default(),
            entered: HashMap::new(),
            last_entered: None,
            removed: ChunkVersion(0),
            cost: 0,
            blind_until: None,
            last_taken: HashMap::new(),
            doubtful_until: None,
        }
    }

    /// It is about to be brought up to date in a chain (rule 9).
    pub fn enter(&mut self, chain: ChainId, now: Instant) {
        self.entered.insert(chain, now);
        self.last_entered = Some(now);
    }

    fn entered(&self, chain: Option<ChainId>) -> Option<Instant> {
        chain.map_or(self.last_entered, |chain| self.entered.get(&chain).copied())
    }

    /// What is kept no longer than until then does not count: its time is over, or it was noted before the chain was entered.
    fn horizon(&self, chain: Option<ChainId>, now: Instant) -> Instant {
        self.entered(chain).map_or(now, |then| now.max(then + REMEMBERED_FOR))
    }

    fn has_just_entered(&self, chain: Option<ChainId>, now: Instant) -> bool {
        now < self.horizon(chain, now)
    }

    /// Whether something may be sent again that was acknowledged while this life was not in the chain.
    fn is_new_in(&self, chain: Option<ChainId>, now: Instant) -> bool {
        self.is_young(now) || self.has_just_entered(chain, now)
    }

    fn kept(&self, chunk: Chunk, now: Instant) -> Option<&Kept> {
        self.kept.get(&chunk.key).filter(|kept| self.horizon(chunk.chain, now) < kept.until)
    }

    /// Of a copy at `version` whose lineage is outdated. It is not as it came from the disk, so no life before vouches for it.
    fn outdated_floor(&self, chunk: Chunk, version: ChunkVersion, now: Instant) -> Option<Floor> {
        let until = self.kept.get(&chunk.key)?.until;
        let life = if self.may_be_taken(chunk, now) { (self.me.0, NO_BOOT) } else { self.me };
        (now < until && until <= self.horizon(chunk.chain, now)).then_some(Floor { version, of: Some(life) })
    }

    fn find(&self, chunk: Chunk, now: Instant) -> Option<&Lineage> {
        self.kept(chunk, now).map(|kept| &kept.lineage)
    }

    fn is_blind(&self, now: Instant) -> bool {
        self.blind_until.is_some_and(|until| now < until)
    }

    /// Whether a copy may have been replaced since something was acknowledged that can still be sent again.
    fn may_be_taken(&self, chunk: Chunk, now: Instant) -> bool {
        self.last_taken.get(&bucket(chunk.key)).is_some_and(|then| now < *then + REMEMBERED_FOR)
    }

    /// Whether a copy may have a lineage that was not kept: one that it came with matters beyond the end of blindness.
    fn is_unknown(&self, chunk: Chunk, now: Instant) -> bool {
        let was_blind = self.blind_until.is_some_and(|until| now < until + REMEMBERED_FOR);
        self.is_blind(now) || was_blind && self.may_be_taken(chunk, now) && self.find(chunk, now).is_none()
    }

    fn is_young(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.began) < REMEMBERED_FOR
    }

    fn has_just_restarted(&self, now: Instant) -> bool {
        self.is_young(now) && !self.is_first
    }

    /// What of a change that is sent again has to be done, in order; `now_at`: the version of the chunk.
    ///
    /// # Errors
    /// [`InDoubt`].
    pub fn judge(
        &self,
        chunk: Chunk,
        again: &Again,
        range: Range<u32>,
        now_at: ChunkVersion,
        now: Instant,
    ) -> Result<Vec<Part>, InDoubt> {
        let took = |life| again.took.contains(&life);
        let there = |range| vec![Part { range, there_at: Some(again.version) }];
        let lost = |range| vec![Part { range, there_at: None }];
        if again.version == BENEATH {
            return Ok(there(range));
        }
        // Only the copy of another member takes from a life what it has taken over.
        let is_surely_there = took(self.me) && !self.may_be_taken(chunk, now);
        let unknown = |range| if is_surely_there { Ok(there(range)) } else { Err(InDoubt) };
        if self.is_unknown(chunk, now) {
            return unknown(range);
        }
        if self.is_vacated(chunk, now_at, now) {
            return Ok(vec![Part { range, there_at: Some(BENEATH) }]);
        }
        // A copy that is at `at`, and has all up to there that `of` took over.
        let has =
            |at: ChunkVersion, of: Option<(BrickId, BootId)>| match era_of(at).cmp(&era_of(again.version)) {
                _ if of.is_none_or(took) => Ok(again.version <= at),
                // Nothing was lost between the two.
                Ordering::Equal => Ok(again.version <= at),
                // Nothing was written since it was.
                Ordering::Less => Ok(false),
                Ordering::Greater => Err(InDoubt),
            };
        let outdated =
            self.outdated_floor(chunk, now_at, now).map(|floor| Lineage { floor, ..Lineage::default() });
        match self.find(chunk, now).or(outdated.as_ref()) {
            None if took(self.me) || !self.is_young(now) && again.version <= now_at => Ok(there(range)),
            None => has(now_at, Some(self.before)).map(|has| if has { there(range) } else { lost(range) }),
            Some(Lineage { floor, written, forgotten }) => {
                let has = has(floor.version, floor.of);
                if has == Ok(true) {
                    return Ok(there(range));
                }
                let parts = runs::parted(written, range.clone(), again.first);
                // It may lie beneath what was written since in any case.
                let is_beneath = parts.iter().all(|part| part.there_at.is_some());
                if is_beneath {
                    Ok(parts)
                } else if Some(again.first) <= *forgotten {
                    unknown(range)
                } else {
                    has.map(|_| parts)
                }
            }
        }
    }

    /// Nothing that was acknowledged before is to appear in these chunks of a file, as far as they are not there.
    pub fn vacate(&mut self, ino: Ino, chunks: Range<u64>, now: Instant) {
        let of_file = self.kept.range_mut(ChunkKey { ino, index: chunks.start }..);
        for (_, Kept { lineage, .. }) in
            of_file.take_while(|(key, _)| key.ino == ino && key.index < chunks.end)
        {
            let is_of_nothing =
                lineage.floor.version.0 == 0 && lineage.written.is_empty() && lineage.forgotten.is_none();
            if is_of_nothing {
                lineage.written.push(VOID);
                self.cost += 1;
            }
        }
        if self.is_new_in(None, now) {
            self.voids.add(ino, chunks, now, now + REMEMBERED_FOR);
        }
    }

    /// Whether a chunk is not there, and nothing is to be made of it that is sent again; `now_at`: its version.
    pub fn is_vacated(&self, chunk: Chunk, now_at: ChunkVersion, now: Instant) -> bool {
        now_at.0 == 0
            && self.find(chunk, now).is_none()
            && self.voids.has(chunk.key, self.horizon(chunk.chain, now))
    }

    /// Whether this life would not vouch for its changes if it ended now.
    pub fn is_doubtful(&self) -> bool {
        self.doubtful_until.is_some()
    }

    /// A copy is taken from one that may have lost something.
    pub fn doubt(&mut self, now: Instant) {
        self.doubtful_until = Some(now + REMEMBERED_FOR);
    }

    /// [`Lineages::doubt`], if it is in doubt already; whether it is.
    pub fn doubt_longer(&mut self, now: Instant) -> bool {
        let is_doubtful = self.is_doubtful();
        if is_doubtful {
            self.doubt(now);
        }
        is_doubtful
    }

    /// Whether it may vouch again from now on, since nobody sends again what was acknowledged before the last such copy.
    pub fn vouch_again(&mut self, now: Instant) -> bool {
        self.doubtful_until.take_if(|until| *until <= now).is_some()
    }

    /// The version that a change makes of `base`; 0: the chunk is new. The first one of a life begins an era.
    pub fn next(&self, chunk: Chunk, base: ChunkVersion, now: Instant) -> ChunkVersion {
        let least = if base.0 == 0 { self.removed } else { base };
        let era = self
            .kept(chunk, now)
            .map(|kept| kept.era)
            .or(self.is_new_in(chunk.chain, now).then(|| self.era(chunk)));
        ChunkVersion(1 + least.max(era.unwrap_or_default()).0)
    }

    /// The era of changes of what came from the disk, or was there when its chain was entered: the first life of a brick has lost nothing.
    fn era(&self, chunk: Chunk) -> ChunkVersion {
        let of_life = ChunkVersion(if self.is_first { 0 } else { self.began_ms << ERA_BITS });
        self.entered(chunk.chain).map_or(of_life, |then| self.era_now(then))
    }

    /// The era of changes of what is given by others now.
    fn era_now(&self, now: Instant) -> ChunkVersion {
        let lived = now.saturating_duration_since(self.began).as_millis() as u64;
        ChunkVersion((self.began_ms + lived) << ERA_BITS)
    }

    /// Whether something may be sent again that is lost and not there: then also a hole where nothing is has to be known.
    pub fn keeps_traces(&self, chunk: Chunk, now: Instant) -> bool {
        self.find(chunk, now).is_some()
            || self.has_just_restarted(now)
            || self.has_just_entered(chunk.chain, now)
    }

    /// The floor of a chunk at version `base` that is about to be changed by the head, if its lineage is kept.
    pub fn floor(&self, chunk: Chunk, base: ChunkVersion, now: Instant) -> Option<Floor> {
        let of_disk = Floor { version: base, of: self.has_just_restarted(now).then_some(self.before) };
        let kept = self.find(chunk, now).map(|lineage| lineage.floor);
        kept.or_else(|| self.outdated_floor(chunk, base, now))
            .or(self.is_new_in(chunk.chain, now).then_some(of_disk))
    }

    /// Whether a member that is as the head was at `base` has the head's lineage, which has this floor, or it has only begun. One that knows
    /// nothing for now would not keep it.
    pub fn can_follow(&self, chunk: Chunk, base: ChunkVersion, floor: Floor, now: Instant) -> bool {
        floor.version == base || self.find(chunk, now).is_some() || self.is_blind(now)
    }

    /// A chunk was changed; `floor`: what [`Lineages::floor`] said before, at the head.
    pub fn changed(&mut self, chunk: Chunk, change: &Changed, floor: Option<Floor>, now: Instant) {
        if self.find(chunk, now).is_none() {
            let Some(floor) = floor else { return };
            let is_vacated = self.is_vacated(chunk, floor.version, now);
            let written = if is_vacated { vec![VOID] } else { Vec::new() };
            self.begin(chunk, floor, written, now);
        }
        let Some(kept) = self.kept.get_mut(&chunk.key) else { return };
        let Lineage { written, forgotten, .. } = &mut kept.lineage;
        let before = written.len();
        runs::lay(written, change);
        while written.len() > runs::MOST_OF_A_CHUNK {
            *forgotten = runs::forget_half(written).max(*forgotten);
        }
        self.cost = self.cost + written.len() - before;
        self.keep_bounds(now);
    }

    /// A copy that has no lineage gets one. What is unknown of it stays so.
    fn begin(&mut self, chunk: Chunk, floor: Floor, written: Vec<Run>, now: Instant) {
        let lineage = if self.is_unknown(chunk, now) {
            all_forgotten()
        } else {
            Lineage { floor, written, forgotten: None }
        };
        self.put(chunk, lineage, self.era(chunk), now);
    }

    /// Rule 7.
    fn keep_bounds(&mut self, now: Instant) {
        if self.cost <= MOST {
            return;
        }
        self.kept.retain(|_, kept| now < kept.until);
        self.cost = self.kept.values().map(|kept| cost_of(&kept.lineage)).sum();
        // Or all would be looked through again with the next change.
        if self.cost > MOST - MOST / 16 {
            (self.kept, self.cost) = (BTreeMap::new(), 0);
            self.blind_until = Some(now + REMEMBERED_FOR);
        }
    }

    /// A copy at version `base` gets a higher number, and stays as it is: what others made that number with is not in it.
    pub fn raised(&mut self, chunk: Chunk, base: ChunkVersion, now: Instant) {
        if self.find(chunk, now).is_none()
            && let Some(floor) = self.floor(chunk, base, now)
        {
            self.begin(chunk, floor, Vec::new(), now);
        }
    }

    /// A chunk was cut to `len` bytes, 0: removed, by the namespace; it was at version `base`.
    pub fn cut(&mut self, chunk: Chunk, len: u32, base: ChunkVersion, now: Instant) {
        let change = Changed { range: len..u32::MAX, made: base, first: None };
        let floor = self.floor(chunk, base, now);
        if len == 0 {
            self.changed(chunk, &change, floor, now);
            return self.removed(base);
        }
        // Its new version says nothing of writes before it, for as long as those may be sent again.
        self.changed(chunk, &change, floor.or(Some(Floor { version: base, of: None })), now);
        match self.kept.get_mut(&chunk.key) {
            Some(kept) => kept.until = now + REMEMBERED_FOR,
            None => _ = self.last_taken.insert(bucket(chunk.key), now),
        }
    }

    /// A chunk at this version was removed.
    pub fn removed(&mut self, version: ChunkVersion) {
        self.removed = self.removed.max(version);
    }

    /// A copy was taken whole, at `version`, with what is known of it; nothing: that it has everything.
    pub fn taken(&mut self, chunk: Chunk, lineage: Option<Lineage>, version: ChunkVersion, now: Instant) {
        self.remove(chunk);
        self.last_taken.insert(bucket(chunk.key), now);
        if let Some(lineage) = lineage {
            self.put(chunk, lineage, self.era_now(now), now);
        } else if self.is_young(now) {
            let everything = Lineage { floor: Floor { version, of: None }, ..Lineage::default() };
            self.put(chunk, everything, self.era(chunk), now);
        }
    }

    /// What is known of a copy at `version`, for who is given it.
    pub fn of(&self, chunk: Chunk, version: ChunkVersion, now: Instant) -> Option<Lineage> {
        if self.is_unknown(chunk, now) {
            return Some(all_forgotten());
        }
        if !self.has_just_restarted(now) && self.kept.get(&chunk.key).is_none_or(|kept| kept.until <= now) {
            return None;
        }
        self.floor(chunk, version, now)
            .map(|floor| Lineage { floor, ..self.find(chunk, now).cloned().unwrap_or_default() })
    }

    fn put(&mut self, chunk: Chunk, lineage: Lineage, era: ChunkVersion, now: Instant) {
        self.remove(chunk);
        if self.is_blind(now) {
            return;
        }
        self.cost += cost_of(&lineage);
        self.kept.insert(chunk.key, Kept { lineage, era, until: now + REMEMBERED_FOR });
        self.keep_bounds(now);
    }

    fn remove(&mut self, chunk: Chunk) {
        if let Some(kept) = self.kept.remove(&chunk.key) {
            self.cost -= cost_of(&kept.lineage);
        }
    }
}

/// Chunks share these, so that what is kept by them is bounded. Fibonacci hashing (Knuth) of the file.
fn bucket(key: ChunkKey) -> u16 {
    (key.ino.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48).wrapping_add(key.index) as u16
}

fn all_forgotten() -> Lineage {
    Lineage { forgotten: Some(runs::ON_TOP), ..Lineage::default() }
}

fn cost_of(lineage: &Lineage) -> usize {
    OF_A_LINEAGE + lineage.written.len()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
