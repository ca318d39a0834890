//! `config/compatibility.toml`: where the cluster follows Grid Engine, and where release 0.2.0.
//!
//! 1. A key that is missing means the behaviour of release 0.2.0, and only a new cluster gets the file. So no upgrade changes
//!    what a script does (`only_a_new_cluster_follows_grid_engine`).
//! 2. A submission holds a copy, so a change affects only the jobs that are submitted afterwards.

use files::Result;
use files::disk::Disk;
use files::layout::{Layout, create_once};
use serde::{Deserialize, Serialize};

/// The file's name in `config/`.
pub const FILE: &str = "compatibility.toml";
/// Its text in a new cluster.
pub const STOCK: &str = include_str!("stock/compatibility.toml");

/// `docs/admin/compatibility.md` describes each key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Compatibility {
    /// The file names of the shells that start a job as a login shell.
    pub login_shells: Vec<String>,
    /// With `-b y`, the job's shell reads the arguments too, and not only the command.
    pub shell_reads_arguments: bool,
    /// A job's variables and the placeholders in its paths have Grid Engine's values.
    pub grid_engine_variables: bool,
    /// Equal requests of `h_rss` and `mem_free` count once on each host, and not for each slot.
    pub memory_pair_counts_once: bool,
    /// At its memory limit a job loses its largest process, and not all.
    pub memory_limit_kills_one_process: bool,
    /// The commands print what Grid Engine prints where release 0.2.0 printed something else.
    pub grid_engine_output: bool,
}

impl Compatibility {
    pub(super) fn check(&self) -> Result<(), String> {
        match self.login_shells.iter().find(|name| !files::names::plain_name(name)) {
            Some(name) => Err(format!("login_shells takes file names such as \"bash\", not {name:?}")),
            None => Ok(()),
        }
    }
}

/// Creates the file in a control directory that has no configuration yet.
pub(super) fn create(disk: &Disk, layout: &Layout) -> Result<()> {
    create_once(disk, &layout.config(), FILE, STOCK, 0o644)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::config::settings::{self, InForce};
    use crate::config::testing::parse;

    #[test]
    fn only_a_new_cluster_follows_grid_engine() {
        let start = |dir: &std::path::Path| {
            files::layout::create(dir, &[settings::create]).unwrap();
            InForce::load(&Layout::new(dir)).unwrap().settings.compatibility
        };
        let (new, old) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        assert_eq!(start(new.path()), parse(&[(FILE, STOCK)]).unwrap().compatibility);
        assert!(start(new.path()).grid_engine_output);
        start(old.path());
        std::fs::remove_file(Layout::new(old.path()).config().join(FILE)).unwrap();
        assert_eq!(start(old.path()), Compatibility::default());
    }

    #[test]
    fn a_login_shell_is_named_without_its_directory() {
        let error = parse(&[(FILE, "login_shells = ['/bin/bash']")]).unwrap_err().to_string();
        assert!(error.contains(FILE) && error.contains("/bin/bash"), "{error}");
    }
}
