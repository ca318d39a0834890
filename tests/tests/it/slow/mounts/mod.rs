//! A mount, and the programs that use it.

pub mod acls;
pub mod databases;
pub mod handover;
pub mod idle;
pub mod import;
pub mod io_uring;
pub mod listings;
pub mod memory;
pub mod mounting;
pub mod request_counts;
pub mod small_files;
pub mod streams;
pub mod suites;
pub mod trees;
pub mod unprivileged;
