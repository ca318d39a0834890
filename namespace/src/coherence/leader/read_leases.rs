//! Who knows which inodes, and names in them, without asking. Pure: it is told what is written, and what the time is.
//!
//! 1. While a session may use what it was told of an inode, nobody is told of a later change there
//!    (`nobody_hears_of_a_change_that_somebody_does_not_know`).
//! 2. What was read while it was changed, or before, is no ground for a lease (`what_was_read_earlier_gives_no_lease`).
//! 3. A session that does not answer is waited for until its leases are over, and gets none for some time
//!    (`who_does_not_answer_is_waited_for_until_its_leases_are_over`).
//! 4. Who changes an inode itself has given it back before it asks, and is not waited for (`who_changes_it_has_given_it_back`); a request
//!    that comes late gives back nothing newer (`a_late_request_gives_back_nothing_newer`).
//! 5. It is told whether anything else has changed there since; where that is not certain, it has (`names_outlast_only_changes_of_ones_own`).
//! 6. A session can resume leases that have lapsed, once it has acknowledged every recall since
//!    (`lapsed_leases_are_resumed_after_their_recalls`). Nobody waits for it meanwhile.
//!
//! In memory only, and of the leader: when the next one leads, all that this one gave are over ([`crate::server::term::outlast`]).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;
use wire::id::{Ino, SessionId};
use wire::meta::{LEASE_COUNTED, LEASE_RESUMABLE};

/// Inodes share places by their number: those that do seem to change together.
const PLACES: usize = 1 << 16;
/// A recalled inode is leased to nobody for a time between these two. It grows with each recall that closely follows another.
const SETTLING: Duration = Duration::from_millis(25);
const BUSY: Duration = Duration::from_secs(1);
/// Who did not say that it had forgotten something gets no leases for this long: everybody would wait for it again.
const SILENT: Duration = Duration::from_secs(10);
/// Most inodes that a session knows. Then it gets no more leases until those are over, and begins anew.
const MOST: usize = 16_384;
/// With so many it is told of no new ones, so that there is room for the directories that they are in.
const MOST_MADE: usize = MOST / 2;

/// When inodes changed last.
#[derive(Debug, Clone, Copy, Default)]
struct Place {
    /// Number of the last change.
    changed: u64,
    /// Changes that are being written.
    writing: u32,
    recalled: Option<Instant>,
    /// How long there is no lease after that.
    pause: Duration,
}

impl Place {
    fn was_recalled_within(&self, time: Duration, now: Instant) -> bool {
        self.recalled.is_some_and(|at| now < at + time)
    }

    fn note_recall(&mut self, now: Instant) {
        // One change recalls the leases of several sessions at the same instant.
        if self.recalled != Some(now) {
            self.pause = if self.was_recalled_within(self.pause + BUSY, now) {
                (self.pause * 4).min(BUSY)
            } else {
                SETTLING
            };
            self.recalled = Some(now);
        }
    }

    fn is_paused(&self, now: Instant) -> bool {
        self.was_recalled_within(self.pause, now)
    }
}

#[derive(Debug)]
struct Holder {
    /// See [`wire::meta::Leased::row`].
    row: u64,
    /// When its leases are over.
    until: Instant,
    /// With the number of the question that each was an answer to.
    inodes: HashMap<Ino, u64>,
    is_full: bool,
    /// A change has had to wait for one of `recalls`.
    is_awaited: bool,
    /// What it may still use, by the change that is to be told.
    recalls: BTreeMap<u64, Vec<Ino>>,
    recalled: Arc<Notify>,
}

impl Holder {
    fn owes(&self, now: Instant) -> bool {
        self.until > now && !self.recalls.is_empty()
    }

    /// Whether its leases have lapsed and cannot be resumed.
    fn is_over(&self, now: Instant) -> bool {
        let is_resumable = self.row != 0 && !self.is_full && !self.is_awaited;
        now >= self.until + if is_resumable { LEASE_RESUMABLE } else { Duration::ZERO }
    }
}

