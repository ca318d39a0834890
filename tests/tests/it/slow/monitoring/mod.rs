//! Health, alerts, metrics and the dashboard.

pub mod alerts;
pub mod dashboard;
pub mod first_page;
pub mod prometheus;
pub mod status;
