//! Jobs and services.

pub mod destinations;
pub mod jobs;
