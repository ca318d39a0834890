//! The leader's table of the load that mounts report. It is only in memory, and a report expires after a few seconds.
//!
//! 1. A report counts for the host of its session. A restricted client chooses that name, so its credential becomes part
//!    of it (`restricted_client_neither_forges_load_nor_reads_paths`).
//! 2. A file with several links counts for no directory, because another user may have made its newest link
//!    (`load_is_summed_and_paths_are_filtered`).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use wire::id::{Ino, SessionId};
use wire::meta::load::{
    ClusterLoad, Consumer, ConsumerLoad, DirectoryLoad, DiskLoad, IoCounts, LoadReport, LoadRequest,
    MAX_REPORTED_CONSUMERS, MAX_REPORTED_INODES, MAX_ROWS, MAX_VM_NAME_BYTES, REPORT_EVERY, UsedInode,
    Workload, busiest,
};
use wire::meta::{ClusterReply, FileKind};
use wire::net::Peer;
use wire::status::Status;
use wire::version::Added;

use crate::bricks::Bricks;
use crate::coherence::Coherence;
use crate::context::Context;
use crate::error::Error;
use crate::store::records::{BackLink, Inode, Session, load};
use crate::store::{Read, keys};
use crate::tree::replicated::queries;

/// A report outlasts the pause before the next one.
const REPORT_EXPIRES_AFTER: Duration = REPORT_EVERY.saturating_mul(2);
/// The most mounts in the table.
const MAX_REPORTS: usize = 4096;
/// The most inodes whose directories one read looks up.
const MAX_RESOLVED_INODES: usize = 1024;
/// A longer host name loses its end, so that the reply fits into a message.
const MAX_HOST_CHARS: usize = 64;
/// A longer path loses its beginning, so that the reply fits into a message.
const MAX_PATH_BYTES: usize = 4096;

/// The last report of a mount.
struct Received {
    host: String,
    at: Instant,
    report: LoadReport,
}

impl Received {
    fn is_current(&self) -> bool {
        self.at.elapsed() < REPORT_EXPIRES_AFTER
    }
}

/// The reports of the mounts.
pub(crate) struct Load {
    ctx: Arc<Context>,
    bricks: Arc<Bricks>,
    coherence: Arc<Coherence>,
    reports: Mutex<BTreeMap<SessionId, Arc<Received>>>,
}

impl Load {
    pub(crate) fn new(ctx: Arc<Context>, bricks: Arc<Bricks>, coherence: Arc<Coherence>) -> Self {
        Self { ctx, bricks, coherence, reports: Mutex::default() }
    }

    pub(crate) async fn serve(
        &self,
        peer: &Peer,
        session: Option<SessionId>,
        request: LoadRequest,
    ) -> Result<ClusterReply, Status> {
        match request {
            LoadRequest::Report(report) => self.record(peer, self.coherence.session(session)?, report),
            LoadRequest::Read { paths_of } => {
                let hides_files = peer.restrictions.hides_files();
                self.read(move |uid| !hides_files && paths_of.is_none_or(|user| user == uid)).await
            }
        }
    }

    fn record(&self, peer: &Peer, session: SessionId, report: LoadReport) -> Result<ClusterReply, Status> {
        if !is_within_limits(&report) {
            return Err(Status::Malformed);
        }
        let record = load::<Session>(&*self.ctx.db, &keys::session(session));
        let record = record.map_err(|error| self.ctx.store_failed(&error))?.ok_or(Status::SessionGone)?;
        let mut host: String = record.host.chars().take(MAX_HOST_CHARS).collect();
        if peer.restrictions.any() {
            host = format!("{host} (credential {})", peer.identity.node);
        }
        let mut reports = self.reports.lock();
        if reports.remove(&session).is_none() {
            reports.retain(|_, received| received.is_current());
        }
        if reports.len() < MAX_REPORTS {
            reports.insert(session, Arc::new(Received { host, at: Instant::now(), report }));
        }
        Ok(ClusterReply::Done)
    }

    async fn read(
        &self,
        shows_paths_of: impl Fn(u32) -> bool + Send + 'static,
    ) -> Result<ClusterReply, Status> {
        let reports: Vec<Arc<Received>> =
            self.reports.lock().values().filter(|received| received.is_current()).cloned().collect();
        let disks = self.disks();
        let read = self.ctx.read_blocking(move |ctx| {
            let inodes = reports.iter().flat_map(|received| received.report.inodes.iter().copied());
            let inodes = top(inodes.filter(|(used, _)| shows_paths_of(used.uid)), MAX_RESOLVED_INODES);
            let directories = ctx.db.with_snapshot(|moment| directories(moment, inodes))?;
            Ok(ClusterLoad { directories, disks, ..of_consumers(&reports) })
        });
        Ok(ClusterReply::Load(Added(Box::new(read.await?))))
    }

