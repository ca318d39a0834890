//! The rows of the comparison, with their units and Brickyard's targets.

use anyhow::{Context, Result};

use Target::{LinkShare, Ratio};
use Unit::{MegabytesPerS, Milliseconds, PerS, Seconds};

/// The TCP payload that a link of 1 Gbit/s carries.
const LINK_MB_PER_S: f64 = 119.0;

/// The unit of a row's figures.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    Seconds,
    Milliseconds,
    PerS,
    /// The costs of such a row are per GB. The costs of all other rows are per operation.
    MegabytesPerS,
}

impl Unit {
    /// The symbol in reports.
    pub fn symbol(self) -> &'static str {
        match self {
            Seconds => "s",
            Milliseconds => "ms",
            PerS => "1/s",
            MegabytesPerS => "MB/s",
        }
    }

    /// How many times better `ours` is than `theirs`.
    pub fn ratio(self, ours: f64, theirs: f64) -> f64 {
        match self {
            Seconds | Milliseconds => theirs / ours,
            PerS | MegabytesPerS => ours / theirs,
        }
    }
}

/// The result that Brickyard aims for.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Target {
    /// So many times better than the better peer.
    Ratio(f64),
    /// This fraction of the link's throughput.
    LinkShare(f64),
}

impl Target {
    /// Whether Brickyard's figure meets the target. The answer is unknown if it needs a ratio and there is none.
    pub fn is_met(self, ours: f64, ratio: Option<f64>) -> Option<bool> {
        match self {
            Ratio(wanted) => ratio.map(|ratio| ratio >= wanted),
            LinkShare(share) => Some(ours >= share * LINK_MB_PER_S),
        }
    }
}

/// One row of the comparison.
#[derive(Debug)]
pub struct Row {
    /// The key in the results file.
    pub id: &'static str,
    pub label: &'static str,
    pub unit: Unit,
    /// A row without a target helps to interpret its neighbours.
    pub target: Option<Target>,
}

const fn row(id: &'static str, label: &'static str, unit: Unit, target: Target) -> Row {
    Row { id, label, unit, target: Some(target) }
}

/// All rows, in the order of the report.
pub const ROWS: &[Row] = &[
    row("tree-unpack", "tree: tar x", Seconds, Ratio(3.0)),
    row("tree-stat", "tree: find and stat", Seconds, Ratio(2.0)),
    row("tree-read", "tree: tar d", Seconds, Ratio(2.0)),
    row("tree-remove", "tree: rm -rf", Seconds, Ratio(1.5)),
    row("list-idle", "ls -l, idle", Milliseconds, Ratio(4.0)),
    row("list-loaded", "ls -l, under load", Milliseconds, Ratio(2.0)),
    row("create-sync-loaded", "create and sync, under load", Milliseconds, Ratio(2.0)),
    Row { id: "create-loaded", label: "create alone, under load", unit: Milliseconds, target: None },
    Row { id: "load", label: "the load itself", unit: MegabytesPerS, target: None },
    row("create-1", "create 4 KiB", PerS, Ratio(6.0)),
    row("create-4", "create 4 KiB, 4 clients", PerS, Ratio(6.0)),
    row("mkdir-1", "mkdir", PerS, Ratio(1.5)),
    row("mkdir-4", "mkdir, 4 clients", PerS, Ratio(1.5)),
    row("stat-1", "stat", PerS, Ratio(2.0)),
    row("stat-4", "stat, 4 clients", PerS, Ratio(2.0)),
    row("read-1", "read 4 KiB", PerS, Ratio(2.0)),
    row("read-4", "read 4 KiB, 4 clients", PerS, Ratio(2.0)),
    row("rename-1", "rename", PerS, Ratio(1.5)),
    row("rename-4", "rename, 4 clients", PerS, Ratio(1.5)),
    row("unlink-1", "unlink", PerS, Ratio(1.5)),
    row("unlink-4", "unlink, 4 clients", PerS, Ratio(1.5)),
    row("rmdir-1", "rmdir", PerS, Ratio(1.5)),
    row("rmdir-4", "rmdir, 4 clients", PerS, Ratio(1.5)),
    row("randread-1", "random read", PerS, Ratio(1.5)),
    row("randread-16", "random read, depth 16", PerS, Ratio(1.5)),
    row("randwrite-1", "random write", PerS, Ratio(1.3)),
    row("randwrite-16", "random write, depth 16", PerS, Ratio(2.0)),
    row("stream-write", "stream write", MegabytesPerS, LinkShare(0.95)),
    row("stream-read", "stream read", MegabytesPerS, LinkShare(0.95)),
    row("unlimited-1-write", "stream write, unlimited", MegabytesPerS, Ratio(2.0)),
    row("unlimited-1-read", "stream read, unlimited", MegabytesPerS, Ratio(2.0)),
    row("unlimited-4-write", "4 streams write, unlimited", MegabytesPerS, Ratio(1.8)),
    row("unlimited-4-read", "4 streams read, unlimited", MegabytesPerS, Ratio(1.8)),
    row("stall", "stall, disk host partitioned", Seconds, Ratio(1.0)),
];

/// The row with this id.
pub fn find(id: &str) -> Result<&'static Row> {
    ROWS.iter().find(|row| row.id == id).with_context(|| format!("there is no row {id}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A ratio above 1 means that Brickyard is better, for times and for rates.
    #[test]
    fn a_shorter_time_and_a_higher_rate_are_better() {
        assert_eq!(Seconds.ratio(2.0, 6.0), 3.0);
        assert_eq!(PerS.ratio(2.0, 8.0), 0.25);
    }

    /// A share of the link is judged without a peer, and a ratio is not.
    #[test]
    fn only_a_ratio_target_needs_a_peer() {
        assert_eq!(LinkShare(0.95).is_met(114.0, None), Some(true));
        assert_eq!(LinkShare(0.95).is_met(112.0, Some(9.0)), Some(false));
        assert_eq!(Ratio(2.0).is_met(1.0, Some(2.0)), Some(true));
        assert_eq!(Ratio(2.0).is_met(1.0, None), None);
    }
}
