//! What several mounts see of each other.

pub mod appends;
pub mod crashes;
pub mod delegations;
pub mod held;
pub mod leases;
pub mod linearizable;
pub mod loans;
pub mod lock_delegations;
pub mod locks;
pub mod lockstep;
pub mod mappings;
pub mod names;
pub mod page_cache;
pub mod programs;
pub mod races;
pub mod reads;
pub mod shared_writes;
pub mod watch;
