//! Commands for administrators.

pub(crate) mod backup;
pub mod bricks;
pub(crate) mod check;
pub(crate) mod classes;
pub(crate) mod credentials;
pub(crate) mod import_slurm;
pub(crate) mod io_limits;
pub(crate) mod issued_tokens;
pub mod losses;
pub(crate) mod masters;
pub(crate) mod mirror;
pub mod namespace_backup;
pub mod placement;
pub mod pools;
pub(crate) mod salvage;
pub mod servers;
pub(crate) mod services;
pub(crate) mod sessions;
pub(crate) mod settings;
pub mod status;
pub(crate) mod stuck;
pub(crate) mod token;
mod volumes;
