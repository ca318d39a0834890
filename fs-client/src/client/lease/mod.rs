//! What the namespace grants to this client, and the requests that have to respect those grants.
//!
//! | module | grant |
//! |---|---|
//! | `write` | the write lease of one file, as a state machine |
//! | `read` | read leases: cached attributes, extended attributes and directory entries |
//! | `delegation` | directory write delegations |
//! | `notices` | opens, closes and releases that the client reports in batches |
//! | `guards` | operations that depend on a lock |
//! | `saved` | what a successor process gets of all these |

mod delegation;
pub(crate) mod guards;
mod notices;
mod read;
mod saved;
mod write;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use tokio::time::Instant;
use wire::id::{Ino, SessionId};
use wire::layout::FileLayout;
use wire::meta::{Attr, FileKind, FsReply, FsRequest, Timestamp};
use wire::status::FsError;

pub(crate) use delegation::{OpenDir, SeenLosses};
pub(crate) use read::{Borrower, Cover, Listed, ListedEntry};
pub(crate) use saved::SavedNamespace;
pub(crate) use write::{Grant, Need, Next, RecallStep, WriteLease};

use super::rpc::{Answer, Rpc};
use crate::error::Error;

/// Notifies the file layer of the outcome of delegated operations. No method may wait.
pub(crate) trait Observer: Send + Sync {
    /// The namespace has chosen the layout of a new file.
    fn placed(self: Arc<Self>, ino: Ino, layout: FileLayout);
    /// The namespace has refused to create a file, or to store its inline data.
    fn not_stored(self: Arc<Self>, ino: Ino);
    /// A delegated operation that has changed this inode is lost.
    fn step_lost(&self, ino: Ino);
}

/// The namespace as the client sees it through its leases and delegations.
pub(crate) struct Namespace {
    pub(crate) rpc: Arc<Rpc>,
    pub(crate) leases: read::Leases,
    pub(crate) delegations: delegation::Delegations,
    pub(crate) notices: notices::Notices,
    changes: AtomicU64,
    observer: OnceLock<Weak<dyn Observer>>,
}

/// The attributes of an inode of which nothing is known. Its layout is invalid, like that of a file that the namespace
/// has yet to place.
pub(crate) fn blank_attr(ino: Ino) -> Attr {
    let never = Timestamp { secs: i64::MIN, nanos: 0 };
    Attr {
        ino,
        kind: FileKind::File,
        mode: 0,
        nlink: 0,
        uid: 0,
        gid: 0,
        rdev: 0,
        size: 0,
        allocated_bytes: 0,
        atime: never,
        mtime: never,
        ctime: never,
        btime: never,
        layout: FileLayout { chunk_bytes: 0, ..FileLayout::default() },
        xattrs: u32::MAX,
        kept: false,
        layered: false.into(),
        is_volume: false.into(),
        data: Default::default(),
        known_holes: Default::default(),
        written: Default::default(),
        changes: Default::default(),
    }
}

impl Namespace {
    pub(crate) fn new(rpc: Arc<Rpc>) -> Arc<Self> {
        let (leases, delegations, notices, changes, observer) = Default::default();
        Arc::new(Self { rpc, leases, delegations, notices, changes, observer })
    }

    /// Starts the background work.
    pub(crate) fn start(self: &Arc<Self>, observer: Weak<dyn Observer>) {
        self.observer.get_or_init(|| observer);
        self.rpc.run_until_stopped(self.clone().keep_sending_notices());
    }

    fn observer(&self) -> Option<Arc<dyn Observer>> {
        self.observer.get()?.upgrade()
    }

    /// Counts this client's attribute flushes and delegated operations. A reply may be out of date if the count has
    /// risen since its request.
    pub(crate) fn changes(&self) -> u64 {
        self.changes.load(Ordering::SeqCst)
    }

    pub(crate) fn note_change(&self) {
        self.changes.fetch_add(1, Ordering::SeqCst);
    }

