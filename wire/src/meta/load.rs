//! The load on the filesystem: what mounts count for each job, VM and user, and what the leader makes of their reports.
//!
//! A mount gives a job's totals to its agent through [`JOB_TOTALS_XATTR`].

use std::ops::AddAssign;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::id::{BrickId, Ino};

/// The pause between two reports of a mount that has requests.
pub const REPORT_EVERY: Duration = Duration::from_secs(2);
/// The most consumers in a report.
pub const MAX_REPORTED_CONSUMERS: usize = 256;
/// The most inodes in a report.
pub const MAX_REPORTED_INODES: usize = 64;
/// The most rows in each list of a [`ClusterLoad`].
pub const MAX_ROWS: usize = 100;
/// The longest name of a VM, in bytes.
pub const MAX_VM_NAME_BYTES: usize = 255;
/// A read of at most this many bytes is small.
pub const SMALL_READ_BYTES: u32 = 4096;
/// In [`IoCounts::weight`], this many bytes count as one call.
const BYTES_PER_CALL: u64 = 64 << 10;

/// The prefix of two virtual extended attributes that every file of a mount has. They need no server. Only root and the
/// user of the mount's process may read them.
///
/// | name after the prefix | reading it |
/// |---|---|
/// | `JOB.TASK` | returns the task's [`IoCounts`] on this mount as a JSON object of under 1 KiB; all are 0 for an unknown task |
/// | `JOB.TASK.forget` | discards those counts, and returns nothing |
///
pub const JOB_TOTALS_XATTR: &str = "system.brickyard.io.";

/// The job or VM that a process belongs to.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Workload {
    /// Neither a job nor a VM.
    #[default]
    Other,
    /// A task of a job.
    Job {
        /// The job's number.
        job: u64,
        /// The task's number, which is 1 unless the job is an array.
        task: u64,
    },
    /// A VM, by its name.
    Vm(String),
}

/// The party for which a request counts.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Consumer {
    /// The user.
    pub uid: u32,
    /// The job or VM, if any.
    pub workload: Workload,
}

/// Counts of the kernel's requests to a mount. In a field named `rates`, each is per second.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IoCounts {
    /// The bytes that were read.
    pub read_bytes: u64,
    /// The reads.
    pub reads: u64,
    /// The reads that asked for at most [`SMALL_READ_BYTES`].
    pub small_reads: u64,
    /// The bytes that were written.
    pub written_bytes: u64,
    /// The writes.
    pub writes: u64,
    /// The lookups, opens, listings and locks, and the queries and changes of entries and attributes.
    pub metadata_ops: u64,
    /// The metadata operations that created a file, a directory or a link.
    pub creates: u64,
    /// The metadata operations with which a thread repeated the same few queries, and did nothing else.
    pub polls: u64,
    /// The calls of `fsync`, and the synchronous writes.
    pub flushes: u64,
    /// The time that all requests took, in microseconds. Concurrent requests add up.
    pub wait_us: u64,
}

impl IoCounts {
    /// Combines each count with the same count of `other`.
    fn zip(self, other: IoCounts, combine: impl Fn(u64, u64) -> u64) -> IoCounts {
        IoCounts {
            read_bytes: combine(self.read_bytes, other.read_bytes),
            reads: combine(self.reads, other.reads),
            small_reads: combine(self.small_reads, other.small_reads),
            written_bytes: combine(self.written_bytes, other.written_bytes),
            writes: combine(self.writes, other.writes),
            metadata_ops: combine(self.metadata_ops, other.metadata_ops),
            creates: combine(self.creates, other.creates),
            polls: combine(self.polls, other.polls),
            flushes: combine(self.flushes, other.flushes),
            wait_us: combine(self.wait_us, other.wait_us),
        }
    }

    /// The rates of counts that took `interval`, rounded to the nearest number.
    #[must_use]
    pub fn per_second(self, interval: Duration) -> IoCounts {
        self.zip(self, |count, _| (count as f64 / interval.as_secs_f64()).round() as u64)
    }

