//! Small files, whose content the namespace keeps: written and closed in one call, durable with it, and read without any brick.
//!
//! What is written is gathered as always. When it is to go somewhere, and the whole file is small, it goes to the namespace; if that does not take
//! it, or the file has grown, it goes to bricks. A file that is kept is put there first, as it is, by one session at a time.
//!
//! 1. While the namespace keeps the content, or may be about to, nothing is sent to bricks but by [`Shared::put_on_bricks`]
//!    (`random_operations_equal_a_plain_buffer`).
//! 2. Who has begun to put it there stays the one until that is done: another one could write to it before an earlier attempt arrives.
//! 3. It is the one for as long as its session lasts: in the next one it asks anew (`who_lost_its_session_puts_no_old_content_on_bricks`).
//! 4. What was offered without an answer goes to bricks only if the file has those bytes, or the ones from before. Others have written there else,
//!    perhaps after it: it is given up, and its writers are told (`content_that_may_have_been_kept_undoes_nothing`). What was written
//!    since is not (`what_was_never_offered_is_not_given_up`).

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use wire::durability::Verdict;
use wire::id::Ino;
use wire::meta::{Attr, FsReply, FsRequest, MAX_KEPT_BYTES, Timestamp};
use wire::status::Status;

use super::Shared;
use super::end::Telling;
use super::gather::PIECE_BYTES;
use super::held;
use super::inode::{OpenInode, State, Told};
use super::open::{Occasion, Untold};
use super::retry::Retry;
use crate::config::Sharing;
use crate::error::Error;
use crate::locked;

/// Pause before an attempt after one that came to nothing until its deadline.
const AGAIN: Duration = Duration::from_secs(1);

/// What is known here of content that the namespace keeps.
#[derive(Debug, Default)]
pub(crate) struct Kept {
    /// The file was made here, and nothing of it was sent anywhere.
    pub(crate) is_new: bool,
    /// The content as it was at this `ctime`.
    pub(crate) content: Option<(Timestamp, Bytes)>,
    /// The namespace is being asked to keep what is gathered.
    pub(crate) offered: bool,
    /// The content is being put on bricks.
    pub(crate) moves: bool,
    /// What it was offered last, until it is known what came of that.
    pub(crate) unanswered: Option<Offered>,
}

/// Content that the namespace was asked to keep.
#[derive(Debug, Clone)]
pub(crate) struct Offered {
    /// The `ctime` of what the file had before.
    of: Timestamp,
    before: Bytes,
    whole: Bytes,
    /// What of that was written here.
    written: Vec<Range<usize>>,
    /// [`State::writes`] then.
    writes: u64,
}

impl Offered {
    /// Whether two contents are the same where it was written. What is missing at the end is zeros.
    fn is_alike(&self, one: &[u8], other: &[u8]) -> bool {
        let byte = |content: &[u8], at: usize| content.get(at).copied().unwrap_or(0);
        self.written.iter().cloned().flatten().all(|at| byte(one, at) == byte(other, at))
    }

    /// Whether it was written here with this byte at this place.
    fn has(&self, at: usize, byte: u8) -> bool {
        self.whole.get(at) == Some(&byte) && self.written.iter().any(|range| range.contains(&at))
    }
}

impl State {
    /// Whether everything there is of the file could go to the namespace, which keeps at most `most` bytes.
    pub(crate) fn may_be_kept(&self, most: usize) -> bool {
        let size = self.size();
        let is_small = size > 0 && size <= most.min(MAX_KEPT_BYTES) as u64;
        let is_here = self.gather.total() > 0
            && self.flights.is_empty()
            && self.held.is_empty()
            && self.unreported.is_none()
            && self.been_cut.is_none();
        let is_settled = !self.telling
            && !self.cut_in_doubt
            && !self.kept.offered
            && !self.kept.moves
            && !self.end.is_adrift();
        is_small && is_here && is_settled && (self.attr.kept || (self.kept.is_new && self.attr.size == 0))
    }

    /// Kept content, if it is known as it is by the attributes.
    pub(super) fn content(&self) -> Option<&Bytes> {
        let (of, content) = self.kept.content.as_ref()?;
        (*of == self.attr.ctime).then_some(content)
    }

