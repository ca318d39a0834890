//! The mock namespace's recalls and glimpses. They follow `namespace/src/coherence/requests/{write_leases,glimpse}.rs`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use namespace::coherence::replicated::write_leases::mode_for;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout_at};
use wire::id::{DataVersion, Ino, SessionId};
use wire::meta::{
    Attr, Denial, FLAGS_XATTR, FileLease, FsReply, FsRequest, LeaseRecalls, LeaseRequest, MetaCall,
    RecalledFor, Written,
};
use wire::status::Status;

use crate::namespace::FakeNamespace;
use crate::namespace_leader::Answer;
use crate::namespace_machine::State;

/// A request that has waited so long for other sessions is answered with "busy".
const PATIENCE: Duration = Duration::from_secs(5);
const ASK_AGAIN: Duration = Duration::from_secs(1);

type Grants = Vec<(SessionId, DataVersion)>;

/// The questions to the holders of write leases.
#[derive(Default)]
pub struct Questions {
    /// The next map poll of each session gets these.
    pub unsent: HashMap<SessionId, LeaseRecalls>,
    /// The answers to glimpses, by number.
    pub answers: HashMap<u64, Option<Written>>,
    glimpses: u64,
    recalls: u64,
    /// The writers of a file get their turns in order.
    queues: HashMap<Ino, Arc<tokio::sync::Mutex<()>>>,
}

impl FakeNamespace {
    /// How many recalls the namespace has made, repetitions included.
    pub fn recalls(&self) -> u64 {
        self.questions.lock().unwrap().recalls
    }

    /// Whether the map polls have fetched all recalls and glimpses.
    pub fn has_delivered_all(&self) -> bool {
        self.questions.lock().unwrap().unsent.is_empty()
    }

    /// Recalls the grants that conflict with a request, executes it, and adds glimpses to its reply.
    pub async fn after_recalls(&self, call: &MetaCall, request: &FsRequest) -> Answer {
        let is_repeated = |session| self.read(|state| state.has_answer(session, call.seq));
        let Some(session) = call.session.filter(|session| self.is_live(*session) && !is_repeated(*session))
        else {
            return self.fs(call, request);
        };
        let mut _turn = None;
        match *request {
            FsRequest::Lease(LeaseRequest::Acquire { ino, mode, resume }) => {
                // The requests in the queue wait for a holder, so a holder must not wait for them.
                if !self.lease_of(ino).grants.contains_key(&session) {
                    _turn = Some(self.enter_queue(ino).await?);
                }
                if !is_repeated(session) {
                    let conflicts = |state: &State| {
                        let mode = state.inode(ino).map_or(mode, |inode| mode_for(&inode, mode));
                        match state.lease(ino).grant(session, mode, resume) {
                            Err(Denial::Conflict(grants)) => grants,
                            _ => Grants::new(),
                        }
                    };
                    self.recall(ino, RecalledFor::Writer, conflicts).await?;
                }
            }
            FsRequest::SetXattr { ino, ref name, .. } if name == FLAGS_XATTR => {
                _turn = Some(self.enter_queue(ino).await?);
                self.recall(ino, RecalledFor::Writer, |state| state.lease(ino).others(Some(session))).await?;
            }
            FsRequest::RemoveXattr { ino, ref name, .. } if name == FLAGS_XATTR => {
                self.recall_for_reader(Some(session), ino).await?
            }
            FsRequest::SetAttr { ino, changes, .. } if changes.mtime.is_some() => {
                self.recall_for_reader(Some(session), ino).await?
            }
            FsRequest::Lease(LeaseRequest::Read { ino }) => {
                self.recall_for_reader(Some(session), ino).await?
            }
            FsRequest::Lease(LeaseRequest::RecallTree(top)) => {
                let tree = self.read(|state| state.tree(top.0));
                for ino in tree {
                    self.recall_for_reader(None, ino).await?;
                }
            }
            _ => {}
        }
        let mut reply = self.fs(call, request)?;
        match &mut reply {
            FsReply::Attr(attr) if !request.is_mutation() => self.glimpse(session, attr).await?,
            FsReply::Entries { entries, .. } => {
                for attr in entries.iter_mut().filter_map(|entry| entry.attr.as_mut()) {
                    self.glimpse(session, attr).await?;
                }
            }
            _ => {}
        }
        Ok(reply)
    }

