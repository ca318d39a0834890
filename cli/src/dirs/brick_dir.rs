//! The directories of a brick server: their classification, their cluster, and the server's own files in them.
//!
//! ```text
//! DIR/brick.json, ...    the brick itself (`store::dir`)
//! DIR/node/server.cred   the credential of the server that serves it
//! DIR/node/server.json   the server's address and host name
//! DIR/node/machine-id    that of the machine on which those were saved
//! DIR/node/store         the store ID of a brick that is being created, which makes a retry idempotent
//! ```
//!
//! 1. A directory with foreign content is never formatted, and all directories are checked before a token is used
//!    (`tests`: `slow::setup::misuse`).
//! 2. An unusable directory does not keep the others from being served (`tests`:
//!    `a_directory_that_cannot_be_served_keeps_no_other_from_it`).
//! 3. An empty directory is formatted only with `--join`, because it may be the mount point of a missing disk (`tests`:
//!    `a_replaced_empty_disk_is_not_taken_for_the_old_one`).

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail, ensure};
use serde::{Deserialize, Serialize};
use store::dir::{DirError, Identity};
use wire::id::{ClusterId, StoreId};
use wire::net::pki::random_id;
use wire::net::{Credential, Endpoint};

use crate::dirs::{self, Kind};

const KIND: Kind = Kind {
    magic: "brickyard brick server",
    format: 1,
    advice: "remove it, and give --listen ADDR:PORT (and --host, if it was used) again",
};

const MACHINE_ID: &str = "machine-id";

/// The content of `server.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Server {
    /// The address that the server listens on.
    pub listen: SocketAddr,
    /// The machine's name.
    pub host: String,
}

/// A directory that holds a brick or is empty.
#[derive(Debug)]
pub struct BrickDir {
    /// Its path.
    pub dir: PathBuf,
    /// The brick in it, if there is one.
    pub brick: Option<Identity>,
}

fn node(dir: &Path) -> PathBuf {
    dir.join(store::dir::NODE_DIR)
}

impl BrickDir {
    /// Inspects a directory without changing it.
    ///
    /// # Errors
    /// It is neither a brick nor empty, or cannot be read.
    pub fn inspect(dir: &Path) -> Result<BrickDir> {
        dirs::ensure_usable(dir).context("--dir")?;
        let brick = match brick_server::identify(dir) {
            Ok(identity) => Some(identity),
            Err(brick_server::Error::Dir(DirError::NoBrick { .. })) => {
                let stranger = if dir.exists() { store::dir::foreign_entry(dir)? } else { None };
                if let Some(what) = stranger {
                    bail!(
                        "{} holds no brick, and {what} is in it: give an empty or new directory",
                        dir.display()
                    );
                }
                None
            }
            Err(error) => return Err(error.into()),
        };
        Ok(BrickDir { dir: dir.to_owned(), brick })
    }

    /// The error for a directory that should hold a brick and is empty.
    pub fn missing(&self) -> Unusable {
        let why = anyhow!(
            "{} holds no brick: its disk may not be mounted, so check that first; if the disk was replaced, join \
             again with --join, --token and --replace BRICK; to create a new brick, join with --join and --token",
            self.dir.display()
        );
        Unusable::new(&self.dir, why)
    }

    /// The path of the server's credential.
    pub fn credential_file(&self) -> PathBuf {
        node(&self.dir).join("server.cred")
    }

    /// The server's credential, if there is one.
    ///
    /// # Errors
    /// It cannot be read, or belongs to another cluster than the brick.
    pub fn credential(&self) -> Result<Option<Credential>> {
        let file = self.credential_file();
        if !file.exists() {
            return Ok(None);
        }
        let advice = "restore it from a backup, or remove it and join again with --join and --token";
        let credential = dirs::with_advice(Credential::load(&file), advice)?;
        self.check_cluster(credential.identity().cluster, &file.display().to_string())?;
        Ok(Some(credential))
    }

    /// Checks that the brick belongs to the cluster `theirs`. `what` names the source of that ID.
    ///
    /// # Errors
    /// The brick belongs to another cluster.
    pub fn check_cluster(&self, theirs: ClusterId, what: &str) -> Result<()> {
        if let Some(brick) = self.brick.filter(|brick| brick.cluster != theirs) {
            bail!(
                "{} belongs to cluster {}, and {what} to cluster {theirs}: give a brick of this cluster, or an empty \
                 directory",
                self.dir.display(),
                brick.cluster
            );
        }
        Ok(())
    }

