//! The paths below `.cluster/nodes`.

use std::fs::{DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use files::disk::Disk;
use files::layout::{self, Layout};
use ha::presence::Presence;

use crate::records;

/// One cluster's directory `.cluster/nodes`. Only the administrator can enter it.
///
/// ```text
/// NAME.toml              a node
/// groups/GROUP.toml      a group's settings
/// groups/GROUP.post-boot its post-boot script
/// users/NAME.toml        an account
/// authorized_keys        who may log in as root
/// image-versions         the highest version of each system image
/// image-programs         the release of the program in each system image
/// keys/NAME              a node's SSH host key
/// reports/NAME           the last report of a node's installer
/// reports/NAME.disks     what the boot server knows of the node's disks
/// running/NAME           what a node has booted, and its own users; its daemon locks NAME.lock
/// held/HOST              the queues that are disabled until the host's node has rebooted
/// subnets/NETWORK        a subnet on which a boot server has run
/// unknown/NETWORK        the machines that have asked for an address there, and are no nodes
/// commands/ID/           a request to some daemons, and their answers
/// upgrade/               the files of `upgrade run`: see [`upgrade`](crate::upgrade)
/// locks/                 one change of the inventory, and one update, at a time
/// ```
#[derive(Debug, Clone)]
pub struct Site {
    root: PathBuf,
    cluster: String,
}

const DIRECTORIES: [&str; 10] =
    ["groups", "users", "keys", "reports", "running", "held", "subnets", "unknown", "commands", "locks"];

impl Site {
    /// Opens the directory below a control directory, and makes it the first time.
    ///
    /// # Errors
    /// `root` is not a control directory, or the caller is not its administrator.
    pub fn open(root: &Path) -> Result<Site> {
        let root = std::path::absolute(root).with_context(|| format!("cannot find {}", root.display()))?;
        let layout = Layout::new(&root);
        let (cluster, me) = (layout.cluster_id()?, rustix::process::geteuid());
        ensure!(me.is_root() || me.as_raw() == layout.administrator()?, "this command needs root");
        let site = Site { root, cluster };
        for dir in DIRECTORIES.map(|name| site.nodes().join(name)).iter().filter(|dir| !dir.is_dir()) {
            let made = DirBuilder::new().recursive(true).mode(0o700).create(dir);
            made.with_context(|| format!("cannot make {}", dir.display()))?;
        }
        // These hold the files that an administrator may edit. Stored ones can lack the attribute.
        for dir in [site.nodes(), site.nodes().join("groups"), site.users()] {
            files::saved::announce_writers(&dir);
        }
        Ok(site)
    }

    /// The control directory.
    #[must_use]
    pub fn root(&self) -> &Path {
        &self.root
    }

    pub(crate) fn cluster(&self) -> &str {
        &self.cluster
    }

    /// The directory of the homes, beside the control directory.
    pub(crate) fn homes(&self) -> PathBuf {
        self.root.with_file_name("home")
    }

    pub(crate) fn nodes(&self) -> PathBuf {
        self.root.join("nodes")
    }

    pub(crate) fn node(&self, name: &str) -> PathBuf {
        self.nodes().join(format!("{name}.toml"))
    }

    pub(crate) fn group(&self, name: &str) -> PathBuf {
        self.nodes().join(format!("groups/{name}.toml"))
    }

    pub(crate) fn post_boot(&self, group: &str) -> PathBuf {
        self.nodes().join(format!("groups/{group}.post-boot"))
    }

    pub(crate) fn users(&self) -> PathBuf {
        self.nodes().join("users")
    }

    pub(crate) fn authorized_keys(&self) -> PathBuf {
        self.nodes().join("authorized_keys")
    }

    pub(crate) fn image_versions(&self) -> PathBuf {
        self.nodes().join("image-versions")
    }

    pub(crate) fn image_programs(&self) -> PathBuf {
        self.nodes().join("image-programs")
    }

    pub(crate) fn host_key(&self, node: &str) -> PathBuf {
        self.nodes().join("keys").join(node)
    }

    pub(crate) fn report(&self, node: &str) -> PathBuf {
        self.nodes().join("reports").join(node)
    }

    pub(crate) fn disks(&self, node: &str) -> PathBuf {
        self.nodes().join(format!("reports/{node}.disks"))
    }

    pub(crate) fn boots(&self) -> PathBuf {
        self.nodes().join("running")
    }

    pub(crate) fn boot(&self, host: &str) -> PathBuf {
        self.boots().join(host)
    }

    pub(crate) fn daemon_lock(&self, host: &str) -> PathBuf {
        self.boots().join(format!("{host}.lock"))
    }

    pub(crate) fn daemon_entry(&self, host: &str) -> PathBuf {
        Layout::new(&self.root).node_daemons().join(host)
    }

    /// Shows all users that a host's daemon runs.
    pub(crate) fn enter_daemon(&self, host: &str) -> Result<Presence> {
        layout::make(&Disk::default(), &Layout::new(&self.root).node_daemons(), layout::OURS, false)?;
        Ok(Presence::enter(self.daemon_entry(host))?)
    }

    pub(crate) fn holds(&self) -> PathBuf {
        self.nodes().join("held")
    }

    pub(crate) fn hold(&self, host: &str) -> PathBuf {
        self.holds().join(host)
    }

    pub(crate) fn subnets(&self) -> PathBuf {
        self.nodes().join("subnets")
    }

    pub(crate) fn unknown(&self) -> PathBuf {
        self.nodes().join("unknown")
    }

    pub(crate) fn commands(&self) -> PathBuf {
        self.nodes().join("commands")
    }

    pub(crate) fn upgrade(&self) -> PathBuf {
        self.nodes().join("upgrade")
    }

    pub(crate) fn clash_mark(&self, host: &str) -> PathBuf {
        Layout::new(&self.root).clashes().join(host)
    }

    /// Shows all users whether a host's own users clash with the accounts.
    pub(crate) fn mark_clash(&self, host: &str, has_clash: bool) -> Result<()> {
        let mark = self.clash_mark(host);
        match (layout::exists(&mark)?, has_clash) {
            (false, true) => {
                layout::make(&Disk::default(), &Layout::new(&self.root).clashes(), layout::OURS, false)?;
                Ok(files::publish(&mark, b"", 0o644)?)
            }
            (true, false) => records::remove(&mark),
            _ => Ok(()),
        }
    }

    /// Waits until no other process changes nodes, groups or accounts.
    pub(crate) fn lock_for_change(&self) -> Result<File> {
        records::lock(&self.nodes().join("locks/change"))
    }

    /// Keeps a second update, upgrade or shutdown from running.
    pub(crate) fn lock_for_reboots(&self) -> Result<File> {
        records::try_lock(&self.nodes().join("locks/reboots"))?
            .context("another update, upgrade or shutdown is running")
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(crate) mod tests {
    use super::*;

    /// A new control directory, `.cluster` in the temporary one.
    pub(crate) fn site() -> (tempfile::TempDir, Site) {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join(".cluster");
        files::layout::create(&root, &[queue::paths::create, vm::paths::create]).unwrap();
        (dir, Site::open(&root).unwrap())
    }
}
