//! What an earlier `setup` or `join` has left on this host, and where it is.

use std::fs::File;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use rustix::io::Errno;
use wire::id::ClusterId;
use wire::net::{Credential, Endpoint};

use super::disk::ROOT;
use super::fstab::{self, Line};
use super::identity::Identity;
use crate::dirs::brick_dir::{BrickDir, Server};
use crate::dirs::{self, namespace_dir};

pub const NAMESPACE_DIR: &str = "/srv/brickyard/namespace";
pub const SERVER_CREDENTIAL: &str = "/srv/brickyard/namespace/server.cred";
pub const ADMIN_CREDENTIAL: &str = "/srv/brickyard/namespace/admin.cred";
/// The credential of the mount and of the dashboard.
pub const CLIENT_CREDENTIAL: &str = "/etc/brickyard/client.cred";
/// The token of a run that has not ended.
pub const TOKEN_FILE: &str = "/etc/brickyard/host.token";

/// A brick server below [`ROOT`].
pub struct Brick {
    /// The name of its directory and of its unit's instance.
    pub name: String,
    pub dir: BrickDir,
    pub server: Server,
}

/// The parts of a cluster that this host has.
pub struct Present {
    pub host: Option<Identity>,
    /// The cluster of its credentials.
    pub cluster: Option<ClusterId>,
    /// Those of the namespace server, the mount and the bricks, in that order.
    pub credentials: Vec<Credential>,
    pub namespace: Option<namespace_dir::Identity>,
    /// Whether `namespace add` has got its credential, though it may not have ended.
    pub has_namespace_credential: bool,
    pub bricks: Vec<Brick>,
    /// The lines of fstab for data disks that are not mounted, or have failed.
    pub missing_disks: Vec<Line>,
    /// The line of fstab that mounts the cluster.
    pub mount: Option<Line>,
}

/// Whether the disk of a directory answers. The kernel may still have a dead disk's files in its cache.
fn is_working(dir: &Path) -> bool {
    // A filesystem that has become read-only after an error flushes nothing, so a file is read too.
    let read = File::open(BrickDir { dir: dir.to_owned(), brick: None }.credential_file()).and_then(|file| {
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
        std::io::read_to_string(file)
    });
    let has_failed = read.is_err_and(|error| Errno::from_io_error(&error) == Some(Errno::IO));
    !has_failed && File::open(dir).and_then(|dir| dir.sync_all()).is_ok()
}

impl Present {
    pub fn read() -> Result<Present> {
        let dir = Path::new(NAMESPACE_DIR);
        let namespace = dirs::read(&dir.join(namespace_dir::IDENTITY), namespace_dir::KIND)?;
        // An interrupted `init` starts again with another cluster.
        let has_namespace_credential =
            Path::new(SERVER_CREDENTIAL).exists() && !dir.join(namespace_dir::UNFINISHED).exists();
        let mut files = Vec::from_iter(has_namespace_credential.then_some(PathBuf::from(SERVER_CREDENTIAL)));
        files.push(CLIENT_CREDENTIAL.into());
        let mut bricks = Vec::new();
        for dir in data_dirs()?.into_iter().filter(|dir| is_working(dir)) {
            let name = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
            let dir = BrickDir { brick: brick_server::identify(&dir).ok(), dir };
            files.push(dir.credential_file());
            if let Some(server) = dir.server()? {
                bricks.push(Brick { name, dir, server });
            }
        }
        let credentials = files.iter().filter(|file| file.exists()).map(|file| Credential::load(file));
        let credentials = credentials.collect::<Result<Vec<_>, _>>()?;
        let (mounts, mut missing_disks): (Vec<_>, Vec<_>) =
            fstab::ours()?.into_iter().partition(|line| line.kind == "brickyard");
        let mounted = files::mounts::read()?;
        missing_disks.retain(|line| {
            let is_mounted = mounted.iter().any(|mount| mount.path == line.target);
            !(line.target.ends_with("namespace") || is_mounted && is_working(&line.target))
        });
        Ok(Present {
            host: Identity::read()?,
            cluster: credentials.first().map(|credential| credential.identity().cluster),
            credentials,
            namespace,
            has_namespace_credential,
            bricks,
            missing_disks,
            mount: mounts.into_iter().next(),
        })
    }

    /// The namespace servers that its first credential names.
    pub fn servers(&self) -> Vec<SocketAddr> {
        self.credentials
            .iter()
            .take(1)
            .flat_map(Credential::namespaces)
            .filter_map(Endpoint::address)
            .collect()
    }

    /// The address that it had at the last run.
    pub fn address(&self) -> Option<IpAddr> {
        let of_server = self.namespace.as_ref().map(|identity| identity.listen.ip());
        let of_brick = self.bricks.first().map(|brick| brick.server.listen.ip());
        self.host.as_ref().map(|host| host.address).or(of_server).or(of_brick)
    }

    /// The name of the host whose system disk was copied to this one.
    pub fn original(&self) -> Result<Option<String>> {
        let Some(host) = &self.host else { return Ok(None) };
        Ok(host.is_of_another_host()?.then(|| host.name.clone()))
    }

    /// The name that it had at the last run, if that differs from its name now.
    pub fn former_name(&self) -> Option<&str> {
        self.host.as_ref().map(|host| &*host.name).filter(|name| *name != files::names::hostname())
    }
}

/// The directories in [`ROOT`], in the order of their names.
pub fn data_dirs() -> Result<Vec<PathBuf>> {
    if !Path::new(ROOT).exists() {
        return Ok(Vec::new());
    }
    let list =
        || std::fs::read_dir(ROOT)?.map(|entry| Ok(entry?.path())).collect::<std::io::Result<Vec<_>>>();
    let mut dirs = list().with_context(|| format!("cannot read {ROOT}"))?;
    dirs.retain(|dir| dir.is_dir());
    dirs.sort();
    Ok(dirs)
}

pub fn is_mounted(dir: &Path) -> Result<bool> {
    Ok(files::mounts::read()?.iter().any(|found| found.is_brickyard() && found.path == dir))
}
