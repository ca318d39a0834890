//! The leader's background work on bricks.

pub mod failure_detector;
pub mod planner;
mod rebalancing;
pub mod slow_disks;
pub mod suspects;
