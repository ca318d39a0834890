//! The settings of the client and of the mount.

use std::path::PathBuf;
use std::time::Duration;

use wire::id::NodeId;
pub use wire::meta::{SessionClass, Sharing};
use wire::net::Endpoint;

/// The growing buffers of a mount take at most the memory divided by this.
const MEMORY_DIVISOR: usize = 16;

/// The settings of a [`Client`](crate::Client). [`ClientConfig::new`] gives the defaults.
#[derive(Debug, Clone)]
pub struct ClientConfig {
    /// The client's id, which stays the same across restarts. Opening a session ends the earlier session with this id.
    pub client: NodeId,
    /// The host name, for display.
    pub host: String,
    /// The mount point, for display.
    pub mount: String,
    /// The namespace servers, at least one. The client tries them in turn.
    pub namespaces: Vec<Endpoint>,
    /// Whether other clients may change the files. Default [`Sharing::Shared`].
    pub sharing: Sharing,
    /// How soon the namespace may evict the session when it is unresponsive. Default [`SessionClass::Standard`].
    pub class: SessionClass,
    /// How long the client retries an operation before it fails with an I/O error. Time that the first attempt spends
    /// queued behind transfers that make progress does not count. The time begins again whenever a server that the
    /// operation waits for shows that it is overloaded. Default 60 s.
    pub deadline: Duration,
    /// The timeout of one attempt. It triples for a write, a commit and the read of a MiB. A commit that times out
    /// gets two more attempts, each three times as long as the one before. Default 10 s.
    pub attempt_timeout: Duration,
    /// The limit on buffered and in-flight bytes that the bricks have not acknowledged, over all files. Writers block
    /// beyond it. At least 2 MiB. Default 64 MiB.
    pub window_bytes: usize,
    /// The same limit for one file. At least 2 MiB. Default 32 MiB.
    pub file_window_bytes: usize,
    /// The limit on acknowledged bytes that are not durable yet, over all files. Beyond it the client asks the bricks
    /// to commit. Beyond twice the limit, writers block. Default 64 MiB.
    pub uncommitted_bytes: usize,
    /// The limit on in-flight writes of at least 64 KiB. Smaller writes have a separate limit of the same size. Default
    /// 64.
    pub flights: usize,
    /// How many times their configured size the four limits above and the two read-ahead limits may reach. They grow
    /// while more than 640 MiB or 6,400 small writes complete in a second, and shrink afterwards. Default 1. For a
    /// mount, the buffers may take a sixteenth of the memory.
    pub max_growth: u16,
    /// Whether a write through a direct handle returns when it is buffered, as other writes do. Otherwise it waits until
    /// the replicas have it. Default false.
    pub buffers_direct_writes: bool,
    /// Without a quorum of namespace servers, the client becomes read-only and returns data that may be old.
    pub reads_stale: bool,
    /// The age at which writes are sent, committed and flushed, even without `fsync`. Default 1 s.
    pub flush_age: Duration,
    /// The same for the age of acknowledged data, and the idle time after which an open file releases its write lease.
    /// Default 5 s.
    pub commit_age: Duration,
    /// The interval at which the client reports, in one batch, closed files that have nothing to flush. Default 0: at
    /// once.
    pub closes_every: Duration,
    /// The size limit of inline data, in bytes. 0 disables inline data, and
    /// [`MAX_INLINE_BYTES`](wire::meta::MAX_INLINE_BYTES) caps the value. The client stores data inline only if the
    /// namespace has at least as many servers as a chain has replicas. Default 4096.
    pub kept_bytes: usize,
    /// The read-ahead limit of one handle, in bytes. It spans several chunks, so that their chains share the work.
    /// Default 32 MiB.
    pub readahead_handle_bytes: u64,
    /// The read-ahead limit of all handles together, in bytes. Default 64 MiB.
    pub readahead_bytes: usize,
    /// How many large files a mount may read at a time without the kernel's page cache. 0 disables this. Each file may
    /// take up to 80 MiB of extra memory. Such a read does not show the kernel that another machine has changed the
    /// file, which mappings and asynchronous reads depend on. Default 0.
    pub streams: u16,
}

impl ClientConfig {
    /// The defaults.
    pub fn new(client: NodeId, namespaces: Vec<Endpoint>) -> Self {
        Self {
            client,
            host: String::new(),
            mount: String::new(),
            namespaces,
            sharing: Sharing::Shared,
            class: SessionClass::Standard,
            deadline: Duration::from_secs(60),
            attempt_timeout: Duration::from_secs(10),
            window_bytes: 64 << 20,
            file_window_bytes: 32 << 20,
            uncommitted_bytes: 64 << 20,
            flights: 64,
            max_growth: 1,
            buffers_direct_writes: false,
            reads_stale: false,
            flush_age: Duration::from_secs(1),
            commit_age: Duration::from_secs(5),
            closes_every: Duration::ZERO,
            kept_bytes: wire::meta::MAX_INLINE_BYTES,
            readahead_handle_bytes: 32 << 20,
            readahead_bytes: 64 << 20,
            streams: 0,
        }
    }

