//! `brickyard volume`: makes directories volumes, which can have snapshots. The mount checks who may do that.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use clap::{Subcommand, ValueEnum};
use fs_client::volume::{Volume, VolumeError};
use serde_json::{Value, json};
use wire::meta::Name;
use wire::meta::volume::{SnapshotInfo, VolumeInfo, VolumeRejection};

use crate::term::progress::ProgressLine;
use crate::term::show::{self, Table};

/// The subcommands of `brickyard volume`.
#[derive(Debug, Clone, Subcommand)]
pub enum Command {
    /// Make an existing directory a volume (root only)
    ///
    /// Its files stay where they are, and stay in use. From then on, `mv` copies files into and out of it, and no hard link
    /// crosses its edge. Volumes do not nest, so subdirectories that are volumes without snapshots or a schedule, as new homes
    /// are, become part of it.
    Create {
        /// A directory on a mount
        #[arg(value_name = "DIR")]
        dir: PathBuf,
    },
    /// Make a volume without snapshots an ordinary directory, and keep its files (root only)
    Remove {
        /// The volume
        #[arg(value_name = "DIR")]
        dir: PathBuf,
    },
    /// Show or set which directories of a volume have .snapshots (root and the volume's owner)
    ///
    /// The name is reserved in every directory. Choose `root` to store a tree that has a .snapshots of its own.
    Snapshots {
        /// The volume
        #[arg(value_name = "DIR")]
        dir: PathBuf,
        /// Where to show the snapshots
        #[arg(value_name = "WHERE")]
        place: Option<Place>,
    },
    /// List the volumes of the cluster (root only)
    List {
        /// Any directory on a mount
        #[arg(value_name = "DIR", default_value = ".")]
        dir: PathBuf,
        /// Print one JSON object instead of text
        #[arg(long)]
        json: bool,
    },
}

/// The directories of a volume that show its snapshots.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Place {
    /// In every directory
    Everywhere,
    /// Only at the volume's root; below it, .snapshots is an ordinary name
    Root,
}

fn place_of(volume: &VolumeInfo) -> &'static str {
    if *volume.is_name_free { "root" } else { "everywhere" }
}

