//! Delivers the recalls of read leases, renews leases, and holds replies back until recalls are acknowledged.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use wire::id::SessionId;
use wire::meta::{FsReply, ReadLeaseGrant};
use wire::status::Status;
use wire::version::Since;

use crate::coherence::Coherence;
use crate::coherence::leader::read_leases::{Recalls, Wait};
use crate::coherence::requests::shown::Shown;

/// The longest time for which a request waits for recalls.
const MAX_WAIT_MS: u32 = 30_000;

impl Coherence {
    /// Waits for the recalls of all changes that a reply to this session shows.
    pub(super) async fn until_recalled(&self, session: Option<SessionId>, shown: &Shown) {
        let waits = {
            let (leases, now) = (self.leader.read_leases.lock(), Instant::now());
            let mut waits = leases.waits_for(session, &shown.inodes, now);
            if shown.is_everything {
                waits.extend(leases.all_waits(now));
            }
            waits
        };
        self.until_over(&waits).await;
    }

    /// Waits for the recalls of all changes so far.
    pub(crate) async fn until_all_recalled(&self) {
        let waits = self.leader.read_leases.lock().all_waits(Instant::now());
        self.until_over(&waits).await;
    }

    /// Waits for a session's own recalls, because it gets no lease before it has acknowledged them.
    pub(super) async fn until_leasable(&self, session: SessionId) {
        let wait = self.leader.read_leases.lock().wait_of(session, Instant::now());
        self.until_over(wait.as_slice()).await;
    }

    async fn until_over(&self, waits: &[Wait]) {
        if waits.is_empty() {
            return;
        }
        let _wait = wire::trace::wait("lease recall");
        let mut acknowledged = self.leader.recalls_acknowledged.subscribe();
        loop {
            acknowledged.borrow_and_update();
            let until = self.leader.read_leases.lock().deadline(waits, Instant::now());
            let Some(until) = until else { return };
            // A timeout means that the holder's leases have lapsed.
            let _ = timeout_at(until, acknowledged.changed()).await;
        }
    }

    /// Extends the leases of a session, if it has any.
    pub(super) async fn renew_leases(&self, session: SessionId) -> Option<ReadLeaseGrant> {
        let generation = self.leader.read_leases.lock().renew(session, Instant::now())?;
        self.still_leads().await.ok()?;
        Some(ReadLeaseGrant { generation, ..ReadLeaseGrant::default() })
    }

    /// Acknowledges earlier recalls. Replies when the session has new ones, or `wait_ms` has passed.
    pub(super) async fn await_recall(
        &self,
        session: SessionId,
        leader_nonce: u64,
        acknowledged: u64,
        wait_ms: u32,
    ) -> Result<FsReply, Status> {
        let now = Instant::now();
        let until = now + Duration::from_millis(u64::from(wait_ms.min(MAX_WAIT_MS)));
        if self.leader.read_leases.lock().acknowledge(session, leader_nonce, acknowledged, now) {
            self.leader.recalls_acknowledged.send_modify(|n| *n += 1);
        }
        let mut leading = self.ctx.leading.subscribe();
        loop {
            let (leader_nonce, Recalls { number, inodes, entries }, more) =
                self.leader.read_leases.lock().pending_recalls(session, Instant::now());
            // The session may have ended during the wait. The client then has a new one.
            self.session(Some(session))?;
            if !inodes.is_empty() || Instant::now() >= until {
                // This request may have lost its connection, and have taken the wake-up of its successor.
                more.notify_waiters();
                return Ok(FsReply::Recalled { leader_nonce, number, inodes, entries: Since(entries) });
            }
            tokio::select! {
                // After a timeout, the next round replies with no inodes.
                _ = timeout_at(until, more.notified()) => {}
                _ = leading.wait_for(|is_leader| !is_leader) => return Err(Status::NotLeader(None)),
                () = self.ctx.stopped() => return Err(Status::Busy),
            }
        }
    }
}
