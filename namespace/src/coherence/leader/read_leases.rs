//! The table of read leases: the inodes and directory entries that each session may cache. It does no I/O: the caller
//! passes in mutations and the time.
//!
//! 1. No reply shows a change of an inode while a session may still use its cached copy
//!    (`mutation_waits_for_recalls`).
//! 2. A read that began before or during a change of the inode gets no lease (`read_before_a_change_gets_no_lease`).
//! 3. The leader waits for an unresponsive session until its leases expire, and then grants it none for a while
//!    (`unresponsive_holder_is_awaited_until_expiry`).
//! 4. A session releases an inode with the request that changes it, so the leader does not wait for that session
//!    (`mutation_releases_its_own_lease`). A late request releases no newer lease
//!    (`late_request_releases_no_newer_lease`).
//! 5. That session learns whether its change was the only one since the release. In doubt, it was not
//!    (`cached_entries_survive_only_own_changes`).
//! 6. A session can resume leases that have lapsed, once it has acknowledged every recall since
//!    (`lapsed_leases_are_resumed_after_their_recalls`). No reply waits for it meanwhile.
//!
//! Only the leader's memory holds the table. A new leader waits until its predecessor's leases have expired
//! ([`crate::server::term::await_old_leases`]).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;
use wire::id::{Ino, SessionId};
use wire::meta::{LEASE_AT_LEADER, LEASE_RESUMABLE};

/// Inodes map to buckets by their number. A change of one inode counts as a change of all in its bucket.
const BUCKETS: usize = 1 << 16;
/// After a recall, an inode is not leased for a pause between this and [`MAX_PAUSE`]. The pause grows with each recall
/// that closely follows another.
const MIN_PAUSE: Duration = Duration::from_millis(25);
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// A session that has missed a recall gets no leases for this long, because every mutation would wait for it again.
const UNRESPONSIVE_PAUSE: Duration = Duration::from_secs(10);
/// The most inodes that a session leases. At the limit it gets no more leases until all have expired.
const MAX_LEASES: usize = 16_384;
/// A session with this many leases gets none on inodes that it creates. The rest of the limit is for their directories.
const MAX_LEASES_FOR_CREATED: usize = MAX_LEASES / 2;

/// The recent changes and recalls of the inodes that share a bucket.
#[derive(Debug, Clone, Copy, Default)]
struct ChangeBucket {
    /// The number of the last change.
    changed: u64,
    /// The count of changes that are being written.
    writing: u32,
    /// The time of the last recall.
    recalled: Option<Instant>,
    /// How long after that recall no lease is granted.
    pause: Duration,
}

impl ChangeBucket {
    fn was_recalled_within(&self, time: Duration, now: Instant) -> bool {
        self.recalled.is_some_and(|at| now < at + time)
    }

    fn record_recall(&mut self, now: Instant) {
        // One change recalls the leases of several sessions at the same instant.
        if self.recalled != Some(now) {
            self.pause = if self.was_recalled_within(self.pause + MAX_PAUSE, now) {
                (self.pause * 4).min(MAX_PAUSE)
            } else {
                MIN_PAUSE
            };
            self.recalled = Some(now);
        }
    }

    fn is_paused(&self, now: Instant) -> bool {
        self.was_recalled_within(self.pause, now)
    }
}

/// The leases of one session.
#[derive(Debug)]
struct Holder {
    /// The counter in [`wire::meta::ReadLeaseGrant::generation`], or 0 without leases.
    generation: u64,
    /// When the leases lapse.
    until: Instant,
    /// The leased inodes, each with the client's count of invalidations in the newest request that leased it.
    inodes: HashMap<Ino, u64>,
    /// Whether the session has reached [`MAX_LEASES`].
    is_full: bool,
    /// Whether a change has had to wait for one of `recalls`.
    is_awaited: bool,
    /// The unacknowledged recalls: the inodes, by the number of the change that recalled them.
    recalls: BTreeMap<u64, Vec<Ino>>,
    /// Wakes the session's request that waits for recalls.
    recalled: Arc<Notify>,
}

impl Holder {
    fn has_unacknowledged(&self, now: Instant) -> bool {
        self.until > now && !self.recalls.is_empty()
    }

    /// Whether its leases have lapsed and cannot be resumed.
    fn is_expired(&self, now: Instant) -> bool {
        let is_resumable = self.generation != 0 && !self.is_full && !self.is_awaited;
        now >= self.until + if is_resumable { LEASE_RESUMABLE } else { Duration::ZERO }
    }
}

