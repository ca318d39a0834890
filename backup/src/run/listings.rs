//! Finds moved entries without a journal, by listing again each directory that has changed since the run listed it.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::Metadata;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result};
use trees::Node;

use super::moves::Missed;
use super::source;
use super::stamp::is_of_other_inode;

/// The inode number and the change time of each directory, from just before the run listed it.
#[derive(Default)]
pub(super) struct Listings(BTreeMap<PathBuf, (u64, i64, i64)>);

fn state(meta: &Metadata) -> (u64, i64, i64) {
    (meta.ino(), meta.ctime(), meta.ctime_nsec())
}

impl Listings {
    /// Lists a directory of the source.
    pub fn list(&mut self, path: &Path, directory: &Node) -> io::Result<Vec<OsString>> {
        let names = directory.names()?;
        self.0.insert(path.to_owned(), state(&directory.meta));
        Ok(names)
    }

    /// The entries that have come or gone since their directories were listed, if one of them can be older than the run.
    pub fn missed(&mut self, top: &Node, current: &Node, started: SystemTime) -> Result<Option<Missed>> {
        let (mut missed, mut is_needed) = (Missed::default(), false);
        for path in Vec::from_iter(self.0.keys().cloned()) {
            let differences = match self.differences(top, current, &path) {
                // A pass has reported such a directory, or has copied it before it was closed.
                Err(error) if is_denied(&error) => continue,
                found => found.with_context(|| format!("cannot list {path:?} again"))?,
            };
            for (path, entry) in differences {
                let is_old = entry.as_ref().is_some_and(|entry| is_older(entry, started));
                // A new directory can hold old entries.
                is_needed |= is_old || entry.is_some_and(|entry| entry.is_dir());
                if is_old {
                    missed.at_risk.insert(path.clone());
                }
                missed.paths.insert(path);
            }
        }
        Ok(is_needed.then_some(missed))
    }

    /// The names in one directory that stand for another inode than in `current/`, each with its present inode.
    fn differences(
        &mut self,
        top: &Node,
        current: &Node,
        path: &Path,
    ) -> Result<Vec<(PathBuf, Option<Metadata>)>> {
        // The listing of the parent reveals a directory that has left its path.
        let Some(directory) = source::find(top, path)?.filter(|found| self.is_listed(path, found)) else {
            return Ok(Vec::new());
        };
        if self.0.get(path) == Some(&state(&directory.meta)) {
            return Ok(Vec::new());
        }
        let Some(copy) = current.find(path)?.filter(|copy| copy.meta.is_dir()) else { return Ok(Vec::new()) };
        let names = source::unless_deleted(self.list(path, &directory).map(Some))?.unwrap_or_default();
        let mut differences = Vec::new();
        for name in names.into_iter().chain(copy.names()?).collect::<BTreeSet<_>>() {
            let (path, entry) = (path.join(&name), source::child(&directory, &name)?);
            let differs = match (&entry, copy.child(&name)?) {
                (Some(entry), Some(old)) if entry.meta.file_type() != old.meta.file_type() => true,
                (Some(entry), Some(_)) if entry.meta.is_dir() => !self.is_listed(&path, entry),
                (Some(entry), Some(old)) => is_of_other_inode(entry, &old)?,
                (entry, old) => entry.is_some() != old.is_some(),
            };
            if differs {
                differences.push((path, entry.map(|entry| entry.meta)));
            }
        }
        Ok(differences)
    }

    fn is_listed(&self, path: &Path, directory: &Node) -> bool {
        directory.meta.is_dir() && self.0.get(path).is_some_and(|listed| listed.0 == directory.meta.ino())
    }
}

/// Linux before 6.6 shows no birth time on a mount. A rename keeps the modification time, which then has to serve.
fn is_older(entry: &Metadata, time: SystemTime) -> bool {
    entry.created().or_else(|_| entry.modified()).is_ok_and(|born| born < time)
}

fn is_denied(error: &anyhow::Error) -> bool {
    error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == ErrorKind::PermissionDenied)
}
