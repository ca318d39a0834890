//! The counters of a brick. Exported metric names are derived from these field names.

use std::sync::atomic::{AtomicU64, Ordering};

/// A number that only grows.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds to it.
    pub fn add(&self, n: u64) {
        self.0.fetch_add(n, Ordering::Relaxed);
    }

    /// What it is.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

macro_rules! counters {
    ($($(#[doc = $doc:literal])* $name:ident),* $(,)?) => {
        /// Counters of one brick, since it came up.
        #[derive(Debug, Default)]
        pub struct Metrics { $($(#[doc = $doc])* pub $name: Counter),* }

        /// All counters at one moment.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
        pub struct Snapshot { $($(#[doc = $doc])* pub $name: u64),* }

        impl Metrics {
            /// All of them.
            pub fn snapshot(&self) -> Snapshot {
                Snapshot { $($name: self.$name.get()),* }
            }
        }

        impl Snapshot {
            /// One sentence about each number, in the order of [`Snapshot::each`].
            pub const HELP: &[&str] = &[$(concat!($($doc),*)),*];

            /// Names and values, for exporters.
            pub fn each(&self) -> Vec<(&'static str, u64)> {
                vec![$((stringify!($name), self.$name)),*]
            }
        }
    };
}

counters! {
    /// Reads answered.
    reads,
    /// Bytes read for clients.
    read_bytes,
    /// Reads whose pending version was still unconfirmed after a version query.
    unsettled_reads,
    /// Writes acknowledged as head.
    changes,
    /// Bytes of the writes acknowledged as head.
    change_bytes,
    /// Forwarded writes that this replica applied.
    forwards,
    /// Bytes of pipelined payloads received.
    fed_bytes,
    /// Segments of pipelined payloads received.
    fed_segments,
    /// Forwarded writes that found their pipelined payload.
    fed_forwards,
    /// Requests relayed for clients that cannot reach another brick.
    relayed,
    /// Commits asked for by callers.
    commits,
    /// Commits carried out.
    group_commits,
    /// Blocks found to fail their checksum.
    corrupt_blocks,
    /// Blocks repaired from another replica.
    repaired_blocks,
    /// Chunks fetched from another replica.
    pulled_chunks,
    /// Bytes of data and digests that reconciliation transferred, counted by the brick that drove it.
    resync_bytes,
    /// Chunks given to another replica.
    pushed_chunks,
    /// Chunks removed because the rest of the chain does not have them.
    dropped_chunks,
    /// Chunks removed or shortened by the namespace.
    trimmed_chunks,
    /// Bytes read by the scrubber.
    scrubbed_bytes,
    /// Bytes of fragmented chunks that were moved together.
    defragmented_bytes,
    /// Calls answered with "busy".
    busy,
}
