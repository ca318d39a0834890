//! The table of read leases: the inodes and directory entries that each session may cache. It does no I/O: the caller
//! passes in mutations and the time.
//!
//! 1. No reply shows a change, or a later change that depends on it, while a session may still use its cached copy
//!    (`mutation_waits_for_recalls`, `waits_pass_through_a_third_inode`,
//!    `random_histories_show_nothing_old_after_something_new`). No other reply waits
//!    (`unrelated_change_waits_for_no_recall`).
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
//! 7. A session learns every entry that other clients change until its lease would have lapsed. Only its own replies
//!    about the directory wait for that (`changed_entries_are_recalled_until_the_lease_would_lapse`).
//! 8. The table is bounded. It evicts the oldest leases, and no reply waits for that (`oldest_leases_are_evicted`,
//!    `full_table_evicts_from_the_largest_holder`).
//! 9. A recalled inode is not leased for a while (`lease_pause_grows_with_contention`), except to a session that reads
//!    it much more often than others change it (`frequent_reader_leases_a_contended_inode`).
//!
//! Only the leader's memory holds the table. A new leader waits until its predecessor's leases have expired
//! ([`crate::server::term::await_old_leases`]).

mod changes;
mod followed;
mod holder;
mod own_changes;
mod readers;
#[cfg(test)]
mod tests;
mod unresponsive;
mod waits;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use tokio::sync::Notify;
use tokio::time::Instant;
use wire::id::{Ino, SessionId};
use wire::meta::{ChangedEntries, MAX_READ_LEASES};
use wire::timing::LEASE_AT_LEADER;

use crate::store::Batch;
use changes::{MAX_PAUSE, RecentChanges};
use followed::Followed;
pub use holder::Recalls;
use holder::{Holder, INODES_PER_REPLY, Recall};
use own_changes::OwnChanges;
use readers::Readers;
use unresponsive::Unresponsive;
pub use waits::Wait;
use waits::Waits;

/// The most leases of all sessions together. A lease takes at most 150 bytes.
const MAX_TOTAL_LEASES: usize = 4 * MAX_READ_LEASES;
/// A session with this many leases gets none on inodes that it creates. A program that creates so many seldom reads
/// them again.
const MAX_LEASES_FOR_CREATED: usize = MAX_READ_LEASES / 2;
/// The expired leases that one request frees. A million at once would stall the state machine.
const FREED_AT_ONCE: usize = 1024;

/// The lease of one session on one inode.
#[derive(Debug, Clone, Copy)]
struct Lease {
    /// The client's count of invalidations in the newest request that leased the inode.
    invalidations: u64,
    /// Its key in [`Holder::by_age`].
    serial: u64,
}

/// The most leases.
#[derive(Debug, Clone, Copy)]
struct Limits {
    per_session: usize,
    total: usize,
    /// How many further leases an eviction takes, so that it is rare.
    slack: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { per_session: MAX_READ_LEASES, total: MAX_TOTAL_LEASES, slack: INODES_PER_REPLY / 2 }
    }
}

/// The read leases of all sessions.
#[derive(Debug, Default)]
pub struct ReadLeases {
    leader_nonce: u64,
    limits: Limits,
    changes: RecentChanges,
    /// The last number that a generation, a lease or a recall has got.
    serial: u64,
    holders: HashMap<SessionId, Holder>,
    /// It is a tree because a hash table of this size stalls when it grows. It also has expired leases.
    leases: BTreeMap<(Ino, SessionId), Lease>,
    /// The expired leases that are still in `leases`, by serial number.
    expired: Vec<(SessionId, BTreeMap<u64, Ino>)>,
    followed: Followed,
    waits: Waits,
    own_changes: OwnChanges,
    readers: Readers,
    unresponsive: Unresponsive,
    /// No lease is granted until this time, because leadership is being transferred.
    paused_until: Option<Instant>,
}

fn is_pending(holders: &HashMap<SessionId, Holder>, wait: &Wait, now: Instant) -> bool {
    now < wait.until && holders.get(&wait.session).is_some_and(|holder| holder.acknowledged < wait.number)
}

