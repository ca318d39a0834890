//! `user.brickyard.rollbacks`: a count that grows with every rollback of the namespace. Every file has this virtual extended
//! attribute, and none lists it. Programs that work through the mount learn from it that their files are older than
//! their own actions.

use bytes::Bytes;

use crate::client::Client;

pub(in crate::mount) const NAME: &[u8] = b"user.brickyard.rollbacks";

pub(in crate::mount) fn get(client: &Client) -> Bytes {
    client.map().rollbacks().to_string().into()
}
