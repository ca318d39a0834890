//! What the boot server remembers of a node's disks. An installer sees only the disks of one moment.
//!
//! 1. A node counts as installed from its first boot until it is removed (`a_node_that_has_booted_counts_as_installed`).
//! 2. A wipe without a stable name ends when a message describes a further disk
//!    (`a_wipe_does_not_pass_to_a_disk_that_is_described_later`).

use std::collections::BTreeSet;

use anyhow::Result;
use serde::{Deserialize, Serialize};

use super::protocol::DESCRIBED_MAX;
use crate::Site;
use crate::inventory::{Change, Node};
use crate::presence::{Boot, Stage};
use crate::records::{self, Version};
use crate::values::DiskName;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Known {
    version: Version,
    pub was_installed: bool,
    /// The disks that the installer's messages have described since the node last booted.
    pub described: BTreeSet<DiskName>,
}

pub fn known(site: &Site, node: &Node) -> Result<Known> {
    let mut known: Known = records::load(&site.disks(&node.name))?.unwrap_or_default();
    // A stored inventory can lack that file for an installed node.
    known.was_installed |=
        records::load::<Boot>(&site.boot(&node.name))?.is_some_and(|boot| boot.image.is_some());
    Ok(known)
}

/// Takes note of an installer's report.
pub fn note(site: &Site, node: &Node, stage: Stage, described: &[DiskName]) -> Result<()> {
    let before = known(site, node)?;
    let (mut after, has_booted) = (before.clone(), stage == Stage::Booting);
    if has_booted {
        after = Known { was_installed: true, ..Known::default() };
    } else {
        for name in described {
            if after.described.len() < DESCRIBED_MAX {
                after.described.insert(name.clone());
            }
        }
    }
    let ends_wipe = |node: &Node| {
        node.wipe && (has_booted || (after != before && !node.disk.as_ref().is_some_and(DiskName::is_stable)))
    };
    // The wipe ends first, so that no plan has both the wipe and the new disk.
    if ends_wipe(node) {
        let mut change = Change::begin(site)?;
        let current = change.inventory().get(&node.name)?.clone();
        change.put(Node { wipe: current.wipe && !ends_wipe(&current), ..current })?;
        change.commit()?;
    }
    if after == before { Ok(()) } else { records::store(&site.disks(&node.name), &after) }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::inventory::tests::{add, node};
    use crate::site::tests::site;

    #[test]
    fn a_node_that_has_booted_counts_as_installed() {
        let (_dir, site) = site();
        add(&site, [node(1), node(2)]);
        let installed = || [1, 2].map(|number| known(&site, &node(number)).unwrap().was_installed);
        note(&site, &node(1), Stage::Installing, &[]).unwrap();
        assert_eq!(installed(), [false, false]);
        for stage in [Stage::Booting, Stage::Stopped] {
            note(&site, &node(1), stage, &[]).unwrap();
        }
        records::store(&site.boot("n2"), &Boot { image: Some("system-1".into()), ..Boot::default() })
            .unwrap();
        assert_eq!(installed(), [true, true]);
        let mut change = Change::begin(&site).unwrap();
        change.remove(&node(1).name);
        change.commit().unwrap();
        assert_eq!(installed(), [false, true]);
    }

    #[test]
    fn a_wipe_does_not_pass_to_a_disk_that_is_described_later() {
        let (_dir, site) = site();
        let keeps_wipe = |disk: &str, stage, described: &str| {
            let node = Node { wipe: true, disk: disk.parse().ok(), ..node(1) };
            add(&site, [node.clone()]);
            note(&site, &node, stage, &[described.parse().unwrap()]).unwrap();
            Node::load(&site, "n1").unwrap().unwrap().wipe
        };
        assert!(!keeps_wipe("", Stage::Stopped, "A"));
        assert!(keeps_wipe("", Stage::Stopped, "A"));
        assert!(!keeps_wipe("sda", Stage::Stopped, "B"));
        assert!(keeps_wipe("A", Stage::Stopped, "C"));
        assert_eq!(known(&site, &node(1)).unwrap().described.len(), 3);
        assert!(!keeps_wipe("A", Stage::Booting, "A"));
        assert!(known(&site, &node(1)).unwrap().described.is_empty());
    }
}
