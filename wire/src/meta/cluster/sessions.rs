//! Client sessions: their options, and what the namespace grants.

use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};

use crate::id::{BootId, SessionId};
use crate::map::ClusterMap;
use crate::meta::{ClockReading, ServerInfo};

/// The mount point in the session of a brick server's worker. No path equals it.
pub const WORKER_MOUNT: &str = "(worker)";

/// Whether a mount shares the cluster with other mounts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Sharing {
    /// An exclusive mount: no other session can start. The kernel's cached entries, attributes and pages are always
    /// valid, so the kernel keeps them.
    Sole,
    /// A shared mount. The kernel asks the client for entries and attributes each time. It drops a file's pages at each
    /// open, and when it sees a new modification time.
    Shared,
}

/// How soon an unresponsive client can lose its locks and leases to another client that needs them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum SessionClass {
    /// Late enough to tolerate stalls of a loaded host or of the network.
    #[default]
    Standard,
    /// Soon, for services that fail over to another host.
    Ha,
}

/// Orders a process's attempts to open a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionAttempt {
    /// A random id of the process.
    pub incarnation: BootId,
    /// Increases with each attempt of that process.
    pub number: u64,
}

impl SessionAttempt {
    /// The next attempt of this process.
    pub fn next() -> SessionAttempt {
        static INCARNATION: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(()));
        static ATTEMPTS: AtomicU64 = AtomicU64::new(0);
        SessionAttempt { incarnation: BootId(*INCARNATION), number: ATTEMPTS.fetch_add(1, Ordering::Relaxed) }
    }
}

/// A newly opened session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionGrant {
    /// Its id.
    pub session: SessionId,
    /// It expires after this long without a renewal, in milliseconds.
    pub ttl_ms: u32,
    /// The interval between renewals, in milliseconds.
    pub renew_ms: u32,
    /// The current map.
    pub map: ClusterMap,
}

/// The part of a renewal that saves a mount two further requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenewalQuery {
    /// The last measured offset of the caller's system clock: see [`ClockReading::offset_ms`].
    pub clock_offset_ms: Option<i64>,
}

/// The answer to a [`RenewalQuery`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenewalNews {
    /// The leader's clocks.
    pub clock: ClockReading,
    /// The namespace servers.
    pub servers: Vec<ServerInfo>,
}
