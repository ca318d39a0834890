//! Has bricks cut what nobody needs any more: at once what was recorded just now, and every
//! `sweep` what is still owed. A dead brick is asked when it lives again.
//!
//! Of files that are gone each brick is asked by itself, for several in one call: what another one gives it back is of no use to
//! anybody, and collected some day. A file that stays is cut in rounds, see [`truncation_rounds`]: by itself, so that it waits for
//! no other, unless only bricks that are coming back owe it and nobody asks for it. That backlog is worked off beside the others,
//! in batches (`nobody_waits_behind_missed_cuts`).
//!
//! The same cut is never under way twice on one brick, and never more than
//! [`TRIMS_A_BRICK`] at a time; of files that stay never more than [`CUT_FILES`], and [`CUT_BATCHES`].

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::ops::ControlFlow;
use std::sync::Arc;

use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tracing::warn;
use wire::brick::{Cut, MOST_CUTS};
use wire::id::{BrickId, Ino, MapEpoch};
use wire::map::{BrickInfo, ClusterMap};

use crate::command::Op;
use crate::command::bricks::{CutAck, TrimAck};
use crate::config::{CUT_BATCHES, CUT_FILES, TRIM_ACKS, TRIM_QUEUE, TRIMS_A_BRICK};
use crate::context::stop::{Stop, stopped};
use crate::error::Error;
use crate::reclaim::Reclaim;
use crate::reclaim::leader::backlog::Backlog;
use crate::reclaim::loops::truncation_rounds::{self, FileCut, Rounds};
use crate::store::records::{Inode, Trim, decode};
use crate::store::{Read, keys};
use crate::txn::load;

/// A cut that was asked for, and whether it was done.
struct Tried {
    ack: TrimAck,
    done: bool,
}

struct Trimmer {
    reclaim: Arc<Reclaim>,
    waiting: BTreeMap<BrickId, VecDeque<Cut>>,
    /// Waiting or under way.
    known: HashSet<(Ino, BrickId)>,
    running: BTreeMap<BrickId, usize>,
    calls: JoinSet<Vec<Tried>>,
    /// Files that stay: those to be cut, in turn, and those at work, or to be looked at again when they are through.
    files: VecDeque<Ino>,
    at_work: HashMap<Ino, Again>,
    cutting: JoinSet<Vec<FileCut>>,
    /// Its files are not at work until their batch begins.
    backlog: Backlog,
    batches: JoinSet<Vec<FileCut>>,
}

/// Why a file is looked at.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cause {
    /// Its cut was recorded just now, or somebody waits for it.
    Asked,
    /// Something of it may be left to do.
    Left,
}

/// Whether a file is to be looked at again when it is through: its cuts were recorded anew meanwhile.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Again {
    No,
    Yes,
}

/// Runs until told to stop.
pub async fn run(reclaim: Arc<Reclaim>, mut stop: Stop) {
    let mut queue = reclaim.truncation_queue.lock().await;
    let mut sweeps = interval(reclaim.ctx.config.sweep);
    sweeps.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut map = reclaim.ctx.maps.subscribe();
    let mut alive = BTreeSet::new();
    let mut trimmer = Trimmer {
        reclaim: reclaim.clone(),
        waiting: BTreeMap::new(),
        known: HashSet::new(),
        running: BTreeMap::new(),
        calls: JoinSet::new(),
        files: VecDeque::new(),
        at_work: HashMap::new(),
        cutting: JoinSet::new(),
        backlog: Backlog::default(),
        batches: JoinSet::new(),
    };
    loop {
        let outcome = tokio::select! {
            () = stopped(&mut stop) => return,
            Some(ino) = queue.recv() => trimmer.look(ino, Cause::Asked),
            Some(tried) = trimmer.calls.join_next() => {
                let mut all = vec![tried];
                while all.len() < TRIM_ACKS / MOST_CUTS {
                    match trimmer.calls.try_join_next() {
                        Some(tried) => all.push(tried),
                        None => break,
                    }
                }
                trimmer.settle(all).await
            }
            Some(cut) = trimmer.cutting.join_next() => {
                let mut all = vec![cut];
                while all.len() < TRIM_ACKS {
                    match trimmer.cutting.try_join_next() {
                        Some(cut) => all.push(cut),
                        None => break,
                    }
                }
                trimmer.settle_files(all).await
            }
            Some(cuts) = trimmer.batches.join_next() => trimmer.settle_files(vec![cuts]).await,
            _ = sweeps.tick() => trimmer.sweep(),
            Ok(()) = map.changed() => {
                // A brick that came back is waited for by its chains.
                let before = std::mem::replace(&mut alive, living(&map.borrow_and_update()));
                if alive.difference(&before).next().is_some() { trimmer.sweep() } else { Ok(()) }
            }
        };
        if let Err(error) = outcome {
            trimmer.reclaim.ctx.failed(&error);
        }
        trimmer.start();
    }
}

