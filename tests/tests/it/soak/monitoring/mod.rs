//! Health, alerts, metrics and the dashboard.

pub mod browser;
pub mod prometheus;
pub mod remedies;
