//! The namespace is told what was done in estates: all steps of some hundredths of a second in one call, one call at a time, so that they are taken
//! in order. Each call is made until it is answered, also in another session: steps are numbered, and what was taken already is not taken again.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};
use wire::id::Ino;
use wire::layout::FileLayout;
use wire::meta::{Deed, FsReply, FsRequest, MAX_STEPS, Step};

use super::super::session::Asked;
use super::{SeenLosses, Shared};
use crate::error::Error;
use crate::locked;
use crate::metrics::add;

/// So long others are waited for, unless somebody waits for them to be told: what a mount that dies takes with it.
const GATHER: Duration = Duration::from_millis(10);
/// Most bytes of names, targets and small files in a call: far less than one may have.
const MOST_BYTES: usize = 256 << 10;

impl Shared {
    /// Returns when the namespace knows of so many steps.
    pub(super) async fn until_told(&self, upto: u64) {
        let mut told = self.estates.told.subscribe();
        if *told.borrow_and_update() >= upto {
            return;
        }
        locked(&self.estates.state).is_urgent = true;
        self.estates.hurry.notify_one();
        // The sender lives as long as this.
        let _ = told.wait_for(|told| *told >= upto).await;
    }

    /// The same, not for longer than anybody waits.
    pub(super) async fn until_told_in_time(&self, upto: u64) -> Result<(), Error> {
        let deadline = self.outside.config.deadline;
        timeout(deadline, self.until_told(upto)).await.map_err(|_| Error::Deadline {
            what: "the namespace to take in changes of names".to_owned(),
            waited_ms: deadline.as_millis() as u64,
            last: "it does not answer".to_owned(),
        })
    }

    /// Returns when all names that were changed here are durable. For the arguments see [`Losses::tell`](super::Losses::tell).
    ///
    /// # Errors
    /// [`Error::SessionOver`] if steps could not be taken, and the caller is to hear of it.
    pub(in crate::client) async fn sync_names(
        &self,
        told: u64,
        through: Option<(Ino, &SeenLosses)>,
    ) -> Result<(), Error> {
        let taken = locked(&self.estates.state).taken;
        self.until_told_in_time(taken).await?;
        if self.estates.losses.tell(told, through) { Err(Error::SessionOver) } else { Ok(()) }
    }

    /// Tells of steps, until the client stops.
    pub(super) async fn keep_telling_steps(self: Arc<Self>) {
        let mut stop = self.stopping.subscribe();
        let mut maps = self.session.map_changes();
        loop {
            let is_over = tokio::select! {
                () = self.estates.untold.notified() => false,
                // Perhaps another reign has begun.
                Ok(()) = maps.changed() => false,
                _ = stop.wait_for(|stop| *stop) => true,
            };
            if !is_over && !locked(&self.estates.state).is_urgent {
                let _ = timeout(GATHER, self.estates.hurry.notified()).await;
            }
            // To their end, whatever happens: what is taken out of the list is nowhere else.
            while self.tell_steps().await {}
            if is_over && locked(&self.estates.state).steps.is_empty() {
                return;
            }
        }
    }