/// Terms and changes.
impl ReadLeases {
    /// Starts a leader term. All earlier leases have expired.
    pub fn begin_term(&mut self, leader_nonce: u64) {
        // The changes stay, because they count the batches that are being written.
        let changes = std::mem::take(&mut self.changes);
        *self = Self { leader_nonce, changes, serial: self.serial, limits: self.limits, ..Self::default() };
    }

    /// Grants no leases until then.
    pub fn pause(&mut self, until: Instant) {
        self.paused_until = Some(until);
    }

    /// Recalls the leases on inodes that a batch is about to write. No request can read the change yet.
    pub fn begin_change(&mut self, batch: &Batch<'_>, now: Instant) {
        self.waits.prune(now, |wait| is_pending(&self.holders, wait, now));
        for &ino in &batch.inodes {
            self.changes.begin(ino);
            self.own_changes.record_write(ino, batch.authors(ino));
            self.readers.record_write(ino, batch.authors(ino));
            let (holders, mut followers) = (self.holders_of(ino), self.followed.sessions(ino, now));
            followers.retain(|session| {
                let is_own = self.own_changes.is_changing(*session, ino)
                    && batch.authors(ino).all(|author| author == Some(*session));
                !is_own && !holders.contains(session)
            });
            if holders.is_empty() && followers.is_empty() {
                continue;
            }
            let entries = batch.entries(ino).map(Arc::new);
            self.recall(ino, &holders, entries.as_ref(), now);
            for session in followers.into_iter().filter(|_| entries.is_some()) {
                let number = self.send(session, ino, entries.clone(), None);
                self.followed.record_recall((ino, session), number);
            }
        }
        for command in batch.commands {
            self.waits.spread(command, |wait| is_pending(&self.holders, wait, now));
        }
    }

    /// Records that the batch is written.
    pub fn end_change(&mut self, inodes: &BTreeSet<Ino>) {
        inodes.iter().for_each(|ino| self.changes.end(*ino));
    }

    /// Recalls the leases of other sessions on a directory that has just been delegated to this one.
    pub fn recall_for_delegation(&mut self, dir: Ino, session: SessionId, now: Instant) {
        self.changes.begin(dir);
        self.recall_from_others(dir, session, now);
        self.changes.end(dir);
    }

    /// Recalls the leases of other sessions on an inode. The caller must prevent new ones.
    pub fn recall_from_others(&mut self, ino: Ino, session: SessionId, now: Instant) {
        let mut others = self.holders_of(ino);
        others.retain(|other| *other != session);
        self.recall(ino, &others, None, now);
    }

    /// Whether a lease on the inode was recalled, or had just lapsed, at a change within the last second.
    pub fn was_just_recalled(&self, ino: Ino, now: Instant) -> bool {
        self.changes.was_just_recalled(ino, now)
    }

    /// Whether an inode may have changed since [`ReadLeases::change_number`] returned `read`.
    pub fn may_have_changed(&self, ino: Ino, read: u64) -> bool {
        self.changes.may_have_changed(ino, read)
    }

    /// The number of the last change. Call this before reading an inode that is to be leased.
    pub fn change_number(&self) -> u64 {
        self.changes.number()
    }
}

/// Grants.
impl ReadLeases {
    /// Whether a session gets leases on the inodes that it creates.
    pub fn can_lease_created(&self, session: SessionId) -> bool {
        self.holders.get(&session).is_none_or(|holder| holder.by_age.len() < MAX_LEASES_FOR_CREATED)
    }

    /// Whether an inode that was read after `read` is quiet enough for a lease.
    pub fn can_lease(&self, session: SessionId, ino: Ino, read: u64, now: Instant) -> bool {
        !self.own_changes.is_changing(session, ino)
            && !self.may_have_changed(ino, read)
            && (!self.changes.is_paused(ino, now) || self.readers.is_frequent(ino, session))
    }

    /// Counts a request of a session for these inodes, before their grant.
    pub fn record_read(&mut self, session: SessionId, inodes: &[Ino], now: Instant) {
        for &ino in inodes.iter().filter(|ino| self.changes.is_paused(**ino, now)) {
            self.readers.record_read(ino, session);
        }
    }

