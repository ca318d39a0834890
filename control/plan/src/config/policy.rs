//! `config/scheduler.toml`: the order of jobs, limits per user, and mail.

use std::collections::BTreeMap;
use std::time::Duration;

use files::text_file::duration;
use serde::Deserialize;

use crate::config::billing::{Billing, BudgetPeriod};
use crate::config::mail::MailConfig;
use crate::config::quota_sets::QuotaSetEntry;
use crate::config::size::Size;

/// The file's name in `config/`.
pub const FILE: &str = "scheduler.toml";
/// The name of a cluster without `cluster_name`.
pub const CLUSTER_NAME: &str = "brickyard";
/// The namespace deletes a job's snapshot at this age.
const RETAIN_MAX: Duration = Duration::from_secs(30 * 86_400);

/// `docs/admin/policies.md` describes each key. In the limits, 0 means none.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Policy {
    /// The name that Slurm's commands show and accept.
    pub cluster_name: String,
    /// A host without GPUs in `hosts.toml` offers those that its agent finds.
    pub find_gpus: bool,
    /// Each job is bound to CPUs of its own.
    pub bind_cores: bool,
    /// A job cannot open the device files of other GPUs than its own.
    pub confine_gpus: bool,
    /// A user can log in only to a host that runs one of the user's jobs.
    pub ssh_needs_job: bool,
    /// As written. [`Settings::login_shells`](super::settings::Settings::login_shells) has those in force.
    pub login_shells: Option<Vec<String>>,
    /// The QOS of jobs whose user and project have no default. `None` means `normal`.
    pub default_qos: Option<String>,
    /// The weight of the priority of its QOS in a job's rank.
    pub weight_qos: f64,
    /// The weight of `qsub -p` in a job's rank.
    pub weight_priority: f64,
    /// The weight of the tickets in a job's rank.
    pub weight_ticket: f64,
    /// The weight of a job's time of waiting in its rank.
    pub weight_age: f64,
    /// A job that has waited for this time has all of `weight_age`.
    #[serde(deserialize_with = "duration::<1000, _>")]
    pub max_age: Duration,
    /// What the resources of a job count for fair share.
    pub billing: Billing,
    /// Replaces `billing` in the queues of these names.
    pub queue_billing: BTreeMap<String, Billing>,
    /// When the projects' budgets of GPU hours begin again.
    pub budget_period: BudgetPeriod,
    /// Tickets that are divided by `fshare`.
    pub functional_tickets: u32,
    /// Tickets that are divided by `shares` and past usage.
    pub fair_share_tickets: u32,
    /// The half-life of past usage.
    #[serde(deserialize_with = "duration::<1000, _>")]
    pub half_life: Duration,
    /// The `fshare` of a user who has none of their own.
    pub user_fshare: u32,
    /// The `shares` of a user who has none of their own.
    pub user_shares: u32,
    /// The most jobs that one user may have waiting or running; 0 means no limit.
    pub max_jobs_per_user: u32,
    /// The most jobs and tasks that one user may have running at once; 0 means no limit.
    pub max_running_per_user: u32,
    /// The most slots that one user may use at once; 0 means no limit.
    pub max_slots_per_user: u32,
    /// Waiting jobs that one planning pass examines.
    pub window: usize,
    /// Jobs for which one planning pass reserves resources.
    pub reservations: usize,
    /// The longest `--retain`.
    #[serde(deserialize_with = "duration::<0, _>")]
    pub max_retain: Duration,
    /// The most that the bricks read ahead for one job.
    pub max_warm: Size,
    /// How the master sends mail.
    pub mail: MailConfig,
    /// The resource quota sets as they are written. The settings also have their parsed rules.
    pub quota_set: Vec<QuotaSetEntry>,
}

impl Default for Policy {
    fn default() -> Self {
        Policy {
            cluster_name: CLUSTER_NAME.into(),
            find_gpus: true,
            bind_cores: true,
            confine_gpus: true,
            ssh_needs_job: false,
            login_shells: None,
            default_qos: None,
            weight_qos: 1.0,
            weight_priority: 1.0,
            weight_ticket: 0.5,
            weight_age: 0.05,
            max_age: Duration::from_secs(7 * 86_400),
            billing: Billing::default(),
            queue_billing: BTreeMap::new(),
            budget_period: BudgetPeriod::default(),
            functional_tickets: 0,
            fair_share_tickets: 10_000,
            half_life: Duration::from_secs(7 * 86_400),
            user_fshare: 100,
            user_shares: 100,
            max_jobs_per_user: 0,
            max_running_per_user: 0,
            max_slots_per_user: 0,
            window: 10_000,
            reservations: 32,
            max_retain: RETAIN_MAX,
            max_warm: Size::mib(4096),
            mail: MailConfig::default(),
            quota_set: Vec::new(),
        }
    }
}

impl Policy {
    /// Whether tickets take part in the order of jobs.
    pub fn has_tickets(&self) -> bool {
        self.functional_tickets > 0 || self.fair_share_tickets > 0
    }

    /// The weights of the resources in a queue.
    pub fn billing_in(&self, queue: &str) -> &Billing {
        self.queue_billing.get(queue).unwrap_or(&self.billing)
    }

    /// A key that the previous release does not know, if one is in use.
    pub(super) fn new_key(&self) -> Option<&'static str> {
        let stock = Policy::default();
        let keys = [
            ("login_shells", self.login_shells.is_some()),
            ("weight_age", self.weight_age != stock.weight_age),
            ("max_age", self.max_age != stock.max_age),
            ("billing", self.billing != stock.billing),
            ("queue_billing", !self.queue_billing.is_empty()),
            ("budget_period", self.budget_period != stock.budget_period),
            ("max_retain", self.max_retain != stock.max_retain),
            ("max_warm", self.max_warm != stock.max_warm),
        ];
        keys.into_iter().find_map(|(key, is_used)| is_used.then_some(key))
    }

    pub(super) fn check(&self) -> Result<(), String> {
        let of_rank = [
            ("weight_priority", self.weight_priority),
            ("weight_ticket", self.weight_ticket),
            ("weight_qos", self.weight_qos),
            ("weight_age", self.weight_age),
        ];
        let of_billing = self.queue_billing.values().chain([&self.billing]).flat_map(Billing::weights);
        for (key, weight) in of_rank.into_iter().chain(of_billing) {
            if !(0.0..=1e6).contains(&weight) {
                return Err(format!("{key} = {weight} is not between 0 and 1000000"));
            }
        }
        if !files::names::plain_name(&self.cluster_name) {
            return Err("cluster_name may only have up to 64 letters, digits, \".\", \"_\" and \"-\"".into());
        }
        if self.max_retain > RETAIN_MAX {
            return Err("max_retain may be 30 days at most, because the snapshots of jobs end then".into());
        }
        if self.window == 0 {
            return Err("window must be at least 1".into());
        }
        self.mail.check()
    }
}
