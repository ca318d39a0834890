//! The nodes and their groups.
//!
//! 1. No two nodes have the same name, MAC address or address, and no group has a node's name.
//! 2. A change is checked as a whole before any file is written.
//! 3. The scheduler's files are changed first, so an interrupted change is completed by repeating it.

pub mod csv;
mod group;
mod node;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::net::IpAddr;

use anyhow::{Context, Result, bail, ensure};
use files::{host_list, pattern};
pub use group::Group;
pub use node::{Node, Role};
use queue::editor::membership::{self, HostMembership, Move};

use crate::values::{ImageName, Label, check_address};
use crate::{Site, image, records};

/// The most nodes of one cluster.
pub const NODES_MAX: usize = crate::values::LIST_MAX;

/// The nodes at one moment.
#[derive(Debug, Default)]
pub struct Inventory {
    /// In the order of their names.
    pub nodes: Vec<Node>,
    /// Why some files are left out. They were edited by hand.
    pub mistakes: Vec<String>,
}

impl Inventory {
    /// # Errors
    /// The directory cannot be read.
    pub fn load(site: &Site) -> Result<Inventory> {
        let mut inventory = Inventory::default();
        for name in records::toml_names(&site.nodes())? {
            let added =
                Node::load(site, &name).and_then(|node| node.map_or(Ok(()), |node| inventory.put(node)));
            match added {
                Ok(()) => {}
                // A failure of the mount must not look like a node that is gone.
                Err(error) if matches!(error.downcast_ref(), Some(files::Error::Io { .. })) => {
                    return Err(error);
                }
                Err(error) => inventory.mistakes.push(format!("the node {name} is ignored: {error:#}")),
            }
        }
        Ok(inventory)
    }

    /// Whether the file of a node could be added without a clash of names or addresses.
    #[must_use]
    pub fn has_room_for(&self, name: &str, file: &str) -> bool {
        let mut with_it = Inventory { nodes: self.nodes.clone(), mistakes: Vec::new() };
        self.find(name).is_none() && Node::parse(name, file).and_then(|node| with_it.put(node)).is_ok()
    }

    /// The node of a name.
    #[must_use]
    pub fn find(&self, name: &str) -> Option<&Node> {
        let name = name.to_ascii_lowercase();
        self.nodes.binary_search_by(|node| str::cmp(&node.name, &name)).ok().map(|place| &self.nodes[place])
    }

    /// # Errors
    /// There is no such node.
    pub fn get(&self, name: &str) -> Result<&Node> {
        self.find(name)
            .with_context(|| format!("there is no node {name:?}; `brickyard node list` shows the nodes"))
    }

    /// The nodes that a list means, in the order of their names. Its entries are `all`, groups, nodes, ranges such as
    /// `n[01-64]`, and patterns with `*` or `?`.
    ///
    /// # Errors
    /// An entry means no node, or a name of a range does not.
    pub fn select(&self, list: &str) -> Result<Vec<Node>> {
        self.select_entries(&entries(list)?)
    }

    /// The same for the result of [`entries`].
    pub(crate) fn select_entries(&self, entries: &[String]) -> Result<Vec<Node>> {
        ensure!(
            !self.nodes.is_empty(),
            "the list of nodes is empty: `brickyard node add` adds a host, which must run `brickyard node daemon`"
        );
        let mut meant = BTreeSet::new();
        for entry in entries {
            let wanted = entry.trim_start_matches('@').to_ascii_lowercase();
            let means = |node: &&Node| {
                wanted == "all" || *node.group == *wanted || pattern::matches(&wanted, &node.name)
            };
            let nodes: Vec<&Node> = self
                .find(&wanted)
                .map_or_else(|| self.nodes.iter().filter(means).collect(), |node| vec![node]);
            ensure!(
                !nodes.is_empty(),
                "there is no node or group {entry:?}; `brickyard node list` shows the nodes"
            );
            meant.extend(nodes.into_iter().map(|node| &node.name));
        }
        Ok(self.nodes.iter().filter(|node| meant.contains(&node.name)).cloned().collect())
    }