/// A session's mutations of an inode that it has released.
#[derive(Debug, Default)]
struct OwnChange {
    /// The count of its requests in progress.
    requests: u32,
    /// The count of batches that have written the inode since the release.
    writes: u32,
    /// Whether the session has changed the inode.
    is_applied: bool,
    /// Whether another change may have happened too: by another session, or by another request of this one.
    disturbed: bool,
}

/// The read leases of all sessions.
#[derive(Debug)]
pub struct ReadLeases {
    leader_nonce: u64,
    /// The number of the last change. It rises before and after each batch is written.
    changes: u64,
    buckets: Vec<ChangeBucket>,
    /// The last generation that was given to a session.
    generations: u64,
    holders: HashMap<SessionId, Holder>,
    /// The sessions that have missed a recall, each with the time until which it gets no leases.
    unresponsive: HashMap<SessionId, Instant>,
    /// No lease is granted until this time, because leadership is being transferred.
    paused_until: Option<Instant>,
    /// By this time the leases of all unacknowledged recalls have lapsed. It saves each reply a scan of the holders.
    recalls_expire: Option<Instant>,
    by_inode: HashMap<Ino, BTreeSet<SessionId>>,
    /// The inodes that sessions are changing. A session would not cache them meanwhile, so it gets no lease on them.
    own_changes: HashMap<Ino, BTreeMap<SessionId, OwnChange>>,
}

/// Removes a session from the holders of an inode.
fn remove_holder(by_inode: &mut HashMap<Ino, BTreeSet<SessionId>>, ino: Ino, session: SessionId) {
    if let Some(sessions) = by_inode.get_mut(&ino) {
        sessions.remove(&session);
        if sessions.is_empty() {
            by_inode.remove(&ino);
        }
    }
}

impl Default for ReadLeases {
    fn default() -> Self {
        Self {
            leader_nonce: 0,
            changes: 0,
            buckets: vec![ChangeBucket::default(); BUCKETS],
            generations: 0,
            holders: HashMap::new(),
            unresponsive: HashMap::new(),
            paused_until: None,
            recalls_expire: None,
            by_inode: HashMap::new(),
            own_changes: HashMap::new(),
        }
    }
}

impl ReadLeases {
    fn bucket(&mut self, ino: Ino) -> &mut ChangeBucket {
        &mut self.buckets[ino.0 as usize % BUCKETS]
    }

    /// Starts a leader term. All earlier leases have expired.
    pub fn begin_term(&mut self, leader_nonce: u64) {
        // The buckets stay, because they count the changes that are being written.
        self.leader_nonce = leader_nonce;
        self.holders.clear();
        self.by_inode.clear();
        self.unresponsive.clear();
        self.paused_until = None;
        self.own_changes.clear();
    }

    /// Grants no leases until then.
    pub fn pause(&mut self, until: Instant) {
        self.paused_until = Some(until);
    }

    /// Recalls the leases on inodes that a batch is about to write. No request can read the change yet.
    pub fn begin_change(&mut self, inodes: &BTreeSet<Ino>, now: Instant) {
        self.changes += 1;
        for &ino in inodes {
            self.bucket(ino).writing += 1;
            self.own_changes.get_mut(&ino).into_iter().flatten().for_each(|(_, own)| own.writes += 1);
            for session in self.by_inode.remove(&ino).unwrap_or_default() {
                let Some(holder) = self.holders.get_mut(&session) else { continue };
                holder.inodes.remove(&ino);
                holder.is_awaited |= holder.until > now;
                holder.recalls.entry(self.changes).or_default().push(ino);
                holder.recalled.notify_one();
                self.recalls_expire = self.recalls_expire.max(Some(holder.until));
                if now < holder.until + MAX_PAUSE {
                    self.bucket(ino).record_recall(now);
                }
            }
        }
    }

    /// Records that the batch is written.
    pub fn end_change(&mut self, inodes: &BTreeSet<Ino>) {
        self.changes += 1;
        let changes = self.changes;
        for &ino in inodes {
            let bucket = self.bucket(ino);
            bucket.writing = bucket.writing.saturating_sub(1);
            bucket.changed = changes;
        }
    }

    /// Whether a lease on the inode was recalled, or had just lapsed, at a change within the last second.
    pub fn was_just_recalled(&mut self, ino: Ino, now: Instant) -> bool {
        self.bucket(ino).was_recalled_within(MAX_PAUSE, now)
    }

