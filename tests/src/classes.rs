//! Pools and storage classes as an administrator makes and inspects them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::Value;

use crate::cluster::binary;
use crate::{Cluster, HostCluster, Run, Shape, status};

/// The deadline of a command that converts files.
const LIMIT: Duration = Duration::from_secs(600);
/// The bricks with the disk class `ssd` in [`with_disk_servers`]. They have the lowest numbers.
pub const SSDS: usize = 2;

/// A cluster that takes the administrator's commands.
pub trait Administered {
    /// The command with these words, and with the option that selects the cluster.
    fn run(&self, words: &str) -> Result<Run>;

    /// Runs a command, and parses its JSON.
    fn json(&self, words: &str, path: Option<&Path>) -> Result<Value> {
        let done = self.run(words)?.args(path).arg("--json").limit(LIMIT).ok()?;
        serde_json::from_slice(&done.stdout).with_context(|| format!("{}: {}", done.line, done.text()))
    }

    /// Runs commands that must succeed.
    fn each(&self, lines: &[&str]) -> Result<()> {
        lines.iter().try_for_each(|line| self.run(line)?.ok().map(drop))
    }

    /// Creates a directory with the name of a class, and gives it that class.
    fn class_dir(&self, parent: &Path, class: &str) -> Result<PathBuf> {
        let dir = parent.join(class);
        std::fs::create_dir(&dir)?;
        self.json(&format!("class set {class}"), Some(&dir)).map(|_| dir)
    }

    /// The entry of a pool in `brickyard pool list`.
    fn pool(&self, name: &str) -> Result<Value> {
        let all = self.json("pool list", None)?;
        let found = all["pools"].as_array().into_iter().flatten().find(|pool| pool["name"] == name);
        found.cloned().with_context(|| format!("no pool {name} in {all}"))
    }

    /// The number of a tree's files that have data in each pool.
    fn files_by_pool(&self, path: &Path) -> Result<BTreeMap<String, u64>> {
        let report = self.json("class status", Some(path))?;
        let pools = report["pools"].as_object().with_context(|| format!("no pools in {report}"))?;
        pools.iter().map(|(name, count)| Ok((name.clone(), status::number(count, "files")?))).collect()
    }
}

impl Administered for HostCluster {
    fn run(&self, words: &str) -> Result<Run> {
        self.admin(&Vec::from_iter(words.split(' ')))
    }
}

impl Administered for Cluster {
    fn run(&self, words: &str) -> Result<Run> {
        Ok(Run::new(binary()?).args(words.split(' ')).arg("--data").arg(self.data()))
    }
}

/// A mounted cluster whose default pool has two copies on [`SSDS`] hosts. The further hosts have empty `hdd` bricks, and
/// the variables `env`.
pub fn with_disk_servers(hdds: usize, env: &[(&str, &str)]) -> Result<HostCluster> {
    let mut cluster = HostCluster::start(Shape { bricks: SSDS, replicas: 2 })?;
    cluster.each(&["brick set-class ssd 0 1", "pool set default --disks ssd"])?;
    for number in SSDS..SSDS + hdds {
        cluster.add_brick_with(number, "--disk-class hdd", env)?;
    }
    Ok(cluster)
}
