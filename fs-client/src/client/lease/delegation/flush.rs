//! Flushes delegated operations to the namespace. One request carries the steps of some hundredths of a second, and
//! only one is in flight, which keeps them in order. A request is retried until it is answered, even in another
//! session. Steps are numbered, so the namespace applies each only once.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;
use wire::id::Ino;
use wire::meta::{
    DelegatedOp, DelegatedStep, FsReply, FsRequest, LeasePayload, MAX_FLUSH_STEPS, ReadLeaseRequest,
};
use wire::version::Since;

use super::{Namespace, SeenLosses};
use crate::client::rpc::RequestTime;
use crate::error::Error;
use crate::metrics::add;

/// How long steps are batched, unless a caller waits for their flush. A mount that crashes loses them.
const GATHER: Duration = Duration::from_millis(10);
/// Most bytes of names, targets and small files in a call: far less than one may have.
const MOST_BYTES: usize = 256 << 10;

/// Whether a file can lose its last link or its write lease by this operation.
fn may_free_a_file(deed: &DelegatedOp) -> bool {
    matches!(deed, DelegatedOp::Unlink { .. } | DelegatedOp::Rename { .. } | DelegatedOp::Close { .. })
}

/// How many of these steps one request can carry.
pub(super) fn count_fitting<'a>(steps: impl IntoIterator<Item = &'a DelegatedStep>) -> usize {
    let mut bytes = 0;
    let fits = |step: &&DelegatedStep| {
        bytes += step.op.max_encoded_bytes();
        bytes <= MOST_BYTES
    };
    steps.into_iter().take(MAX_FLUSH_STEPS).take_while(fits).count()
}

impl Namespace {
    /// Returns when the steps up to `upto` are flushed.
    pub(super) async fn until_told(&self, upto: u64) {
        let mut told = self.delegations.told.subscribe();
        if *told.borrow_and_update() >= upto {
            return;
        }
        let _wait = wire::trace::wait("delegated operations");
        self.delegations.state.lock().is_urgent = true;
        self.delegations.hurry.notify_one();
        // The sender lives as long as this.
        let _ = told.wait_for(|told| *told >= upto).await;
    }

    /// Like [`Self::until_told`], but fails at the configured deadline.
    pub(super) async fn until_told_in_time(&self, upto: u64) -> Result<(), Error> {
        let deadline = self.rpc.config.deadline;
        let done = self.rpc.overloads.wait(&mut self.rpc.retry(), self.until_told(upto)).await;
        done.ok_or_else(|| Error::Deadline {
            what: "the namespace to apply delegated operations".to_owned(),
            waited_ms: deadline.as_millis() as u64,
            last: "it does not answer".to_owned(),
        })
    }

    /// Returns when the namespace has applied every delegated operation so far.
    pub(crate) async fn until_all_known(&self) -> Result<(), Error> {
        let taken = self.delegations.state.lock().taken;
        self.until_told_in_time(taken).await
    }

    /// Returns when all delegated operations so far are durable. For the arguments see
    /// [`Losses::tell`](super::Losses::tell).
    ///
    /// # Errors
    /// [`Error::SessionOver`] if steps were lost, and this caller has to report it.
    pub(crate) async fn sync_names(
        &self,
        told: u64,
        through: Option<(Ino, &SeenLosses)>,
    ) -> Result<(), Error> {
        self.until_all_known().await?;
        if self.delegations.losses.tell(told, through) { Err(Error::SessionOver) } else { Ok(()) }
    }

    /// Flushes steps until the client stops.
    pub(super) async fn keep_telling_steps(self: Arc<Self>) {
        let mut maps = self.rpc.session.map_changes();
        loop {
            let is_over = tokio::select! {
                () = self.delegations.untold.notified() => false,
                // Another leader term may have begun.
                Ok(()) = maps.changed() => false,
                () = self.rpc.stopped() => true,
            };
            if !is_over && !self.delegations.state.lock().is_urgent {
                let _ = timeout(GATHER, self.delegations.hurry.notified()).await;
            }
            // Never cancelled, because steps that have left the queue exist nowhere else.
            while self.tell_steps().await {}
            if is_over && self.delegations.state.lock().steps.is_empty() {
                return;
            }
        }
    }

