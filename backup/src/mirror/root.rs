//! Closes a target to its users. Its root then belongs to root and has mode 0700, and a directory in the workspace has
//! the attributes of the source's root.
//!
//! 1. A run changes only a closed target, and a promotion opens it (`a_target_is_closed_until_its_promotion`).

use std::ffi::OsStr;

use anyhow::{Context, Result};
use rustix::fs::{self, Mode};
use trees::workspace::is_private;
use trees::{Attributes, Flags, Node};

use super::failures::Failures;
use super::workspace::{self, Workspace, remove};

/// The name of the directory in the workspace.
const STAND_IN: &str = "root";

/// The directory that has the attributes of a closed root. `None` if that root is open.
pub(super) fn stand_in(root: &Node) -> Result<Option<Node>> {
    let directory = if is_private(&root.fd.metadata()?) { workspace::directory(root)? } else { None };
    Ok(directory.map(|directory| directory.child(STAND_IN)).transpose()?.flatten())
}

/// The attributes that a root has once it is open.
pub(super) fn attributes(root: &Node) -> Result<Attributes> {
    Attributes::of_source(stand_in(root)?.as_ref().unwrap_or(root))
}

pub(super) fn close(workspace: &Workspace) -> Result<()> {
    let close = || -> Result<()> {
        fs::chmod(workspace.directory.handle(), Mode::RWXU)?;
        let root = workspace.root.reopen()?;
        if stand_in(&root)?.is_some() {
            return Ok(());
        }
        let stand_in = workspace.directory.ensure_directory(STAND_IN)?;
        set(&stand_in, &Attributes::of_source(&root)?)?;
        Flags::clear(&root)?;
        // The former owner could undo the mode.
        fs::chown(root.handle(), Some(rustix::process::geteuid()), None)?;
        Ok(fs::chmod(root.handle(), Mode::RWXU)?)
    };
    close().context("cannot close the target to its users")?;
    workspace.sync()
}

/// Gives the root the attributes of its stand-in, if it has one.
pub(super) fn open(workspace: &Workspace) -> Result<()> {
    let open = || -> Result<()> {
        let Some(stand_in) = workspace.directory.child(STAND_IN)? else { return Ok(()) };
        set(&workspace.root, &Attributes::of_source(&stand_in)?)?;
        remove(&workspace.directory, OsStr::new(STAND_IN))?;
        // A user's `du` can then list it. A run reads a list of failures only from a private workspace.
        if !Failures::are_stored(workspace)? {
            fs::chmod(workspace.directory.handle(), Mode::from_raw_mode(0o755))?;
        }
        Ok(())
    };
    open().context("cannot open the volume to its users")?;
    workspace.sync()
}

/// Gives a closed root the attributes that it will have once it is open.
pub(super) fn set_attributes(workspace: &Workspace, attributes: &Attributes) -> Result<()> {
    set(&workspace.directory.ensure_directory(STAND_IN)?, attributes)
}

fn set(directory: &Node, attributes: &Attributes) -> Result<()> {
    Flags::clear(directory)?;
    attributes.replace(directory)?;
    attributes.flags.apply(directory)
}
