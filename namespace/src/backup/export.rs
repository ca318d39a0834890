//! Sends the records of a database snapshot to the caller of a backup, page by page.
//!
//! A thread holds each snapshot, and reads one page ahead. It ends after the last page, when its caller has stopped asking,
//! or when the server drops its channel.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use wire::meta::{AuthorityText, BackupReply, BackupRequest};
use wire::status::Status;

use crate::backup::file;
use crate::context::Context;
use crate::error::Error;
use crate::store::db::DbSnapshot;
use crate::store::keys;

/// The size of a page. It fits into the header of a reply.
const PAGE_BYTES: usize = 512 << 10;
/// A snapshot keeps deleted records on the disk, so it is dropped when no page was read for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The most snapshots at once. A further one replaces the one that was read longest ago, whose caller has probably died.
const MAX_SNAPSHOTS: usize = 4;

/// The number of a page, and the channel for it.
type PageRequest = (u64, oneshot::Sender<Result<Bytes, Status>>);

/// Serves the requests of backups.
pub(crate) struct Exports {
    ctx: Arc<Context>,
    /// The id of each snapshot and the channel to its thread, the most recently used last.
    snapshots: Mutex<VecDeque<(u64, mpsc::Sender<PageRequest>)>>,
}

impl Exports {
    pub(crate) fn new(ctx: Arc<Context>) -> Self {
        Self { ctx, snapshots: Mutex::default() }
    }

    /// Serves a request.
    pub(crate) async fn serve(&self, request: BackupRequest) -> Result<BackupReply, Status> {
        match request {
            BackupRequest::Begin => self.begin().await,
            BackupRequest::Read { snapshot, page } => self.read(snapshot, page).await,
        }
    }

    async fn begin(&self) -> Result<BackupReply, Status> {
        self.ctx.check_leader()?;
        if self.ctx.is_rolled_back() {
            return Err(Status::NamespaceBehind);
        }
        self.ctx.log.read_barrier().await?;
        let failed = |error: &dyn std::fmt::Display| {
            tracing::warn!(%error, "could not begin a backup");
            Status::Busy
        };
        let [a, b, c, d, e, f, g, h, ..] = wire::net::pki::random_id().map_err(|error| failed(&error))?;
        let snapshot = u64::from_le_bytes([a, b, c, d, e, f, g, h]);
        let (db, (sender, requests)) = (self.ctx.db.clone(), mpsc::channel());
        std::thread::Builder::new()
            .name("namespace-backup".to_owned())
            .spawn(move || {
                db.with_snapshot(|state| export(state, Pages { requests, next: 0, last: Bytes::new() }))
            })
            .map_err(|error| failed(&error))?;
        let mut snapshots = self.snapshots.lock();
        if snapshots.len() >= MAX_SNAPSHOTS {
            snapshots.pop_front();
        }
        snapshots.push_back((snapshot, sender));
        let authority = self.ctx.config.authority.as_ref().map(|authority| AuthorityText(authority.to_pem()));
        Ok(BackupReply::Begun { snapshot, authority, servers: self.ctx.servers() })
    }

    async fn read(&self, snapshot: u64, page: u64) -> Result<BackupReply, Status> {
        let (reply, answer) = oneshot::channel();
        {
            let mut snapshots = self.snapshots.lock();
            let found =
                snapshots.iter().position(|(id, _)| *id == snapshot).and_then(|at| snapshots.remove(at));
            snapshots.extend(found.filter(|(_, thread)| thread.send((page, reply)).is_ok()));
        }
        let Ok(bytes) = answer.await else { return Ok(BackupReply::Expired) };
        if bytes.as_ref().is_ok_and(Bytes::is_empty) {
            self.snapshots.lock().retain(|(id, _)| *id != snapshot);
        }
        bytes.map(BackupReply::Page)
    }
}

/// The thread's end of the channel.
struct Pages {
    requests: mpsc::Receiver<PageRequest>,
    next: u64,
    /// The page before `next`, for a caller that has lost the reply.
    last: Bytes,
}

impl Pages {
    /// Waits until the caller asks for the next page. Breaks if it never does.
    fn deliver(&mut self, page: Result<Bytes, Status>) -> ControlFlow<()> {
        while let Ok((number, reply)) = self.requests.recv_timeout(IDLE_TIMEOUT) {
            // A caller that no longer waits for a reply asks again.
            if number == self.next {
                (self.next, self.last) = (number + 1, page.clone().unwrap_or_default());
                drop(reply.send(page));
                return ControlFlow::Continue(());
            } else if self.next.checked_sub(1) == Some(number) {
                drop(reply.send(Ok(self.last.clone())));
            }
        }
        ControlFlow::Break(())
    }

    /// Delivers pages from the start of `buffer`, while it has at least `least` bytes.
    fn drain(&mut self, buffer: &mut Vec<u8>, least: usize) -> ControlFlow<()> {
        while buffer.len() >= least {
            let rest = buffer.split_off(buffer.len().min(PAGE_BYTES));
            self.deliver(Ok(std::mem::replace(buffer, rest).into()))?;
        }
        ControlFlow::Continue(())
    }
}

fn export(state: &DbSnapshot<'_>, mut pages: Pages) {
    let mut buffer = Vec::new();
    let scanned = state.scan_uncached(&mut |key, value| {
        // The restored server begins a new log.
        if key != keys::RAFT {
            file::encode_record(&mut buffer, key, value);
        }
        if pages.drain(&mut buffer, PAGE_BYTES).is_break() {
            Err(Error::Abandoned)
        } else {
            Ok(ControlFlow::Continue(()))
        }
    });
    let last = match scanned {
        Ok(()) => pages.drain(&mut buffer, 1).is_continue().then(|| Ok(Bytes::new())),
        Err(Error::Abandoned) => None,
        Err(error) => {
            tracing::error!(%error, "could not read the namespace's store for a backup");
            Some(Err(Status::from(&error)))
        }
    };
    if last.is_none_or(|last| pages.deliver(last).is_break()) {
        tracing::info!("dropped the snapshot of an unfinished backup");
    }
}
