//! What an earlier `setup` or `join` has left on this host, and where it is.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use wire::id::ClusterId;
use wire::net::{Credential, Endpoint};

use super::disk::ROOT;
use super::fstab::{self, Line};
use crate::dirs::brick_dir::BrickDir;
use crate::dirs::{self, namespace_dir};

pub const NAMESPACE_DIR: &str = "/srv/brickyard/namespace";
pub const ADMIN_CREDENTIAL: &str = "/srv/brickyard/namespace/admin.cred";
/// The credential of the mount and of the dashboard.
pub const CLIENT_CREDENTIAL: &str = "/etc/brickyard/client.cred";
/// The token of a run that has not ended.
pub const TOKEN_FILE: &str = "/etc/brickyard/host.token";

/// A brick server below [`ROOT`].
pub struct Brick {
    /// The name of its directory and of its unit's instance.
    pub name: String,
    pub listen: SocketAddr,
}

/// The parts of a cluster that this host has.
pub struct Present {
    /// The cluster of its credentials.
    pub cluster: Option<ClusterId>,
    /// The namespace servers that those name.
    pub servers: Vec<SocketAddr>,
    pub namespace: Option<namespace_dir::Identity>,
    /// Whether `namespace add` has got its credential, though it may not have ended.
    pub has_namespace_credential: bool,
    pub bricks: Vec<Brick>,
    /// The line of fstab that mounts the cluster.
    pub mount: Option<Line>,
}

impl Present {
    pub fn read() -> Result<Present> {
        let dir = Path::new(NAMESPACE_DIR);
        let namespace = dirs::read(&dir.join(namespace_dir::IDENTITY), namespace_dir::KIND)?;
        let server_file = dir.join("server.cred");
        // An interrupted `init` starts again with another cluster.
        let has_namespace_credential = server_file.exists() && !dir.join(namespace_dir::UNFINISHED).exists();
        let mut files = Vec::from_iter(has_namespace_credential.then_some(server_file));
        files.push(CLIENT_CREDENTIAL.into());
        let mut bricks = Vec::new();
        for dir in data_dirs()? {
            let name = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
            let brick = BrickDir { dir, brick: None };
            bricks.extend(brick.server()?.map(|server| Brick { name, listen: server.listen }));
            files.push(brick.credential_file());
        }
        let credential =
            files.iter().find(|file| file.exists()).map(|file| Credential::load(file)).transpose()?;
        let endpoints = credential.iter().flat_map(Credential::namespaces);
        Ok(Present {
            cluster: credential.as_ref().map(|credential| credential.identity().cluster),
            servers: endpoints.filter_map(Endpoint::address).collect(),
            namespace,
            has_namespace_credential,
            bricks,
            mount: fstab::ours()?.into_iter().find(|line| line.kind == "brickyard"),
        })
    }

    /// The address on which a server of this host listens.
    pub fn listen(&self) -> Option<SocketAddr> {
        let namespace = self.namespace.as_ref().map(|identity| identity.listen);
        namespace.or(self.bricks.first().map(|brick| brick.listen))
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
