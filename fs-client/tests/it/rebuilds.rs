//! The worker's rebuilds of position 1 of the first group, which is on brick 4.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use erasure::{Header, Stripe};
use wire::brick::BrickRequest;
use wire::chunk::ChunkKey;
use wire::id::{BrickId, ChainId};
use wire::job::{JobOutcome, RebuildTask, Task};
use wire::status::{FsError, Status};

use crate::bricks::Fault;
use crate::coded_pool::{Bed, Damage, GROUPS, PIECE, SPARE, WORKER, add_chain, take_down};

const DONE: JobOutcome = JobOutcome::Done { allocated_bytes: 0 };

/// A file with 13 stripes, of which the first group has 7.
async fn bed() -> Bed {
    Bed::coded(50 * PIECE / 4, PIECE / 4).await
}

impl Bed {
    /// What a brick has committed of that position.
    fn fragments_on(&self, brick: u32) -> BTreeMap<ChunkKey, Vec<u8>> {
        let bricks = self.cluster.world.bricks.lock().unwrap();
        let chunks = bricks[&BrickId(brick)].durable.iter().filter(|(key, _)| key.index % 12 == 1);
        chunks.map(|(key, chunk)| (*key, chunk.data.clone())).collect()
    }

    /// Takes bricks down, and adds the new chain.
    fn begin_rebuild(&self, down: &[u32]) -> ChainId {
        take_down(&self.cluster, down);
        let mut chain = ChainId(0);
        self.cluster.world.map.send_modify(|map| {
            chain = add_chain(map, GROUPS[0].pool(), SPARE);
            map.pools.groups.get_mut(&GROUPS[0]).unwrap().rebuilds.insert(1, chain);
            map.epoch.0 += 1;
        });
        chain
    }

    async fn rebuild(&self, chain: ChainId) -> JobOutcome {
        self.cluster
            .namespace
            .run_job(WORKER, Task::Rebuild(RebuildTask { group: GROUPS[0], position: 1, chain }))
            .await
    }
}

#[tokio::test(start_paused = true)]
async fn rebuild_restores_every_fragment_from_k_others() {
    let bed = bed().await;
    assert_eq!(bed.rebuild(bed.begin_rebuild(&[4, 6])).await, DONE);
    assert!(bed.fragments_on(SPARE) == bed.fragments_on(4) && bed.fragments_on(4).len() == 7);
}

#[tokio::test(start_paused = true)]
async fn rebuild_continues_an_earlier_attempt() {
    let bed = bed().await;
    let (chain, last) = (bed.begin_rebuild(&[4]), bed.key(6 * 12 + 1));
    bed.cluster.world.fault(move |_, request| {
        let is_last = matches!(request, BrickRequest::Write { key, .. } if *key == last);
        is_last.then_some(Fault::Refuse(Status::Fs(FsError::NoSpace)))
    });
    assert!(matches!(bed.rebuild(chain).await, JobOutcome::Failed(_)));
    bed.cluster.world.heal();
    let first = bed.key(1);
    let left = bed.on_brick(SPARE, |chunks| {
        chunks.get_mut(&first).unwrap().cut(8192);
        7 - chunks.len() + 1
    });
    let before = bed.cluster.world.changes.load(Ordering::SeqCst);
    assert_eq!(bed.rebuild(chain).await, DONE);
    assert!(left < 7 && bed.cluster.world.changes.load(Ordering::SeqCst) == before + left as u64);
    assert!(bed.fragments_on(SPARE) == bed.fragments_on(4));

    // The brick has all fragments only in memory, and restarts after its listing.
    bed.cluster.world.bricks.lock().unwrap().get_mut(&BrickId(SPARE)).unwrap().durable.clear();
    let world = bed.cluster.world.clone();
    bed.cluster.world.fault(move |brick, request| {
        if matches!(request, BrickRequest::Commit) {
            world.restart(brick);
            world.heal();
        }
        None
    });
    assert_eq!(bed.rebuild(chain).await, DONE);
    assert!(bed.fragments_on(SPARE) == bed.fragments_on(4));
}

