//! Deletes expired files from the trash, and the oldest files early if their rule allows that.
//!
//! The loop runs every `sweep`. It proposes one command of at most [`DISCARD_NAMES`] entries at a time, so that a large
//! tree does not delay other requests.
//!
//! 1. A file stays in a trash for the retention time of its directory, and less than a day longer
//!    (`trash_day_expires_after_its_retention`). The system clock decides, but a clock that has jumped ahead expires nothing
//!    ([`WallClock`]; `clock_that_was_ahead_expires_nothing_early`).
//! 2. When space is low, only a trash whose rule says so loses files early (`full_cluster_keeps_the_trash`). The oldest
//!    days of those trashes go first, and no more than necessary (`full_cluster_discards_the_oldest_trash`). Files that a
//!    snapshot may have stay, because deleting them frees nothing (`low_space_leaves_trash_that_a_snapshot_has`). So do
//!    the files of pools that have space.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};
use wire::id::{DirCookie, Ino, PoolId};
use wire::meta::trash::Day;
use wire::meta::{FileKind, Name, Timestamp, TrashRule};

use crate::bricks::free_space::{self, Shortfall};
use crate::clock::WallClock;
use crate::command::{Op, Outcome};
use crate::config::DISCARD_NAMES;
use crate::context::stop::{Stop, stopped};
use crate::error::Error;
use crate::reclaim::Reclaim;
use crate::store::records::{Inode, Listed, Trashes, decode};
use crate::store::{Read, keys};
use crate::tree::replicated::{flags, history, trash};

/// After an early deletion, the bricks have this long to free the space and report it before the next one.
const MIN_SETTLE: Duration = Duration::from_secs(3);
/// The longest wait while orphans or pending truncations remain.
const MAX_SETTLE: Duration = Duration::from_secs(60);

/// Runs until the leader term ends.
pub async fn run(reclaim: Arc<Reclaim>, mut stop: Stop) {
    let mut last_early_free = None;
    let mut clock = WallClock::new(reclaim.ctx.wall_now(), uptime());
    loop {
        tokio::select! {
            () = stopped(&mut stop) => return,
            () = sleep(reclaim.ctx.config.sweep) => {}
        }
        if reclaim.ctx.is_rolled_back() {
            continue;
        }
        let done = tokio::select! {
            () = stopped(&mut stop) => return,
            done = pass(&reclaim, &mut clock, &mut last_early_free) => done,
        };
        if let Err(error) = done {
            reclaim.ctx.store_failed(&error);
        }
    }
}

/// The time since the host booted, including suspension.
fn uptime() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default()
}

/// The time up to which days have expired, in seconds since 1970. It does not use the clock of tokens, which stays
/// ahead once the system clock has been ahead.
fn expiry_time_s(clock: &mut WallClock, wall: Timestamp) -> i64 {
    let was_suspect = clock.is_suspect();
    if clock.is_trusted(wall, uptime()) {
        return wall.secs;
    }
    if !was_suspect {
        warn!(
            "the system clock has jumped ahead; nothing in the trash expires for a day; correct the clock if it is wrong"
        );
    }
    i64::MIN
}

/// A directory in a trash, with all or some of the files that were removed on one day.
struct DayDir {
    day: Day,
    /// The directory that owns the trash.
    of: Ino,
    /// The trash directory.
    home: Ino,
    /// The name of this directory in the trash.
    name: Name,
    ino: Ino,
    /// When it expires, in seconds since 1970.
    expires_s: i64,
}

/// Examines all trashes once.
async fn pass(
    reclaim: &Reclaim,
    clock: &mut WallClock,
    last_early_free: &mut Option<Instant>,
) -> Result<(), Error> {
    let trashes = trash::read(&*reclaim.ctx.db)?;
    if trashes.is_empty() {
        return Ok(());
    }
    remove_unused(reclaim, &trashes).await?;
    let now_s = expiry_time_s(clock, reclaim.ctx.wall_now());
    let (expired, mut left): (Vec<DayDir>, Vec<DayDir>) =
        day_dirs(reclaim, &trashes)?.into_iter().partition(|day_dir| day_dir.expires_s <= now_s);
    for day_dir in &expired {
        discard(reclaim, day_dir, None).await?;
    }
    if is_settling(reclaim, *last_early_free)? {
        return Ok(());
    }
    let Shortfall { pools, bytes: short } =
        free_space::shortfall(&reclaim.ctx.map(), &reclaim.bricks.heartbeats().reports());
    if short == 0 {
        return Ok(());
    }
    let early = trash::freed_early(&*reclaim.ctx.db, &trashes)?;
    left.retain(|day_dir| early.contains(&day_dir.of));
    if left.is_empty() {
        return Ok(());
    }
    left.sort_by_key(|day_dir| (day_dir.day, day_dir.of, day_dir.ino));
    let mut freed = 0;
    for day_dir in &left {
        freed += discard(reclaim, day_dir, Some((&pools, short.saturating_sub(freed)))).await?;
        if freed >= short {
            break;
        }
    }
    if freed > 0 {
        info!(bytes = freed, "the cluster is nearly full; deleted the oldest files in the trash early");
    }
    *last_early_free = Some(Instant::now());
    Ok(())
}

/// Whether the space from the last early deletion may not be reported yet.
fn is_settling(reclaim: &Reclaim, since: Option<Instant>) -> Result<bool, Error> {
    let Some(passed) = since.map(|since| since.elapsed()) else { return Ok(false) };
    let counters = reclaim.ctx.counters()?;
    Ok(passed < MIN_SETTLE || (passed < MAX_SETTLE && counters.orphans + counters.truncations > 0))
}