    /// Grants leases on all `inodes` or on none. They were read after change `read`, for a request with this count of
    /// `invalidations`. Returns the [generation](wire::meta::ReadLeaseGrant::generation) of the leases.
    pub fn grant(
        &mut self,
        requester: (SessionId, u64),
        inodes: &[Ino],
        read: u64,
        now: Instant,
    ) -> Option<(u64, u64)> {
        let can_lease_all = inodes.iter().all(|ino| self.can_lease(requester.0, *ino, read, now));
        if can_lease_all { self.extend(requester, inodes, now) } else { None }
    }

    /// Adds leases, and extends all of the session's.
    fn extend(
        &mut self,
        (session, invalidations): (SessionId, u64),
        inodes: &[Ino],
        now: Instant,
    ) -> Option<(u64, u64)> {
        self.free_expired(FREED_AT_ONCE + inodes.len());
        match self.holders.get(&session).filter(|holder| !holder.is_expired(now)) {
            Some(holder) if !holder.may_extend() => return None,
            Some(_) => {}
            None => self.drop_expired(now),
        }
        if self.unresponsive.is_paused(session, now) || self.paused_until.is_some_and(|until| until > now) {
            return None;
        }
        let Self { holders, leases, serial, .. } = self;
        let holder = holders.entry(session).or_insert_with(|| Holder::new(*serial, now, Arc::default()));
        if holder.generation == 0 {
            *serial += 1;
            holder.generation = *serial;
        }
        holder.until = now + LEASE_AT_LEADER;
        for &ino in inodes {
            *serial += 1;
            let lease = leases.entry((ino, session)).or_insert(Lease { invalidations, serial: 0 });
            holder.by_age.remove(&lease.serial);
            holder.by_age.insert(*serial, ino);
            *lease = Lease { invalidations: invalidations.max(lease.invalidations), serial: *serial };
        }
        let generation = (self.leader_nonce, holder.generation);
        self.keep_limits(session);
        Some(generation)
    }

    /// Extends a session's leases, if it has some and has acknowledged their recalls. Returns their generation.
    pub fn renew(&mut self, session: SessionId, now: Instant) -> Option<(u64, u64)> {
        let holder = self.holders.get(&session)?;
        let has_any = !holder.is_expired(now) && !holder.by_age.is_empty();
        if has_any { self.extend((session, 0), &[], now) } else { None }
    }

    /// The lease of a session on an inode, unless it is of an earlier generation.
    fn lease(&self, ino: Ino, session: SessionId) -> Option<Lease> {
        let lease = *self.leases.get(&(ino, session))?;
        (lease.serial >= self.holders.get(&session)?.first_serial).then_some(lease)
    }

    fn holders_of(&self, ino: Ino) -> Vec<SessionId> {
        let leases = self.leases.range((ino, SessionId(0))..=(ino, SessionId(u64::MAX)));
        leases
            .map(|((_, session), _)| *session)
            .filter(|session| self.lease(ino, *session).is_some())
            .collect()
    }

    /// Removes a lease. Returns it with the time at which it would have lapsed.
    fn remove_lease(&mut self, ino: Ino, session: SessionId) -> Option<(Lease, Instant)> {
        let (lease, holder) = (self.leases.remove(&(ino, session))?, self.holders.get_mut(&session)?);
        holder.by_age.remove(&lease.serial);
        Some((lease, holder.until))
    }

    /// Removes a lease, and follows the inode for the rest of its time.
    fn end_lease(&mut self, ino: Ino, session: SessionId, now: Instant) {
        if let Some((lease, until)) = self.remove_lease(ino, session) {
            self.followed.begin((ino, session), lease.invalidations, until, now);
        }
    }

    /// Invariant 8.
    fn keep_limits(&mut self, session: SessionId) {
        let count = self.holders.get(&session).map_or(0, |holder| holder.by_age.len());
        self.evict(session, count.saturating_sub(self.limits.per_session));
        if self.leases.len() > self.limits.total {
            let counts = self.holders.iter().map(|(session, holder)| (holder.by_age.len(), *session));
            let total: usize = counts.clone().map(|(count, _)| count).sum();
            if let Some((_, largest)) = counts.max() {
                self.evict(largest, total.saturating_sub(self.limits.total));
            }
        }
    }

