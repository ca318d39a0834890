//! How the caller follows a backup or a restore.

use std::path::Path;

/// Receives the problems that do not end a run. Paths are relative to the top of the tree.
pub trait Monitor {
    /// The run could not copy an entry, and continues without it.
    fn failed(&mut self, path: &Path, error: &anyhow::Error);

    /// A file changed during its copy, which can therefore mix old and new data.
    fn changed_during_copy(&mut self, path: &Path);

    /// Called between the steps of a backup. An error ends the run without any cleanup, as a crash does.
    fn checkpoint(&mut self) -> anyhow::Result<()> {
        Ok(())
    }
}
