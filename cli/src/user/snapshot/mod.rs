//! `brickyard snapshot`: takes, lists, holds and deletes the snapshots of a volume. The mount checks who may do that.
//!
//! [`diff`] lists what has changed between two snapshots, and [`restore`] clones files out of one.
//! [`versions`] lists the snapshots in which a file differs. [`paths`] finds a user's path in a snapshot.

pub(super) mod diff;
mod in_use;
mod paths;
mod restore;
mod rollback;
mod space;
mod versions;

use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, bail, ensure};
use backup::mirror::UnfinishedRun;
use clap::{Args, Subcommand};
use files::{units, users};
use fs_client::volume::Volume;
use queue::job_snapshots;
use serde_json::{Value, json};
use trees::Node;
use wire::meta::Name;
use wire::meta::volume::{MAX_SNAPSHOT_NAME_BYTES, Schedule, SnapshotInfo, SnapshotKind};

use super::volume::{self, shown};
use crate::term::errors;
use crate::term::show::{self, Table};

/// The subcommands of `brickyard snapshot`.
#[derive(Debug, Clone, Subcommand)]
pub enum Command {
    /// Take a snapshot of a volume (root and the volume's owner)
    ///
    /// It has every write that had returned on any host. Programs that write in the volume wait until their buffered
    /// data is stored. The command prints the snapshot's path. It refuses the target of a mirror whose run is unfinished.
    Create {
        /// The volume
        #[arg(value_name = "DIR")]
        dir: PathBuf,
        /// The snapshot's name [default: the time in UTC]
        #[arg(value_name = "NAME", value_parser = parse_name)]
        name: Option<Name>,
    },
    /// Delete snapshots (root and the user who took them)
    ///
    /// Their space returns within a few minutes.
    Delete {
        /// The volume
        #[arg(value_name = "DIR")]
        dir: PathBuf,
        /// The snapshots
        #[arg(value_name = "NAME", required = true, value_parser = parse_name)]
        names: Vec<Name>,
    },
    /// List the snapshots of a volume or the versions of a file, oldest first
    List {
        /// The volume, or any path in it
        #[arg(value_name = "PATH", default_value = ".")]
        dir: PathBuf,
        /// List only the snapshots in which the file PATH has changed; it may have been removed since
        #[arg(long)]
        versions: bool,
        /// Print one JSON object instead of text
        #[arg(long)]
        json: bool,
    },
    /// Show the schedule of a volume, or set it (root only)
    ///
    /// The cluster takes a snapshot at the start of each period in UTC, and deletes the oldest ones beyond the count.
    Schedule {
        /// The volume
        #[arg(value_name = "DIR")]
        dir: PathBuf,
        /// How many to keep of minutely, hourly, daily, weekly and monthly, as in hourly=24,daily=14; or off
        #[arg(value_name = "SCHEDULE")]
        schedule: Option<Schedule>,
        /// Delete the oldest snapshots of the schedule and of jobs while the cluster is nearly full
        #[arg(long, requires = "schedule")]
        free_early: bool,
    },
    /// Bring back files or trees from a snapshot
    ///
    /// The copies share the snapshot's blocks. Nothing is overwritten. Exit code 0: all paths are restored and durable;
    /// 1: the restore has failed, and the message says whether anything has changed.
    Restore(restore::Options),
    /// List what has changed since a snapshot
    ///
    /// Each line begins with + (added), - (removed), M (modified) or R (renamed). Only root sees renames, and only between
    /// two snapshots.
    Diff(diff::Options),
    /// Make a tree equal to a snapshot, in place (root and the volume's owner)
    ///
    /// The command first takes the snapshot before-rollback-TIME, and prints how to undo the rollback. Stop the programs
    /// that write in DIR. Exit code 0: the rollback is complete and durable; 1: it was rejected, or has to be run again.
    Rollback(rollback::Options),
    /// Show how much space the deletion of each snapshot would free
    ///
    /// The figure is the file data that no other snapshot and no live file has, in one copy. Deleting several snapshots can
    /// free more than their sum.
    Space(space::Options),
    /// Keep a snapshot from being deleted, also by its schedule (root, and the volume's owner for own snapshots)
    Hold(HoldOptions),
    /// Release a hold
    Release(HoldOptions),
}

/// Options of `brickyard snapshot hold` and `release`.
#[derive(Debug, Clone, Args)]
pub struct HoldOptions {
    /// The volume
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// The snapshot
    #[arg(value_name = "NAME", value_parser = parse_name)]
    name: Name,
    /// A word that says what the hold is for
    #[arg(value_name = "TAG", value_parser = parse_name)]
    tag: Name,
}

