//! The data directory of `brickyard up`.
//!
//! ```text
//! DIR/cluster.json     identity: cluster id, replicas, bricks, the mount's own id
//! DIR/lock             held (flock) by the process that runs the cluster; its pid inside
//! DIR/ca.pem           the cluster's authority
//! DIR/admin.cred       certificate and key for `status`, `check`
//! DIR/namespace/       the namespace server
//! DIR/bricks/N/        one brick each
//! DIR/reserve          space for a start on a full disk
//! DIR/agent/           the scheduler agent's own spool, not on the mount
//! DIR/run/up.pid       pid of the running process
//! DIR/run/endpoints    the addresses of the running cluster
//! ```
//!
//! Invariants:
//! 1. A directory that is not empty and has no `cluster.json` is rejected and left unchanged
//!    (`foreign_directory_is_rejected_unchanged`).
//! 2. `cluster.json` is written first, in state `creating`. A start in that state creates the missing parts. Only in
//!    state `ready` is a missing brick a loss (`identity_survives_and_newer_is_rejected`).
//! 3. One process at a time locks the directory (`second_lock_names_the_holder`).

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail};
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};

use super::reserve;
use crate::dirs::{self, Kind};
use crate::term::show::counted;

/// The default number of bricks in a new cluster.
pub const DEFAULT_BRICKS: u32 = 6;
/// The default number of replicas in a new cluster.
const DEFAULT_REPLICAS: u8 = 2;

/// The kind of `cluster.json`. Its format number also covers the directory's layout.
const KIND: Kind = Kind {
    magic: "brickyard cluster",
    format: 1,
    advice: "restore it from a backup (without a backup, see 'brickyard salvage --help' to extract files from the bricks)",
};
/// The entries that an interrupted first start leaves, and `bricks`, where disks may be mounted beforehand.
const FRESH: [&str; 3] = ["lock", "cluster.json.new", "bricks"];

/// How far a cluster's creation has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// Missing parts are still to be created.
    Creating,
    /// The cluster was complete once, so a missing part is lost.
    Ready,
}

/// The content of `cluster.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// See [`State`].
    pub state: State,
    /// 32 hexadecimal digits.
    pub cluster: String,
    /// The number of replicas of each chain.
    pub replicas: u8,
    /// The number of bricks, which are numbered from 0.
    pub bricks: u32,
    /// The mount's client ID, in 32 hexadecimal digits. A restart uses it to end the previous session.
    pub mount_client: String,
}

/// A data directory, held by this process.
#[derive(Debug)]
pub struct UpDir {
    dir: PathBuf,
    /// The cluster's identity.
    pub identity: Identity,
    _lock: File,
}

/// The size of a cluster as the command line gives it.
#[derive(Debug, Clone, Copy)]
pub struct ClusterSize {
    /// The value of `--bricks`.
    pub bricks: Option<u32>,
    /// The value of `--replicas`.
    pub replicas: Option<u8>,
}

impl ClusterSize {
    /// Rejects a new cluster with fewer bricks than replicas.
    fn check(self) -> Result<()> {
        let (bricks, replicas) =
            (self.bricks.unwrap_or(DEFAULT_BRICKS), self.replicas.unwrap_or(DEFAULT_REPLICAS));
        if bricks < u32::from(replicas) {
            bail!(
                "{} cannot hold {}: give --bricks {replicas} or more",
                counted(bricks, "brick", "bricks"),
                counted(replicas, "replica", "replicas")
            );
        }
        Ok(())
    }
}

