//! The record of the cluster map.
//!
//! | format | since | change |
//! |---|---|---|
//! | 4 | 0.1.0 | the first of a release |
//! | 5 | 0.2.0 | adds compact tables and revoked credentials |
//! | 6 | 0.3.0 | protocol version 4: adds the cluster version and pools |
//! | 7 | 0.4.0 | protocol version 5 |
//! | 8 | 0.5.0 | protocol version 6 |
//!
//! A map has the lowest format from 5 on that holds it (`maps_are_golden`).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use wire::codec;
use wire::ended::EndedSessions;
use wire::id::{BrickId, ChainId, ClusterId, MapEpoch};
use wire::layout::TableVersion;
use wire::map::{BrickInfo, Chain, ClusterMap};
use wire::version::FORMAT_BASE;

use crate::error::Error;
use crate::store::records::{decode_from, encode_from};

/// The format of a map of [`FORMAT_BASE`].
pub const MAP_FORMAT: u8 = 5;

/// A map of format 4. The Raft log of 0.1.0 may contain one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MapV4 {
    cluster: ClusterId,
    epoch: MapEpoch,
    replicas: u8,
    bricks: BTreeMap<BrickId, BrickInfo>,
    chains: BTreeMap<ChainId, Chain>,
    tables: BTreeMap<TableVersion, Vec<ChainId>>,
    blocked: EndedSessions,
    current: Option<TableVersion>,
    inodes_below: u64,
    reign: u64,
}

impl From<MapV4> for ClusterMap {
    fn from(old: MapV4) -> ClusterMap {
        let MapV4 { cluster, epoch, replicas, bricks, chains, tables, blocked, current, inodes_below, reign } =
            old;
        let empty = ClusterMap::with_version(cluster, replicas, FORMAT_BASE);
        ClusterMap { epoch, bricks, chains, tables, blocked, current, inodes_below, reign, ..empty }
    }
}

/// Encodes a map.
///
/// # Errors
/// The encoder's signature allows an error, but no map causes one.
pub fn encode_map(map: &ClusterMap) -> Result<Vec<u8>, Error> {
    encode_from(MAP_FORMAT, map)
}

/// Decodes a map. `key` is used only in errors.
///
/// # Errors
/// The format is unknown, or the bytes are invalid.
pub fn decode_map(key: &[u8], bytes: &[u8]) -> Result<ClusterMap, Error> {
    let corrupt = |detail: String| Error::Corrupt { key: key.escape_ascii().to_string(), detail };
    match bytes.split_first() {
        Some((4, body)) => codec::decode_body::<MapV4>(FORMAT_BASE, body)
            .map(ClusterMap::from)
            .map_err(|error| error.to_string()),
        _ => decode_from(MAP_FORMAT, bytes),
    }
    .map_err(corrupt)
}

/// Decodes only the epoch of a map, which is the second field in every format.
///
/// # Errors
/// The bytes are not a map.
pub fn decode_epoch(key: &[u8], bytes: &[u8]) -> Result<MapEpoch, Error> {
    let body = bytes.get(1..).unwrap_or_default();
    match postcard::take_from_bytes::<(ClusterId, MapEpoch)>(body) {
        Ok(((_, epoch), _)) => Ok(epoch),
        Err(error) => Err(Error::Corrupt { key: key.escape_ascii().to_string(), detail: error.to_string() }),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use wire::id::{BootId, ChainEpoch, NodeId, SessionId, StoreId};
    use wire::map::{Replica, ReplicaState};
    use wire::net::Endpoint;

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|b| format!("{b:02x}")).collect()
    }

    fn map() -> ClusterMap {
        let mut map = ClusterMap::with_version(ClusterId([1; 16]), 2, FORMAT_BASE);
        let brick = BrickInfo {
            id: BrickId(3),
            store: StoreId([2; 16]),
            node: NodeId([3; 16]),
            host: "h".into(),
            endpoint: Endpoint::Memory(7),
            boot: BootId(9),
            alive: true,
        };
        map.bricks.insert(brick.id, brick);
        let members = vec![Replica { brick: BrickId(3), state: ReplicaState::LastServing }];
        map.chains.insert(ChainId(1), Chain { id: ChainId(1), epoch: ChainEpoch(5), members });
        map.add_table(vec![ChainId(1)]);
        map
    }

    /// The bytes of formats 4 to 6 never change.
    #[test]
    fn maps_are_golden() {
        let mut map = map();
        map.blocked.insert(SessionId(4), MapEpoch(6));
        map.blocked.insert(SessionId(5), MapEpoch(7));
        (map.inodes_below, map.reign) = (300, 7);
        let bytes = encode_map(&map).unwrap();
        assert_eq!(
            hex(&bytes),
            format!(
                "05{}0102010303{}{}0168020709010101010501030301000101010405070100ac02070000",
                "01".repeat(16),
                "02".repeat(16),
                "03".repeat(16)
            )
        );
        assert_eq!(decode_map(b"Cmap", &bytes).unwrap(), map);
        assert_eq!(decode_epoch(b"Cmap", &bytes).unwrap(), map.epoch);
        assert!(decode_map(b"Cmap", &bytes[..bytes.len() - 1]).is_err());
        let fourth = [&[4], &bytes[1..bytes.len() - 2]].concat();
        assert_eq!(decode_map(b"Cmap", &fourth).unwrap(), map);
        let mut unknown = bytes;
        unknown[0] = 200;
        assert!(decode_map(b"Cmap", &unknown).unwrap_err().to_string().contains("format 200"));
        map.add_compact_table(&[ChainId(1)].into());
        map.revoked.insert(NodeId([4; 16]));
        let end = format!("0101ac02070101010101{}", "04".repeat(16));
        assert!(hex(&encode_map(&map).unwrap()).ends_with(&end));
        let fifth = encode_map(&map).unwrap();
        map.raise_version(4);
        let sixth = encode_map(&map).unwrap();
        assert_eq!(sixth, [&[6], &fifth[1..], &[1, 4, 0, 0, 0, 0, 0, 0]].concat());
        assert_eq!(decode_map(b"Cmap", &sixth).unwrap(), map);
        let (id, copies) = (wire::id::PoolId(1), wire::map::Redundancy::Copies(3));
        map.pools.last = id;
        map.pools.records.insert(id, wire::map::PoolRecord::new(id, "p".into(), Some("d".into()), copies));
        let pooled = encode_map(&map).unwrap();
        assert!(hex(&pooled).ends_with("01040100010101700101640003c1843d000000000000"), "{}", hex(&pooled));
        assert_eq!(decode_map(b"Cmap", &pooled).unwrap(), map);
    }
}
