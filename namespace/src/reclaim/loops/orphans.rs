//! Frees the orphans that no session has open. The loop runs after an unlink and every `sweep`.
//!
//! After a start it waits until every session has reported its open files or was evicted
//! (`unlinked_files_do_not_wait_for_dead_sessions`). An inode that has just lost its last link is left for the next pass,
//! because a client may have looked it up and be about to open it.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::time::{Instant, sleep};
use tracing::warn;
use wire::id::Ino;
use wire::meta::{RecalledFor, Timestamp};
use wire::timing::{OWN_USE_REPORTED_WITHIN, USE_REPORTED_WITHIN};

use crate::bricks::leader::throttle::Throttle;
use crate::coherence::replicated::write_leases;
use crate::command::Op;
use crate::config::RECLAIM_INODES;
use crate::context::stop::{Stop, stopped};
use crate::error::Error;
use crate::reclaim::Reclaim;
use crate::store::records::Inode;
use crate::store::{Read, keys};
use crate::txn::load;

/// The pause after a pass that deferred many orphans, because each pass examines all of them again.
const BUSY_PAUSE: Duration = Duration::from_millis(500);
const MANY_DEFERRED: usize = 64;
/// A file of this size is freed sooner, because its owner may be waiting for the quota.
const LARGE_FILE_BYTES: u64 = 1 << 20;

/// Runs until the leader term ends.
pub async fn run(reclaim: Arc<Reclaim>, mut stop: Stop) {
    let mut throttle = Throttle::default();
    let mut pause = OWN_USE_REPORTED_WITHIN;
    loop {
        tokio::select! {
            () = stopped(&mut stop) => return,
            () = reclaim.tree.new_orphans() => sleep(pause).await,
            () = sleep(reclaim.ctx.config.sweep) => {}
        }
        if reclaim.ctx.is_rolled_back() {
            continue;
        }
        match waits_for_sessions(&reclaim) {
            Ok(false) => {}
            Ok(true) => continue,
            Err(error) => {
                reclaim.ctx.store_failed(&error);
                continue;
            }
        }
        match pass(&reclaim, &mut throttle, &mut stop).await {
            Ok(deferred) => {
                pause = if deferred < MANY_DEFERRED { OWN_USE_REPORTED_WITHIN } else { BUSY_PAUSE }
            }
            Err(error) => drop(reclaim.ctx.store_failed(&error)),
        }
    }
}

/// Whether a session has not reported its open files yet. If there are orphans, this also marks such sessions as
/// blocking, so that unresponsive ones are evicted.
fn waits_for_sessions(reclaim: &Reclaim) -> Result<bool, Error> {
    if reclaim.coherence.sessions().have_all_reported_opens() {
        return Ok(false);
    }
    if reclaim.ctx.counters()?.orphans > 0 {
        let until = Instant::now() + reclaim.ctx.config.sweep * 2;
        reclaim.coherence.sessions().request_eviction_of_unreported(until);
    }
    Ok(true)
}

/// Examines all orphans once. The pass skips files that are created meanwhile, or a steady stream of them would starve
/// older ones (`old_file_is_freed_during_steady_removals`). Returns how many orphans were too young or had a writer.
async fn pass(reclaim: &Reclaim, throttle: &mut Throttle, stop: &mut Stop) -> Result<usize, Error> {
    let mut deferred = 0;
    let (mut from, end) = (Ino(0), Ino(reclaim.ctx.counters()?.next_ino));
    loop {
        let orphans = page(reclaim, from)?;
        let Some(last) = orphans.last() else { return Ok(deferred) };
        from = Ino(last.0.saturating_add(1));
        let is_last = orphans.len() < RECLAIM_INODES || from >= end;
        tokio::select! {
            () = stopped(stop) => return Ok(deferred),
            waited = throttle.before_freeing(&reclaim.bricks, orphans.len()) => waited?,
        }
        let mut without_writer = Vec::with_capacity(orphans.len());
        for ino in orphans {
            let holders = write_leases::get(&*reclaim.ctx.db, ino)?.others(None);
            if holders.is_empty() && !is_young(reclaim, ino)? {
                without_writer.push(ino);
            } else if !reclaim.coherence.opens().is_open(ino) {
                deferred += 1;
                holders
                    .into_iter()
                    .for_each(|grant| reclaim.coherence.send_recall(ino, grant, RecalledFor::Reader));
            }
        }
        let free = reclaim.coherence.opens().begin_free(&without_writer);
        if !free.is_empty() {
            let freed = reclaim.ctx.propose(Op::Reclaim(free.clone())).await;
            reclaim.coherence.opens().end_free(&free);
            match freed {
                Ok(_) => reclaim.ctx.metrics.reclaim(free.len() as u64),
                Err(status) => warn!(%status, "could not free removed files; retrying"),
            }
        }
        if is_last {
            return Ok(deferred);
        }
    }
}

/// Whether the inode may have just lost its last link. A client can use it without a request, and has some time to report
/// that.
fn is_young(reclaim: &Reclaim, ino: Ino) -> Result<bool, Error> {
    if reclaim.coherence.read_leases().was_just_recalled(ino, Instant::now()) {
        return Ok(true);
    }
    let Some(inode) = load::<Inode>(&*reclaim.ctx.db, &keys::inode(ino))? else { return Ok(false) };
    let is_urgent = inode.size >= LARGE_FILE_BYTES && reclaim.tree.have_all_mounts_heard();
    let min_age = if is_urgent { OWN_USE_REPORTED_WITHIN } else { USE_REPORTED_WITHIN };
    let now = SystemTime::now();
    // A `ctime` in the future comes from another clock.
    Ok((Timestamp::from(now - min_age)..=Timestamp::from(now)).contains(&inode.ctime))
}

fn page(reclaim: &Reclaim, from: Ino) -> Result<Vec<Ino>, Error> {
    let mut orphans = Vec::new();
    reclaim.ctx.db.scan(&keys::orphan(from), &keys::after(b"O"), &mut |key, _| {
        orphans.extend(keys::first(key).map(Ino));
        Ok(if orphans.len() < RECLAIM_INODES { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    Ok(orphans)
}