/// Removes the empty trashes that no longer receive files.
async fn remove_unused(reclaim: &Reclaim, trashes: &Trashes) -> Result<(), Error> {
    for (of, trash) in trashes {
        let is_unused = trash.home != Ino(0) && !matches!(trash.rule, TrashRule::Keep { .. });
        if is_unused
            && !reclaim.ctx.db.any(&keys::listing(trash.home))?
            && !flags::protect_entry(&*reclaim.ctx.db, *of, trash.home)?
        {
            let result = reclaim.ctx.propose(Op::Discard { of: *of, names: Vec::new() }).await;
            tracing::debug!(dir = %of, ?result, "proposed the removal of an empty, unused trash");
        }
    }
    Ok(())
}

/// The day directories of all trashes.
fn day_dirs(reclaim: &Reclaim, trashes: &Trashes) -> Result<Vec<DayDir>, Error> {
    let mut day_dirs = Vec::new();
    for (of, trash) in trashes.iter().filter(|(_, trash)| trash.home != Ino(0)) {
        let listing = keys::listing(trash.home);
        reclaim.ctx.db.scan(&listing, &keys::after(&listing), &mut |key, value| {
            let Listed { name, ino, kind } = decode(key, value)?;
            if let Some(day) = Day::from_name(name.as_bytes()).filter(|_| kind == FileKind::Directory) {
                let expires_s = day.end_s().saturating_add(i64::from(trash.for_s));
                day_dirs.push(DayDir { day, of: *of, home: trash.home, name, ino, expires_s });
            }
            Ok(ControlFlow::Continue(()))
        })?;
    }
    Ok(day_dirs)
}

/// The position of the traversal in one directory.
struct Cursor {
    dir: Ino,
    /// The cookie of the last visited entry.
    after: DirCookie,
    /// The directory's own entry, which is deleted last. `None` if that entry or one below it has to stay.
    name: Option<(Ino, Name)>,
}

/// Deletes a day directory with its contents, oldest first. An `early` deletion takes only files of these pools, and
/// stops once this many bytes are freed. Returns the bytes freed.
async fn discard(
    reclaim: &Reclaim,
    day_dir: &DayDir,
    early: Option<(&BTreeSet<PoolId>, u64)>,
) -> Result<u64, Error> {
    let enough = early.map_or(u64::MAX, |(_, bytes)| bytes);
    let entry = |parent: Ino, name: Name, ino: Ino| {
        flags::protect_entry(&*reclaim.ctx.db, parent, ino)
            .map(|is_protected| (!is_protected).then_some((parent, name)))
    };
    let top = Cursor {
        dir: day_dir.ino,
        after: DirCookie(0),
        name: entry(day_dir.home, day_dir.name.clone(), day_dir.ino)?,
    };
    let mut stack = vec![top];
    let (mut names, mut expected, mut freed) = (Vec::new(), 0u64, 0u64);
    while let Some(cursor) = stack.last_mut() {
        let removed = match next(reclaim, cursor)? {
            Some(Listed { name, ino, kind: FileKind::Directory }) => {
                let name = entry(cursor.dir, name, ino)?;
                stack.push(Cursor { dir: ino, after: DirCookie(0), name });
                continue;
            }
            Some(Listed { name, ino, .. }) => {
                let name = entry(cursor.dir, name, ino)?;
                if let (Some(_), Some((pools, _))) = (&name, early) {
                    let inode: Option<Inode> = crate::txn::load(&*reclaim.ctx.db, &keys::inode(ino))?;
                    let is_elsewhere =
                        inode.as_ref().is_some_and(|inode| !pools.contains(&inode.layout.pool()));
                    if is_elsewhere || history::may_hold(&*reclaim.ctx.db, ino)? {
                        cursor.name = None;
                        continue;
                    }
                    expected = expected.saturating_add(inode.map_or(0, |inode| inode.allocated_bytes));
                }
                name
            }
            None => stack.pop().and_then(|cursor| cursor.name),
        };
        match (removed, stack.last_mut()) {
            (Some(name), _) => names.push(name),
            (None, Some(parent)) => parent.name = None,
            (None, None) => {}
        }
        if names.is_empty() || (names.len() < DISCARD_NAMES && expected < enough && !stack.is_empty()) {
            continue;
        }
        let (of, batch) = (day_dir.of, std::mem::take(&mut names));
        match reclaim.ctx.propose(Op::Discard { of, names: batch }).await {
            Ok(Outcome::Discarded { bytes, .. }) => freed = freed.saturating_add(bytes),
            Ok(_) => {}
            Err(status) => {
                warn!(%status, "could not delete files from the trash; retrying");
                return Ok(freed);
            }
        }
        if freed >= enough {
            return Ok(freed);
        }
        expected = freed;
    }
    Ok(freed)
}

/// The next entry of a directory. The scan resumes at the cursor, so it does not pass over deleted entries again.
fn next(reclaim: &Reclaim, cursor: &mut Cursor) -> Result<Option<Listed>, Error> {
    let from = keys::listed(cursor.dir, DirCookie(cursor.after.0.saturating_add(1)));
    let mut next = None;
    reclaim.ctx.db.scan(&from, &keys::after(&keys::listing(cursor.dir)), &mut |key, value| {
        cursor.after = DirCookie(keys::second(key).unwrap_or(u64::MAX));
        next = Some(decode(key, value)?);
        Ok(ControlFlow::Break(()))
    })?;
    Ok(next)
}