    fn evict(&mut self, session: SessionId, excess: usize) {
        if excess == 0 {
            return;
        }
        for _ in 0..excess + self.limits.slack {
            let oldest = self.holders.get_mut(&session).and_then(|holder| holder.by_age.pop_first());
            let Some((serial, ino)) = oldest else { return };
            self.send(session, ino, None, Some(serial));
        }
    }

    /// Drops the leases that have lapsed and cannot be resumed.
    fn drop_expired(&mut self, now: Instant) {
        let Self { holders, expired, unresponsive, serial, .. } = self;
        holders.retain(|session, holder| {
            if !holder.is_expired(now) {
                return true;
            }
            if holder.is_awaited() {
                unresponsive.record_miss(*session, holder.until);
            }
            let mut leases = std::mem::take(&mut holder.by_age);
            leases.extend(holder.recalls.iter().filter_map(|recall| Some((recall.evicts?, recall.ino))));
            if !leases.is_empty() {
                expired.push((*session, leases));
            }
            // The holder stays while a request waits for its recalls, so that the same signal wakes that request.
            *holder = Holder::new(*serial, now, holder.recalled.clone());
            Arc::strong_count(&holder.recalled) > 1
        });
    }

    fn free_expired(&mut self, count: usize) {
        for _ in 0..count {
            let Some((session, leases)) = self.expired.last_mut() else { return };
            let Some((serial, ino)) = leases.pop_first() else {
                self.expired.pop();
                continue;
            };
            if self.leases.get(&(ino, *session)).is_some_and(|lease| lease.serial == serial) {
                self.leases.remove(&(ino, *session));
            }
        }
    }
}

/// Releases.
impl ReadLeases {
    /// Starts a session's mutation of `inodes`, and releases the leases that it had requested by `invalidations`.
    pub fn begin_mutation(
        &mut self,
        (session, invalidations): (SessionId, u64),
        inodes: &[Ino],
        now: Instant,
    ) {
        let is_live = self.holders.get(&session).is_some_and(|holder| !holder.is_expired(now));
        for &ino in inodes {
            let has_lease =
                self.lease(ino, session).is_some_and(|lease| lease.invalidations <= invalidations);
            if has_lease {
                self.end_lease(ino, session, now);
            }
            self.own_changes.begin(session, ino, has_lease && is_live);
        }
    }

    /// Records that the mutation is applied or rejected. The session can lease the inodes again.
    pub fn mutation_applied(&mut self, session: SessionId, inodes: &[Ino]) {
        inodes.iter().for_each(|ino| self.own_changes.applied(session, *ino));
    }

    /// Whether the session's mutation is the only change of the inode since the session released it.
    pub fn has_only_own_change(&self, session: SessionId, ino: Ino) -> bool {
        self.own_changes.is_only_change(session, ino)
    }

    /// Forgets a mutation when its reply is complete.
    pub fn end_mutation(&mut self, session: SessionId, inodes: &[Ino]) {
        inodes.iter().for_each(|ino| self.own_changes.end(session, *ino));
    }

    /// Removes the leases that a session has [dropped](wire::meta::ReadLeaseRequest::dropped).
    pub fn drop_leases(&mut self, session: SessionId, dropped: &[(Ino, u64)]) {
        for &(ino, invalidations) in dropped {
            if self.lease(ino, session).is_some_and(|lease| lease.invalidations <= invalidations) {
                self.remove_lease(ino, session);
            }
            self.followed.end((ino, session), invalidations);
        }
    }
}

/// Recalls.
impl ReadLeases {
    /// Queues a recall, and returns its number.
    fn send(
        &mut self,
        session: SessionId,
        ino: Ino,
        entries: Option<Arc<ChangedEntries>>,
        evicts: Option<u64>,
    ) -> u64 {
        self.serial += 1;
        if let Some(holder) = self.holders.get_mut(&session) {
            holder.send(Recall { number: self.serial, ino, entries, evicts });
        }
        self.serial
    }

