//! Pauses the writers of a volume for a snapshot.
//!
//! The state machine takes a snapshot only of a volume without [`Activity`]. That alone makes the snapshot consistent.
//! A pause only brings such a moment about, so a new leader needs to know nothing of it.
//!
//! 1. During a pause, the leader recalls all leases and delegations in the volume, and holds back requests for new ones.
//!    It holds back nothing that a holder needs for its release (`snapshot_pauses_the_writers_of_its_volume`).
//! 2. A pause ends after [`pause_limit`](crate::Config::pause_limit) (`pause_ends_if_a_holder_keeps_its_lease`), unless a holder
//!    reports that its writes are slow but advance (`snapshot_waits_for_a_slow_holder`).
//! 3. No pause begins while a holder is unresponsive. The leader evicts that holder after
//!    [`holder_patience`](crate::Config::holder_patience) (`unresponsive_holder_delays_a_snapshot_until_its_eviction`).
//! 4. A pause is shorter than a session's time to live. One that ends without a snapshot therefore names a holder that
//!    has only missed renewals (`failed_pause_names_a_silent_holder`).
//! 5. The holders drain their buffers first, while their writers go on (`snapshot_waits_for_a_slow_holder`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use wire::id::{DataVersion, Ino, SessionId};
use wire::meta::volume::{VolumeRejection, VolumeReply};
use wire::meta::{Access, FsRequest, LeaseRequest, RecalledFor};
use wire::status::Status;
use wire::version::DRAINS;

use super::dispatch::RequestHeader;
use super::revocations::Shared;
use super::write_leases::{RECALL_TIMEOUT, RESEND_AFTER};
use crate::coherence::Coherence;
use crate::coherence::replicated::activity::Activity;
use crate::command::{Answer, Caller, Op};
use crate::error::Error;
use crate::store::records::{Session, load};
use crate::store::{Read, keys};
use crate::tree::replicated::volumes::Finder;

/// The least time between two searches for a volume's activity, because each reads all leases of the cluster.
const SEARCH_PAUSE: Duration = Duration::from_millis(5);

/// A client waits little longer for a reply. It repeats a request that is answered with [`Status::OVERLOADED`].
const ANSWERED_WITHIN: Duration = Duration::from_secs(6);
/// A pause outlasts a request that has to be repeated by this time.
const REPEATED_WITHIN: Duration = Duration::from_secs(2);

/// Holds back the writers of a volume until it is dropped.
struct Barrier {
    pauses: watch::Sender<BTreeMap<Ino, usize>>,
    volume: Ino,
}

/// The pause of a volume. It ends when this is dropped.
struct Pause<'a> {
    coherence: &'a Coherence,
    barrier: Barrier,
    /// The grants that were recalled since `recalled_at`.
    recalled: BTreeSet<(Ino, (SessionId, DataVersion))>,
    recalled_at: Instant,
}

impl<'a> Pause<'a> {
    fn begin(coherence: &'a Coherence, volume: Ino) -> Self {
        coherence.leader.pauses.send_modify(|pauses| *pauses.entry(volume).or_default() += 1);
        let barrier = Barrier { pauses: coherence.leader.pauses.clone(), volume };
        Self { coherence, barrier, recalled: BTreeSet::new(), recalled_at: Instant::now() }
    }

    /// Ends when the client has had the time to repeat its request.
    fn linger(self) {
        let barrier = self.barrier;
        tokio::spawn(async move {
            sleep(REPEATED_WITHIN).await;
            drop(barrier);
        });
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
        let holders = coherence.leader.delegations.lock().recall(None, &dirs);
        holders.into_iter().for_each(|holder| coherence.leader.recall_notifiers.notify(holder));
        Ok(())
    }
}

impl Drop for Barrier {
    fn drop(&mut self) {
        self.pauses.send_modify(|pauses| {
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
        let propose = || self.propose_without_grants(volume, caller, op.clone());
        // An idle volume needs no pause. Nor does a retry that has its reply, or a request that is rejected anyway.
        match propose().await {
            Err(Status::Busy) => {}
            answer => return answer,
        }
        let begun = Instant::now();
        let limit = self.ctx.config.pause_limit;
        let mut until = begun + limit;
        let mut releases = self.leader.releases.subscribe();
        let mut pause: Option<Pause<'_>> = None;
        while Instant::now() < until {
            self.ctx.check_leader()?;
            if *self.ctx.stopping.borrow() {
                return Err(Status::Busy);
            }
            releases.borrow_and_update();
            let activity = self.activity(volume).await?;
            if let Some(rejection) = self.check_holders(&activity)? {
                return Ok(VolumeReply::from(rejection).into());
            }
            if self.is_any_overloaded(activity.holders()) {
                if caller.is_some() && begun.elapsed() >= limit.min(ANSWERED_WITHIN) {
                    pause.into_iter().for_each(Pause::linger);
                    return Err(Status::OVERLOADED);
                }
                until = (Instant::now() + limit).min(begun + self.ctx.config.holder_patience.max(limit));
            }
            let is_paused = self.leader.pauses.borrow().contains_key(&volume);
            if !is_paused && !self.drain(&activity).await {
                continue;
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
        }
        drop(pause);
        let activity = self.activity(volume).await?;
        Ok(VolumeReply::from(self.explain_timeout(&activity)?).into())
    }

    /// Has the holders of leases drain their buffers. Returns false if one of them is still at it.
    async fn drain(&self, activity: &Activity) -> bool {
        if self.ctx.map().version() < DRAINS {
            return true;
        }
        let until = Instant::now() + RESEND_AFTER.min(self.ctx.config.pause_limit / 4);
        let ask = |holder: SessionId| {
            let answer = self.leader.write_leases.lock().drain(holder);
            self.leader.recall_notifiers.notify(holder);
            async move { timeout_at(until, answer).await.is_err().then_some(holder) }
        };
        let holders: BTreeSet<SessionId> = activity.leases.iter().map(|(_, holder)| *holder).collect();
        let undrained = join_all(holders.into_iter().map(ask)).await;
        !self.is_any_overloaded(undrained.into_iter().flatten())
    }

    fn is_any_overloaded(&self, mut holders: impl Iterator<Item = SessionId>) -> bool {
        let leases = self.leader.write_leases.lock();
        holders.any(|holder| leases.is_overloaded(holder, Instant::now()))
    }

    async fn propose_without_grants(&self, volume: Ino, caller: Option<Caller>, op: Op) -> Answer {
        let _revoked = self.revoke_write_grants(Shared::Volume(volume)).await?;
        self.ctx.propose_as(caller, op).await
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
            if let Some(rejection) = self.name_holder(holder)? {
                return Ok(Some(rejection));
            }
        }
        Ok(None)
    }

    /// Invariant 4.
    fn explain_timeout(&self, activity: &Activity) -> Result<VolumeRejection, Status> {
        let now = Instant::now();
        let silent = activity.holders().find(|holder| self.sessions().has_missed_renewals(*holder, now));
        let named = silent.map(|holder| self.name_holder(holder)).transpose()?;
        Ok(named.flatten().unwrap_or(VolumeRejection::Timeout))
    }

    /// The rejection that names the mount of a holder, unless its session has ended.
    fn name_holder(&self, holder: SessionId) -> Result<Option<VolumeRejection>, Status> {
        let session: Option<Session> =
            load(&*self.ctx.db, &keys::session(holder)).map_err(|error| self.ctx.store_failed(&error))?;
        Ok(session.map(|Session { host, mount, .. }| VolumeRejection::Unresponsive { host, mount }))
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
