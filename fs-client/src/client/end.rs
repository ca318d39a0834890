//! The end of a file that several machines append to (`O_APPEND`): one of them has it at a time (`docs/internals/caching.md`).
//!
//! ```text
//!                TakeEnd                  another machine wants it
//!   not ours ──────────────> ours ──────────────────────────────────> told, and given up (GiveEnd)
//!       ^                      │ the session is lost, and others may have it
//!       └──── what was appended is adrift <────┘ ── TakeEnd ──> it lies behind what others have appended
//! ```
//!
//! 1. What is appended lies on nobody else's bytes, and behind what was appended here before (`two_machines_append_in_turns`).
//! 2. The end is not given up before the namespace knows of all that was appended (the same).
//! 3. What is appended is acknowledged in the order in which it was sent: nobody is told of a length that bricks do not have yet
//!    (`nobody_sees_a_length_before_the_bytes`).
//! 4. What was appended in a session that is over, and not told, is appended once and no more
//!    (`what_was_appended_before_a_session_ended_is_there_once`). If the session left the file as long as a call without an answer said, it
//!    is not appended again, whatever has become of the bytes (`what_was_told_and_changed_since_is_not_appended_again`). But others may have made
//!    the file so long: unless the bytes are there its writers are told (`a_size_does_not_vouch_for_a_report`).
//! 5. What bricks have lost of it is sent as what it was, also in the next session (`what_is_sent_again_stays_beneath_in_the_next_session`).
//!
//! The only mount of a cluster has the end of every file, and needs none of this.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout_at};
use wire::id::{Ino, SessionId};
use wire::meta::{Access, Attr, FsReply, FsRequest, Timestamp};
use wire::status::FsError;

use super::Shared;
use super::gather::PIECE_BYTES;
use super::held::Content;
use super::inode::{OpenInode, State};
use super::table::User;
use crate::error::Error;
use crate::locked;
use crate::stuck::waiting_for;

/// Whoever has got the end keeps it for so long at least: what is appended meanwhile costs no call.
const TURN: Duration = Duration::from_millis(10);
/// The kernel hands some `write`s on in parts, one after the other is answered. After one that may not be the last the next comes within this time.
const REST: Duration = Duration::from_millis(250);
/// Nobody is kept waiting for longer by who appends long parts all the time.
const LONGEST: Duration = Duration::from_secs(5);
/// Pause before the namespace is told once more.
const AGAIN: Duration = Duration::from_millis(500);

/// The end is ours.
#[derive(Debug, Clone, Copy)]
struct Own {
    /// With which it is lost.
    session: SessionId,
    since: Instant,
    /// The rest of a `write` may come until then.
    rest_until: Option<Instant>,
    /// Another machine wants it: nothing more is appended before that has had it.
    wanted: bool,
}

/// What was appended and is not known to the namespace.
#[derive(Debug, Clone, Copy)]
struct Appended {
    /// All that was written from here on belongs to it.
    from: u64,
    /// The one in which it may be sent.
    session: SessionId,
    /// That is over: others may have appended there since.
    is_adrift: bool,
}

/// Something of that on its way to the bricks.
#[derive(Debug, Clone, Copy)]
struct Sent {
    /// Grows with each.
    number: u64,
    /// Where it ends.
    end: u64,
    /// The namespace was told that the file reaches beyond it.
    is_known: bool,
}

/// How the namespace is told how far a file reaches; in the order of how much of what bricks have it hears of by that.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Telling {
    /// By all that a small file has.
    Content,
    /// By a report of all that was acknowledged up to this stamp, while the file was known to have this `ctime`.
    Report { upto: u64, knew: Timestamp },
}

/// What came back from the bricks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Landed {
    /// Nothing that was appended, or it is given up.
    Other,
    /// Its place is lost with the session.
    Appended,
    /// Nobody else appends there, since the namespace knows that the file reaches so far.
    Placed,
}