    /// The saved address and host name of the server.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn server(&self) -> Result<Option<Server>> {
        dirs::read(&node(&self.dir).join("server.json"), KIND)
    }

    /// Checks that the parent directory exists. A missing parent may mean that a disk is not mounted yet.
    ///
    /// # Errors
    /// The parent is missing.
    pub fn ensure_parent(&self) -> Result<()> {
        let parent = self.dir.parent().filter(|parent| !parent.as_os_str().is_empty());
        if let Some(parent) = parent.filter(|parent| !parent.exists()) {
            bail!(
                "{} does not exist, so {} cannot be created: mount the disk that belongs there, or create the \
                 directory yourself",
                parent.display(),
                self.dir.display()
            );
        }
        Ok(())
    }

    /// The paths that [`Self::save_credential`], [`Self::save_server`] and [`Self::pending_store_id`] will create, for
    /// [`dirs::remove_created`].
    pub fn missing_paths(&self) -> Vec<PathBuf> {
        let files =
            ["server.cred", "server.json", MACHINE_ID, "store"].map(|name| node(&self.dir).join(name));
        let above = dirs::missing_ancestors(&self.credential_file());
        files.into_iter().filter(|file| !file.exists()).chain(above).collect()
    }

    /// Creates the directory, and the subdirectory for the server's files.
    ///
    /// # Errors
    /// A directory cannot be created.
    pub fn prepare(&self) -> Result<()> {
        dirs::create(&self.dir)?;
        dirs::create(&node(&self.dir))
    }

    /// Saves the credential, unless the directory has one.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn save_credential(&self, credential: &Credential) -> Result<()> {
        self.prepare()?;
        if !self.credential_file().exists() {
            credential.save(&self.credential_file())?;
        }
        Ok(())
    }

    /// Adds these addresses of the namespace to the credential, in front of those that it has.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn save_namespaces(&self, namespaces: &[Endpoint]) -> Result<()> {
        // If this credential is damaged, the start has logged that and used another directory's.
        let Ok(Some(credential)) = self.credential() else { return Ok(()) };
        if namespaces.iter().all(|namespace| credential.namespaces().contains(namespace)) {
            return Ok(());
        }
        let others = credential.namespaces().iter().filter(|known| !namespaces.contains(known));
        let all = namespaces.iter().chain(others).copied().collect();
        Ok(credential.with_namespaces(all).save(&self.credential_file())?)
    }

    /// Saves the server's address and host name. If the brick is running, only the holder of its lock may call this.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn save_server(&self, server: &Server) -> Result<()> {
        if self.server()?.as_ref() != Some(server) {
            dirs::write(&node(&self.dir).join("server.json"), KIND, server)?;
        }
        match dirs::machine_id().filter(|own| Some(own) != self.machine_id().as_ref()) {
            Some(own) => dirs::publish(&node(&self.dir).join(MACHINE_ID), own.as_bytes()),
            None => Ok(()),
        }
    }

    fn machine_id(&self) -> Option<String> {
        std::fs::read_to_string(node(&self.dir).join(MACHINE_ID)).ok()
    }

    /// Whether the server's files were saved on a machine with another ID.
    pub fn was_in_another_machine(&self) -> bool {
        self.machine_id().zip(dirs::machine_id()).is_some_and(|(saved, own)| saved != own)
    }

    /// The store ID for a new brick in this directory. It stays the same until the brick is formatted.
    ///
    /// # Errors
    /// Its file cannot be read or written.
    pub fn pending_store_id(&self) -> Result<StoreId> {
        let file = node(&self.dir).join("store");
        match std::fs::read_to_string(&file) {
            Ok(text) => text.trim().parse().with_context(|| format!("{} is damaged", file.display())),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                let store = StoreId(random_id()?);
                dirs::publish(&file, format!("{store}\n").as_bytes())?;
                Ok(store)
            }
            Err(error) => Err(error).with_context(|| format!("cannot read {}", file.display())),
        }
    }
}

/// A directory that cannot be served.
#[derive(Debug)]
pub struct Unusable {
    /// Its path.
    pub dir: PathBuf,
    /// The reason, with advice.
    pub why: anyhow::Error,
    /// Whether a retry is pointless until the server restarts.
    pub is_permanent: bool,
}

impl Unusable {
    /// The error's type decides whether the failure is permanent.
    pub fn new(dir: &Path, why: anyhow::Error) -> Unusable {
        let is_permanent = why.downcast_ref::<brick_server::Error>().is_some_and(brick_server::Error::lasts);
        Unusable { dir: dir.to_owned(), why, is_permanent }
    }

    /// A directory of another cluster.
    fn foreign(dir: &Path, why: anyhow::Error) -> Unusable {
        Unusable { dir: dir.to_owned(), why, is_permanent: true }
    }
}

/// Combines the errors of several unusable directories.
pub fn combined_error(unusable: Vec<Unusable>) -> anyhow::Error {
    let mut reasons: Vec<anyhow::Error> = unusable.into_iter().map(|unusable| unusable.why).collect();
    if reasons.len() > 1 {
        let texts: Vec<String> = reasons.iter().map(crate::term::errors::one_line).collect();
        return anyhow!("{}", texts.join("; and "));
    }
    reasons.pop().unwrap_or_else(|| anyhow!("give at least one --dir"))
}

/// The directories of a server.
#[derive(Debug)]
pub struct Scan {
    /// The bricks of one cluster, and the empty directories.
    pub brick_dirs: Vec<BrickDir>,
    /// The other directories.
    pub unusable: Vec<Unusable>,
}

