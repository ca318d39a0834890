//! The fingerprint of a cluster map. It distinguishes maps of the same epoch, which can exist after a rollback of the
//! namespace.
//!
//! ```text
//! hash    the first 8 bytes, little-endian, of BLAKE3, key "brickyard 2026-11 mark of a cluster map", of this:
//! map     cluster 16 | epoch | replicas 1 | n (brick) | n (chain) | n (table) | n (ended) | current | later
//! later   nothing | inodes below, nonce | inodes below, nonce, n (compact table), n (revoked node 16), version
//! version nothing | 1 cluster version | 1 cluster version, pools
//! pools   last | class | n (pool) | n (group) | n (brick, length class) | nothing or last segment
//! pool    number | length name | class | redundancy | next chain | current | n (table) | n (compact table)
//! missed  n (chain, brick, epoch) | n (chain, n (first epoch, last epoch)); it follows the pools
//! background  nothing | bytes per second, which are 0 in a pause; it follows `missed`
//! limit   (0 job | 1 uid) | bytes per second or 0 | operations per second or 0; each limit follows `background`
//! class   0 | 1 length name
//! redundancy  0 copies 1 | 1 k 1 m 1 per host 1
//! group   number | number | epoch | n (chain) | n (position 1, chain)
//! brick   number | number | store 16 | node 16 | length host | endpoint | boot | alive 1
//! endpoint  0 address (QUIC) | 1 address (TLS) | 2 number
//! address 0 ip 4 port | 1 ip 16 port
//! chain   number | number | epoch | n (brick state)
//! state   0 serving | 1 syncing | 2 waiting | 3 last-serving | 4 offline | 5 leaving
//! table   version | n (chain)
//! ended   first session | last session | since which epoch
//! current 0 | 1 version
//! ```
//! Numbers, counts and lengths are unsigned LEB128. Bricks, chains, tables and sessions are sorted by id. A brick or
//! chain has its id twice: as the key and in the entry. `later` takes the shortest form that loses nothing.
//!
//! 1. A map has the same fingerprint in every version, even if its encoding changes, because clusters store
//!    fingerprints and compare them across versions (`fingerprints_are_golden`). A new field of the map is hashed
//!    after all others, and only if it differs from its default.
//! 2. The fingerprint covers every field of the map (`fingerprint_covers_every_field`). For a map without later
//!    fields, the hashed bytes are its encoding in 0.1.0.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::endpoint::Endpoint;
use crate::id::{ChainId, TableVersion};
use crate::io_limit::IoTarget;
use crate::map::{
    BrickInfo, Chain, ClusterMap, Group, MissedWrites, PoolRecord, Pools, Redundancy, ReplicaState,
};
use crate::rate_limit::BackgroundRate;

/// A 64-bit hash of a cluster map that is stable across versions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct MapFingerprint(pub u64);

impl MapFingerprint {
    /// Computes the fingerprint of a map.
    pub fn of(map: &ClusterMap) -> MapFingerprint {
        let hash = blake3::derive_key("brickyard 2026-11 mark of a cluster map", &hash_input(map));
        MapFingerprint(u64::from_le_bytes(std::array::from_fn(|at| hash[at])))
    }
}

/// The bytes that are hashed.
fn hash_input(map: &ClusterMap) -> Vec<u8> {
    let ClusterMap {
        cluster,
        epoch,
        replicas,
        bricks,
        chains,
        tables,
        blocked,
        current,
        inodes_below,
        reign,
        compact_tables,
        revoked,
        finalized,
        pools,
        missed,
        background,
        io_limits,
    } = map;
    let mut input = HashInput(Vec::new());
    input.bytes(&cluster.0);
    input.number(epoch.0);
    input.bytes(&[*replicas]);
    input.count(bricks.len());
    for (number, info) in bricks {
        input.number(number.0.into());
        input.brick(info);
    }
    input.count(chains.len());
    for (number, chain) in chains {
        input.number(number.0.into());
        input.chain(chain);
    }
    input.count(tables.len());
    for (version, chains) in tables {
        input.table(*version, chains);
    }
    let ended: Vec<_> = blocked.each().collect();
    input.count(ended.len());
    for (first, last, since) in ended {
        input.number(first.0);
        input.number(last.0);
        input.number(since.0);
    }
    input.current(*current);
    let has_additions = compact_tables.newest().is_some() || !revoked.is_empty() || finalized.is_some();
    if has_additions || (*inodes_below, *reign) != (0, 0) {
        input.number(*inodes_below);
        input.number(*reign);
    }
    if has_additions {
        input.count(compact_tables.differences().len());
        compact_tables.differences().for_each(|(version, chains)| input.table(version, chains));
        input.count(revoked.len());
        revoked.iter().for_each(|node| input.bytes(&node.0));
    }
    if let Some(version) = **finalized {
        input.number(1);
        input.number(version.into());
    }
    if **pools != Pools::default() {
        input.pools(pools);
    }
    if **missed != MissedWrites::default() {
        input.missed(missed);
    }
    match **background {
        BackgroundRate::Normal => {}
        BackgroundRate::Limited { bytes_per_second } => input.number(bytes_per_second),
        BackgroundRate::Paused => input.number(0),
    }
    for limit in io_limits.iter() {
        let target = match limit.target {
            IoTarget::Job(number) => [0, number],
            IoTarget::User(uid) => [1, uid.into()],
        };
        let rates = [limit.bytes_per_second, limit.operations_per_second].map(|rate| rate.unwrap_or(0));
        target.into_iter().chain(rates).for_each(|number| input.number(number));
    }
    input.0
}

