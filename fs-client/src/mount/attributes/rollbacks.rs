//! `user.brickyard.rollbacks`: a count that grows with every rollback of the namespace. Every file has this virtual extended
//! attribute, and none lists it. Programs that work through the mount learn from it that their files are older than
//! their own actions.

use bytes::Bytes;

use crate::client::Client;

pub(in crate::mount) const NAME: &[u8] = b"user.brickyard.rollbacks";

/// The session numbers that the namespace skips and blocks at a rollback. It issues fewer in its whole life.
const SESSIONS_PER_ROLLBACK: u64 = 1 << 32;

pub(in crate::mount) fn get(client: &Client) -> Bytes {
    let highest_blocked = client.map().blocked.each().last().map_or(0, |(_, last, _)| last.0);
    (highest_blocked / SESSIONS_PER_ROLLBACK).to_string().into()
}
