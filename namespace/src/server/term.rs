//! Leading: what only the leader does begins when this member leads and has applied all that was
//! answered before, and ends when it does not lead any more.
//!
//! 1. Nobody is answered before what is in memory only was made anew, and no loop of an earlier
//!    reign runs then (`a_new_leader_declares_nobody_dead`).

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{info, warn};
use wire::meta::LEASE_COUNTED;
use wire::status::Status;

use crate::command::Op;
use crate::context::stop::{Stop, stopped};
use crate::error::Error;
use crate::log::Leadership;
use crate::server::liveness;
use crate::server::namespace::Namespace;
use crate::store::{Read, keys};

/// Time for loops to end by themselves.
const PATIENCE: Duration = Duration::from_secs(5);
/// Pause after a barrier that could not be passed.
const PAUSE: Duration = Duration::from_millis(20);

/// What runs while this member leads.
pub struct Reign {
    stop: watch::Sender<bool>,
    loops: JoinSet<()>,
}

/// What has to be done before a reign begins: a state that is set back later is told from this one by the number it draws, and numbers
/// of inodes go on behind all that a lost state may have given.
///
/// # Errors
/// If this member leads no more, or its disk fails.
pub async fn announce(namespace: &Namespace) -> Result<(), Status> {
    let drawn = wire::net::pki::random_id().map_err(|error| {
        warn!(%error, "no random number can be had");
        Status::Busy
    })?;
    let [a, b, c, d, e, f, g, h, ..] = drawn;
    let reign = u64::from_le_bytes([a, b, c, d, e, f, g, h]);
    if Read::get(&*namespace.ctx.db, keys::COMPACT_TABLES)
        .map_err(|error| namespace.ctx.failed(&error))?
        .is_none()
    {
        namespace.ctx.propose_anyway(Op::AllowCompactTables).await?;
    }
    namespace.ctx.propose_anyway(Op::BeginReign(reign)).await.map(|_| ())
}

/// After an election: members that heard the former leader have chosen nobody for so long that its leases are over, but for what clocks may
/// differ ([`Timing`](crate::config::Timing)). Where it handed over it gave none before.
const AFTER_ELECTION: Duration = Duration::from_millis(100);

/// Mounts may still know things by leases of whoever led before: nobody hears of anything new until those are over. `since`: when
/// this member began to lead, or, where there is no other, was started.
///
/// # Errors
/// If the disk fails.
pub async fn outlast(namespace: &Namespace, since: Instant) -> Result<(), Error> {
    // The only mount of a cluster knows what it changes by itself.
    let shared = Read::get(&*namespace.ctx.db, keys::SOLE)?.is_none() && namespace.ctx.db.any(b"S")?;
    if shared {
        // One that is alone leads at once when it is started again.
        let is_alone = namespace.ctx.members().iter().filter(|member| member.votes).count() < 2;
        sleep_until(since + if is_alone { LEASE_COUNTED } else { AFTER_ELECTION }).await;
    }
    Ok(())
}

/// Begins to lead.
///
/// # Errors
/// If the disk fails.
pub fn begin(namespace: &Arc<Namespace>) -> Result<Reign, Error> {
    namespace.reset_leader_state()?;
    let (stop, stopped) = watch::channel(false);
    let mut loops = JoinSet::new();
    loops.spawn(liveness::run(namespace.clone(), stopped.clone()));
    namespace.bricks.spawn_loops(&mut loops, &stopped);
    namespace.tree.spawn_loops(&mut loops, &stopped);
    namespace.reclaim.spawn_loops(&mut loops, &stopped);
    namespace.auth.spawn_loops(&mut loops, &stopped);
    namespace.ctx.leading.send_replace(true);
    Ok(Reign { stop, loops })
}

/// Ends to lead.
async fn end(namespace: &Namespace, mut reign: Reign) {
    namespace.ctx.leading.send_replace(false);
    reign.stop.send_replace(true);
    let ended = async {
        while let Some(ended) = reign.loops.join_next().await {
            if let Err(error) = ended {
                warn!(%error, "a loop of the namespace did not end well");
            }
        }
    };
    if timeout(PATIENCE, ended).await.is_err() {
        // What it waits for is the answer to a proposal that nobody may ever give.
        reign.loops.shutdown().await;
    }
}

/// Runs until told to stop, from a reign that has begun or from none.
pub async fn run(namespace: Arc<Namespace>, mut reign: Option<(Leadership, Reign)>, mut stop: Stop) {
    let mut leadership = namespace.ctx.log.leadership();
    loop {
        let now = *leadership.borrow_and_update();
        if let Some((led, ended)) = reign.take_if(|(led, _)| *led != now) {
            info!(?led, ?now, "leads the namespace no more");
            end(&namespace, ended).await;
        }
        if let (Leadership::Leading { term }, None) = (now, &reign) {
            let since = Instant::now();
            let ready = async {
                namespace.ctx.log.read_barrier().await?;
                announce(&namespace).await?;
                outlast(&namespace, since).await.map_err(|error| namespace.ctx.failed(&error))
            };
            let ready = tokio::select! {
                ready = ready => ready,
                () = stopped(&mut stop) => return,
                _ = leadership.changed() => continue,
            };
            let begun = ready.and_then(|()| begin(&namespace).map_err(|error| namespace.ctx.failed(&error)));
            let Ok(begun) = begun else {
                sleep(PAUSE).await;
                continue;
            };
            info!(term, "leads the namespace");
            reign = Some((now, begun));
        }
        tokio::select! {
            () = stopped(&mut stop) => {
                if let Some((_, reign)) = reign.take() {
                    end(&namespace, reign).await;
                }
                return;
            }
            changed = leadership.changed() => {
                if changed.is_err() {
                    // The log is gone: nothing can be led.
                    if let Some((_, reign)) = reign.take() {
                        end(&namespace, reign).await;
                    }
                    return;
                }
            }
        }
    }
}
