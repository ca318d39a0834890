//! The scheduler's decisions, and the settings that they follow. The decisions use no files, clocks or randomness. Only
//! [`config`] reads and writes files.
//!
//! The master asks what an event means (`command`, `ending`) and what should run ([`planner`]), and gets
//! [`Record`]s. It journals them and applies them to the [`Queue`]. Applying gives [`Effect`]s, which it then carries
//! out. After a crash it applies the journal again and carries out [`Queue::outstanding`], so every effect is idempotent.
//!
//! 1. A job number is accepted once, even if its submission shows up again after the job is over.
//! 2. A task has at most one live run. A task that was done, deleted or lost runs again only by a user's command.
//! 3. Every task of an accepted job is in exactly one place: waiting, running, in error or over.
//! 4. The same records give the same queue.
//!
//! `invariants` tests these on random histories.

pub mod accounting;
pub mod admission;
pub mod allocation;
mod blocker;
mod command;
pub mod config;
pub mod constraint;
pub mod dependency;
pub mod elastic;
mod ending;
mod entitlement;
pub mod fs_usage;
pub mod hardware;
pub mod history;
pub mod ids;
mod lane;
mod limits;
mod offers;
pub mod planner;

mod queue;
mod ranges;
mod readiness;
pub mod record;
pub mod request;
pub mod revival;
mod shape;
pub mod slurm;
pub mod steps;
pub mod task_numbers;

#[cfg(test)]
mod invariants;

pub use allocation::{Allocation, Delivery, Order, Share, Suspension, Switch};
pub use blocker::Blocker;
pub use command::{Actor, Command, Refusal};
pub use ids::{JobId, RunKey, TaskId, TaskRange};
pub use lane::Lane;
pub use offers::turn;
pub use queue::{Effect, Queue};
pub use ranges::Ranges;
pub use record::{Exit, Finished, Job, Ledger, NewJob, Phase, Record, Run, TaskEnd, Usage, Verdict};
pub use request::Request;
