//! The leader's background work on bricks.

pub mod failure_detector;
pub mod planner;
pub mod suspects;