    /// All that a small file is to have and when that was written, if the namespace could keep it, and need not be told anything else of it.
    pub(super) fn all_written(&self, most: usize) -> Option<(Bytes, Timestamp)> {
        let is_all = self.may_be_kept(most) && self.late.is_none() && self.end.appended_from().is_none();
        let mtime = self.pending_mtime.filter(|mtime| is_all && *mtime > self.attr.ctime)?;
        Some((self.whole()?, mtime))
    }

    /// What is to be remembered of an offer of this. Nothing of what was appended: that gets another place if others were at the file.
    fn offer_of(&self, whole: &Bytes) -> Option<Offered> {
        let parts = self.gather.overlapping(0, whole.len() as u64);
        self.end.appended_from().is_none().then(|| Offered {
            of: self.attr.ctime,
            before: self.content().filter(|_| self.attr.kept).cloned().unwrap_or_default(),
            whole: whole.clone(),
            written: parts.iter().map(|(at, part)| *at as usize..*at as usize + part.len()).collect(),
            writes: self.writes,
        })
    }

    /// All that a small file is to have; `None` if what it had is not known.
    fn whole(&self) -> Option<Bytes> {
        let mut whole = vec![0; self.size() as usize];
        if self.attr.kept && self.attr.size > 0 {
            let before = self.content()?;
            let len = before.len().min(whole.len());
            whole[..len].copy_from_slice(&before[..len]);
        }
        for (at, part) in self.gather.overlapping(0, whole.len() as u64) {
            whole[at as usize..at as usize + part.len()].copy_from_slice(&part);
        }
        Some(whole.into())
    }
}

/// The namespace is being asked to keep a file.
struct Offer<'a> {
    shared: &'a Arc<Shared>,
    inode: &'a Arc<OpenInode>,
    is_answered: bool,
}

impl Drop for Offer<'_> {
    fn drop(&mut self) {
        if !self.is_answered {
            // Whoever asked has gone, and nobody knows what came of it. What the namespace says to the next call is what counts.
            let mut state = locked(&self.inode.state);
            state.kept.offered = false;
            state.kept.is_new = false;
            state.end.lose();
            self.shared.begin_to_move(self.inode, &mut state);
        }
    }
}

impl Shared {
    /// Most bytes that the namespace is to keep of a file: none where it has fewer copies of its state than there are to be of data.
    pub(super) fn most_kept(&self) -> usize {
        let has_copies = self.voters.load(Ordering::Relaxed) >= usize::from(self.map().replicas);
        if has_copies { self.outside.config.kept_bytes } else { 0 }
    }

    /// Has the namespace keep what is gathered of a small file, if it does; the attributes then.
    ///
    /// # Errors
    /// If it does not answer.
    pub(super) async fn keep(
        self: &Arc<Self>,
        inode: &Arc<OpenInode>,
        occasion: Occasion<'_>,
    ) -> Result<Option<Attr>, Error> {
        let most = self.most_kept();
        if !locked(&inode.state).may_be_kept(most) {
            return Ok(None);
        }
        self.keep_told(inode, &mut *inode.gate.lock().await, occasion).await
    }

