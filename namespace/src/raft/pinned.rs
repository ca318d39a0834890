//! Compares the Raft log's records and the messages between namespace servers with the files in `pinned/`.
//!
//! Both contain types of `openraft`, whose serde layout may change in any of its releases.
#![allow(clippy::unwrap_used)]

use std::path::{Path, PathBuf};

use wire::handshake::PROTOCOL_VERSION;
use wire::schema::{Allowed, Schema};

use super::journal::FORMAT;
use super::peers::{Answer, Message};
use super::types::{Entry, LogId, Membership, Vote};

fn pinned(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("pinned").join(name)
}

#[test]
fn raft_log_records_are_pinned() {
    let mut schema = Schema::default();
    schema.add::<(Entry, Vote, LogId, Membership)>().unwrap();
    schema.assert_pinned(&pinned("raft-log.txt"), &format!("Raft log format {FORMAT}"), Allowed::NewVariants);
}

#[test]
fn raft_messages_are_pinned() {
    let mut schema = Schema::default();
    schema.add::<(Message, Answer)>().unwrap();
    schema.assert_pinned(
        &pinned("raft-protocol.txt"),
        &format!("protocol {PROTOCOL_VERSION}"),
        Allowed::Nothing,
    );
}
