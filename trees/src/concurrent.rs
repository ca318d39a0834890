//! Overlaps the calls on many files. On a mount, each waits for an RPC or for a commit, and concurrent ones share the wait.
//!
//! 1. A walk holds no file that was read ahead while it is below a subdirectory (`read_ahead_ends_at_a_directory`).

use std::collections::VecDeque;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read};
use std::sync::LazyLock;

use rayon::prelude::*;
use rayon::{ThreadPool, ThreadPoolBuilder};

use crate::Node;

const THREADS: usize = 16;
/// The most files that are read ahead at once.
const MAX_AHEAD: usize = 64;
/// A larger file is not read ahead.
const MAX_AHEAD_BYTES: u64 = 256 << 10;

/// Calls `work` for each item, and returns the results in their order. It uses only this thread if no other can start.
pub fn concurrently<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> R + Send + Sync) -> Vec<R> {
    static POOL: LazyLock<Option<ThreadPool>> =
        LazyLock::new(|| ThreadPoolBuilder::new().num_threads(THREADS).build().ok());
    match &*POOL {
        Some(pool) => pool.install(|| items.par_iter().map(work).collect()),
        None => items.iter().map(work).collect(),
    }
}

/// Opens and reads the small files of a directory before a walk copies them. The walk meets any error again.
#[derive(Debug, Default)]
pub struct ReadAhead(VecDeque<Option<File>>);

impl ReadAhead {
    /// Advances to the first of the names that the walk has yet to copy. While the file that it returns is open, a mount
    /// opens it again without an RPC.
    pub fn advance(&mut self, directory: &Node, names: &[OsString]) -> Option<File> {
        if self.0.is_empty() {
            let unless_directory = |name| directory.child(name).ok()?.filter(|node| !node.meta.is_dir());
            let nodes: Vec<Node> = names.iter().take(MAX_AHEAD).map_while(unless_directory).collect();
            self.0 = concurrently(&nodes, read_if_small).into();
        }
        self.0.pop_front()?
    }
}

fn read_if_small(node: &Node) -> Option<File> {
    let size = Some(node.meta.len()).filter(|size| *size <= MAX_AHEAD_BYTES)?;
    let file = node.open_for_reading().ok()?;
    io::copy(&mut (&file).take(size), &mut io::sink()).ok().map(|_| file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_ahead_ends_at_a_directory() -> io::Result<()> {
        let top = tempfile::tempdir()?;
        for name in ["a", "b", "e"] {
            std::fs::write(top.path().join(name), name)?;
        }
        File::create(top.path().join("c"))?.set_len(MAX_AHEAD_BYTES + 1)?;
        std::fs::create_dir(top.path().join("d"))?;
        let directory = Node::directory(top.path())?;
        let names = ["a", "b", "c", "d", "e", "missing"].map(OsString::from);
        let mut ahead = ReadAhead::default();
        let steps =
            (0..names.len()).map(|at| (ahead.advance(&directory, &names[at..]).is_some(), ahead.0.len()));
        let expected = [(true, 2), (true, 1), (false, 0), (false, 0), (true, 0), (false, 0)];
        assert_eq!(Vec::from_iter(steps), expected);
        Ok(())
    }
}