struct HashInput(Vec<u8>);

impl HashInput {
    fn bytes(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    fn number(&mut self, mut number: u64) {
        while number >= 0x80 {
            // The lowest seven bits.
            self.0.push(number as u8 | 0x80);
            number >>= 7;
        }
        self.0.push(number as u8);
    }

    fn count(&mut self, count: usize) {
        self.number(count as u64);
    }

    fn table(&mut self, version: TableVersion, chains: &[ChainId]) {
        self.number(version.0.into());
        self.count(chains.len());
        chains.iter().for_each(|chain| self.number(chain.0.into()));
    }

    fn text(&mut self, text: &str) {
        self.count(text.len());
        self.bytes(text.as_bytes());
    }

    fn current(&mut self, table: Option<TableVersion>) {
        self.number(table.is_some().into());
        if let Some(version) = table {
            self.number(version.0.into());
        }
    }

    fn disk_class(&mut self, class: Option<&str>) {
        self.number(class.is_some().into());
        if let Some(class) = class {
            self.text(class);
        }
    }

    fn pools(&mut self, pools: &Pools) {
        let Pools { last, default_disks, records, groups, disk_classes, last_segment } = pools;
        self.number(last.0.into());
        self.disk_class(default_disks.as_deref());
        self.count(records.len());
        for (id, record) in records {
            self.number(id.0.into());
            self.pool(record);
        }
        self.count(groups.len());
        for (id, group) in groups {
            self.number(id.0.into());
            self.group(group);
        }
        self.count(disk_classes.len());
        for (brick, class) in disk_classes {
            self.number(brick.0.into());
            self.text(class);
        }
        if *last_segment != 0 {
            self.number(*last_segment);
        }
    }

    fn missed(&mut self, missed: &MissedWrites) {
        let MissedWrites { replicas, gaps } = missed;
        self.count(replicas.len());
        for ((chain, brick), since) in replicas {
            self.number(chain.0.into());
            self.number(brick.0.into());
            self.number(since.0);
        }
        self.count(gaps.len());
        for (chain, gaps) in gaps {
            self.number(chain.0.into());
            self.count(gaps.len());
            for gap in gaps {
                self.number(gap.first.0);
                self.number(gap.last.0);
            }
        }
    }

    fn pool(&mut self, pool: &PoolRecord) {
        let PoolRecord { name, disks, redundancy, next_chain, current, tables, compact_tables } = pool;
        self.text(name);
        self.disk_class(disks.as_deref());
        match *redundancy {
            Redundancy::Copies(copies) => self.bytes(&[0, copies]),
            Redundancy::Coded { code, per_host } => self.bytes(&[1, code.data, code.parity, per_host]),
        }
        self.number(next_chain.0.into());
        self.current(*current);
        self.count(tables.len());
        tables.iter().for_each(|(version, chains)| self.table(*version, chains));
        self.count(compact_tables.differences().len());
        compact_tables.differences().for_each(|(version, chains)| self.table(version, chains));
    }

    fn group(&mut self, group: &Group) {
        let Group { id, epoch, chains, rebuilds } = group;
        self.number(id.0.into());
        self.number(*epoch);
        self.count(chains.len());
        chains.iter().for_each(|chain| self.number(chain.0.into()));
        self.count(rebuilds.len());
        for (position, chain) in rebuilds {
            self.bytes(&[*position]);
            self.number(chain.0.into());
        }
    }

    fn brick(&mut self, info: &BrickInfo) {
        let BrickInfo { id, store, node, host, endpoint, boot, alive } = info;
        self.number(id.0.into());
        self.bytes(&store.0);
        self.bytes(&node.0);
        self.text(host);
        match endpoint {
            Endpoint::Quic(address) => {
                self.number(0);
                self.address(address);
            }
            Endpoint::Tls(address) => {
                self.number(1);
                self.address(address);
            }
            Endpoint::Memory(number) => {
                self.number(2);
                self.number(*number);
            }
        }
        self.number(boot.0);
        self.bytes(&[u8::from(*alive)]);
    }

    fn address(&mut self, address: &SocketAddr) {
        match address {
            SocketAddr::V4(address) => {
                self.number(0);
                self.bytes(&address.ip().octets());
            }
            SocketAddr::V6(address) => {
                self.number(1);
                self.bytes(&address.ip().octets());
            }
        }
        self.number(address.port().into());
    }

    fn chain(&mut self, chain: &Chain) {
        let Chain { id, epoch, members } = chain;
        self.number(id.0.into());
        self.number(epoch.0);
        self.count(members.len());
        for member in members {
            self.number(member.brick.0.into());
            self.number(match member.state {
                ReplicaState::Serving => 0,
                ReplicaState::Syncing => 1,
                ReplicaState::Waiting => 2,
                ReplicaState::LastServing => 3,
                ReplicaState::Offline => 4,
                ReplicaState::Leaving => 5,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{BootId, BrickId, ChainEpoch, ClusterId, MapEpoch, NodeId, SessionId, StoreId};
    use crate::map::Replica;

    /// A map that uses every field of 0.1.0.
    fn map() -> ClusterMap {
        let mut map = ClusterMap {
            epoch: MapEpoch(70_000),
            ..ClusterMap::with_version(ClusterId([1; 16]), 2, crate::version::FORMAT_BASE)
        };
        let v4 = SocketAddr::from(([10, 77, 0, 2], 7100));
        let v6 = SocketAddr::from(([0xfd00, 0, 0, 0, 0, 0, 0, 2], 443));
        for (brick, endpoint) in [
            (0, Endpoint::Tls(v4)),
            (1, Endpoint::Quic(v4)),
            (2, Endpoint::Tls(v6)),
            (300, Endpoint::Memory(1 << 40)),
        ] {
            let info = BrickInfo {
                id: BrickId(brick),
                store: StoreId([brick as u8; 16]),
                node: NodeId([0xee; 16]),
                host: format!("h\u{f6}st{brick}"),
                endpoint,
                boot: BootId(u64::MAX - u64::from(brick)),
                alive: brick != 1,
            };
            map.bricks.insert(info.id, info);
        }
        use ReplicaState as S;
        let states = [S::Serving, S::Leaving, S::Syncing, S::Waiting, S::Offline, S::LastServing];
        for (chain, states) in [(1, &states[..4]), (200, &states[4..])] {
            let member = |(brick, state): (u32, &ReplicaState)| Replica {
                brick: BrickId(brick % 3 * 100),
                state: *state,
            };
            let members = (0..).zip(states).map(member).collect();
            map.chains
                .insert(ChainId(chain), Chain { id: ChainId(chain), epoch: ChainEpoch(1 << 33), members });
        }
        map.add_table(vec![ChainId(1)]);
        map.add_table(vec![ChainId(1), ChainId(200)]);
        map.blocked.insert_all(SessionId(5), SessionId(900), MapEpoch(7));
        map.blocked.insert(SessionId(1 << 50), MapEpoch(69_999));
        map
    }

    /// The same map with an inode bound and a leader nonce.
    fn newer() -> ClusterMap {
        ClusterMap { inodes_below: 1 << 20, reign: u64::MAX, ..map() }
    }

    /// Invariant 1: existing clusters have stored such values.
    #[test]
    fn fingerprints_are_golden() {
        assert_eq!(
            MapFingerprint::of(&ClusterMap::with_version(ClusterId([1; 16]), 2, crate::version::FORMAT_BASE)),
            MapFingerprint(0x210e_54d4_3059_e05d)
        );
        assert_eq!(MapFingerprint::of(&map()), MapFingerprint(0x96a1_699a_151c_6140));
        assert_eq!(MapFingerprint::of(&newer()), MapFingerprint(0x4a7d_e157_386c_baf9));
    }

    /// Invariant 2. This test must change with the encoding of maps. The fingerprints must not.
    #[test]
    fn fingerprint_covers_every_field() {
        let mut newest = newer();
        newest.add_compact_table(&[ChainId(200)].into());
        newest.revoked.insert(NodeId([9; 16]));
        // Unused later fields are not hashed.
        let mut finalized = newer();
        finalized.raise_version(4);
        let mut pooled = crate::map::pools::tests::with_pools();
        pooled.pools.default_disks = Some("hdd".into());
        pooled.pools.last_segment = 77;
        pooled.pools.groups.values_mut().for_each(|group| group.rebuilds = [(3, ChainId(2_000_009))].into());
        for (map, unused) in [(map(), 4), (newer(), 2), (newest, 0), (finalized, 6), (pooled, 0)] {
            let encoded = crate::codec::encode_body(&map, |_| Vec::new()).map(|(bytes, _)| bytes);
            assert_eq!(encoded, Ok([hash_input(&map), vec![0; unused]].concat()));
        }
    }
}
