//! Sending again what bricks have acknowledged: what they have lost with a life of theirs, and what others have cut before it was reported.
//!
//! 1. What bricks may have lost is sent as what it was, so that it undoes nothing that came later (see [`wire::brick::Again`]); what was cut is
//!    written anew, as if it came after the cut (`what_others_cut_meanwhile_is_written_again`), also if it is being sent again just then
//!    (`what_is_found_cut_while_it_is_sent_again_is_written_anew`).
//! 2. A newer change of the same bytes that is under way comes first: it cuts this one when it is acknowledged.
//! 3. Nothing is made anew that was rightly cut or deleted: what the namespace had been told of before
//!    (`a_cut_that_comes_late_takes_nothing_that_is_durable`), also if the file has grown again (`tests`: `what_was_cut_stays_away_in_a_file_that_has_grown`);
//!    nor what a long hole was made over (`tests`: `a_long_hole_outlasts_two_restarts`).
//! 4. What the namespace had been told of stays when a session ends, and is kept until it is durable
//!    (`what_was_told_before_a_session_ended_is_still_kept`).
//! 5. What is too old for bricks to know would be written as if it were new. If others may have written to the file since they could see it,
//!    it is given up (`what_is_sent_again_too_late_undoes_nothing`). So is what is older than the cuts that the namespace remembers
//!    (`what_is_older_than_the_known_cuts_is_given_up`).
//! 6. Nothing is sent again before whoever leads the namespace has told of those (`nothing_is_sent_again_unless_the_cuts_are_known`). Later ones
//!    bricks know of for as long as their chain stays as it is: so it goes to no other chain than that of before the question
//!    (`what_was_held_up_is_asked_about_anew`).

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use wire::brick::AGAIN_WITHIN;
use wire::id::{BrickId, SessionId};
use wire::map::ClusterMap;
use wire::meta::{Access, Attr, FsReply, FsRequest, PastCuts};

use super::Shared;
use super::held::Held;
use super::inode::{Again, BeenCut, Flight, OpenInode, State};
use crate::config::Sharing;
use crate::error::Error;
use crate::locked;
use crate::metrics::add;

/// A report that comes later than this after a write may hide that others have written in between.
const TOLD_SOON: Duration = Duration::from_secs(60);

/// How the caller has the inode's order.
#[derive(Clone, Copy)]
pub(super) enum Order {
    /// Not yet: it is to be shared.
    Shared,
    Alone,
}

/// What has become of a file of which something is to be sent again.
pub(super) struct Past {
    /// As it was before the namespace was asked.
    map: Arc<ClusterMap>,
    /// Who asked: what it has cut itself is not held any more.
    session: SessionId,
    /// None: it is deleted for good.
    attr: Option<Attr>,
    cuts: PastCuts,
}

impl Past {
    /// Forgets what must not be made anew.
    fn forget_gone(&self, state: &mut State) {
        state.held.follow(&self.cuts);
        match &self.attr {
            // Else the file may have grown since.
            Some(attr) if attr.ctime >= state.attr.ctime => {
                // What was told has a time to be held against cuts only once a report was answered.
                for (offset, held) in state.held.behind(attr.size) {
                    if !held.is_told(state.reported) {
                        state.held.insert(offset, held);
                    }
                }
            }
            None if state.readers + state.writers == 0 => state.held.cut(0, u64::MAX),
            Some(_) | None => {}
        }
    }

    /// Whether it could undo what others have done, with nobody there who knows of that: rule 5.
    fn may_undo(&self, state: &State, again: &Again) -> bool {
        let is_own = self.attr.as_ref().is_some_and(|attr| state.own_mtime == Some(attr.mtime));
        let is_last = is_own && state.last_told.is_some_and(|told| told <= again.held.since + TOLD_SOON);
        let is_too_late = again.said.is_none() && again.held.is_told(state.reported) && !is_last;
        is_too_late || again.held.told_at.is_some_and(|at| !self.cuts.are_known_since(at, self.session))
    }
}

