//! What the runs use, in one table for all limits: those of users, queues, parallel environments, quota sets, QOS and
//! budgets. The table has only the groups that have a limit.

use std::cell::LazyCell;
use std::collections::BTreeMap;

use super::World;
use super::need::Choice;
use super::quota_sets::Counter;
use crate::config::qos::Qos;
use crate::config::settings::Settings;
use crate::config::users::Project;
use crate::limits::{Allowance, Amounts, Gauge, Scope, scopes};
use crate::{Allocation, NewJob};

const MS_PER_HOUR: u64 = 3_600_000;

/// The runs that one limit counts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Group {
    User(u32),
    /// A uid, and the place of a queue in the settings.
    UserInQueue(u32, usize),
    Environment(String),
    Rule(Counter),
    Qos(String, Scope),
    /// A project with a budget, and those below it.
    Budget(String),
}

/// What counts against the limits.
#[derive(Debug, Clone)]
pub(super) struct Quota<'a> {
    pub world: World<'a>,
    pub table: BTreeMap<Group, Amounts>,
    nothing: Amounts,
}

fn run_limit(settings: &Settings, new: &NewJob) -> Option<u32> {
    settings.user_limit(&new.owner, |own| own.max_running, settings.policy.max_running_per_user)
}

fn slot_limit(settings: &Settings, new: &NewJob) -> Option<u32> {
    settings.user_limit(&new.owner, |own| own.max_slots, settings.policy.max_slots_per_user)
}

/// The GPUs times the time that the runs which have ended count against the budget of a project, in milliseconds.
pub fn spent_gpu_ms(world: World<'_>, project: &str) -> u64 {
    let first = world.settings.policy.budget_period.first_month(world.now_ms);
    let own = world.queue.history.gpu_ms.iter().filter(|(name, _)| world.settings.is_within(name, project));
    own.flat_map(|(_, months)| months.range(first..)).map(|(_, gpu_ms)| *gpu_ms).fold(0, u64::saturating_add)
}

impl<'a> Quota<'a> {
    /// That of a cluster in which nothing runs.
    pub fn new(world: World<'a>) -> Quota<'a> {
        Quota { world, table: BTreeMap::new(), nothing: Amounts::default() }
    }

    /// The groups with a limit that a whole run counts in.
    fn groups(&self, new: &NewJob, allocation: &Allocation) -> Vec<Group> {
        let settings = self.world.settings;
        let user = run_limit(settings, new).or(slot_limit(settings, new)).map(|_| Group::User(new.uid));
        let queue = settings
            .queue_index(allocation.queue())
            .filter(|queue| settings.queues[*queue].max_slots_per_user.is_some());
        let environment =
            allocation.parallel.as_ref().and_then(|name| settings.parallel_environments.get(name));
        let mut groups = Vec::from_iter(user);
        groups.extend(queue.map(|queue| Group::UserInQueue(new.uid, queue)));
        groups.extend(
            environment.filter(|pe| pe.slots.is_some()).map(|pe| Group::Environment(pe.name.clone())),
        );
        if let Some(qos) = settings.qos.get(allocation.qos_name()) {
            let shared = scopes(settings, qos, new).filter(|(scope, _)| *scope != Scope::Job);
            groups.extend(shared.map(|(scope, _)| Group::Qos(qos.name.clone(), scope)));
        }
        let budgets =
            settings.lineage(new.request.project.as_deref()).filter(|project| project.gpu_hours.is_some());
        groups.extend(budgets.map(|project| Group::Budget(project.name.clone())));
        groups
    }

    /// Adds a run that has begun at `since_ms`.
    pub fn add(&mut self, new: &NewJob, allocation: &Allocation, since_ms: i64) {
        self.count(new, allocation, since_ms, 1);
    }

    /// Adds a component of a job that is being placed. The job itself does not count yet.
    pub fn add_component(&mut self, new: &NewJob, allocation: &Allocation) {
        self.count(new, allocation, self.world.now_ms, 0);
    }

    fn count(&mut self, new: &NewJob, allocation: &Allocation, since_ms: i64, jobs: u64) {
        let world = self.world;
        let amounts = LazyCell::new(|| Amounts { jobs, ..world.amounts(allocation, since_ms) });
        for group in self.groups(new, allocation) {
            self.table.entry(group).or_default().add(&amounts);
        }
        for share in &allocation.shares {
            for counter in Counter::of_share(world, new, allocation, share) {
                self.table.entry(Group::Rule(counter)).or_default().add(&Amounts::of_share(share));
            }
        }
    }

    pub fn used(&self, group: &Group) -> &Amounts {
        self.table.get(group).unwrap_or(&self.nothing)
    }

    pub fn run_limit(&self, new: &NewJob) -> Option<u32> {
        run_limit(self.world.settings, new)
    }

    pub fn is_at_run_limit(&self, new: &NewJob) -> bool {
        self.run_limit(new).is_some_and(|limit| self.used(&Group::User(new.uid)).jobs >= limit.into())
    }

    /// Each limit on the job's slots, with its name and what it leaves.
    pub fn slot_limits(
        &self,
        new: &NewJob,
        choice: &Choice<'_>,
    ) -> impl Iterator<Item = (&'static str, u32)> + use<> {
        let settings = self.world.settings;
        let left = |limit: u32, group: Group| u64::from(limit).saturating_sub(self.used(&group).slots) as u32;
        let of_user = slot_limit(settings, new).map(|limit| left(limit, Group::User(new.uid)));
        let of_queue = settings.queues[choice.queue].max_slots_per_user.filter(|limit| *limit > 0);
        let of_queue = of_queue.map(|limit| left(limit, Group::UserInQueue(new.uid, choice.queue)));
        let of_environment =
            choice.environment.and_then(|pe| Some(left(pe.slots?, Group::Environment(pe.name.clone()))));
        let all = [
            ("the user's limit of slots", of_user),
            ("its limit of slots per user", of_queue),
            ("the parallel environment's limit of slots", of_environment),
        ];
        all.into_iter().filter_map(|(name, left)| Some((name, left?)))
    }

    pub fn slots_left(&self, new: &NewJob, choice: &Choice<'_>) -> u32 {
        self.slot_limits(new, choice).map(|(_, left)| left).min().unwrap_or(u32::MAX)
    }

    /// What the limits of a QOS and the budgets leave for a job.
    pub fn allowance(&self, qos: &Qos, new: &NewJob) -> Allowance<'_> {
        let settings = self.world.settings;
        let gauge = |(scope, limits): (Scope, _)| Gauge {
            used: self.used(&Group::Qos(qos.name.clone(), scope.clone())),
            scope,
            limits,
        };
        let left = |project: &Project| {
            let budget_ms = u64::from(project.gpu_hours?) * MS_PER_HOUR;
            let taken_ms = self.used(&Group::Budget(project.name.clone())).gpu_ms;
            Some(budget_ms.saturating_sub(spent_gpu_ms(self.world, &project.name)).saturating_sub(taken_ms))
        };
        Allowance {
            gauges: scopes(settings, qos, new).map(gauge).collect(),
            gpu_ms: settings.lineage(new.request.project.as_deref()).filter_map(left).min(),
        }
    }
}
