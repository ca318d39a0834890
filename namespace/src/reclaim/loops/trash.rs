//! Has what was long in a trash go for good, and the oldest of it earlier where the cluster is nearly full.
//!
//! Period: `sweep`. Budget: one command at a time, of [`DISCARD_NAMES`] names, so that a large tree stands in nobody's way.
//!
//! 1. What is in a trash stays there for as long as its directory says, and less than a day longer (`a_day_ends_when_its_time_is_over`).
//!    By the machine's clock: one that was set ahead takes nothing with it ([`WallClock`]; `a_clock_that_was_ahead_takes_nothing`).
//! 2. Where room is short the oldest days of all trashes go first, and no more than it takes (`a_full_cluster_takes_from_the_trash`).

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};
use wire::id::{DirCookie, Ino};
use wire::meta::trash::Day;
use wire::meta::{FileKind, Name, Timestamp, TrashRule};

use crate::bricks::free_space;
use crate::clock::WallClock;
use crate::command::{Op, Outcome};
use crate::config::DISCARD_NAMES;
use crate::context::stop::{Stop, stopped};
use crate::error::Error;
use crate::reclaim::Reclaim;
use crate::store::records::{Inode, Listed, Trashes, decode};
use crate::store::{Read, keys};
use crate::tree::replicated::{flags, trash};

/// After files went to make room, bricks have this long to cut them and to say so before more go,
const SETTLE: Duration = Duration::from_secs(3);
/// or this long if they are not done.
const SETTLE_MOST: Duration = Duration::from_secs(60);

/// Runs until told to stop.
pub async fn run(reclaim: Arc<Reclaim>, mut stop: Stop) {
    let mut made_room = None;
    let mut clock = WallClock::new(reclaim.ctx.wall_now(), uptime());
    loop {
        tokio::select! {
            () = stopped(&mut stop) => return,
            () = sleep(reclaim.ctx.config.sweep) => {}
        }
        if reclaim.ctx.is_behind() {
            continue;
        }
        let done = tokio::select! {
            () = stopped(&mut stop) => return,
            done = pass(&reclaim, &mut clock, &mut made_room) => done,
        };
        if let Err(error) = done {
            reclaim.ctx.failed(&error);
        }
    }
}

/// Time since the machine was started, also while it slept.
fn uptime() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default()
}

/// Up to when days are over, in seconds since 1970. Not by the clock of tokens, which stays ahead where the machine's was once.
fn present_s(clock: &mut WallClock, wall: Timestamp) -> i64 {
    let was_doubted = clock.is_doubted();
    if clock.is_right(wall, uptime()) {
        return wall.secs;
    }
    if !was_doubted {
        warn!(
            "the machine's clock was set ahead: for a day nothing in the trash goes because its time is over; put the clock right if it is wrong"
        );
    }
    i64::MIN
}

/// What was removed on one day below one directory, or a part of it.
struct Heap {
    day: Day,
    /// The directory that has the trash.
    of: Ino,
    /// The trash.
    home: Ino,
    /// What it is called there.
    name: Name,
    ino: Ino,
    /// When it goes, in seconds since 1970.
    over_s: i64,
}

/// Looks at all trashes once.
async fn pass(
    reclaim: &Reclaim,
    clock: &mut WallClock,
    made_room: &mut Option<Instant>,
) -> Result<(), Error> {
    let trashes = trash::read(&*reclaim.ctx.db)?;
    if trashes.is_empty() {
        return Ok(());
    }
    tidy(reclaim, &trashes).await?;
    let now_s = present_s(clock, reclaim.ctx.wall_now());
    let (over, mut left): (Vec<Heap>, Vec<Heap>) =
        heaps(reclaim, &trashes)?.into_iter().partition(|heap| heap.over_s <= now_s);
    for heap in &over {
        discard(reclaim, heap, u64::MAX).await?;
    }
    if is_settling(reclaim, *made_room)? {
        return Ok(());
    }
    let short = free_space::short_bytes(&reclaim.ctx.map(), &reclaim.bricks.heartbeats().reports());
    if short == 0 || left.is_empty() {
        return Ok(());
    }
    left.sort_by_key(|heap| (heap.day, heap.of, heap.ino));
    let mut freed = 0;
    for heap in &left {
        freed += discard(reclaim, heap, short.saturating_sub(freed)).await?;
        if freed >= short {
            break;
        }
    }
    if freed > 0 {
        info!(
            bytes = freed,
            "the cluster is nearly full: the oldest files in the trash were freed before their time"
        );
    }
    *made_room = Some(Instant::now());
    Ok(())
}

/// Whether what was freed to make room may still be on its way.
fn is_settling(reclaim: &Reclaim, since: Option<Instant>) -> Result<bool, Error> {
    let Some(passed) = since.map(|since| since.elapsed()) else { return Ok(false) };
    let counters = reclaim.ctx.counters()?;
    Ok(passed < SETTLE || (passed < SETTLE_MOST && counters.orphans + counters.trims > 0))
}