    /// The same with the gate held.
    pub(super) async fn keep_told(
        self: &Arc<Self>,
        inode: &Arc<OpenInode>,
        told: &mut Told,
        occasion: Occasion<'_>,
    ) -> Result<Option<Attr>, Error> {
        let closes = told.write && matches!(occasion, Occasion::Close);
        let is_known = |state: &State| !state.attr.kept || state.attr.size == 0 || state.content().is_some();
        if !is_known(&locked(&inode.state)) {
            self.learn_content(inode).await?;
        }
        let most = self.most_kept();
        let (request, whole, writes, late, begun, _untold) = {
            let mut state = locked(&inode.state);
            if !state.may_be_kept(most) {
                return Ok(None);
            }
            let Some(whole) = state.whole() else { return Ok(None) };
            state.end.tells(whole.len() as u64, Telling::Content);
            let is_shared = self.outside.config.sharing == Sharing::Shared;
            state.kept.unanswered = is_shared.then(|| state.offer_of(&whole)).flatten();
            state.telling = true;
            state.kept.offered = true;
            state.unreported_since = None;
            let late = state.late;
            let request = FsRequest::KeepContent {
                ino: inode.ino,
                content: whole.clone(),
                of: state.attr.ctime,
                mtime: state.written_at(),
                then: occasion.then(late),
                closes,
            };
            let begun = inode.era(self.session.id());
            (request, whole, state.writes, late, begun, Untold { inode, report: None })
        };
        let deadline = Instant::now() + self.outside.config.deadline;
        let session = self.session.id();
        let may = || {
            inode.not_forsaken(begun)?;
            if self.session.id() == session { Ok(()) } else { Err(Error::SessionOver) }
        };
        let end = whole.len() as u64;
        let mut offer = Offer { shared: self, inode, is_answered: false };
        let mut in_doubt = false;
        let answer = self.fs_while(request, deadline, may, &mut in_doubt).await;
        offer.is_answered = true;
        self.table.note_report();
        let mut state = locked(&inode.state);
        state.kept.offered = false;
        if !(in_doubt && matches!(answer, Err(Error::InDoubt | Error::Deadline { .. }))) {
            state.kept.unanswered = None;
        }
        if !in_doubt && matches!(answer, Err(Error::SessionOver | Error::Deadline { .. } | Error::Fs(_))) {
            state.end.not_told(end);
        }
        let (result, is_done) = match answer {
            Ok(FsReply::NotKept(attr)) => {
                state.absorb(&attr);
                state.has_told_end(0);
                (Ok(None), false)
            }
            Ok(reply @ (FsReply::Attr(_) | FsReply::Full(_))) => {
                state.is_full = matches!(reply, FsReply::Full(_));
                let (FsReply::Attr(attr) | FsReply::Full(attr)) = reply else { return Ok(None) };
                state.absorb_own(&attr);
                state.own_mtime = Some(attr.mtime);
                state.kept.content = Some((attr.ctime, whole));
                told.write &= !closes;
                (Ok(Some(attr)), true)
            }
            Ok(_) => (Err(Error::unexpected("the namespace", "attributes")), false),
            // Nobody can read it any more.
            Err(error) if error.is_gone() => {
                told.write &= !closes;
                (Err(error), true)
            }
            // It may keep it by now, or not. What it says to the next call is what counts.
            Err(error) => {
                if closes {
                    state.end.lose();
                }
                if !matches!(error, Error::LockLost) {
                    self.begin_to_move(inode, &mut state);
                }
                // Attributes that may have been set are not set again.
                let sets = matches!(occasion, Occasion::Set(_));
                let goes_on =
                    matches!(error, Error::SessionOver) || (matches!(error, Error::InDoubt) && !sets);
                (if goes_on { Ok(None) } else { Err(error) }, false)
            }
        };
        state.kept.is_new = false;
        if is_done {
            if state.late.map(|late| late.number) == late.map(|late| late.number) {
                state.late = None;
            }
            if state.writes == writes {
                self.forget_gathered(&mut state);
                state.settle_pending(writes);
            }
            state.has_told_end(end);
            if closes {
                state.end.forget();
            }
        }
        // What was held back meanwhile.
        self.pump(inode, &mut state);
        drop(state);
        inode.changed.notify_waiters();
        result
    }

    /// All that a small file has is told with what is done in estates, and these are its attributes then.
    pub(super) fn keep_later(&self, state: &mut State, attr: &Attr, whole: Bytes) {
        state.absorb_own(attr);
        state.own_mtime = Some(attr.mtime);
        state.kept.content = Some((attr.ctime, whole));
        state.kept.is_new = false;
        self.forget_gathered(state);
        let writes = state.writes;
        state.settle_pending(writes);
    }

    /// That was refused: others are at the file. What the namespace says of it next is how it is.
    pub(super) fn lose_kept(&self, ino: Ino) {
        let Some(inode) = self.in_use(ino) else { return };
        {
            let mut state = locked(&inode.state);
            state.kept.content = None;
            state.attr.ctime = Timestamp { secs: i64::MIN, nanos: 0 };
            state.version += 1;
            state.fail(Error::SessionOver);
        }
        inode.changed.notify_waiters();
    }