    /// The sum of reads, writes, metadata operations and flushes.
    pub fn calls(&self) -> u64 {
        [self.reads, self.writes, self.metadata_ops, self.flushes].into_iter().fold(0, u64::saturating_add)
    }

    /// The measure by which one consumer is busier than another: its calls, and one more for each 64 KiB.
    pub fn weight(&self) -> u64 {
        self.calls().saturating_add(self.read_bytes.saturating_add(self.written_bytes) / BYTES_PER_CALL)
    }

    /// The mean time of a call in microseconds, or 0 without calls.
    pub fn mean_latency_us(&self) -> u64 {
        self.wait_us.checked_div(self.calls()).unwrap_or(0)
    }
}

impl AddAssign for IoCounts {
    fn add_assign(&mut self, other: IoCounts) {
        *self = self.zip(other, u64::saturating_add);
    }
}

/// The busiest `most` rows that have any call, with the busiest first.
pub fn busiest<K>(rows: impl IntoIterator<Item = (K, IoCounts)>, most: usize) -> Vec<(K, IoCounts)> {
    let mut rows: Vec<_> = rows.into_iter().filter(|(_, counts)| counts.weight() > 0).collect();
    rows.sort_by_key(|(_, counts)| std::cmp::Reverse(counts.weight()));
    rows.truncate(most);
    rows
}

/// The operations on the leader's table of the load.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LoadRequest {
    /// Replaces the last report of the caller's session. -> `Done`
    Report(LoadReport),
    /// Reads the load of the cluster. It needs no session. -> `Load`
    Read {
        /// Lists only the directories of this user.
        paths_of: Option<u32>,
    },
}

/// An inode that a user's requests were about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct UsedInode {
    /// The user.
    pub uid: u32,
    /// A directory, or a file that counts for its directory.
    pub ino: Ino,
}

/// The rates of one mount since its last report.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadReport {
    /// The busiest consumers, at most [`MAX_REPORTED_CONSUMERS`].
    pub consumers: Vec<(Consumer, IoCounts)>,
    /// The busiest inodes, at most [`MAX_REPORTED_INODES`].
    pub inodes: Vec<(UsedInode, IoCounts)>,
}

/// The present load of the cluster. Each list has at most [`MAX_ROWS`] rows, with the busiest first. All counts are per
/// second. Names and paths come from users and clients, and may contain any character.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterLoad {
    /// The rates of all mounts. They give the throughput and the [mean latency](IoCounts::mean_latency_us).
    pub total: IoCounts,
    /// The tasks of jobs, the VMs, and each user's other processes.
    pub consumers: Vec<ConsumerLoad>,
    /// The users, each with all jobs and VMs.
    pub users: Vec<(u32, IoCounts)>,
    /// The hosts. The name of a restricted client's host ends with the id of its credential.
    pub hosts: Vec<(String, IoCounts)>,
    /// The directories. A credential that [hides files](crate::net::Restrictions::hides_files) gets none.
    pub directories: Vec<DirectoryLoad>,
    /// The disks of the bricks.
    pub disks: Vec<DiskLoad>,
}

/// The load of a consumer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsumerLoad {
    /// The consumer.
    pub consumer: Consumer,
    /// The host on which it is busiest.
    pub host: String,
    /// Its rates on all hosts.
    pub rates: IoCounts,
}

/// An estimate of one user's load on a directory and on the files in it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryLoad {
    /// The path from the root of the filesystem.
    pub path: Bytes,
    /// The user.
    pub uid: u32,
    /// The rates.
    pub rates: IoCounts,
}

/// What a brick's disk has done in about the last second.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DiskActivity {
    /// The part of the time in which it had a request outstanding.
    pub busy_percent: u8,
    /// The reads, writes and flushes that it completed per second.
    pub requests: u32,
}

/// The load of a brick's disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskLoad {
    /// The brick.
    pub brick: BrickId,
    /// Its host.
    pub host: String,
    /// The activity of its disk.
    pub activity: DiskActivity,
}
