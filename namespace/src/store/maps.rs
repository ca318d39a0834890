//! The record of the cluster map.
//!
//! | format | since | change |
//! |---|---|---|
//! | 1 | 0.1.0 | the first format: lists ended sessions one by one, and forgets the oldest |
//! | 2 | 0.1.0 | stores ended sessions as ranges, and forgets none |
//! | 3 | 0.1.0 | names the chain table for new files, which was the last table before |
//! | 4 | 0.1.0 | adds the bound on inode numbers and the last leader nonce |
//! | 5 | 0.2.0 | adds compact tables and revoked credentials |
//! | 6 | 0.3.0 | protocol version 4: adds the cluster version and pools |
//! | 7 | 0.4.0 | protocol version 5 |
//! | 8 | 0.5.0 | protocol version 6 |
//!
//! Older formats are still read, and the next change of the map writes 5 or later (`old_maps_are_read`). Format 6 begins
//! with the finalization.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use wire::ended::EndedSessions;
use wire::id::{BrickId, ChainId, ClusterId, MapEpoch, SessionId};
use wire::layout::TableVersion;
use wire::map::{BrickInfo, Chain, ClusterMap};

use crate::error::Error;
use crate::store::records::{decode_from, encode_from};

/// The format of a map whose cluster version is the oldest one.
pub const MAP_FORMAT: u8 = 5;

/// The number of session ids that lost states may have issued: a thousand a second for seven weeks.
pub const LOST_SESSIONS: u64 = 1 << 32;

/// How often the states before this map have skipped lost numbers. Mounts show it as `user.brickyard.rollbacks`.
pub fn rollbacks(map: &ClusterMap) -> u64 {
    map.blocked.each().last().map_or(0, |(_, last, _)| last.0 / LOST_SESSIONS)
}

/// A map of format 1 or 2. They differ in how they store ended sessions.
#[derive(Deserialize)]
#[cfg_attr(test, derive(Serialize))]
struct Old<Blocked> {
    cluster: ClusterId,
    epoch: MapEpoch,
    replicas: u8,
    bricks: BTreeMap<BrickId, BrickInfo>,
    chains: BTreeMap<ChainId, Chain>,
    tables: BTreeMap<TableVersion, Vec<ChainId>>,
    blocked: Blocked,
}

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
        let empty = ClusterMap::new(cluster, replicas);
        ClusterMap { epoch, bricks, chains, tables, blocked, current, inodes_below, reign, ..empty }
    }
}

/// The ended sessions of format 1.
type OneByOne = BTreeMap<SessionId, MapEpoch>;

fn ranges(sessions: OneByOne) -> EndedSessions {
    let mut ended = EndedSessions::default();
    for (session, since) in sessions {
        ended.insert(session, since);
    }
    ended
}

impl<Blocked> Old<Blocked> {
    fn upgrade(self, ended: impl FnOnce(Blocked) -> EndedSessions) -> ClusterMap {
        ClusterMap {
            cluster: self.cluster,
            epoch: self.epoch,
            replicas: self.replicas,
            bricks: self.bricks,
            chains: self.chains,
            current: self.tables.keys().next_back().copied(),
            tables: self.tables,
            blocked: ended(self.blocked),
            ..ClusterMap::new(self.cluster, self.replicas)
        }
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
        Some((1, body)) => decode_exact::<Old<OneByOne>>(body).map(|old| old.upgrade(ranges)),
        Some((2, body)) => decode_exact::<Old<EndedSessions>>(body).map(|old| old.upgrade(|ended| ended)),
        // Format 3 lacks the last two fields of format 4.
        Some((3, body)) => decode_exact::<MapV4>(&[body, &[0, 0]].concat()).map(ClusterMap::from),
        Some((4, body)) => decode_exact::<MapV4>(body).map(ClusterMap::from),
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

/// Decodes one value, and rejects trailing bytes.
fn decode_exact<T: for<'de> Deserialize<'de>>(bytes: &[u8]) -> Result<T, String> {
    wire::codec::decode_body(wire::version::FORMAT_BASE, bytes).map_err(|error| error.to_string())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use wire::id::{BootId, ChainEpoch, NodeId, StoreId};
    use wire::map::{Replica, ReplicaState};
    use wire::net::Endpoint;

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|b| format!("{b:02x}")).collect()
    }

    fn map() -> ClusterMap {
        let mut map = ClusterMap::new(ClusterId([1; 16]), 2);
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

    /// Formats 1 to 3 decode to the same map as the newest format.
    #[test]
    fn old_maps_are_read() {
        let new = map();
        let old = Old {
            cluster: new.cluster,
            epoch: new.epoch,
            replicas: new.replicas,
            bricks: new.bricks.clone(),
            chains: new.chains.clone(),
            tables: new.tables.clone(),
            blocked: BTreeMap::from([(SessionId(4), MapEpoch(6)), (SessionId(9), MapEpoch(8))]),
        };
        let read = decode_map(b"Cmap", &postcard::to_extend(&old, vec![1]).unwrap()).unwrap();
        assert_eq!(read.blocked.since(SessionId(4)), Some(MapEpoch(6)));
        assert_eq!(read.blocked.since(SessionId(9)), Some(MapEpoch(8)));
        assert!(!read.blocked.contains_key(&SessionId(5)));
        assert_eq!(ClusterMap { blocked: EndedSessions::default(), ..read }, new);
        let third = postcard::to_extend(&new, vec![3]).unwrap();
        assert_eq!(decode_map(b"Cmap", &third[..third.len() - 4]).unwrap(), new);
        assert!(decode_map(b"Cmap", &third).is_err());
        assert_eq!(
            new.default_pool().current_table(),
            Some(&[ChainId(1)][..]),
            "its chains are the pool default"
        );
        let mut tables = new.tables.clone();
        tables.insert(TableVersion(7), vec![ChainId(1), ChainId(1)]);
        let old = Old {
            cluster: new.cluster,
            epoch: new.epoch,
            replicas: new.replicas,
            bricks: new.bricks.clone(),
            chains: new.chains.clone(),
            tables: tables.clone(),
            blocked: new.blocked.clone(),
        };
        let read = decode_map(b"Cmap", &postcard::to_extend(&old, vec![2]).unwrap()).unwrap();
        assert_eq!(read, ClusterMap { tables, current: Some(TableVersion(7)), ..new });
    }
}
