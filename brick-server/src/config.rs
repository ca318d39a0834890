//! The settings and limits of a brick.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use store::Limits;
use tokio::sync::Notify;
use wire::brick::RemoteReader;
use wire::id::{BrickId, ClusterId, NodeId};
use wire::net::{CUT_THROUGH_BYTES, Endpoint};
use wire::timing::BrickTiming;

/// One brick to be served.
#[derive(Debug, Clone)]
pub struct Config {
    /// Its directory, formatted.
    pub dir: PathBuf,
    /// Its number; the directory must say the same.
    pub brick: BrickId,
    /// Its cluster; the directory must say the same.
    pub cluster: ClusterId,
    /// The holder of the certificate it is served with.
    pub node: NodeId,
    /// The machine it is in, as people call it.
    pub host: String,
    /// Where it answers. Port 0 takes a free one.
    pub listen: Endpoint,
    /// The namespace servers.
    pub namespaces: Vec<Endpoint>,
    /// Threads that wait for the disk, beside one that takes only small jobs. 1 to 64. Default one for every two
    /// cores, and at least 4.
    pub threads: usize,
    /// How often the brick tells the namespace that it is alive. Default: [`BrickTiming`]'s,
    /// 0.5 s.
    pub heartbeat: Duration,
    /// The brick stops serving when its last acknowledged heartbeat was sent this long ago. The namespace rejects a
    /// brick whose value is not below its own deadline. Default: [`BrickTiming`]'s, 2.0 s.
    pub fence_after: Duration,
    /// Whether a stopping brick tells the namespace, so that other replicas take over at once. Turn it off if all
    /// bricks stop together, or the first to stop needs a resync. Default true.
    pub farewell: bool,
    /// What was acknowledged is made durable at least this often. Default 2 s.
    pub commit_interval: Duration,
    /// After so long, `salvage` finds what is durable without the journal too. Default 1 min.
    pub write_back_interval: Duration,
    /// Writes of at least this many bytes use cut-through, and all replicas prepare them at the same time. The head
    /// prepares smaller ones before it forwards them. Default 64 KiB.
    pub cut_through_bytes: usize,
    /// The rate limit of resync, in bytes per second. Default 64 MiB/s: about half of a gigabit link.
    pub copy_bytes_per_second: u64,
    /// Every block is read against its checksum once in this time. Default 7 days.
    pub scrub_period: Duration,
    /// The scrubber reads at most so many bytes a second. Default 50 MiB/s, which covers 30 TB in a week.
    pub scrub_bytes_per_second: u64,
    /// A fragmented chunk is rewritten when it has not changed for this long. Default 1 day.
    pub defragment_after: Duration,
    /// How often the brick fetches the paths of new files for `salvage`. Default 10 s.
    pub names_pause: Duration,
    /// The pause between two rounds in which it fetches all paths. Default 1 day.
    pub names_period: Duration,
    /// Numbers the store works by.
    pub limits: Limits,
    /// Gets a permit when the leader asks this server for a worker. The bricks of a server should share it.
    pub worker_wanted: Arc<Notify>,
    /// Reads converted files for restricted clients. The bricks of a server should share it. Without one, such reads fail.
    pub remote_reader: Option<Arc<dyn RemoteReader>>,
}

impl Config {
    /// A configuration with defaults for everything that has one.
    pub fn new(
        dir: PathBuf,
        brick: BrickId,
        cluster: ClusterId,
        node: NodeId,
        host: String,
        listen: Endpoint,
        namespaces: Vec<Endpoint>,
    ) -> Config {
        Config {
            dir,
            brick,
            cluster,
            node,
            host,
            listen,
            namespaces,
            threads: (std::thread::available_parallelism().map_or(0, usize::from) / 2).clamp(4, 64),
            heartbeat: BrickTiming::default().heartbeat,
            fence_after: BrickTiming::default().fence_after,
            farewell: true,
            commit_interval: Duration::from_secs(2),
            write_back_interval: Duration::from_secs(60),
            cut_through_bytes: CUT_THROUGH_BYTES,
            copy_bytes_per_second: 64 << 20,
            scrub_period: Duration::from_secs(7 * 24 * 3600),
            scrub_bytes_per_second: 50 << 20,
            defragment_after: Duration::from_secs(24 * 3600),
            names_pause: Duration::from_secs(10),
            names_period: Duration::from_secs(24 * 3600),
            limits: Limits::default(),
            worker_wanted: Arc::default(),
            remote_reader: None,
        }
    }
}

