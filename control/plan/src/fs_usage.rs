//! What a run has asked of the Brickyard mounts, and whether that has slowed it.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Fewer tiny reads or polls cannot matter.
const CALLS_MIN: u64 = 500;
/// A flush waits for the disks, so fewer of them matter.
const FLUSHES_MIN: u64 = 100;
/// A job is slowed by its main kind of calls if it has waited for this share of its time.
const WAITING_SHARE_MIN: f64 = 0.25;
/// So many calls in each second slow a core, however fast the filesystem answers.
const TINY_READS_PER_S_MIN: f64 = 200.0;
const FLUSHES_PER_S_MIN: f64 = 10.0;
const POLLS_PER_S_MIN: f64 = 20.0;
/// A flush is worth its time after so many bytes.
const BYTES_PER_FLUSH_MAX: u64 = 1 << 20;

/// The requests of a run's processes that have reached a mount. The kernel's caches answer the others.
///
/// The fields have the names that a mount gives them in JSON.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FsUsage {
    /// The bytes of all reads.
    pub read_bytes: u64,
    /// The number of reads.
    pub reads: u64,
    /// The reads of few bytes. They are a part of `reads`.
    pub small_reads: u64,
    /// The bytes of all writes.
    pub written_bytes: u64,
    /// The number of writes.
    pub writes: u64,
    /// The number of metadata operations.
    pub metadata_ops: u64,
    /// The repeated queries of one name. They are a part of `metadata_ops`.
    pub polls: u64,
    /// The calls of `fsync`, and the synchronous writes.
    pub flushes: u64,
    /// The time that all requests together have taken, in microseconds.
    pub wait_us: u64,
}

impl FsUsage {
    /// The counters in the order of the accounting line. A new one goes last.
    fn counters(&mut self) -> [&mut u64; 9] {
        [
            &mut self.read_bytes,
            &mut self.reads,
            &mut self.small_reads,
            &mut self.written_bytes,
            &mut self.writes,
            &mut self.metadata_ops,
            &mut self.polls,
            &mut self.flushes,
            &mut self.wait_us,
        ]
    }

    /// Combines each counter with that of `other`.
    #[must_use]
    pub fn merge(mut self, mut other: FsUsage, combine: fn(u64, u64) -> u64) -> FsUsage {
        for (own, other) in self.counters().into_iter().zip(other.counters()) {
            *own = combine(*own, *other);
        }
        self
    }

    /// The counters with commas between them.
    pub(crate) fn to_word(mut self) -> String {
        self.counters().map(|counter| counter.to_string()).join(",")
    }

    pub(crate) fn from_word(word: &str) -> Option<FsUsage> {
        let mut usage = FsUsage::default();
        let mut numbers = word.split(',');
        for counter in usage.counters() {
            *counter = numbers.next()?.parse().ok()?;
        }
        Some(usage)
    }

    /// The number of all requests.
    pub fn operations(&self) -> u64 {
        [self.reads, self.writes, self.metadata_ops, self.flushes].into_iter().fold(0, u64::saturating_add)
    }

    /// The waiting time in seconds.
    pub fn wait_s(&self) -> f64 {
        self.wait_us as f64 / 1e6
    }

    /// The habits that have slowed a run of `wall_s` seconds on `cores` cores. A healthy run has none.
    pub fn findings(&self, wall_s: u64, cores: u32) -> Vec<Finding> {
        let core_s = wall_s.max(1) as f64 * f64::from(cores.max(1));
        let has_waited = self.wait_s() >= core_s * WAITING_SHARE_MIN;
        let is_costly = |calls: u64, calls_min: u64, per_s_min: f64| {
            let is_main_kind = calls >= self.operations() / 4;
            calls >= calls_min && (calls as f64 >= core_s * per_s_min || (has_waited && is_main_kind))
        };
        let mut findings = Vec::new();
        if is_costly(self.small_reads, CALLS_MIN, TINY_READS_PER_S_MIN) && self.small_reads > self.reads / 2 {
            findings.push(Finding::TinyReads { small_reads: self.small_reads, reads: self.reads });
        }
        let bytes_each = self.written_bytes / self.flushes.max(1);
        if is_costly(self.flushes, FLUSHES_MIN, FLUSHES_PER_S_MIN) && bytes_each < BYTES_PER_FLUSH_MAX {
            findings.push(Finding::Flushes { flushes: self.flushes, bytes_each });
        }
        if is_costly(self.polls, CALLS_MIN, POLLS_PER_S_MIN) && self.polls > self.metadata_ops / 2 {
            findings.push(Finding::Polling { polls: self.polls });
        }
        findings
    }
}

