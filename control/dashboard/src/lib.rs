//! Monitoring for people and their tools.
//!
//! ```text
//! probes ──> observation ──> checks ──> alerts ──> mail, webhooks, commands
//!                 │             └─────> `brickyard health`
//!                 └──────────> pages
//! ```
//!
//! This crate knows no storage protocol. The program passes in functions that return a [`storage::Storage`] and a [`load::Load`].
//!
//! 1. Only a [`probe`] thread or a bounded worker touches the mount, so a mount that hangs holds up no page and no alert.
//! 2. Rules, silences and the state of alerts are on a local disk.
//! 3. Only the template turns text into HTML, and it escapes all of it.

pub mod alerts;
pub mod checks;
pub mod finding;
pub mod format;
pub mod http;
pub mod load;
pub mod nagios;
pub mod observation;
pub mod probe;
pub mod remedy;
pub mod rules;
pub mod storage;
pub mod tls;
pub mod volumes;
pub mod web;
mod webhook;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// No thread leaves a value half changed, so a panic does not spoil it.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
