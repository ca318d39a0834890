//! The rows and the fields of `sinfo`.

use files::{host_list, users};
use plan::allocation::Drain;
use plan::config::queues::QueueConfig;

use crate::slurm::listing::forms::{NULL, moment, or_null, short_duration};
use crate::slurm::listing::nodes::{Node, NodeState, Usage, time_limit_s};
use crate::slurm::listing::table::{Cell, Field, NO_LETTER};

/// The fields that sum up the nodes of a row. Nodes share a row if all other fields of the format are equal.
pub(super) const SUMS: [&str; 5] = ["Nodes", "NodeList", "NodeAI", "NodeAIOT", "CPUsState"];
/// The fields that show the least value of a row's nodes, unless `--exact` is given.
pub(super) const SPANS: [&str; 9] =
    ["CPUs", "Memory", "Sockets", "Cores", "Threads", "SocketCoreThread", "CPUsLoad", "FreeMem", "Disk"];

const UNKNOWN: &str = "Unknown";

/// Some nodes of a partition.
#[derive(Debug)]
pub(super) struct Row<'a> {
    /// The partition's place in the settings.
    pub place: usize,
    pub is_default: bool,
    pub queue: &'a QueueConfig,
    pub is_down: bool,
    pub preempt_mode: &'static str,
    pub nodes: Vec<(&'a Node, &'a NodeState)>,
}

impl Row<'_> {
    /// A value that all its nodes share.
    fn shared(&self, text: impl Fn(&Node, &NodeState) -> String) -> Cell {
        Cell::text(self.nodes.first().map_or_else(|| "n/a".into(), |(node, state)| text(node, state)))
    }

    fn state(&self, name: fn((&'static str, &'static str)) -> &'static str) -> Cell {
        let Some((_, state)) = self.nodes.first() else { return Cell::ordered(0, "n/a") };
        let mark = if state.usage == Usage::Down { "*" } else { "" };
        Cell::ordered(state.order(), format!("{}{mark}", name(state.names())))
    }

    fn cause(&self, missing: &str, text: fn(&Drain) -> Option<String>) -> Cell {
        self.shared(|_, state| state.cause.as_ref().and_then(text).unwrap_or_else(|| missing.into()))
    }

    /// The least and the most of a figure.
    fn bounds(&self, figure: fn(&Node) -> u64) -> (u64, u64) {
        let figures = || self.nodes.iter().map(|(node, _)| figure(node));
        (figures().min().unwrap_or(0), figures().max().unwrap_or(0))
    }

    /// Such as `4`, or `4+` if some nodes have more.
    fn least(&self, figure: fn(&Node) -> u64) -> Cell {
        let (least, most) = self.bounds(figure);
        Cell::ordered(least, format!("{least}{}", if least < most { "+" } else { "" }))
    }

    /// Such as `4`, or `4-7`.
    fn span(&self, figure: fn(&Node) -> u64, show: fn(u64) -> String) -> Cell {
        let (least, most) = self.bounds(figure);
        Cell::ordered(
            least,
            if least < most { format!("{}-{}", show(least), show(most)) } else { show(least) },
        )
    }

    fn names(&self) -> Cell {
        let first = self.nodes.first().map_or(0, |(node, _)| node.place as u64);
        Cell::ordered(first, host_list::compress(self.nodes.iter().map(|(node, _)| &node.name)))
    }

    /// `ALLOCATED/IDLE/OTHER/TOTAL`, or its first `parts`. `amounts` gives a node's allocated and total amounts.
    fn counts(&self, parts: usize, amounts: fn(&Node, &NodeState) -> (u32, u32)) -> Cell {
        let mut sums = [0u64; 4];
        for (node, state) in &self.nodes {
            let (used, all) =
                if state.is_busy() { amounts(node, state) } else { (0, amounts(node, state).1) };
            sums[0] += u64::from(used);
            sums[if state.takes_jobs() { 1 } else { 2 }] += u64::from(all - used);
            sums[3] += u64::from(all);
        }
        Cell::ordered(sums[0], sums.map(|sum| sum.to_string())[..parts].join("/"))
    }

    fn time_limit(&self) -> Cell {
        let limit = time_limit_s(self.queue);
        Cell::ordered(limit.unwrap_or(u64::MAX), limit.map_or_else(|| "infinite".into(), short_duration))
    }

    fn topology(&self) -> [Cell; 3] {
        [
            self.least(|node| node.topology().0.into()),
            self.least(|node| node.topology().1.into()),
            self.least(|node| node.topology().2.into()),
        ]
    }
}

fn features(row: &Row<'_>) -> Cell {
    row.shared(|node, _| or_null(&node.features).to_owned())
}

fn user(drain: &Drain) -> Option<String> {
    Some(drain.by.clone()).filter(|by| !by.is_empty())
}

fn user_with_uid(drain: &Drain) -> Option<String> {
    let name = user(drain)?;
    Some(users::number_of(&name).map_or_else(|| name.clone(), |uid| format!("{name}({uid})")))
}

