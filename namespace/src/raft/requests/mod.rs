//! Requests between servers, changes of the membership, and reads without a quorum.

mod membership;
mod stale_reads;