/// What is known here of the end of a file.
#[derive(Debug, Default)]
pub(crate) struct End {
    own: Option<Own>,
    /// How often the namespace was told that it is not ours: what it had granted before is none.
    denied: u64,
    appended: Option<Appended>,
    /// What of that is on its way to the bricks, by where it begins.
    under_way: BTreeMap<u64, Sent>,
    sent: u64,
    /// The namespace was told that the file reaches so far, time and again, and has not answered: it knows of any of these, or of none.
    doubtful: Vec<(u64, Telling)>,
    /// A task looks for places for what is adrift.
    is_sought: bool,
}

/// What becomes of an end that another machine wants.
enum Wanted {
    /// It is not here.
    Nothing,
    /// Somebody is giving it up.
    Given,
    /// It is kept until then.
    Kept(Instant),
    /// It is to be given up now, which was got then: nothing more is appended.
    Now(Instant),
}

impl End {
    /// Whether something can be appended now.
    pub(crate) fn is_ours(&self, session: SessionId) -> bool {
        self.own.is_some_and(|own| own.session == session && !own.wanted)
    }

    /// Something is appended, and the end is ours. `goes_on`: the rest of it may come next.
    pub(crate) fn append(&mut self, offset: u64, goes_on: bool, session: SessionId, now: Instant) {
        self.appended.get_or_insert(Appended { from: offset, session, is_adrift: false });
        if let Some(own) = &mut self.own {
            own.rest_until = goes_on.then(|| now + REST);
        }
    }

    /// Where what was appended begins that the namespace does not know of.
    pub(crate) fn appended_from(&self) -> Option<u64> {
        self.appended.map(|appended| appended.from)
    }

    /// Whether what was appended has no places any more.
    pub(crate) fn is_adrift(&self) -> bool {
        self.appended.is_some_and(|appended| appended.is_adrift)
    }

    /// The session is over, or the namespace may think that the file is closed here.
    pub(crate) fn lose(&mut self) {
        self.own = None;
        if let Some(appended) = &mut self.appended {
            appended.is_adrift = true;
        }
    }

    /// The file is closed here, or gone, or what was written to it is given up.
    pub(crate) fn forget(&mut self) {
        (self.own, self.appended) = (None, None);
        self.doubtful.clear();
        self.under_way.values_mut().for_each(|sent| sent.is_known = false);
    }

    /// A change is sent; in which session it has to arrive, if it is of what was appended.
    pub(crate) fn sends(&mut self, offset: u64, len: u64) -> Option<SessionId> {
        let appended = self.appended.filter(|appended| offset + len > appended.from)?;
        self.sent += 1;
        self.under_way.insert(offset, Sent { number: self.sent, end: offset + len, is_known: false });
        Some(appended.session)
    }

    /// Whether nothing is under way that lies before it and was sent before it.
    fn is_next(&self, offset: u64) -> bool {
        let own = self.under_way.get(&offset).map(|own| own.number);
        !self.under_way.range(..offset).any(|(_, sent)| Some(sent.number) < own)
    }

    /// A change came back.
    pub(crate) fn landed(&mut self, offset: u64) -> Landed {
        match self.under_way.remove(&offset) {
            Some(sent) if sent.is_known => Landed::Placed,
            Some(_) if self.appended.is_some() => Landed::Appended,
            _ => Landed::Other,
        }
    }

    /// The namespace is about to be told that the file reaches so far.
    pub(crate) fn tells(&mut self, end: u64, how: Telling) {
        if self.appended.is_some_and(|appended| end > appended.from) {
            self.doubtful.push((end, how));
        }
    }

    /// It has certainly not taken what it was told last.
    pub(crate) fn not_told(&mut self, end: u64) {
        self.doubtful.pop_if(|(last, _)| *last == end);
    }

    /// What seems to be taken and not answered, by the size at which the session left the file: while the end was ours nobody else appended.
    /// Of several that say the same it is the least.
    fn taken(&self, left_at: Option<u64>) -> Option<Telling> {
        self.doubtful.iter().filter(|(end, _)| Some(*end) == left_at).map(|(_, how)| *how).min()
    }