    /// Adds a node, or replaces the one of its name.
    fn put(&mut self, node: Node) -> Result<()> {
        check_address(node.address)?;
        ensure!(node.name != node.group, "{} cannot be the name of a node and of a group", node.name);
        for other in self.nodes.iter().filter(|other| other.name != node.name) {
            ensure!(other.mac != node.mac, "{} has the MAC address {} already", other.name, node.mac);
            ensure!(other.address != node.address, "{} has the address {} already", other.name, node.address);
            ensure!(other.name != node.group, "the group cannot be called {}, because a node is", node.group);
            ensure!(other.group != node.name, "the node cannot be called {}, because a group is", node.name);
        }
        match self.nodes.binary_search_by(|other| other.name.cmp(&node.name)) {
            Ok(place) => self.nodes[place] = node,
            Err(_) if self.nodes.len() >= NODES_MAX => bail!("a cluster has at most {NODES_MAX} nodes"),
            Err(place) => self.nodes.insert(place, node),
        }
        Ok(())
    }
}

/// The entries of a list of nodes, with its ranges expanded.
pub(crate) fn entries(list: &str) -> Result<Vec<String>> {
    let (ranges, others): (Vec<&str>, Vec<&str>) =
        host_list::entries(list).into_iter().partition(|entry| entry.contains('['));
    let mut entries = host_list::expand_all(ranges)?;
    entries.extend(others.into_iter().map(str::to_owned));
    ensure!(!entries.is_empty(), "no node is named; `brickyard node list` shows the nodes");
    Ok(entries)
}

/// A change of the inventory. Others wait until it is committed or dropped.
#[derive(Debug)]
pub struct Change<'a> {
    site: &'a Site,
    before: Inventory,
    after: Inventory,
    keeps_queues: bool,
    _lock: File,
}

impl<'a> Change<'a> {
    /// # Errors
    /// The inventory cannot be read.
    pub fn begin(site: &'a Site) -> Result<Change<'a>> {
        let lock = site.lock_for_change()?;
        let before = Inventory::load(site)?;
        let after = Inventory { nodes: before.nodes.clone(), mistakes: Vec::new() };
        Ok(Change { site, before, after, keeps_queues: false, _lock: lock })
    }

    /// Leaves the scheduler's host groups, queues and slots as they are.
    pub fn keep_queues(&mut self) {
        self.keeps_queues = true;
    }

    /// The nodes with the change so far.
    #[must_use]
    pub fn inventory(&self) -> &Inventory {
        &self.after
    }

    /// Adds or replaces a node. An image without a version becomes its newest version.
    ///
    /// # Errors
    /// The node conflicts with another, its image is not a system image, or the cluster version does not allow its
    /// image.
    pub fn put(&mut self, mut node: Node) -> Result<()> {
        if node.image != self.before.find(&node.name).and_then(|old| old.image.clone()) {
            node.image = node.image.map(|name| image::full_name(self.site, &name)).transpose()?;
        }
        self.after.put(node)
    }

    /// Adds or replaces several nodes, each with the words that an error about it begins with. Two of them can swap
    /// their addresses.
    ///
    /// # Errors
    /// As for [`Change::put`]. The change must be dropped then.
    pub fn put_all(&mut self, nodes: Vec<(String, Node)>) -> Result<()> {
        nodes.iter().for_each(|(_, node)| self.remove(&node.name));
        nodes.into_iter().try_for_each(|(place, node)| self.put(node).context(place))
    }

    /// Removes a node, if it exists.
    pub fn remove(&mut self, name: &Label) {
        self.after.nodes.retain(|node| node.name != *name);
    }

    /// Writes the change, and returns the number of nodes that it has added, changed or removed.
    ///
    /// # Errors
    /// A VM has the new address of a node, or a file cannot be written.
    pub fn commit(self) -> Result<usize> {
        self.commit_with_progress(|_, _| {})
    }

    /// The same. After each node, `progress` gets the number of those that are done, and of all.
    ///
    /// # Errors
    /// As for [`Change::commit`].
    pub fn commit_with_progress(self, mut progress: impl FnMut(usize, usize)) -> Result<usize> {
        let Change { site, before, after, .. } = &self;
        let written: Vec<_> =
            after.nodes.iter().filter(|node| before.find(&node.name) != Some(node)).collect();
        let removed: Vec<_> = before.nodes.iter().filter(|node| after.find(&node.name).is_none()).collect();
        let machines = vm::state::Machines::read(&files::layout::Layout::new(site.root()))?;
        for node in written
            .iter()
            .filter(|node| before.find(&node.name).is_none_or(|old| old.address != node.address))
        {
            if let IpAddr::V4(address) = node.address
                && let Some(vm) = machines.user_of(address)
            {
                bail!("the VM {vm} has the address {} already", node.address);
            }
        }
        let moves = written.iter().chain(&removed).map(|node| Move {
            host: &node.name,
            from: before.find(&node.name).map(place),
            to: after.find(&node.name).map(place),
        });
        let moves: Vec<_> = moves.filter(|one| one.from != one.to).collect();
        if !moves.is_empty() && !self.keeps_queues {
            membership::move_hosts(site.root(), &moves)?;
        }
        let total = written.len() + removed.len();
        for (Node { name, .. }, done) in removed.iter().zip(1..) {
            let traces = [
                site.report(name),
                site.disks(name),
                site.boot(name),
                site.clash_mark(name),
                site.daemon_entry(name),
                site.hold(name),
                site.host_key(name),
                site.node(name),
            ];
            traces.iter().try_for_each(|path| records::remove(path))?;
            progress(done, total);
        }
        for (node, done) in written.iter().zip(removed.len() + 1..) {
            node.store(site)?;
            progress(done, total);
        }
        Ok(total)
    }
}

fn place(node: &Node) -> HostMembership<'_> {
    HostMembership { group: &node.group, runs_jobs: node.role == Role::Compute }
}

