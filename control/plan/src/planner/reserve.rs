//! Reservation with backfill.
//!
//! For a job that does not fit, the pass lets the runs end in the order of their time limits until it does. Runs
//! without a limit come last, the oldest first. The load at that time, with the job added, is the reservation. A later
//! job starts only if it ends before that time or also fits into that load.

use super::Pass;
use super::load::{Holding, Load, NEVER};
use super::need::Need;
use super::place::{self, Bounds, Part};
use crate::{Job, JobId, Record};

#[derive(Debug, Clone)]
pub(super) struct Reservation {
    pub job: JobId,
    /// `NEVER` if the job waits for a run without a time limit.
    pub start_ms: i64,
    pub load: Load,
    pub holding: Holding,
    /// The job needs the very CPUs and GPUs of `holding`, and not only so many.
    pub is_exact: bool,
}

impl Reservation {
    /// The reserved load, if something that ends at `end_ms` is still running then.
    pub fn load_before(&self, end_ms: i64) -> Option<&Load> {
        (end_ms > self.start_ms || end_ms == NEVER).then_some(&self.load)
    }

    pub fn sites(&self) -> impl Iterator<Item = usize> {
        self.holding.sites()
    }

    pub fn note_start(&mut self, holding: &Holding) {
        if self.load_before(holding.end_ms).is_some() {
            self.load.add(holding);
        }
    }
}

/// Takes the fewest of the first holdings out of a load after which something `fits`, or all. Returns their number.
pub(super) fn end_fewest(load: &mut Load, ending: &[&Holding], fits: impl Fn(&Load) -> bool) -> usize {
    let mut ended = 0;
    let mut let_end = |load: &mut Load, count: usize| {
        ending[ended.min(count)..count].iter().for_each(|holding| load.remove(holding));
        ending[count.min(ended)..ended].iter().for_each(|holding| load.add(holding));
        ended = count;
    };
    let mut low = 0;
    let mut high = ending.len();
    while low < high {
        // Usually few have to end, and each one that is taken out costs time.
        let middle = low.midpoint(high).min(2 * low);
        let_end(load, middle);
        if fits(load) { high = middle } else { low = middle + 1 }
    }
    let_end(load, low);
    low
}

impl Pass<'_> {
    /// Reserves resources for a job that does not fit now, if a later job could take them away.
    pub(super) fn reserve(&mut self, job: &Job, need: &Need<'_>) {
        let policy = &self.cluster.world.settings.policy;
        let mut candidates = need.choices.iter().flat_map(|choice| choice.candidates.iter());
        let for_preemptions = self.outlook.as_ref().map_or(0, |outlook| outlook.arrivals);
        if self.reservations.len() - for_preemptions >= policy.reservations
            || job.new.request.no_reservation
            || job.new.request.interactive
            || !candidates.any(|candidate| self.load.free_slots(self.cluster, candidate.instance).is_ok())
        {
            return;
        }
        let Some(reservation) = self.find_reservation(job, need) else { return };
        self.reservations.push(reservation);
        // Without tickets the order of jobs never changes. Only one job at a time keeps its turn against them.
        let is_first = self.reservations.len() == for_preemptions + 1;
        if policy.has_tickets() && is_first && !job.reserved && (need.min > 1 || need.exclusive) {
            self.records.push(Record::Reserved { job: job.new.id });
        }
    }

    pub(super) fn find_reservation(&self, job: &Job, need: &Need<'_>) -> Option<Reservation> {
        let place = |load: &Load| {
            place::place(self.cluster, need, &Bounds { load, reservations: &[], ..self.bounds(&job.new) })
        };
        place(&Load::idle(self.cluster))?;
        let earlier = self.reservations.iter().map(|reservation| &reservation.holding);
        let mut load = self.load.clone();
        earlier.clone().for_each(|holding| load.add(holding));
        let mut ending: Vec<&Holding> = self.holdings.iter().chain(earlier).collect();
        ending.sort_by_key(|holding| holding.ending_order());

        let count = end_fewest(&mut load, &ending, |load| place(load).is_some());
        let placement = place(&load)?;
        let is_exact = need.gpu_kind().is_some() || need.depends_on_topology();
        let bounds = Bounds { load: &load, reservations: &[], ..self.bounds(&job.new) };
        let allocation = if is_exact {
            bounds.allocate(self.cluster, need, &placement)?
        } else {
            bounds.outline(self.cluster, need, &placement)
        };
        let start_ms = ending[..count].last().map_or(self.cluster.world.now_ms, |last| last.end_ms);
        // Slots would stay idle for a job that could not start then.
        let closure = |part: &Part| {
            self.cluster.closure_within(part.instance, start_ms, allocation.duration_s, need.terms.booking)
        };
        if placement.parts.iter().any(|part| closure(part).is_some()) {
            return None;
        }
        let holding = Holding::new(self.cluster, &allocation, start_ms);
        load.add(&holding);
        Some(Reservation { job: job.new.id, start_ms, load, holding, is_exact })
    }
}