fn parse_name(text: &str) -> Result<Name, String> {
    let name = Name::new(text.to_owned()).ok();
    name.filter(|_| text.len() <= MAX_SNAPSHOT_NAME_BYTES && !text.starts_with('.')).ok_or_else(|| {
        format!("a name has 1 to {MAX_SNAPSHOT_NAME_BYTES} bytes, no slash and no leading dot")
    })
}

/// The time in UTC, for names.
fn now() -> String {
    jiff::Timestamp::now().strftime("%Y%m%dT%H%M%SZ").to_string()
}

/// Runs a subcommand.
///
/// # Errors
/// The directory is no volume, or the request is rejected.
pub fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Create { dir, name } => create(&dir, &name.map_or_else(|| Name::new(now()), Ok)?)?,
        Command::Delete { dir, names } => return Ok(delete(&volume::open(&dir)?, &names)),
        Command::List { dir, versions: false, json } => list(&dir, json)?,
        Command::List { dir, versions: true, json } => versions::list(&dir, json)?,
        Command::Schedule { dir, schedule: None, .. } => {
            let volume = volume::open(&dir)?;
            println!(
                "{}{}",
                volume.info().schedule,
                if *volume.info().frees_early { " --free-early" } else { "" }
            );
        }
        Command::Schedule { dir, schedule: Some(schedule), free_early } => {
            let volume = volume::open(&dir)?;
            if free_early {
                files::version::require(&dir, wire::version::FREES_EARLY, "--free-early")?;
            }
            let set = volume.set_schedule(schedule, free_early);
            set.with_context(|| format!("cannot set the schedule of {}", shown(&dir)))?;
        }
        Command::Restore(options) => restore::run(&options)?,
        Command::Diff(options) => return diff::run(&options),
        Command::Rollback(options) => return rollback::run(&options),
        Command::Space(options) => return space::run(&options),
        Command::Hold(HoldOptions { dir, name, tag }) => {
            let volume = volume::open(&dir)?;
            volume.hold(find(&volume, &name)?.id, &tag).with_context(|| format!("cannot hold {name:?}"))?;
        }
        Command::Release(HoldOptions { dir, name, tag }) => {
            let volume = volume::open(&dir)?;
            let snapshot = find(&volume, &name)?;
            snapshot.holds.get(&tag).with_context(|| format!("{name:?} has no hold {tag:?}"))?;
            volume.release(snapshot.id, &tag).with_context(|| format!("cannot release {name:?}"))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Does the work of a command that reads a node, and holds the snapshot if the node lies in one.
pub(super) fn hold_if_inside<T>(command: &str, node: &Node, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let path = node.real_path()?;
    let entered = path.ancestors().filter_map(|path| path.parent().zip(path.file_name()));
    for (directory, name) in entered.filter(|(directory, _)| Node::is_snapshot_dir(directory)) {
        let volume = Volume::containing(directory.parent().unwrap_or(directory))?;
        if let Some(volume) = volume
            && let Ok(snapshot) = volume.snapshot(&Name::new(name.as_bytes().to_vec())?)
        {
            return in_use::hold_during(command, &[(&volume, snapshot.id)], work);
        }
    }
    work()
}

/// The JSON of one of a directory's attributes `user.brickyard.usage` and `user.brickyard.quota*`.
fn figures(directory: &Node, name: &str) -> Result<Value> {
    let mut value = [0_u8; 256];
    let length = rustix::fs::getxattr(directory.handle(), format!("user.brickyard.{name}"), &mut value[..])
        .with_context(|| format!("cannot read the {name}"))?;
    Ok(serde_json::from_slice(&value[..length])?)
}

fn find(volume: &Volume, name: &Name) -> Result<SnapshotInfo> {
    volume.snapshot(name).with_context(|| format!("cannot find {name:?} in {}", shown(volume.path())))
}

/// Refuses a snapshot that the user may not enter. The error of a path in it would blame that path.
fn require_access(volume: &Volume, name: &Name) -> Result<()> {
    let root = volume.snapshot_path(name);
    let is_denied = root.join(".").metadata().is_err_and(|error| error.kind() == ErrorKind::PermissionDenied);
    if is_denied && let Ok(meta) = root.metadata() {
        let (owner, mode) = (users::label(meta.uid()), meta.mode() & 0o777);
        let is_closed = (meta.uid(), mode) == (0, 0o700);
        bail!(
            "you may not enter the snapshot {name:?}: when it was taken, the volume belonged to {owner} and had the mode \
             {mode:04o}{}",
            if is_closed { ", as the target of a mirror does; ask root for its files" } else { "" }
        );
    }
    Ok(())
}

fn create(dir: &Path, name: &Name) -> Result<()> {
    let prefix = job_snapshots::PREFIX;
    ensure!(
        !name.as_bytes().starts_with(prefix.as_bytes()),
        "names that begin with `{prefix}` are for `qsub -snapshot`, and the cluster deletes such snapshots"
    );
    let volume = volume::open(dir)?;
    take_between_runs(&volume, name).with_context(|| format!("cannot take a snapshot of {}", shown(dir)))?;
    println!("{}", shown(&volume.snapshot_path(name)));
    Ok(())
}

/// Takes a snapshot, unless it could mix two states of a mirror's source.
fn take_between_runs(volume: &Volume, name: &Name) -> Result<()> {
    let unfinished = |taken| volume::snapshots_of_root(volume).map(|all| UnfinishedRun::find(&all, taken));
    if let Some(run) = unfinished(None)? {
        return Err(run.into());
    }
    let taken = volume.take(name, None)?.id;
    let found =
        unfinished(Some(taken.0)).context("it exists, but the check for a mirror's run has failed")?;
    let Some(run) = found else { return Ok(()) };
    volume.delete(taken).context("it was taken during a mirror's run, and cannot be deleted")?;
    Err(run.into())
}

/// A snapshot that fails does not keep the others from being deleted.
fn delete(volume: &Volume, names: &[Name]) -> ExitCode {
    let delete =
        |name| volume.delete(find(volume, name)?.id).with_context(|| format!("cannot delete {name:?}"));
    let failures = names.iter().filter_map(|name| delete(name).err()).inspect(errors::report).count();
    if failures == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn list(dir: &Path, json: bool) -> Result<()> {
    let (volume, _) = volume::locate_target(dir)?;
    let snapshots = volume
        .snapshots()
        .with_context(|| format!("cannot list the snapshots of {}", shown(volume.path())))?;
    if json {
        let (schedule, snapshots) =
            (volume.info().schedule.to_string(), Vec::from_iter(snapshots.iter().map(as_json)));
        println!(
            "{:#}",
            json!({ "volume": shown(volume.path()), "schedule": schedule, "snapshots": snapshots })
        );
        return Ok(());
    }
    let mut table = Table::new(&["snapshot", "taken", "user", "kind", ">changed", "holds"]);
    for snapshot in &snapshots {
        table.row([
            show::path(snapshot.name.as_bytes()),
            taken(snapshot),
            users::label(snapshot.uid),
            kind(snapshot).to_owned(),
            units::size(snapshot.changed_bytes),
            holds(snapshot).join(", "),
        ]);
    }
    print!("{table}");
    Ok(())
}

fn as_json(snapshot: &SnapshotInfo) -> Value {
    json!({
        "name": show::path(snapshot.name.as_bytes()),
        "taken": taken(snapshot),
        "uid": snapshot.uid,
        "kind": kind(snapshot),
        "changed_bytes": snapshot.changed_bytes,
        "holds": holds(snapshot),
    })
}

fn taken(snapshot: &SnapshotInfo) -> String {
    jiff::Timestamp::from_second(snapshot.at.secs)
        .map_or_else(|_| snapshot.at.secs.to_string(), |time| time.to_string())
}

pub(crate) fn kind(snapshot: &SnapshotInfo) -> &'static str {
    match snapshot.kind {
        SnapshotKind::Manual => "manual",
        SnapshotKind::Temporary => "temporary",
        SnapshotKind::Scheduled(period) => period.word(),
    }
}

pub(crate) fn holds(snapshot: &SnapshotInfo) -> Vec<String> {
    snapshot.holds.iter().map(|tag| show::path(tag.as_bytes())).collect()
}

#[cfg(test)]
mod tests {
    use backup::mirror::{Hold, Role};
    use namespace::snapshots::replicated::schedules::suspends;

    use super::*;

    /// The namespace and the mirror share no crate.
    #[test]
    fn only_an_unfinished_run_of_a_mirror_suspends_the_schedule() {
        for role in [Role::Scratch, Role::Sending, Role::Receiving, Role::Target] {
            for max_lag_s in [None, Some(3600)] {
                let tag = Hold { mirror: "receiving", role, max_lag_s }.to_string();
                let is_suspended = Name::new(tag.clone()).is_ok_and(|tag| suspends(&tag));
                assert_eq!(is_suspended, role == Role::Receiving, "{tag}");
            }
        }
    }

    #[test]
    fn a_name_is_one_visible_component() {
        assert!(parse_name("before upgrade").is_ok() && parse_name(&now()).is_ok());
        for text in ["", ".raw", "..", "a/b", &"x".repeat(MAX_SNAPSHOT_NAME_BYTES + 1)] {
            assert!(parse_name(text).is_err(), "{text}");
        }
    }
}