/// Trashes that get nothing any more go when they are empty.
async fn tidy(reclaim: &Reclaim, trashes: &Trashes) -> Result<(), Error> {
    for (of, trash) in trashes {
        let is_over = trash.home != Ino(0) && !matches!(trash.rule, TrashRule::Keep { .. });
        if is_over
            && !reclaim.ctx.db.any(&keys::listing(trash.home))?
            && !flags::protect_entry(&*reclaim.ctx.db, *of, trash.home)?
        {
            let tidied = reclaim.ctx.propose(Op::Discard { of: *of, names: Vec::new() }).await;
            tracing::debug!(dir = %of, ?tidied, "a trash that gets nothing any more is empty");
        }
    }
    Ok(())
}

/// All days of all trashes.
fn heaps(reclaim: &Reclaim, trashes: &Trashes) -> Result<Vec<Heap>, Error> {
    let mut heaps = Vec::new();
    for (of, trash) in trashes.iter().filter(|(_, trash)| trash.home != Ino(0)) {
        let listing = keys::listing(trash.home);
        reclaim.ctx.db.scan(&listing, &keys::after(&listing), &mut |key, value| {
            let Listed { name, ino, kind } = decode(key, value)?;
            if let Some(day) = Day::called(name.as_bytes()).filter(|_| kind == FileKind::Directory) {
                let over_s = day.end_s().saturating_add(i64::from(trash.for_s));
                heaps.push(Heap { day, of: *of, home: trash.home, name, ino, over_s });
            }
            Ok(ControlFlow::Continue(()))
        })?;
    }
    Ok(heaps)
}

/// A directory whose entries are gone through.
struct Place {
    dir: Ino,
    /// Those up to this one were.
    after: DirCookie,
    /// Its own entry, which goes last. `None` if file flags protect that entry or one below it.
    name: Option<(Ino, Name)>,
}

/// Removes what is in a heap, the oldest first, and the heap itself; or only so much that these bytes are freed. How many were.
async fn discard(reclaim: &Reclaim, heap: &Heap, enough: u64) -> Result<u64, Error> {
    let entry = |parent: Ino, name: Name, ino: Ino| {
        flags::protect_entry(&*reclaim.ctx.db, parent, ino)
            .map(|is_protected| (!is_protected).then_some((parent, name)))
    };
    let top =
        Place { dir: heap.ino, after: DirCookie(0), name: entry(heap.home, heap.name.clone(), heap.ino)? };
    let mut way = vec![top];
    let (mut names, mut expected, mut freed) = (Vec::new(), 0u64, 0u64);
    while let Some(place) = way.last_mut() {
        let removed = match next(reclaim, place)? {
            Some(Listed { name, ino, kind: FileKind::Directory }) => {
                let name = entry(place.dir, name, ino)?;
                way.push(Place { dir: ino, after: DirCookie(0), name });
                continue;
            }
            Some(Listed { name, ino, .. }) => {
                let name = entry(place.dir, name, ino)?;
                if name.is_some() && enough < u64::MAX {
                    expected = expected.saturating_add(size(reclaim, ino)?);
                }
                name
            }
            None => way.pop().and_then(|place| place.name),
        };
        match (removed, way.last_mut()) {
            (Some(name), _) => names.push(name),
            (None, Some(parent)) => parent.name = None,
            (None, None) => {}
        }
        if names.is_empty() || (names.len() < DISCARD_NAMES && expected < enough && !way.is_empty()) {
            continue;
        }
        let (of, batch) = (heap.of, std::mem::take(&mut names));
        match reclaim.ctx.propose(Op::Discard { of, names: batch }).await {
            Ok(Outcome::Discarded { bytes, .. }) => freed = freed.saturating_add(bytes),
            Ok(_) => {}
            Err(status) => {
                warn!(%status, "could not free what is long in the trash; trying again");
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

/// The next entry of a directory. From where the last one was: what was removed before it is not gone through again.
fn next(reclaim: &Reclaim, place: &mut Place) -> Result<Option<Listed>, Error> {
    let from = keys::listed(place.dir, DirCookie(place.after.0.saturating_add(1)));
    let mut next = None;
    reclaim.ctx.db.scan(&from, &keys::after(&keys::listing(place.dir)), &mut |key, value| {
        place.after = DirCookie(keys::second(key).unwrap_or(u64::MAX));
        next = Some(decode(key, value)?);
        Ok(ControlFlow::Break(()))
    })?;
    Ok(next)
}

/// Bytes that a file has, of one copy.
fn size(reclaim: &Reclaim, ino: Ino) -> Result<u64, Error> {
    let key = keys::inode(ino);
    let inode: Option<Inode> = crate::txn::load(&*reclaim.ctx.db, &key)?;
    Ok(inode.map_or(0, |inode| inode.allocated_bytes))
}