    /// What the namespace may know of that was appended, of a file of this size: one part for each time that it was told.
    fn doubtful_parts(&self, size: u64) -> Vec<Range<u64>> {
        let Some(mut from) = self.appended_from() else { return Vec::new() };
        let mut parts = Vec::new();
        let ends: BTreeSet<u64> = self.doubtful.iter().map(|(end, _)| *end).collect();
        for end in ends.into_iter().filter(|end| *end <= size) {
            if from < end {
                parts.push(from..end);
                from = end;
            }
        }
        parts
    }

    /// It has answered: it knows that the file reaches so far, or as far as it did (0). `pending`: the end of all that was written.
    pub(crate) fn told(&mut self, end: u64, pending: Option<u64>) {
        self.doubtful.clear();
        for sent in self.under_way.values_mut() {
            sent.is_known |= sent.end <= end;
        }
        if let Some(appended) = &mut self.appended {
            appended.from = appended.from.max(end);
        }
        self.appended.take_if(|appended| appended.from >= pending.unwrap_or(0));
    }

    /// It is not ours: nothing lies there any more that was appended and not told.
    fn deny(&mut self) -> Wanted {
        self.denied += 1;
        self.lose();
        Wanted::Nothing
    }

    /// Another machine wants it, since `asked`.
    fn want(&mut self, session: SessionId, asked: Instant) -> Wanted {
        let Some(own) = &mut self.own else { return self.deny() };
        if own.session != session {
            return self.deny();
        }
        if own.wanted {
            return Wanted::Given;
        }
        let rest = own.rest_until.unwrap_or(own.since).min(asked + LONGEST);
        let until = rest.max(own.since + TURN);
        if until > Instant::now() {
            return Wanted::Kept(until);
        }
        own.wanted = true;
        Wanted::Now(own.since)
    }
}

impl State {
    /// The namespace has answered: it knows that the file reaches so far, or as far as it did before (0).
    pub(super) fn has_told_end(&mut self, end: u64) {
        let pending = self.pending_end;
        self.end.told(end, pending);
    }

    /// Where the last of what was written here ends that the namespace does not know of; 0 if there is none.
    fn untold_end(&self) -> u64 {
        let acknowledged = self.held.untold(&(0..u64::MAX), self.reported).last().map_or(0, |last| last.end);
        let sent = self.flights.iter().filter(|(_, flight)| {
            let is_told = flight.again.as_ref().is_some_and(|again| again.held.is_told(self.reported));
            !is_told && matches!(flight.content, Content::Data(_))
        });
        let sent = sent.map(|(at, flight)| at + flight.content.len()).max();
        self.gather.end().max(acknowledged).max(sent.unwrap_or(0))
    }

    /// Whether the namespace knows of all that was appended.
    fn has_told_appended(&self) -> bool {
        self.end.appended_from().is_none_or(|from| {
            let is_sent = self.end.under_way.is_empty() && self.gather.end() <= from;
            let is_told = self.unreported.is_none_or(|report| report.end <= from);
            is_sent && is_told && !self.telling && self.been_cut.is_none()
        })
    }
}

/// Ends of files that other machines want, with the numbers of the turns that are to end.
#[derive(Debug, Default)]
pub(crate) struct WantedEnds {
    files: Mutex<BTreeMap<Ino, u64>>,
    any: Notify,
    asked: AtomicU64,
}

impl WantedEnds {
    /// The namespace has asked for them.
    pub(super) fn ask(&self, ends: Vec<(Ino, u64)>) {
        self.asked.fetch_add(1, Ordering::Relaxed);
        locked(&self.files).extend(ends);
        self.any.notify_one();
    }

    /// How often it has.
    pub(super) fn asked(&self) -> u64 {
        self.asked.load(Ordering::Relaxed)
    }
}