/// Every field. Those of features that Brickyard lacks have Slurm's defaults.
pub(super) fn all<'a>() -> Vec<Field<Row<'a>>> {
    let field = Field::<Row<'a>>::new;
    vec![
        field('P', "Partition", "PARTITION", |row| {
            Cell::ordered(
                row.place as u64,
                format!("{}{}", row.queue.name, if row.is_default { "*" } else { "" }),
            )
        }),
        field('R', "PartitionName", "PARTITION", |row| Cell::text(row.queue.name.as_str())),
        field('a', "Available", "AVAIL", |row| Cell::text(if row.is_down { "down" } else { "up" })),
        field('l', "Time", "TIMELIMIT", |row| row.time_limit()),
        field('g', "Groups", "GROUPS", |row| match row.queue.user_lists.is_empty() {
            true => Cell::text("all"),
            false => Cell::text(row.queue.user_lists.join(",")),
        }),
        field('D', "Nodes", "NODES", |row| Cell::number(row.nodes.len() as u64)),
        field('N', "NodeList", "NODELIST", |row| row.names()),
        field('n', "NodeHost", "HOSTNAMES", |row| row.names()),
        field('o', "NodeAddr", "NODE_ADDR", |row| {
            row.shared(|node, _| node.status.address.map_or(node.name.clone(), |address| address.to_string()))
        }),
        field('t', "StateCompact", "STATE", |row| row.state(|(short, _)| short)),
        field('T', "StateLong", "STATE", |row| row.state(|(_, long)| long)),
        field(NO_LETTER, "StateComplete", "STATECOMPLETE", |row| {
            row.shared(|_, state| state.complete().to_lowercase())
        }),
        field('A', "NodeAI", "NODES(A/I)", |row| row.counts(2, |_, _| (1, 1))),
        field('F', "NodeAIOT", "NODES(A/I/O/T)", |row| row.counts(4, |_, _| (1, 1))),
        field('C', "CPUsState", "CPUS(A/I/O/T)", |row| row.counts(4, |node, _| (node.used_cpus, node.cpus))),
        field('E', "Reason", "REASON", |row| row.cause("none", |drain| Some(drain.reason.clone()))),
        field('u', "User", "USER", |row| row.cause(UNKNOWN, user)),
        field('U', "UserLong", "USER", |row| row.cause(UNKNOWN, user_with_uid)),
        field('H', "TimeStamp", "TIMESTAMP", |row| {
            row.cause(UNKNOWN, |drain| (drain.at_ms > 0).then(|| moment(Some(drain.at_ms / 1000), "")))
        }),
        field('c', "CPUs", "CPUS", |row| row.least(|node| node.cpus.into())),
        field('X', "Sockets", "SOCKETS", |row| row.least(|node| node.topology().0.into())),
        field('Y', "Cores", "CORES", |row| row.least(|node| node.topology().1.into())),
        field('Z', "Threads", "THREADS", |row| row.least(|node| node.topology().2.into())),
        field('z', "SocketCoreThread", "S:C:T", |row| {
            Cell::text(row.topology().map(|cell| cell.text).join(":"))
        }),
        field('O', "CPUsLoad", "CPU_LOAD", |row| {
            row.span(
                |node| (node.status.load_avg * 100.0) as u64,
                |load| format!("{}.{:02}", load / 100, load % 100),
            )
        }),
        field('m', "Memory", "MEMORY", |row| row.least(|node| node.memory_bytes >> 20)),
        field('e', "FreeMem", "FREE_MEM", |row| {
            row.span(|node| node.status.mem_available_bytes >> 20, |mib| mib.to_string())
        }),
        field(NO_LETTER, "AllocMem", "ALLOCMEM", |row| row.least(|node| node.used_memory_bytes >> 20)),
        field('f', "Features", "AVAIL_FEATURES", features),
        field('b', "features_act", "ACTIVE_FEATURES", features),
        field('G', "Gres", "GRES", |row| row.shared(|node, _| or_null(&node.gres_text(false)).to_owned())),
        field(NO_LETTER, "GresUsed", "GRES_USED", |row| {
            row.shared(|node, _| or_null(&node.gres_text(true)).to_owned())
        }),
        field('B', "MaxCPUsPerNode", "MAX_CPUS_PER_NODE", |_| Cell::text("UNLIMITED")),
        field('d', "Disk", "TMP_DISK", |row| row.least(|node| node.status.hardware.tmp_bytes >> 20)),
        field('h', "OverSubscribe", "OVERSUBSCRIBE", |_| Cell::text("NO")),
        field('I', "PriorityJobFactor", "PRIO_JOB_FACTOR", |_| Cell::text("1")),
        field('p', "PriorityTier", "PRIO_TIER", |_| Cell::text("1")),
        field(NO_LETTER, "Priority", "PRIO_TIER", |_| Cell::text("1")),
        field('L', "DefaultTime", "DEFAULTTIME", |_| Cell::text("n/a")),
        field('M', "PreemptMode", "PREEMPT_MODE", |row| Cell::text(row.preempt_mode)),
        field('r', "Root", "ROOT", |_| Cell::text("no")),
        field('s', "Size", "JOB_SIZE", |_| Cell::text("1-infinite")),
        field('S', "AllocNodes", "ALLOCNODES", |_| Cell::text("all")),
        field('V', "Cluster", "CLUSTER", |_| Cell::text("N/A")),
        field('w', "Weight", "WEIGHT", |_| Cell::text("1")),
        field(NO_LETTER, "Comment", "COMMENT", |_| Cell::text(NULL)),
    ]
}
