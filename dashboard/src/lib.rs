//! Monitoring for people and their tools.
//!
//! ```text
//! probes ──> observation ──> verdict ──> alerts ──> mail, webhooks, commands
//!                 └─────────────┴──────> pages
//! ```
//!
//! The crate `health` judges. The program passes in the functions that ask the namespace.
//!
//! 1. Only a [`probe`] thread or a bounded worker touches the mount, so a mount that hangs holds up no page and no alert.
//! 2. Rules, silences and the state of alerts are on a local disk.
//! 3. Only the template turns text into HTML, and it escapes all of it.

pub mod alerts;
pub mod format;
pub mod http;
pub mod load;
pub mod observation;
pub mod probe;
pub mod rules;
pub mod tls;
pub mod volumes;
pub mod web;
mod webhook;
