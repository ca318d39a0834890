//! Which service a supervisor process runs, and where.

use std::path::PathBuf;

/// Which service to supervise, and where.
#[derive(Debug, Clone)]
pub struct Config {
    /// The control directory.
    pub root: PathBuf,
    /// The agent's spool, which gets the service's output.
    pub spool: PathBuf,
    /// This host's name.
    pub host: String,
    /// The service's name.
    pub name: String,
}

impl Config {
    /// What every command of the service finds in its environment.
    pub(crate) fn variables(&self) -> Vec<(String, String)> {
        let root = self.root.to_string_lossy();
        let all =
            [("BRICKYARD_SERVICE", &*self.name), ("BRICKYARD_HOST", &self.host), ("BRICKYARD_ROOT", &root)];
        all.map(|(name, value)| (name.to_owned(), value.to_owned())).into()
    }
}