/// Runs a subcommand.
///
/// # Errors
/// The directory is not on a Brickyard mount, or the request is rejected.
pub fn run(command: &Command) -> Result<ExitCode> {
    match command {
        Command::Create { dir } => {
            create(dir).with_context(|| format!("cannot make {} a volume", shown(dir)))?;
        }
        Command::Remove { dir } => {
            open(dir)?.remove().with_context(|| format!("cannot remove the volume {}", shown(dir)))?;
        }
        Command::Snapshots { dir, place: None } => println!("{}", place_of(open(dir)?.info())),
        Command::Snapshots { dir, place: Some(place) } => {
            let volume = open(dir)?;
            files::version::require(dir, wire::version::FREE_NAME, "this setting")?;
            volume
                .free_name(*place == Place::Root)
                .with_context(|| format!("cannot change the volume {}", shown(dir)))?;
        }
        Command::List { dir, json } => list(dir, *json)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Makes a directory a volume, unless it is one.
fn make(dir: &Path) -> Result<(), VolumeError> {
    let line = ProgressLine::new("searching for hard links");
    let mut steps = 0_u64;
    let progress = || {
        steps += 1;
        line.show_text(|| format!("step {steps}"));
    };
    match Volume::create(dir, progress) {
        Err(VolumeError::Rejected(VolumeRejection::AlreadyVolume)) => Ok(()),
        made => made.map(drop),
    }
}

/// Makes a directory a volume, which takes in the subdirectories that are unused volumes. After a failure those are volumes again.
fn create(dir: &Path) -> Result<()> {
    let nested = match make(dir) {
        Err(nested @ VolumeError::Rejected(VolumeRejection::Nested(_))) => nested,
        made => return Ok(made?),
    };
    let is_unused = |volume: &Volume| volume.info().snapshots == 0 && volume.info().schedule.total() == 0;
    let below = files::disk::paths(dir)?.into_iter().filter(|path| !path.is_symlink());
    let below = Vec::from_iter(below.filter_map(|path| Volume::open(&path).ok()));
    if below.is_empty() {
        return Err(nested.into());
    }
    if let Some(used) = below.iter().find(|volume| !is_unused(volume)) {
        anyhow::bail!(
            "volumes do not nest, and the volume {} has snapshots or a schedule",
            shown(used.path())
        );
    }
    let paths = Vec::from_iter(below.iter().map(|volume| volume.path().to_owned()));
    let made = below.into_iter().try_for_each(Volume::remove).and_then(|()| make(dir));
    if made.is_err() {
        paths.iter().try_for_each(|path| make(path))?;
    }
    Ok(made?)
}

/// Makes a directory of a mount a volume, unless it is in one.
///
/// # Errors
/// The namespace rejects it.
pub fn cover(dir: &Path) -> Result<(), VolumeError> {
    match make(dir) {
        Err(VolumeError::Unsupported) => Ok(()),
        Err(VolumeError::Rejected(VolumeRejection::Nested(_))) if Volume::containing(dir)?.is_some() => {
            Ok(())
        }
        made => made,
    }
}

fn list(dir: &Path, json: bool) -> Result<()> {
    let mut volumes =
        Volume::all(dir).with_context(|| format!("cannot list the volumes through {}", shown(dir)))?;
    volumes.sort_by(|one, other| one.path.cmp(&other.path));
    if json {
        println!("{:#}", json!({ "volumes": Vec::from_iter(volumes.iter().map(as_json)) }));
        return Ok(());
    }
    let mut table = Table::new(&["volume", ">snapshots", "schedule", "note"]);
    for volume in &volumes {
        let note = if volume.is_ready { "" } else { "incomplete: repeat `brickyard volume create`" };
        table.row([
            show::path(&volume.path),
            volume.snapshots.to_string(),
            volume.schedule.to_string(),
            note.to_owned(),
        ]);
    }
    print!("{table}");
    Ok(())
}

/// A volume for programs. Its path begins at the root of the filesystem.
pub fn as_json(volume: &VolumeInfo) -> Value {
    json!({
        "path": show::path(&volume.path),
        "ready": volume.is_ready,
        "snapshots": volume.snapshots,
        "schedule": volume.schedule.to_string(),
        "free_early": *volume.frees_early,
        "snapshots_shown": place_of(volume),
        "overdue_s": volume.overdue_s,
    })
}

/// A path for a message.
pub fn shown(path: &Path) -> String {
    show::path(path.as_os_str().as_bytes())
}

/// Opens the volume whose root is `dir`.
///
/// # Errors
/// It is no volume. For a directory inside a volume, the message names that volume.
pub fn open(dir: &Path) -> Result<Volume> {
    let error = match Volume::open(dir) {
        Ok(volume) => return Ok(volume),
        Err(error) => error,
    };
    if matches!(error, VolumeError::Rejected(VolumeRejection::NotVolume))
        && let Some(outer) = Volume::containing(dir).with_context(|| shown(dir))?
    {
        if !outer.is_whole() {
            return Err(VolumeError::OutsideMount).context(shown(dir));
        }
        bail!("{} is not a volume, but lies in the volume {}", shown(dir), shown(outer.path()));
    }
    Err(error).context(shown(dir))
}

/// Opens the volume that contains a path, and returns the path below [`Volume::path`]. From there on, the path need not
/// exist, and no symbolic link is followed.
///
/// # Errors
/// The path is in no volume.
pub fn locate(path: &Path) -> Result<(Volume, PathBuf)> {
    let real = |path: &Path| path.canonicalize().with_context(|| shown(path));
    let mut path = std::path::absolute(path).with_context(|| shown(path))?;
    if let Some(head) = path.ancestors().find(|head| head.ends_with("..")) {
        path = real(head)?.iter().chain(path.strip_prefix(head)?).collect();
    }
    let mut directory = Path::new("/");
    for head in Vec::from_iter(path.ancestors()).into_iter().rev().take_while(|head| head.is_dir()) {
        if let Some(volume) = Volume::containing(head).with_context(|| shown(head))? {
            let below =
                real(head)?.strip_prefix(volume.path())?.iter().chain(path.strip_prefix(head)?).collect();
            return Ok((volume, below));
        }
        directory = head;
    }
    // The mount gives the reason.
    open(directory).and_then(|_| bail!("{} has just become a volume; try again", shown(directory)))
}

/// Like [`locate`], but follows the symbolic links of a path that exists.
///
/// # Errors
/// The path is in no volume.
pub fn locate_target(path: &Path) -> Result<(Volume, PathBuf)> {
    locate(path.canonicalize().as_deref().unwrap_or(path))
}

/// A path of a diff as a relative path. That of the volume's root is empty.
pub fn relative(path: &[u8]) -> PathBuf {
    OsStr::from_bytes(path.strip_prefix(b"/").unwrap_or(path)).into()
}

/// The relative path of an entry in a directory of a diff.
pub fn entry_path(dir: &[u8], name: &Name) -> PathBuf {
    relative(dir).join(OsStr::from_bytes(name.as_bytes()))
}

/// The snapshots that have the state of backups and mirrors, oldest first. Only root can hold or delete root's snapshots,
/// so no other user can forge or break that state.
pub(crate) fn snapshots_of_root(volume: &Volume) -> Result<Vec<backup::Snapshot>> {
    Ok(volume.snapshots()?.iter().filter(|info| info.uid == 0).map(to_snapshot).collect())
}

/// A snapshot as backups and mirrors see it.
pub(crate) fn to_snapshot(info: &SnapshotInfo) -> backup::Snapshot {
    backup::Snapshot {
        id: info.id.0,
        name: info.name.to_string(),
        holds: info.holds.iter().map(Name::to_string).collect(),
    }
}
