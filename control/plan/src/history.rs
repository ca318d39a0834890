//! What users and projects have used, for fair share and for budgets.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::config::billing::month_of;
use crate::request::is_default;
use crate::{Allocation, NewJob};

/// The past usage of a user or a project: [billing](Allocation::billing) times wall-clock time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spent {
    #[serde(rename = "slot_ms")]
    billed_ms: u64,
    /// When its last run ended, which is when `billed_ms` was right.
    pub at_ms: i64,
}

impl Spent {
    /// What is left of it at a later time.
    pub fn at(self, now_ms: i64, half_life_s: u64) -> f64 {
        let age_s = now_ms.saturating_sub(self.at_ms).max(0) as f64 / 1000.0;
        self.billed_ms as f64 * 0.5f64.powf(age_s / half_life_s as f64)
    }

    fn add(&mut self, billed_ms: u64, now_ms: i64, half_life_s: u64) {
        let billed_ms = (self.at(now_ms, half_life_s) as u64).saturating_add(billed_ms);
        *self = Spent { billed_ms, at_ms: now_ms.max(self.at_ms) };
    }
}

/// The usage of the runs that have ended.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// By uid.
    pub users: BTreeMap<u32, Spent>,
    /// By the project's name.
    pub projects: BTreeMap<String, Spent>,
    /// By the project's name, and then by uid.
    #[serde(default, skip_serializing_if = "is_default")]
    pub members: BTreeMap<String, BTreeMap<u32, Spent>>,
    /// GPUs times wall-clock time, which does not decay: by the project's name, and then by the [month](month_of) of a run's end.
    #[serde(default, skip_serializing_if = "is_default")]
    pub gpu_ms: BTreeMap<String, BTreeMap<u32, u64>>,
}

impl History {
    /// Adds a run that has taken `wall_ms`.
    pub(crate) fn charge(
        &mut self,
        new: &NewJob,
        allocation: &Allocation,
        wall_ms: u64,
        ended_ms: i64,
        half_life_s: u64,
    ) {
        let billed_ms = (wall_ms as f64 * allocation.billing()) as u64;
        let add = |spent: &mut Spent| spent.add(billed_ms, ended_ms, half_life_s);
        add(self.users.entry(new.uid).or_default());
        let Some(project) = &new.request.project else { return };
        add(self.projects.entry(project.clone()).or_default());
        add(self.members.entry(project.clone()).or_default().entry(new.uid).or_default());
        if allocation.gpu_count() > 0 {
            let gpu_ms =
                self.gpu_ms.entry(project.clone()).or_default().entry(month_of(ended_ms)).or_default();
            *gpu_ms = gpu_ms.saturating_add(wall_ms.saturating_mul(allocation.gpu_count()));
        }
    }
}
