//! The messages between the old process and its successor.
//!
//! ```text
//! old process                      successor
//!      ── Offer ───────────────────────>
//!      <─────────────── Answer::Connected
//!      ── State ───────────────────────>
//!      <─────────────────── Answer::Ready
//!      ── Go ──────────────────────────>
//! ```
//!
//! All releases share the messages other than [`State`]. Those may gain fields, which an older reader ignores.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use wire::id::NodeId;
use wire::net::Endpoint;

use crate::mount::fs::SavedAdapter;
use crate::mount::kernel::{SavedConnection, SavedReply};
use crate::saved::Slot;

/// The format of the state that this program writes and reads.
pub(super) const FORMAT: u32 = 1;
/// The time in which a successor has to start and reach the leader.
pub(super) const START_LIMIT: Duration = Duration::from_secs(20);
/// The longest time for which the old process pauses programs.
pub(super) const PAUSE_LIMIT: Duration = Duration::from_secs(5);

/// The files from which a mount's first process was started. Each successor passes them on.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Origin {
    /// The program's path.
    pub program: PathBuf,
    /// The credential's path.
    pub credential: PathBuf,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Offer {
    pub(super) origin: Origin,
    pub(super) client: NodeId,
    pub(super) host: String,
    pub(super) mount: String,
    pub(super) servers: Vec<Endpoint>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Answer {
    /// The successor has reached the leader, and reads these formats.
    Connected {
        formats: Vec<u32>,
    },
    /// It has built its tables.
    Ready,
    Failed(String),
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct State {
    pub(super) format: u32,
    /// The mount point, and the mount's device number.
    pub(super) point: (OsString, String),
    pub(super) connection: SavedConnection,
    pub(super) adapter: SavedAdapter,
    /// The descriptors of the program around the mount, by name.
    pub(super) descriptors: BTreeMap<String, Slot>,
    /// The request that began the handover.
    pub(super) request: SavedReply,
    /// The start of the pause, in the time since boot.
    pub(super) paused_at: Duration,
}

/// The commit point.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Go {}
