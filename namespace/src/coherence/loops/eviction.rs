//! Evicts sessions that are unresponsive or keep a broken lock. [`crate::server::liveness`] runs both checks at every tick.

use tokio::time::Instant;
use tracing::{info, warn};
use wire::id::SessionId;

use crate::coherence::Coherence;
use crate::coherence::replicated::locks;
use crate::command::Op;
use crate::sync::lock;

/// Mounts that were told to give up locks and did not in time.
pub(crate) async fn evict_for_broken_locks(coherence: &Coherence, now: Instant) {
    let grace = coherence.ctx.config.recall_grace;
    let since = |told: &Instant| now.saturating_duration_since(*told);
    let due: Vec<SessionId> = {
        let recalls = lock(&coherence.leader.broken_locks);
        recalls.iter().filter(|(_, told)| since(told) >= grace).map(|(session, _)| *session).collect()
    };
    for session in due {
        match locks::recalls(&*coherence.ctx.db, session) {
            Ok(left) if left.is_empty() => {
                lock(&coherence.leader.broken_locks).remove(&session);
                continue;
            }
            Ok(_) => {}
            Err(error) => {
                coherence.ctx.failed(&error);
                continue;
            }
        }
        coherence.ctx.metrics.session_expired();
        warn!(%session, "a mount has not given up a lock that was broken: its session is ended");
        end(coherence, session).await;
    }
}

async fn end(coherence: &Coherence, session: SessionId) {
    let op = Op::EndSession { session, clean: false };
    if let Err(status) = coherence.ctx.propose(op).await {
        warn!(%session, %status, "could not end a session; trying again");
    }
}

pub(crate) async fn evict_unresponsive(coherence: &Coherence, now: Instant) {
    let are_missed = lock(&coherence.leader.sessions).is_any_missed(now);
    if are_missed && coherence.ctx.log.read_lease().await.is_err() {
        // It is this member that is cut off, and takes no renewals.
        lock(&coherence.leader.sessions).reprieve(Instant::now());
        return;
    }
    let losing = lock(&coherence.leader.sessions).losing_estates(now);
    for session in losing {
        info!(%session, "a session was not renewed in time: directories that were its own are everybody's");
        if let Err(status) = coherence.ctx.propose(Op::LoseEstates(session)).await {
            // Who needs them says so again.
            warn!(%session, %status, "could not take directories from a session");
        }
    }
    let expired = lock(&coherence.leader.sessions).expired(now, coherence.ctx.config.session_keep);
    for session in expired {
        info!(%session, "a session was not renewed in time, and others need what it has: it is over");
        coherence.ctx.metrics.session_expired();
        end(coherence, session).await;
    }
}
