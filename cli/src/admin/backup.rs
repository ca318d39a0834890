//! `brickyard backup` and `brickyard restore`. The crate `backup` does the work.

mod clock;
mod journal;
mod vms;
mod watch;
mod whole;

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, anyhow};
use clap::Args;
use files::units;
use fs_client::volume::{Volume, VolumeError};
use jiff::Timestamp;
use serde_json::json;

use super::settings::SettingsOptions;
use super::volumes::MountedVolume;
use crate::connect::connection::ClusterOptions;
use crate::term::{errors, show};
use journal::ClusterJournal;

/// Options of `brickyard backup`.
#[derive(Debug, Clone, Args)]
#[command(mut_group("which", |group| group.required(false)))]
pub struct BackupOptions {
    /// The directory to back up, on a mount
    #[arg(value_name = "DIR")]
    pub dir: PathBuf,
    /// The backup: a new or empty directory, or an earlier backup of DIR
    #[arg(value_name = "DEST")]
    pub destination: PathBuf,
    /// Scan the whole tree, check the data of the newest version, and repair damaged copies
    #[arg(long)]
    pub full: bool,
    /// Remove the versions that were superseded longer ago than this, such as 90d [default: keep all]
    #[arg(long, value_name = "DURATION", value_parser = units::parse_seconds, allow_hyphen_values = true)]
    pub keep: Option<Duration>,
    /// Copy the disks of each running VM from a temporary snapshot, for which its guest pauses
    ///
    /// Without this option, a disk that its guest writes during the backup counts as a failure.
    #[arg(long)]
    pub snapshot_vms: bool,
    /// Read the live files, even if DIR is in a volume
    #[arg(long)]
    pub no_snapshot: bool,
    /// Report the backup as late once its last complete run is older than this, such as 36h; 0s ends that
    #[arg(long, value_name = "DURATION", value_parser = units::parse_seconds)]
    pub alert_after: Option<Duration>,
    #[command(flatten)]
    pub cluster: ClusterOptions,
}

/// Options of `brickyard restore`.
#[derive(Debug, Clone, Args)]
pub struct RestoreOptions {
    /// The backup
    #[arg(value_name = "DEST")]
    pub backup: PathBuf,
    /// Where to restore: a new path or an empty directory; for the backup of a whole mount, also the mount of a new cluster
    #[arg(value_name = "TARGET", required_unless_present = "list")]
    pub target: Option<PathBuf>,
    /// Restore the last version up to this day (UTC) or time, such as 2026-12-18 or 2026-12-18T02:00:00Z
    #[arg(long, value_name = "DATE", value_parser = parse_date)]
    pub at: Option<Timestamp>,
    /// Restore only this file or directory, given relative to the directory that was backed up
    #[arg(long, value_name = "SUBPATH")]
    pub path: Option<PathBuf>,
    #[command(flatten)]
    pub settings: SettingsOptions,
    /// Show the versions, oldest first
    #[arg(long, conflicts_with_all = ["target", "at", "path", "settings"])]
    pub list: bool,
    /// Print one JSON object instead of text
    #[arg(long)]
    pub json: bool,
}

/// A time with an offset, or the last second of a day in UTC.
fn parse_date(text: &str) -> Result<Timestamp, String> {
    text.parse::<Timestamp>()
        .or_else(|_| format!("{text}T23:59:59Z").parse())
        .map_err(|_| "give a day such as 2026-12-18, or a time such as 2026-12-18T02:00:00Z".to_owned())
}