fn living(map: &ClusterMap) -> BTreeSet<BrickId> {
    map.bricks.values().filter(|b| b.alive).map(|b| b.id).collect()
}

/// Has a brick make these cuts.
async fn ask(reclaim: Arc<Reclaim>, brick: BrickInfo, map: MapEpoch, cuts: Vec<Cut>) -> Vec<Tried> {
    let deadline = Instant::now() + reclaim.ctx.config.trim_timeout;
    let made = truncation_rounds::ask(&reclaim, &brick, map, &cuts, reclaim.next_trim(), deadline).await;
    let tried = |(Cut { ino, size, .. }, made): (Cut, Option<_>)| Tried {
        ack: TrimAck { ino, brick: brick.id, size },
        done: made.is_some(),
    };
    cuts.into_iter().zip(made).map(tried).collect()
}

impl Trimmer {
    /// Queues what is owed of one file.
    fn look(&mut self, ino: Ino, cause: Cause) -> Result<(), Error> {
        if let Some(trim) = load::<Trim>(&*self.reclaim.ctx.db, &keys::trim(ino))? {
            let map = self.reclaim.ctx.map();
            self.queue(&map, ino, &trim, cause)?;
        }
        Ok(())
    }

    fn queue(&mut self, map: &ClusterMap, ino: Ino, trim: &Trim, cause: Cause) -> Result<(), Error> {
        let alive = |brick: &BrickId| map.is_alive(*brick);
        if !trim.owed.keys().any(alive) {
            return Ok(());
        }
        if load::<Inode>(&*self.reclaim.ctx.db, &keys::inode(ino))?.is_some() {
            if let Some(again) = self.at_work.get_mut(&ino) {
                *again = Again::Yes;
            } else if cause == Cause::Left
                && let Some(bricks) = truncation_rounds::missed_by(map, trim.owed.keys().copied())
            {
                self.backlog.add(ino, bricks);
            } else if self.at_work.len() < TRIM_QUEUE {
                self.at_work.insert(ino, Again::No);
                self.files.push_back(ino);
            }
            return Ok(());
        }
        for (brick, size) in &trim.owed {
            if alive(brick) && self.known.len() < TRIM_QUEUE && self.known.insert((ino, *brick)) {
                let cut = Cut { ino, chunk_bytes: trim.chunk_bytes, size: *size };
                self.waiting.entry(*brick).or_default().push_back(cut);
            }
        }
        Ok(())
    }

