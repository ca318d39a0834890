//! The agents of nodes. A node's name has no domain, and its agent's may have one.
//!
//! 1. A node is not rebooted or switched off while two agents that are up can be its own.
//!    `a_node_with_two_agents_is_ambiguous`
//! 2. A name with a domain does not mean a node whose agent has another domain. `another_domain_means_another_host`

use anyhow::{Context, Result, bail};
use files::Error;
use files::layout::Layout;
use files::names::{HostNames, find_host, same_host, short_name};
use queue::recover;
use queue::view::HostState;

use crate::Site;
use crate::inventory::{self, Inventory, Node};

/// The hosts that have had an agent.
pub(crate) fn all(site: &Site) -> Result<HostNames> {
    Ok(HostNames::of_agents(&Layout::new(site.root()))?)
}

/// Those of some agents that send heartbeats. It reads no file that a user can write.
pub(crate) fn up<'a>(site: &Site, agents: impl IntoIterator<Item = &'a String>) -> Result<HostNames> {
    let layout = Layout::new(site.root());
    let (queue, mut up) = (recover::view(&layout)?.queue, HostNames::default());
    for agent in agents {
        let status = match queue::heartbeat::read(&layout, agent) {
            // A status is not synced, so a crash of its host can damage it.
            Err(Error::Format { .. }) => None,
            other => other?,
        };
        if status.is_some_and(|status| HostState::of(agent, &status, &queue) == HostState::Up) {
            up.insert(agent.clone());
        }
    }
    Ok(up)
}

/// Refuses a node whose name means several agents that are up. The daemons of their machines have one name, so a
/// request could reach either.
pub(crate) fn check_unambiguous(site: &Site, nodes: &[&str]) -> Result<()> {
    let agents = all(site)?;
    for node in nodes.iter().filter(|node| agents.matching(node).count() > 1) {
        find_host(node, &up(site, agents.matching(node))?).context("give one of the hosts another name")?;
    }
    Ok(())
}

/// The nodes that a list means, as for [`Inventory::select`]. A node may be given with its domain.
///
/// # Errors
/// An entry means no node, or the node's agent has another domain.
pub fn select(site: &Site, inventory: &Inventory, list: &str) -> Result<Vec<Node>> {
    let (agents, mut entries) = (all(site)?, inventory::entries(list)?);
    for entry in &mut entries {
        let Some(node) = inventory.find(&short_name(entry)) else { continue };
        if let Some(other) = agents.matching(&node.name).find(|agent| !same_host(agent, entry)) {
            bail!("{entry} may not be the node {}, because there is the host {other}", node.name);
        }
        *entry = node.name.to_string();
    }
    inventory.select_entries(&entries)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(crate) mod tests {
    use super::*;
    use crate::inventory::tests::node;
    use crate::site::tests::site;
    use files::sealed;
    use queue::message::{HOST, HostStatus};

    /// Writes the heartbeat of an agent that runs, or that has stopped.
    pub(crate) fn beat(site: &Site, host: &str, accepting: bool) {
        let status =
            HostStatus { host: host.into(), arch: "lx-amd64".into(), accepting, ..HostStatus::default() };
        let dir = Layout::new(site.root()).status();
        std::fs::create_dir_all(&dir).unwrap();
        std::fs::write(dir.join(host), sealed::seal_json(HOST, &status).unwrap()).unwrap();
    }

    #[test]
    fn a_node_with_two_agents_is_ambiguous() {
        let (_dir, site) = site();
        beat(&site, "n1.a.org", true);
        beat(&site, "n1.b.org", false);
        check_unambiguous(&site, &["n1"]).unwrap();
        beat(&site, "n1.b.org", true);
        let error = format!("{:#}", check_unambiguous(&site, &["n2", "n1"]).unwrap_err());
        assert!(error.ends_with("n1.a.org or n1.b.org"), "{error}");
    }

    #[test]
    fn another_domain_means_another_host() {
        let (_dir, site) = site();
        beat(&site, "n1.a.org", true);
        let inventory = Inventory { nodes: vec![node(1), node(2)], mistakes: Vec::new() };
        let count = |list| select(&site, &inventory, list).map(|nodes| nodes.len()).ok();
        assert_eq!(
            ["N1.a.org,n2.a.org", "n1", "batch", "n1.b.org", "batch.a.org", "all.q", "n[1-2].a.org"]
                .map(count),
            [Some(2), Some(1), Some(2), None, None, None, Some(2)]
        );
    }
}
