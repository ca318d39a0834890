//! Deadlines of bricks and sessions, every `tick`. A brick whose connection has ended is looked
//! for at once: where its address refuses connections it has ended as well, since a process
//! that is gone serves nobody (`a_process_that_ended_is_dead_at_once`). If nothing here runs for longer than a tick and
//! `stall`, whatever the loop is at, this process stood still and could not hear anybody: deadlines move
//! (`work_is_not_standing_still`).
//!
//! Bricks that end together, as when a room loses power, are declared dead by one command, so that a chain whose copies were all among them waits
//! for any one of those, and not for whoever was missed last (`whoever_is_back_first_serves`). So nobody is given up while all that a chain would be
//! left to are about to be missed, too.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tracing::{info, warn};
use wire::id::{BrickId, SessionId};
use wire::map::ClusterMap;
use wire::net::Probed;

use crate::background::{Stop, stopped};
use crate::chain::would_cut_off;
use crate::machine::command::Op;
use crate::machine::locks;
use crate::namespace::{Namespace, lock};
use crate::soft::apart::{Life, Verdict};

/// Processes that end together are missed within so long.
const TOGETHER: Duration = Duration::from_millis(50);
/// So often it is noted how far the disks of bricks have come that commit.
const NOTE_PERIOD: Duration = Duration::from_secs(10);

/// Whether this process runs.
struct Pulse {
    /// When it last did for certain.
    last: Instant,
    /// How long it has stood still since that was looked at.
    stood_still: Duration,
}

impl Pulse {
    fn new(now: Instant) -> Self {
        Self { last: now, stood_still: Duration::ZERO }
    }

    /// It runs, as it should every `tick`.
    fn beat(&mut self, now: Instant, tick: Duration, stall: Duration) {
        let late = now.saturating_duration_since(self.last).saturating_sub(tick);
        self.last = self.last.max(now);
        if late > stall {
            self.stood_still += late;
        }
    }
}

/// Runs until told to stop.
pub async fn run(namespace: Arc<Namespace>, stop: Stop) {
    let pulse = Mutex::new(Pulse::new(Instant::now()));
    tokio::select! {
        () = watch(&namespace, &pulse, stop) => {}
        () = keep_beating(&namespace, &pulse) => {}
    }
}

/// Goes on while the other one is at work: what proposing takes is not standing still.
async fn keep_beating(namespace: &Namespace, pulse: &Mutex<Pulse>) {
    let mut ticks = interval(namespace.config.tick);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        lock(pulse).beat(Instant::now(), namespace.config.tick, namespace.config.stall);
    }
}

async fn watch(namespace: &Arc<Namespace>, pulse: &Mutex<Pulse>, mut stop: Stop) {
    let mut ticks = interval(namespace.config.tick);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut noted = Instant::now();
    loop {
        tokio::select! {
            () = stopped(&mut stop) => return,
            _ = ticks.tick() => {}
            () = namespace.watchers.suspected.notified() => {}
        }
        let now = Instant::now();
        let late = {
            let mut pulse = lock(pulse);
            // The other one may not have run since.
            pulse.beat(now, namespace.config.tick, namespace.config.stall);
            std::mem::take(&mut pulse.stood_still)
        };
        if !late.is_zero() {
            warn!(late_ms = late.as_millis() as u64, "this process stood still; deadlines are extended");
            lock(&namespace.watchers.bricks).extend(late);
            lock(&namespace.watchers.sessions).extend(late);
        }
        if namespace.is_behind() {
            namespace.adopt_if_due().await;
            continue;
        }
        bricks(namespace, now).await;
        apart(namespace, now).await;
        sessions(namespace, now).await;
        if now.saturating_duration_since(noted) >= NOTE_PERIOD {
            noted = now;
            namespace.note_reached().await;
        }
        recalls(namespace, now).await;
    }
}

/// Bricks whose connections have ended and whose processes are not there any more.
async fn ended(namespace: &Arc<Namespace>) -> BTreeSet<Life> {
    let map = namespace.map();
    let hung_up = lock(&namespace.watchers.bricks).hung_up(&map);
    let mut probes = JoinSet::new();
    for (brick, boot) in hung_up {
        let Some(to) = map.endpoint_of(brick).copied() else { continue };
        let (net, within) = (namespace.net.clone(), namespace.config.probe_timeout);
        probes.spawn(async move { (brick, boot, net.probe(&to, within).await) });
    }
    let mut ended = BTreeSet::new();
    while let Some(probed) = probes.join_next().await {
        namespace.metrics.probed();
        let Ok((brick, boot, Probed::Refused)) = probed else { continue };
        // It may have been heard again while it was looked for.
        if lock(&namespace.watchers.bricks).hung_up(&namespace.map()).contains(&(brick, boot)) {
            ended.insert((brick, boot));
        }
    }
    ended
}

/// Has lives of bricks count as over.
pub(super) async fn give_up(namespace: &Namespace, lives: &[Life]) {
    namespace.note_reached().await;
    for (brick, _) in lives {
        namespace.metrics.brick_died();
        lock(&namespace.watchers.bricks).died(*brick, Instant::now());
    }
    if let Err(status) = namespace.propose(Op::BricksDead(lives.to_vec())).await {
        warn!(?lives, %status, "could not declare bricks dead; trying again");
    }
}

