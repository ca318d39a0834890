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

/// The format of the state of a mount that uses only `/dev/fuse`.
pub(super) const FORMAT: u32 = 1;
/// The format with the queues of FUSE over io_uring.
pub(super) const FORMAT_WITH_QUEUES: u32 = 2;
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

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// 0.4.0 refuses a field that it lacks, and a mount goes back to it until the finalization.
    #[test]
    fn format_1_has_exactly_the_fields_of_0_4_0() {
        let released = include_str!("../../../../tests/released/0.4.0/handover.json");
        let mut released: Value = serde_json::from_str(released).unwrap();
        // The recorded mount had none of these. They have the form that 0.4.0's source gives them.
        for (part, value) in [
            (
                "client/files/inodes/0/failures",
                json!({ "count": 1, "is_unreported": true, "rule": "NoSpace", "text": "full" }),
            ),
            ("client/namespace/delegations/losses/of", json!({ "7": { "number": 1, "is_told": false } })),
            ("process_trees/trees/0/3", json!({ "Cgroup": "/job" })),
            ("shared_memory", json!([7])),
        ] {
            *released.pointer_mut(&format!("/state/adapter/{part}")).unwrap() = value;
        }
        let offer = Offer::deserialize(&released["offer"]).unwrap();
        assert_eq!(offer.servers.len(), 3);
        let state = State::deserialize(&released["state"]).unwrap();
        assert_eq!(state.format, FORMAT);
        assert_eq!(serde_json::to_value(&state).unwrap(), released["state"]);
    }
}