    /// What is gathered is of no use any more.
    fn forget_gathered(&self, state: &mut State) {
        let gathered = std::mem::take(&mut state.gather).total();
        self.window.give(gathered as usize);
    }

    /// Asks for content that the namespace keeps; it may turn out that it does not any more.
    pub(super) async fn learn_content(&self, inode: &OpenInode) -> Result<(), Error> {
        match self.fs(FsRequest::GetContent { ino: inode.ino }).await? {
            FsReply::Content { attr, content, .. } => {
                let mut state = locked(&inode.state);
                if attr.ctime < state.attr.ctime && self.is_leaderless() {
                    // Only who leads has what was written last.
                    let who = "the namespace".to_owned();
                    return Err(Error::Refused { who, status: Status::NoMajority });
                }
                state.absorb(&attr);
                state.kept.content = Some((attr.ctime, content));
            }
            FsReply::Attr(attr) => locked(&inode.state).absorb(&attr),
            _ => return Err(Error::unexpected("the namespace", "content")),
        }
        Ok(())
    }

    /// Begins to put content that the namespace keeps, or may keep, on bricks, if nobody here does: what is gathered follows when that is done.
    pub(super) fn begin_to_move(self: &Arc<Self>, inode: &Arc<OpenInode>, state: &mut State) {
        if !std::mem::replace(&mut state.kept.moves, true) {
            let (shared, inode) = (self.clone(), inode.clone());
            self.runtime.spawn(async move { shared.move_content(&inode).await });
        }
    }

    /// Returns when bricks have the content of a file.
    ///
    /// # Errors
    /// If they do not take it.
    pub(super) async fn until_on_bricks(self: &Arc<Self>, inode: &Arc<OpenInode>) -> Result<(), Error> {
        let failures = locked(&inode.state).failures;
        loop {
            let changed = inode.changed.notified();
            {
                let mut state = locked(&inode.state);
                if !state.attr.kept && !state.kept.moves && !state.kept.offered {
                    state.kept.is_new = false;
                    return Ok(());
                }
                if let Some(failure) = state.failure.as_ref().filter(|_| state.failures > failures) {
                    return Err(failure.error.clone());
                }
                if state.attr.kept && !state.kept.offered {
                    self.begin_to_move(inode, &mut state);
                }
            }
            changed.await;
        }
    }

    /// Rule 2: until it is done, or there is nothing to be done.
    async fn move_content(self: &Arc<Self>, inode: &Arc<OpenInode>) {
        loop {
            let work = async {
                if self.settle_offer(inode).await? { Ok(()) } else { self.put_on_bricks(inode).await }
            };
            let Err(error) = self.operations.run("write-behind", inode.ino, work).await else { break };
            let is_gone = error.is_gone();
            if !is_gone {
                tracing::error!(inode = %inode.ino, %error, "written data is lost; its writers will be told");
            }
            {
                let mut state = locked(&inode.state);
                self.forget_gathered(&mut state);
                state.kept.unanswered = None;
                state.fail(error);
            }
            inode.changed.notify_waiters();
            if is_gone || !self.sleep_unless_stopping(AGAIN).await {
                break;
            }
        }
        let mut state = locked(&inode.state);
        state.kept.moves = false;
        self.pump(inode, &mut state);
        drop(state);
        inode.changed.notify_waiters();
    }

    /// Rule 4; whether nothing is left to be written.
    async fn settle_offer(&self, inode: &OpenInode) -> Result<bool, Error> {
        let Some(offered) = locked(&inode.state).kept.unanswered.clone() else { return Ok(false) };
        let (attr, now) = self.first_bytes(inode.ino, offered.whole.len() as u64).await?;
        let mut state = locked(&inode.state);
        // It was given up with a lock meanwhile, or nothing has happened to the file.
        if state.kept.unanswered.take().is_none() || attr.ctime <= offered.of {
            return Ok(false);
        }
        if attr.size >= offered.whole.len() as u64 && offered.is_alike(&now, &offered.whole) {
            // On bricks the same bytes may not be durable.
            if !attr.kept || state.writes != offered.writes {
                return Ok(false);
            }
            self.forget_gathered(&mut state);
        } else if offered.is_alike(&now, &offered.before) {
            return Ok(false);
        } else {
            let before = state.gather.total();
            state.gather.give_up(offered.whole.len() as u64, |at, byte| offered.has(at as usize, byte));
            self.account_gathered(before, state.gather.total());
            let bytes = before - state.gather.total();
            tracing::error!(inode = %inode.ino, bytes,
                "written data may be lost, and others have written there since; its writers will be told");
            self.outside.metrics.lost(bytes);
            state.fail(Error::InDoubt);
        }
        let writes = state.writes;
        state.settle_pending(writes);
        state.absorb(&attr);
        state.version += 1;
        Ok(state.gather.total() == 0)
    }

