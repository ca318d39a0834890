//! Incremental backups of a directory tree, with dated versions as plain files, and [mirrors](mirror) of a volume.
//!
//! [`backup`] has two phases. The first compares the source with `current/`, stages new files and writes a plan. It
//! changes no version. The second applies the plan, and can be repeated after a crash. The applied plan is also the
//! record from which [`restore()`] reconstructs the previous version. The two phases are one *pass*. A run makes further
//! passes over the entries that were moved meanwhile. [`backup_snapshot`] reads a snapshot of a [`Volume`] instead.
//!
//! 1. A version has every entry that was in the source throughout its run, or the run reports the entry
//!    (`a_directory_that_moves_during_a_run_is_in_its_version`, `a_directory_that_keeps_moving_is_reported`).
//! 2. A run on a quiet tree makes up for all that earlier runs missed (`one_quiet_run_makes_up_for_concurrent_changes`).
//! 3. An attribute that the backup's filesystem rejects is kept in `state.json`
//!    (`attributes_that_the_backup_disk_rejects_are_restored`).
//! 4. The copies of a VM's disks show one moment, or the run reports a failure
//!    (`a_disk_that_changes_fails_and_keeps_its_previous_copy`, `all_disks_come_from_one_snapshot`).
//! 5. The next run compares each entry that a run could not read or see, without an event
//!    (`an_unreadable_file_is_reported_and_tried_again`, `an_entry_is_copied_once_its_mount_has_ended`).
//! 6. Each copy of a regular file has a checksum, and a restore gives no data that differs from it
//!    (`a_restore_names_every_damaged_file`, `a_patched_copy_inherits_no_damage_unnoticed`).
//!
//! `docs/admin/backup.md` describes the format and the limits.

mod checksum;
mod journal;
mod label;
pub mod mirror;
mod monitor;
mod repository;
mod restore;
mod run;
mod settings;
mod volume;

pub use journal::{Action, Event, EventKind, Journal};
pub use monitor::Monitor;
pub use repository::Version;
pub use restore::{RestoreOptions, RestoreReport, Treatment, restore, restore_into, versions};
pub use run::{BackupOptions, BackupReport, NoSnapshot, ScanReason, backup, backup_snapshot};
pub use volume::{Change, Diff, Snapshot, Volume};