impl UpDir {
    /// Locks the directory. If it is empty or missing, creates a cluster's identity in it.
    ///
    /// # Errors
    /// The directory is locked, has foreign content or a newer format, contradicts `size`, or cannot be written.
    pub fn take(dir: &Path, size: ClusterSize) -> Result<UpDir> {
        let cluster_file = dir.join("cluster.json");
        if !cluster_file.exists() {
            size.check()?;
        }
        dirs::create(dir).context("give --data another directory, or create it yourself")?;
        if !cluster_file.exists() && dirs::foreign_entry(dir, &FRESH)?.is_some() {
            bail!(
                "{} is not empty and holds no cluster (no cluster.json): give --data an empty or new directory",
                dir.display()
            );
        }
        let lock = dirs::lock(&dir.join("lock"))?;
        reserve::release(dir)?;
        let identity = match read_identity(&cluster_file)? {
            Some(identity) => {
                compare(&identity, size, dir)?;
                identity
            }
            None => {
                let identity = Identity {
                    state: State::Creating,
                    cluster: random_id()?,
                    replicas: size.replicas.unwrap_or(DEFAULT_REPLICAS),
                    bricks: size.bricks.unwrap_or(DEFAULT_BRICKS),
                    mount_client: random_id()?,
                };
                dirs::write(&cluster_file, KIND, &identity)?;
                identity
            }
        };
        fs::create_dir_all(dir.join("run")).context("cannot create DIR/run")?;
        dirs::publish(&dir.join("run/up.pid"), format!("{}\n", std::process::id()).as_bytes())?;
        Ok(UpDir { dir: dir.to_owned(), identity, _lock: lock })
    }

    /// The message for an invalid identity.
    pub fn damaged(&self) -> String {
        format!("{} is damaged: {}", self.dir.join("cluster.json").display(), KIND.advice)
    }

    /// Records that the cluster is complete.
    ///
    /// # Errors
    /// The identity cannot be written.
    pub fn set_ready(&mut self) -> Result<()> {
        if self.identity.state != State::Ready {
            self.identity.state = State::Ready;
            dirs::write(&self.dir.join("cluster.json"), KIND, &self.identity)?;
        }
        Ok(())
    }

    /// Directory of a brick.
    pub fn brick(&self, number: u32) -> PathBuf {
        self.dir.join("bricks").join(number.to_string())
    }

    /// A file or directory in it.
    pub fn join(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Reserves space for a later start on a full disk. Returns `false` if too little is free.
    ///
    /// # Errors
    /// The reservation fails for another reason.
    pub fn reserve_space(&self) -> Result<bool> {
        reserve::fill(&self.dir)
    }

    /// Publishes the addresses of the running cluster.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn publish_endpoints(&self, endpoints: &[String]) -> Result<()> {
        let mut text = endpoints.join("\n");
        text.push('\n');
        dirs::publish(&self.dir.join("run/endpoints"), text.as_bytes())
    }
}

impl Drop for UpDir {
    fn drop(&mut self) {
        // Leftover files are harmless, because their readers also test the lock.
        let _ = fs::remove_file(self.dir.join("run/endpoints"));
        let _ = fs::remove_file(self.dir.join("run/up.pid"));
    }
}

/// The addresses of the cluster that runs in this data directory.
///
/// # Errors
/// The directory holds no cluster, or the cluster is not running.
pub fn running_endpoints(dir: &Path) -> Result<Vec<String>> {
    dirs::ensure_usable(dir).context("--data")?;
    if read_identity(&dir.join("cluster.json"))?.is_none() {
        bail!(
            "{} holds no cluster (no cluster.json, no member.json): give --data the directory of `brickyard up \
             --data` or `brickyard namespace --dir`, or give --cred",
            dir.display()
        );
    }
    let not_running = || {
        format!("no cluster runs on {0}: start it with `brickyard up --data {0} --mount MNT`", dir.display())
    };
    let running = |error: std::io::Error| match error.kind() {
        std::io::ErrorKind::NotFound => anyhow!(not_running()),
        _ => anyhow!(error).context(not_running()),
    };
    let text = fs::read_to_string(dir.join("run/endpoints")).map_err(running)?;
    let file = File::open(dir.join("lock")).map_err(running)?;
    if flock(&file, FlockOperation::NonBlockingLockShared).is_ok() {
        bail!(not_running());
    }
    Ok(text.lines().map(str::to_owned).collect())
}

/// The number of bricks, if the directory holds a cluster.
///
/// # Errors
/// The identity cannot be read.
pub fn bricks_of(dir: &Path) -> Result<Option<u32>> {
    dirs::ensure_usable(dir).context("--data")?;
    Ok(read_identity(&dir.join("cluster.json"))?.map(|identity| identity.bricks))
}