impl Shared {
    /// Returns when the end of a file is ours, and what was appended and lost its places has others.
    ///
    /// # Errors
    /// If the namespace does not answer, or who has it does not give it up.
    pub(super) async fn take_end(self: &Arc<Self>, inode: &Arc<OpenInode>) -> Result<(), Error> {
        let _one = inode.turns.lock().await;
        let begun = Instant::now();
        let deadline = begun + self.outside.config.deadline;
        loop {
            let (changed, renewed) = (inode.changed.notified(), self.session.renewed.notified());
            let session = self.session.id();
            let (own, denied, appended_in) = {
                let mut state = locked(&inode.state);
                let own = state.end.own.filter(|own| own.session == session);
                if own.is_none() {
                    state.end.lose();
                }
                (own, state.end.denied, state.end.appended.map(|appended| appended.session))
            };
            match own {
                Some(own) if !own.wanted => return Ok(()),
                Some(_) => {
                    let what = "another machine to get the end of the file";
                    waiting_for(|| what.to_owned());
                    // Where the session is over nobody gives it up any more.
                    let over = async {
                        tokio::select! {
                            () = changed => {}
                            () = renewed => {}
                        }
                    };
                    if timeout_at(deadline, over).await.is_err() {
                        let waited_ms = begun.elapsed().as_millis() as u64;
                        let last = "what was appended before could not be told".to_owned();
                        return Err(Error::Deadline { what: what.to_owned(), waited_ms, last });
                    }
                    continue;
                }
                None => {}
            }
            let request = FsRequest::TakeEnd { ino: inode.ino, appended_in };
            let (attr, map, left_at) = match self.fs_until(request, deadline).await {
                Ok(FsReply::End { attr, map, left_at }) => (attr, map, left_at),
                Ok(_) => return Err(Error::unexpected("the namespace", "the end of a file")),
                // It does not think that the file is open here.
                Err(Error::Fs(FsError::Invalid)) => {
                    let mut told = inode.gate.lock().await;
                    self.tell_open(inode, &mut told, Access::Write).await?;
                    continue;
                }
                Err(error) => return Err(error),
            };
            self.reach_map(map).await?;
            let is_adrift = locked(&inode.state).end.is_adrift();
            // What can't be read counts as not found: see `note_taken`.
            let known = if is_adrift {
                self.known_of_appended(inode, &attr, left_at).await.ok().flatten()
            } else {
                None
            };
            let mut state = locked(&inode.state);
            // Given up meanwhile, since nobody here knew of it.
            if self.session.id() != session || state.end.denied != denied {
                continue;
            }
            // Something was sent again meanwhile, and has to come back first.
            if state.end.is_adrift() && !(is_adrift && state.end.under_way.is_empty()) {
                continue;
            }
            state.absorb(&attr);
            state.length_in_doubt = false;
            if !state.is_untold() {
                // Others may have cut the file since it was written here last.
                let writes = state.writes;
                state.settle_pending(writes);
            }
            state.end.own = Some(Own { session, since: Instant::now(), rest_until: None, wanted: false });
            if is_adrift {
                let known = self.note_taken(inode, &mut state, known, left_at);
                self.move_appended(&mut state, known, session);
                self.pump(inode, &mut state);
            }
            drop(state);
            inode.changed.notify_waiters();
            return Ok(());
        }
    }

    /// Waits for all that was appended and is under way to come back, and finds out how far the namespace knows of it: its answer to the
    /// last report may have been lost with the session. What lies behind `left_at` others have appended, be it the same bytes.
    async fn known_of_appended(
        &self,
        inode: &OpenInode,
        attr: &Attr,
        left_at: Option<u64>,
    ) -> Result<Option<u64>, Error> {
        // A report that is under way.
        drop(inode.gate.lock().await);
        loop {
            let changed = inode.changed.notified();
            if locked(&inode.state).end.under_way.is_empty() {
                break;
            }
            changed.await;
        }
        let told: Vec<(u64, Vec<(u64, Bytes)>)> = {
            let state = locked(&inode.state);
            let written = |part: Range<u64>| {
                let mut written: Vec<(u64, Bytes)> = Vec::new();
                for (at, held) in state.held.within(&part) {
                    let (start, end) = (at.max(part.start), (at + held.content.len()).min(part.end));
                    if let Content::Data(bytes) = held.content.part(start - at, end - at) {
                        written.push((start, bytes));
                    }
                }
                written.extend(state.gather.overlapping(part.start, part.end));
                (part.end, written)
            };
            let size = left_at.map_or(attr.size, |left_at| left_at.min(attr.size));
            state.end.doubtful_parts(size).into_iter().map(written).collect()
        };
        let (mut known, mut is_seen) = (None, false);
        for (until, parts) in &told {
            for (at, bytes) in parts {
                if !self.is_there(inode, attr, *at, bytes).await? {
                    return Ok(known);
                }
            }
            is_seen |= !parts.is_empty();
            known = is_seen.then_some(*until);
        }
        Ok(known)
    }

