//! The repair of a fragment's corrupt blocks from the other fragments of its stripe.

use std::collections::BTreeMap;

use bytes::Bytes;
use erasure::{Header, Origin, Stripe};
use wire::brick::{BrickReply, BrickRequest, ScrubReport, WriteOp};
use wire::coded::{Code, CodedLayout};
use wire::fuzz::Random;
use wire::id::{BrickId, CallSeq, ChainEpoch, ChainId, GroupId, Ino, PoolId};
use wire::map::{Chain, Group, PoolRecord, Redundancy, Replica, ReplicaState};
use wire::net::{CallError, Role};
use wire::status::Status;

use crate::support::{Cluster, flip, key, status, until};

const CODE: Code = Code { data: 2, parity: 1 };
const PIECE: usize = 4 * 4096;

fn chain(position: u32) -> ChainId {
    ChainId(1_000_001 + position)
}

/// Stripe 1 of a layer, with position i on brick i. Brick 3 is in no chain.
struct Bed {
    cluster: Cluster,
    fragments: Vec<Vec<u8>>,
}

impl Bed {
    async fn new() -> Bed {
        let (cluster, pool, group) = (Cluster::start(4).await, PoolId(1), GroupId(1_000_000));
        cluster.namespace.change(|map| {
            let record =
                PoolRecord::new(pool, "coded".into(), None, Redundancy::Coded { code: CODE, per_host: 1 });
            map.pools.records.insert(pool, PoolRecord { next_chain: chain(3), ..record });
            map.pools.last = pool;
            for brick in 0..3 {
                let members = vec![Replica { brick: BrickId(brick), state: ReplicaState::Serving }];
                map.chains.insert(chain(brick), Chain { id: chain(brick), epoch: ChainEpoch(1), members });
            }
            let chains = (0..3).map(chain).collect();
            map.pools.groups.insert(group, Group { id: group, epoch: 1, chains, rebuilds: BTreeMap::new() });
        });
        let layout = CodedLayout::from_parts(CODE, 4 * PIECE as u64, PIECE as u32, &[group]).unwrap();
        let origin = Origin { data: Ino(8), layout, file: Ino(7), replaces: Vec::new() };
        let stripe = Stripe::encode(origin, 1, Random(1).bytes(2 * PIECE)).unwrap();
        let bed = Bed { cluster, fragments: (0..3).map(|position| stripe.fragment(position)).collect() };
        for (position, fragment) in (0..).zip(&bed.fragments) {
            bed.write(position, fragment).await;
        }
        bed
    }

    async fn write(&self, position: u32, fragment: &[u8]) {
        self.write_to_stripe(1, position, fragment).await;
    }

    async fn write_to_stripe(&self, stripe: u64, position: u32, fragment: &[u8]) {
        self.change(stripe, position, WriteOp::Write { offset: 0 }, fragment).await;
    }

    async fn punch(&self, position: u32, block: u32) {
        self.change(1, position, WriteOp::Punch { offset: block * 4096, len: 4096 }, &[]).await;
    }

    async fn change(&self, stripe: u64, position: u32, change: WriteOp, fragment: &[u8]) {
        let (chain, writer) = (self.cluster.chain(chain(position)), self.cluster.writer());
        let key = key(8, 3 * stripe + u64::from(position));
        let write = BrickRequest::Write {
            chain,
            key,
            writer,
            answered_below: CallSeq(0),
            change,
            below: Default::default(),
            follows: Default::default(),
        };
        let head = self.cluster.head(chain.id);
        let send = async || self.cluster.call(head, write.clone(), Bytes::copy_from_slice(fragment)).await;
        until("the fragment is written", || async { send().await.is_ok() }).await;
        self.cluster.commit(head).await;
    }

    fn flip(&self, position: u32, block: usize) {
        assert_eq!(
            flip(&self.cluster.dir_of(position), &self.fragments[position as usize][block * 4096..][..16]),
            1
        );
    }

    async fn read(&self, position: u32) -> Result<Bytes, CallError> {
        self.read_range(position, 0, 1 << 20).await
    }

    async fn read_range(&self, position: u32, offset: u32, len: u32) -> Result<Bytes, CallError> {
        let (chain, key) = (self.cluster.chain(chain(position)), key(8, 3 + u64::from(position)));
        let read = BrickRequest::Read { chain, key, offset, len };
        Ok(self.cluster.call(self.cluster.head(chain.id), read, Bytes::new()).await?.1)
    }

    /// Runs a whole round.
    async fn scrub(&self, brick: u32) -> ScrubReport {
        let (admin, epoch) = (self.cluster.net(Role::Admin), self.cluster.namespace.map().epoch);
        let ask = async |begin| match self
            .cluster
            .raw(&admin, brick, epoch, BrickRequest::Scrub { begin }, Bytes::new())
            .await
        {
            Ok((BrickReply::Scrub(report), _)) => report,
            other => panic!("{other:?}"),
        };
        ask(true).await;
        until("the round ends", || async { !ask(false).await.running }).await;
        ask(false).await
    }

    async fn corrupt_blocks(&self, brick: u32) -> u32 {
        self.cluster.holds(brick).await[0].2
    }
}

