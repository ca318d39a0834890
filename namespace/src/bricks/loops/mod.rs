//! The leader's background work on bricks.

pub mod failure_detector;
pub mod planner;
mod rebalancing;
mod second_copy;
pub mod slow_disks;
pub mod suspects;
