//! The administrator's limits on the I/O of jobs and users. The cluster map holds them, and each mount applies them.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The most limits of a cluster.
pub const MAX_IO_LIMITS: usize = 256;
/// The lowest limit on bytes per second. The largest request of the kernel then takes a second.
pub const LOWEST_BYTE_RATE: u64 = 1 << 20;

/// Whose requests a limit applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum IoTarget {
    /// All tasks of the job with this number.
    Job(u64),
    /// All processes of the user with this uid.
    User(u32),
}

impl fmt::Display for IoTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            IoTarget::Job(number) => write!(f, "job {number}"),
            IoTarget::User(uid) => write!(f, "user {uid}"),
        }
    }
}

/// The highest rates of one job or user on each mount. `None` is no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct IoLimit {
    /// The job or user.
    pub target: IoTarget,
    /// The bytes that are read and written.
    pub bytes_per_second: Option<u64>,
    /// The requests of the kernel.
    pub operations_per_second: Option<u64>,
}

impl IoLimit {
    /// Returns `limits` with this one in place of its target's limit, sorted by target. A limit without rates only
    /// removes. `None` if a rate is too low, the target is root, or there would be too many limits.
    pub fn applied_to(self, limits: &[IoLimit]) -> Option<Vec<IoLimit>> {
        let mut limits = limits.to_vec();
        limits.retain(|limit| limit.target != self.target);
        if self.bytes_per_second.is_some() || self.operations_per_second.is_some() {
            limits.push(self);
        }
        limits.sort_by_key(|limit| limit.target);
        let is_valid = self.bytes_per_second.is_none_or(|rate| rate >= LOWEST_BYTE_RATE)
            && self.operations_per_second != Some(0)
            && self.target != IoTarget::User(0)
            && limits.len() <= MAX_IO_LIMITS;
        is_valid.then_some(limits)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn limit(job: u64, operations_per_second: Option<u64>) -> IoLimit {
        IoLimit { target: IoTarget::Job(job), bytes_per_second: None, operations_per_second }
    }

    #[test]
    fn full_list_still_takes_replacements_and_removals() {
        let full = Vec::from_iter((0..MAX_IO_LIMITS as u64).map(|job| limit(job, Some(5))));
        assert_eq!(limit(999, Some(5)).applied_to(&full), None);
        assert_eq!(limit(3, Some(9)).applied_to(&full).unwrap()[3], limit(3, Some(9)));
        assert_eq!(limit(0, None).applied_to(&full).unwrap(), full[1..]);
    }

    #[test]
    fn low_rates_and_root_are_rejected() {
        let valid = limit(1, Some(1));
        let few_bytes = IoLimit { bytes_per_second: Some(LOWEST_BYTE_RATE - 1), ..valid };
        for invalid in [limit(1, Some(0)), few_bytes, IoLimit { target: IoTarget::User(0), ..valid }] {
            assert_eq!(invalid.applied_to(&[]), None, "{invalid:?}");
        }
    }
}
