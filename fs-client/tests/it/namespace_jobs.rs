//! The mock namespace's jobs, and the changes of layers that tests ask for. An unwritten clone stands in for a snapshot.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use namespace::coherence::replicated::clones;
use namespace::jobs::replicated::{conversions, table};
use namespace::reclaim::replicated::compaction;
use namespace::store::jobs::{Conversion, JobKey, Queue, Scope, Work, assignment, job, queued};
use namespace::store::layers::{LayerId, Owner, SealedLayer, owner, sealed, stack, users};
use namespace::store::{Read, keys};
use namespace::tree::replicated::inode_numbers::next_number;
use namespace::tree::replicated::layers;
use wire::id::{Ino, PoolId, SessionId};
use wire::job::{ConvertTask, Job, JobOutcome, JobReport, Task};
use wire::layer::{Layer, Placement};
use wire::meta::{CloneFile, FsReply};

use crate::cluster::until;
use crate::namespace::FakeNamespace;

/// The jobs that workers have got.
#[derive(Default)]
pub struct Jobs {
    last_id: u64,
    /// The jobs that are not cancelled, each with its last report.
    reports: BTreeMap<u64, Option<JobOutcome>>,
}

impl Jobs {
    pub fn record(&mut self, report: &JobReport) -> FsReply {
        match self.reports.get_mut(&report.id) {
            Some(Some(last)) if last.is_final() => {}
            Some(last) => *last = Some(report.outcome.clone()),
            None => return FsReply::Superseded,
        }
        FsReply::Done
    }
}

/// The sealed layer that has this data number.
fn layer_with(state: &dyn Read, data: Ino) -> LayerId {
    let Some(Owner::Layer(id, _)) = owner(state, data).unwrap() else { panic!("{data} is not sealed") };
    id
}

fn conversion_of(source: LayerId) -> JobKey {
    JobKey { queue: Queue::Conversions, number: source.0 }
}

impl FakeNamespace {
    fn send_job(&self, session: SessionId, id: u64, task: Task) {
        let job = Job { id, map: self.world.map.borrow().epoch, task };
        self.questions.lock().unwrap().unsent.entry(session).or_default().jobs.push(job);
        self.changed.notify_waiters();
    }

    /// Gives a job to a session, and returns its id. The state machine does not learn of the result.
    pub fn start_job(&self, session: SessionId, task: Task) -> u64 {
        let mut jobs = self.jobs.lock().unwrap();
        jobs.last_id += 1;
        let id = jobs.last_id;
        jobs.reports.insert(id, None);
        drop(jobs);
        self.send_job(session, id, task);
        id
    }

    pub fn cancel_job(&self, id: u64) {
        self.jobs.lock().unwrap().reports.remove(&id);
    }

    /// The last report of a job.
    pub fn report_of(&self, id: u64) -> Option<JobOutcome> {
        self.jobs.lock().unwrap().reports[&id].clone()
    }

    /// Has a session run a job. The job is repeated after its final report.
    pub async fn run_job(&self, session: SessionId, task: Task) -> JobOutcome {
        let id = self.start_job(session, task.clone());
        until("the report of the job", || self.report_of(id).is_some_and(|outcome| outcome.is_final())).await;
        self.send_job(session, id, task);
        self.report_of(id).unwrap()
    }

    /// Has a session run a job that waits in the state, and applies the result.
    async fn run_waiting_job(&self, session: SessionId, key: JobKey) -> JobOutcome {
        let order = self.edit(|txn| {
            table::assign(txn, key, session)?;
            let id = job(txn, key)?.and_then(|record| record.assignment).expect("the job is not ready");
            Ok(assignment(txn, id)?.unwrap().order)
        });
        let outcome = self.run_job(session, order.task).await;
        let report = JobReport { id: order.id, outcome };
        assert_eq!(self.edit(|txn| table::report(txn, session, &report)), FsReply::Done);
        report.outcome
    }

