//! Compares the encoding of every message with the files in `pinned/`.
#![allow(clippy::unwrap_used)]

use std::path::{Path, PathBuf};

use crate::brick::BrickProtocol;
use crate::handshake::{AnswerBody, HelloBody, PROTOCOL_VERSION};
use crate::join::{JOIN_VERSION, JoinAnswer, JoinRequest};
use crate::meta::{MetaProtocol, ReadLeaseGrant, ReadLeaseRequest};
use crate::net::Protocol;
use crate::schema::{Allowed, Schema};
use crate::status::Status;

fn pinned(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("pinned").join(name)
}

fn add_protocol<P: Protocol>(schema: &mut Schema) {
    schema.add::<P::Request>().unwrap().add::<Result<P::Reply, Status>>().unwrap();
}

#[test]
fn every_message_is_pinned() {
    let mut schema = Schema::default();
    add_protocol::<MetaProtocol>(&mut schema);
    add_protocol::<BrickProtocol>(&mut schema);
    schema.add::<(HelloBody, AnswerBody)>().unwrap();
    // These two travel as the payload of a metadata call.
    schema.add::<(ReadLeaseRequest, ReadLeaseGrant)>().unwrap();
    schema.assert_pinned(&pinned("protocol.txt"), &format!("protocol {PROTOCOL_VERSION}"), Allowed::Nothing);
}

#[test]
fn join_messages_are_pinned() {
    let mut schema = Schema::default();
    schema.add::<(JoinRequest, JoinAnswer)>().unwrap();
    schema.assert_pinned(&pinned("join.txt"), &format!("join protocol {JOIN_VERSION}"), Allowed::Nothing);
}