/// The cluster's id, if the directory holds a cluster.
///
/// # Errors
/// The identity cannot be read.
pub fn cluster_of(dir: &Path) -> Result<Option<String>> {
    Ok(read_identity(&dir.join("cluster.json"))?.map(|identity| identity.cluster))
}

/// Rejects a directory that another process has locked. It changes nothing.
///
/// # Errors
/// The lock is held. The message has the holder's PID.
pub fn ensure_unlocked(dir: &Path) -> Result<()> {
    dirs::ensure_unlocked(&dir.join("lock"))
}

fn read_identity(path: &Path) -> Result<Option<Identity>> {
    dirs::read(path, KIND)
}

fn compare(identity: &Identity, size: ClusterSize, dir: &Path) -> Result<()> {
    if let Some(bricks) = size.bricks.filter(|b| *b != identity.bricks) {
        bail!(
            "{} has {}, not {bricks}: omit --bricks to use it",
            dir.display(),
            counted(identity.bricks, "brick", "bricks")
        );
    }
    if let Some(replicas) = size.replicas.filter(|r| *r != identity.replicas) {
        bail!(
            "{} was created with {}, not {replicas}: omit --replicas to use it; `brickyard pool set default --copies \
             N` changes the number",
            dir.display(),
            counted(identity.replicas, "replica", "replicas")
        );
    }
    Ok(())
}

fn random_id() -> Result<String> {
    let mut id = [0u8; 16];
    File::open("/dev/urandom").and_then(|mut f| f.read_exact(&mut id)).context("cannot read /dev/urandom")?;
    Ok(id.iter().map(|b| format!("{b:02x}")).collect())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const ANY: ClusterSize = ClusterSize { bricks: None, replicas: None };

    #[test]
    fn foreign_directory_is_rejected_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("thesis.tex"), "x").unwrap();
        let error = UpDir::take(dir.path(), ANY).unwrap_err().to_string();
        assert!(error.contains("not empty"), "{error}");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn invalid_size_leaves_no_directory() {
        let dir = tempfile::tempdir().unwrap();
        let new = dir.path().join("new");
        let error =
            UpDir::take(&new, ClusterSize { bricks: Some(1), replicas: None }).unwrap_err().to_string();
        assert!(error.contains("1 brick cannot hold 2 replicas: give --bricks 2 or more"), "{error}");
        assert!(!new.exists(), "a directory is left");
    }

    #[test]
    fn second_lock_names_the_holder() {
        let dir = tempfile::tempdir().unwrap();
        let first = UpDir::take(dir.path(), ANY).unwrap();
        let error = UpDir::take(dir.path(), ANY).unwrap_err().to_string();
        assert!(error.contains(&format!("process {}", std::process::id())), "{error}");
        drop(first);
        assert!(UpDir::take(dir.path(), ANY).is_ok());
    }

    /// The cluster is the same after a restart. A newer format or another size is rejected.
    #[test]
    fn identity_survives_and_newer_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let mut first = UpDir::take(dir.path(), ClusterSize { bricks: Some(4), replicas: Some(2) }).unwrap();
        assert_eq!(first.identity.state, State::Creating);
        first.set_ready().unwrap();
        let identity = first.identity.clone();
        drop(first);
        let again = UpDir::take(dir.path(), ANY).unwrap();
        assert_eq!(again.identity, identity);
        drop(again);
        let error =
            UpDir::take(dir.path(), ClusterSize { bricks: Some(6), replicas: None }).unwrap_err().to_string();
        assert!(error.contains("has 4 bricks, not 6"), "{error}");
        let file = dir.path().join("cluster.json");
        let newer = fs::read_to_string(&file).unwrap().replace("\"format\": 1", "\"format\": 2");
        fs::write(&file, &newer).unwrap();
        let error = UpDir::take(dir.path(), ANY).unwrap_err().to_string();
        assert!(error.contains("format 2"), "{error}");
        assert_eq!(fs::read_to_string(&file).unwrap(), newer);
    }
}