    /// The defaults for a mount, where no program waits until its last close has reached the namespace.
    pub fn for_mount(client: NodeId, namespaces: Vec<Endpoint>) -> Self {
        let plain = Self::new(client, namespaces);
        let buffers = plain.window_bytes + 2 * plain.uncommitted_bytes + plain.readahead_bytes;
        let growth = wire::memory::limit_bytes() / MEMORY_DIVISOR / buffers;
        let max_growth = u16::try_from(growth).unwrap_or(u16::MAX).max(1);
        Self { closes_every: Duration::from_millis(20), max_growth, ..plain }
    }
}

/// The settings of a [`Mount`](crate::Mount).
#[derive(Debug, Clone)]
pub struct MountConfig {
    /// The source that `/proc/mounts`, `df` and `findmnt` show. Default `brickyard`.
    pub source: String,
    /// The directory of the filesystem to mount. Default `/`.
    pub root: PathBuf,
    /// That directory is bind-mounted from within the connection, so that the kernel caches its ACL. The mount table then
    /// shows the root `/bindroot`. It needs root. Default false.
    pub binds_root: bool,
    /// Whether users other than the mounting one have access. It needs root. Default true.
    pub allow_other: bool,
    /// Nothing can be changed through the mount. Default false.
    pub read_only: bool,
    /// Reading a file does not update its access time. Default false.
    pub no_atime: bool,
    /// Reading a directory does not update its access time. Default false.
    pub no_dir_atime: bool,
    /// Set-user-ID programs on the mount have no effect. Default false.
    pub no_suid: bool,
    /// Device files on the mount cannot be opened as devices. Default false.
    pub no_dev: bool,
    /// Programs on the mount can't be run. Default false.
    pub no_exec: bool,
    /// A write is durable when it returns, as if every file were opened with `O_SYNC`. Default false.
    pub sync: bool,
    /// A metadata operation is durable when it returns. `sync` and [`SessionClass::Ha`] imply this.
    /// Otherwise the mount takes delegations of directories that no other machine uses, and changes them without
    /// waiting for the namespace. A machine that crashes may then lose its last operations, unless `fsync` followed
    /// them. Default false.
    pub dir_sync: bool,
    /// Whether a mount with [`Sharing::Sole`] follows `dir_sync`. Otherwise it acts as if that were set. Default false.
    pub delegates_when_sole: bool,
    /// Symbolic links on the mount are not followed. Linux before 5.10 ignores this. Default false.
    pub no_symlink_follow: bool,
    /// SELinux options for the kernel, such as `context="..."`. Only root can set them. Default none.
    pub contexts: Vec<String>,
    /// A directory with entries may be mounted over. Default false.
    pub allow_non_empty: bool,
    /// The most threads that read the kernel's requests. Two always do, and the load calls the others. Default one per
    /// core.
    pub threads: usize,
    /// The limit on the kernel's background requests (read-ahead, asynchronous direct I/O, release) in flight. Default
    /// 64 per core, and at least 128.
    pub max_background: u16,
    /// The kernel's read-ahead, in KiB. The kernel also reads this much around each page fault of a mapping. Default 512.
    pub kernel_readahead_kib: u32,
    /// How long [`Mount::stop`](crate::Mount::stop) waits for the flush, and then for the kernel to release the mount,
    /// before it aborts the connection. Default 10 s each.
    pub stop_timeout: Duration,
}

impl MountConfig {
    /// See [`MountConfig::dir_sync`].
    pub(crate) fn takes_delegations(&self, sharing: Sharing) -> bool {
        !self.dir_sync && !self.sync && (sharing == Sharing::Shared || self.delegates_when_sole)
    }
}

impl Default for MountConfig {
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(2, usize::from);
        Self {
            source: "brickyard".to_owned(),
            root: PathBuf::from("/"),
            binds_root: false,
            allow_other: true,
            read_only: false,
            no_atime: false,
            no_dir_atime: false,
            no_suid: false,
            no_dev: false,
            no_exec: false,
            sync: false,
            dir_sync: false,
            delegates_when_sole: false,
            no_symlink_follow: false,
            contexts: Vec::new(),
            allow_non_empty: false,
            threads: cores,
            max_background: u16::try_from(64 * cores.max(2)).unwrap_or(u16::MAX),
            kernel_readahead_kib: 512,
            stop_timeout: Duration::from_secs(10),
        }
    }
}
