//! Puts the entries of the goal into the live tree, from the top down. It replaces no entry.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use backup::Node;
use rustix::fs::{self, AtFlags, CWD};

use super::Progress;
use super::place::{Place, make_writable, open_below, require_same};
use super::plan::{Contents, Step};
use super::remove::{Parked, rename};
use super::workspace::Workspace;
use crate::user::clone::{attributes, tree};

/// Does the steps of the top. The caller sets its attributes.
pub(super) fn run(
    top: &Contents,
    goal: &Place,
    parked: &Parked,
    workspace: &Workspace<'_>,
    progress: &Progress,
) {
    Filling { parked, workspace, progress, first_links: HashMap::new() }.steps(top, goal, workspace.top);
}

struct Filling<'a> {
    parked: &'a Parked,
    workspace: &'a Workspace<'a>,
    progress: &'a Progress,
    /// The clone of each file with several links, by the file's number in the goal.
    first_links: HashMap<u64, FirstLink>,
}

struct FirstLink {
    path: PathBuf,
    meta: Metadata,
}

impl Filling<'_> {
    fn steps(&mut self, contents: &Contents, goal: &Place, live: &Node) {
        let progress = self.progress;
        for (name, step) in &contents.steps {
            progress.attempt(&goal.path.join(name), || {
                self.step(step, &goal.child(name)?.context("the snapshot was deleted")?, live, name)
            });
        }
    }

    fn step(&mut self, step: &Step, goal: &Place, parent: &Node, name: &OsStr) -> Result<()> {
        let (live, contents) = match step {
            Step::Clone => return self.clone_or_link(goal, parent, name),
            Step::Create(contents) => (tree::create_directory(parent, name)?, contents),
            Step::Unpark(path, contents) => {
                let aside = self.parked.get(path).context("its directory could not be moved")?;
                let workspace = self.workspace.directory()?;
                let live = Node::open(workspace, aside)?;
                rename(workspace, aside, parent, name)?;
                (live, contents)
            }
            Step::Enter(start, contents) => {
                let live = Node::open(parent, name)?;
                require_same(&live.meta, start)?;
                (live, contents)
            }
        };
        // A new directory is private until it is complete.
        if contents.is_changed && !matches!(step, Step::Create(_)) {
            prepare(&goal.node, &live)?;
        }
        self.steps(contents, goal, &live);
        if contents.is_changed { set_attributes(&goal.node, &live) } else { Ok(()) }
    }

    fn clone_or_link(&mut self, goal: &Place, parent: &Node, name: &OsStr) -> Result<()> {
        let wanted = &goal.node.meta;
        if let Some(first) = self.first_links.get(&wanted.ino()) {
            let file = open_below(self.workspace.top, &first.path)?;
            require_same(&file.meta, &first.meta)?;
            // The flag applies to the handle only. The kernel does not go on to the target of a symbolic link.
            return Ok(fs::linkat(CWD, file.handle(), parent, name, AtFlags::SYMLINK_FOLLOW)?);
        }
        tree::clone_leaf(&goal.node, parent, name)?;
        let meta = Node::open(parent, name)?.meta;
        require_rights(&meta, wanted)?;
        if wanted.nlink() > 1 {
            self.first_links.insert(wanted.ino(), FirstLink { path: goal.path.clone(), meta });
        }
        Ok(())
    }
}

/// Gives a directory the goal's permissions before it gets entries, which these may have to hide.
pub(super) fn prepare(goal: &Node, live: &Node) -> Result<()> {
    set_attributes(goal, live)?;
    make_writable(live)
}

/// Gives a directory the goal's attributes. Its quota, its trash rule and its class stay.
pub(super) fn set_attributes(goal: &Node, live: &Node) -> Result<()> {
    make_writable(live)?;
    let wanted = attributes::xattr_names(goal)?;
    // A security module does not let its label be removed.
    for name in attributes::xattr_names(live)?.iter().filter(|name| *name != b"security.selinux") {
        if !wanted.contains(name) {
            fs::removexattr(live.handle(), name.as_slice())
                .with_context(|| format!("cannot remove the attribute {}", name.escape_ascii()))?;
        }
    }
    attributes::copy(goal, live)?;
    require_rights(&live.handle().metadata()?, &goal.meta)
}

/// A clone goes without an owner or a group that its user may not set.
fn require_rights(live: &Metadata, goal: &Metadata) -> Result<()> {
    let rights = |meta: &Metadata| (meta.uid(), meta.gid(), meta.mode());
    ensure!(rights(live) == rights(goal), "you may not give it its owner, its group or its mode");
    Ok(())
}
