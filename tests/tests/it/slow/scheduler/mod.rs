//! Jobs and services.

pub mod accounting;
pub mod chaos;
pub mod comparison;
pub mod failover;
pub mod guard;
pub mod hostile;
pub mod series;
pub mod services;
pub mod steps;
pub mod waits;
pub mod warming;
