//! Reads the kernel's small text files.

use std::path::{Path, PathBuf};

use files::{At, Result, disk};

/// A file's text. That of a missing file is empty.
pub(super) fn text(path: &Path) -> Result<String> {
    let bytes = disk::optional(std::fs::read(path).at("read", path))?.unwrap_or_default();
    Ok(String::from_utf8_lossy(&bytes).trim().to_owned())
}

/// `None` for a missing file, and for the -1 that stands for an unknown socket or NUMA node.
pub(super) fn number(path: &Path) -> Result<Option<u32>> {
    Ok(text(path)?.parse().ok())
}

/// The rest of the first line that has the form `KEY: VALUE` or `KEY VALUE`.
pub(super) fn field<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    text.lines().find_map(|line| Some(line.strip_prefix(key)?.strip_prefix([':', ' '])?.trim()))
}

/// The entries that are named `prefix` and a number, by their numbers. A missing directory has none.
pub(super) fn numbered(dir: &Path, prefix: &str) -> Result<Vec<(u32, PathBuf)>> {
    let names = disk::optional(disk::names(dir))?.unwrap_or_default();
    let entry = |name: &String| Some((name.strip_prefix(prefix)?.parse().ok()?, dir.join(name)));
    let mut entries: Vec<(u32, PathBuf)> = names.iter().filter_map(entry).collect();
    entries.sort();
    Ok(entries)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(super) mod tests {
    use super::*;

    /// A made-up root directory.
    pub(crate) struct Tree(tempfile::TempDir);

    impl Tree {
        pub fn new() -> Tree {
            Tree(tempfile::tempdir().unwrap())
        }

        pub fn path(&self) -> &Path {
            self.0.path()
        }

        pub fn write(&self, name: &str, text: &str) {
            let path = self.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, format!("{text}\n")).unwrap();
        }
    }
}
