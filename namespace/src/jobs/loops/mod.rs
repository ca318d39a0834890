//! The loops that find work, hand it out, and log its results.

pub mod dispatcher;
pub mod log;
pub mod scanner;
