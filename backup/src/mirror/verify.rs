//! Compares two trees in full: names, types, attributes, hard links and bytes. It uses no diff.

use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use anyhow::{Context, Result, anyhow, ensure};

use super::workspace::child;
use crate::Monitor;
use crate::fs::{Attributes, MAX_DEPTH, Node, next_data};

const BUFFER_BYTES: u64 = 1 << 20;

/// Reports each entry that differs to the monitor, and returns their number.
pub(super) fn run(original: &Node, copy: &Node, monitor: &mut dyn Monitor) -> Result<u64> {
    let mut comparison =
        Comparison { copies: HashMap::new(), originals: HashMap::new(), differences: 0, monitor };
    comparison.entry(Path::new(""), original, copy)?;
    Ok(comparison.differences)
}

struct Comparison<'a> {
    /// The copy of each original with several links, by inode numbers.
    copies: HashMap<u64, u64>,
    /// The reverse of `copies`.
    originals: HashMap<u64, u64>,
    differences: u64,
    monitor: &'a mut dyn Monitor,
}

impl Comparison<'_> {
    fn entry(&mut self, path: &Path, original: &Node, copy: &Node) -> Result<()> {
        self.monitor.checkpoint()?;
        let cannot = || format!("cannot compare {path:?}");
        if let Some(what) = self.difference(original, copy).with_context(cannot)? {
            self.report(path, what);
        }
        if !original.meta.is_dir() || !copy.meta.is_dir() {
            return Ok(());
        }
        ensure!(path.iter().count() <= MAX_DEPTH, "{path:?} has more than {MAX_DEPTH} components");
        let lists = [original.names().with_context(cannot)?, copy.names().with_context(cannot)?];
        for name in lists.into_iter().flatten().collect::<BTreeSet<_>>() {
            let path = path.join(name);
            match (child(original, &path)?, child(copy, &path)?) {
                (Some(original), Some(copy)) => self.entry(&path, &original, &copy)?,
                (Some(_), None) => self.report(&path, "the target lacks it"),
                (None, Some(_)) => self.report(&path, "only the target has it"),
                (None, None) => {}
            }
        }
        Ok(())
    }

    fn difference(&mut self, original: &Node, copy: &Node) -> Result<Option<&'static str>> {
        let (ours, theirs) = (&original.meta, &copy.meta);
        if (ours.file_type(), ours.rdev()) != (theirs.file_type(), theirs.rdev()) {
            return Ok(Some("the types differ"));
        }
        if !ours.is_dir() && ours.nlink().max(theirs.nlink()) > 1 {
            let (first, second) = (ours.ino(), theirs.ino());
            match (self.copies.insert(first, second), self.originals.insert(second, first)) {
                (None, None) => {}
                known if known == (Some(second), Some(first)) => return Ok(None),
                _ => return Ok(Some("the hard links differ")),
            }
        }
        Ok(if Attributes::of_source(original)? != Attributes::of_source(copy)? {
            Some("the attributes differ")
        } else if ours.is_symlink() && original.link_target()? != copy.link_target()? {
            Some("the symbolic links differ")
        } else if ours.is_file() && ours.len() != theirs.len() {
            Some("the sizes differ")
        } else if ours.is_file() && !self.has_same_bytes([original.open()?, copy.open()?], ours.len())? {
            Some("the contents differ")
        } else {
            None
        })
    }

    /// It skips the holes that both files have.
    fn has_same_bytes(&mut self, [one, other]: [File; 2], size: u64) -> Result<bool> {
        let mut offset = 0;
        loop {
            let data = [next_data(&one, offset..size)?, next_data(&other, offset..size)?];
            let Some(data) = data.into_iter().flatten().min_by_key(|data| data.start) else {
                return Ok(true);
            };
            for start in data.clone().step_by(BUFFER_BYTES as usize) {
                let length = BUFFER_BYTES.min(data.end - start);
                let (mut expected, mut found) = (vec![0; length as usize], vec![0; length as usize]);
                one.read_exact_at(&mut expected, start)?;
                other.read_exact_at(&mut found, start)?;
                if expected != found {
                    return Ok(false);
                }
                self.monitor.compared(length);
            }
            offset = data.end;
        }
    }

    fn report(&mut self, path: &Path, what: &'static str) {
        self.differences += 1;
        self.monitor.failed(path, &anyhow!(what));
    }
}
