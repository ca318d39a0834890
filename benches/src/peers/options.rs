//! The command line.

use std::path::PathBuf;

use brickyard_tests::hardware::Hardware;
use clap::{Args, ValueEnum};

use super::scale::Scale;
use super::seaweedfs;
use super::system::Kind;
use crate::args::{positive, selected};

/// Runs the same workloads on Brickyard, MooseFS, GlusterFS, SeaweedFS and the local disk, and compares the results.
///
/// BRICKYARD_BIN names the Brickyard binary. BRICKYARD_MOUNT_OPTIONS adds options to its mounts. BRICKYARD_PYTHON names a
/// Python environment with NumPy, and BRICKYARD_MYPY the program mypy. The clusters keep their data in TMPDIR, or in /var/tmp.
#[derive(Debug, Args)]
pub struct Options {
    /// The systems to measure [default: all, and SeaweedFS only if `weed` is on the search path]
    #[arg(long, value_delimiter = ',', value_name = "SYSTEM")]
    pub systems: Vec<Kind>,
    /// The groups of workloads to run [default: all but shuffle]
    #[arg(long, value_delimiter = ',', value_name = "GROUP")]
    only: Vec<Group>,
    /// How often each system runs. The report has the median of each row [default: 3, or 1 with --quick]
    #[arg(long, value_name = "N", value_parser = positive())]
    rounds: Option<u64>,
    /// Use small sizes, for a smoke test
    #[arg(long)]
    quick: bool,
    /// The number of files and of directories that each client creates in the group "names"
    #[arg(long, value_name = "N", value_parser = positive())]
    names: Option<u64>,
    /// The number of files in the group "shuffle"
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    shuffle_files: Option<u64>,
    /// Merge the figures into this JSON file, and compare with the figures that it already has
    #[arg(long, value_name = "FILE")]
    pub results: Option<PathBuf>,
    /// Measure nothing, and report the figures of --results
    #[arg(long, requires = "results", conflicts_with_all = ["systems", "only"])]
    pub report_only: bool,
    /// Rewrite the marked parts of performance.md that have figures, and pictures/peers.svg
    #[arg(long)]
    pub write: bool,
    /// The directory that --write changes
    #[arg(long, value_name = "DIR", default_value = "docs")]
    pub docs: PathBuf,
    /// Start one system, print its mount points and process ids, and wait until standard input ends
    #[arg(long, conflicts_with_all = ["only", "results", "write"])]
    pub hold: bool,
    /// With --hold: do not limit the links
    #[arg(long, requires = "hold")]
    pub unlimited: bool,
    #[command(flatten)]
    pub hardware: Hardware,
}

/// A set of workloads that share their preparation. The groups run in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Group {
    /// Unpack, stat, read and remove a source tree
    Tree,
    /// `import numpy`, `git status`, `make` and `stat`, with cold and with warm caches
    Commands,
    /// `flock`, SQLite in WAL mode and mypy, on one client
    Locks,
    /// Create, stat, list, read, rename and remove small files and directories
    Names,
    /// Four clients create small files in a new tree, and in one directory
    Together,
    /// Random reads and writes of 4 KiB
    SmallIo,
    /// Sequential writes and reads of large files
    Streams,
    /// `ls -l` and creates, idle and under load
    Listing,
    /// Listings and creates on one mount, while the other mounts stream
    Quiet,
    /// A data set of small files in random order, before and after `brickyard warm`
    Shuffle,
    /// A writer's longest stall when a disk host is partitioned
    // This group is last, because it leaves the system degraded.
    Stall,
}

impl Options {
    /// The selected systems, in the order of the report's columns.
    pub fn systems(&self) -> Vec<Kind> {
        let mut systems = selected(&self.systems);
        let is_missing = self.systems.is_empty() && !seaweedfs::is_installed();
        systems.retain(|kind| *kind != Kind::SeaweedFs || !is_missing);
        systems
    }

    /// How often each system runs.
    pub fn rounds(&self) -> u64 {
        self.rounds.unwrap_or(if self.quick { 1 } else { 3 })
    }

    /// The selected groups, in the order in which they run.
    pub fn groups(&self) -> Vec<Group> {
        let mut groups = selected(&self.only);
        groups.retain(|group| *group != Group::Shuffle || self.only.contains(group));
        groups
    }

    /// The sizes of the workloads.
    pub fn scale(&self) -> Scale {
        let scale = if self.quick { Scale::QUICK } else { Scale::FULL };
        Scale {
            names: self.names.unwrap_or(scale.names),
            shuffle_files: self.shuffle_files.unwrap_or(scale.shuffle_files),
            ..scale
        }
    }
}