    /// Whether the file has these bytes there.
    async fn is_there(&self, inode: &OpenInode, attr: &Attr, at: u64, bytes: &Bytes) -> Result<bool, Error> {
        if attr.kept {
            self.learn_content(inode).await?;
            let state = locked(&inode.state);
            // It may have been put on bricks meanwhile.
            if state.attr.kept {
                let range = at as usize..at as usize + bytes.len();
                let there = state.content().and_then(|content| content.get(range));
                return Ok(there == Some(&bytes[..]));
            }
        }
        for piece in attr.layout.pieces(at, bytes.len() as u64, PIECE_BYTES as u32) {
            let found = self.read_piece(inode.ino, &attr.layout, piece).await?;
            let wanted = bytes.slice(piece.at as usize..piece.at as usize + piece.len as usize);
            // What is missing at the end is zeros.
            if !wanted.starts_with(&found) || wanted[found.len()..].iter().any(|byte| *byte != 0) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// What seems to be taken without an answer is not written again, over what others may have done to it since. Behind `known` its bytes
    /// were not found, and may never have arrived. Returns from where on what was appended needs other places.
    fn note_taken(
        &self,
        inode: &OpenInode,
        state: &mut State,
        known: Option<u64>,
        left_at: Option<u64>,
    ) -> Option<u64> {
        let (Some(how), Some(appended_from), Some(end)) =
            (state.end.taken(left_at), state.end.appended_from(), left_at)
        else {
            return known;
        };
        let from = known.map_or(appended_from, |known| known.max(appended_from));
        let (kept, gathered) = (state.held.cost(), state.gather.total());
        match how {
            Telling::Report { upto, knew } => {
                state.reported = state.reported.max(upto);
                // Nobody cuts a file while the end is ours.
                state.held.date_appended(appended_from, upto, knew);
                state.held.reported(upto, None);
            }
            Telling::Content => {
                state.gather.give_up(end, |at, _| at >= from);
                state.held.cut(from, end);
            }
        }
        self.account_held(kept, state.held.cost());
        self.account_gathered(gathered, state.gather.total());
        let writes = state.writes;
        state.settle_pending(writes);
        if from < end {
            tracing::error!(inode = %inode.ino, from, bytes = end - from,
                "what was appended may be lost, or others have changed it since; its writers will be told");
            self.outside.metrics.lost(end - from);
            state.fail(Error::InDoubt);
        }
        left_at
    }

    /// What was appended and is adrift lies behind the end from now on; but not what the namespace knows of, as far as `known`. What was written
    /// before it in another way has a place of its own, though the namespace may not know of that either
    /// (`what_is_moved_lies_behind_what_was_written_before`).
    fn move_appended(&self, state: &mut State, known: Option<u64>, session: SessionId) {
        let Some(from) = state.end.appended_from() else { return };
        let from = known.map_or(from, |known| known.max(from));
        let (kept, reported, before) = (state.held.cost(), state.reported, state.gather.total());
        let newer = state.gather.split_off(from);
        let acknowledged = state.held.behind(from);
        let to = state.attr.size.max(state.untold_end());
        for (at, held) in acknowledged {
            if held.is_told(reported) {
                state.held.insert(at, held);
            } else if let Content::Data(bytes) = &held.content {
                // Of holes there is nothing to be moved: zeros lie behind the end.
                state.gather.insert(at - from + to, bytes, held.generation, held.since);
            }
        }
        for part in newer {
            state.gather.insert(part.offset - from + to, &part.bytes, part.generation, part.since);
        }
        self.account_held(kept, state.held.cost());
        self.account_gathered(before, state.gather.total());
        if let Some(report) = &mut state.unreported {
            report.end = report.end.min(to);
        }
        let end = state.gather.end().max(to);
        state.pending_end = (end > state.attr.size).then_some(end);
        state.end.appended = (end > to).then_some(Appended { from: to, session, is_adrift: false });
        state.end.doubtful.clear();
        state.gather.all_due();
        state.version += 1;
    }

    /// Keeps the count of the mount's window where what is gathered changes otherwise than by writing. What was acknowledged once and is gathered
    /// again may take more room than there is: then the window is exceeded by that.
    pub(super) fn account_gathered(&self, before: u64, after: u64) {
        if after < before {
            self.window.give((before - after) as usize);
        } else {
            self.window.exceed((after - before) as usize);
        }
    }

    /// Has places found for what is adrift, in the background.
    pub(super) fn seek_places(self: &Arc<Self>, inode: &Arc<OpenInode>, state: &mut State) {
        if std::mem::replace(&mut state.end.is_sought, true) {
            return;
        }
        let (shared, inode) = (self.clone(), inode.clone());
        self.runtime.spawn(async move {
            let taken = loop {
                let taken = shared.operations.run("write-behind", inode.ino, shared.take_end(&inode)).await;
                // Who has written it has closed the file, and hears of nothing any more: it is kept until somebody answers.
                let is_kept = taken.as_ref().is_err_and(|error| !error.is_gone())
                    && shared.is_namespace_silent()
                    && locked(&inode.state).writers == 0;
                if !is_kept || !shared.sleep_unless_stopping(AGAIN).await {
                    break taken;
                }
            };
            {
                let mut state = locked(&inode.state);
                state.end.is_sought = false;
                if let Err(error) = taken {
                    shared.lose_appended(&inode, &mut state, error);
                }
                shared.pump(&inode, &mut state);
            }
            inode.changed.notify_waiters();
        });
    }

    /// There are no places for what is adrift.
    fn lose_appended(&self, inode: &OpenInode, state: &mut State, error: Error) {
        let Some(from) = state.end.appended_from().filter(|_| state.end.is_adrift()) else { return };
        let (kept, before) = (state.held.cost(), state.gather.total());
        drop(state.gather.split_off(from));
        let gathered = before - state.gather.total();
        let acknowledged: u64 = state.held.behind(from).iter().map(|(_, held)| held.content.len()).sum();
        self.account_held(kept, state.held.cost());
        self.account_gathered(before, state.gather.total());
        state.pending_end = state.pending_end.map(|end| end.min(from));
        if let Some(report) = &mut state.unreported {
            // Others would find there what nobody vouches for.
            report.end = report.end.min(from);
        }
        if !state.is_untold() {
            let writes = state.writes;
            state.settle_pending(writes);
        }
        state.end.forget();
        state.version += 1;
        if !error.is_gone() {
            tracing::error!(inode = %inode.ino, from, bytes = gathered + acknowledged, %error,
                "what was appended is lost; its writers will be told");
            self.outside.metrics.lost(gathered + acknowledged);
            state.fail(error);
        }
    }

    /// Returns when nothing is adrift.
    pub(super) async fn until_placed(self: &Arc<Self>, inode: &Arc<OpenInode>) {
        loop {
            let changed = inode.changed.notified();
            {
                let mut state = locked(&inode.state);
                if !state.end.is_adrift() {
                    return;
                }
                self.seek_places(inode, &mut state);
            }
            changed.await;
        }
    }

    /// Returns when what was appended before this change, and sent before it, is acknowledged.
    pub(super) async fn until_next(&self, inode: &OpenInode, offset: u64) {
        loop {
            let changed = inode.changed.notified();
            if locked(&inode.state).end.is_next(offset) {
                return;
            }
            changed.await;
        }
    }

    /// Gives up ends of files that other machines want, until the client stops.
    pub(crate) async fn keep_giving_ends(self: Arc<Self>) {
        let mut stop = self.stopping.subscribe();
        loop {
            tokio::select! {
                () = self.wanted_ends.any.notified() => {}
                _ = stop.wait_for(|stop| *stop) => return,
            }
            for (ino, turn) in std::mem::take(&mut *locked(&self.wanted_ends.files)) {
                self.runtime.spawn(self.clone().give_end(ino, turn));
            }
        }
    }

    /// Gives one up, if it is here; and says so, or that it is not.
    async fn give_end(self: Arc<Self>, ino: Ino, turn: u64) {
        let session = self.session.id();
        let user = User::enter(&self, ino);
        let inode = &user.inode;
        let asked = Instant::now();
        let got = loop {
            let wanted = locked(&inode.state).end.want(session, asked);
            match wanted {
                Wanted::Nothing => break None,
                Wanted::Given => return,
                Wanted::Kept(until) => sleep_until(until).await,
                Wanted::Now(got) => break Some(got),
            }
        };
        if got.is_some() {
            self.operations.run("write-behind", ino, self.tell_appended(inode, session)).await;
        }
        while self.session.id() == session {
            let Err(error) = self.fs(FsRequest::GiveEnd { ino, turn }).await else { break };
            tracing::debug!(inode = %ino, %error, "the end of a file is not given up yet");
            if !self.sleep_unless_stopping(AGAIN).await {
                break;
            }
        }
        if let Some(got) = got {
            // The file may have been closed, opened again and the end got anew meanwhile.
            locked(&inode.state).end.own.take_if(|own| own.since == got);
            inode.changed.notify_waiters();
        }
    }

    /// Returns when the namespace knows of all that was appended, or the session is over.
    async fn tell_appended(self: &Arc<Self>, inode: &Arc<OpenInode>, session: SessionId) {
        while self.session.id() == session {
            self.flush_inode(inode).await;
            let told = self.report(inode).await;
            let pause = match told {
                Err(error) if !error.is_gone() => {
                    tracing::debug!(inode = %inode.ino, %error, "what was appended could not be told yet");
                    AGAIN
                }
                _ => {
                    let mut state = locked(&inode.state);
                    if state.has_told_appended() {
                        state.end.appended = None;
                        return;
                    }
                    // Somebody else is telling it, or writes there in another way.
                    TURN
                }
            };
            if !self.sleep_unless_stopping(pause).await {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SESSION: SessionId = SessionId(7);

    /// What was appended from 100 on.
    fn appended() -> End {
        let mut end = End::default();
        end.append(100, false, SESSION, Instant::now());
        end
    }

    /// Of several reports without an answer any may have been taken: none is forgotten for a later one.
    #[test]
    fn each_report_without_an_answer_counts() {
        let mut end = appended();
        for told in [110, 130, 120] {
            end.tells(told, Telling::Report { upto: 0, knew: Timestamp::default() });
        }
        let parts = |end: &End, size| -> Vec<(u64, u64)> {
            end.doubtful_parts(size).into_iter().map(|part| (part.start, part.end)).collect()
        };
        assert!(parts(&end, 109).is_empty());
        assert_eq!(parts(&end, 115), [(100, 110)]);
        assert_eq!(parts(&end, 130), [(100, 110), (110, 120), (120, 130)]);
        end.told(110, Some(130));
        assert!(parts(&end, 130).is_empty());
    }

    /// What was sent once more comes back after what lies behind it, of which the namespace is told: it keeps its place when the session ends.
    #[test]
    fn what_lies_before_a_known_end_keeps_its_place() {
        let mut end = appended();
        end.sends(100, 10);
        end.sends(200, 10);
        assert_eq!(end.landed(100), Landed::Appended);
        end.sends(100, 10);
        assert!(end.is_next(200));
        assert_eq!(end.landed(200), Landed::Appended);
        end.told(210, Some(210));
        assert_eq!(end.appended_from(), None);
        assert_eq!(end.landed(100), Landed::Placed);
        // What is given up is not written any more.
        end.append(210, false, SESSION, Instant::now());
        end.sends(210, 10);
        end.told(220, Some(220));
        end.forget();
        assert_eq!(end.landed(210), Landed::Other);
    }
}