    /// Whether an inode may have changed since [`ReadLeases::change_number`] returned `read`.
    pub fn may_have_changed(&mut self, ino: Ino, read: u64) -> bool {
        let bucket = self.bucket(ino);
        bucket.writing > 0 || bucket.changed > read
    }

    /// The number of the last change. Call this before reading an inode that is to be leased.
    pub fn change_number(&self) -> u64 {
        self.changes
    }

    /// Records which session has changed each inode. `None` is the namespace itself.
    pub fn record_authors(&mut self, inodes: &[(Ino, Option<SessionId>)]) {
        if self.own_changes.is_empty() {
            return;
        }
        for (ino, author) in inodes {
            for (session, own) in self.own_changes.get_mut(ino).into_iter().flatten() {
                match Some(*session) == *author {
                    true => own.is_applied = true,
                    false => own.disturbed = true,
                }
            }
        }
    }

    /// Whether a session gets leases on the inodes that it creates.
    pub fn can_lease_created(&self, session: SessionId) -> bool {
        self.holders.get(&session).is_none_or(|holder| holder.inodes.len() < MAX_LEASES_FOR_CREATED)
    }

    /// Whether an inode that was read after `read` is quiet enough for a lease.
    pub fn can_lease(&mut self, session: SessionId, ino: Ino, read: u64, now: Instant) -> bool {
        let own = self.own_changes.get(&ino).and_then(|own| own.get(&session));
        own.is_none_or(|own| own.requests == 0)
            && !self.may_have_changed(ino, read)
            && !self.bucket(ino).is_paused(now)
    }

    /// Grants leases on all `inodes` or on none. They were read after change `read`, for a request with this count of
    /// `invalidations`. Returns the [generation](wire::meta::ReadLeaseGrant::generation) of the leases.
    pub fn grant(
        &mut self,
        (session, invalidations): (SessionId, u64),
        inodes: &[Ino],
        read: u64,
        now: Instant,
    ) -> Option<(u64, u64)> {
        let can_lease_all = inodes.iter().all(|ino| self.can_lease(session, *ino, read, now));
        let must_wait =
            |holder: &Holder| !holder.is_expired(now) && (holder.is_full || !holder.recalls.is_empty());
        if !can_lease_all || self.holders.get(&session).is_some_and(must_wait) {
            return None;
        }
        let is_new_generation = self.holders.get(&session).is_none_or(|holder| holder.is_expired(now));
        if is_new_generation {
            self.drop_expired(now);
            self.generations += 1;
        }
        if self.unresponsive.get(&session).is_some_and(|until| *until > now)
            || self.paused_until.is_some_and(|until| until > now)
        {
            return None;
        }
        let (leader_nonce, generations) = (self.leader_nonce, self.generations);
        let holder = self.holder(session, now);
        if holder.inodes.len() + inodes.len() > MAX_LEASES {
            holder.is_full = true;
            return None;
        }
        if is_new_generation {
            holder.generation = generations;
        }
        let generation = (leader_nonce, holder.generation);
        holder.until = now + LEASE_AT_LEADER;
        for ino in inodes {
            let number = holder.inodes.entry(*ino).or_default();
            *number = invalidations.max(*number);
        }
        for ino in inodes {
            self.by_inode.entry(*ino).or_default().insert(session);
        }
        Some(generation)
    }

    /// Extends a session's leases, if it has some and no unacknowledged recall. Returns their generation.
    pub fn renew(&mut self, session: SessionId, now: Instant) -> Option<(u64, u64)> {
        let holder = self.holders.get(&session)?;
        let has_any = !holder.is_expired(now) && !holder.inodes.is_empty();
        if has_any { self.grant((session, 0), &[], self.changes, now) } else { None }
    }

    fn holder(&mut self, session: SessionId, now: Instant) -> &mut Holder {
        self.holders.entry(session).or_insert_with(|| Holder {
            generation: 0,
            until: now,
            inodes: HashMap::new(),
            is_full: false,
            is_awaited: false,
            recalls: BTreeMap::new(),
            recalled: Arc::default(),
        })
    }

