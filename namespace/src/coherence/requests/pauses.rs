//! Pauses the writers of a volume for a snapshot.
//!
//! The state machine takes a snapshot only of a volume without [`Activity`]. That alone makes the snapshot consistent.
//! A pause only brings such a moment about, so a new leader needs to know nothing of it.
//!
//! 1. During a pause, the leader recalls all leases and delegations in the volume, and holds back requests for new ones.
//!    It holds back nothing that a holder needs for its release (`snapshot_pauses_the_writers_of_its_volume`).
//! 2. A pause ends after [`pause_limit`](crate::Config::pause_limit) (`pause_ends_if_a_holder_keeps_its_lease`).
//! 3. No pause begins while a holder is unresponsive. The leader evicts that holder after
//!    [`holder_patience`](crate::Config::holder_patience) (`unresponsive_holder_delays_a_snapshot_until_its_eviction`).

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout, timeout_at};
use wire::id::{DataVersion, Ino, SessionId};
use wire::meta::volume::{VolumeRejection, VolumeReply};
use wire::meta::{Access, FsRequest, LeaseRequest, RecalledFor};
use wire::status::Status;

use super::dispatch::RequestHeader;
use super::write_leases::{RECALL_TIMEOUT, RESEND_AFTER};
use crate::coherence::Coherence;
use crate::coherence::replicated::activity::Activity;
use crate::command::{Answer, Caller, Op};
use crate::error::Error;
use crate::store::records::{Session, load};
use crate::store::{Read, keys};
use crate::sync::lock;
use crate::tree::replicated::volumes::Finder;

/// The least time between two searches for a volume's activity, because each reads all leases of the cluster.
const SEARCH_PAUSE: Duration = Duration::from_millis(5);

/// The pause of a volume. It ends when this is dropped.
struct Pause<'a> {
    coherence: &'a Coherence,
    volume: Ino,
    /// The grants that were recalled since `recalled_at`.
    recalled: BTreeSet<(Ino, (SessionId, DataVersion))>,
    recalled_at: Instant,
}

impl<'a> Pause<'a> {
    fn begin(coherence: &'a Coherence, volume: Ino) -> Self {
        coherence.leader.pauses.send_modify(|pauses| *pauses.entry(volume).or_default() += 1);
        Self { coherence, volume, recalled: BTreeSet::new(), recalled_at: Instant::now() }
    }

    /// Sends the recalls that are new, or may have been lost.
    fn recall(&mut self, activity: &Activity) -> Result<(), Status> {
        let coherence = self.coherence;
        if self.recalled_at.elapsed() >= RESEND_AFTER {
            (self.recalled, self.recalled_at) = (BTreeSet::new(), Instant::now());
        }
        for (ino, _) in &activity.leases {
            for grant in coherence.file_lease(*ino)?.others(None) {
                if self.recalled.insert((*ino, grant)) {
                    coherence.send_recall(*ino, grant, RecalledFor::Reader);
                }
            }
        }
        // A delegation has no grant number, so it is recorded under 0.
        let mut is_new =
            |(dir, holder): &(Ino, SessionId)| self.recalled.insert((*dir, (*holder, DataVersion(0))));
        let dirs: Vec<Ino> =
            activity.delegations.iter().filter(|held| is_new(held)).map(|(dir, _)| *dir).collect();
        let holders = lock(&coherence.leader.delegations).recall(None, &dirs);
        holders.into_iter().for_each(|holder| coherence.leader.recall_notifiers.notify(holder));
        Ok(())
    }
}

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        self.coherence.leader.pauses.send_modify(|pauses| {
            if let Some(others) = pauses.remove(&self.volume).and_then(|count| count.checked_sub(1))
                && others > 0
            {
                pauses.insert(self.volume, others);
            }
        });
    }
}

