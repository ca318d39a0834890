//! Bricks, their disks and their links.

pub mod conversions;
pub mod hardware;
pub mod resync;
pub mod space;
