//! Runs the [jobs](wire::job) that the leader assigns to this client. Every client gets [merges](super::merges). Only the
//! worker of a brick server gets conversions and rebuilds, whose data passes through it.
//!
//! 1. The client runs a job once, however often the leader repeats it (`repeated_job_starts_once`).
//! 2. It sends a job's requests only in the session that has the job, and with the map that fences earlier workers.
//! 3. It stops a conversion or a rebuild that the leader has cancelled (`cancelled_job_stops`).
//! 4. All jobs follow the administrator's limit. A paused job has no request in flight and holds no lock
//!    (`jobs_follow_the_background_limit`).

mod convert;
mod rebuild;

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use wire::brick::WriteOp;
use wire::chunk::{ChunkKey, MAX_IO_BYTES};
use wire::id::{ChainId, Ino, MapEpoch, SessionId};
use wire::job::{Job, JobOutcome, JobReport, Task};
use wire::layout::FileLayout;
use wire::meta::{FsReply, FsRequest, LeaseRequest};
use wire::rate_limit::{BackgroundLimit, RateLimit};
use wire::version::Added;

use super::Files;
use super::merges::InPlace;
use crate::client::rpc::{Change, Stack};
use crate::error::Error;

/// How long the client remembers a job that has ended. The long poll that repeats a job lasts much less.
const REMEMBERED_FOR: Duration = Duration::from_secs(300);
/// The interval of the reports of progress, and the pause before a failed report is repeated.
const REPORT_EVERY: Duration = Duration::from_secs(2);

/// A job's id, with the session that has it.
type JobKey = (SessionId, u64);

/// The jobs that must not start again.
#[derive(Debug, Default)]
struct Known {
    started: HashSet<JobKey>,
    /// Those that have ended, oldest first.
    ended: VecDeque<(Instant, JobKey)>,
}

/// The jobs of a client.
#[derive(Debug, Default)]
pub(crate) struct Jobs {
    known: Mutex<Known>,
    /// The limit of all conversions and rebuilds together.
    pub(crate) copy_rate: OnceLock<RateLimit>,
    /// The administrator's limit on all jobs together.
    pub(super) limit: BackgroundLimit,
}

impl Jobs {
    /// Rule 1. Returns whether the job is new.
    fn begin(&self, job: JobKey) -> bool {
        self.known.lock().started.insert(job)
    }

    fn end(&self, job: JobKey, now: Instant) {
        let Known { started, ended } = &mut *self.known.lock();
        let forgotten = ended.partition_point(|(at, _)| *at + REMEMBERED_FOR <= now);
        for (_, old) in ended.drain(..forgotten) {
            started.remove(&old);
        }
        ended.push_back((now, job));
    }

    /// Whether no job runs, and none has ended after this time.
    pub(crate) fn is_idle_since(&self, since: Instant) -> bool {
        let Known { started, ended } = &*self.known.lock();
        started.len() == ended.len() && ended.back().is_none_or(|(at, _)| *at <= since)
    }
}

/// What all kinds of jobs have.
#[derive(Debug, Clone, Copy)]
pub(super) struct Assignment {
    pub(super) session: SessionId,
    pub(super) id: u64,
    /// See [`Job::map`].
    pub(super) map: MapEpoch,
}

/// A conversion or a rebuild in progress.
struct Copier {
    files: Arc<Files>,
    assignment: Assignment,
    copied_bytes: AtomicU64,
}

impl Files {
    /// Gives the jobs the limit of each new map, until the client stops.
    pub(super) async fn keep_limiting_jobs(self: Arc<Self>) {
        let mut maps = self.rpc.session.map_changes();
        loop {
            self.jobs.limit.set(*self.rpc.map().background);
            tokio::select! {
                Ok(()) = maps.changed() => {}
                () = self.rpc.stopped() => return,
            }
        }
    }

    /// Runs a job of a session in the background, unless it has started before.
    pub(super) fn start_job(self: &Arc<Self>, session: SessionId, job: &Job) {
        let (assignment, task) = (Assignment { session, id: job.id, map: job.map }, job.task.clone());
        if !self.jobs.begin((session, job.id)) {
            return;
        }
        let files = self.clone();
        self.rpc.runtime.spawn(async move {
            let copier =
                Arc::new(Copier { files: files.clone(), assignment, copied_bytes: AtomicU64::new(0) });
            let work = async {
                match task {
                    Task::Merge(task) => files.merge(assignment, InPlace::Merge(task)).await,
                    Task::Prune(task) => files.merge(assignment, InPlace::Prune(task.0)).await,
                    Task::Convert(task) => copier.run(Box::pin(copier.convert(&task))).await,
                    Task::Rebuild(task) => copier.run(Box::pin(copier.rebuild(task))).await,
                }
            };
            tokio::select! {
                () = work => {}
                () = files.rpc.stopped() => {}
            }
            files.jobs.end((session, assignment.id), Instant::now());
        });
    }
}