    fn disks(&self) -> Vec<DiskLoad> {
        let map = self.ctx.map();
        let reports = self.bricks.heartbeats().reports();
        let mut disks = Vec::new();
        for (brick, report) in reports {
            if let Some(info) = map.bricks.get(&brick).filter(|info| info.alive) {
                disks.push(DiskLoad { brick, host: info.host.clone(), activity: *report.activity });
            }
        }
        disks.sort_by_key(|disk| Reverse(disk.activity));
        disks.truncate(MAX_ROWS);
        disks
    }
}

fn is_within_limits(report: &LoadReport) -> bool {
    let is_too_long =
        |workload: &Workload| matches!(workload, Workload::Vm(name) if name.len() > MAX_VM_NAME_BYTES);
    report.consumers.len() <= MAX_REPORTED_CONSUMERS
        && report.inodes.len() <= MAX_REPORTED_INODES
        && !report.consumers.iter().any(|(consumer, _)| is_too_long(&consumer.workload))
}

/// Adds up the rows with equal keys, and returns the busiest sums.
fn top<K: Ord>(rows: impl IntoIterator<Item = (K, IoCounts)>, most: usize) -> Vec<(K, IoCounts)> {
    let mut sums = BTreeMap::<K, IoCounts>::new();
    for (key, rates) in rows {
        *sums.entry(key).or_default() += rates;
    }
    busiest(sums, most)
}

/// The load without the directories and the disks.
fn of_consumers(reports: &[Arc<Received>]) -> ClusterLoad {
    let mut rows: Vec<(&Consumer, &String, IoCounts)> = Vec::new();
    let mut total = IoCounts::default();
    for received in reports {
        for (consumer, rates) in &received.report.consumers {
            rows.push((consumer, &received.host, *rates));
            total += *rates;
        }
    }
    rows.sort_by_key(|(_, _, rates)| rates.weight());
    // The last row of a consumer has its busiest host.
    let mut host_of = BTreeMap::<&Consumer, &String>::new();
    host_of.extend(rows.iter().map(|&(consumer, host, _)| (consumer, host)));
    let consumers = top(rows.iter().map(|&(consumer, _, rates)| (consumer, rates)), MAX_ROWS);
    let consumers = consumers.into_iter().map(|(consumer, rates)| ConsumerLoad {
        consumer: consumer.clone(),
        host: host_of.get(consumer).copied().cloned().unwrap_or_default(),
        rates,
    });
    let hosts = top(rows.iter().map(|&(_, host, rates)| (host, rates)), MAX_ROWS);
    ClusterLoad {
        total,
        consumers: consumers.collect(),
        users: top(rows.iter().map(|&(consumer, _, rates)| (consumer.uid, rates)), MAX_ROWS),
        hosts: hosts.into_iter().map(|(host, rates)| (host.clone(), rates)).collect(),
        ..ClusterLoad::default()
    }
}

/// The directory for which an inode counts.
fn directory_of(state: &dyn Read, ino: Ino) -> Result<Option<Ino>, Error> {
    Ok(match load::<Inode>(state, &keys::inode(ino))? {
        Some(inode) if inode.kind == FileKind::Directory => Some(ino),
        Some(inode) if inode.nlink == 1 => {
            load::<BackLink>(state, &keys::back_link(ino))?.map(|link| link.parent)
        }
        _ => None,
    })
}

fn directories(state: &dyn Read, inodes: Vec<(UsedInode, IoCounts)>) -> Result<Vec<DirectoryLoad>, Error> {
    let mut rows = Vec::new();
    for (used, rates) in inodes {
        rows.extend(directory_of(state, used.ino)?.map(|ino| (UsedInode { ino, ..used }, rates)));
    }
    let mut known_paths = BTreeMap::new();
    let mut directories = Vec::new();
    for (used, rates) in top(rows, MAX_ROWS) {
        let Some(mut path) = queries::path(state, used.ino, &mut known_paths)? else { continue };
        if path.is_empty() {
            path.push(b'/');
        }
        path.drain(..path.len().saturating_sub(MAX_PATH_BYTES));
        directories.push(DirectoryLoad { path: path.into(), uid: used.uid, rates });
    }
    Ok(directories)
}
