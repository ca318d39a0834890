//! The client's counters. Any thread may read them at any time.

use std::sync::atomic::{AtomicU64, Ordering};

/// One of the client's counters at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Counter {
    /// A name that ends in `_now` is a gauge. The other counters only grow.
    pub name: &'static str,
    /// One sentence about it.
    pub help: &'static str,
    /// Its value.
    pub value: u64,
}

/// Declares the client's counters.
macro_rules! counters {
    ($($(#[doc = $doc:literal])* $name:ident,)*) => {
        /// All counters since the client started.
        #[derive(Debug, Default)]
        pub(crate) struct Counters {
            $($(#[doc = $doc])* pub(crate) $name: AtomicU64,)*
        }

        impl Counters {
            /// Reads all counters. The result is not atomic across counters.
            pub(crate) fn list(&self) -> Vec<Counter> {
                vec![$(Counter {
                    name: stringify!($name),
                    help: concat!($($doc),*),
                    value: self.$name.load(Ordering::Relaxed),
                },)*]
            }

            /// Raises the counter with this name, if there is one.
            pub(crate) fn add_by_name(&self, name: &str, value: u64) {
                match name {
                    $(stringify!($name) => add(&self.$name, value),)*
                    _ => {}
                }
            }

            pub(crate) fn snapshot(&self) -> Snapshot {
                Snapshot { $($name: self.$name.load(Ordering::Relaxed),)* }
            }
        }

        /// Counters at one moment. Those that end in `_now` are gauges, and the others only grow.
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
        pub struct Snapshot {
            $($(#[doc = $doc])* pub $name: u64,)*
        }
    };
}

counters! {
    /// Calls to the namespace.
    meta_calls,
    /// Calls to bricks.
    brick_calls,
    /// Operations that ran under a directory delegation.
    delegated_operations,
    /// Locks granted under a lock delegation.
    delegated_locks,
    /// Calls repeated after a failure.
    retries,
    /// Operations given up at their deadline.
    deadlines,
    /// Reads answered.
    reads,
    /// Bytes that programs have read.
    read_bytes,
    /// Bytes read from read-ahead or from unsent writes.
    read_memory_bytes,
    /// Writes taken.
    writes,
    /// Bytes that programs have written.
    write_bytes,
    /// Writes sent to bricks.
    flights,
    /// Bytes sent to bricks.
    flight_bytes,
    /// Writes in flight.
    flights_now,
    /// Writes replayed after a brick restarted.
    resends,
    /// Writes that could not be stored.
    lost_pieces,
    /// Bytes that could not be stored.
    lost_bytes,
    /// fsync calls.
    fsyncs,
    /// Bytes acknowledged and not yet durable at this moment.
    uncommitted_bytes_now,
    /// Read-ahead requests.
    readahead_pieces,
    /// Files whose first bytes were read ahead because a program reads the files of their directory.
    readahead_files,
    /// Large files opened to be read past the kernel's cache.
    streams,
    /// Attributes that the kernel could cache.
    attributes_lent,
    /// Names and absent names that the kernel could cache.
    names_lent,
    /// Requests of the kernel.
    fuse_requests,
    /// Sessions opened.
    sessions,
    /// Reads that found a corrupt replica and used another one.
    bad_copies,
    /// Ranges of erasure-coded files that were decoded, because their fragment was unavailable, bad or late.
    degraded_reads,
}

impl Counters {
    /// Counts a write of `bytes` bytes that was discarded.
    pub(crate) fn lost(&self, bytes: u64) {
        add(&self.lost_pieces, 1);
        add(&self.lost_bytes, bytes);
    }
}

pub(crate) fn add(counter: &AtomicU64, amount: u64) {
    counter.fetch_add(amount, Ordering::Relaxed);
}

pub(crate) fn subtract(counter: &AtomicU64, amount: u64) {
    counter.fetch_sub(amount, Ordering::Relaxed);
}