/// Whether none of those who serve its chain by the map can have a held change any more.
fn is_lost(map: &ClusterMap, held: &Held) -> bool {
    if held.durable {
        return false;
    }
    let Some(chain) = map.chains.get(&held.holders.chain) else { return false };
    let has = |brick: BrickId| {
        let boot = map.bricks.get(&brick).map(|info| info.boot);
        held.holders.members.iter().any(|holder| holder.brick == brick && Some(holder.boot) == boot)
    };
    chain.serving().next().is_some() && !chain.serving().any(has)
}

impl Shared {
    /// Writes again what others may have cut while it was written and before it was reported. Returns when the bricks have it, or it
    /// failed.
    ///
    /// # Errors
    /// If the namespace does not say that nothing is being cut any more.
    pub(super) async fn write_again(
        self: &Arc<Self>,
        inode: &Arc<OpenInode>,
        order: Order,
    ) -> Result<(), Error> {
        let _order = match order {
            Order::Shared => Some(inode.order.read().await),
            Order::Alone => None,
        };
        if locked(&inode.state).been_cut.is_some_and(|cut| cut.session_over) {
            // It lets nobody open a file for writing before.
            let mut told = inode.gate.lock().await;
            self.tell_open(inode, &mut told, Access::Write).await?;
        }
        let lies_beneath_content = {
            let state = locked(&inode.state);
            state.attr.kept && !state.held.is_empty()
        };
        if lies_beneath_content {
            self.until_on_bricks(inode).await?;
        }
        // What was appended gets places behind what the file has now.
        self.until_placed(inode).await;
        loop {
            let changed = inode.changed.notified();
            if !self.launch_cut(inode) {
                break;
            }
            changed.await;
        }
        self.flush_inode(inode).await;
        Ok(())
    }

    /// Sends what was cut; whether some of it can't be sent yet, since it is on its way again, or something newer is.
    fn launch_cut(self: &Arc<Self>, inode: &Arc<OpenInode>) -> bool {
        let mut state = locked(&inode.state);
        let Some(cut) = state.been_cut.take() else { return false };
        let BeenCut { size, stamp, session_over } = cut;
        let (kept, reported) = (state.held.cost(), state.reported);
        let mut left = state.sends_untold_again(size);
        for (offset, held) in state.held.behind(size) {
            let is_newer = held.first_stamp > stamp;
            let in_the_way = state.in_flight(offset, offset + held.content.len());
            if held.is_told(reported) {
                // Reported before the cut: it was cut rightly. The end of a session cuts only what was not.
                if session_over && held.since.elapsed() < AGAIN_WITHIN {
                    state.held.insert(offset, held);
                } else if session_over && !held.durable {
                    // Sent so late it would lie above what others have written since.
                    self.outside.metrics.lost(held.content.len());
                    state.fail(Error::SessionOver);
                }
            } else if is_newer || in_the_way {
                left |= !is_newer;
                state.held.insert(offset, held);
            } else {
                self.relaunch(inode, &mut state, offset, held, None);
            }
        }
        if left {
            state.been_cut = Some(cut);
        }
        self.account_held(kept, state.held.cost());
        left
    }

