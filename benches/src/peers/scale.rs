//! The sizes of the workloads.

use serde::{Deserialize, Serialize};

/// Figures are comparable only if they were measured at the same scale.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scale {
    /// Files in the source tree.
    pub tree_files: u64,
    /// Files, and also directories, that each client creates.
    pub names: u64,
    /// The size of the file for random I/O.
    pub random_file_mib: u64,
    /// The longest duration of one step of random I/O.
    pub random_s: u64,
    /// The data of one streaming step, summed over its streams.
    pub stream_mib: u64,
    /// The size of each file of the background load.
    pub load_file_mib: u64,
    /// The duration of one step under the background load.
    pub load_s: u64,
    /// Files in the data set that is read in random order.
    pub shuffle_files: u64,
}

impl Scale {
    /// The sizes of published figures.
    pub const FULL: Scale = Scale {
        tree_files: 5000,
        names: 1000,
        random_file_mib: 256,
        random_s: 4,
        stream_mib: 1024,
        load_file_mib: 32,
        load_s: 8,
        shuffle_files: 20_000,
    };

    /// The sizes of a smoke test.
    pub const QUICK: Scale = Scale {
        tree_files: 200,
        names: 50,
        random_file_mib: 16,
        random_s: 1,
        stream_mib: 64,
        load_file_mib: 4,
        load_s: 1,
        shuffle_files: 400,
    };
}
