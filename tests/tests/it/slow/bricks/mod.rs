//! Bricks, their disks and their links.

pub mod bad_copies;
pub mod cache;
pub mod classes;
pub mod coded_pools;
pub mod conversions;
pub mod crash;
pub mod damage;
pub mod failing_disks;
pub mod faults;
pub mod full_disk;
pub mod hardware;
pub mod io_limits;
pub mod links;
pub mod losses;
pub mod moves;
pub mod replaced_disks;
pub mod replay;
pub mod resync;
pub mod salvage;
pub mod space;
