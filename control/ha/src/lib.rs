//! Failover: a lock that fences its holder, the processes that run under it, and streams between processes.
//!
//! Masters, agents, rerunnable jobs, services and VMs all use these parts:
//!
//! | module | job |
//! |---|---|
//! | [`contender`] | waits for a lock, and breaks that of a holder whose heartbeat is stale |
//! | [`held`] | guards a lock, renews its heartbeat and reports its loss |
//! | [`stall`] | decides when the work behind a heartbeat is stuck |
//! | [`attributes`] | the mount's extended attributes for locks and guards |
//! | [`failover`] | `config/failover.toml`: the timeouts and the notification command |
//! | [`command`], [`process_tree`], [`stage`] | start a command under the guard, and kill all of it when the lock may be lost |
//! | [`Children`] | starts, reaps and stops the supervisors of an agent |
//! | [`fork`] | starts a process as a copy of this one |
//! | [`label`] | shows to the mounts which job or VM a supervisor runs |
//! | [`oom`] | decides which process the kernel kills when memory runs out |
//! | [`sample`], [`cgroup`] | what a process or a cgroup has used, and a limit of memory |
//! | [`presence`] | shows to any user which processes are alive |
//! | [`run()`], [`hook`] | run a command, or an administrator's shell line, with a time limit |
//! | [`stream`] | byte streams between hosts, through files |
//! | [`exclusive`] | `brickyard ha run` |
//!
//! 1. After a holder has lost its lock, the mount rejects every change by the guarded processes.
//! 2. A holder that cannot confirm its lock kills its command before another process can get the lock.
//! 3. All timeouts use the observer's own monotonic clock.
//!
//! A filesystem without guards has plain `flock` semantics: a lock ends only with its holder.

pub mod attributes;
pub mod background;
pub mod cgroup;
mod children;
pub mod command;
pub mod contender;
pub mod descendants;
pub mod exclusive;
pub mod failover;
pub mod fork;
pub mod held;
pub mod hook;
pub mod inherited;
pub mod label;
pub mod oom;
pub mod presence;
pub mod process_tree;
mod run;
pub mod sample;
pub mod silence;
pub mod stage;
pub mod stall;
pub mod stream;

pub use children::Children;
pub use process_tree::ProcessTree;
pub use run::run;
