//! Images and virtual machines.

pub mod booted;
pub mod figures;
pub mod firmware;
pub mod full_guests;
pub mod groups;
pub mod hosts;
pub mod jobs;
pub mod networks;
