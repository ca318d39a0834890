//! What this crate asks of the filesystem's servers.

use std::net::SocketAddr;

use anyhow::Result;
use files::names::same_host;

use crate::inventory::Node;

/// What a join token admits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenRole {
    /// A mount.
    Client,
    /// A brick server.
    Brick,
}

/// A brick of the cluster.
#[derive(Debug, Clone)]
pub struct Brick {
    /// Where its server listens.
    pub address: SocketAddr,
    /// Its failure domain. No chain has two replicas in one domain.
    pub domain: String,
}

/// The servers of the filesystem.
#[derive(Debug, Clone, Default)]
pub struct Servers {
    /// The namespace servers.
    pub namespaces: Vec<SocketAddr>,
    /// The bricks.
    pub bricks: Vec<Brick>,
}

impl Servers {
    /// The bricks on a node. A brick on a separate storage network is known by the node's name.
    pub(crate) fn bricks_on<'a>(&'a self, node: &'a Node) -> impl Iterator<Item = &'a Brick> {
        self.bricks
            .iter()
            .filter(move |brick| brick.address.ip() == node.address || same_host(&brick.domain, &node.name))
    }

    pub(crate) fn has_namespace_on(&self, node: &Node) -> bool {
        self.namespaces.iter().any(|server| server.ip() == node.address)
    }
}

/// A connection to the filesystem with an administrator's rights.
pub trait Storage: Send + Sync {
    /// A new join token for one use.
    ///
    /// # Errors
    /// The namespace does not answer.
    fn token(&self, role: TokenRole) -> Result<String>;

    /// The servers now.
    ///
    /// # Errors
    /// The namespace does not answer.
    fn servers(&self) -> Result<Servers>;

    /// Succeeds if the cluster is `healthy` and each of its servers answers now.
    ///
    /// # Errors
    /// What is wrong.
    fn check_health(&self) -> Result<()>;
}
