//! `brickyard snapshot restore`: clones a file or a tree out of a snapshot.
//!
//! 1. It overwrites and removes nothing (`a_restore_loses_nothing`).
//! 2. No symbolic link in the snapshot or in the live volume redirects it, so root can restore a user's files
//!    (`a_restore_follows_no_link_of_a_user`).

use std::ffi::OsStr;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use rustix::fs::{CWD, RenameFlags};
use wire::meta::Name;

use super::{find, now, parse_name};
use crate::user::clone::{self, Node};
use crate::user::volume::{self, shown};

/// Options of `brickyard snapshot restore`.
#[derive(Debug, Clone, Args)]
pub struct Options {
    /// The path that the file or directory had in the volume
    #[arg(value_name = "PATH")]
    path: PathBuf,
    /// The snapshot
    #[arg(value_name = "NAME", value_parser = parse_name)]
    name: Name,
    /// Restore it under this new name on the same mount
    #[arg(long, value_name = "DST")]
    to: Option<PathBuf>,
    /// If PATH exists, put the copy in its place, and keep it as PATH.restore-TIME
    #[arg(long, conflicts_with = "to")]
    replace: bool,
}

pub(super) fn run(options: &Options) -> Result<()> {
    let (volume, below) = volume::locate(&options.path)?;
    ensure!(!below.starts_with(".snapshots"), "give the path in the live volume, and not that in a snapshot");
    let snapshot = find(&volume, &options.name)?.name;
    // Only this view has the set-ID bits and the capabilities.
    let top = if rustix::process::geteuid().is_root() {
        volume.raw_path(&snapshot)
    } else {
        volume.snapshot_path(&snapshot)
    };
    let from: PathBuf = volume.snapshot_path(&snapshot).iter().chain(&below).collect();
    let source = match open_below(&top, &below) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            bail!("the snapshot {snapshot:?} has no {}", shown(&below))
        }
        opened => opened.with_context(|| format!("cannot open {}", shown(&from)))?,
    };

    let to = options.to.clone().unwrap_or_else(|| volume.path().join(&below));
    ensure!(options.to.is_some() || below.file_name().is_some(), "give --to DST to restore a whole volume");
    let (directory, name) = clone::split(&to)?;
    let parent = match &options.to {
        Some(_) => Node::directory(directory),
        None => open_below(volume.path(), below.parent().unwrap_or(&below)),
    };
    let parent =
        parent.with_context(|| format!("cannot open {}; restore it, or give --to DST", shown(directory)))?;
    ensure!(parent.meta.is_dir(), "{} is not a directory; give --to DST", shown(directory));
    if Node::open(&parent, name).is_err() {
        return clone::create((&source, &from), (&parent, directory), name);
    }
    let advice = if options.to.is_some() { "give a new name" } else { "give --to DST, or --replace" };
    ensure!(options.replace, "{} exists; {advice}", shown(&to));
    replace((&source, &from), (&parent, directory), name)
}

/// Makes the clone under another name, and exchanges the two names once it is complete.
fn replace(source: (&Node, &Path), (parent, directory): (&Node, &Path), name: &OsStr) -> Result<()> {
    let mut other = name.to_owned();
    other.push(format!(".restore-{}", now()));
    clone::create(source, (parent, directory), &other)?;
    let other_path = shown(&directory.join(&other));
    rustix::fs::renameat_with(parent, &other, parent, name, RenameFlags::EXCHANGE)
        .with_context(|| format!("cannot put the copy in place, so it stays at {other_path}"))?;
    clone::sync(parent, name).with_context(|| format!("cannot sync {}", shown(directory)))?;
    println!("the replaced version is {other_path}");
    Ok(())
}

/// Opens a relative path, and follows no symbolic link in it.
fn open_below(top: &Path, path: &Path) -> std::io::Result<Node> {
    path.iter().try_fold(Node::open(CWD, top)?, Node::open)
}