    pub fn layers_of(&self, ino: Ino) -> Vec<Layer> {
        self.read(|state| {
            let inode = state.inode(ino).unwrap();
            let stack = stack(state.store(), ino).unwrap();
            layers::list_below(state.store(), stack, &inode, inode.size).unwrap()
        })
    }

    /// Gives the empty file `to` the present content of `from`.
    pub async fn take_snapshot(&self, from: Ino, to: Ino) {
        for ino in [from, to] {
            self.recall_for_reader(None, ino).await.unwrap();
        }
        let clone = CloneFile { from, snapshot: None, to, len: self.size_of(from) };
        if clone.len == 0 {
            return;
        }
        let reply = self.edit(|txn| {
            // A snapshot shares layers of any pool. A clone does that only in a cluster that has had no other pool.
            Arc::make_mut(&mut txn.map).pools.last = PoolId::DEFAULT;
            clones::apply(txn, SessionId(0), &clone)
        });
        assert!(matches!(reply, FsReply::File(_)), "{reply:?}");
    }

    /// Merges or unseals the layers that have lost a user. It frees no layer, because it waits for no grace.
    pub async fn compact(&self, worker: SessionId) {
        while let Some(id) = self.first_released_layer() {
            let blocking = self.read(|state| compaction::blocking_file(state.store(), &state.map(), id));
            if let Some(file) = blocking.unwrap() {
                self.recall_for_reader(None, file).await.unwrap();
            }
            self.edit(|txn| {
                let ticket = sealed(txn, id)?.unwrap().released;
                compaction::compact(txn, ticket, id)
            });
            while let Some((key, _)) = self.read(|state| queued(state.store(), Queue::Merges).unwrap().pop())
            {
                self.run_waiting_job(worker, key).await;
            }
        }
    }

    /// The first layer that is queued for compaction and still has a user.
    fn first_released_layer(&self) -> Option<LayerId> {
        self.read(|state| {
            let queue = state.store().all(keys::RELEASED_LAYERS).unwrap();
            let mut released = queue.into_iter().map(|(key, _)| LayerId(keys::second(&key).unwrap()));
            released.find(|id| !users(state.store(), *id, 1).unwrap().is_empty())
        })
    }

    /// Seals a file, and begins to convert its layers at these depths: one, or several down to the lowest.
    /// `place` gets the size of the new layer.
    pub async fn conversion(
        &self,
        file: Ino,
        depths: Range<usize>,
        place: impl FnOnce(u64) -> Placement,
    ) -> ConvertTask {
        self.recall_for_reader(None, file).await.unwrap();
        let highest = self.layers_of(file)[depths.start].data;
        let scope = if depths.len() == 1 { Scope::Layer } else { Scope::OwnCopy };
        let task = self.edit(|txn| {
            let mut inode = txn.inode(file)?;
            layers::seal(txn, file, &mut inode)?;
            let source = layer_with(txn, highest);
            let key = conversion_of(source);
            let layer = SealedLayer { job: Some(key), ..sealed(txn, source)?.unwrap() };
            txn.put(keys::layer(source), &layer)?;
            let placement = place(layer.size);
            let data = Ino(next_number(txn));
            let target = conversions::add_target(txn, data, placement, layer.size, Some(key))?;
            let group_epochs = match &placement {
                Placement::Coded(coded) => {
                    coded.groups().iter().map(|id| txn.map.group(*id).unwrap().epoch).sum()
                }
                Placement::Replicated(_) => 0,
            };
            let conversion = Conversion { file, source, scope, target, group_epochs };
            table::add(txn, key, Work::Convert(conversion))?;
            Ok(conversions::task(txn, &txn.map, conversion)?.unwrap())
        });
        assert_eq!(task.layers.len(), depths.len());
        task
    }

    /// Has a session run a conversion, and uses the new layer if that succeeds.
    pub async fn convert(&self, session: SessionId, task: &ConvertTask) -> JobOutcome {
        let source = self.read(|state| layer_with(state.store(), task.layers[0].data));
        self.run_waiting_job(session, conversion_of(source)).await
    }
}