    /// Queues all that is owed, as far as there is room.
    fn sweep(&mut self) -> Result<(), Error> {
        let reclaim = self.reclaim.clone();
        if reclaim.ctx.counters()?.trims == 0 {
            return Ok(());
        }
        let map = reclaim.ctx.map();
        reclaim.ctx.db.scan(b"T", &keys::after(b"T"), &mut |key, value| {
            if let Some(ino) = keys::first(key) {
                self.queue(&map, Ino(ino), &decode(key, value)?, Cause::Left)?;
            }
            let room = self.known.len() < TRIM_QUEUE && !self.backlog.is_full();
            Ok(if room { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })
    }

    /// Asks bricks, as many at a time as they may be asked.
    fn start(&mut self) {
        if self.reclaim.ctx.is_behind() {
            // It may all be done, and by other bricks: asked anew by the map that is adopted.
            self.backlog = Backlog::default();
            for ino in self.files.drain(..) {
                self.at_work.remove(&ino);
            }
            for (brick, cuts) in &mut self.waiting {
                for cut in cuts.drain(..) {
                    self.known.remove(&(cut.ino, *brick));
                }
            }
            return;
        }
        while self.cutting.len() < CUT_FILES
            && let Some(ino) = self.files.pop_front()
        {
            let reclaim = self.reclaim.clone();
            // What was recorded before it begins is seen to.
            self.at_work.insert(ino, Again::No);
            self.cutting.spawn(async move { truncation_rounds::cut(&reclaim, ino).await });
        }
        while self.batches.len() < CUT_BATCHES
            && let Some((bricks, mut files)) = self.backlog.take()
        {
            let reclaim = self.reclaim.clone();
            files.retain(|ino| !self.at_work.contains_key(ino));
            self.at_work.extend(files.iter().map(|ino| (*ino, Again::No)));
            self.batches.spawn(async move { truncation_rounds::cut_missed(&reclaim, files, &bricks).await });
        }
        let map = self.reclaim.ctx.map();
        for (brick, cuts) in &mut self.waiting {
            let running = self.running.entry(*brick).or_default();
            let Some(info) = map.bricks.get(brick).filter(|b| b.alive) else {
                // Asked again when it lives.
                for cut in cuts.drain(..) {
                    self.known.remove(&(cut.ino, *brick));
                }
                continue;
            };
            while *running < TRIMS_A_BRICK && !cuts.is_empty() {
                let many = cuts.len().min(MOST_CUTS).min(TRIMS_A_BRICK - *running);
                *running += many;
                let cuts = cuts.drain(..many).collect();
                self.calls.spawn(ask(self.reclaim.clone(), info.clone(), map.epoch, cuts));
            }
        }
    }

    /// Records that files were cut; what could not be done waits for the next sweep.
    async fn settle_files(
        &mut self,
        all: Vec<Result<Vec<FileCut>, tokio::task::JoinError>>,
    ) -> Result<(), Error> {
        let mut acks: Vec<CutAck> = Vec::new();
        let mut freed: Vec<(Ino, u64)> = Vec::new();
        let mut again = Vec::new();
        for error in all.iter().filter_map(|cuts| cuts.as_ref().err()) {
            // Which files they were is not known: all are looked at again.
            warn!(%error, "cuts of files did not end");
            self.at_work = self.files.iter().map(|ino| (*ino, Again::No)).collect();
        }
        for (ino, rounds) in all.into_iter().flatten().flatten() {
            if self.at_work.remove(&ino) == Some(Again::Yes) {
                again.push((ino, Cause::Asked));
            }
            match rounds {
                Ok((rounds, bytes)) => {
                    freed.extend((bytes > 0).then_some((ino, bytes)));
                    match rounds {
                        Rounds::Settled(ack) => acks.extend(ack),
                        Rounds::Later => self.reclaim.ctx.metrics.trim_failed(),
                        Rounds::Anew => again.push((ino, Cause::Left)),
                    }
                }
                // The others are through all the same; this one waits for the next sweep.
                Err(error) => {
                    self.reclaim.ctx.failed(&error);
                }
            }
        }
        if !acks.is_empty() || !freed.is_empty() {
            let cuts = acks.iter().map(|ack| ack.bricks.len() as u64).sum();
            again.extend(acks.iter().map(|ack| (ack.ino, Cause::Left)));
            match self.reclaim.ctx.propose(Op::CutsCounted { acks, freed }).await {
                Ok(_) => self.reclaim.ctx.metrics.trimmed(cuts),
                Err(status) => warn!(%status, "could not record cuts that were made; they are made again"),
            }
        }
        // A smaller size may have been recorded, or the map have changed.
        again.into_iter().try_for_each(|(ino, cause)| self.look(ino, cause))
    }

    /// Records what was done; what failed waits for the next sweep.
    async fn settle(&mut self, all: Vec<Result<Vec<Tried>, tokio::task::JoinError>>) -> Result<(), Error> {
        let mut acks = Vec::new();
        let ended = all
            .into_iter()
            .filter_map(|call| call.inspect_err(|error| warn!(%error, "cuts did not end")).ok());
        for tried in ended.flatten() {
            if let Some(running) = self.running.get_mut(&tried.ack.brick) {
                *running = running.saturating_sub(1);
            }
            if tried.done {
                acks.push(tried.ack);
            } else {
                self.known.remove(&(tried.ack.ino, tried.ack.brick));
                self.reclaim.ctx.metrics.trim_failed();
            }
        }
        if acks.is_empty() {
            return Ok(());
        }
        match self.reclaim.ctx.propose(Op::TrimsDone(acks.clone())).await {
            Ok(_) => self.reclaim.ctx.metrics.trimmed(acks.len() as u64),
            Err(status) => warn!(%status, "could not record cuts that were made; they are made again"),
        }
        for ack in &acks {
            self.known.remove(&(ack.ino, ack.brick));
        }
        // A smaller size may have been recorded meanwhile.
        for ack in acks {
            self.look(ack.ino, Cause::Left)?;
        }
        Ok(())
    }
}
