//! Writes a version to the target.
//!
//! The top directory is private to the caller until the end, so no other user can interfere with the entries below it.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use rustix::fs::{self, Mode};

use super::view::{Entry, View};
use crate::Monitor;
use crate::fs::{MAX_DEPTH, Node, copy_content};

const IN_USE: &str = "it exists, and a restore overwrites nothing; give a new path";

/// Writes `top` as `name` in `parent`. Returns the numbers of restored and of failed entries.
pub(super) fn write(
    view: &View<'_>,
    top: &Entry,
    parent: &Node,
    name: &OsStr,
    monitor: &mut dyn Monitor,
) -> Result<(u64, u64)> {
    if !top.node.meta.is_dir() {
        ensure!(parent.child(name)?.is_none(), IN_USE);
        view.attributes(top)?.apply(&copy_content(&top.node, parent, name)?)?;
        return Ok((1, 0));
    }
    let target = claim(parent, name)?;
    let mut writer = Writer { view, target: &target, monitor, links: HashMap::new(), restored: 1, failed: 0 };
    writer.directory(top, &target, Path::new(""))?;
    fs::syncfs(target.open()?).context("cannot write the files to disk")?;
    Ok((writer.restored, writer.failed))
}

/// Creates the top directory or takes an empty one, and closes it to other users.
fn claim(parent: &Node, name: &OsStr) -> Result<Node> {
    let target = parent.ensure_directory(name)?;
    ensure!(target.names()?.is_empty(), IN_USE);
    fs::chown(target.handle(), Some(rustix::process::geteuid()), None).context("cannot take ownership")?;
    fs::chmod(target.handle(), Mode::RWXU).context("cannot set the mode")?;
    // Its owner could add entries until now.
    ensure!(target.names()?.is_empty(), IN_USE);
    Ok(target)
}

struct Writer<'a> {
    view: &'a View<'a>,
    target: &'a Node,
    monitor: &'a mut dyn Monitor,
    /// For each inode of the backup that has several links, its first path in the target.
    links: HashMap<u64, PathBuf>,
    restored: u64,
    failed: u64,
}

impl Writer<'_> {
    /// `path` is the path of `copy` in the target.
    fn directory(&mut self, directory: &Entry, copy: &Node, path: &Path) -> Result<()> {
        ensure!(path.iter().count() <= MAX_DEPTH, "the path has more than {MAX_DEPTH} components");
        for name in self.view.candidates(directory)? {
            if let Err(error) = self.entry(directory, copy, &name, path.join(&name)) {
                self.monitor.failed(&directory.path.join(name), &error);
                self.failed += 1;
            }
        }
        self.view.attributes(directory)?.apply(copy)
    }

    fn entry(&mut self, parent: &Entry, into: &Node, name: &OsStr, path: PathBuf) -> Result<()> {
        let Some(entry) = self.view.child(parent, name)? else { return Ok(()) };
        let meta = &entry.node.meta;
        if meta.is_dir() {
            self.directory(&entry, &into.ensure_directory(name)?, &path)?;
        } else if let Some(first) = self.links.get(&meta.ino()) {
            self.target.get(first)?.link_into(into, name).context("cannot create the hard link")?;
        } else {
            self.view.attributes(&entry)?.apply(&copy_content(&entry.node, into, name)?)?;
            if meta.nlink() > 1 {
                self.links.insert(meta.ino(), path);
            }
        }
        self.restored += 1;
        Ok(())
    }
}
