//! The checks of permissions that the mount repeats after the kernel, and what they know of a thread's call.

pub(super) mod recheck;
pub(super) mod same_call;
pub(super) mod set_id;
