//! Finds the parts of a cluster that are on one host.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use files::layout::Layout;
use files::names::{HostNames, same_host, short_name};
use nodes::Site;
use nodes::inventory::Inventory;
use wire::map::BrickInfo;
use wire::meta::{ClusterStatus, CredentialInfo, ServerInfo};

use crate::admin::credentials;
use crate::connect::connection::{self, Admin};
use crate::setup::address_of;
use crate::setup::step::Step;

/// A host, as the cluster knows it.
pub struct Parts {
    pub name: String,
    /// The file of the administrator's credential.
    pub cred: String,
    pub site: Site,
    pub status: ClusterStatus,
    pub is_node: bool,
    /// The name under which the scheduler knows it.
    pub agent: Option<String>,
    pub bricks: Vec<BrickInfo>,
    pub server: Option<ServerInfo>,
    pub credentials: Vec<CredentialInfo>,
}

impl Parts {
    pub fn find(name: &str, cred: Option<PathBuf>, root: &Path) -> Result<Parts> {
        let cred = cred.or_else(connection::default_credential);
        let cred = cred.context("run this on a host with a namespace server, or give --cred FILE")?;
        let credential = connection::credential(&cred)?;
        let (status, mut credentials) = connection::runtime()?.block_on(async {
            let admin = Admin::new(&credential, None)?;
            anyhow::Ok((admin.status().await?, credentials::registered(&admin).await?))
        })?;
        credentials.retain(|known| same_host(&known.host, name) && !status.map.revoked.contains(&known.node));
        let site = Site::open(root)?;
        let inventory = Inventory::load(&site)?;
        let node = inventory.find(&short_name(name));
        // A brick names its failure domain, which may be a rack, and a namespace server has only an address.
        let named = status.map.bricks.values().filter(|brick| same_host(&brick.host, name));
        let addresses = Vec::from_iter(named.filter_map(address_of).chain(node.map(|node| node.address)));
        let is_here = |brick: &&BrickInfo| {
            same_host(&brick.host, name) || node.is_some_and(|node| Some(node.address) == address_of(brick))
        };
        let is_own =
            |server: &&ServerInfo| server.endpoint.address().is_some_and(|at| addresses.contains(&at.ip()));
        let parts = Parts {
            name: name.to_owned(),
            cred: cred.to_str().context("give --cred a path in UTF-8")?.to_owned(),
            is_node: node.is_some(),
            agent: HostNames::of_agents(&Layout::new(root))?.find(name)?.map(str::to_owned),
            bricks: status.map.bricks.values().filter(is_here).cloned().collect(),
            server: status.servers.iter().find(is_own).copied(),
            credentials,
            site,
            status,
        };
        ensure!(
            parts.is_node
                || parts.agent.is_some()
                || !parts.bricks.is_empty()
                || !parts.credentials.is_empty(),
            "the cluster has no host {name}: see `brickyard node list` and `brickyard brick list`"
        );
        Ok(parts)
    }

    /// A subcommand of `brickyard`, with the administrator's credential.
    pub fn command(&self, words: &[&str]) -> Step {
        Step::command([&["brickyard"], words, &["--cred", &self.cred]].concat())
    }
}
