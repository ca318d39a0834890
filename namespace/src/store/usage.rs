//! The keys and the arithmetic of usage totals.

use serde::{Deserialize, Serialize};
use wire::meta::Usage;

use crate::store::keys;

/// One user's inodes under one quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Account {
    /// The number of a separate quota, or 0 for the user's own.
    pub quota: u8,
    /// The user.
    pub uid: u32,
}

impl Account {
    /// A user's account outside the separate quotas.
    pub fn own(uid: u32) -> Account {
        Account { quota: 0, uid }
    }

    /// The number in the key of its record.
    pub fn number(self) -> u64 {
        u64::from(self.quota) << u32::BITS | u64::from(self.uid)
    }

    /// The key of its record.
    pub fn key(self) -> Vec<u8> {
        keys::numbered_usage(self.number())
    }
}

/// A change of a total.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct Delta {
    bytes: i64,
    files: i64,
    dirs: i64,
}

impl Delta {
    /// The change that adds `usage` if `sign` is 1, or subtracts it if `sign` is -1.
    pub fn of(usage: &Usage, sign: i64) -> Delta {
        let signed = |n: u64| sign * i64::try_from(n).unwrap_or(i64::MAX);
        Delta { bytes: signed(usage.bytes), files: signed(usage.files), dirs: signed(usage.dirs) }
    }

    /// The change that turns `recorded` into `found`.
    pub fn between(recorded: &Usage, found: &Usage) -> Delta {
        Delta::of(found, 1).plus(Delta::of(recorded, -1))
    }

    /// Both changes together.
    pub fn plus(self, other: Delta) -> Delta {
        Delta {
            bytes: self.bytes.saturating_add(other.bytes),
            files: self.files.saturating_add(other.files),
            dirs: self.dirs.saturating_add(other.dirs),
        }
    }

    /// Changes a total. No number falls below 0.
    pub fn apply_to(self, usage: &mut Usage) {
        usage.bytes = usage.bytes.saturating_add_signed(self.bytes);
        usage.files = usage.files.saturating_add_signed(self.files);
        usage.dirs = usage.dirs.saturating_add_signed(self.dirs);
    }
}
