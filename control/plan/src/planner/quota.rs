//! The limits per user and per parallel environment.

use std::collections::BTreeMap;

use super::World;
use super::need::Choice;
use super::quota_sets::Counters;
use crate::config::settings::Settings;
use crate::qos_limits::Tallies;
use crate::{Allocation, NewJob};

#[derive(Debug, Default)]
struct OfUser {
    runs: u32,
    slots: u32,
    slots_by_queue: BTreeMap<usize, u32>,
}

/// What counts against the limits.
#[derive(Debug)]
pub(super) struct Quota<'a> {
    pub settings: &'a Settings,
    users: BTreeMap<u32, OfUser>,
    environments: BTreeMap<String, u32>,
    /// Those of the resource quota sets.
    pub counters: Counters,
    pub qos: Tallies,
}

impl<'a> Quota<'a> {
    pub fn new(settings: &'a Settings) -> Quota<'a> {
        Quota {
            settings,
            users: BTreeMap::new(),
            environments: BTreeMap::new(),
            counters: Counters::default(),
            qos: Tallies::new(settings),
        }
    }

    pub fn add(&mut self, world: World<'_>, new: &NewJob, allocation: &Allocation) {
        self.counters.add(world, new, allocation);
        self.qos.add(self.settings, new, allocation, || world.amounts(allocation));
        let (user, slots) = (self.users.entry(new.uid).or_default(), allocation.slots());
        user.runs += 1;
        user.slots += slots;
        if let Some(queue) = self.settings.queue_index(allocation.queue()) {
            *user.slots_by_queue.entry(queue).or_default() += slots;
        }
        if let Some(name) = &allocation.parallel {
            *self.environments.entry(name.clone()).or_default() += slots;
        }
    }

    pub fn run_limit(&self, new: &NewJob) -> Option<u32> {
        self.settings.user_limit(&new.owner, |own| own.max_running, self.settings.policy.max_running_per_user)
    }

    pub fn is_at_run_limit(&self, new: &NewJob) -> bool {
        self.run_limit(new)
            .is_some_and(|limit| self.users.get(&new.uid).is_some_and(|user| user.runs >= limit))
    }

    /// Each limit on the job's slots, with its name and what it leaves.
    pub fn slot_limits(
        &self,
        new: &NewJob,
        choice: &Choice<'_>,
    ) -> impl Iterator<Item = (&'static str, u32)> + use<> {
        let (settings, user) = (self.settings, self.users.get(&new.uid));
        let of_user =
            settings.user_limit(&new.owner, |own| own.max_slots, settings.policy.max_slots_per_user);
        let of_queue = settings.queues[choice.queue].max_slots_per_user.filter(|limit| *limit > 0);
        let in_queue = user.and_then(|user| user.slots_by_queue.get(&choice.queue));
        let in_environment = choice.environment.and_then(|pe| self.environments.get(&pe.name));
        [
            ("the user's limit of slots", of_user, user.map(|user| user.slots)),
            ("its limit of slots per user", of_queue, in_queue.copied()),
            (
                "the parallel environment's limit of slots",
                choice.environment.and_then(|pe| pe.slots),
                in_environment.copied(),
            ),
        ]
        .into_iter()
        .filter_map(|(name, limit, used)| Some((name, limit?.saturating_sub(used.unwrap_or(0)))))
    }

    pub fn slots_left(&self, new: &NewJob, choice: &Choice<'_>) -> u32 {
        self.slot_limits(new, choice).map(|(_, left)| left).min().unwrap_or(u32::MAX)
    }
}