    /// Flushes at most [`MAX_FLUSH_STEPS`] steps, and returns whether more are urgent. Without steps it only reserves
    /// new inode numbers, if the remaining ones are from another leader term.
    async fn tell_steps(self: &Arc<Self>) -> bool {
        let reign = self.rpc.map().reign;
        let (steps, numbers, upto, has_old_numbers, are_left) = {
            let mut state = self.delegations.state.lock();
            state.is_urgent = false;
            let count = count_fitting(&state.steps);
            let steps: Vec<DelegatedStep> = state.steps.drain(..count).collect();
            state.telling.clone_from(&steps);
            let upto = state.taken - state.steps.len() as u64;
            let are_left = !state.steps.is_empty();
            (steps, state.wanted_numbers(reign), upto, state.has_old_numbers(reign), are_left)
        };
        if steps.is_empty() && (!has_old_numbers || self.rpc.is_stopping()) {
            return false;
        }
        let (life, first) = (self.delegations.life, upto + 1 - steps.len() as u64);
        let dropped = self.take_dropped_leases();
        let answer = loop {
            let request = FsRequest::FlushDelegated {
                incarnation: life,
                first,
                steps: steps.clone(),
                reserve: numbers,
            };
            let (asked, until) = (RequestTime::now(), self.rpc.deadline());
            let sent = async {
                if steps.iter().any(|step| may_free_a_file(&step.op)) {
                    self.send_opens().await?;
                }
                self.rpc.call((&request, dropped.clone()), until, |_| Ok(())).await.map(|answer| answer.reply)
            };
            match sent.await {
                Ok(reply) => {
                    self.rpc.session.note_told(asked);
                    break Ok(reply);
                }
                // Steps wait while the namespace is unreachable. Each retry is a new request: while one is open, the
                // namespace keeps the replies to all later ones, and it has space for only some thousands. A request
                // that is opening a new session also keeps other tasks from doing so.
                Err(Error::Deadline { .. }) => {}
                Err(error) => break Err(error),
            }
        };
        match answer {
            Ok(FsReply::Flushed {
                reserved: numbers, layouts, failures, is_near_quota: is_scarce, ..
            }) => {
                self.delegations.state.lock().add_numbers(numbers, reign, self.rpc.map().reign);
                if let Some(observer) = self.observer() {
                    layouts.into_iter().for_each(|(ino, layout)| observer.clone().placed(ino, layout));
                }
                for (number, error) in failures {
                    self.could_not(steps.get(number as usize), &error.into());
                }
                if is_scarce {
                    self.give_all_delegations();
                }
            }
            answer => {
                let error = answer.err().unwrap_or_else(|| {
                    Error::unexpected("the namespace", "an acknowledgement of delegated operations")
                });
                self.give_all_delegations();
                // Others are asked for with the next directory.
                self.delegations.state.lock().numbers.clear();
                steps.iter().for_each(|step| self.could_not(Some(step), &error));
            }
        }
        let mut state = self.delegations.state.lock();
        state.telling.clear();
        state.last_of.retain(|_, last| *last > upto);
        let more =
            state.is_urgent || are_left || state.steps.len() >= MAX_FLUSH_STEPS || self.rpc.is_stopping();
        drop(state);
        self.delegations.told.send_replace(upto);
        if !more {
            // Those that came meanwhile have their time to gather.
            self.delegations.untold.notify_one();
        }
        more
    }

    /// The payload of a flush.
    fn take_dropped_leases(&self) -> Bytes {
        let dropped = std::mem::take(&mut self.delegations.state.lock().dropped);
        if dropped.is_empty() {
            return Bytes::new();
        }
        ReadLeaseRequest { dropped: Since(dropped), ..ReadLeaseRequest::default() }.to_payload()
    }

    /// Records the loss of a step that a program saw succeed. Other clients changed the directory after the session
    /// ended.
    fn could_not(&self, step: Option<&DelegatedStep>, error: &Error) {
        let inodes = || step.iter().flat_map(|step| step.op.inodes());
        self.delegations.losses.note(inodes());
        if let Some(observer) = self.observer() {
            inodes().for_each(|ino| observer.step_lost(ino));
        }
        if let Some(DelegatedStep { op: DelegatedOp::Write { ino, data: content, .. }, .. }) = step {
            return self.could_not_write(*ino, content.len(), error);
        }
        tracing::error!(
            step = ?step.map(|step| &step.op), %error,
            "a metadata operation is lost: this machine made it while disconnected, and another client has changed \
             the directory since; look for .lost-INODE-NAME there, or in /lost+found"
        );
        add(&self.rpc.metrics.lost_pieces, 1);
        if let Some(DelegatedStep { op: DelegatedOp::Create { ino, .. }, .. }) = step
            && let Some(observer) = self.observer()
        {
            observer.not_stored(*ino);
        }
    }

    /// Reports the loss of a write to a small file.
    fn could_not_write(&self, ino: Ino, bytes: usize, error: &Error) {
        tracing::error!(
            inode = %ino, bytes, %error,
            "written data is lost: this machine wrote it while disconnected, and another client has changed the file \
             since"
        );
        self.rpc.metrics.lost(bytes as u64);
        if let Some(observer) = self.observer() {
            observer.not_stored(ino);
        }
    }
}
