//! Frees inodes without a name that nobody has open: when one was unlinked, and every
//! `sweep`. After a start it waits until all sessions have said what they have open, or are given up
//! (`removed_files_do_not_wait_for_the_silent`). Those that have just lost their name are left for the next time: somebody may have found them by it
//! and be about to open them.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::time::{Instant, sleep};
use tracing::warn;
use wire::id::Ino;
use wire::meta::{RecalledFor, Timestamp};

use crate::bricks::leader::throttle::Pace;
use crate::coherence::replicated::write_leases;
use crate::command::Op;
use crate::config::RECLAIM_INODES;
use crate::context::stop::{Stop, stopped};
use crate::error::Error;
use crate::reclaim::Reclaim;
use crate::store::records::Inode;
use crate::store::{Read, keys};
use crate::txn::load;

/// Files that are removed one after the other are freed together, each when it had no name for so long. Not for longer: until then they count for
/// their owners.
const TOGETHER: Duration = Duration::from_millis(20);
/// The pause after a pass that had to leave many orphans. Each pass looks at all of them again.
const BUSY_PAUSE: Duration = Duration::from_millis(250);
const MANY_LEFT: usize = 64;

/// Runs until told to stop.
pub async fn run(reclaim: Arc<Reclaim>, mut stop: Stop) {
    let (mut pace, mut pause) = (Pace::default(), TOGETHER);
    loop {
        tokio::select! {
            () = stopped(&mut stop) => return,
            () = reclaim.tree.new_orphans() => sleep(pause).await,
            () = sleep(reclaim.ctx.config.sweep) => {}
        }
        if reclaim.ctx.is_behind() {
            continue;
        }
        match waits_for_sessions(&reclaim) {
            Ok(false) => {}
            Ok(true) => continue,
            Err(error) => {
                reclaim.ctx.failed(&error);
                continue;
            }
        }
        match pass(&reclaim, &mut pace, &mut stop).await {
            Ok(deferred) => pause = if deferred < MANY_LEFT { TOGETHER } else { BUSY_PAUSE },
            Err(error) => drop(reclaim.ctx.failed(&error)),
        }
    }
}

/// Whether some have not said yet what they have open. Those that are not heard are in the way of what is to be freed.
fn waits_for_sessions(reclaim: &Reclaim) -> Result<bool, Error> {
    if reclaim.coherence.sessions().all_told() {
        return Ok(false);
    }
    if reclaim.ctx.counters()?.orphans > 0 {
        let until = Instant::now() + reclaim.ctx.config.sweep * 2;
        reclaim.coherence.sessions().need_untold(until);
    }
    Ok(true)
}

/// Looks at all orphans once. Not at files that are made meanwhile: older ones would wait as long as those come and go
/// (`an_old_file_is_freed_among_steady_removals`). Returns how many were too young or had a writer.
async fn pass(reclaim: &Reclaim, pace: &mut Pace, stop: &mut Stop) -> Result<usize, Error> {
    let mut deferred = 0;
    let (mut from, end) = (Ino(0), Ino(reclaim.ctx.counters()?.next_ino));
    loop {
        let orphans = page(reclaim, from)?;
        let Some(last) = orphans.last() else { return Ok(deferred) };
        from = Ino(last.0.saturating_add(1));
        let is_last = orphans.len() < RECLAIM_INODES || from >= end;
        tokio::select! {
            () = stopped(stop) => return Ok(deferred),
            waited = pace.before_freeing(&reclaim.bricks, orphans.len()) => waited?,
        }
        let mut unwritten = Vec::with_capacity(orphans.len());
        for ino in orphans {
            let holders = write_leases::get(&*reclaim.ctx.db, ino)?.others(None);
            if holders.is_empty() && !is_young(reclaim, ino)? {
                unwritten.push(ino);
            } else if !reclaim.coherence.opens().is_open(ino) {
                deferred += 1;
                holders
                    .into_iter()
                    .for_each(|grant| reclaim.coherence.ask_to_release(ino, grant, RecalledFor::Reader));
            }
        }
        let free = reclaim.coherence.opens().free(&unwritten);
        if !free.is_empty() {
            let freed = reclaim.ctx.propose(Op::Reclaim(free.clone())).await;
            reclaim.coherence.opens().freed(&free);
            match freed {
                Ok(_) => reclaim.ctx.metrics.reclaim(free.len() as u64),
                Err(status) => warn!(%status, "could not free removed files; trying again"),
            }
        }
        if is_last {
            return Ok(deferred);
        }
    }
}

/// Whether it may have lost its name just now. A client that held a read lease on it may have opened it without asking,
/// and has a second to say so.
fn is_young(reclaim: &Reclaim, ino: Ino) -> Result<bool, Error> {
    if reclaim.coherence.read_leases().was_just_recalled(ino, Instant::now()) {
        return Ok(true);
    }
    let now = SystemTime::now();
    // What lies ahead was written by another clock.
    let young = Timestamp::from(now - TOGETHER)..=Timestamp::from(now);
    let inode: Option<Inode> = load(&*reclaim.ctx.db, &keys::inode(ino))?;
    Ok(inode.is_some_and(|inode| young.contains(&inode.ctime)))
}

fn page(reclaim: &Reclaim, from: Ino) -> Result<Vec<Ino>, Error> {
    let mut orphans = Vec::new();
    reclaim.ctx.db.scan(&keys::orphan(from), &keys::after(b"O"), &mut |key, _| {
        orphans.extend(keys::first(key).map(Ino));
        Ok(if orphans.len() < RECLAIM_INODES { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    Ok(orphans)
}
