//! Requests about files to the namespace, with their retries.
//!
//! 1. A change keeps its number through every retry, so the namespace applies it once (`lost_replies_do_not_repeat_changes`).
//! 2. A new session does not know that number. A metadata operation or attribute change whose outcome is unknown is not
//!    repeated there, because it could undo another client's work (`names_are_not_changed_again_in_another_session`,
//!    `attributes_are_not_changed_again_in_another_session`). An exclusive mount repeats attribute changes
//!    (`the_only_mount_cuts_and_sets_again_in_another_session`).

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use wire::id::{CallSeq, SessionId};
use wire::meta::volume::VolumeRequest;
use wire::meta::{FsReply, FsRequest, LeaseRequest, MetaCall, MetaReply, MetaRequest};
use wire::net::{CallError, Delivery};
use wire::status::{Advice, Status};

use super::retry::Retry;
use super::session::RequestTime;
use super::snapshots::virtual_inode;
use super::{Rpc, Service};
use crate::config::Sharing;
use crate::error::Error;
use crate::metrics::add;

/// The longest time for which the leader pauses a volume's writers before it answers the request for a snapshot.
const LONGEST_PAUSE: Duration = Duration::from_secs(8);

/// A reply of the namespace.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) reply: FsReply,
    /// The read leases that came with it.
    pub(crate) beside: Bytes,
    /// The session in which the request was answered.
    pub(crate) session: SessionId,
}

/// Opens and closes are numbered too, so that a late close does not undo a later open.
fn is_numbered(request: &FsRequest) -> bool {
    request.is_mutation()
        || matches!(request, FsRequest::Lease(LeaseRequest::Open { .. } | LeaseRequest::Opens { .. }))
}

/// How long the namespace may hold a request because it waits for other clients.
fn wait_of(request: &FsRequest) -> Duration {
    match request {
        FsRequest::Watch { wait_ms, .. } => Duration::from_millis(u64::from(*wait_ms)),
        FsRequest::Volume(request) if matches!(*request.0, VolumeRequest::Take(_)) => LONGEST_PAUSE,
        _ => Duration::ZERO,
    }
}

/// Whether a second execution could undo another client's work, or fail although the first one succeeded.
fn is_for_once(request: &FsRequest, sharing: Sharing) -> bool {
    use FsRequest as F;
    match request {
        F::Create { exclusive, .. } => *exclusive,
        F::Mkdir { .. } | F::Mknod { .. } | F::Symlink { .. } | F::Link { .. } => true,
        F::Unlink { .. } | F::Rmdir { .. } | F::Rename { .. } => true,
        F::Volume(request) => request.0.is_mutation(),
        _ if sharing == Sharing::Sole => false,
        F::Lease(LeaseRequest::Flush(flush)) => flush.then.is_some(),
        F::SetAttr { .. } | F::SetXattr { .. } | F::RemoveXattr { .. } => true,
        _ => false,
    }
}

/// Whether a request may have been applied despite this error. A server that no longer leads may have led when the
/// request arrived. A server that stops replies that it is busy, even if it has applied the request.
fn may_be_done(error: &CallError) -> bool {
    let has_not_begun = matches!(error, CallError::Status(Status::NamespaceBehind));
    !has_not_begun && error.delivery() == Delivery::Sent
}

/// Logs a request that may have been executed in a session that has ended.
fn not_again(request: &FsRequest) -> Error {
    // File data and attribute values stay out of the log.
    let request = match request {
        FsRequest::Lease(LeaseRequest::Flush(flush)) => format!("{:?} of inode {}", flush.then, flush.ino),
        FsRequest::SetXattr { ino, name, .. } => format!("attribute {name:?} of inode {ino}"),
        request => format!("{request:?}"),
    };
    tracing::warn!(
        %request,
        "the session ended before this request was answered: it may have been applied, and is not retried; check the \
         result"
    );
    Error::InDoubt
}

impl Rpc {
    /// Whether the namespace has not answered for most of the time that an operation may take.
    pub(crate) fn is_namespace_silent(&self) -> bool {
        self.session.unheard_for() >= self.config.deadline / 2
    }

    /// Sends a request until it has a final answer or the deadline passes. `may_send` can refuse each attempt.
    ///
    /// # Errors
    /// Among others [`Error::InDoubt`], see rule 2.
    pub(crate) async fn call(
        &self,
        (request, beside): (&FsRequest, Bytes),
        deadline: Instant,
        may_send: impl Fn(SessionId) -> Result<(), Error>,
    ) -> Result<Answer, Error> {
        let Some(ino) = virtual_inode(request) else {
            return self.call_namespace((request, beside), deadline, may_send).await;
        };
        // The box keeps the futures of all other requests small.
        let reply = Box::pin(self.call_virtual(ino, request, deadline)).await?;
        Ok(Answer { reply, beside: Bytes::new(), session: self.session.id() })
    }

    /// The same for a request that has no virtual inode.
    pub(super) async fn call_namespace(
        &self,
        (request, beside): (&FsRequest, Bytes),
        deadline: Instant,
        may_send: impl Fn(SessionId) -> Result<(), Error>,
    ) -> Result<Answer, Error> {
        self.may_ask(request)?;
        let number =
            if is_numbered(request) { Some(self.session.take_number_unless_frozen().await) } else { None };
        let seq = CallSeq(number.as_ref().map_or(0, |number| number.1));
        // The namespace keeps only the answers to changes.
        let _awaited = number.filter(|_| request.is_mutation());
        let mut call = MetaCall {
            session: None,
            seq,
            answered_below: CallSeq(0),
            request: MetaRequest::Fs(request.clone()),
        };
        // A retry gets the reply of the first attempt, with its time.
        let asked = RequestTime::now();
        let (mut retry, mut in_doubt) = (Retry::until(&self.metrics, deadline), false);
        loop {
            self.overloads.excuse(&mut retry, [Service::Namespace]);
            let session = self.session.id();
            if let Some(reply) = self.look_back(request, retry.deadline()).await {
                return reply.map(|reply| Answer { reply, beside: Bytes::new(), session });
            }
            if in_doubt && call.session != Some(session) && is_for_once(request, self.config.sharing) {
                return Err(not_again(request));
            }
            may_send(session)?;
            (call.session, call.answered_below) = (Some(session), self.session.answered_below());
            add(&self.metrics.meta_calls, 1);
            let attempt = retry.attempt(self.config.attempt_timeout + wait_of(request));
            let error = match self.meta_with_payload(&call, beside.clone(), attempt).await {
                Ok((MetaReply::Fs(reply), beside)) => {
                    // A leader that has lost its quorum still answers polls, but commits nothing.
                    if request.is_mutation() {
                        self.is_led();
                    }
                    self.clock.observe(&reply, asked);
                    return Ok(Answer { reply, beside, session });
                }
                Ok(_) => return Err(Error::unexpected("the namespace", "a filesystem reply")),
                Err(error) => error,
            };
            self.overloads.excuse(&mut retry, [Service::Namespace]);
            match error.advice() {
                Advice::GiveUp => return Err(Error::of_call("the namespace", error)),
                Advice::NewSession => self.reopen_session(session, retry.deadline()).await?,
                Advice::Retry | Advice::RefreshMap | Advice::TryOtherCopy => {
                    in_doubt |= may_be_done(&error);
                    retry.pause("the namespace", &error).await?;
                }
            }
        }
    }
}