/// Each fragment has other corrupt blocks, one of them the header. A read, a scrub and a drain each repair one fragment.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_blocks_are_decoded_from_the_other_fragments() {
    let bed = Bed::new().await;
    let cluster = &bed.cluster;
    for (position, block) in [(0, 0), (0, 1), (1, 2), (2, 4)] {
        bed.flip(position, block);
    }
    assert!(bed.read(0).await.unwrap() == bed.fragments[0]);
    assert_eq!(cluster.metrics(0).repaired_blocks, 2);

    bed.scrub(2).await;
    assert_eq!(cluster.metrics(2).repaired_blocks, 1);
    assert_eq!(bed.corrupt_blocks(2).await, 0);

    cluster.namespace.set_chain(chain(1), &[(1, ReplicaState::Serving), (3, ReplicaState::Syncing)]);
    until("the new replica serves", || async {
        cluster.namespace.map().chains[&chain(1)].serving().count() == 2
    })
    .await;
    assert_eq!(bed.corrupt_blocks(3).await, 0);
    cluster.namespace.set_chain(chain(1), &[(3, ReplicaState::Serving)]);
    until("it has the fragment", || async { bed.read(1).await.is_ok_and(|bytes| bytes == bed.fragments[1]) })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hole_in_a_fragment_is_unreadable() {
    let bed = Bed::new().await;
    let cluster = &bed.cluster;
    bed.punch(1, 2).await;
    bed.change(1, 1, WriteOp::Write { offset: 3 * 4096 }, &[0; 4096]).await;
    let check = async || {
        for (offset, len) in [(0, 1 << 20), (8192, 4096), (8000, 200), (12_287, 2)] {
            assert_eq!(status(bed.read_range(1, offset, len).await), Status::Corrupt, "{offset}");
        }
        assert!(bed.read_range(1, 0, 8192).await.unwrap() == bed.fragments[1][..8192]);
        assert!(bed.read_range(1, 12_288, 4096).await.unwrap() == [0; 4096][..], "written zeros are data");
    };
    check().await;

    cluster.namespace.set_chain(chain(1), &[(1, ReplicaState::Serving), (3, ReplicaState::Syncing)]);
    until("the new replica serves", || async {
        cluster.namespace.map().chains[&chain(1)].serving().count() == 2
    })
    .await;
    cluster.namespace.set_chain(chain(1), &[(3, ReplicaState::Serving)]);
    until("it answers", || async { bed.read_range(1, 0, 1).await.is_ok() }).await;
    check().await;
    bed.scrub(3).await;
    assert_eq!(*cluster.namespace.refills.lock().unwrap(), [chain(1)]);

    // One other fragment is enough for a header.
    bed.punch(1, 0).await;
    bed.flip(0, 0);
    assert!(bed.read(0).await.unwrap() == bed.fragments[0]);
}

/// The parity is wrong, although its brick has the right checksums for it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_decode_repairs_nothing() {
    let bed = Bed::new().await;
    let mut wrong = bed.fragments[2].clone();
    wrong[5000] ^= 1;
    bed.write(2, &wrong).await;
    bed.flip(0, 1);
    assert_eq!(
        (bed.corrupt_blocks(1).await, bed.corrupt_blocks(2).await),
        (0, 5),
        "a check compares the hash"
    );
    assert_eq!(status(bed.read(0).await), Status::Corrupt);
    bed.write(2, &bed.fragments[2]).await;
    bed.cluster.namespace.set_chain(chain(1), &[(1, ReplicaState::LastServing)]);
    assert_eq!(status(bed.read(0).await), Status::Busy);
    bed.cluster.namespace.set_chain(chain(1), &[(1, ReplicaState::Serving)]);
    until("the block is repaired", || async {
        bed.read(0).await.is_ok_and(|bytes| bytes == bed.fragments[0])
    })
    .await;
}

/// With two wrong fragments, the decoded one is wrong too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scrubber_rewrites_a_wrong_fragment() {
    let bed = Bed::new().await;
    let mut wrong = bed.fragments.clone();
    for position in [0, 2] {
        wrong[position][5000 + 4096 * position] ^= 1;
        bed.write(position as u32, &wrong[position]).await;
    }
    let report = bed.scrub(0).await;
    assert_eq!((report.bad_chunks, report.lost_blocks), (1, 5));
    assert!(bed.read(0).await.unwrap() == wrong[0]);
    assert_eq!(bed.cluster.bad_blocks(0).await, [(key(8, 3), vec![0, 1, 2, 3, 4])]);

    bed.write(2, &bed.fragments[2]).await;
    let report = bed.scrub(0).await;
    assert_eq!(report.lost_blocks, 0);
    assert_eq!(bed.cluster.bad_blocks(0).await, []);
    assert!(bed.read(0).await.unwrap() == bed.fragments[0]);
    assert_eq!(bed.scrub(0).await.bad_chunks, 0);
}

/// Stripe 0 is whole on brick 0, short on brick 1 and absent on brick 2.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scrubber_notices_an_absent_fragment() {
    let bed = Bed::new().await;
    let refills_after_scrubs = async || {
        for brick in 0..4 {
            bed.scrub(brick).await;
        }
        bed.cluster.namespace.refills.lock().unwrap().clone()
    };
    assert_eq!(refills_after_scrubs().await, []);
    let origin = Header::decode(&bed.fragments[0]).unwrap().origin;
    let stripe = Stripe::encode(origin, 0, Random(2).bytes(2 * PIECE)).unwrap();
    bed.write_to_stripe(0, 0, &stripe.fragment(0)).await;
    bed.write_to_stripe(0, 1, &stripe.fragment(1)[..8192]).await;
    assert_eq!(refills_after_scrubs().await, [chain(1), chain(2)]);
}
