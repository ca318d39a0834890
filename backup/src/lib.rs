//! Incremental backups of a directory tree, with dated versions as plain files.
//!
//! [`backup`] has two phases. The first compares the source with the mirror, stages new files and writes a plan. It
//! changes no version. The second applies the plan, and can be repeated after a crash. The applied plan is also the
//! record from which [`restore()`] reconstructs the previous version.
//!
//! `docs/admin/backup.md` describes the format and the limits.

mod encoding;
mod fs;
mod journal;
mod monitor;
mod repository;
mod restore;
mod run;

pub use journal::{Event, EventKind, Journal};
pub use monitor::Monitor;
pub use repository::Version;
pub use restore::{RestoreOptions, RestoreReport, restore, versions};
pub use run::{BackupOptions, BackupReport, ScanReason, backup};
