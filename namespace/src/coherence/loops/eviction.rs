//! Evicts sessions that are unresponsive or keep a broken lock. [`crate::server::liveness`] runs both checks at every tick.

use std::time::Duration;

use tokio::time::Instant;
use tracing::{info, warn};
use wire::id::SessionId;

use crate::coherence::Coherence;
use crate::coherence::replicated::locks;
use crate::command::Op;

/// Postpones both checks by the duration of a stall that has just ended.
pub(crate) fn extend_deadlines(coherence: &Coherence, by: Duration, now: Instant) {
    coherence.leader.sessions.lock().extend(by, now);
    for recalled_at in coherence.leader.broken_locks.lock().values_mut() {
        *recalled_at = now.min(*recalled_at + by);
    }
}

/// Evicts the sessions that have not released a broken lock within `recall_grace`.
pub(crate) async fn evict_for_broken_locks(coherence: &Coherence, now: Instant) {
    let grace = coherence.ctx.config.recall_grace;
    let since = |recalled_at: &Instant| now.saturating_duration_since(*recalled_at);
    let due: Vec<SessionId> = {
        let recalls = coherence.leader.broken_locks.lock();
        recalls
            .iter()
            .filter(|(_, recalled_at)| since(recalled_at) >= grace)
            .map(|(session, _)| *session)
            .collect()
    };
    for session in due {
        match locks::recalls(&*coherence.ctx.db, session) {
            Ok(recalls) if recalls.is_empty() => {
                coherence.leader.broken_locks.lock().remove(&session);
                continue;
            }
            Ok(_) => {}
            Err(error) => {
                coherence.ctx.store_failed(&error);
                continue;
            }
        }
        coherence.ctx.metrics.session_expired();
        warn!(%session, "evicting a session that has not released a broken lock");
        end(coherence, session).await;
    }
}

async fn end(coherence: &Coherence, session: SessionId) {
    let op = Op::EndSession { session, clean: false };
    if let Err(status) = coherence.propose_after_deposits(session, op).await {
        warn!(%session, %status, "could not end a session; trying again");
    }
}

/// Revokes the delegations of unresponsive sessions, or evicts the sessions, as [`crate::coherence::leader::sessions`]
/// decides.
pub(crate) async fn evict_unresponsive(coherence: &Coherence, now: Instant) {
    let revoked = coherence.leader.sessions.lock().take_revocations(now);
    for session in revoked {
        info!(%session, "revoking the delegations of a session that was not renewed in time");
        if let Err(status) = coherence.propose_after_deposits(session, Op::RevokeDelegations(session)).await {
            // The waiting request marks the session again.
            warn!(%session, %status, "could not revoke the delegations of a session");
        }
    }
    let expired =
        coherence.leader.sessions.lock().due_for_eviction(now, coherence.ctx.config.session_retention);
    for session in expired {
        info!(%session, "evicting a session that was not renewed in time");
        coherence.ctx.metrics.session_expired();
        end(coherence, session).await;
    }
}
