//! Translates between paths and data numbers: the files of a check's findings, and the data of `--path`.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use anyhow::{Context, Result, bail};
use wire::id::Ino;
use wire::meta::conversion::TreeCursor;
use wire::meta::{CheckReply, CheckRequest, ClusterReply, ClusterRequest, MAX_PATHS, Name};
use wire::status::{FsError, Status};
use wire::version::Added;

use super::bricks::rejection;
use crate::connect::connection::Admin;

/// The data numbers of a tree that one listing of the bricks covers.
const BATCH_NUMBERS: usize = 65_536;

/// The names in an absolute path of the filesystem.
pub(super) fn names(path: &Path) -> Result<Vec<Name>> {
    let relative = path.strip_prefix("/").ok().context("give --path a path that begins with /")?;
    let names: Result<Vec<Name>, _> =
        relative.iter().map(|name| Name::new(name.as_bytes().to_vec())).collect();
    names.with_context(|| format!("--path {}", path.display()))
}

/// Lists the data numbers that the files at or below a path read.
pub(super) struct Tree<'a> {
    path: &'a [Name],
    cursor: Option<TreeCursor>,
    has_ended: bool,
}

impl<'a> Tree<'a> {
    pub(super) fn new(path: &'a [Name]) -> Self {
        Tree { path, cursor: None, has_ended: false }
    }

    /// The next data numbers, or `None` at the end.
    pub(super) async fn next_batch(&mut self, admin: &Admin) -> Result<Option<BTreeSet<Ino>>> {
        let mut numbers = BTreeSet::new();
        while !self.has_ended && numbers.len() < BATCH_NUMBERS {
            let request = CheckRequest::Tree { path: Added(self.path.to_vec()), cursor: self.cursor.take() };
            let reply = admin.check(request).await;
            match reply.as_ref().err().and_then(rejection) {
                Some(Status::Fs(FsError::NotFound)) => {
                    bail!("the filesystem has no such file or directory; give --path without the mount point")
                }
                Some(Status::Fs(FsError::Stale)) => {
                    bail!("the records of a file are damaged; check without --path")
                }
                Some(Status::Malformed) => bail!("the namespace is too old for --path; upgrade it first"),
                _ => {}
            }
            let CheckReply::Tree { data: Added(data), next } = reply? else {
                bail!("unexpected reply from the namespace")
            };
            numbers.extend(data);
            self.has_ended = next.is_none();
            self.cursor = next;
        }
        Ok((!numbers.is_empty()).then_some(numbers))
    }
}

/// For each data number that a live file reads, the path of one such file.
pub(super) async fn of_data(admin: &Admin, numbers: &[Ino]) -> Result<BTreeMap<Ino, String>> {
    // A file without layers has its chunks under its inode number.
    let mut inodes: BTreeMap<Ino, Ino> = numbers.iter().map(|data| (*data, *data)).collect();
    let mut left = numbers;
    while !left.is_empty() {
        let asked = &left[..left.len().min(MAX_PATHS)];
        let files = match admin.cluster(ClusterRequest::LayeredFiles(Added(asked.to_vec()))).await? {
            ClusterReply::LayeredFiles(Added(files)) if (1..=asked.len()).contains(&files.len()) => files,
            other => bail!("unexpected reply from the namespace: {other:?}"),
        };
        left = &left[files.len()..];
        for (data, file) in asked.iter().zip(files) {
            let Some(file) = file else { continue };
            if file.layers.iter().any(|layer| layer.data == *data) {
                inodes.insert(*data, file.ino);
            } else {
                inodes.remove(data);
            }
        }
    }
    let paths = admin.paths(&Vec::from_iter(inodes.values().copied())).await?;
    Ok(inodes.into_iter().filter_map(|(data, ino)| Some((data, paths.get(&ino)?.clone()))).collect())
}
