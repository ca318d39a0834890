//! The namespace: the metadata service that stores directories, inodes, sessions and the cluster map.
//!
//! It never reads or writes a chunk. The client's kernel checks the permissions of users, and the namespace repeats the
//! checks that another host's change could have made stale.
//!
//! Each module imports only modules that are above it in this table.
//!
//! | module | owns |
//! |---|---|
//! | [`config`], [`error`], [`metrics`], [`disk`], [`clock`] | settings, errors, counters and small helpers |
//! | [`gates`] | the old cluster versions that the replay of a log asks for |
//! | [`store`] | the database, its keys and its records |
//! | [`command`], [`txn`] | the commands of the log, and the transaction that applies a batch of them |
//! | [`log`], [`context`] | the interface of the log, and the handles that all concepts share |
//! | [`bricks`] | bricks, chains, the cluster map and pending truncations |
//! | [`tree`] | directories, inodes, the trash, quotas, the change journal, layers and the history |
//! | [`coherence`] | sessions, locks, leases and delegations |
//! | [`jobs`] | merges, conversions and rebuilds |
//! | [`reclaim`] | freeing orphans, trash, layers and chunks |
//! | [`snapshots`] | volumes and their snapshots |
//! | [`auth`], [`fsck`] | credentials and access control; check and repair |
//! | [`upgrade`] | the cluster version |
//! | [`backup`], [`skew`] | backups of the running server and their restore; the machines whose clocks are off |
//! | [`load`] | the load that mounts and bricks report |
//! | [`machine`] | the state machine, which passes each command to its concept |
//! | [`raft`] | the replicated log and the set of namespace servers |
//! | [`server`] | start and stop, the dispatch of requests, and leader terms |
//!
//! A concept has up to four folders:
//!
//! - `replicated`: its part of the state machine. This code reads no clock and does no I/O.
//! - `leader`: state that only the leader's memory holds. Clients and bricks rebuild it after an election.
//! - `requests`: the handlers, which read the state or propose commands.
//! - `loops`: the background work.
//!
//! Invariants of the whole service:
//!
//! 1. The leader replies to a mutation only after it is durable (`acknowledged_mutations_survive_a_crash`).
//! 2. A file without a link exists while a session has it open, and is freed afterwards
//!    (`unlinked_files_live_while_open`).
//! 3. Truncated bytes never reappear. The leader replies to a truncation when no live brick has them, and a dead brick
//!    frees them before it rejoins a chain (`dead_brick_truncates_before_it_rejoins`).

pub mod auth;
pub mod backup;
pub mod bricks;
mod clock;
pub mod coherence;
pub mod command;
pub mod config;
pub mod context;
pub mod disk;
pub mod error;
pub mod fsck;
pub mod gates;
pub mod jobs;
mod load;
pub mod log;
pub mod machine;
pub mod metrics;
pub mod raft;
pub mod reclaim;
pub mod server;
mod skew;
pub mod snapshots;
pub mod store;
pub mod tree;
pub mod txn;
pub mod upgrade;

pub use config::Config;
pub use error::Error;
pub use raft::recover::recover;
pub use server::{Running, start};
