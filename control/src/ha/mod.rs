//! Failover: a lock that fences its holder, and a command that runs only while the lock is held.
//!
//! Masters, agents, rerunnable jobs and services all use these parts:
//!
//! | module | job |
//! |---|---|
//! | `contender` | waits for a lock, and breaks that of a holder whose heartbeat is stale |
//! | `held` | guards a lock, renews its heartbeat and reports its loss |
//! | `attributes` | the mount's extended attributes for locks and guards |
//! | `command`, `family`, [`stage`] | start a command under the guard, and kill all of it when the lock is in doubt |
//! | `presence` | shows to any user which processes are alive |
//! | `hook` | runs an administrator's command with a time limit |
//! | [`run`] | `brickyard ha run` |
//!
//! 1. After a holder has lost its lock, the mount rejects every change by the guarded processes.
//! 2. A holder that cannot confirm its lock kills its command before another process can get the lock.
//! 3. All timeouts use the observer's own monotonic clock.
//!
//! A filesystem without guards has plain `flock` semantics: a lock ends only with its holder.

pub(crate) mod attributes;
pub(crate) mod command;
pub(crate) mod contender;
pub(crate) mod family;
pub(crate) mod held;
pub(crate) mod hook;
pub(crate) mod presence;
pub mod run;
pub(crate) mod silence;
pub mod stage;