/// What a session does to an inode itself.
#[derive(Debug, Default)]
struct Own {
    /// How many requests are under way.
    requests: u32,
    /// How often something was written there since it was given back.
    writes: u32,
    /// It has changed it.
    done: bool,
    /// Others have, too, or may have, or several requests of its own do.
    disturbed: bool,
}

/// See the module's head.
#[derive(Debug)]
pub struct Leases {
    reign: u64,
    changes: u64,
    places: Vec<Place>,
    rows: u64,
    holders: HashMap<SessionId, Holder>,
    /// Sessions that get no leases, until then.
    silent: HashMap<SessionId, Instant>,
    /// Nobody gets any until then: another member is to lead.
    paused_until: Option<Instant>,
    /// Nobody owes anything from then on: every answer asks for that.
    owed_until: Option<Instant>,
    by_inode: HashMap<Ino, BTreeSet<SessionId>>,
    /// Inodes that sessions are changing: they would not keep what they are told of them.
    own_changes: HashMap<Ino, BTreeMap<SessionId, Own>>,
}

/// A session does not know an inode any more.
fn no_more(by_inode: &mut HashMap<Ino, BTreeSet<SessionId>>, ino: Ino, session: SessionId) {
    if let Some(sessions) = by_inode.get_mut(&ino) {
        sessions.remove(&session);
        if sessions.is_empty() {
            by_inode.remove(&ino);
        }
    }
}

impl Default for Leases {
    fn default() -> Self {
        Self {
            reign: 0,
            changes: 0,
            places: vec![Place::default(); PLACES],
            rows: 0,
            holders: HashMap::new(),
            silent: HashMap::new(),
            paused_until: None,
            owed_until: None,
            by_inode: HashMap::new(),
            own_changes: HashMap::new(),
        }
    }
}

impl Leases {
    fn place(&mut self, ino: Ino) -> &mut Place {
        &mut self.places[ino.0 as usize % PLACES]
    }

    /// This member leads from now on, by this name, and all leases of before are over.
    pub fn begin(&mut self, reign: u64) {
        // What is being written stays.
        self.reign = reign;
        self.holders.clear();
        self.by_inode.clear();
        self.silent.clear();
        self.paused_until = None;
        self.own_changes.clear();
    }

    /// Gives none until then.
    pub fn pause(&mut self, until: Instant) {
        self.paused_until = Some(until);
    }

    /// These inodes are about to be changed: nobody has read that yet.
    pub fn changing(&mut self, inodes: &BTreeSet<Ino>, now: Instant) {
        self.changes += 1;
        for &ino in inodes {
            self.place(ino).writing += 1;
            self.own_changes.get_mut(&ino).into_iter().flatten().for_each(|(_, own)| own.writes += 1);
            for session in self.by_inode.remove(&ino).unwrap_or_default() {
                let Some(holder) = self.holders.get_mut(&session) else { continue };
                holder.inodes.remove(&ino);
                holder.is_awaited |= holder.until > now;
                holder.recalls.entry(self.changes).or_default().push(ino);
                holder.recalled.notify_one();
                self.owed_until = self.owed_until.max(Some(holder.until));
                if now < holder.until + BUSY {
                    self.place(ino).note_recall(now);
                }
            }
        }
    }

    /// They are changed.
    pub fn changed(&mut self, inodes: &BTreeSet<Ino>) {
        self.changes += 1;
        let changes = self.changes;
        for &ino in inodes {
            let place = self.place(ino);
            place.writing = place.writing.saturating_sub(1);
            place.changed = changes;
        }
    }

    /// Whether a lease on the inode was recalled, or had just lapsed, at a change within the last second.
    pub fn was_just_recalled(&mut self, ino: Ino, now: Instant) -> bool {
        self.place(ino).was_recalled_within(BUSY, now)
    }

    /// Whether an inode may have changed since [`Leases::now`] returned `read`.
    pub fn may_have_changed(&mut self, ino: Ino, read: u64) -> bool {
        let place = self.place(ino);
        place.writing > 0 || place.changed > read
    }

