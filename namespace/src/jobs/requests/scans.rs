//! Examines files in pages, counts them, and starts their conversions. The administrator's requests and the leader's
//! own scans share this code.
//!
//! 1. Each queue of conversions has at most about [`WAITING_CONVERSIONS`] jobs. A page ends at a file for which its
//!    queue has no room (`tree_is_converted_through_a_short_queue`).
//! 2. A file outside its class gets a conversion, or an entry in the list of misplaced files.
//! 3. A page also ends at a file whose copy has to wait for [space](crate::jobs::space).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};
use tracing::debug;
use wire::id::{GroupId, Ino, SessionId};
use wire::map::ClusterMap;
use wire::meta::conversion::{FileCount, MAX_FAILURES, ScanAction, ScanCounts, ScanPage, TreeScan};
use wire::meta::{ClusterReply, FileKind, Timestamp};
use wire::status::Status;
use wire::version::Added;

use crate::command::Op;
use crate::command::snapshots::{LayerOp, Placing};
use crate::config::{SCAN_ENTRIES, SCAN_STEPS, WAITING_CONVERSIONS};
use crate::jobs::Jobs;
use crate::jobs::replicated::conversions::destination;
use crate::jobs::replicated::policy::{Ages, Judge, Plan, Verdict};
use crate::jobs::replicated::walk;
use crate::jobs::space::{Bulk, Fit, Ledger};
use crate::store::jobs::{JobKey, Queue, job, queued};
use crate::store::records::{Inode, load};
use crate::store::{Read, keys};
use crate::tree::replicated::{classes, trash};
use crate::txn::{TxnError, TxnResult};

/// How long a request waits for room in a full queue.
const ROOM_WAIT: Duration = Duration::from_secs(1);

/// What the examination of a page has found.
#[derive(Debug, Default)]
pub struct Findings {
    counts: ScanCounts,
    /// The command that acts on it.
    pub placing: Placing,
    /// The files whose write leases are in the way, with the holders.
    leased: BTreeMap<Ino, Vec<SessionId>>,
    /// Whether a queue, or a brick, has had no room for a file yet.
    pub is_stalled: bool,
}

/// The outcome of a file's examination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Examined {
    /// It needs nothing before the next scan, or the command takes its next step.
    Settled,
    /// It has to be examined again.
    Pending,
    /// It is not counted, because its step has no room in this page.
    Postponed,
}

/// Examines the files of one page in one state.
pub struct Examiner<'a> {
    jobs: &'a Jobs,
    state: &'a dyn Read,
    map: &'a ClusterMap,
    judge: Judge<'a>,
    action: ScanAction,
    /// How many more jobs each queue takes.
    room: BTreeMap<Queue, usize>,
    ledger: Ledger,
    /// The result so far.
    pub findings: Findings,
}

