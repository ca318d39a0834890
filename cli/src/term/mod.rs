//! Text from and to a terminal: output, errors, logs, progress, sizes and durations.

#[macro_use]
pub mod output;
pub mod errors;
pub mod logging;
pub mod progress;
pub mod show;
pub mod sizes;
pub mod times;