    /// Drops the leases that have lapsed and cannot be resumed.
    fn drop_expired(&mut self, now: Instant) {
        let Self { holders, by_inode, unresponsive, .. } = self;
        unresponsive.retain(|_, until| *until > now);
        holders.retain(|session, holder| {
            if !holder.is_expired(now) {
                return true;
            }
            if holder.is_awaited {
                unresponsive.insert(*session, holder.until + UNRESPONSIVE_PAUSE);
            }
            holder.inodes.keys().for_each(|ino| remove_holder(by_inode, *ino, *session));
            // The holder stays while a request waits for its recalls, so that the same signal wakes that request.
            holder.inodes.clear();
            (holder.generation, holder.is_full, holder.is_awaited) = (0, false, false);
            holder.recalls.clear();
            Arc::strong_count(&holder.recalled) > 1
        });
    }

    /// Starts a session's mutation of `inodes`, and releases the leases that it had requested by `invalidations`.
    pub fn begin_mutation(
        &mut self,
        (session, invalidations): (SessionId, u64),
        inodes: &[Ino],
        now: Instant,
    ) {
        for ino in inodes {
            let mut had_lease = false;
            if let Some(holder) = self.holders.get_mut(&session)
                && holder.inodes.get(ino).is_some_and(|number| *number <= invalidations)
            {
                had_lease = !holder.is_expired(now);
                holder.inodes.remove(ino);
                remove_holder(&mut self.by_inode, *ino, session);
            }
            let sessions = self.own_changes.entry(*ino).or_default();
            let is_first = !sessions.contains_key(&session);
            let own = sessions.entry(session).or_default();
            own.requests += 1;
            own.disturbed |= !is_first || !had_lease;
        }
    }

    /// Records that the mutation is applied or rejected. The session can lease the inodes again.
    pub fn mutation_applied(&mut self, session: SessionId, inodes: &[Ino]) {
        for ino in inodes {
            let own = self.own_changes.get_mut(ino).and_then(|sessions| sessions.get_mut(&session));
            // A new leader term may have dropped the entry.
            own.into_iter().for_each(|own| own.requests = own.requests.saturating_sub(1));
        }
    }

    /// Whether the session's mutation is the only change of the inode since the session released it.
    pub fn has_only_own_change(&self, session: SessionId, ino: Ino) -> bool {
        let own = self.own_changes.get(&ino).and_then(|sessions| sessions.get(&session));
        own.is_some_and(|own| own.requests == 0 && own.writes == 1 && own.is_applied && !own.disturbed)
    }

    /// Forgets a mutation when its reply is complete.
    pub fn end_mutation(&mut self, session: SessionId, inodes: &[Ino]) {
        for ino in inodes {
            let Some(sessions) = self.own_changes.get_mut(ino) else { continue };
            sessions.retain(|other, own| *other != session || own.requests > 0);
            if sessions.is_empty() {
                self.own_changes.remove(ino);
            }
        }
    }

    /// Acknowledges the recalls up to `number` of the leader with this nonce. Returns whether any was pending.
    pub fn acknowledge(&mut self, session: SessionId, leader_nonce: u64, number: u64) -> bool {
        let Some(holder) = self.holders.get_mut(&session).filter(|_| leader_nonce == self.leader_nonce)
        else {
            return false;
        };
        let left = holder.recalls.split_off(&number.saturating_add(1));
        holder.is_awaited &= !left.is_empty();
        !std::mem::replace(&mut holder.recalls, left).is_empty()
    }

    /// A session's pending recalls: the leader nonce, their highest number, their inodes, and the signal for more.
    pub fn pending_recalls(&mut self, session: SessionId, now: Instant) -> (u64, u64, Vec<Ino>, Arc<Notify>) {
        let leader_nonce = self.leader_nonce;
        let holder = self.holder(session, now);
        let number = holder.recalls.last_key_value().map_or(0, |(number, _)| *number);
        let inodes = holder.recalls.values().flatten().copied().collect();
        (leader_nonce, number, inodes, holder.recalled.clone())
    }

    /// The number of the last change that a reply about these inodes may show. An empty list stands for all inodes.
    pub fn last_change(&mut self, about: &[Ino]) -> u64 {
        let all = self.changes;
        let of = |bucket: &ChangeBucket| if bucket.writing > 0 { all } else { bucket.changed };
        about.iter().map(|ino| of(self.bucket(*ino))).max().unwrap_or(all)
    }