    /// Number of the last change: to be asked for before something is read that a lease is to be given on.
    pub fn now(&self) -> u64 {
        self.changes
    }

    /// Sessions have changed these.
    pub fn touched(&mut self, inodes: &[(Ino, Option<SessionId>)]) {
        if self.own_changes.is_empty() {
            return;
        }
        for (ino, who) in inodes {
            for (session, own) in self.own_changes.get_mut(ino).into_iter().flatten() {
                match Some(*session) == *who {
                    true => own.done = true,
                    false => own.disturbed = true,
                }
            }
        }
    }

    /// Whether a session is to be told of inodes that it makes.
    pub fn has_room(&self, session: SessionId) -> bool {
        self.holders.get(&session).is_none_or(|holder| holder.inodes.len() < MOST_MADE)
    }

    /// Whether an inode that was read after `read` is quiet enough for a lease.
    pub fn can_lease(&mut self, session: SessionId, ino: Ino, read: u64, now: Instant) -> bool {
        let own = self.own_changes.get(&ino).and_then(|own| own.get(&session));
        own.is_none_or(|own| own.requests == 0)
            && !self.may_have_changed(ino, read)
            && !self.place(ino).is_paused(now)
    }

    /// Gives a session leases on inodes that were read after `read`, for a question of this number, if there can be one on each:
    /// which [row](wire::meta::Leased::row) they are of.
    pub fn give(
        &mut self,
        (session, asked): (SessionId, u64),
        inodes: &[Ino],
        read: u64,
        now: Instant,
    ) -> Option<(u64, u64)> {
        let may = inodes.iter().all(|ino| self.can_lease(session, *ino, read, now));
        let must_wait =
            |holder: &Holder| !holder.is_over(now) && (holder.is_full || !holder.recalls.is_empty());
        if !may || self.holders.get(&session).is_some_and(must_wait) {
            return None;
        }
        let begins = self.holders.get(&session).is_none_or(|holder| holder.is_over(now));
        if begins {
            self.forget_those_over(now);
            self.rows += 1;
        }
        if self.silent.get(&session).is_some_and(|until| *until > now)
            || self.paused_until.is_some_and(|until| until > now)
        {
            return None;
        }
        let (reign, rows) = (self.reign, self.rows);
        let holder = self.holder(session, now);
        if holder.inodes.len() + inodes.len() > MOST {
            holder.is_full = true;
            return None;
        }
        if begins {
            holder.row = rows;
        }
        let row = (reign, holder.row);
        holder.until = now + LEASE_COUNTED;
        for ino in inodes {
            let number = holder.inodes.entry(*ino).or_default();
            *number = asked.max(*number);
        }
        for ino in inodes {
            self.by_inode.entry(*ino).or_default().insert(session);
        }
        Some(row)
    }

    /// Lengthens the leases of a session that has some and is to forget nothing: which row they are of.
    pub fn renew(&mut self, session: SessionId, now: Instant) -> Option<(u64, u64)> {
        let holder = self.holders.get(&session)?;
        let has_any = !holder.is_over(now) && !holder.inodes.is_empty();
        if has_any { self.give((session, 0), &[], self.changes, now) } else { None }
    }

    fn holder(&mut self, session: SessionId, now: Instant) -> &mut Holder {
        self.holders.entry(session).or_insert_with(|| Holder {
            row: 0,
            until: now,
            inodes: HashMap::new(),
            is_full: false,
            is_awaited: false,
            recalls: BTreeMap::new(),
            recalled: Arc::default(),
        })
    }

    /// Sessions that use nothing any more.
    fn forget_those_over(&mut self, now: Instant) {
        let Self { holders, by_inode, silent, .. } = self;
        silent.retain(|_, until| *until > now);
        holders.retain(|session, holder| {
            if !holder.is_over(now) {
                return true;
            }
            if holder.is_awaited {
                silent.insert(*session, holder.until + SILENT);
            }
            holder.inodes.keys().for_each(|ino| no_more(by_inode, *ino, *session));
            // Somebody may be asking for what is recalled: it is told by the same bell.
            holder.inodes.clear();
            (holder.row, holder.is_full, holder.is_awaited) = (0, false, false);
            holder.recalls.clear();
            Arc::strong_count(&holder.recalled) > 1
        });
    }

