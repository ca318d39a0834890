//! The scheduler's decisions, without files, clocks or randomness.
//!
//! The master asks what an event means ([`command`], [`ending`]) and what should run ([`planner`]), and gets
//! [`Record`]s. It journals them and applies them to the [`Queue`]. Applying gives [`Effect`]s, which it then carries
//! out. After a crash it applies the journal again and carries out [`Queue::outstanding`], so every effect is idempotent.
//!
//! 1. A job number is accepted once, even if its submission shows up again after the job is over.
//! 2. A task has at most one live run. A task that was done, deleted or lost never runs again.
//! 3. Every task of an accepted job is in exactly one place: waiting, running, in error or over.
//! 4. The same records give the same queue.
//!
//! `invariants` tests these on random histories.

pub mod accounting;
pub mod admission;
pub mod allocation;
pub mod command;
pub mod elastic;
pub mod ending;
pub mod ids;
pub mod planner;
pub mod queue;
pub mod ranges;
pub mod readiness;
pub mod record;
pub mod request;

#[cfg(test)]
mod invariants;
#[cfg(test)]
pub(crate) mod testing;

pub(crate) use allocation::{Allocation, Order, Share, Suspension, Switch};
pub(crate) use command::{Actor, Command, Refusal};
pub(crate) use ids::{JobId, RunKey, TaskId, TaskRange};
pub(crate) use queue::{Effect, Queue};
pub(crate) use ranges::Ranges;
pub(crate) use record::{Exit, Finished, Job, Ledger, NewJob, Phase, Record, Run, TaskEnd, Usage, Verdict};
pub(crate) use request::Request;
