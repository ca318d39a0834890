//! Text from and to a terminal: output, errors, logs and progress.

#[macro_use]
pub mod output;
pub mod errors;
pub mod guest_text;
pub mod help;
pub mod logging;
pub mod progress;
pub mod show;
