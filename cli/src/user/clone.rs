//! `brickyard clone`: copies a file or a tree within one mount, so that the copy shares the source's blocks.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use clap::Args;
use rustix::fs::{CWD, IFlags, Mode, ioctl_getflags};
use trees::Node;
use trees::clone::Rules;

use super::snapshot;
use super::volume::shown;
use crate::term::{errors, show};

/// Options of `brickyard clone`.
#[derive(Debug, Clone, Args)]
pub struct CloneOptions {
    /// A file or directory on a mount
    #[arg(value_name = "SRC")]
    pub source: PathBuf,
    /// A new name on the same mount, or an existing directory to clone into
    #[arg(value_name = "DST")]
    pub destination: PathBuf,
}

/// Makes the clone. An entry of a tree that fails is reported, and the other entries are still cloned.
///
/// # Errors
/// The arguments are rejected, or the source itself cannot be cloned.
pub fn run(options: &CloneOptions) -> Result<ExitCode> {
    let from = options.source.as_path();
    let source = Node::open(CWD, from).with_context(|| format!("cannot clone {}", shown(from)))?;
    let (parent_path, name) = target(options, &source)?;
    let to = parent_path.join(&name);
    let parent = Node::directory(&parent_path).with_context(|| format!("cannot create {}", shown(&to)))?;
    ensure!(
        files::mounts::read()?.iter().any(|mount| mount.device == source.meta.dev() && mount.is_brickyard()),
        "{} is not on a Brickyard mount; use cp -a to copy it",
        shown(from)
    );
    ensure!(!is_within(&parent, &source), "cannot clone {} into itself, to {}", shown(from), shown(&to));
    let clone = || create((&source, from), (&parent, &parent_path), &name);
    snapshot::hold_if_inside("clone", &source, clone).map(|()| ExitCode::SUCCESS)
}

/// Reports and counts the entries of a tree that fail.
pub(super) struct Failures<'a> {
    /// The path of the tree.
    pub source: &'a Path,
    pub is_wanted: &'a dyn Fn(&Path) -> bool,
    pub count: u64,
}

impl Rules for Failures<'_> {
    fn is_wanted(&self, path: &Path) -> bool {
        (self.is_wanted)(path)
    }

    fn failed(&mut self, path: &Path, error: anyhow::Error) {
        errors::report(&error.context(format!("cannot clone {}", shown(&self.source.join(path)))));
        self.count += 1;
    }
}

/// Clones `source` to a new name in `parent`, durably. Each node comes with its path for messages.
fn create((source, from): (&Node, &Path), (parent, parent_path): (&Node, &Path), name: &OsStr) -> Result<()> {
    let to = parent_path.join(name);
    ensure!(
        parent.meta.dev() == source.meta.dev(),
        "{} and {} are not on the same Brickyard mount; use cp -a to copy between filesystems",
        shown(from),
        shown(&to)
    );
    ensure!(Node::open(parent, name).is_err(), "{} already exists", shown(&to));
    // A file is created under a temporary name, which such a directory would keep.
    ensure!(
        source.meta.is_dir() || !is_append_only(parent),
        "{} is append-only; use cp -a, which also shares blocks",
        shown(parent_path)
    );

    // Every new entry is private until it gets the source's mode.
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    let mut failures = Failures { source: from, is_wanted: &|_| true, count: 0 };
    trees::clone::tree(source, parent, name, &mut failures)
        .with_context(|| format!("cannot clone {} to {}", shown(from), shown(&to)))?;
    // Each file is synced already.
    sync(parent, name).with_context(|| format!("cannot sync {}", shown(&to)))?;
    ensure!(
        failures.count == 0,
        "{} is incomplete: {} could not be cloned",
        shown(&to),
        show::counted(failures.count, "entry", "entries")
    );
    Ok(())
}

/// Makes all earlier metadata operations of the mount durable, by an `fsync` of a directory or of an entry in it.
pub(super) fn sync(parent: &Node, name: &OsStr) -> std::io::Result<()> {
    parent.open_for_reading().or_else(|_| Node::open(parent, name)?.open_for_reading())?.sync_all()
}

/// The directory and the last name of a path.
pub(super) fn split(path: &Path) -> Result<(&Path, &OsStr)> {
    let (parent, name) =
        path.parent().zip(path.file_name()).with_context(|| format!("{} is not a directory", shown(path)))?;
    Ok((if parent.as_os_str().is_empty() { Path::new(".") } else { parent }, name))
}

/// The directory that gets the clone, and the clone's name in it.
fn target(options: &CloneOptions, source: &Node) -> Result<(PathBuf, OsString)> {
    let (from, to) = (&options.source, &options.destination);
    if to.is_dir() && !Node::is_snapshot_dir(to) {
        let resolved = if from.file_name().is_some() { from.clone() } else { from.canonicalize()? };
        let name = resolved.file_name().context("the root directory has no name; give DST a new name")?;
        return Ok((to.clone(), name.to_owned()));
    }
    let text = to.as_os_str().as_bytes();
    let wants_directory = text.ends_with(b"/.") || (text.ends_with(b"/") && !source.meta.is_dir());
    ensure!(!wants_directory, "{} is not a directory", shown(to));
    split(to).map(|(parent, name)| (parent.to_owned(), name.to_owned()))
}

/// Whether a directory has the flag of `chattr +a`. A user who cannot read the directory cannot find out.
pub(super) fn is_append_only(directory: &Node) -> bool {
    directory
        .open_for_reading()
        .is_ok_and(|file| ioctl_getflags(file).is_ok_and(|flags| flags.contains(IFlags::APPEND)))
}

/// Whether `directory` is `top` or lies below it. The walk catches the cases that an unsearchable ancestor hides.
fn is_within(directory: &Node, top: &Node) -> bool {
    let up = |node: &Node| Node::open(node, "..").ok().filter(|parent| parent.id() != node.id());
    directory.id() == top.id() || std::iter::successors(up(directory), up).any(|node| node.id() == top.id())
}
