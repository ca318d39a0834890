//! Puts the entries of the goal into the live tree, from the top down.
//!
//! 1. A new entry is made under a temporary name. A file leaves only when the clone that replaces it is complete
//!    (`an_interrupted_rollback_leaves_old_and_new_files`).

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::Metadata;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use rustix::fs::RenameFlags;
use trees::{Attributes, Cursor, Node, Place, clone};

use super::Progress;
use super::place::require_same;
use super::plan::{Contents, Step};
use super::remove::Removal;
use super::workspace::Workspace;

/// Does the steps of the top. The caller sets its attributes.
pub(super) fn run<'a>(
    top: &Contents,
    goal: &Place,
    removal: &mut Removal<'a>,
    workspace: &'a Workspace<'a>,
    progress: &'a Progress,
) -> Result<()> {
    let live = Cursor::new(workspace.top)?;
    let mut filling = Filling { removal, workspace, progress, live, first_links: HashMap::new() };
    filling.steps(top, goal, &Place::top(workspace.top.reopen()?));
    Ok(())
}

struct Filling<'a, 'b> {
    removal: &'b mut Removal<'a>,
    workspace: &'a Workspace<'a>,
    progress: &'a Progress,
    /// Finds the first links.
    live: Cursor,
    /// The clone of each file with several links, by the file's number in the goal.
    first_links: HashMap<u64, FirstLink>,
}

struct FirstLink {
    path: PathBuf,
    meta: Metadata,
}

impl Filling<'_, '_> {
    fn steps(&mut self, contents: &Contents, goal: &Place, live: &Place) {
        let progress = self.progress;
        for (name, step) in &contents.steps {
            progress.attempt(&goal.path.join(name), || {
                self.step(step, &goal.child(name)?.context("the snapshot was deleted")?, live, name)
            });
        }
    }

    fn step(&mut self, step: &Step, goal: &Place, parent: &Place, name: &OsStr) -> Result<()> {
        let (node, contents) = match step {
            Step::Clone | Step::Replace(_) => return self.clone_or_link(step, goal, parent, name),
            Step::Create(contents) => (self.create(&goal.node, parent, name)?, contents),
            Step::Unpark(path, contents) => (self.removal.unpark(path, &parent.node, name)?, contents),
            Step::Enter(start, contents) => {
                let live = Node::open(&parent.node, name)?;
                require_same(&live.meta, start)?;
                (live, contents)
            }
        };
        let live = Place { node, path: goal.path.clone() };
        // A new directory is private until it is complete.
        if contents.is_changed && !matches!(step, Step::Create(_)) {
            prepare(&goal.node, &live.node)?;
        }
        self.steps(contents, goal, &live);
        if contents.is_changed { set_attributes(&goal.node, &live.node) } else { Ok(()) }
    }

    /// Creates a private directory. It gets its owner under the temporary name, for which that user's quota admits it.
    fn create(&self, goal: &Node, parent: &Place, name: &OsStr) -> Result<Node> {
        let temporary = self.workspace.temporary_name();
        let directory = trees::workspace::create(&parent.node, &temporary)?;
        let placed = chown(directory.handle(), Some(goal.meta.uid()), None)
            .and_then(|()| parent.node.rename_with(&temporary, &parent.node, name, RenameFlags::NOREPLACE));
        if let Err(error) = placed {
            clone::discard(&directory, &parent.node, &temporary)?;
            return Err(error.into());
        }
        Ok(directory)
    }

    fn clone_or_link(&mut self, step: &Step, goal: &Place, parent: &Place, name: &OsStr) -> Result<()> {
        let wanted = &goal.node.meta;
        let temporary = self.workspace.temporary_name();
        let mut put_in_place = || match step {
            Step::Replace(path) => self.removal.replace(parent, &temporary, name, path),
            _ => Ok(parent.node.rename_with(&temporary, &parent.node, name, RenameFlags::NOREPLACE)?),
        };
        if let Some(first) = self.first_links.get(&wanted.ino()) {
            let file = self.live.open(&first.path)?;
            require_same(&file.meta, &first.meta)?;
            file.link_into(&parent.node, &temporary)?;
            let placed = put_in_place();
            if placed.is_err() {
                clone::discard(&file, &parent.node, &temporary)?;
            }
            return placed;
        }
        clone::stage(&goal.node, &parent.node, &temporary, |clone| {
            let meta = clone.fd.metadata()?;
            require_rights(&meta, wanted)?;
            put_in_place()?;
            if wanted.nlink() > 1 {
                self.first_links.insert(wanted.ino(), FirstLink { path: goal.path.clone(), meta });
            }
            Ok(())
        })
    }
}

/// Gives a directory the goal's permissions before it gets entries, which these may have to hide.
pub(super) fn prepare(goal: &Node, live: &Node) -> Result<()> {
    set_attributes(goal, live)?;
    Ok(live.make_writable()?)
}

/// Gives a directory the goal's attributes. Its quota, its trash rule and its class stay.
pub(super) fn set_attributes(goal: &Node, live: &Node) -> Result<()> {
    Attributes::copy(goal, &live.reopen()?)?;
    require_rights(&live.fd.metadata()?, &goal.meta)
}

/// A clone goes without an owner or a group that its user may not set.
fn require_rights(live: &Metadata, goal: &Metadata) -> Result<()> {
    let rights = |meta: &Metadata| (meta.uid(), meta.gid(), meta.mode());
    ensure!(rights(live) == rights(goal), "you may not give it its owner, its group or its mode");
    Ok(())
}