/// The deadline of a request to another brick. A change of the chain ends the wait earlier. A shorter deadline would
/// add retries to the queue of a slow link.
pub const PEER_DEADLINE: Duration = Duration::from_secs(45);
/// The same for a syncing replica, which writes do not need.
pub const SYNCING_DEADLINE: Duration = Duration::from_secs(10);
/// How long a head pipelines an arriving payload. It leaves time to send the payload directly before the client
/// retries.
pub const PIPELINE_DEADLINE: Duration = Duration::from_secs(5);
/// A brick becomes [suspect](crate::cluster::reachability) when a request to it waits longer.
pub const PEER_PATIENCE: Duration = Duration::from_millis(500);
/// The least time between two reports of suspect bricks.
pub const SUSPECT_AGAIN: Duration = Duration::from_millis(200);
/// Longest wait for one answer of the namespace.
pub const NAMESPACE_DEADLINE: Duration = Duration::from_secs(1);
/// A brick reports itself failed after a full disk has blocked its commits for this long.
pub const REFUSED_FOR: Duration = Duration::from_secs(2);
/// A brick reports itself failed after its disk has completed no request for this long. Most controllers reset a disk
/// in less.
pub const SILENT_FOR: Duration = Duration::from_secs(8);
/// The deadline of a registration.
pub const REGISTER_DEADLINE: Duration = Duration::from_secs(11);
/// The longest wait for a chunk lock.
pub const LOCK_DEADLINE: Duration = Duration::from_secs(15);
/// A brick rejects the reads and writes of clients while a job would wait this long for a thread.
pub const OVERLOADED_AFTER: Duration = Duration::from_secs(2);
/// Jobs that wait for a thread of a brick; more are refused as busy.
pub const POOL_JOBS: usize = 8192;
/// The most divergent chunks that a brick tracks. Beyond that it peers again.
pub const DIVERGENT_CHUNKS: usize = 16_384;
/// The most chunks for which a brick keeps recent replies.
pub const REPLY_CHUNKS: usize = 16_384;
/// The most replies that it keeps with each chunk.
pub const REPLIES_A_CHUNK: usize = 16;
/// The most evicted replies that it keeps because their requests may be retried: about 20 MB.
pub const REPLIES_ASIDE: usize = 100_000;
/// The most sessions for which it knows the lowest unanswered request.
pub const REPLY_SESSIONS: usize = 4096;
/// The most pending versions that a replica tracks. Beyond that it peers again.
pub const PENDING_CHUNKS: usize = 65_536;
/// The most chunks in one version query.
pub const VERSIONS_A_QUERY: usize = 1024;
/// A brick remembers at least this many copied chunks, and at most twice as many.
pub const COPIED_CHUNKS: usize = 65_536;
/// The most entries of the dirty-range log: 59 MB, and up to 52 MB more if each is of another chunk.
pub const DIRTY_RANGES: usize = 1 << 19;
/// How long entries are kept while all replicas serve. A replica that dies may lose all writes since its last commit.
pub const DIRTY_RANGES_KEPT: Duration = Duration::from_secs(10);
/// The most chunks for which a replica holds an incomplete patch.
pub const STAGED_CHUNKS: usize = 64;
/// How long it holds one after its last part. On a full brick, overwrites may wait for those blocks.
pub const STAGED_FOR: Duration = Duration::from_secs(20);
/// A replica starts no further chunk of a batch after this long, because the head waits only for [`SYNCING_DEADLINE`].
pub const PATCHING_FOR: Duration = Duration::from_secs(2);
/// Most chunks of one listing.
pub const LIST_MAX: u32 = 4096;
/// The chunks that a truncation lists at a time.
pub const TRIM_PAGE: usize = 256;
/// The most chains in which a brick peers at the same time.
pub const PEERING_CHAINS: usize = 3;
/// Wait before something that failed in the background is tried again.
pub const RETRY_PAUSE: Duration = Duration::from_millis(200);
