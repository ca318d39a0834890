//! Leader terms. The leader's work begins when this server leads and has applied every acknowledged command. It ends when
//! the server loses the leadership.
//!
//! 1. A new leader serves no request before it has reset its leader state, and no loop of an earlier term runs by then
//!    (`new_leader_declares_no_brick_dead`).

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{info, warn};
use wire::status::Status;
use wire::timing::LEASE_AT_LEADER;

use crate::command::Op;
use crate::context::stop::{Stop, stopped};
use crate::error::Error;
use crate::log::Leadership;
use crate::raft::loops::disks;
use crate::server::liveness;
use crate::server::namespace::Namespace;
use crate::store::{Read, keys};

/// How long the loops have to end before they are aborted.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before the next attempt to begin a term.
const PAUSE: Duration = Duration::from_millis(20);

/// The loops that run while this server leads.
pub struct Term {
    stop: watch::Sender<bool>,
    loops: JoinSet<()>,
}

/// Commits a random leader nonce before a term begins. The nonce distinguishes this history from that of a state that is
/// rolled back later. The command also moves the inode numbers beyond all that a lost state may have issued.
///
/// # Errors
/// This server no longer leads, or its disk fails.
pub async fn announce(namespace: &Namespace) -> Result<(), Status> {
    let drawn = wire::net::pki::random_id().map_err(|error| {
        warn!(%error, "could not generate a random number");
        Status::Busy
    })?;
    let [a, b, c, d, e, f, g, h, ..] = drawn;
    let nonce = u64::from_le_bytes([a, b, c, d, e, f, g, h]);
    if Read::get(&*namespace.ctx.db, keys::COMPACT_TABLES)
        .map_err(|error| namespace.ctx.store_failed(&error))?
        .is_none()
    {
        namespace.ctx.propose_anyway(Op::AllowCompactTables).await?;
    }
    namespace.upgrade.raise_at_start().await?;
    namespace.ctx.propose_anyway(Op::BeginTerm(nonce)).await.map(|_| ())
}

/// How long a newly elected leader waits for the former leader's read leases. The election timeout has outlasted them, so
/// this covers only clock drift ([`Timing`](crate::config::Timing)). Before a leadership transfer, the former
/// leader lets its leases expire.
const AFTER_ELECTION: Duration = Duration::from_millis(100);

/// Waits until the former leader's read leases have expired, because mounts may still cache under them. `since` is when
/// this server began to lead, or when it started if it is the only one.
///
/// # Errors
/// The disk fails.
pub async fn await_old_leases(namespace: &Namespace, since: Instant) -> Result<(), Error> {
    // An exclusive mount makes every change itself, so its cache cannot be stale.
    let shared =
        Read::get(&*namespace.ctx.db, keys::EXCLUSIVE_SESSION)?.is_none() && namespace.ctx.db.any(b"S")?;
    if shared {
        // A single server leads at once after a restart, without an election timeout.
        let is_alone = namespace.ctx.servers().iter().filter(|server| server.votes).count() < 2;
        sleep_until(since + if is_alone { LEASE_AT_LEADER } else { AFTER_ELECTION }).await;
    }
    Ok(())
}

/// Resets the leader state, starts the loops, and begins to serve requests.
///
/// # Errors
/// The disk fails.
pub fn begin(namespace: &Arc<Namespace>) -> Result<Term, Error> {
    namespace.reset_leader_state()?;
    // A server that has just started has applied no command from which it could learn the cluster's time.
    match crate::tree::replicated::journal::newest_time(&*namespace.ctx.db) {
        Ok(time) => time.into_iter().for_each(|time| namespace.ctx.observe_time(time)),
        Err(error) => {
            warn!(%error, "could not read the time of the last change; `brickyard check` may find damage")
        }
    }
    let (stop, stopped) = watch::channel(false);
    let mut loops = JoinSet::new();
    loops.spawn(liveness::run(namespace.clone(), stopped.clone()));
    loops.spawn(namespace.skew.clone().run(stopped.clone()));
    let polling = namespace.clone();
    let polls_until = stopped.clone();
    loops.spawn(async move { disks::run(&polling.servers, polls_until).await });
    namespace.bricks.spawn_loops(&mut loops, &stopped);
    namespace.tree.spawn_loops(&mut loops, &stopped);
    namespace.jobs.spawn_loops(&mut loops, &stopped);
    namespace.reclaim.spawn_loops(&mut loops, &stopped);
    namespace.snapshots.spawn_loops(&mut loops, &stopped);
    namespace.auth.spawn_loops(&mut loops, &stopped);
    namespace.ctx.leading.send_replace(true);
    Ok(Term { stop, loops })
}

/// Stops serving requests, and ends the loops.
async fn end(namespace: &Namespace, mut current: Term) {
    namespace.ctx.leading.send_replace(false);
    current.stop.send_replace(true);
    let ended = async {
        while let Some(ended) = current.loops.join_next().await {
            if let Err(error) = ended {
                warn!(%error, "a loop of the namespace did not end cleanly");
            }
        }
    };
    if timeout(STOP_TIMEOUT, ended).await.is_err() {
        // A loop is waiting for the result of a proposal, which may never arrive.
        current.loops.shutdown().await;
    }
}

/// Begins and ends terms as the leadership changes, until `stop` is signalled.
/// `current` is a term that has already begun.
pub async fn run(namespace: Arc<Namespace>, mut current: Option<(Leadership, Term)>, mut stop: Stop) {
    let mut leadership = namespace.ctx.log.leadership();
    loop {
        let now = *leadership.borrow_and_update();
        if let Some((led, ended)) = current.take_if(|(led, _)| *led != now) {
            info!(?led, ?now, "no longer leads the namespace");
            end(&namespace, ended).await;
        }
        if let (Leadership::Leading { term }, None) = (now, &current) {
            let since = Instant::now();
            let ready = async {
                namespace.ctx.log.read_barrier().await?;
                announce(&namespace).await?;
                await_old_leases(&namespace, since).await.map_err(|error| namespace.ctx.store_failed(&error))
            };
            let ready = tokio::select! {
                ready = ready => ready,
                () = stopped(&mut stop) => return,
                _ = leadership.changed() => continue,
            };
            let begun =
                ready.and_then(|()| begin(&namespace).map_err(|error| namespace.ctx.store_failed(&error)));
            let Ok(begun) = begun else {
                sleep(PAUSE).await;
                continue;
            };
            info!(term, "leads the namespace");
            current = Some((now, begun));
        }
        tokio::select! {
            () = stopped(&mut stop) => {
                if let Some((_, current)) = current.take() {
                    end(&namespace, current).await;
                }
                return;
            }
            changed = leadership.changed() => {
                if changed.is_err() {
                    // The log has stopped, so there is nothing to lead.
                    if let Some((_, current)) = current.take() {
                        end(&namespace, current).await;
                    }
                    return;
                }
            }
        }
    }
}