impl Copier {
    /// Returns when the job is reported or cancelled, or its session has ended.
    async fn run(&self, work: impl Future<Output = Result<JobOutcome, Error>>) {
        let work = async {
            self.files.rpc.reach_map(self.assignment.map).await?;
            work.await
        };
        let outcome = tokio::select! {
            biased;
            outcome = work => outcome,
            () = self.until_cancelled() => return,
        };
        let outcome = outcome.unwrap_or_else(|error| {
            tracing::warn!(job = self.assignment.id, %error, "a conversion or a rebuild has failed");
            JobOutcome::Failed(error.to_string())
        });
        while self.has_session() && self.report(outcome.clone()).await.is_none() {
            sleep(REPORT_EVERY).await;
        }
    }

    fn has_session(&self) -> bool {
        // A rolled-back namespace may not know the job.
        self.files.rpc.session.id() == self.assignment.session
            && !self.files.is_rolled_back_since(self.assignment.map)
    }

    /// Reports the progress (rule 3).
    async fn until_cancelled(&self) {
        while self.has_session() {
            sleep(REPORT_EVERY).await;
            let copied_bytes = self.copied_bytes.load(Ordering::Relaxed);
            if matches!(self.report(JobOutcome::Running { copied_bytes }).await, Some(FsReply::Superseded)) {
                return;
            }
        }
    }

    async fn report(&self, outcome: JobOutcome) -> Option<FsReply> {
        let Assignment { session, id, .. } = self.assignment;
        let request = FsRequest::Lease(LeaseRequest::ReportJob(Added(JobReport { id, outcome })));
        let reply = self.files.namespace.fs_in(session, request).await;
        reply.inspect_err(|error| tracing::debug!(job = id, %error, "could not report a job")).ok()
    }

    /// Runs work that copies so many bytes. It takes at least their time at the copy rate and at the administrator's limit.
    async fn paced<T>(&self, bytes: u64, work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        self.files.jobs.limit.passed(bytes).await;
        let pace = async {
            if let Some(rate) = self.files.jobs.copy_rate.get() {
                rate.passed(bytes).await;
            }
            Ok(())
        };
        let (done, ()) = tokio::try_join!(work, pace)?;
        self.copied_bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(done)
    }

    /// Returns when the bricks have committed these changes of a layer. A change of a fragment ignores the layout.
    async fn write(&self, (data, layout): (Ino, FileLayout), changes: Vec<Change>) -> Result<(), Error> {
        let target = || Ok((self.assignment.session, Stack::plain(data, layout)));
        self.files.share_blocks(target, changes, &mut BTreeMap::new()).await
    }
}

/// The writes for the consecutive parts of a whole fragment, in ascending order.
fn fragment_writes(chain: ChainId, key: ChunkKey, parts: impl IntoIterator<Item = Vec<u8>>) -> Vec<Change> {
    let (mut writes, mut offset) = (Vec::new(), 0);
    for part in parts.into_iter().map(Bytes::from) {
        for bytes in part.chunks(MAX_IO_BYTES as usize) {
            let write = Change::new(key.index, WriteOp::Write { offset }, part.slice_ref(bytes));
            writes.push(Change { chain: Some(chain), ..write });
            offset += bytes.len() as u32;
        }
    }
    writes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_job_starts_once() {
        let (jobs, now) = (Jobs::default(), Instant::now());
        let [first, second, of_next_session] =
            [(1, 7), (1, 8), (2, 7)].map(|(session, id)| (SessionId(session), id));
        assert_eq!(
            [first, first, second, of_next_session].map(|job| jobs.begin(job)),
            [true, false, true, true]
        );
        jobs.end(first, now);
        assert!(!jobs.begin(first), "the repetition has crossed the report");
        let later = now + REMEMBERED_FOR;
        jobs.end(second, later);
        assert_eq!(jobs.known.lock().started.len(), 2, "only the job that has ended long ago is forgotten");
        assert!(!jobs.is_idle_since(later), "one job runs");
        jobs.end(of_next_session, later);
        assert!(jobs.is_idle_since(later) && !jobs.is_idle_since(now));
    }
}