/// A habit that has slowed a job. Its text has the figures and the remedy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Finding {
    /// Most reads were small.
    TinyReads {
        /// See [`FsUsage::small_reads`].
        small_reads: u64,
        /// See [`FsUsage::reads`].
        reads: u64,
    },
    /// The job has flushed after few bytes.
    Flushes {
        /// See [`FsUsage::flushes`].
        flushes: u64,
        /// The mean of the bytes written between two flushes.
        bytes_each: u64,
    },
    /// Most metadata operations have repeated a query.
    Polling {
        /// See [`FsUsage::polls`].
        polls: u64,
    },
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Finding::TinyReads { small_reads, reads } => write!(
                f,
                "The job spent its time on tiny reads: {small_reads} of its {reads} reads asked for at most 4 KB. \
                 Read 1 MB or more at a time, pack small files into one, or copy them to $TMPDIR first."
            ),
            Finding::Flushes { flushes, bytes_each } => write!(
                f,
                "The job spent its time on flushes: it synced its files {flushes} times, after {bytes_each} bytes \
                 on average. Flush once for each checkpoint, or write to $TMPDIR and copy the result at the end."
            ),
            Finding::Polling { polls } => write!(
                f,
                "The job spent its time on polling: it asked for the same file again {polls} times. \
                 Sleep for a second between two checks, or let a dependency start the job when its input is ready."
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NONE: FsUsage = FsUsage {
        read_bytes: 0,
        reads: 0,
        small_reads: 0,
        written_bytes: 0,
        writes: 0,
        metadata_ops: 0,
        polls: 0,
        flushes: 0,
        wait_us: 0,
    };

    #[test]
    fn each_habit_is_named_with_its_figures() {
        let reader = FsUsage { reads: 30_000, small_reads: 29_000, ..NONE };
        assert_eq!(reader.findings(100, 1), [Finding::TinyReads { small_reads: 29_000, reads: 30_000 }]);
        let flusher = FsUsage { writes: 2_000, written_bytes: 200_000, flushes: 2_000, ..NONE };
        assert_eq!(flusher.findings(100, 1), [Finding::Flushes { flushes: 2_000, bytes_each: 100 }]);
        let poller = FsUsage { metadata_ops: 5_000, polls: 4_900, ..NONE };
        assert_eq!(poller.findings(100, 1), [Finding::Polling { polls: 4_900 }]);
        assert!(poller.findings(100, 1)[0].to_string().contains("again 4900 times. Sleep"));
    }

    #[test]
    fn few_calls_count_if_the_job_has_waited_for_them() {
        let reader = FsUsage { reads: 5_000, small_reads: 5_000, ..NONE };
        assert_eq!(reader.findings(100, 1), []);
        assert_eq!(FsUsage { wait_us: 50_000_000, ..reader }.findings(100, 1).len(), 1);
        let flusher = FsUsage { writes: 223, flushes: 223, wait_us: 6_000_000, ..NONE };
        assert_eq!(flusher.findings(7, 1), [Finding::Flushes { flushes: 223, bytes_each: 0 }]);
        assert_eq!(FsUsage { flushes: 99, ..flusher }.findings(7, 1), []);
    }

    #[test]
    fn a_healthy_job_has_no_finding() {
        let wait_us = 90_000_000;
        for (name, usage, wall_s, cores) in [
            ("idle", NONE, 0, 0),
            ("short", FsUsage { reads: 300, small_reads: 300, flushes: 50, wait_us, ..NONE }, 0, 1),
            ("streaming", FsUsage { reads: 900_000, small_reads: 30_000, wait_us, ..NONE }, 100, 1),
            ("checkpoints", FsUsage { written_bytes: 1 << 36, flushes: 2_000, wait_us, ..NONE }, 100, 1),
            ("a check each second", FsUsage { metadata_ops: 3_600, polls: 3_599, ..NONE }, 3_600, 1),
            ("a walk", FsUsage { metadata_ops: 900_000, polls: 9_000, wait_us, ..NONE }, 100, 1),
            ("a log for each rank", FsUsage { flushes: 10_000, wait_us, ..NONE }, 100, 1_000),
        ] {
            assert_eq!(usage.findings(wall_s, cores), [], "{name}");
        }
    }

    #[test]
    fn the_word_keeps_its_order_and_takes_later_counters() {
        let usage = FsUsage::from_word("1,2,3,4,5,6,7,8,9,10").unwrap_or_default();
        assert_eq!([usage.read_bytes, usage.written_bytes, usage.flushes, usage.wait_us], [1, 4, 8, 9]);
        assert_eq!(usage.to_word(), "1,2,3,4,5,6,7,8,9");
        assert_eq!(["", "1,2", "1,2,3,4,5,6,7,8,x"].map(FsUsage::from_word), [None; 3]);
    }
}
