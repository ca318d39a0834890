//! Compares the encoding of every message with the files in `pinned/`.
#![allow(clippy::unwrap_used)]

use std::path::{Path, PathBuf};

use crate::brick::{BrickCall, BrickReply};
use crate::handshake::{AnswerBody, HelloBody};
use crate::join::{JOIN_VERSION, JoinAnswer, JoinRequest};
use crate::meta::{MetaCall, MetaReply, ReadLeaseGrant, ReadLeaseRequest};
use crate::schema::{Schema, assert_pinned};
use crate::status::Status;

fn pinned() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("pinned")
}

#[test]
fn every_message_is_pinned() {
    assert_pinned(&pinned(), "protocol", |schema| {
        schema.add::<MetaCall>()?.add::<Result<MetaReply, Status>>()?;
        schema.add::<BrickCall>()?.add::<Result<BrickReply, Status>>()?;
        // The last two travel as the payload of a metadata call.
        schema.add::<(HelloBody, AnswerBody)>()?.add::<(ReadLeaseRequest, ReadLeaseGrant)>()
    });
}

/// A joining machine knows no cluster version, so these messages have a number of their own.
#[test]
fn join_messages_are_pinned() {
    let lines = Schema::default().add::<(JoinRequest, JoinAnswer)>().unwrap().lines();
    let current = format!("join protocol {JOIN_VERSION}\n{}\n", lines.join("\n"));
    assert_eq!(current, std::fs::read_to_string(pinned().join("join.txt")).unwrap());
}
