//! The rows of the comparison, with their units.

use anyhow::{Context, Result};

use Unit::{MegabytesPerS, Milliseconds, PerS, Rpcs, Seconds};

/// The unit of a row's figures.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    Seconds,
    Milliseconds,
    PerS,
    /// Only Brickyard has figures in such a row.
    Rpcs,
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
            Rpcs => "RPCs",
            MegabytesPerS => "MB/s",
        }
    }

    /// How many times better `ours` is than `theirs`.
    pub fn ratio(self, ours: f64, theirs: f64) -> f64 {
        match self {
            Seconds | Milliseconds | Rpcs => theirs / ours,
            PerS | MegabytesPerS => ours / theirs,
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
}

const fn row(id: &'static str, label: &'static str, unit: Unit) -> Row {
    Row { id, label, unit }
}

/// The rows of the main table, in the order of the report.
pub const ROWS: &[Row] = &[
    row("tree-unpack", "tree: tar x", Seconds),
    row("tree-stat", "tree: find and stat", Seconds),
    row("tree-read", "tree: tar d", Seconds),
    row("tree-remove", "tree: rm -rf", Seconds),
    row("import-cold", "import numpy, cold", Milliseconds),
    row("import-cold-user", "import numpy, cold, user", Milliseconds),
    row("import-warm", "import numpy, warm", Milliseconds),
    row("import-warm-user", "import numpy, warm, user", Milliseconds),
    row("git-cold", "git status, cold", Milliseconds),
    row("git-cold-user", "git status, cold, user", Milliseconds),
    row("git-warm", "git status, warm", Milliseconds),
    row("git-warm-user", "git status, warm, user", Milliseconds),
    row("make-cold", "idle make, cold", Milliseconds),
    row("make-cold-user", "idle make, cold, user", Milliseconds),
    row("make-warm", "idle make, warm", Milliseconds),
    row("make-warm-user", "idle make, warm, user", Milliseconds),
    row("stat-warm", "stat, warm", PerS),
    row("stat-warm-user", "stat, warm, user", PerS),
    row("list-idle", "ls -l, idle", Milliseconds),
    row("list-loaded", "ls -l, under load", Milliseconds),
    row("create-sync-loaded", "create and sync, under load", Milliseconds),
    row("create-loaded", "create alone, under load", Milliseconds),
    row("load", "the load itself", MegabytesPerS),
    row("quiet-list-idle", "quiet listing, idle", Milliseconds),
    row("quiet-list-loaded", "quiet listing, under load", Milliseconds),
    row("quiet-rpcs-idle", "quiet listing, idle", Rpcs),
    row("quiet-rpcs-loaded", "quiet listing, under load", Rpcs),
    row("quiet-create-loaded", "quiet create, under load", Milliseconds),
    row("create-1", "create 4 KiB", PerS),
    row("create-4", "create 4 KiB, 4 clients", PerS),
    row("mkdir-1", "mkdir", PerS),
    row("mkdir-4", "mkdir, 4 clients", PerS),
    row("stat-1", "stat", PerS),
    row("stat-4", "stat, 4 clients", PerS),
    row("list-1", "list names", PerS),
    row("list-4", "list names, 4 clients", PerS),
    row("read-1", "read 4 KiB", PerS),
    row("read-4", "read 4 KiB, 4 clients", PerS),
    row("rename-1", "rename", PerS),
    row("rename-4", "rename, 4 clients", PerS),
    row("unlink-1", "unlink", PerS),
    row("unlink-4", "unlink, 4 clients", PerS),
    row("rmdir-1", "rmdir", PerS),
    row("rmdir-4", "rmdir, 4 clients", PerS),
    row("together-tree", "4 clients in a new tree", PerS),
    row("together-empty", "the same, empty files", PerS),
    row("together-one", "4 clients in one directory", PerS),
    row("randread-1", "random read", PerS),
    row("randread-16", "random read, depth 16", PerS),
    row("randwrite-buffered-1", "random write", PerS),
    row("randwrite-buffered-16", "random write, depth 16", PerS),
    row("randwrite-1", "unbuffered write", PerS),
    row("randwrite-16", "unbuffered write, depth 16", PerS),
    row("stream-write", "stream write", MegabytesPerS),
    row("stream-read", "stream read", MegabytesPerS),
    row("unlimited-1-write", "stream write, unlimited", MegabytesPerS),
    row("unlimited-1-read", "stream read, unlimited", MegabytesPerS),
    row("unlimited-4-write", "4 streams write, unlimited", MegabytesPerS),
    row("unlimited-4-read", "4 streams read, unlimited", MegabytesPerS),
    row("stall", "stall, disk host partitioned", Seconds),
];

/// The rows of the group `locks`, which has a table of its own.
const LOCK_ROWS: &[Row] = &[
    row("flock", "flock and unlock", PerS),
    row("wal-select", "SELECT in WAL mode", PerS),
    row("mypy-first", "mypy, first run", Seconds),
    row("mypy-again", "mypy, second run", Seconds),
];

/// The rows of the group `shuffle`, which has a table of its own.
pub const SHUFFLE_ROWS: &[Row] = &[
    row("shuffle-cold", "shuffled pass, cold", PerS),
    row("shuffle-warm", "brickyard warm", Seconds),
    row("shuffle-after-warm", "shuffled pass, after warm", PerS),
];

/// The rows of all groups.
pub fn all() -> impl Iterator<Item = &'static Row> {
    ROWS.iter().chain(LOCK_ROWS).chain(SHUFFLE_ROWS)
}

/// The row with this id.
pub fn find(id: &str) -> Result<&'static Row> {
    all().find(|row| row.id == id).with_context(|| format!("there is no row {id}"))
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
}
