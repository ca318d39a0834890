//! Compares the Raft log's records and the messages between namespace servers with the files in `pinned/`.
//!
//! Both contain types of `openraft`, whose serde layout may change in any of its releases.

use std::path::{Path, PathBuf};

use wire::schema::{Schema, assert_pinned};

use super::peers::{Answer, Message};
use super::types::{Entry, LogId, Membership, Vote};

fn pinned() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("pinned")
}

#[test]
fn raft_log_records_are_pinned() {
    assert_pinned(&pinned(), "raft-log", Schema::add::<(Entry, Vote, LogId, Membership)>);
}

#[test]
fn raft_messages_are_pinned() {
    assert_pinned(&pinned(), "raft-protocol", Schema::add::<(Message, Answer)>);
}
