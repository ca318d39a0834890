//! One file in the cluster, and this client's lease and stored state of it.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use wire::id::DataVersion;
use wire::meta::{Attr, Timestamp};

use super::judge::{ChangeId, Judge};
use super::schedule::{Schedule, Step};
use super::{INO, to_bytes, to_cells};
use crate::client::file::{Content, ContentToken, Inode};
use crate::client::lease::blank_attr;
use crate::client::page_cache::POLL_PERIOD;
use crate::client::page_cache::source::Source;
use crate::error::Error;

/// A change of the file's content, in cells.
#[derive(Debug, Clone, Copy)]
pub(super) enum Edit {
    Write { offset: usize, len: usize },
    Append { len: usize },
    Truncate { size: usize },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Lease {
    None,
    Read,
    Write,
}

#[derive(Debug)]
struct State {
    cells: Vec<u8>,
    token: ContentToken,
    lease: Lease,
    /// What the client has stored. Its own changes enter it at once.
    stored: ContentToken,
}

#[derive(Debug)]
pub(super) struct Cluster {
    pub(super) schedule: Schedule,
    pub(super) judge: Mutex<Judge>,
    pub(super) inode: Arc<Inode>,
    state: Mutex<State>,
    runtime: Handle,
}

pub(super) fn attr_of(token: ContentToken) -> Attr {
    Attr { size: token.size, mtime: token.mtime, ..blank_attr(INO) }
}

impl Cluster {
    pub(super) fn new(schedule: Schedule) -> Self {
        let token = ContentToken { version: DataVersion(1), mtime: Timestamp::default(), size: 0 };
        Self {
            schedule,
            judge: Mutex::new(Judge::new()),
            inode: Arc::new(Inode::new(INO)),
            state: Mutex::new(State { cells: Vec::new(), token, lease: Lease::None, stored: token }),
            runtime: Handle::current(),
        }
    }

    pub(super) fn size(&self) -> usize {
        self.state.lock().cells.len()
    }

    /// The content, if a lease shows it.
    pub(super) fn leased(&self) -> Option<ContentToken> {
        let state = self.state.lock();
        (state.lease != Lease::None).then_some(state.token)
    }

    /// The content that the lease or the namespace shows. The client does not store it.
    pub(super) async fn getattr(&self) -> ContentToken {
        if let Some(token) = self.leased() {
            return token;
        }
        self.schedule.before(Step::Network).await;
        let token = self.state.lock().token;
        self.schedule.before(Step::Network).await;
        let mut state = self.state.lock();
        // The leader does not lease an inode that it has just recalled.
        if state.lease == Lease::None && state.token == token && !self.schedule.one_in(3) {
            state.lease = Lease::Read;
        }
        if state.stored.mtime > token.mtime { state.stored } else { token }
    }

    /// Stores the content after all changes that have returned.
    pub(super) async fn make_current(&self) -> ContentToken {
        let token = self.getattr().await;
        self.learn(&mut self.state.lock(), token);
        token
    }

    fn learn(&self, state: &mut State, token: ContentToken) {
        self.inode.state().foreign_writes += u64::from(token.version != state.stored.version);
        self.store(state, token);
    }

    fn store(&self, state: &mut State, token: ContentToken) {
        state.stored = token;
        self.inode.state().stored.attr.size = token.size;
    }

    /// Returns whether the lease was one for writing.
    pub(super) fn end_lease(&self) -> bool {
        std::mem::replace(&mut self.state.lock().lease, Lease::None) == Lease::Write
    }

    /// A change by this client, under a write lease.
    pub(super) async fn change(&self, change: ChangeId, edit: Edit) -> ContentToken {
        if self.state.lock().lease != Lease::Write || self.schedule.one_in(4) {
            self.schedule.before(Step::Network).await;
        }
        let mut state = self.state.lock();
        let before = state.token;
        self.learn(&mut state, before);
        state.token.version.0 += u64::from(state.lease != Lease::Write);
        state.lease = Lease::Write;
        let token = self.apply(&mut state, change, edit);
        self.store(&mut state, token);
        token
    }

    /// A change by another client, which has recalled the lease.
    pub(super) fn change_elsewhere(&self, change: ChangeId, edit: Edit) {
        let mut state = self.state.lock();
        state.token.version.0 += 1;
        self.apply(&mut state, change, edit);
    }

    fn apply(&self, state: &mut State, change: ChangeId, edit: Edit) -> ContentToken {
        let mut judge = self.judge.lock();
        let old_size = state.cells.len();
        let written = match edit {
            Edit::Write { offset, len } => offset..offset + len,
            Edit::Append { len } => old_size..old_size + len,
            Edit::Truncate { size } => {
                state.cells.truncate(size);
                judge.truncated(change, size);
                size..size
            }
        };
        state.cells.resize(state.cells.len().max(written.end), 0);
        state.cells[written.clone()].fill(change);
        judge.extended(change, old_size..written.end);
        judge.stored(change, old_size..written.start, Some(0));
        judge.stored(change, written, Some(change));
        state.token.size = to_bytes(state.cells.len());
        state.token.mtime.secs += 1;
        self.schedule.note("stored", format_args!("{change} {edit:?}: {:?}", state.cells));
        state.token
    }

    /// The bytes of the present content, which the client stores first.
    fn bytes(&self, offset: u64, len: usize) -> Bytes {
        let mut state = self.state.lock();
        let token = state.token;
        self.learn(&mut state, token);
        let cells = state.cells.iter().skip(to_cells(offset)).take(to_cells(len as u64));
        cells.map(|cell| vec![*cell; to_bytes(1) as usize]).collect::<Vec<_>>().concat().into()
    }

    fn with_content(&self, token: ContentToken) -> (Attr, Content) {
        let is_stored = self.state.lock().stored.version == token.version;
        let foreign_writes = is_stored.then(|| self.inode.state().foreign_writes);
        (attr_of(token), Content { token, others_write: false, foreign_writes })
    }
}

impl Source for Arc<Cluster> {
    type File = ();

    fn known_content(&self, _: &Inode) -> Option<(Attr, Content)> {
        self.leased().map(|token| self.with_content(token))
    }

    async fn content(&self, inode: &Arc<Inode>) -> Result<(Attr, Content), Error> {
        if let Some(known) = self.known_content(inode) {
            return Ok(known);
        }
        Ok(self.with_content(self.make_current().await))
    }

    fn try_read_pages(&self, _: &(), offset: u64, len: usize) -> Option<Bytes> {
        (self.leased().is_some() && self.schedule.one_in(2)).then(|| self.bytes(offset, len))
    }

    async fn read_pages(&self, _: &(), offset: u64, len: usize) -> Result<Bytes, Error> {
        self.make_current().await;
        let bytes = self.bytes(offset, len);
        self.schedule.before(Step::FetchData).await;
        Ok(bytes)
    }

    fn runtime(&self) -> &Handle {
        &self.runtime
    }

    fn spawn_blocking<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        let cluster = self.clone();
        tokio::spawn(async move {
            cluster.schedule.before(Step::OwnThread).await;
            let outcome = work.await;
            cluster.schedule.before(Step::OwnThread).await;
            outcome
        })
    }

    async fn pause(&self) {
        tokio::time::sleep(POLL_PERIOD * (1 + self.schedule.below(8) as u32)).await;
    }
}
