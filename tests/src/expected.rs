//! The warnings and errors that each kind of fault causes. A test passes those of its faults to `allow_logs`.
//!
//! Which of a group's messages appear depends on the moment of the fault. A message that only one test expects is named there.

/// The patterns of one kind of fault, as [`fits`](crate::logs::fits) reads them.
pub type Messages = &'static [&'static str];

/// A namespace server or a brick is killed, paused or cut off.
pub const OUTAGE: Messages = &[
    "a brick's process has ended",
    "a brick missed its heartbeat deadline",
    "a brick sends heartbeats but",
    "a brick is unreachable at its address",
    "a brick's disk is slow",
    "a live brick is unreachable from this client",
    "two bricks cannot reach each other",
    "registration rejected: the namespace can't reach it",
    "cannot resync a replica",
    "reading from another replica",
    "chains are unavailable",
    "the namespace has no leader",
    "truncated the torn end that a crash left",
    "stopped with requests in flight",
    "an operation hangs",
    "could not .*; retrying",
    "could not .*; trying again",
    "could not record completed truncations",
    "could not release a write lease",
    "could not end the session",
    "stopped trying to cancel a failed write",
    "the session has ended; opening a new one",
    "the session ended before this request was answered",
    "a conversion or a rebuild has failed",
    "could not convert a file",
    "could not rebuild all fragments",
    "could not start the worker",
    "the worker did not stop cleanly",
    "the scrub was interrupted",
];

/// A mount is killed, paused or cut off, and loses its session.
pub const EVICTION: Messages = &[
    "could not renew the session",
    "the session has ended; opening a new one",
    "the session ended before this request was answered",
    "a lock is lost",
    "evicting a session that has not released a broken lock",
    "guarded data could not be written before its lock expires",
    "could not sync a file whose data the bricks have received",
    "a read fails, because the kernel may have a wrong size",
    "unmounting a mount whose process has died",
    "aborted a mount that was still in use",
    "unmounting takes too long",
    "the kernel has not released the mount",
];

/// A mount gives up changes that it has buffered.
pub const LOST_WRITES: Messages = &["written data is lost", "a metadata operation is lost"];

/// Blocks on a brick are corrupt.
pub const CORRUPTION: Messages = &[
    "repaired blocks",
    "repaired a fragment",
    "could not repair corrupt blocks yet",
    "a block is corrupt, and no reachable replica has a good copy",
    "a fragment is corrupt, short or absent",
    "a fragment differs from the hash in its header",
    "a rebuild skips a bad fragment",
    "cannot rebuild a fragment",
    "reading from another replica",
];

/// The disk of a brick fails or vanishes.
pub const FAILED_DISK: Messages = &[
    "the brick's disk failed",
    "a brick reports that it can no longer serve",
    "a brick whose disk failed is not closed yet",
    "could not reopen the brick yet",
    "could not save the cluster map",
    "could not save the free list",
    "a brick's directory is missing",
    "this server's other bricks continue",
];

/// The disk of a brick is full.
pub const FULL_DISK: Messages =
    &["the disk is full", "a brick reports that it can no longer serve", "could not save the free list"];

/// The last replica of a chain is gone.
pub const LOST_CHAIN: Messages = &[
    "while it had the only complete copy of this chain",
    "a chain has no serving replica",
    "a client has found that data of a file is lost",
];

/// A brick comes back with an old or a foreign disk.
pub const WRONG_DISK: Messages =
    &["registration rejected", "admitting a rolled-back disk", "the disk counts as rolled back"];

/// The namespace goes back to an earlier state.
pub const ROLLBACK: Messages = &[
    "a brick has seen a map that this state does not know",
    "adopted the newest map that bricks have seen",
    "registration rejected: the namespace's state is older",
];

/// A master, an agent or a supervisor loses its host or its mount.
pub const FAILOVER: Messages = &[
    "breaking the lock of a holder whose heartbeat is stale",
    "still waiting for the lock",
    "a late heartbeat was not repeated",
    "the host is down: it has sent no heartbeat",
    "the run is lost with its host",
    "its supervisor vanished",
    "the master restarts every second",
    "the standby cannot follow the journal",
    "the clean-up is incomplete",
    "the agent tries again",
    "the agent waits",
    "the supervisor tries again",
    "the VMs are tried again",
    "the service's records are out of date",
    "the command was killed",
    // Any call fails with one of these when the mount's process has died.
    "Software caused connection abort (os error 103)",
    "Transport endpoint is not connected (os error 107)",
];

/// The command of a service fails.
pub const FAILED_SERVICE: Messages =
    &["the service has failed on this host", "restarting the service", "the instance keeps running"];
