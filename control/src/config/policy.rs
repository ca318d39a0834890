//! `config/scheduler.toml`: the order of jobs, limits per user, and mail.

use std::time::Duration;

use serde::Deserialize;

use super::file::duration;
use crate::mail::MailConfig;

pub(crate) const FILE: &str = "scheduler.toml";

/// `docs/admin/policies.md` describes each key. In the limits, 0 means none.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Policy {
    pub weight_priority: f64,
    pub weight_ticket: f64,
    /// Tickets that are divided by `fshare`.
    pub functional_tickets: u32,
    /// Tickets that are divided by `shares` and past usage.
    pub fair_share_tickets: u32,
    #[serde(deserialize_with = "duration::<1000, _>")]
    pub half_life: Duration,
    pub user_fshare: u32,
    pub user_shares: u32,
    pub max_jobs_per_user: u32,
    pub max_running_per_user: u32,
    pub max_slots_per_user: u32,
    /// Waiting jobs that one planning pass examines.
    pub window: usize,
    /// Jobs for which one planning pass reserves resources.
    pub reservations: usize,
    pub mail: MailConfig,
}

impl Default for Policy {
    fn default() -> Self {
        Policy {
            weight_priority: 1.0,
            weight_ticket: 0.5,
            functional_tickets: 0,
            fair_share_tickets: 0,
            half_life: Duration::from_secs(7 * 86_400),
            user_fshare: 100,
            user_shares: 100,
            max_jobs_per_user: 0,
            max_running_per_user: 0,
            max_slots_per_user: 0,
            window: 10_000,
            reservations: 32,
            mail: MailConfig::default(),
        }
    }
}

impl Policy {
    pub fn has_tickets(&self) -> bool {
        self.functional_tickets > 0 || self.fair_share_tickets > 0
    }

    pub(super) fn check(&self) -> Result<(), String> {
        for (key, weight) in
            [("weight_priority", self.weight_priority), ("weight_ticket", self.weight_ticket)]
        {
            if !(0.0..=1e6).contains(&weight) {
                return Err(format!("{key} = {weight} is not between 0 and 1000000"));
            }
        }
        if self.window == 0 {
            return Err("window must be at least 1".into());
        }
        self.mail.check()
    }
}
