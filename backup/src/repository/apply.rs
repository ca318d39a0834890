//! Applies a committed plan to `current/`. Each step detects that it was done before, so a crash repeats the whole plan.

use std::path::Path;

use anyhow::{Context, Result};
use trees::{Node, split};

use super::plan::{self, Step, read_plan, staged_place};
use super::{CURRENT, FILES, Overflow, PARTIAL, VERSIONS, Version};
use crate::Monitor;

/// `previous` is the version that `current/` held before the plan. `overflow` is the table after it.
pub(super) fn plan(
    root: &Node,
    incoming: &Node,
    previous: Option<Version>,
    overflow: &Overflow,
    monitor: &mut dyn Monitor,
) -> Result<()> {
    let open = |version: Version| root.ensure_directory(VERSIONS)?.ensure_directory(version.to_string());
    let previous = previous.map(open).transpose()?;
    let current = Current { root: root.get(CURRENT)?, incoming, previous: previous.as_ref(), overflow };
    for step in read_plan(incoming)? {
        monitor.checkpoint()?;
        let step = step?;
        current
            .apply(&step)
            .with_context(|| format!("cannot update {:?} in the newest version", step.path()))?;
    }
    let Some(previous) = &previous else { return Ok(()) };
    for name in [PARTIAL, plan::FILE] {
        if let Some(file) = incoming.child(name)?
            && previous.child(name)?.is_none()
        {
            file.link_into(previous, name)?;
        }
    }
    Ok(())
}

struct Current<'a> {
    root: Node,
    incoming: &'a Node,
    previous: Option<&'a Node>,
    overflow: &'a Overflow,
}

impl Current<'_> {
    fn apply(&self, step: &Step) -> Result<()> {
        let path = step.path();
        match step {
            Step::Remove { .. } => self.remove(path),
            Step::Add { staged, .. } => self.add(path, *staged),
            Step::MakeDirectory { .. } => {
                let (parent, name) = split(path)?;
                self.writable(parent)?.ensure_directory(name).map(drop)
            }
            Step::OldAttributes { .. } => Ok(()),
            Step::SetAttributes { attributes, .. } => match attributes.store(&self.root.get(path)?) {
                // The table has the attributes that the directory cannot hold.
                Err(_) if self.overflow.get(path).is_some() => Ok(()),
                stored => stored,
            },
        }
    }

    fn remove(&self, path: &Path) -> Result<()> {
        let (parent, name) = split(path)?;
        let previous = self.previous.context("the newest version has an entry before the first backup")?;
        let files = previous.ensure_directory(FILES)?;
        let saved = parent.iter().try_fold(files, |directory, name| directory.ensure_directory(name))?;
        if saved.child(name)?.is_none() {
            let parent = self.writable(parent)?;
            parent.get(name)?.make_writable()?;
            parent.rename(name, &saved, name)?;
        }
        Ok(())
    }

    fn add(&self, path: &Path, number: u64) -> Result<()> {
        let (parent, name) = split(path)?;
        let (directory, staged) = staged_place(number);
        let directory = self.incoming.get(FILES)?.get(directory)?;
        if directory.child(&staged)?.is_some() {
            directory.rename(&staged, &self.writable(parent)?, name)?;
        }
        Ok(())
    }

    /// A directory that a step changes. A later step of the plan sets its mode.
    fn writable(&self, path: &Path) -> Result<Node> {
        let directory = self.root.get(path)?;
        directory.make_writable()?;
        Ok(directory)
    }
}
