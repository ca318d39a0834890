//! The replicated state of bricks: the map and its history, the desired state, high-water marks and pending truncations.

pub mod desired_state;
pub mod devices;
pub mod groups;
pub mod high_water;
pub mod losses;
pub mod map_history;
pub mod membership;
pub mod pools;
pub mod truncations;
