//! What a job's resources count for fair share, and the period of budgets.

use std::collections::BTreeMap;

use serde::Deserialize;

/// The usage that one unit of each resource adds in a second. `docs/admin/policies.md` describes each key.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Billing {
    /// A slot.
    pub cpu: f64,
    /// A GiB of reserved memory.
    pub memory: f64,
    /// A GPU whose type is not in `gpu_types`.
    pub gpu: f64,
    /// A GPU of one of these types.
    pub gpu_types: BTreeMap<String, f64>,
    /// Only the largest of the three products counts, and not their sum.
    pub largest: bool,
}

impl Default for Billing {
    fn default() -> Self {
        Billing { cpu: 1.0, memory: 0.25, gpu: 32.0, gpu_types: BTreeMap::new(), largest: false }
    }
}

impl Billing {
    /// What some resources count. `kinds` has those of the GPUs whose type is known.
    pub fn of(&self, cpus: u64, memory_bytes: u64, gpus: u64, kinds: &BTreeMap<String, u64>) -> f64 {
        let surcharge = |(kind, count): (&String, &u64)| {
            let (_, weight) = self.gpu_types.iter().find(|(known, _)| known.eq_ignore_ascii_case(kind))?;
            Some((weight - self.gpu) * *count as f64)
        };
        let products = [
            self.cpu * cpus as f64,
            self.memory * memory_bytes as f64 / f64::from(1 << 30),
            self.gpu * gpus as f64 + kinds.iter().filter_map(surcharge).sum::<f64>(),
        ];
        if self.largest { products.into_iter().fold(0.0, f64::max) } else { products.iter().sum() }
    }

    /// Each weight with its key.
    pub(super) fn weights(&self) -> impl Iterator<Item = (&str, f64)> {
        let of_types = self.gpu_types.iter().map(|(kind, weight)| (kind.as_str(), *weight));
        [("cpu", self.cpu), ("memory", self.memory), ("gpu", self.gpu)].into_iter().chain(of_types)
    }
}

/// When the budgets of GPU hours begin again.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BudgetPeriod {
    /// On the first day of each month, in UTC.
    Month,
    /// In January, April, July and October.
    Quarter,
    /// In January.
    Year,
    /// Never.
    #[default]
    Unlimited,
}

impl BudgetPeriod {
    /// The first [month](month_of) of the period around a time.
    pub fn first_month(self, now_ms: i64) -> u32 {
        let months = match self {
            BudgetPeriod::Month => 1,
            BudgetPeriod::Quarter => 3,
            BudgetPeriod::Year => 12,
            BudgetPeriod::Unlimited => return 0,
        };
        month_of(now_ms) / months * months
    }
}

/// The number of months from January of the year 0 to a time, in UTC.
pub fn month_of(ms: i64) -> u32 {
    let date = jiff::tz::Offset::UTC.to_datetime(jiff::Timestamp::from_millisecond(ms).unwrap_or_default());
    u32::from(date.year().unsigned_abs()) * 12 + u32::from(date.month().unsigned_abs()) - 1
}