    /// Tells of those that there are, at most [`MAX_STEPS`]; whether more wait that somebody waits for. Without any it only asks for new numbers, where
    /// those that are left are of another reign.
    async fn tell_steps(self: &Arc<Self>) -> bool {
        let reign = self.map().reign;
        let (steps, numbers, upto, has_old_numbers, are_left) = {
            let mut state = locked(&self.estates.state);
            state.is_urgent = false;
            let mut bytes = 0;
            let fits = |step: &&Step| {
                bytes += step.deed.bytes();
                bytes <= MOST_BYTES
            };
            let count = state.steps.iter().take(MAX_STEPS).take_while(fits).count();
            let steps: Vec<Step> = state.steps.drain(..count).collect();
            state.telling = count;
            let upto = state.taken - state.steps.len() as u64;
            let are_left = !state.steps.is_empty();
            (steps, state.wanted_numbers(reign), upto, state.has_old_numbers(reign), are_left)
        };
        if steps.is_empty() && (!has_old_numbers || self.is_stopping()) {
            return false;
        }
        let (life, first) = (self.estates.life, upto + 1 - steps.len() as u64);
        let answer = loop {
            let request = FsRequest::FollowOnce { life, first, steps: steps.clone(), numbers };
            let (asked, until) = (Asked::now(), Instant::now() + self.outside.config.deadline);
            match self.ask_fs(request, until).await {
                Ok(reply) => {
                    self.session.note_told(asked);
                    break Ok(reply);
                }
                // Steps wait as long as there is no namespace. As another call each time: while one is under way the answers to all later ones are
                // kept, for which there is room for some thousands, and who opens a new session for it keeps others from that.
                Err(Error::Deadline { .. }) => {}
                Err(error) => break Err(error),
            }
        };
        match answer {
            Ok(FsReply::Followed { at, numbers, layouts, failures, is_scarce }) => {
                {
                    let mut state = locked(&self.estates.state);
                    state.hear_clock(at);
                    state.add_numbers(numbers, reign, self.map().reign);
                }
                self.place(&layouts);
                for (number, error) in failures {
                    self.could_not(steps.get(number as usize), &error.into());
                }
                if is_scarce {
                    self.give_all_estates();
                }
            }
            answer => {
                let error =
                    answer.err().unwrap_or_else(|| Error::unexpected("the namespace", "that it followed"));
                self.give_all_estates();
                // Others are asked for with the next directory.
                locked(&self.estates.state).numbers.clear();
                steps.iter().for_each(|step| self.could_not(Some(step), &error));
            }
        }
        let mut state = locked(&self.estates.state);
        state.telling = 0;
        state.last_of.retain(|_, last| *last > upto);
        let more = state.is_urgent || are_left || state.steps.len() >= MAX_STEPS || self.is_stopping();
        drop(state);
        self.estates.told.send_replace(upto);
        if !more {
            // Those that came meanwhile have their time to gather.
            self.estates.untold.notify_one();
        }
        more
    }

    /// Files have a place for their data from now on.
    fn place(self: &Arc<Self>, layouts: &[(Ino, FileLayout)]) {
        for (ino, layout) in layouts {
            let Some(inode) = self.in_use(*ino) else { continue };
            {
                let mut state = locked(&inode.state);
                state.attr.layout = *layout;
                self.pump(&inode, &mut state);
            }
            inode.changed.notify_waiters();
        }
    }

    /// Something that a program was told is done is not: others were there, after the session was over.
    fn could_not(&self, step: Option<&Step>, error: &Error) {
        self.estates.losses.note(step.iter().flat_map(|step| step.deed.inodes()));
        if let Some(Step { deed: Deed::Write { ino, content, .. }, .. }) = step {
            return self.could_not_write(*ino, content.len(), error);
        }
        tracing::error!(
            step = ?step.map(|step| &step.deed), %error,
            "a change of names is lost: it was made while this machine was not heard, and others have changed the directory since; \
             look for .lost-INODE-NAME there, or in /lost+found"
        );
        add(&self.outside.metrics.lost_pieces, 1);
        if let Some(Step { deed: Deed::Create { ino, .. }, .. }) = step
            && let Some(inode) = self.in_use(*ino)
        {
            {
                let mut state = locked(&inode.state);
                let gathered = state.forsake();
                self.account_gathered(gathered, 0);
                // By what others have done there it would look as if the program had done wrong.
                state.fail(Error::SessionOver);
                state.is_lost = true;
            }
            inode.changed.notify_waiters();
        }
    }

    /// The same of what was written to a small file.
    fn could_not_write(&self, ino: Ino, bytes: usize, error: &Error) {
        tracing::error!(
            inode = %ino, bytes, %error,
            "written data is lost: it was written while this machine was not heard, and others have changed the file since"
        );
        self.outside.metrics.lost(bytes as u64);
        self.lose_kept(ino);
    }
}