/// Runs `brickyard backup`. The exit code is 1 if an entry could not be copied.
///
/// # Errors
/// The source or the destination is rejected, the local clock is wrong, or the namespace does not answer.
pub fn run_backup(options: &BackupOptions) -> Result<ExitCode> {
    let watch = watch::Watch::begin(options)?;
    let journal = ClusterJournal::connect(&options.cluster, &options.dir)?;
    let request = backup::BackupOptions {
        source: options.dir.clone(),
        destination: options.destination.clone(),
        full: options.full,
        keep: options.keep,
        now: Timestamp::now(),
    };
    let journal = journal.as_ref().map(|journal| journal as &dyn backup::Journal);
    let real_top = options.dir.canonicalize()?;
    let mut messages = Messages {
        top: &options.dir,
        real_top: &real_top,
        snapshot_vms: options.snapshot_vms,
        settings: &SettingsOptions::default(),
    };
    let report = match from_snapshot(options, &request, journal, &mut messages)? {
        Some(report) => report,
        None => backup::backup(&request, journal, &mut messages)?,
    };
    warn_if_in_future(report.version);
    watch.filter(|_| report.failed == 0).map(watch::Watch::end).transpose()?;
    if options.cluster.json {
        let object = json!({
            "version": report.version,
            "scanned": report.scan.is_some(),
            "scan_reason": report.scan.map(|reason| reason.to_string()),
            "examined": report.examined,
            "copied": report.copied,
            "bytes": report.bytes,
            "failed": report.failed,
            "damaged": report.damaged,
            "expired": report.expired,
            "snapshot": report.snapshot,
            "unfinished_mirror": report.unfinished_mirror,
            "read_bytes": report.read_bytes,
        });
        println!("{object}");
    } else {
        print_backup(&report);
    }
    Ok(exit_code(report.failed))
}

/// Backs up a snapshot. `None` if the run has to read the live files.
fn from_snapshot(
    options: &BackupOptions,
    request: &backup::BackupOptions,
    journal: Option<&dyn backup::Journal>,
    messages: &mut Messages<'_>,
) -> Result<Option<backup::BackupReport>> {
    if options.no_snapshot || !rustix::process::geteuid().is_root() {
        return Ok(None);
    }
    let error = match Volume::containing(&options.dir) {
        Ok(None) => return Ok(None),
        Ok(Some(volume)) if !volume.is_whole() => VolumeError::OutsideMount.into(),
        Ok(Some(volume)) => {
            let cluster = journal.map(backup::Journal::cluster);
            match backup::backup_snapshot(request, &MountedVolume(volume), cluster, messages) {
                Err(error) if error.is::<backup::NoSnapshot>() => error,
                finished => return finished.map(Some),
            }
        }
        Err(error) => error.into(),
    };
    // A version that is not one point in time is better than none.
    errors::report(&error.context("warning: this version comes from the live files"));
    Ok(None)
}

fn warn_if_in_future(newest: backup::Version) {
    if let Some(warning) = clock::future_warning(newest.time(), Timestamp::now()) {
        errors::report(&anyhow!("{warning}"));
    }
}

fn print_backup(report: &backup::BackupReport) {
    if let Some(reason) = report.scan {
        println!("scanned the whole tree: {reason}");
    }
    let examined = show::counted(report.examined, "entry", "entries");
    let copied = show::counted(report.copied, "file", "files");
    println!(
        "version {}: examined {examined}, copied {copied} ({})",
        report.version,
        units::size(report.bytes)
    );
    if let Some(snapshot) = &report.snapshot {
        println!("read {} from the snapshot {snapshot}", units::size(report.read_bytes));
    }
    if let Some(mirror) = &report.unfinished_mirror {
        println!(
            "the mirror `{mirror}` has not finished its run, so this version shows the volume before that run"
        );
    }
    if report.expired > 0 {
        println!("removed {}", show::counted(report.expired, "old version", "old versions"));
    }
    if report.failed > 0 {
        let failed = show::counted(report.failed, "entry", "entries");
        errors::report(&anyhow!("{failed} could not be copied; the next backup tries again"));
    }
}