    /// The attributes of a file and what it begins with, wherever that is: `len` bytes at least, unless zeros or the end come before.
    async fn first_bytes(&self, ino: Ino, len: u64) -> Result<(Attr, Bytes), Error> {
        match self.fs(FsRequest::GetContent { ino }).await? {
            FsReply::Content { attr, content, .. } => Ok((attr, content)),
            FsReply::Attr(attr) if attr.layout.is_valid() => {
                let mut bytes = Vec::new();
                for piece in attr.layout.pieces(0, len.min(attr.size), PIECE_BYTES as u32) {
                    bytes.resize(piece.at as usize, 0);
                    bytes.extend_from_slice(&self.read_piece(ino, &attr.layout, piece).await?);
                }
                Ok((attr, bytes.into()))
            }
            _ => Err(Error::unexpected("the namespace", "content")),
        }
    }

    async fn put_on_bricks(self: &Arc<Self>, inode: &Arc<OpenInode>) -> Result<(), Error> {
        let ino = inode.ino;
        let deadline = Instant::now() + self.outside.config.deadline;
        let mut retry = Retry::until(&self.outside.metrics, deadline);
        'anew: loop {
            let session = self.session.id();
            let (attr, content, map) = match self.fs(FsRequest::TakeContent { ino }).await? {
                FsReply::Attr(attr) => {
                    locked(&inode.state).absorb(&attr);
                    return Ok(());
                }
                FsReply::Content { attr, content, taken_by, map } if taken_by == Some(session) => {
                    (attr, content, map)
                }
                FsReply::Content { .. } => {
                    retry.pause("another machine", "it puts the file on bricks").await?;
                    continue;
                }
                _ => return Err(Error::unexpected("the namespace", "content")),
            };
            {
                // As if it had been opened.
                let mut told = inode.gate.lock().await;
                told.write = true;
                inode.told_any.store(true, Ordering::Relaxed);
            }
            self.reach_map(map).await?;
            let begun = {
                let _state = locked(&inode.state);
                inode.era(session)
            };
            // Somebody may have begun to, when there was more.
            let (len, rest) = (content.len() as u64, (MAX_KEPT_BYTES - content.len()) as u64);
            let parts = [(0, held::Content::Data(content)), (len, held::Content::Zeros(rest))];
            let mut holders = Vec::new();
            for (at, part) in parts.iter().filter(|(_, part)| part.len() > 0) {
                let (by, what) = ((&**inode, begun, Some(session)), (part, None));
                match self.change(by, &attr.layout, *at, what, deadline).await {
                    Err(Error::SessionOver) => continue 'anew,
                    changed => holders.push(changed?.holders),
                }
            }
            let members = holders.iter().flat_map(|holders| holders.members.iter());
            let committed = self.commit_bricks(members.map(|holder| holder.brick).collect(), deadline).await;
            if holders.iter().any(|holders| self.judge(holders, &committed) != Verdict::Durable) {
                retry.pause("the bricks to commit", "one of them has restarted or does not answer").await?;
                continue;
            }
            match self.fs(FsRequest::DropContent { ino, of: attr.ctime }).await? {
                FsReply::Attr(attr) => {
                    let is_done = !attr.kept;
                    locked(&inode.state).absorb(&attr);
                    if is_done {
                        return Ok(());
                    }
                }
                _ => return Err(Error::unexpected("the namespace", "attributes")),
            }
        }
    }
}