impl Examiner<'_> {
    /// Counts a regular file, and plans its next step.
    pub fn examine(&mut self, ino: Ino) -> TxnResult<Examined> {
        let inode = load::<Inode>(self.state, &keys::inode(ino))?;
        let Some(inode) = inode.filter(|inode| inode.kind == FileKind::File) else {
            self.forget_failures(ino);
            return Ok(Examined::Settled);
        };
        let file = FileCount { files: 1, bytes: inode.size };
        let verdict = match self.judge.verdict(ino, &inode) {
            Err(TxnError::Status(_)) => {
                self.count_failure(ino, file, "its layers are damaged; run `brickyard check`".to_owned());
                return Ok(Examined::Settled);
            }
            verdict => verdict?,
        };
        if self.action == ScanAction::Retry || !verdict.has_class {
            self.forget_failures(ino);
        }
        let examined = if let Some(key) = verdict.conversion {
            self.count_conversion(ino, file, key)?;
            Examined::Pending
        } else if let Some(plan) = &verdict.plan {
            self.advance((ino, &inode), &verdict, plan)?
        } else {
            // Its conversion may have failed for a command that treats it as cold.
            match self.lasting_failure(ino) {
                Some(reason) => self.count_failure(ino, file, reason),
                None => self.findings.counts.placed += file,
            }
            if self.jobs.attempts.lock().files.contains_key(&ino) {
                Examined::Pending
            } else {
                Examined::Settled
            }
        };
        if examined != Examined::Postponed {
            let counts = &mut self.findings.counts;
            verdict.pools.iter().for_each(|pool| *counts.pools.entry(*pool).or_default() += file);
            if verdict.is_underprotected {
                counts.underprotected += file;
            }
        }
        Ok(examined)
    }

    /// [`Self::examine`] for a file of a walk (invariant 2).
    fn visit(&mut self, ino: Ino) -> TxnResult<ControlFlow<()>> {
        match self.examine(ino)? {
            Examined::Postponed => return Ok(ControlFlow::Break(())),
            Examined::Pending if self.state.get(&keys::misplaced(ino))?.is_none() => {
                self.findings.placing.noted.push(ino);
            }
            Examined::Pending | Examined::Settled => {}
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Counts a file with a plan, and adds it to the command if nothing is in its way.
    fn advance(
        &mut self,
        (ino, inode): (Ino, &Inode),
        verdict: &Verdict,
        plan: &Plan,
    ) -> TxnResult<Examined> {
        let file = FileCount { files: 1, bytes: inode.size };
        let copy = self.copy_of((ino, inode), plan);
        let (sweep, now) = (self.jobs.ctx.config.sweep, Instant::now());
        let is_due = self.jobs.attempts.lock().files.get(&ino).map(|failure| failure.is_due(sweep, now));
        let (has_failed, pauses) = (is_due.is_some(), is_due == Some(false));
        let starts = self.action != ScanAction::Count && copy.is_ok() && !pauses && !plan.is_busy;
        if starts && let Ok(copy) = &copy {
            let queue = if verdict.is_underprotected { Queue::UrgentConversions } else { Queue::Conversions };
            let (room, needed) = (self.room.entry(queue).or_default(), usize::from(plan.transfer.is_some()));
            let waits =
                *room < needed || copy.is_some_and(|copy| self.ledger.fit(self.map, &copy) != Fit::Now);
            self.findings.is_stalled |= waits;
            if waits || self.findings.placing.files.len() >= SCAN_STEPS {
                return Ok(Examined::Postponed);
            }
            *room -= needed;
            if let Some(copy) = copy {
                self.ledger.promise(self.map, copy);
            }
            self.findings.placing.files.push(ino);
            let writers = if plan.seals { self.state.all(&keys::writers(ino))? } else { Vec::new() };
            for holder in writers.iter().filter_map(|(key, _)| keys::second(key)) {
                self.findings.leased.entry(ino).or_default().push(SessionId(holder));
            }
        }
        match copy.err().or_else(|| self.lasting_failure(ino)) {
            Some(reason) => self.count_failure(ino, file, reason),
            None => self.findings.counts.waiting += file,
        }
        // A failed file stays in the list, so the leader notices when it is deleted.
        Ok(if (verdict.is_foreign || has_failed) && !starts { Examined::Pending } else { Examined::Settled })
    }

    fn forget_failures(&self, ino: Ino) {
        self.jobs.attempts.lock().files.remove(&ino);
    }

    /// The copy that a plan makes, or why the plan cannot start until the cluster changes.
    fn copy_of(&self, (ino, inode): (Ino, &Inode), plan: &Plan) -> Result<Option<Bulk>, String> {
        let place = destination(self.map, (ino, inode), plan, &self.findings.placing.open_groups).map_err(
            |pool| {
                let name = self.map.pool(pool).map_or("?", |pool| pool.name);
                format!("bricks that pool {name} needs are down; see `brickyard status`")
            },
        )?;
        if self.jobs.attempts.lock().rejects(ino) {
            return Err("too many other conversions have failed".to_owned());
        }
        let Some((placement, transfer)) = place.copy.zip(plan.transfer) else { return Ok(None) };
        let copy = Bulk { placement, size: transfer.size, data_bytes: inode.allocated_bytes };
        match self.ledger.fit(self.map, &copy) {
            Fit::Never(shortage) => Err(shortage.describe(self.map)),
            Fit::Now | Fit::Later => Ok(Some(copy)),
        }
    }

    /// Why a file's conversions keep failing. The file counts as failed even while one is repeated.
    fn lasting_failure(&self, ino: Ino) -> Option<String> {
        let attempts = self.jobs.attempts.lock();
        attempts.files.get(&ino).filter(|failure| failure.is_lasting()).map(|failure| failure.reason.clone())
    }

    fn count_conversion(&mut self, ino: Ino, file: FileCount, key: JobKey) -> TxnResult<()> {
        if let Some(reason) = self.lasting_failure(ino) {
            self.count_failure(ino, file, reason);
            return Ok(());
        }
        let id = job(self.state, key)?.and_then(|record| record.assignment);
        let copied = id.and_then(|id| self.jobs.attempts.lock().progress.get(&id).copied());
        self.findings.counts.converting += file;
        self.findings.counts.copied_bytes += copied.unwrap_or(0).min(file.bytes);
        Ok(())
    }

    fn count_failure(&mut self, ino: Ino, file: FileCount, reason: String) {
        self.findings.counts.failed += file;
        if self.findings.counts.failures.len() < MAX_FAILURES {
            self.findings.counts.failures.push((ino, reason));
        }
    }
}

impl Jobs {
    /// Serves [`ClusterRequest::ScanTree`](wire::meta::ClusterRequest::ScanTree).
    pub(crate) async fn scan_tree(self: &Arc<Self>, scan: TreeScan) -> Result<ClusterReply, Status> {
        self.ctx.log.read_lease().await?;
        let mut ended = self.ended.subscribe();
        let (page, is_stalled) = self.scan_page(scan).await?;
        if is_stalled {
            // After a timeout, the caller gets the same cursor and asks again.
            let _ = timeout(ROOM_WAIT, ended.changed()).await;
        }
        Ok(ClusterReply::TreeScanned(Added(Box::new(page))))
    }

    /// Handles one page of a walk. Also returns whether a full queue has ended it.
    pub(in crate::jobs) async fn scan_page(
        self: &Arc<Self>,
        scan: TreeScan,
    ) -> Result<(ScanPage, bool), Status> {
        let TreeScan { cursor, action, cold_until } = scan;
        let walk = move |state: &dyn Read, examiner: &mut Examiner<'_>| {
            walk::page(state, cursor, SCAN_ENTRIES, &mut |ino| examiner.visit(ino))
        };
        let (next, mut findings) = self.examine(action, cold_until, walk).await?;
        let (counts, is_stalled) = (std::mem::take(&mut findings.counts), findings.is_stalled);
        if action != ScanAction::Count {
            self.act(findings).await?;
        }
        Ok((ScanPage { counts, next }, is_stalled))
    }

    /// Runs `page` with an examiner for a snapshot of the state.
    pub(in crate::jobs) async fn examine<T: Send + 'static>(
        self: &Arc<Self>,
        action: ScanAction,
        cold_until: Option<Timestamp>,
        page: impl FnOnce(&dyn Read, &mut Examiner<'_>) -> TxnResult<T> + Send + 'static,
    ) -> Result<(T, Findings), Status> {
        let (jobs, map) = (self.clone(), self.ctx.map());
        let mut ledger = Ledger::new(&map, self.bricks.heartbeats().reports());
        let progress = self.attempts.lock().progress.clone();
        let open_groups = self.open_groups(&map, &ledger);
        let ages = Ages { now: self.ctx.read_clock().time, cold_until };
        let read = move |state: &dyn Read| -> TxnResult<(T, Findings)> {
            let (classes, trashes) = (classes::read(state)?, trash::read(state)?);
            ledger.enter(state, &map, &progress)?;
            let mut room = BTreeMap::new();
            for queue in [Queue::UrgentConversions, Queue::Conversions] {
                let waiting =
                    queued(state, queue)?.iter().filter(|(_, record)| record.assignment.is_none()).count();
                room.insert(queue, WAITING_CONVERSIONS.saturating_sub(waiting));
            }
            let placing = Placing { cold_until, open_groups, ..Placing::default() };
            let (judge, findings) = (
                Judge::new(state, &map, (&classes, &trashes), ages),
                Findings { placing, ..Findings::default() },
            );
            let mut examiner =
                Examiner { jobs: &jobs, state, map: &map, judge, action, room, ledger, findings };
            Ok((page(state, &mut examiner)?, examiner.findings))
        };
        self.ctx
            .read_blocking(move |ctx| Ok(ctx.to_status(ctx.db.with_snapshot(|state| read(state)))))
            .await?
    }

    /// The groups for new coded layers. A pool without space offers all, so that the ledger names the reason.
    fn open_groups(&self, map: &ClusterMap, ledger: &Ledger) -> Vec<GroupId> {
        let mut groups = Vec::new();
        for pool in map.all_pools().filter(|pool| pool.redundancy.code().is_some()) {
            let mut open = self.bricks.open_groups(pool.id);
            open.retain(|group| ledger.has_space(map, *group));
            if open.is_empty() {
                open.extend(map.groups_in(pool.id).map(|group| group.id));
            }
            groups.append(&mut open);
        }
        groups
    }

    /// Recalls the write leases that are in the way, and proposes the command.
    pub(in crate::jobs) async fn act(&self, findings: Findings) -> Result<(), Status> {
        let Findings { placing, leased, .. } = findings;
        if placing.files.is_empty() && placing.noted.is_empty() && placing.forgotten.is_empty() {
            return Ok(());
        }
        for holder in leased.values().flatten() {
            self.coherence.evict_if_abandoned(*holder);
        }
        // The command skips the files that still have a writer.
        let turns = self.coherence.without_writers(BTreeSet::from_iter(leased.into_keys())).await;
        if let Err(status) = &turns {
            debug!(%status, "could not recall all write leases for conversions");
        }
        let starts = !placing.files.is_empty();
        self.ctx.propose(Op::Layers(Added(LayerOp::Place(placing)))).await?;
        if starts {
            self.added.notify_one();
        }
        Ok(())
    }
}
