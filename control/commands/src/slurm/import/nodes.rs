//! The nodes and node sets of `slurm.conf` as hosts and host groups.

use std::collections::{BTreeMap, BTreeSet};

use plan::config::SLOTS_MAX;
use queue::editor::kinds::{HOST, HOST_GROUP};
use toml_edit::value;

use super::conf::Conf;
use super::gres::{self, GresConf};
use super::source::{Record, Setting};
use super::wanted::{Role, Wanted, is_name, names};

const DRAIN: &str = "a node takes jobs once its agent runs; drain it with `scontrol update NodeName=...`";

/// A node of `slurm.conf`.
pub(super) struct Node<'a> {
    pub name: String,
    /// The name of its machine, which is its name here.
    pub host: String,
    pub line: &'a Record,
}

/// All nodes.
#[derive(Default)]
pub(super) struct Nodes {
    /// In the order of the file.
    all: Vec<String>,
    /// The hosts that the name of a node or of a node set means.
    by_name: BTreeMap<String, Vec<String>>,
    /// The groups of the hosts that have one weight. It is empty if all have the same.
    pub weights: BTreeMap<String, u32>,
}

impl Nodes {
    /// The hosts of a list of nodes and node sets, each once.
    pub fn hosts(&self, list: &Setting) -> Vec<String> {
        let mut hosts = Vec::new();
        let mut seen = BTreeSet::new();
        for name in list.names() {
            let Some(named) =
                self.by_name.get(&name).or(name.eq_ignore_ascii_case("ALL").then_some(&self.all))
            else {
                list.mistake(format!("there is no node or node set {name}"));
                break;
            };
            hosts.extend(named.iter().filter(|host| seen.insert(*host)).cloned());
        }
        hosts
    }
}

fn number(line: &Record, keys: &str) -> Option<u32> {
    line.take(keys)?.number()
}

fn set_size(wanted: &mut Wanted<'_>, node: &Node<'_>) {
    let line = node.line;
    let boards = number(line, "Boards").unwrap_or(1);
    let on_boards = number(line, "SocketsPerBoard").map(|each| each.saturating_mul(boards));
    let threads = number(line, "ThreadsPerCore");
    let counts = [on_boards.or(number(line, "Sockets")), number(line, "CoresPerSocket"), threads];
    let cpus = number(line, "CPUs Procs").or(counts.into_iter().flatten().reduce(u32::saturating_mul));
    let host = wanted.entry(&HOST, &node.host);
    if let Some(cpus) = cpus {
        if cpus > SLOTS_MAX {
            line.own[0].mistake(format!("a node has at most {SLOTS_MAX} CPUs"));
        }
        let spared = line.take("CoreSpecCount").and_then(|cores| {
            cores.differs("the host has fewer slots, but jobs may use any of its cores");
            Some(cores.number()?.saturating_mul(threads.unwrap_or(1)))
        });
        host["slots"] = value(i64::from(cpus.saturating_sub(spared.unwrap_or(0))));
    }
    if let Some(mib) = number(line, "RealMemory") {
        let mib = mib.saturating_sub(number(line, "MemSpecLimit").unwrap_or(0));
        host["memory"] = value(format!("{}M", mib.max(1)));
    }
}

fn read_nodes<'a>(conf: &'a Conf, all: &mut Nodes) -> Vec<Node<'a>> {
    let mut nodes = Vec::new();
    let mut seen = BTreeSet::new();
    for (head, line) in conf.all("NodeName") {
        let names = head.names();
        let mut hosts = names.clone();
        if let Some(machines) = line.take("NodeHostname") {
            hosts = machines.names();
            if hosts.len() != names.len() {
                machines.mistake("it needs one name for each node");
            } else if hosts != names {
                machines.differs("commands and listings know a node only by this name");
            }
        }
        if let Some(state) = line.take("State").filter(|state| !state.is("UNKNOWN IDLE")) {
            state.refuse(DRAIN);
        }
        for (name, host) in names.into_iter().zip(hosts) {
            if all.by_name.insert(name.clone(), vec![host.clone()]).is_some() || !seen.insert(host.clone()) {
                head.mistake("it names a node or a machine for the second time");
                continue;
            }
            all.all.push(host.clone());
            nodes.push(Node { name, host, line });
        }
        if nodes.len() > files::host_list::HOSTS_MAX {
            head.mistake(format!("there are more than {} nodes", files::host_list::HOSTS_MAX));
            break;
        }
    }
    nodes
}

fn add_node_sets(wanted: &mut Wanted<'_>, conf: &Conf, nodes: &[Node<'_>], all: &mut Nodes) {
    for (head, line) in conf.all("NodeSet") {
        let mut hosts = line.take("Nodes").map(|list| all.hosts(list)).unwrap_or_default();
        if let Some(feature) = line.take("Feature") {
            let has_it = |node: &&Node<'_>| {
                node.line
                    .take("Feature Features")
                    .is_some_and(|own| own.list().any(|own| own == feature.value))
            };
            let listed: BTreeSet<String> = hosts.iter().cloned().collect();
            let more = nodes.iter().filter(has_it).map(|node| node.host.clone());
            hosts.extend(more.filter(|host| !listed.contains(host)));
        }
        if is_name(head, &head.value) {
            wanted.entry(&HOST_GROUP, &format!("@{}", head.value))["hosts"] = names(&hosts);
            all.by_name.insert(head.value.clone(), hosts);
        }
    }
}

pub(super) fn import(wanted: &mut Wanted<'_>, conf: &Conf, gres: &Conf) -> Nodes {
    let mut all = Nodes::default();
    let nodes = read_nodes(conf, &mut all);
    let gres = GresConf::new(gres);
    let mut by_weight: BTreeMap<u32, Vec<&str>> = BTreeMap::new();
    for node in &nodes {
        set_size(wanted, node);
        gres::import(wanted, node, &gres);
        by_weight.entry(number(node.line, "Weight").unwrap_or(1)).or_default().push(&node.host);
    }
    gres.refuse_unused();
    // If a feature and a generic resource have one name, the latter gets it.
    for node in &nodes {
        let Some(features) = node.line.take("Feature Features") else { continue };
        for feature in features.list() {
            match wanted.resource(feature, Role::Feature) {
                Ok(name) => wanted.entry(&HOST, &node.host)["resources"][&name] = value(true),
                Err(reason) => features.refuse(format!("this one feature is left out: {reason}")),
            }
        }
    }
    for (weight, hosts) in by_weight.iter().filter(|_| by_weight.len() > 1) {
        let group = format!("@weight.{weight}");
        wanted.entry(&HOST_GROUP, &group)["hosts"] = names(hosts);
        all.weights.insert(group, *weight);
    }
    add_node_sets(wanted, conf, &nodes, &mut all);
    conf.all("DownNodes").for_each(|(_, line)| line.refuse(DRAIN));
    conf.all("FrontendName").for_each(|(_, line)| line.refuse("every node runs its own jobs"));
    all
}