    /// Forgets what the ended session was granted. `next` takes its place.
    pub(crate) fn session_ended(&self, next: SessionId) {
        self.leases.forget();
        self.lose_delegations(next);
    }

    /// Sends a request after the delegated operations that it may depend on.
    pub(crate) async fn fs(&self, request: FsRequest) -> Result<FsReply, Error> {
        self.fs_until(request, self.rpc.deadline()).await
    }

    /// The same with a deadline.
    pub(crate) async fn fs_until(&self, request: FsRequest, deadline: Instant) -> Result<FsReply, Error> {
        self.call(request, None, deadline).await.map(|answer| answer.reply)
    }

    /// The same in one session.
    ///
    /// # Errors
    /// Among others [`Error::SessionOver`] if that session has ended.
    pub(crate) async fn fs_in(&self, session: SessionId, request: FsRequest) -> Result<FsReply, Error> {
        self.call(request, Some(session), self.rpc.deadline()).await.map(|answer| answer.reply)
    }

    /// The general form, which also returns the session of the reply.
    pub(crate) async fn call(
        &self,
        request: FsRequest,
        only_in: Option<SessionId>,
        deadline: Instant,
    ) -> Result<Answer, Error> {
        self.rpc.may_ask(&request)?;
        if matches!(request, FsRequest::Unlink { .. } | FsRequest::Rename { .. }) {
            // The file that loses its last link may be open here.
            self.send_opens().await?;
        }
        let calling = self.before_call(&request, deadline).await?;
        let answer = self.call_at_once(&request, only_in, deadline).await;
        match (&answer, calling) {
            (Ok(answer), Some(calling)) => calling.answered(Some(&answer.reply)),
            (Err(Error::Fs(_)), Some(calling)) => calling.answered(None),
            // Dropping `calling` records that the outcome is unknown.
            _ => {}
        }
        // No read lease covers a delegated inode, so the request has released none.
        self.leases
            .take_back(request.inode().filter(|ino| request.is_mutation() && self.is_own(*ino)).into_iter());
        answer
    }

    /// Sends a request that depends on no delegated operation.
    async fn ask_fs(&self, request: FsRequest, deadline: Instant) -> Result<FsReply, Error> {
        self.call_at_once(&request, None, deadline).await.map(|answer| answer.reply)
    }

    async fn call_at_once(
        &self,
        request: &FsRequest,
        only_in: Option<SessionId>,
        deadline: Instant,
    ) -> Result<Answer, Error> {
        // The delegation knows more about the inodes in it than a read lease could.
        let leases_entries = matches!(request, FsRequest::List(list) if list.with_attrs);
        let is_own = !leases_entries && request.inode().is_some_and(|ino| self.is_own(ino));
        let asking = if is_own { None } else { self.leases.ask(request) };
        let beside = asking.as_ref().map(read::Asking::payload).unwrap_or_default();
        let may_send = |session| {
            guards::before_request(request, session)?;
            if only_in.is_some_and(|only| only != session) { Err(Error::SessionOver) } else { Ok(()) }
        };
        let mut answer = self.rpc.call((request, beside), deadline, may_send).await;
        if let Ok(Answer { reply, .. }) = &mut answer {
            self.drop_delegated_attrs(reply);
        }
        if let (Err(Error::Fs(FsError::NotFound)), Some(asking)) = (&answer, &asking) {
            asking.not_found(request);
        }
        match (&answer, asking) {
            (Ok(Answer { reply, beside, .. }), Some(asking)) => {
                let leased = if self.is_told_all(request, reply) { beside.clone() } else { Bytes::new() };
                asking.answered(request, Some(reply), &leased);
            }
            // The namespace has refused it, or its session has ended: it changes nothing from now on.
            (Err(Error::Fs(_) | Error::SessionOver | Error::InDoubt), Some(asking)) => {
                asking.answered(request, None, &[]);
            }
            _ => {}
        }
        answer
    }
}
