//! The mock cluster with a coded pool, a second replicated pool and a worker.

use std::collections::BTreeMap;
use std::ops::Range;

use brickyard_fs_client::{Client, Worker};
use wire::chunk::ChunkKey;
use wire::coded::{Code, CodedLayout};
use wire::id::{BrickId, ChainEpoch, ChainId, GroupId, Ino, PoolId, SessionId};
use wire::job::{ConvertTask, JobOutcome};
use wire::layer::Placement;
use wire::layout::FileLayout;
use wire::map::{Chain, ClusterMap, Group, PoolRecord, Redundancy, Replica, ReplicaState};

use crate::bricks::{CHUNK_BYTES, FakeChunk};
use crate::cluster::{Cluster, FIRST, pattern};
use crate::operations::create;

pub const CODE: Code = Code { data: 4, parity: 2 };
/// The bricks of the coded pool.
pub const CODED_BRICKS: Range<u32> = 3..9;
/// The brick of the second replicated pool, and of rebuilds.
pub const SPARE: u32 = 9;
/// Position i of the first group is on brick 3 + i. The second group is rotated by two.
pub const GROUPS: [GroupId; 2] = [GroupId(1_000_000), GroupId(1_000_001)];
/// The pieces of most tests, which then have several stripes.
pub const PIECE: usize = 64 << 10;

pub fn add_chain(map: &mut ClusterMap, pool: PoolId, brick: u32) -> ChainId {
    let next = &mut map.pools.records.get_mut(&pool).unwrap().next_chain;
    let id = *next;
    next.0 += 1;
    let members = vec![Replica { brick: BrickId(brick), state: ReplicaState::Serving }];
    map.chains.insert(id, Chain { id, epoch: ChainEpoch(1), members });
    id
}

pub async fn cluster_with_pools() -> Cluster {
    let cluster = Cluster::with_bricks(SPARE + 1).await;
    cluster.world.map.send_modify(|map| {
        for (id, redundancy) in
            [(PoolId(1), Redundancy::Coded { code: CODE, per_host: 1 }), (PoolId(2), Redundancy::Copies(1))]
        {
            map.pools.records.insert(id, PoolRecord::new(id, format!("pool{}", id.0), None, redundancy));
            map.pools.last = id;
        }
        for (id, turn) in GROUPS.into_iter().zip([0, 2]) {
            let chains =
                (0..6).map(|at| add_chain(map, PoolId(1), CODED_BRICKS.start + (at + turn) % 6)).collect();
            map.pools.groups.insert(id, Group { id, epoch: 1, chains, rebuilds: BTreeMap::new() });
        }
        let chains = [SPARE; 2].map(|brick| add_chain(map, PoolId(2), brick));
        map.add_table_to(PoolId(2), chains.to_vec());
        map.verify().unwrap();
    });
    cluster
}

pub fn coded(size: u64, piece_bytes: usize) -> Placement {
    Placement::Coded(CodedLayout::from_parts(CODE, size, piece_bytes as u32, &GROUPS).unwrap())
}

/// A layout in the second replicated pool.
pub fn elsewhere(cluster: &Cluster) -> Placement {
    let table = cluster.world.map.borrow().pool(PoolId(2)).unwrap().current.unwrap();
    Placement::Replicated(FileLayout { table, seed: 0, stripe: 0, chunk_bytes: CHUNK_BYTES })
}

/// A cluster with a worker, a client and one file.
pub struct Bed {
    pub cluster: Cluster,
    pub worker: Worker,
    pub client: Client,
    pub ino: Ino,
    pub content: Vec<u8>,
}

/// The session of the worker of a [`Bed`].
pub const WORKER: SessionId = FIRST;

impl Bed {
    /// The file is replicated.
    pub async fn new(size: usize, copy_rate: u64) -> Bed {
        let cluster = cluster_with_pools().await;
        let (worker, client) = (cluster.worker(copy_rate).await, cluster.client().await);
        let (file, content) = (create(&client, "file").await, pattern(1, size));
        let ino = file.ino();
        client.write_at(&file, 0, &content).await.unwrap();
        client.fsync(&file).await.unwrap();
        client.release(file).await.unwrap();
        Bed { cluster, worker, client, ino, content }
    }

    /// The file is coded, and its replicated chunks are freed.
    pub async fn coded(size: usize, piece_bytes: usize) -> Bed {
        let bed = Bed::new(size, u64::MAX).await;
        let outcome = bed.cluster.namespace.convert(WORKER, &bed.to_coded(piece_bytes).await).await;
        assert_eq!(outcome, JobOutcome::Done { allocated_bytes: size.next_multiple_of(4096) as u64 });
        bed.cluster.world.trim(bed.ino, 0);
        bed
    }

    pub async fn to_coded(&self, piece_bytes: usize) -> ConvertTask {
        self.cluster.namespace.conversion(self.ino, 0..1, |size| coded(size, piece_bytes)).await
    }

    /// The key of a chunk of the file's lowest layer.
    pub fn key(&self, index: u64) -> ChunkKey {
        ChunkKey { ino: self.cluster.namespace.layers_of(self.ino).last().unwrap().data, index }
    }

    /// Runs something on the chunks in a brick's memory.
    pub fn on_brick<T>(&self, brick: u32, work: impl FnOnce(&mut BTreeMap<ChunkKey, FakeChunk>) -> T) -> T {
        work(&mut self.cluster.world.bricks.lock().unwrap().get_mut(&BrickId(brick)).unwrap().memory)
    }
}

/// Takes these bricks of the coded pool down, and brings the others up.
pub fn take_down(cluster: &Cluster, down: &[u32]) {
    for brick in CODED_BRICKS {
        let state = if down.contains(&brick) { ReplicaState::LastServing } else { ReplicaState::Serving };
        cluster.world.set_state(BrickId(brick), state);
    }
}

impl Bed {
    /// Damages a block of a fragment of the first stripe. Block 0 is the header.
    pub fn damage(&self, position: u32, block: u32, how: Damage) {
        let key = self.key(position.into());
        self.on_brick(CODED_BRICKS.start + position, |chunks| {
            let chunk = chunks.get_mut(&key).unwrap();
            chunk.data[block as usize * 4096..][..4096].fill(0);
            match how {
                Damage::Corrupt => drop(chunk.corrupt.insert(block)),
                Damage::Hole => drop(chunk.blocks.remove(&block)),
                Damage::End => chunk.cut(block as usize * 4096),
            }
        });
    }
}

/// How a fragment lacks a block.
#[derive(Clone, Copy)]
pub enum Damage {
    Corrupt,
    Hole,
    /// The fragment ends before it.
    End,
}