    /// Sends again what is held in a range and wanted, as far as it is still of use; whether some of it can't be sent now. Nobody has the
    /// inode's order alone.
    pub(super) fn launch_again(
        self: &Arc<Self>,
        inode: &Arc<OpenInode>,
        past: &Past,
        range: &Range<u64>,
        is_wanted: impl Fn(&Held) -> bool,
    ) -> bool {
        let mut state = locked(&inode.state);
        let kept = state.held.cost();
        past.forget_gone(&mut state);
        let wanted = state.held.within(range).filter(|(_, held)| !held.durable && is_wanted(held));
        let offsets: Vec<u64> = wanted.map(|(offset, _)| offset).collect();
        if !offsets.is_empty() {
            tracing::info!(inode = %inode.ino, pieces = offsets.len(),
                "a brick restarted or was replaced before it committed; sending data again");
        }
        let mut left = false;
        for offset in offsets {
            let Some(held) = state.held.remove(offset) else { continue };
            let end = offset + held.content.len();
            // A newer change of the same bytes is under way: when it is acknowledged it cuts
            // this one, and the next round sees to the rest.
            let is_outrun = state.in_flight(offset, end);
            // Whether it stays where it is has to be known first.
            let is_adrift = state.end.is_adrift() && state.end.appended_from().is_some_and(|from| end > from);
            if is_adrift {
                self.seek_places(inode, &mut state);
            }
            if is_outrun || is_adrift {
                state.held.insert(offset, held);
                left = true;
                continue;
            }
            let again = Again::of(&held, past.map.clone());
            if self.outside.config.sharing != Sharing::Sole && past.may_undo(&state, &again) {
                tracing::error!(inode = %inode.ino, offset, "written data may be lost, and it is too late to send it again; its writers will be told");
                self.outside.metrics.lost(held.content.len());
                state.fail(Error::Overtaken);
                continue;
            }
            self.relaunch(inode, &mut state, offset, held, Some(again));
        }
        self.account_held(kept, state.held.cost());
        left
    }

    /// Whether some of a range is held that no brick can have any more.
    pub(crate) fn has_lost(&self, state: &State, range: &Range<u64>) -> bool {
        !state.held.is_empty() && {
            let map = self.map();
            state.held.within(range).any(|(_, held)| is_lost(&map, held))
        }
    }

    /// Sends again what of a range no brick can have any more, so that nobody here misses it. Whether there was any, or was since
    /// `resends` were counted: what bricks said of the range in between does not count then.
    ///
    /// # Errors
    /// As [`Shared::ask_past`].
    pub(crate) async fn send_lost_again(
        self: &Arc<Self>,
        inode: &Arc<OpenInode>,
        range: &Range<u64>,
        resends: u64,
    ) -> Result<bool, Error> {
        {
            let state = locked(&inode.state);
            if !self.has_lost(&state, range) {
                return Ok(state.resends != resends);
            }
        }
        let past = self.ask_past(inode).await?;
        let order = inode.order.read().await;
        let changed = inode.changed.notified();
        let map = self.map();
        if self.launch_again(inode, &past, range, |held| is_lost(&map, held)) {
            // What is newer and on its way comes first.
            drop(order);
            changed.await;
        }
        Ok(true)
    }

    /// What has become of a file: rule 6.
    ///
    /// # Errors
    /// If nobody who leads the namespace says it in time. All stays held.
    pub(super) async fn ask_past(&self, inode: &OpenInode) -> Result<Past, Error> {
        let (map, session) = (self.map(), self.session.id());
        match self.fs(FsRequest::GetCuts { ino: inode.ino }).await {
            Ok(FsReply::Cuts { attr, cuts }) => Ok(Past { map, session, attr: Some(attr), cuts }),
            Ok(_) => Err(Error::unexpected("the namespace", "the cuts of a file")),
            Err(error) if error.is_gone() => Ok(Past { map, session, attr: None, cuts: PastCuts::default() }),
            Err(error) => Err(error),
        }
    }

    /// Sends what was held, and counts it.
    fn relaunch(
        self: &Arc<Self>,
        inode: &Arc<OpenInode>,
        state: &mut State,
        offset: u64,
        held: Held,
        again: Option<Again>,
    ) {
        add(&self.outside.metrics.resends, 1);
        state.resends += 1;
        let Held { content, generation, .. } = held;
        // What is written anew was not told.
        let on_untold = again.is_none();
        self.launch(inode, state, offset, Flight { content, generation, window: 0, again, on_untold });
    }
}