/// Runs `brickyard restore`. The exit code is 1 if an entry could not be restored.
///
/// # Errors
/// The backup has no such version or path, or the target is in use.
pub fn run_restore(options: &RestoreOptions) -> Result<ExitCode> {
    let Some(target) = &options.target else { return list(options) };
    let request = backup::RestoreOptions {
        backup: options.backup.clone(),
        target: target.clone(),
        at: options.at,
        path: options.path.clone().unwrap_or_default(),
        settings: options.settings.settings,
    };
    if options.at.is_some()
        && let Some(newest) = backup::versions(&options.backup)?.pop()
    {
        warn_if_in_future(newest);
    }
    let top = Path::new("");
    let mut messages = Messages { top, real_top: top, snapshot_vms: false, settings: &options.settings };
    let report = match whole::applies(&request) {
        true => whole::restore(&request, &mut messages, options.json)?,
        false => backup::restore(&request, &mut messages)?,
    };
    for path in &report.first_unchecked {
        messages.say(path, "it has no checksum, so it is restored unchecked");
    }
    if options.json {
        println!(
            "{}",
            json!({"version": report.version, "restored": report.restored, "failed": report.failed, "unchecked": report.unchecked})
        );
    } else {
        println!(
            "restored {} of version {}",
            show::counted(report.restored, "entry", "entries"),
            report.version
        );
        if report.unchecked > 0 {
            println!("{} had no checksum in the backup", show::counted(report.unchecked, "file", "files"));
        }
    }
    if report.failed > 0 {
        let failed = show::counted(report.failed, "entry", "entries");
        errors::report(&anyhow!("{failed} could not be restored in full"));
    }
    Ok(exit_code(report.failed))
}

fn list(options: &RestoreOptions) -> Result<ExitCode> {
    let versions = backup::versions(&options.backup)?;
    if options.json {
        println!("{}", json!({"versions": versions}));
    } else {
        versions.iter().for_each(|version| println!("{version}"));
    }
    Ok(ExitCode::SUCCESS)
}

fn exit_code(failed: u64) -> ExitCode {
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Prints the problems of a run on standard error, and answers its questions about VMs.
struct Messages<'a> {
    /// The top of the tree, as the user has named it.
    top: &'a Path,
    /// The same as an absolute path.
    real_top: &'a Path,
    snapshot_vms: bool,
    settings: &'a SettingsOptions,
}

impl Messages<'_> {
    fn say(&self, path: &Path, problem: &str) {
        errors::report(&anyhow!("{}: {problem}", show::path(self.top.join(path).as_os_str().as_bytes())));
    }
}

impl backup::Monitor for Messages<'_> {
    fn failed(&mut self, path: &Path, error: &anyhow::Error) {
        self.say(path, &errors::one_line(error));
    }

    fn hidden(&mut self, path: &Path) {
        self.say(path, "skipped, because another filesystem is mounted on it; any previous copy is kept");
    }

    fn changed_during_copy(&mut self, path: &Path) {
        self.say(path, "the file changed during its copy; the next backup copies it again");
    }

    fn damaged(&mut self, path: &Path) {
        self.say(path, "its copy was damaged, and is made again; check the disk of the backup");
    }

    fn set_class(&mut self, directory: &trees::Node, class: &str) -> Result<()> {
        self.settings.set_class(directory, class)
    }

    fn is_disk(&self, directory: &Path, name: &OsStr) -> bool {
        vms::is_disk(self.real_top, directory, name)
    }

    fn snapshot_disks(&mut self, directory: &Path) -> BTreeMap<OsString, File> {
        if !self.snapshot_vms {
            return BTreeMap::new();
        }
        vms::snapshot(&self.real_top.join(directory)).unwrap_or_else(|error| {
            let why = errors::one_line(&error);
            self.say(
                directory,
                &format!("no snapshot of the VM, so its disks are copied as they are: {why}"),
            );
            BTreeMap::new()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::parse_date;

    #[test]
    fn a_day_stands_for_its_last_second() {
        let parsed = |text| parse_date(text).map(|time| time.to_string());
        assert_eq!(parsed("2026-12-18").as_deref(), Ok("2026-12-18T23:59:59Z"));
        assert_eq!(parsed("2026-12-18T03:00:00+01:00").as_deref(), Ok("2026-12-18T02:00:00Z"));
        assert!(parsed("2026-12-18T03:00").is_err());
    }
}