async fn bricks(namespace: &Arc<Namespace>, now: Instant) {
    let mut ended = ended(namespace).await;
    if !ended.is_empty() {
        sleep(TOGETHER).await;
        ended.extend(self::ended(namespace).await);
    }
    let are_missed = !lock(&namespace.watchers.bricks).nearly_dead(&namespace.map(), now).is_empty();
    if are_missed && namespace.log.read_lease().await.is_err() {
        // It is this member that is cut off.
        lock(&namespace.watchers.bricks).reprieve(Instant::now());
        return;
    }
    let map = namespace.map();
    let mut over = ended.clone();
    {
        let mut bricks = lock(&namespace.watchers.bricks);
        over.extend(bricks.dead(&map, now));
        if over.is_empty() || leaves_chains_to(&map, &over, &bricks.nearly_dead(&map, now)) {
            return;
        }
        over.iter().for_each(|(brick, boot)| bricks.condemn(*brick, *boot));
    }
    for life in &over {
        if ended.contains(life) {
            warn!(brick = %life.0, "a brick's process has ended");
        } else {
            warn!(brick = %life.0, "a brick was not heard in time and counts as dead");
        }
    }
    give_up(namespace, &Vec::from_iter(over)).await;
}

/// Whether without these lives some chain would be served by nobody but those that are `nearly` dead.
fn leaves_chains_to(map: &ClusterMap, over: &BTreeSet<Life>, nearly: &BTreeSet<BrickId>) -> bool {
    let is_over = |brick: &BrickId| over.iter().any(|(of, _)| of == brick);
    map.chains.values().any(|chain| {
        let (over, left): (Vec<_>, Vec<_>) = chain.serving().partition(is_over);
        !over.is_empty() && !left.is_empty() && left.iter().all(|brick| nearly.contains(brick))
    })
}

/// Where a head can't reach a living member, one of them stops serving.
async fn apart(namespace: &Namespace, now: Instant) {
    let verdicts = {
        let bricks = lock(&namespace.watchers.bricks);
        lock(&namespace.watchers.apart)
            .judge(now, |(brick, boot), then| bricks.is_heard_after(brick, boot, then))
    };
    let map = namespace.map();
    for verdict in verdicts {
        let Verdict { head, member, out } = verdict;
        let concerned = map.chains.values().any(|c| would_cut_off(c, head, member, out));
        if !concerned {
            continue;
        }
        warn!(%head, %member, %out, "two bricks can't reach each other: one of them is brought up to date later");
        if let Err(status) = namespace.propose(Op::CutOff(verdict)).await {
            warn!(%head, %member, %status, "could not part two bricks that can't reach each other; trying again");
        }
    }
}

/// Mounts that were told to give up locks and did not in time.
async fn recalls(namespace: &Namespace, now: Instant) {
    let grace = namespace.config.recall_grace;
    let since = |told: &Instant| now.saturating_duration_since(*told);
    let due: Vec<SessionId> = {
        let recalls = lock(&namespace.watchers.recalls);
        recalls.iter().filter(|(_, told)| since(told) >= grace).map(|(session, _)| *session).collect()
    };
    for session in due {
        match locks::recalls(&*namespace.db, session) {
            Ok(left) if left.is_empty() => {
                lock(&namespace.watchers.recalls).remove(&session);
                continue;
            }
            Ok(_) => {}
            Err(error) => {
                namespace.failed(&error);
                continue;
            }
        }
        namespace.metrics.session_expired();
        warn!(%session, "a mount has not given up a lock that was broken: its session is ended");
        end(namespace, session).await;
    }
}

async fn end(namespace: &Namespace, session: SessionId) {
    let op = Op::EndSession { session, clean: false };
    if let Err(status) = namespace.propose(op).await {
        warn!(%session, %status, "could not end a session; trying again");
    }
}

async fn sessions(namespace: &Namespace, now: Instant) {
    let are_missed = lock(&namespace.watchers.sessions).is_any_missed(now);
    if are_missed && namespace.log.read_lease().await.is_err() {
        // It is this member that is cut off, and takes no renewals.
        lock(&namespace.watchers.sessions).reprieve(Instant::now());
        return;
    }
    let losing = lock(&namespace.watchers.sessions).losing_estates(now);
    for session in losing {
        info!(%session, "a session was not renewed in time: directories that were its own are everybody's");
        if let Err(status) = namespace.propose(Op::LoseEstates(session)).await {
            // Who needs them says so again.
            warn!(%session, %status, "could not take directories from a session");
        }
    }
    let expired = lock(&namespace.watchers.sessions).expired(now, namespace.config.session_keep);
    for session in expired {
        info!(%session, "a session was not renewed in time, and others need what it has: it is over");
        namespace.metrics.session_expired();
        end(namespace, session).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(100);
    const STALL: Duration = Duration::from_secs(1);

    /// Work that takes long is none while something else runs; and what the process missed counts once, whatever it was at, and whoever runs first.
    #[test]
    fn work_is_not_standing_still() {
        let begun = Instant::now();
        let mut pulse = Pulse::new(begun);
        for tenth in 1..=50 {
            pulse.beat(begun + TICK * tenth, TICK, STALL);
        }
        assert_eq!(pulse.stood_still, Duration::ZERO);
        let after = begun + TICK * 75;
        pulse.beat(after, TICK, STALL);
        pulse.beat(after, TICK, STALL);
        pulse.beat(after + TICK, TICK, STALL);
        assert_eq!(pulse.stood_still, TICK * 24);
    }
}
