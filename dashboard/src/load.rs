//! The present load on the filesystem, as plain data. It has no paths, because every viewer sees all of it.

/// What programs ask of the mounts, per second.
#[derive(Debug, Clone, Copy, Default)]
pub struct Rates {
    /// The bytes that are read.
    pub read_bytes: u64,
    /// The bytes that are written.
    pub written_bytes: u64,
    /// The metadata operations.
    pub metadata_ops: u64,
    /// The flushes.
    pub flushes: u64,
    /// The mean time of a call in microseconds. `None` without calls.
    pub latency_us: Option<u64>,
}

/// What a consumer's processes belong to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Workload {
    /// A job with all its tasks.
    Job(u64),
    /// A VM, by its name.
    Vm(String),
    /// Neither a job nor a VM.
    Other,
}

/// A job, a VM, or the other processes of a user.
#[derive(Debug, Clone)]
pub struct Consumer {
    /// The job or VM.
    pub workload: Workload,
    /// Whether the administrator has limited its I/O, or that of its user.
    pub is_limited: bool,
    /// The user's name, or else the number.
    pub user: String,
    /// The host on which it is busiest.
    pub host: String,
    /// Its part of the whole load, in percent.
    pub share: u64,
    /// Its rates on all hosts.
    pub rates: Rates,
}

/// The load of the cluster.
#[derive(Debug, Clone, Default)]
pub struct Load {
    /// The rates of all mounts.
    pub total: Rates,
    /// The largest consumers, with the busiest first.
    pub consumers: Vec<Consumer>,
    /// The limits that the administrator has set.
    pub limits: Vec<wire::io_limit::IoLimit>,
}