    /// Ends the leases of these sessions on an inode that changes.
    fn recall(
        &mut self,
        ino: Ino,
        sessions: &[SessionId],
        entries: Option<&Arc<ChangedEntries>>,
        now: Instant,
    ) {
        let mut waits = Vec::new();
        for &session in sessions {
            let Some(until) = self.holders.get(&session).map(|holder| holder.until) else { continue };
            self.end_lease(ino, session, now);
            // The kernel caches nothing under a lapsed lease, and its recall may wait in memory for a minute.
            let named = |entries: &Arc<ChangedEntries>| {
                if until > now { entries.clone() } else { Arc::new(ChangedEntries::All) }
            };
            let number = self.send(session, ino, entries.map(named), None);
            let Some(holder) = self.holders.get_mut(&session) else { continue };
            holder.last_ended = number;
            if until > now {
                holder.last_awaited = number;
                waits.push(Wait { session, number, until });
            }
            if now < until + MAX_PAUSE {
                self.changes.record_recall(ino, now);
            }
        }
        if !waits.is_empty() {
            self.waits.add(ino, waits, |wait| is_pending(&self.holders, wait, now));
        }
    }

    /// A session's pending recalls, with the leader nonce and the signal for more.
    pub fn pending_recalls(&mut self, session: SessionId, now: Instant) -> (u64, Recalls, Arc<Notify>) {
        self.free_expired(FREED_AT_ONCE);
        let holder =
            self.holders.entry(session).or_insert_with(|| Holder::new(self.serial, now, Arc::default()));
        (self.leader_nonce, holder.pending(), holder.recalled.clone())
    }

    /// Acknowledges the recalls up to `number` of the leader with this nonce. Returns whether any was pending.
    pub fn acknowledge(&mut self, session: SessionId, leader_nonce: u64, number: u64, now: Instant) -> bool {
        let Some(holder) = self.holders.get_mut(&session).filter(|_| leader_nonce == self.leader_nonce)
        else {
            return false;
        };
        let count = holder.recalls.partition_point(|recall| recall.number <= number);
        let mut evicted = Vec::new();
        for recall in holder.recalls.drain(..count) {
            holder.acknowledged = recall.number;
            evicted.extend(recall.evicts.map(|serial| (recall.ino, serial)));
        }
        for (ino, serial) in evicted {
            // The session may have leased the inode again.
            if self.lease(ino, session).is_some_and(|lease| lease.serial == serial) {
                self.end_lease(ino, session, now);
            }
        }
        count > 0
    }

    /// The waits of a reply that shows these inodes to a session.
    pub fn waits_for(&self, session: Option<SessionId>, inodes: &[Ino], now: Instant) -> Vec<Wait> {
        let is_pending = |wait: &Wait| is_pending(&self.holders, wait, now);
        let mut waits = if self.waits.are_over(now) { Vec::new() } else { self.waits.of(inodes, is_pending) };
        let has_recalls =
            |session: &SessionId| self.holders.get(session).is_some_and(|holder| !holder.recalls.is_empty());
        if let Some(session) = session.filter(has_recalls) {
            waits
                .extend(inodes.iter().filter_map(|ino| self.followed.wait(*ino, session)).filter(is_pending));
        }
        waits
    }

    /// The waits of a reply that may show any change.
    pub fn all_waits(&self, now: Instant) -> Vec<Wait> {
        if self.waits.are_over(now) {
            return Vec::new();
        }
        self.holders.keys().filter_map(|session| self.wait_of(*session, now)).collect()
    }

    /// The wait for the recalls that keep a session with valid leases from getting more.
    pub fn wait_of(&self, session: SessionId, now: Instant) -> Option<Wait> {
        let holder = self.holders.get(&session).filter(|holder| holder.is_awaited() && holder.until > now)?;
        Some(Wait { session, number: holder.last_awaited, until: holder.until })
    }

    /// The next time at which one of these waits ends without an acknowledgement. `None` if all are over.
    pub fn deadline(&self, waits: &[Wait], now: Instant) -> Option<Instant> {
        waits.iter().filter(|wait| is_pending(&self.holders, wait, now)).map(|wait| wait.until).min()
    }
}