/// The pieces have 4 blocks. No source of the first stripe is whole, and two of them lack block 3.
#[tokio::test(start_paused = true)]
async fn rebuild_leaves_out_only_the_undecodable_blocks() {
    let bed = bed().await;
    let key = bed.key(1);
    let expected = bed.fragments_on(4);
    let intact = bed.on_brick(8, |chunks| chunks.clone());
    bed.damage(0, 0, Damage::Corrupt);
    bed.damage(0, 1, Damage::Hole);
    bed.damage(2, 2, Damage::Corrupt);
    bed.damage(3, 4, Damage::End);
    bed.damage(4, 3, Damage::Corrupt);
    bed.damage(5, 3, Damage::Hole);
    let chain = bed.begin_rebuild(&[4]);
    let undecodable = JobOutcome::Undecodable { data: vec![key.ino], more: false };
    assert_eq!(bed.rebuild(chain).await, undecodable);
    assert_eq!(bed.on_brick(SPARE, |chunks| chunks[&key].blocks.clone()), [0, 1, 2, 4].into());
    let changes = || bed.cluster.world.changes.load(Ordering::SeqCst);
    let before = changes();
    assert_eq!(bed.rebuild(chain).await, undecodable);
    assert_eq!(changes(), before);

    // Block 3 returns, and block 1 is now left only on the new chain.
    bed.on_brick(8, |chunks| *chunks = intact);
    bed.damage(2, 1, Damage::Hole);
    assert_eq!(bed.rebuild(chain).await, DONE);
    assert_eq!(changes(), before + 1);
    assert!(bed.fragments_on(SPARE) == expected);
}

#[tokio::test(start_paused = true)]
async fn rebuild_reports_other_incomplete_chains() {
    let bed = bed().await;
    let absent = [12, 24].map(|index| bed.key(index));
    bed.on_brick(3, |chunks| chunks.retain(|key, _| !absent.contains(key)));
    bed.damage(5, 2, Damage::Hole);
    assert_eq!(bed.rebuild(bed.begin_rebuild(&[4])).await, DONE);
    let chains = bed.cluster.world.map.borrow().group(GROUPS[0]).unwrap().chains.clone();
    let mut refills = bed.cluster.namespace.refills.lock().unwrap().clone();
    refills.sort();
    assert_eq!(refills, [chains[0], chains[5]]);
}

/// In stripe 0 a source has a wrong byte. In stripe 2 the parity is wrong and has the right hash, as if the codec had
/// failed.
#[tokio::test(start_paused = true)]
async fn wrong_decode_is_never_committed() {
    let bed = bed().await;
    let (keys, mut expected) = ([0, 12, 13, 14, 15, 16, 17].map(|index| bed.key(index)), bed.fragments_on(4));
    bed.on_brick(3, |chunks| chunks.get_mut(&keys[0]).unwrap().data[5000] ^= 1);
    let origin = Header::decode(&expected[&keys[2]]).unwrap().origin;
    let mut stripe = Stripe::encode(origin, 2, bed.content[2 * PIECE..3 * PIECE].to_vec()).unwrap();
    let right = stripe.header.encode();
    stripe.parity[0][9] ^= 1;
    let header = with_hash(
        &right,
        &stripe.parity[0],
        &bed.on_brick(7, |chunks| chunks[&keys[5]].data[4096..].to_vec()),
    );
    for (position, key) in keys[1..].iter().enumerate() {
        let fragment = [&header[..], &stripe.fragment(position)[4096..]].concat();
        assert!(Header::of_fragment(*key, &[&fragment]).is_ok());
        bed.on_brick(3 + position as u32, |chunks| chunks.get_mut(key).unwrap().data = fragment);
    }
    let outcome = bed.rebuild(bed.begin_rebuild(&[4])).await;
    assert_eq!(outcome, JobOutcome::Undecodable { data: vec![keys[0].ino], more: false });
    expected.remove(&keys[2]);
    assert!(bed.fragments_on(SPARE) == expected);
}

/// A header in which the hash of one piece replaces that of another.
fn with_hash(header: &[u8], new: &[u8], old: &[u8]) -> Vec<u8> {
    let mut body = header[..4096 - 32].to_vec();
    let at = body.windows(32).position(|hash| hash == blake3::hash(old).as_bytes()).unwrap();
    body[at..at + 32].copy_from_slice(blake3::hash(new).as_bytes());
    [&body[..], &blake3::hash(&body).as_bytes()[..]].concat()
}

#[tokio::test(start_paused = true)]
async fn member_gets_its_absent_fragments_back() {
    let bed = Bed::coded(5 << 20, 5 << 18).await;
    let (expected, key) = (bed.fragments_on(4), bed.key(1));
    bed.on_brick(4, |chunks| chunks.remove(&key)).unwrap();
    let chain = bed.cluster.world.map.borrow().group(GROUPS[0]).unwrap().chains[1];
    assert_eq!(bed.rebuild(chain).await, DONE);
    assert!(bed.fragments_on(4) == expected);
}