    /// The next time at which a lease lapses whose recall, up to change `number`, is unacknowledged. `None` if there is
    /// no such lease.
    pub fn recall_deadline(&self, number: u64, now: Instant) -> Option<Instant> {
        if self.recalls_expire.is_none_or(|until| until <= now) {
            return None;
        }
        let blocking = self.holders.values().filter(|holder| holder.has_unacknowledged(now));
        let blocking = blocking
            .filter(|holder| holder.recalls.first_key_value().is_some_and(|(first, _)| *first <= number));
        blocking.map(|holder| holder.until).min()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const A: SessionId = SessionId(1);
    const B: SessionId = SessionId(2);
    const DIR: Ino = Ino(7);

    fn change(leases: &mut ReadLeases, ino: Ino, now: Instant) -> u64 {
        leases.begin_change(&BTreeSet::from([ino]), now);
        leases.end_change(&BTreeSet::from([ino]));
        leases.change_number()
    }

    fn leased(to: &[SessionId], now: Instant) -> ReadLeases {
        let mut leases = ReadLeases::default();
        leases.begin_term(5);
        for session in to {
            let read = leases.change_number();
            assert!(leases.grant((*session, 1), &[DIR], read, now).is_some());
        }
        leases
    }

    /// Invariant 1.
    #[test]
    fn mutation_waits_for_recalls() {
        let now = Instant::now();
        let mut leases = leased(&[A, B], now);
        let other = change(&mut leases, Ino(8), now);
        assert_eq!(leases.recall_deadline(other, now), None, "that inode was not leased");
        let changed = change(&mut leases, DIR, now);
        assert_eq!(leases.recall_deadline(other, now), None, "earlier changes do not wait");
        assert!(leases.recall_deadline(changed, now).is_some());
        assert_eq!(
            leases.last_change(&[Ino(8)]),
            other,
            "a reply about another inode does not show the change"
        );
        assert_eq!((leases.last_change(&[Ino(8), DIR]), leases.last_change(&[])), (changed, changed));
        for session in [A, B] {
            assert!(leases.recall_deadline(changed, now).is_some(), "{session} has not acknowledged");
            let (leader_nonce, number, dirs, _) = leases.pending_recalls(session, now);
            assert_eq!((leader_nonce, &dirs[..]), (5, &[DIR][..]));
            assert!(!leases.acknowledge(session, 4, number), "the acknowledgement is for another leader");
            assert!(
                leases.acknowledge(session, leader_nonce, number)
                    && !leases.acknowledge(session, leader_nonce, number)
            );
        }
        assert_eq!(leases.recall_deadline(changed, now), None);
        let read = leases.change_number();
        assert_eq!(leases.grant((A, 1), &[DIR], read, now), None, "the inode was just recalled");
        assert!(leases.grant((A, 1), &[DIR], read, now + MAX_PAUSE).is_some());
    }

    #[test]
    fn lease_pause_grows_with_contention() {
        let mut now = Instant::now();
        let mut leases = leased(&[A], now);
        for pause in [MIN_PAUSE, MIN_PAUSE * 4, MIN_PAUSE * 16, MAX_PAUSE, MAX_PAUSE] {
            let read = change(&mut leases, DIR, now);
            let (leader_nonce, number, ..) = leases.pending_recalls(A, now);
            leases.acknowledge(A, leader_nonce, number);
            now += pause;
            assert_eq!(leases.grant((A, 1), &[DIR], read, now - Duration::from_millis(1)), None);
            assert!(leases.grant((A, 1), &[DIR], read, now).is_some());
        }
    }

    /// Invariant 2.
    #[test]
    fn read_before_a_change_gets_no_lease() {
        let now = Instant::now();
        let mut leases = leased(&[], now);
        let dirs = BTreeSet::from([DIR]);
        let before = leases.change_number();
        leases.begin_change(&dirs, now);
        let meanwhile = leases.change_number();
        for read in [before, meanwhile] {
            assert_eq!(leases.grant((A, 1), &[DIR], read, now), None);
        }
        leases.end_change(&dirs);
        for read in [before, meanwhile] {
            assert_eq!(leases.grant((A, 1), &[DIR], read, now), None);
        }
        let after = leases.change_number();
        assert!(leases.grant((A, 1), &[DIR], after, now).is_some());
    }

    /// The database shows a change a moment before the table learns that it is written.
    #[test]
    fn change_in_progress_invalidates_every_read() {
        let (mut leases, inodes) = (ReadLeases::default(), BTreeSet::from([DIR]));
        leases.begin_change(&inodes, Instant::now());
        let read = leases.change_number();
        assert!(leases.may_have_changed(DIR, read) && !leases.may_have_changed(Ino(8), read));
        leases.end_change(&inodes);
        assert!(leases.may_have_changed(DIR, read) && !leases.may_have_changed(DIR, leases.change_number()));
    }

    /// Invariant 3.
    #[test]
    fn unresponsive_holder_is_awaited_until_expiry() {
        let now = Instant::now();
        let mut leases = leased(&[A], now);
        let changed = change(&mut leases, DIR, now);
        let until = leases.recall_deadline(changed, now).unwrap();
        assert_eq!(until, now + LEASE_AT_LEADER);
        let read = leases.change_number();
        let late = until - Duration::from_millis(1);
        assert_eq!(leases.grant((A, 1), &[Ino(9)], read, late), None, "that would extend the recalled lease");
        assert!(leases.recall_deadline(changed, late).is_some());
        assert_eq!(leases.recall_deadline(changed, until), None);
        assert_eq!(leases.grant((A, 1), &[Ino(9)], read, until), None, "the session has missed a recall");
        assert!(leases.pending_recalls(A, until).2.is_empty(), "expired leases need no recall");
        assert!(leases.grant((A, 1), &[Ino(9)], read, until + UNRESPONSIVE_PAUSE).is_some());
    }

    #[test]
    fn no_lease_is_granted_during_leadership_transfer() {
        let now = Instant::now();
        let mut leases = leased(&[A], now);
        let read = leases.change_number();
        leases.pause(now + MAX_PAUSE);
        assert_eq!(leases.grant((A, 1), &[DIR], read, now), None);
        assert!(leases.grant((A, 1), &[DIR], read, now + MAX_PAUSE).is_some());
    }

    /// Invariant 4.
    #[test]
    fn mutation_releases_its_own_lease() {
        let now = Instant::now();
        let mut leases = leased(&[A, B], now);
        leases.begin_mutation((A, 2), &[DIR], now);
        let read = leases.change_number();
        assert_eq!(leases.grant((A, 2), &[DIR], read, now), None, "the session would not cache the inode");
        let changed = change(&mut leases, DIR, now);
        leases.mutation_applied(A, &[DIR]);
        assert!(leases.pending_recalls(A, now).2.is_empty(), "a released lease needs no recall");
        let (leader_nonce, number, dirs, _) = leases.pending_recalls(B, now);
        assert_eq!(dirs, [DIR]);
        leases.acknowledge(B, leader_nonce, number);
        assert_eq!(leases.recall_deadline(changed, now), None);
    }

    /// Invariant 4.
    #[test]
    fn late_request_releases_no_newer_lease() {
        let now = Instant::now();
        let mut leases = leased(&[], now);
        let read = leases.change_number();
        assert!(leases.grant((A, 7), &[DIR], read, now).is_some());
        // An earlier request that is answered later does not make the lease older.
        assert!(leases.grant((A, 5), &[DIR], read, now).is_some());
        leases.begin_mutation((A, 6), &[DIR], now);
        let changed = change(&mut leases, DIR, now);
        assert!(leases.recall_deadline(changed, now).is_some(), "the session still uses the newer lease");
        assert_eq!(leases.pending_recalls(A, now).2, [DIR]);
    }

    /// Invariant 5.
    #[test]
    fn cached_entries_survive_only_own_changes() {
        let now = Instant::now();
        // Applies one batch with commands of these sessions.
        let batch = |leases: &mut ReadLeases, authors: &[Option<SessionId>]| {
            change(leases, DIR, now);
            leases.record_authors(&authors.iter().map(|authors| (DIR, *authors)).collect::<Vec<_>>());
        };
        // Whether A's change counts as the only one, if these batches are applied during its request.
        let is_only_change = |holders: &[SessionId], batches: &[&[Option<SessionId>]]| {
            let mut leases = leased(holders, now);
            leases.begin_mutation((A, 2), &[DIR], now);
            batches.iter().for_each(|authors| batch(&mut leases, authors));
            assert!(!leases.has_only_own_change(A, DIR), "the request is still in progress");
            leases.mutation_applied(A, &[DIR]);
            let is_only_change = leases.has_only_own_change(A, DIR);
            leases.end_mutation(A, &[DIR]);
            assert!(leases.own_changes.is_empty());
            is_only_change
        };
        assert!(is_only_change(&[A], &[&[Some(A)]]));
        assert!(!is_only_change(&[], &[&[Some(A)]]), "A had no lease");
        assert!(!is_only_change(&[A], &[&[Some(A), Some(B)]]), "B changed it in the same batch");
        assert!(!is_only_change(&[A], &[&[Some(A), None]]), "the namespace changed it too");
        assert!(!is_only_change(&[A], &[&[Some(B)], &[Some(A)]]), "B changed it first");
        assert!(!is_only_change(&[A], &[&[]]), "the change was not A's");
        // A later change counts as soon as its write begins.
        let mut leases = leased(&[A], now);
        leases.begin_mutation((A, 2), &[DIR], now);
        batch(&mut leases, &[Some(A)]);
        leases.mutation_applied(A, &[DIR]);
        assert!(leases.has_only_own_change(A, DIR));
        leases.begin_change(&BTreeSet::from([DIR]), now);
        assert!(!leases.has_only_own_change(A, DIR));
        // The order of two requests of the same session is unknown.
        let mut leases = leased(&[A], now);
        leases.begin_mutation((A, 2), &[DIR], now);
        leases.begin_mutation((A, 2), &[DIR], now);
        batch(&mut leases, &[Some(A)]);
        for _ in 0..2 {
            leases.mutation_applied(A, &[DIR]);
            assert!(!leases.has_only_own_change(A, DIR));
        }
    }

    /// Old leases must not keep a session from leasing the inodes that it uses now.
    #[test]
    fn session_at_the_lease_limit_starts_over() {
        let now = Instant::now();
        let mut leases = leased(&[], now);
        let read = leases.change_number();
        let all: Vec<Ino> = (0..MAX_LEASES as u64).map(Ino).collect();
        let first = leases.grant((A, 1), &all, read, now);
        assert!(first.is_some() && !leases.can_lease_created(A));
        let later = now + LEASE_AT_LEADER / 2;
        assert_eq!(leases.grant((A, 1), &[Ino(1 << 20)], read, later), None);
        assert_eq!((leases.grant((A, 1), &[Ino(1)], read, later), leases.renew(A, later)), (None, None));
        let again = leases.grant((A, 1), &[Ino(1 << 20)], read, now + LEASE_AT_LEADER);
        assert!(again.is_some() && again != first && leases.can_lease_created(A));
    }

    /// Invariant 6.
    #[test]
    fn lapsed_leases_are_resumed_after_their_recalls() {
        let now = Instant::now();
        let mut leases = leased(&[], now);
        let first = leases.grant((A, 1), &[DIR, Ino(8)], leases.change_number(), now);
        let lapsed = now + LEASE_AT_LEADER + MAX_PAUSE;
        let changed = change(&mut leases, DIR, lapsed);
        assert_eq!(leases.recall_deadline(changed, lapsed), None, "no reply waits for a lapsed lease");
        assert_eq!(leases.renew(A, lapsed), None);
        assert_eq!(
            leases.grant((A, 1), &[Ino(9)], changed, lapsed),
            None,
            "that would resume the others too"
        );
        let (leader_nonce, number, inodes, _) = leases.pending_recalls(A, lapsed);
        assert_eq!(inodes, [DIR]);
        leases.acknowledge(A, leader_nonce, number);
        assert!(first.is_some() && leases.renew(A, lapsed) == first);
        let changed = change(&mut leases, Ino(8), lapsed);
        assert_eq!(leases.recall_deadline(changed, lapsed), Some(lapsed + LEASE_AT_LEADER));
    }

    /// The client cannot rely on its own clock to notice the expiry, because that clock may have stopped.
    #[test]
    fn leases_after_expiry_get_a_new_generation() {
        let now = Instant::now();
        let mut leases = leased(&[], now);
        let read = leases.change_number();
        let first = leases.grant((A, 1), &[DIR], read, now);
        assert_eq!(leases.grant((A, 1), &[Ino(8)], read, now + LEASE_AT_LEADER / 2), first);
        assert_eq!(leases.renew(A, now + LEASE_AT_LEADER), first, "a renewal keeps the generation");
        let over = now + LEASE_AT_LEADER * 2 + LEASE_RESUMABLE;
        assert_eq!(leases.renew(A, over), None, "the leases have expired");
        let other = leases.grant((A, 1), &[Ino(9)], read, over);
        assert!(other.is_some() && other != first);
        leases.begin_term(6);
        assert_ne!(leases.grant((A, 1), &[Ino(9)], read, now), other);
    }
}