/// The image that a node gets at its next network boot: its own, or else its group's.
///
/// # Errors
/// The group's file cannot be read.
pub fn image_of(site: &Site, node: &Node) -> Result<Option<ImageName>> {
    match &node.image {
        Some(own) => Ok(Some(own.clone())),
        None => Ok(Group::load(site, &node.group)?.image),
    }
}

/// The images that nodes get at their next network boot, each with those nodes.
///
/// # Errors
/// The inventory cannot be read.
pub fn assigned_images(site: &Site) -> Result<BTreeMap<ImageName, Vec<Label>>> {
    let mut images = BTreeMap::<_, Vec<_>>::new();
    for node in Inventory::load(site)?.nodes {
        if let Some(image) = image_of(site, &node)? {
            images.entry(image).or_default().push(node.name);
        }
    }
    Ok(images)
}

/// Refuses an image that a node is to boot.
///
/// # Errors
/// It is assigned, or the inventory cannot be read.
pub fn check_unassigned(site: &Site, name: &str) -> Result<()> {
    for node in Inventory::load(site)?.nodes {
        let is_assigned = image_of(site, &node)?.as_deref() == Some(name);
        ensure!(
            !is_assigned,
            "the node {} of the group {} boots {name}; assign another image first",
            node.name,
            node.group
        );
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(crate) mod tests {
    use files::version;

    use super::*;
    use crate::image::tests::build;
    use crate::site::tests::site;

    /// The compute node `nN` of the group `batch`.
    pub(crate) fn node(number: u8) -> Node {
        let (name, mac) =
            (format!("n{number}").parse().unwrap(), format!("2:0:0:0:0:{number:x}").parse().unwrap());
        Node::new(name, mac, [10, 0, 0, number], "batch".parse().unwrap(), Role::Compute)
    }

    pub(crate) fn add(site: &Site, nodes: impl IntoIterator<Item = Node>) {
        let mut change = Change::begin(site).unwrap();
        nodes.into_iter().for_each(|node| change.put(node).unwrap());
        change.commit().unwrap();
    }

    fn config(site: &Site, name: &str) -> toml::Table {
        records::load(&site.root().join("config").join(name)).unwrap().unwrap()
    }

    #[test]
    fn only_a_group_with_a_disk_class_has_format_2() {
        let (_dir, site) = site();
        let name = node(1).group;
        let set = |class: &str| Group::change(&site, &name, |group| group.disk_class = class.parse().ok());
        let text = || records::text(&site.group(&name)).unwrap();
        set("hdd").unwrap();
        assert!(text().starts_with("version = 2"), "{}", text());
        assert_eq!(Group::load(&site, &name).unwrap().disk_class.as_deref(), Some("hdd"));
        set("").unwrap();
        assert!(text().starts_with("version = 1") && !text().contains("disk_class"), "{}", text());
    }

    #[test]
    fn an_image_with_a_refused_program_is_not_assigned() {
        let (_dir, site) = site();
        let (old, group): (ImageName, Label) = (build(&site).parse().unwrap(), "batch".parse().unwrap());
        std::fs::remove_file(site.image_programs()).unwrap();
        let new: ImageName = build(&site).parse().unwrap();
        let to_node = |image: &ImageName| {
            Change::begin(&site).unwrap().put(Node { image: Some(image.clone()), ..node(1) })
        };
        let to_group =
            |image: &ImageName| Group::change(&site, &group, |group| group.image = Some(image.clone()));
        version::simulate(site.root(), 3).unwrap();
        to_node(&old).and(to_group(&old)).unwrap();
        version::simulate(site.root(), 4).unwrap();
        assert!(to_node(&old).unwrap_err().to_string().contains("has Brickyard 0.2.0"));
        Group::change(&site, &group, |group| group.swap_mib = 1).unwrap();
        to_node(&new).and(to_group(&new)).unwrap();
        assert!(to_group(&old).is_err());
    }

    #[test]
    fn a_node_gets_its_host_group_and_its_queue_or_no_slots() {
        let (_dir, site) = site();
        let disk = Node { group: "store".parse().unwrap(), role: Role::Disk, ..node(2) };
        add(&site, [node(1), disk.clone()]);
        let expected = toml::toml! {
            host = [{ name = "n2", slots = 0 }]
            host_group = [{ name = "@batch", hosts = ["n1"] }, { name = "@store", hosts = ["n2"] }]
        };
        assert_eq!(config(&site, "hosts.toml"), expected);
        let queues = config(&site, "queues.toml")["queue"].as_array().unwrap().clone();
        assert_eq!(
            queues.iter().map(|queue| queue["name"].as_str().unwrap()).collect::<Vec<_>>(),
            ["all.q", "batch.q"]
        );
        assert_eq!(Inventory::load(&site).unwrap().nodes, [node(1), disk]);

        let mut change = Change::begin(&site).unwrap();
        change.put(node(2)).unwrap();
        change.remove(&node(1).name);
        assert_eq!(change.commit().unwrap(), 2);
        let hosts = config(&site, "hosts.toml");
        assert_eq!((hosts.get("host"), &hosts["host_group"][0]["hosts"]), (None, &vec!["n2"].into()));
        assert_eq!(Inventory::load(&site).unwrap().nodes, [node(2)]);
    }

    #[test]
    fn a_node_can_leave_the_queues_as_they_are() {
        let (_dir, site) = site();
        let error = Inventory::load(&site).unwrap().select("all").unwrap_err();
        assert!(error.to_string().contains("brickyard node add"), "{error}");
        let texts = || {
            ["hosts", "queues"]
                .map(|name| records::text(&site.root().join(format!("config/{name}.toml"))).unwrap())
        };
        let before = texts();
        let mut change = Change::begin(&site).unwrap();
        change.keep_queues();
        change.put(node(1)).unwrap();
        change.put(Node { role: Role::Master, ..node(2) }).unwrap();
        assert_eq!(change.commit().unwrap(), 2);
        assert_eq!(texts(), before);
    }

    #[test]
    fn a_group_keeps_its_version_and_no_version_is_given_twice() {
        let (_dir, site) = site();
        assert_eq!(build(&site), "system-1");
        add(&site, [node(1)]);
        Group::change(&site, &node(1).group, |group| group.image = "system".parse().ok()).unwrap();
        assert_eq!(build(&site), "system-2");
        assert!(check_unassigned(&site, "system-1").is_err() && check_unassigned(&site, "system-2").is_ok());
        vm::image::delete(site.root(), "system-2").unwrap();
        assert_eq!(build(&site), "system-3");
    }

    #[test]
    fn a_wrong_file_costs_only_its_own_node() {
        let (_dir, site) = site();
        add(&site, [node(1)]);
        let text = records::text(&site.node("n1")).unwrap();
        std::fs::write(site.node("n2"), &text).unwrap();
        std::fs::write(site.node("n3"), text.replace("batch", "a\\nb")).unwrap();
        std::fs::write(site.node("n4,x"), &text).unwrap();
        let inventory = Inventory::load(&site).unwrap();
        assert_eq!((inventory.nodes, inventory.mistakes.len()), (vec![node(1)], 3));
    }

    #[test]
    fn a_list_selects_groups_and_nodes() {
        let other = Node { group: "gpu".parse().unwrap(), ..node(3) };
        let inventory = Inventory { nodes: vec![node(1), node(2), other], mistakes: Vec::new() };
        let count = |list| inventory.select(list).map(|nodes| nodes.len()).ok();
        assert_eq!(
            ["all", "@batch", "gpu,N1", "batch,n1", "n1,n9", ""].map(count),
            [Some(3), Some(2), Some(2), Some(2), None, None]
        );
        assert_eq!(
            ["N[1-2]", "n[1,3],batch", "n*", "n[1-4]", "n[01-02]", "w*", "n[1-99999999]"].map(count),
            [Some(2), Some(3), Some(3), None, None, None, None]
        );
    }
}
