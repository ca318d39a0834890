//! `user.brickyard.cluster_version`: the cluster version in this mount's map. Every file has this virtual extended
//! attribute, and none lists it. Programs that work through the mount gate their own formats by it.

use bytes::Bytes;

use crate::client::Client;

pub(in crate::mount) const NAME: &[u8] = b"user.brickyard.cluster_version";

pub(in crate::mount) fn get(client: &Client) -> Bytes {
    client.map().version().to_string().into()
}