    /// A session asks for a change of these, and uses no answer to a question that it had asked by then.
    pub fn give_back(&mut self, (session, asked): (SessionId, u64), inodes: &[Ino], now: Instant) {
        for ino in inodes {
            let mut had = false;
            if let Some(holder) = self.holders.get_mut(&session)
                && holder.inodes.get(ino).is_some_and(|number| *number <= asked)
            {
                had = !holder.is_over(now);
                holder.inodes.remove(ino);
                no_more(&mut self.by_inode, *ino, session);
            }
            let sessions = self.own_changes.entry(*ino).or_default();
            let is_first = !sessions.contains_key(&session);
            let own = sessions.entry(session).or_default();
            own.requests += 1;
            own.disturbed |= !is_first || !had;
        }
    }

    /// The change is made, or refused: from now on it keeps what it is told.
    pub fn answered(&mut self, session: SessionId, inodes: &[Ino]) {
        for ino in inodes {
            let own = self.own_changes.get_mut(ino).and_then(|sessions| sessions.get_mut(&session));
            // Who leads may have changed meanwhile, and nothing be known of it.
            own.into_iter().for_each(|own| own.requests = own.requests.saturating_sub(1));
        }
    }

    /// Whether nothing but the change of this session was made there until now, since it gave that back.
    pub fn is_undisturbed(&self, session: SessionId, ino: Ino) -> bool {
        let own = self.own_changes.get(&ino).and_then(|sessions| sessions.get(&session));
        own.is_some_and(|own| own.requests == 0 && own.writes == 1 && own.done && !own.disturbed)
    }

    /// The session was told what came of its change.
    pub fn told(&mut self, session: SessionId, inodes: &[Ino]) {
        for ino in inodes {
            let Some(sessions) = self.own_changes.get_mut(ino) else { continue };
            sessions.retain(|other, own| *other != session || own.requests > 0);
            if sessions.is_empty() {
                self.own_changes.remove(ino);
            }
        }
    }

    /// A session has forgotten what was recalled up to a number by who led then. Whether somebody may have waited for that.
    pub fn forgotten(&mut self, session: SessionId, reign: u64, number: u64) -> bool {
        let Some(holder) = self.holders.get_mut(&session).filter(|_| reign == self.reign) else {
            return false;
        };
        let left = holder.recalls.split_off(&number.saturating_add(1));
        holder.is_awaited &= !left.is_empty();
        !std::mem::replace(&mut holder.recalls, left).is_empty()
    }

    /// What a session is to forget: who says so, up to which number, and which inodes; and what tells of more.
    pub fn recalled(&mut self, session: SessionId, now: Instant) -> (u64, u64, Vec<Ino>, Arc<Notify>) {
        let reign = self.reign;
        let holder = self.holder(session, now);
        let number = holder.recalls.last_key_value().map_or(0, |(number, _)| *number);
        let inodes = holder.recalls.values().flatten().copied().collect();
        (reign, number, inodes, holder.recalled.clone())
    }

    /// Number of the last change that an answer about these inodes may show, or one about any if none are given.
    pub fn shown(&mut self, about: &[Ino]) -> u64 {
        let all = self.changes;
        let of = |place: &Place| if place.writing > 0 { all } else { place.changed };
        about.iter().map(|ino| of(self.place(*ino))).max().unwrap_or(all)
    }

