//! Requests from bricks and about bricks, and the waits that other concepts need.

mod admin;
pub mod first_heartbeats;
mod heartbeats;
mod piggyback;
mod reachability;
mod registration;
mod rollback;
mod status;
mod truncations;
mod workers;
