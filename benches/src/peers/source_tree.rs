//! A generated directory tree whose file sizes resemble those of source code.

use std::f64::consts::TAU;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use brickyard_tests::seed::{self, Rng};

const SEED: u64 = 1;
const FILES_PER_DIR: u64 = 15;
/// Ordinary sizes have a log-normal distribution with this median and this standard deviation of the logarithm.
const MEDIAN_BYTES: f64 = 5000.0;
const SIGMA: f64 = 1.335;
/// One in so many files has 1 to 3 MB, like a generated table or a test fixture.
const LARGE_FILE_PERIOD: u64 = 1000;

/// The relative paths and the sizes of a tree. The same number of files always gives the same tree.
#[derive(Debug)]
pub struct SourceTree {
    /// The first directory is the root. A parent comes before its children.
    pub dirs: Vec<PathBuf>,
    pub files: Vec<(PathBuf, u64)>,
}

impl SourceTree {
    /// A tree with so many files.
    pub fn new(file_count: u64) -> SourceTree {
        let mut rng = Rng::new(SEED);
        let mut dirs = vec![PathBuf::new()];
        for number in 0..file_count / FILES_PER_DIR {
            let parent = &dirs[rng.below(dirs.len() as u64) as usize];
            dirs.push(parent.join(format!("module{number}")));
        }
        let file = |number: u64| {
            let dir = &dirs[rng.below(dirs.len() as u64) as usize];
            let is_large = number.is_multiple_of(LARGE_FILE_PERIOD);
            let bytes = if is_large { rng.between(1_000_000, 3_000_000) } else { ordinary_size(&mut rng) };
            (dir.join(format!("source{number}.c")), bytes)
        };
        let files = (0..file_count).map(file).collect();
        SourceTree { dirs, files }
    }

    /// The total size of the files.
    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|(_, bytes)| bytes).sum()
    }

    /// Creates the tree, with seeded content.
    pub fn create(&self, root: &Path) -> Result<()> {
        for dir in self.dirs.iter().map(|dir| root.join(dir)) {
            fs::create_dir(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        }
        for (id, (path, bytes)) in (0..).zip(&self.files) {
            fs::write(root.join(path), seed::bytes(id, 0, *bytes as usize))
                .with_context(|| format!("cannot write {}", path.display()))?;
        }
        Ok(())
    }
}

/// A log-normal size, by the Box-Muller transform.
fn ordinary_size(rng: &mut Rng) -> u64 {
    let mut uniform = || (rng.bits() as f64 + 1.0) / u64::MAX as f64;
    let normal = (-2.0 * uniform().ln()).sqrt() * (TAU * uniform()).cos();
    (MEDIAN_BYTES * (SIGMA * normal).exp()) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The published tree has about 74 MB, a median near 5 KB, and a few files over 1 MB.
    #[test]
    fn the_full_tree_resembles_source_code() {
        let tree = SourceTree::new(5000);
        let mut sizes: Vec<u64> = tree.files.iter().map(|(_, bytes)| *bytes).collect();
        sizes.sort_unstable();
        assert!((73_000_000..75_000_000).contains(&tree.bytes()), "{}", tree.bytes());
        assert!((4500..5500).contains(&sizes[2500]), "{}", sizes[2500]);
        assert!((3..10).contains(&sizes.iter().filter(|&&bytes| bytes > 1_000_000).count()));
    }
}