    fn lease_of(&self, ino: Ino) -> FileLease {
        self.read(|state| state.lease(ino))
    }

    async fn enter_queue(&self, ino: Ino) -> Result<OwnedMutexGuard<()>, Status> {
        let queue = self.questions.lock().unwrap().queues.entry(ino).or_default().clone();
        timeout_at(Instant::now() + PATIENCE, queue.lock_owned()).await.map_err(|_| Status::Busy)
    }

    /// Waits for the grants that exist now, and for those that resume them.
    pub async fn recall_for_reader(&self, except: Option<SessionId>, ino: Ino) -> Result<(), Status> {
        let last = self.lease_of(ino).others(except).into_iter().map(|(_, grant)| grant).max();
        let left = |state: &State| {
            let lease = state.lease(ino);
            let is_earlier = |grant| Some(grant) <= last || Some(lease.first) <= last;
            let mut grants = lease.others(except);
            grants.retain(|(holder, grant)| is_earlier(*grant) && !self.is_partitioned(*holder));
            grants
        };
        self.recall(ino, RecalledFor::Reader, left).await
    }

    /// Recalls the grants that `in_the_way` finds, until it finds none. A partitioned holder is evicted.
    async fn recall(
        &self,
        ino: Ino,
        by: RecalledFor,
        in_the_way: impl Fn(&State) -> Grants,
    ) -> Result<(), Status> {
        let (until, mut asked, mut ask_again) = (Instant::now() + PATIENCE, Grants::new(), Instant::now());
        while Instant::now() < until {
            let changed = self.changed.notified();
            let grants = self.read(&in_the_way);
            if grants.is_empty() {
                return Ok(());
            }
            if Instant::now() >= ask_again || grants.iter().any(|grant| !asked.contains(grant)) {
                for (holder, grant) in &grants {
                    if self.is_partitioned(*holder) {
                        self.expire_session(*holder);
                        continue;
                    }
                    let mut questions = self.questions.lock().unwrap();
                    questions.recalls += 1;
                    questions.unsent.entry(*holder).or_default().leases.push((ino, *grant, by));
                }
                self.changed.notify_waiters();
                (asked, ask_again) = (grants, Instant::now() + ASK_AGAIN);
            }
            let _ = timeout_at(ask_again, changed).await;
        }
        Err(Status::Busy)
    }

    /// Adds the unflushed writes of other sessions to a file's attributes.
    async fn glimpse(&self, session: SessionId, attr: &mut Attr) -> Result<(), Status> {
        let holders = self.lease_of(attr.ino).others(Some(session));
        if holders.is_empty() {
            return Ok(());
        }
        let mut answers = Vec::new();
        for (holder, _) in holders {
            answers.extend(self.ask_holder(holder, attr.ino).await?);
        }
        // A holder may have flushed since the attributes were read.
        if let Ok(stored) = self.read(|state| state.attr(attr.ino)) {
            *attr = stored;
        }
        answers.sort_unstable_by_key(|written| written.mtime);
        answers.iter().for_each(|written| written.apply_to(attr));
        Ok(())
    }

    async fn ask_holder(&self, holder: SessionId, ino: Ino) -> Result<Option<Written>, Status> {
        let number = {
            let mut questions = self.questions.lock().unwrap();
            questions.glimpses += 1;
            questions.glimpses
        };
        let (until, mut ask_again) = (Instant::now() + PATIENCE, Instant::now());
        while Instant::now() < until {
            let changed = self.changed.notified();
            if !self.is_live(holder) || self.is_partitioned(holder) {
                return Ok(None);
            }
            if let Some(written) = self.questions.lock().unwrap().answers.remove(&number) {
                return Ok(written);
            }
            if Instant::now() >= ask_again {
                self.questions.lock().unwrap().unsent.entry(holder).or_default().glimpses.push((number, ino));
                self.changed.notify_waiters();
                ask_again = Instant::now() + ASK_AGAIN;
            }
            let _ = timeout_at(ask_again, changed).await;
        }
        Err(Status::Busy)
    }
}