/// Inspects all directories of a server. The server's cluster is that of most bricks; in a tie, that of the first.
///
/// # Errors
/// A directory is given twice, or lies inside another.
pub fn scan(dirs: &[PathBuf]) -> Result<Scan> {
    let mut seen = BTreeSet::new();
    for dir in dirs {
        ensure!(
            seen.insert(dir.canonicalize().unwrap_or_else(|_| dir.clone())),
            "--dir {} is given twice",
            dir.display()
        );
    }
    for dir in &seen {
        let inside = seen.iter().find(|other| *other != dir && other.starts_with(dir));
        if let Some(inside) = inside {
            bail!(
                "{} is inside of {}: give each brick a directory of its own",
                inside.display(),
                dir.display()
            );
        }
    }
    let mut scanned = Scan { brick_dirs: Vec::new(), unusable: Vec::new() };
    for dir in dirs {
        match BrickDir::inspect(dir) {
            Ok(brick_dir) => scanned.brick_dirs.push(brick_dir),
            Err(why) => scanned.unusable.push(Unusable::new(dir, why)),
        }
    }
    let Some(majority_brick) =
        majority_brick(&scanned.brick_dirs).map(|brick_dir| (brick_dir.dir.clone(), brick_dir.brick))
    else {
        return Ok(scanned);
    };
    if let (dir, Some(brick)) = majority_brick {
        for brick_dir in std::mem::take(&mut scanned.brick_dirs) {
            match brick_dir.check_cluster(brick.cluster, &dir.display().to_string()) {
                Ok(()) => scanned.brick_dirs.push(brick_dir),
                Err(why) => scanned.unusable.push(Unusable::foreign(&brick_dir.dir, why)),
            }
        }
    }
    Ok(scanned)
}

/// The first brick of the cluster to which most bricks belong.
fn majority_brick(brick_dirs: &[BrickDir]) -> Option<&BrickDir> {
    let cluster = |brick_dir: &BrickDir| brick_dir.brick.map(|brick| brick.cluster);
    let peers =
        |brick_dir: &BrickDir| brick_dirs.iter().filter(|other| cluster(other) == cluster(brick_dir)).count();
    // In a tie, `max_by_key` takes the last.
    brick_dirs
        .iter()
        .rev()
        .filter(|brick_dir| brick_dir.brick.is_some())
        .max_by_key(|brick_dir| peers(brick_dir))
}

/// Inspects a directory again before its brick is served, and saves the credential in it.
///
/// # Errors
/// The directory is unusable.
pub fn usable(dir: &Path, cluster: ClusterId, credential: &Credential) -> Result<BrickDir, Unusable> {
    let brick_dir = BrickDir::inspect(dir).map_err(|why| Unusable::new(dir, why))?;
    if brick_dir.brick.is_none() {
        return Err(brick_dir.missing());
    }
    brick_dir.check_cluster(cluster, "this server").map_err(|why| Unusable::foreign(dir, why))?;
    brick_dir.save_credential(credential).map_err(|why| Unusable::new(dir, why))?;
    Ok(brick_dir)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use wire::id::BrickId;

    /// One stray directory does not decide the server's cluster.
    #[test]
    fn most_bricks_decide_on_the_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let brick = |name: &str, cluster: u8, brick: u32| {
            let path = dir.path().join(name);
            brick_server::format(&path, ClusterId([cluster; 16]), BrickId(brick)).unwrap();
            path
        };
        let (a, b, c) = (brick("a", 7, 0), brick("b", 1, 0), brick("c", 1, 1));
        let names = |brick_dirs: &[BrickDir]| {
            brick_dirs.iter().map(|brick_dir| brick_dir.dir.clone()).collect::<Vec<_>>()
        };
        let scanned = scan(&[a.clone(), b.clone(), c.clone()]).unwrap();
        assert_eq!(names(&scanned.brick_dirs), [b.clone(), c.clone()]);
        assert!(scanned.unusable[0].is_permanent && scanned.unusable[0].dir == a);
        let scanned = scan(&[a.clone(), b.clone()]).unwrap();
        assert_eq!(names(&scanned.brick_dirs), std::slice::from_ref(&a));
        // An unreadable directory may hold a brick of any cluster.
        std::fs::write(c.join("brick.json"), "{").unwrap();
        std::fs::write(c.join("brick.json.copy"), "").unwrap();
        let scanned = scan(&[b.clone(), c.clone(), dir.path().join("none")]).unwrap();
        assert_eq!(names(&scanned.brick_dirs), [b, dir.path().join("none")]);
        assert!(!scanned.unusable[0].is_permanent && scanned.unusable[0].dir == c);
        let error = combined_error(scanned.unusable).to_string();
        assert!(error.contains("brick.json is damaged") && error.contains("salvage"), "{error}");
        let error = combined_error(scanned.brick_dirs.iter().map(BrickDir::missing).collect()).to_string();
        assert!(error.contains("; and ") && error.lines().count() == 1, "{error}");
    }
}