impl Coherence {
    /// Proposes a command that the state machine answers with `Busy` while the volume has activity.
    pub(crate) async fn propose_when_quiet(&self, volume: Ino, caller: Option<Caller>, op: Op) -> Answer {
        let propose = || self.ctx.propose_as(caller, op.clone());
        // An idle volume needs no pause. Nor does a retry that has its reply, or a request that is rejected anyway.
        match propose().await {
            Err(Status::Busy) => {}
            answer => return answer,
        }
        let until = Instant::now() + self.ctx.config.pause_limit;
        let (mut releases, mut pause) = (self.leader.releases.subscribe(), None);
        while Instant::now() < until {
            releases.borrow_and_update();
            let activity = self.activity(volume).await?;
            if let Some(rejection) = self.check_holders(&activity)? {
                return Ok(VolumeReply::from(rejection).into());
            }
            pause.get_or_insert_with(|| Pause::begin(self, volume)).recall(&activity)?;
            if activity.is_empty() {
                // A request that had passed before the pause began can still get a lease.
                match propose().await {
                    Err(Status::Busy) => {}
                    answer => return answer,
                }
            } else if let Some(ino) = activity.unfenced.first() {
                // The next round finds out how the wait has ended.
                let _ = timeout_at(until, self.bricks.wait_for_truncations(*ino)).await;
            } else {
                let _ = timeout_at(until.min(Instant::now() + RESEND_AFTER), releases.changed()).await;
            }
            sleep(SEARCH_PAUSE).await;
            self.ctx.check_leader()?;
            if *self.ctx.stopping.borrow() {
                return Err(Status::Busy);
            }
        }
        Ok(VolumeReply::from(VolumeRejection::Timeout).into())
    }

    async fn activity(&self, volume: Ino) -> Result<Activity, Status> {
        self.ctx
            .read_blocking(move |ctx| ctx.db.with_snapshot(|state| Activity::of(state, &ctx.map(), volume)))
            .await
    }

    /// Invariant 3.
    fn check_holders(&self, activity: &Activity) -> Result<Option<VolumeRejection>, Status> {
        for holder in activity.holders().collect::<BTreeSet<_>>() {
            if !self.is_unresponsive(holder) || self.evict_if_abandoned(holder) {
                continue;
            }
            let session = load(&*self.ctx.db, &keys::session(holder));
            if let Some(Session { host, mount, .. }) =
                session.map_err(|error| self.ctx.store_failed(&error))?
            {
                return Ok(Some(VolumeRejection::Unresponsive { host, mount }));
            }
        }
        Ok(None)
    }

    /// Has a session evicted that blocks background work, if it has been silent for long. Returns whether it has.
    pub(crate) fn evict_if_abandoned(&self, session: SessionId) -> bool {
        let (now, patience) = (Instant::now(), self.ctx.config.holder_patience);
        self.sessions().evict_if_silent_for(session, patience, now, now + RESEND_AFTER * 2)
    }

    /// Holds back a request for a new lease or delegation while its volume is paused.
    ///
    /// # Errors
    /// [`Status::Busy`] if the pause takes long. The client repeats its request.
    pub(super) async fn wait_out_pause(
        &self,
        header: RequestHeader,
        request: &FsRequest,
    ) -> Result<(), Status> {
        if self.leader.pauses.borrow().is_empty() {
            return Ok(());
        }
        let volumes = volumes_to_wait_for(&*self.ctx.db, header, request)
            .map_err(|error| self.ctx.store_failed(&error))?;
        let mut pauses = self.leader.pauses.subscribe();
        let resumed = pauses.wait_for(|paused| !volumes.iter().any(|volume| paused.contains_key(volume)));
        timeout(RECALL_TIMEOUT, resumed).await.map(drop).map_err(|_| Status::Busy)
    }
}

/// The volumes in which a request asks for a lease or a delegation that its session does not have.
fn volumes_to_wait_for(
    state: &dyn Read,
    header: RequestHeader,
    request: &FsRequest,
) -> Result<Vec<Ino>, Error> {
    let Some(session) = header.session else { return Ok(Vec::new()) };
    let inodes = match request {
        FsRequest::Lease(LeaseRequest::Acquire { ino, resume: None, .. })
            if state.get(&keys::writer(*ino, session))?.is_none() =>
        {
            std::slice::from_ref(ino)
        }
        FsRequest::Create { parent: dir, access: Access::Write, .. }
        | FsRequest::TakeDelegation { dir, .. } => std::slice::from_ref(dir),
        FsRequest::TakeDelegations(dirs) => dirs.0.as_slice(),
        _ => return Ok(Vec::new()),
    };
    // The client cannot release what it has been granted before its retry gets the reply.
    if state.get(&keys::answer(session, header.seq))?.is_some() {
        return Ok(Vec::new());
    }
    let mut finder = Finder::default();
    inodes.iter().filter_map(|ino| finder.of(state, *ino).transpose()).collect()
}