    /// When to look again whether everybody has forgotten what was before a change up to this number; nothing if so.
    pub fn known_until(&self, number: u64, now: Instant) -> Option<Instant> {
        if self.owed_until.is_none_or(|until| until <= now) {
            return None;
        }
        let owe = self.holders.values().filter(|holder| holder.owes(now));
        let owe =
            owe.filter(|holder| holder.recalls.first_key_value().is_some_and(|(first, _)| *first <= number));
        owe.map(|holder| holder.until).min()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const A: SessionId = SessionId(1);
    const B: SessionId = SessionId(2);
    const DIR: Ino = Ino(7);

    fn change(leases: &mut Leases, ino: Ino, now: Instant) -> u64 {
        leases.changing(&BTreeSet::from([ino]), now);
        leases.changed(&BTreeSet::from([ino]));
        leases.now()
    }

    fn leased(to: &[SessionId], now: Instant) -> Leases {
        let mut leases = Leases::default();
        leases.begin(5);
        for session in to {
            let read = leases.now();
            assert!(leases.give((*session, 1), &[DIR], read, now).is_some());
        }
        leases
    }

    /// Invariant 1.
    #[test]
    fn nobody_hears_of_a_change_that_somebody_does_not_know() {
        let now = Instant::now();
        let mut leases = leased(&[A, B], now);
        let other = change(&mut leases, Ino(8), now);
        assert_eq!(leases.known_until(other, now), None, "nobody knew that one");
        let changed = change(&mut leases, DIR, now);
        assert_eq!(leases.known_until(other, now), None, "of earlier changes everybody may hear");
        assert!(leases.known_until(changed, now).is_some());
        assert_eq!(leases.shown(&[Ino(8)]), other, "an answer about that shows nothing of it");
        assert_eq!((leases.shown(&[Ino(8), DIR]), leases.shown(&[])), (changed, changed));
        for session in [A, B] {
            assert!(leases.known_until(changed, now).is_some(), "{session} has it");
            let (reign, number, dirs, _) = leases.recalled(session, now);
            assert_eq!((reign, &dirs[..]), (5, &[DIR][..]));
            assert!(!leases.forgotten(session, 4, number), "that was said to somebody else");
            assert!(leases.forgotten(session, reign, number) && !leases.forgotten(session, reign, number));
        }
        assert_eq!(leases.known_until(changed, now), None);
        let read = leases.now();
        assert_eq!(leases.give((A, 1), &[DIR], read, now), None, "others are at work there");
        assert!(leases.give((A, 1), &[DIR], read, now + BUSY).is_some());
    }

    #[test]
    fn a_contended_inode_is_not_leased_for_longer() {
        let mut now = Instant::now();
        let mut leases = leased(&[A], now);
        for pause in [SETTLING, SETTLING * 4, SETTLING * 16, BUSY, BUSY] {
            let read = change(&mut leases, DIR, now);
            let (reign, number, ..) = leases.recalled(A, now);
            leases.forgotten(A, reign, number);
            now += pause;
            assert_eq!(leases.give((A, 1), &[DIR], read, now - Duration::from_millis(1)), None);
            assert!(leases.give((A, 1), &[DIR], read, now).is_some());
        }
    }

    /// Invariant 2.
    #[test]
    fn what_was_read_earlier_gives_no_lease() {
        let now = Instant::now();
        let mut leases = leased(&[], now);
        let dirs = BTreeSet::from([DIR]);
        let before = leases.now();
        leases.changing(&dirs, now);
        let meanwhile = leases.now();
        for read in [before, meanwhile] {
            assert_eq!(leases.give((A, 1), &[DIR], read, now), None);
        }
        leases.changed(&dirs);
        for read in [before, meanwhile] {
            assert_eq!(leases.give((A, 1), &[DIR], read, now), None);
        }
        let after = leases.now();
        assert!(leases.give((A, 1), &[DIR], after, now).is_some());
    }

    /// The database shows a change a moment before the table hears that it is written.
    #[test]
    fn a_change_that_is_being_written_may_follow_any_read() {
        let (mut leases, inodes) = (Leases::default(), BTreeSet::from([DIR]));
        leases.changing(&inodes, Instant::now());
        let read = leases.now();
        assert!(leases.may_have_changed(DIR, read) && !leases.may_have_changed(Ino(8), read));
        leases.changed(&inodes);
        assert!(leases.may_have_changed(DIR, read) && !leases.may_have_changed(DIR, leases.now()));
    }

    /// Invariant 3.
    #[test]
    fn who_does_not_answer_is_waited_for_until_its_leases_are_over() {
        let now = Instant::now();
        let mut leases = leased(&[A], now);
        let changed = change(&mut leases, DIR, now);
        let until = leases.known_until(changed, now).unwrap();
        assert_eq!(until, now + LEASE_COUNTED);
        let read = leases.now();
        let late = until - Duration::from_millis(1);
        assert_eq!(leases.give((A, 1), &[Ino(9)], read, late), None, "it would go on using the other one");
        assert!(leases.known_until(changed, late).is_some());
        assert_eq!(leases.known_until(changed, until), None);
        assert_eq!(leases.give((A, 1), &[Ino(9)], read, until), None, "everybody would wait for it again");
        assert!(leases.recalled(A, until).2.is_empty(), "it has forgotten all by itself");
        assert!(leases.give((A, 1), &[Ino(9)], read, until + SILENT).is_some());
    }

    /// Whoever hands over to another member gives none before.
    #[test]
    fn none_are_given_before_another_one_leads() {
        let now = Instant::now();
        let mut leases = leased(&[A], now);
        let read = leases.now();
        leases.pause(now + BUSY);
        assert_eq!(leases.give((A, 1), &[DIR], read, now), None);
        assert!(leases.give((A, 1), &[DIR], read, now + BUSY).is_some());
    }

    /// Invariant 4.
    #[test]
    fn who_changes_it_has_given_it_back() {
        let now = Instant::now();
        let mut leases = leased(&[A, B], now);
        leases.give_back((A, 2), &[DIR], now);
        let read = leases.now();
        assert_eq!(leases.give((A, 2), &[DIR], read, now), None, "it would not keep that");
        let changed = change(&mut leases, DIR, now);
        leases.answered(A, &[DIR]);
        assert!(leases.recalled(A, now).2.is_empty(), "it knows");
        let (reign, number, dirs, _) = leases.recalled(B, now);
        assert_eq!(dirs, [DIR]);
        leases.forgotten(B, reign, number);
        assert_eq!(leases.known_until(changed, now), None);
    }

    /// Invariant 4, the rest of it.
    #[test]
    fn a_late_request_gives_back_nothing_newer() {
        let now = Instant::now();
        let mut leases = leased(&[], now);
        let read = leases.now();
        assert!(leases.give((A, 7), &[DIR], read, now).is_some());
        // Nor does an earlier question that is answered later make it older.
        assert!(leases.give((A, 5), &[DIR], read, now).is_some());
        leases.give_back((A, 6), &[DIR], now);
        let changed = change(&mut leases, DIR, now);
        assert!(leases.known_until(changed, now).is_some(), "it uses what it was told since");
        assert_eq!(leases.recalled(A, now).2, [DIR]);
    }

    /// Invariant 5.
    #[test]
    fn names_outlast_only_changes_of_ones_own() {
        let now = Instant::now();
        // One batch, with commands of these.
        let batch = |leases: &mut Leases, who: &[Option<SessionId>]| {
            change(leases, DIR, now);
            leases.touched(&who.iter().map(|who| (DIR, *who)).collect::<Vec<_>>());
        };
        // Whether A is told that it was alone, if this is done while it changes the directory.
        let told = |knew: &[SessionId], batches: &[&[Option<SessionId>]]| {
            let mut leases = leased(knew, now);
            leases.give_back((A, 2), &[DIR], now);
            batches.iter().for_each(|who| batch(&mut leases, who));
            assert!(!leases.is_undisturbed(A, DIR), "it is not answered yet");
            leases.answered(A, &[DIR]);
            let told = leases.is_undisturbed(A, DIR);
            leases.told(A, &[DIR]);
            assert!(leases.own_changes.is_empty());
            told
        };
        assert!(told(&[A], &[&[Some(A)]]));
        assert!(!told(&[], &[&[Some(A)]]), "it did not know before whether it was");
        assert!(!told(&[A], &[&[Some(A), Some(B)]]), "in one batch");
        assert!(!told(&[A], &[&[Some(A), None]]), "the namespace itself");
        assert!(!told(&[A], &[&[Some(B)], &[Some(A)]]), "before");
        assert!(!told(&[A], &[&[]]), "somebody, and not A");
        // What is written a moment later is not told yet.
        let mut leases = leased(&[A], now);
        leases.give_back((A, 2), &[DIR], now);
        batch(&mut leases, &[Some(A)]);
        leases.answered(A, &[DIR]);
        assert!(leases.is_undisturbed(A, DIR));
        leases.changing(&BTreeSet::from([DIR]), now);
        assert!(!leases.is_undisturbed(A, DIR));
        // Two of its own, of which nobody says which came first.
        let mut leases = leased(&[A], now);
        leases.give_back((A, 2), &[DIR], now);
        leases.give_back((A, 2), &[DIR], now);
        batch(&mut leases, &[Some(A)]);
        for _ in 0..2 {
            leases.answered(A, &[DIR]);
            assert!(!leases.is_undisturbed(A, DIR));
        }
    }

    /// What was looked at once does not keep out what is looked at now.
    #[test]
    fn who_knows_too_much_begins_anew() {
        let now = Instant::now();
        let mut leases = leased(&[], now);
        let read = leases.now();
        let all: Vec<Ino> = (0..MOST as u64).map(Ino).collect();
        let first = leases.give((A, 1), &all, read, now);
        assert!(first.is_some() && !leases.has_room(A));
        let later = now + LEASE_COUNTED / 2;
        assert_eq!(leases.give((A, 1), &[Ino(1 << 20)], read, later), None);
        assert_eq!((leases.give((A, 1), &[Ino(1)], read, later), leases.renew(A, later)), (None, None));
        let again = leases.give((A, 1), &[Ino(1 << 20)], read, now + LEASE_COUNTED);
        assert!(again.is_some() && again != first && leases.has_room(A));
    }

    /// Invariant 6.
    #[test]
    fn lapsed_leases_are_resumed_after_their_recalls() {
        let now = Instant::now();
        let mut leases = leased(&[], now);
        let first = leases.give((A, 1), &[DIR, Ino(8)], leases.now(), now);
        let lapsed = now + LEASE_COUNTED + BUSY;
        let changed = change(&mut leases, DIR, lapsed);
        assert_eq!(leases.known_until(changed, lapsed), None, "nobody waits for a lapsed lease");
        assert_eq!(leases.renew(A, lapsed), None);
        assert_eq!(leases.give((A, 1), &[Ino(9)], changed, lapsed), None, "that would resume the others too");
        let (reign, number, inodes, _) = leases.recalled(A, lapsed);
        assert_eq!(inodes, [DIR]);
        leases.forgotten(A, reign, number);
        assert!(first.is_some() && leases.renew(A, lapsed) == first);
        let changed = change(&mut leases, Ino(8), lapsed);
        assert_eq!(leases.known_until(changed, lapsed), Some(lapsed + LEASE_COUNTED));
    }

    /// Whoever had none for a while is told so: its clock may have stood still.
    #[test]
    fn leases_that_begin_anew_are_told_apart() {
        let now = Instant::now();
        let mut leases = leased(&[], now);
        let read = leases.now();
        let first = leases.give((A, 1), &[DIR], read, now);
        assert_eq!(leases.give((A, 1), &[Ino(8)], read, now + LEASE_COUNTED / 2), first);
        assert_eq!(leases.renew(A, now + LEASE_COUNTED), first, "they go on");
        let over = now + LEASE_COUNTED * 2 + LEASE_RESUMABLE;
        assert_eq!(leases.renew(A, over), None, "there are none any more");
        let other = leases.give((A, 1), &[Ino(9)], read, over);
        assert!(other.is_some() && other != first);
        leases.begin(6);
        assert_ne!(leases.give((A, 1), &[Ino(9)], read, now), other);
    }
}
