//! A member that was away gets what it missed, and not much more.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use bytes::Bytes;
use wire::brick::{BrickRequest, WriteOp};
use wire::chunk::ChunkKey;
use wire::id::{BrickId, ChunkVersion};
use wire::map::ReplicaState::{Offline, Serving, Syncing};
use wire::net::{Endpoint, Fate, FaultSchedule, Identity, MemoryHub, Role};

use crate::support::{CHAIN, Cluster, flip, key, until};

async fn until_serving(cluster: &Cluster, brick: u32) {
    let namespace = cluster.namespace.clone();
    until("the member serves again", || {
        let map = namespace.map();
        async move { map.chains[&CHAIN].state_of(BrickId(brick)) == Some(Serving) }
    })
    .await;
}

/// Brick 1 ends as by a kill, and is given up.
async fn lose_the_member(cluster: &mut Cluster) {
    cluster.crash(1).await;
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Offline)]);
}

/// Brick 1 comes back, and is made equal. Returns the bytes that travelled for that.
async fn bring_it_back(cluster: &mut Cluster) -> u64 {
    cluster.up(1).await;
    sync_the_member(cluster).await
}

/// The same where it is up.
async fn sync_the_member(cluster: &Cluster) -> u64 {
    let before = cluster.metrics(0).resync_bytes;
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Syncing)]);
    until_serving(cluster, 1).await;
    assert_eq!(cluster.holds(0).await, cluster.holds(1).await);
    cluster.metrics(0).resync_bytes - before
}

/// The head does not know any more what was written.
async fn make_the_head_forget(cluster: &mut Cluster) {
    cluster.down(0).await;
    std::fs::write(cluster.dir_of(0).join("trails"), "damaged").unwrap();
    cluster.up(0).await;
    cluster.until_readable(&[0]).await;
}

/// Brick 1 knows the hashes of a chunk's pieces from now on, and so does not notice rot when it is asked for them.
async fn have_it_hashed(cluster: &Cluster, key: ChunkKey) {
    let pieces = BrickRequest::Pieces { chain: cluster.chain(CHAIN), key };
    let (net, epoch) = (cluster.net(Role::Brick), cluster.namespace.map().epoch);
    cluster.raw(&net, 1, epoch, pieces, Bytes::new()).await.unwrap();
}

/// Gives a chunk so many bytes, none of which is zero.
async fn fill(cluster: &Cluster, key: ChunkKey, len: usize) -> Vec<u8> {
    let content: Vec<u8> = (0..len).map(|at| (at % 251) as u8 + 1).collect();
    for (part, data) in content.chunks(1 << 20).enumerate() {
        cluster.write(key, (part as u32) << 20, data).await;
    }
    cluster.commit(1).await;
    content
}

/// Records of any length at any place: across a MiB, beyond the end, in a new chunk, twice, and one that the member took and may have
/// lost with its memory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resync_ships_the_bytes_that_were_written() {
    let mut cluster = Cluster::pair().await;
    fill(&cluster, key(1, 0), 3 << 20).await;
    cluster.write(key(1, 0), 77, &[255; 3]).await;
    lose_the_member(&mut cluster).await;
    let scattered = (0..30).map(|n| (1 + n * 100_003, 100));
    let mut written = 0;
    for (offset, len) in scattered.chain([((1 << 20) - 7, 20), ((1 << 20) + 30, 1), ((3 << 20) + 9000, 512)])
    {
        for chunk in [key(1, 0), key(2, 0)] {
            for byte in [253, 254] {
                cluster.write(chunk, offset, &vec![byte; len]).await;
            }
            written += len as u64;
        }
    }
    cluster.change(key(1, 0), WriteOp::Punch { offset: 5000, len: 50 }, &[]).await;
    let moved = bring_it_back(&mut cluster).await - 50;
    assert!([written, written + 3].contains(&moved), "moved {moved} bytes for {written} that were written");
}

/// The same from a member that took the changes from a head, and is the head now.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_head_knows_what_was_written() {
    let mut cluster = Cluster::start(3).await;
    cluster.namespace.set_chain(CHAIN, &[(2, Serving), (0, Serving), (1, Serving)]);
    fill(&cluster, key(1, 0), 200_000).await;
    cluster.crash(1).await;
    cluster.namespace.set_chain(CHAIN, &[(2, Serving), (0, Serving), (1, Offline)]);
    cluster.write(key(1, 0), 70_001, &[255; 100]).await;
    cluster.crash(2).await;
    assert_eq!(bring_it_back(&mut cluster).await, 100);
}

/// Also twice, and with a change that it has lost. When the member is back, nothing of that stays on the disk.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_head_that_has_restarted_knows_what_was_written() {
    let mut cluster = Cluster::pair().await;
    fill(&cluster, key(1, 0), 200_000).await;
    lose_the_member(&mut cluster).await;
    cluster.write(key(1, 0), 70_001, &[255; 100]).await;
    cluster.down(0).await;
    cluster.up(0).await;
    cluster.write(key(1, 0), 1, &[255; 20]).await;
    cluster.commit(0).await;
    cluster.write(key(1, 0), 9000, &[255; 3]).await;
    cluster.crash(0).await;
    cluster.up(0).await;
    let is_kept = cluster.read(0, key(1, 0), 9000, 3).await[..] == [255; 3];
    assert_eq!(bring_it_back(&mut cluster).await, if is_kept { 123 } else { 120 });
    until("the file is gone", || std::future::ready(!cluster.dir_of(0).join("trails").exists())).await;
}

/// No digests travel, and what was cut off does not come back where the chunk has grown again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_trail_leads_across_a_cut() {
    for size in [0, 150_000] {
        let mut cluster = Cluster::pair().await;
        fill(&cluster, key(1, 0), 200_000).await;
        lose_the_member(&mut cluster).await;
        cluster.trim(0, 1, size.into()).await;
        cluster.write(key(1, 0), size + 100, &[255; 900]).await;
        assert_eq!(bring_it_back(&mut cluster).await, 1000, "cut to {size}");
    }
}

/// As by a program that saves a whole file for one word.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_written_as_it_was_does_not_travel() {
    let mut cluster = Cluster::pair().await;
    let mut content = fill(&cluster, key(1, 0), 1 << 20).await;
    lose_the_member(&mut cluster).await;
    content[500_000] = 0;
    cluster.write(key(1, 0), 7, &content[7..]).await;
    // Digests of 256 blocks, of 8 sectors, and one of those: to look into it would cost more.
    assert_eq!(bring_it_back(&mut cluster).await, (256 + 8) * 4 + 512);
}

/// In a block that was written to and in one between two, at once; in one that resync does not touch, when that is read.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_rotted_while_it_was_away_is_put_right() {
    for forgets in [false, true] {
        let mut cluster = Cluster::pair().await;
        for ino in 1..=3 {
            fill(&cluster, key(ino, 0), 200_000).await;
            cluster.write(key(ino, 0), 20 * 4096, b"unlucky!").await;
            have_it_hashed(&cluster, key(ino, 0)).await;
        }
        cluster.down(1).await;
        cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Offline)]);
        for (ino, block) in [(1, 20), (2, 40), (3, 15), (3, 35)] {
            cluster.write(key(ino, 0), block * 4096 + 100, b"meanwhile").await;
        }
        if forgets {
            make_the_head_forget(&mut cluster).await;
        }
        // Not before: its journal would put them right.
        cluster.up(1).await;
        assert!(flip(&cluster.dir_of(1), b"unlucky!") >= 3);
        cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Syncing)]);
        until_serving(&cluster, 1).await;
        assert!(cluster.metrics(0).resync_bytes >= 2 * 200_000);
        assert_eq!(cluster.read(1, key(2, 0), 20 * 4096, 8).await, "unlucky!");
        assert_eq!(cluster.holds(0).await, cluster.holds(1).await);
        assert!(cluster.holds(1).await.iter().all(|(_, _, corrupt)| *corrupt == 0));
    }
}

/// Nothing but its number travels.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_chunk_that_is_as_it_was_is_not_sent() {
    let mut cluster = Cluster::pair().await;
    let content = fill(&cluster, key(1, 0), 9000).await;
    lose_the_member(&mut cluster).await;
    cluster.write(key(1, 0), 0, b"busy").await;
    cluster.write(key(1, 0), 0, &content[..4]).await;
    assert_eq!(bring_it_back(&mut cluster).await, 0);
}

/// Whether it is small writes here and there or a large one, at most twice the bytes that
/// changed travel, also when writes go on meanwhile and meet chunks not yet synced.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resync_ships_only_what_differs() {
    let mut cluster = Cluster::pair().await;
    for n in 0..24 {
        cluster.write(key(n, 0), 0, &vec![n as u8 + 1; 1 << 20]).await;
    }
    for brick in [0, 1] {
        cluster.commit(brick).await;
    }
    lose_the_member(&mut cluster).await;
    let mut changed = 0;
    for n in 0..12u64 {
        for part in 0..3u32 {
            let data = vec![200 + part as u8; 4096];
            cluster.write(key(n, 0), (part * 301 + n as u32) % 250 * 4096, &data).await;
            changed += data.len() as u64;
        }
    }
    cluster.write(key(12, 0), 100_000, &[77; 300_000]).await;
    changed += 300_000;
    let before = cluster.metrics(0).resync_bytes;
    cluster.up(1).await;
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Syncing)]);
    // These may come before their chunks are synced.
    for n in 0..12 {
        cluster.write(key(n, 0), 900_000, b"meanwhile").await;
    }
    until_serving(&cluster, 1).await;
    cluster.until_equal(0, 1).await;
    let moved = cluster.metrics(0).resync_bytes - before;
    eprintln!("changed {changed} bytes, moved {moved}");
    assert!(moved <= 2 * changed, "moved {moved} bytes for {changed} that changed");
    assert!(moved >= changed, "moved {moved} bytes only");
    assert_eq!(cluster.read(1, key(3, 0), 900_000, 9).await, "meanwhile");
}

/// Sectors here and there, alone in their piece, side by side, across blocks, zeros, and the last one, which is not whole: with all the
/// digests less than twice their bytes travel, though the head has forgotten where they are.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resync_ships_sectors() {
    const LEN: usize = (3 << 20) + 700;
    let mut cluster = Cluster::pair().await;
    let mut content = fill(&cluster, key(1, 0), LEN).await;
    lose_the_member(&mut cluster).await;
    let lonely = (0..48).map(|piece| (piece * 128 + piece * 37 % 128, 512, 253));
    let others = [(1, 512, 0), (3, 512, 254), (7, 1024, 255), (2047, 1024, 252), (6145, 188, 0)];
    let mut changed = 0;
    for (sector, len, byte) in lonely.chain(others) {
        content[sector * 512..][..len].fill(byte);
        cluster.write(key(1, 0), sector as u32 * 512, &vec![byte; len]).await;
        changed += len as u64;
    }
    make_the_head_forget(&mut cluster).await;
    let moved = bring_it_back(&mut cluster).await;
    assert!((changed + 1..=2 * changed).contains(&moved), "moved {moved} bytes for {changed} that changed");
    for (part, data) in content.chunks(1 << 20).enumerate() {
        assert!(cluster.read(1, key(1, 0), (part as u32) << 20, 1 << 20).await == data, "MiB {part}");
    }
}

/// As of a thin disk of a virtual machine: the zeros between its blocks travelled too, fifteen times as many. Also one of nothing but zeros.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_a_new_sparse_chunk_only_its_data_travels() {
    for forgets in [false, true] {
        let mut cluster = Cluster::pair().await;
        lose_the_member(&mut cluster).await;
        for piece in 0..40 {
            cluster.write(key(1, 0), piece * 65_536 + piece % 15 * 4096 + 512, &[7; 4096]).await;
        }
        cluster.write(key(2, 0), 0, &[0; 9000]).await;
        if forgets {
            make_the_head_forget(&mut cluster).await;
        }
        assert_eq!(bring_it_back(&mut cluster).await, 40 * 4096);
    }
}

/// As by `dd if=/dev/zero`, so that an image has its room: in a new chunk, in a hole, and over bytes; and a hole where zeros were.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn zeros_that_were_written_are_no_holes_in_a_copy() {
    for forgets in [false, true] {
        let mut cluster = Cluster::pair().await;
        for ino in 2..=4 {
            cluster.write(key(ino, 0), 100_000, &[u8::from(ino != 4); 100_000]).await;
        }
        cluster.commit(1).await;
        lose_the_member(&mut cluster).await;
        for (ino, offset) in [(1, 70_000), (2, 20_000), (3, 120_000)] {
            cluster.write(key(ino, 0), offset, &[0; 30_000]).await;
        }
        cluster.change(key(4, 0), WriteOp::Punch { offset: 120_000, len: 30_000 }, &[]).await;
        if forgets {
            make_the_head_forget(&mut cluster).await;
        }
        // With the room that they take.
        assert!(bring_it_back(&mut cluster).await < 35_000);
    }
}

/// A truncation and a clone of a missing source leave a chunk without bytes. A replica that missed both gets it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_chunk_takes_the_place_of_one_with_bytes() {
    let mut cluster = Cluster::pair().await;
    cluster.write(key(1, 0), 0, b"old").await;
    cluster.commit(1).await;
    lose_the_member(&mut cluster).await;
    cluster.until_readable(&[0]).await;
    cluster.trim(0, 1, 0).await;
    cluster.change(key(1, 0), WriteOp::Clone { from: key(2, 0), offset: 0, len: 4096 }, &[]).await;
    assert_eq!(cluster.holds(0).await[0].0.len, 0);
    bring_it_back(&mut cluster).await;
}

/// Two units that differ have the same short digest: the member finds its copy wrong, and is sent all of it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_unit_that_was_taken_for_equal_comes_all_the_same() {
    let ours: Vec<u8> = (0..1u32 << 18).flat_map(u32::to_le_bytes).collect();
    let salt = *blake3::hash(&ours).as_bytes();
    let short = |unit: &[u8]| blake3::keyed_hash(&salt, unit).as_bytes()[..4].to_vec();
    let units: HashMap<_, _> = ours.chunks(32).map(short).zip((0..).step_by(32)).collect();
    let mut others = (0..).map(|n: u128| [n.to_le_bytes(), [255; 16]].concat());
    let (at, twin): (usize, _) = others.find_map(|unit| Some((*units.get(&short(&unit))?, unit))).unwrap();
    let mut theirs = ours.clone();
    // Enough to make the smallest units worth a call.
    (0..16).for_each(|piece| theirs[piece << 16] ^= 1);
    theirs[at..at + 32].copy_from_slice(&twin);
    let mut cluster = Cluster::pair().await;
    cluster.write(key(1, 0), 0, &theirs).await;
    cluster.commit(1).await;
    lose_the_member(&mut cluster).await;
    cluster.write(key(1, 0), 0, &ours).await;
    assert!(bring_it_back(&mut cluster).await > 1 << 20, "no digest has deceived");
}

/// Counts what brick 0 asks of brick 1, and can make it travel long.
#[derive(Default)]
struct Link {
    member: AtomicU64,
    calls: AtomicU64,
    way_ms: AtomicU64,
}

impl FaultSchedule for Link {
    fn fate(&self, from: &Identity, to: u64) -> Fate {
        let is_on_it = from.role == Role::Brick && to == self.member.load(SeqCst);
        self.calls.fetch_add(is_on_it.into(), SeqCst);
        let way = Duration::from_millis(if is_on_it { self.way_ms.load(SeqCst) } else { 0 });
        Fate { arrives_after: Some(way), ..Fate::default() }
    }
}

/// A pair whose member has so many small chunks, and is up but misses all changes from now on.
async fn pair_with_a_link(chunks: u64) -> (Cluster, Arc<Link>) {
    let link = Arc::new(Link::default());
    let cluster = Cluster::pair_at(MemoryHub::with_weather(link.clone())).await;
    for ino in 1..=chunks {
        cluster.write(key(ino, 0), 0, &[1; 5000]).await;
    }
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Offline)]);
    let Endpoint::Memory(member) = cluster.namespace.map().bricks[&BrickId(1)].endpoint else { panic!() };
    link.member.store(member, SeqCst);
    (cluster, link)
}

/// Old ones and new ones.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_changes_of_many_chunks_share_their_calls() {
    let (cluster, link) = pair_with_a_link(300).await;
    for ino in 101..=500 {
        cluster.write(key(ino, 0), 777, &[2; 100]).await;
    }
    let calls = link.calls.load(SeqCst);
    assert_eq!(sync_the_member(&cluster).await, 200 * 100 + 200 * 100);
    // With the survey, the commit and signs of life.
    assert!(link.calls.load(SeqCst) - calls < 40, "{} calls", link.calls.load(SeqCst) - calls);
}

/// One chunk is written to, one is cut, and a new one is removed again: the last two the member does before it has the bundle.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_changes_while_a_bundle_travels_is_levelled() {
    let (cluster, link) = pair_with_a_link(3).await;
    for ino in 1..=4 {
        cluster.write(key(ino, 0), 6000, b"missed").await;
    }
    link.way_ms.store(400, SeqCst);
    let before = cluster.metrics(0).resync_bytes;
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Syncing)]);
    let is_sent = || std::future::ready(cluster.metrics(0).resync_bytes > before);
    until("the bundle is on its way", is_sent).await;
    for (ino, size) in [(4, 0), (2, 5500)] {
        cluster.trim(1, ino, size).await;
        cluster.trim(0, ino, size).await;
    }
    link.way_ms.store(0, SeqCst);
    cluster.write(key(1, 0), 6003, b"meanwhile").await;
    until_serving(&cluster, 1).await;
    assert_eq!(cluster.holds(0).await, cluster.holds(1).await);
    assert_eq!(cluster.read(1, key(1, 0), 6000, 99).await, "mismeanwhile");
}

/// Of a member that is far away. Some files only the head has freed yet; others, which the member never had, go after they were listed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_that_come_and_go_do_not_hold_up_a_resync() {
    const WAY_MS: u64 = 200;
    let (cluster, link) = pair_with_a_link(200).await;
    for ino in 1..=200 {
        cluster.trim(0, ino, 0).await;
        cluster.write(key(200 + ino, 0), 0, b"missed").await;
    }
    link.way_ms.store(WAY_MS, SeqCst);
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Syncing)]);
    until("all is listed", || std::future::ready(cluster.metrics(1).dropped_chunks > 0)).await;
    let trims = (201..400).flat_map(|ino| [0, 1].map(|brick| cluster.trim(brick, ino, 0)));
    futures_util::future::join_all(trims).await;
    let begun = std::time::Instant::now();
    until_serving(&cluster, 1).await;
    assert!(begun.elapsed() < Duration::from_millis(100 * WAY_MS), "it took {:?}", begun.elapsed());
    // A copy can arrive between the truncations of the two bricks. The head announces its removal in the background.
    cluster.until_equal(0, 1).await;
    assert_eq!(cluster.holds(1).await.len(), 1);
}

/// One begins to serve, far away, with files that only the other has freed yet: behind a head that is sure, or one that has missed an epoch.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_that_are_apart_with_their_trims_are_soon_sure() {
    const WAY_MS: u64 = 200;
    for epochs in [1, 2] {
        let (cluster, link) = pair_with_a_link(200).await;
        for ino in 2..=200 {
            cluster.trim(0, ino, 0).await;
        }
        cluster.write(key(1, 0), 0, &[2; 100_000]).await;
        link.way_ms.store(WAY_MS, SeqCst);
        let begun = std::time::Instant::now();
        cluster.namespace.change(|map| {
            let chain = map.chains.get_mut(&CHAIN).unwrap();
            chain.members[1].state = Serving;
            chain.epoch.0 += epochs;
        });
        cluster.until_readable(&[0, 1]).await;
        assert!(begun.elapsed() < Duration::from_millis(100 * WAY_MS), "it took {:?}", begun.elapsed());
        cluster.until_equal(0, 1).await;
        assert_eq!(cluster.holds(1).await.len(), 1);
    }
}

/// The head's heartbeats say how many bytes there are to bring a member up to date, and ever more of them
/// as done; nothing when it is over.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn progress_is_told_in_bytes() {
    const CHUNKS: u64 = 8;
    let mut cluster = Cluster::pair().await;
    cluster.crash(0).await;
    let mut slow = cluster.config(0);
    slow.copy_bytes_per_second = 4 << 20;
    cluster.namespace.set_chain(CHAIN, &[(1, Serving), (0, Offline)]);
    cluster.up_with(0, slow).await;
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Offline)]);
    for n in 0..CHUNKS {
        cluster.write(key(n, 0), 0, &vec![n as u8 + 1; 1 << 20]).await;
    }
    assert_eq!(cluster.namespace.report(0).unwrap().sync_total_bytes, 0, "nothing is to be done");
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Syncing)]);
    let mut seen = std::collections::BTreeSet::new();
    let namespace = cluster.namespace.clone();
    until("the member serves again", || {
        let report = namespace.report(0).unwrap();
        if report.sync_total_bytes > 0 {
            assert_eq!(report.sync_total_bytes, CHUNKS << 20);
            assert!(
                seen.last().is_none_or(|last| *last <= report.sync_done_bytes),
                "{report:?} after {seen:?}"
            );
            seen.insert(report.sync_done_bytes);
        }
        let map = namespace.map();
        async move { map.chains[&CHAIN].state_of(BrickId(1)) == Some(Serving) }
    })
    .await;
    assert!(seen.len() >= 3, "{seen:?}");
    until("nothing is said to be under way", || {
        let report = namespace.report(0).unwrap();
        async move { (report.sync_total_bytes, report.sync_done_bytes) == (0, 0) }
    })
    .await;
}

/// Brick 1 is new, and will take a minute; brick 2 has missed a word.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_short_resync_does_not_wait_for_a_long_one() {
    let mut cluster = Cluster::start(3).await;
    cluster.down(0).await;
    let mut slow = cluster.config(0);
    slow.copy_bytes_per_second = 50_000;
    cluster.up_with(0, slow).await;
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (2, Serving)]);
    for ino in 1..=300 {
        cluster.write(key(ino, 0), 0, &[1; 10_000]).await;
    }
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (2, Offline)]);
    cluster.write(key(300, 0), 0, b"word").await;
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Syncing), (2, Syncing)]);
    until_serving(&cluster, 2).await;
    assert_eq!(cluster.namespace.map().chains[&CHAIN].state_of(BrickId(1)), Some(Syncing));
}

/// A head that finds a newer copy at a member takes it, though one block of it can be read by nobody: the rest is served
/// by both, that block fails on both.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_newer_copy_is_taken_though_a_block_of_it_is_lost() {
    for knows_its_hashes in [false, true] {
        a_newer_copy_is_taken(knows_its_hashes).await;
    }
}

async fn a_newer_copy_is_taken(knows_its_hashes: bool) {
    let mut cluster = Cluster::pair().await;
    cluster.write(key(1, 0), 0, &[7; 200_000]).await;
    cluster.crash(0).await;
    cluster.namespace.set_chain(CHAIN, &[(1, Serving), (0, Offline)]);
    let bad = 17 * 4096;
    let mut newer = vec![9; 150_000];
    newer[bad as usize..][..8].copy_from_slice(b"unlucky!");
    cluster.write(key(1, 0), 0, &newer).await;
    if knows_its_hashes {
        have_it_hashed(&cluster, key(1, 0)).await;
    }
    cluster.commit(1).await;
    assert_eq!(flip(&cluster.dir_of(1), b"unlucky!"), 1);
    let config = cluster.config(0);
    cluster.up_with(0, config).await;
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Serving)]);
    for brick in [0, 1] {
        assert_eq!(cluster.read(brick, key(1, 0), 0, bad).await, newer[..bad as usize], "brick {brick}");
        let after = cluster.read(brick, key(1, 0), bad + 4096, 200_000 - bad - 4096).await;
        assert_eq!(after[..150_000 - bad as usize - 4096], newer[bad as usize + 4096..], "brick {brick}");
        assert!(after[150_000 - bad as usize - 4096..].iter().all(|byte| *byte == 7), "brick {brick}");
    }
    for (brick, held) in [(0, cluster.holds(0).await), (1, cluster.holds(1).await)] {
        assert_eq!(held.iter().map(|(_, _, corrupt)| *corrupt).sum::<u32>(), 1, "brick {brick}");
    }
}

/// The same where that block has not changed since the head's own copy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_block_that_only_the_older_copy_has_is_kept() {
    let mut cluster = Cluster::pair().await;
    let mut data = vec![7; 200_000];
    data[40 * 4096..][..8].copy_from_slice(b"unlucky!");
    cluster.write(key(1, 0), 0, &data).await;
    cluster.commit(0).await;
    cluster.crash(0).await;
    cluster.namespace.set_chain(CHAIN, &[(1, Serving), (0, Offline)]);
    data[..5].copy_from_slice(b"newer");
    cluster.write(key(1, 0), 0, b"newer").await;
    cluster.commit(1).await;
    assert_eq!(flip(&cluster.dir_of(1), b"unlucky!"), 1);
    cluster.up(0).await;
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Serving)]);
    for brick in [0, 1] {
        assert!(cluster.read(brick, key(1, 0), 0, 200_000).await == data, "brick {brick}");
    }
}

/// A member that holds a change which the head has not shown sends readers away until the head
/// has settled it; nobody sees it come and go.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_the_head_does_not_know_is_never_seen() {
    let cluster = Cluster::pair().await;
    cluster.write(key(1, 0), 0, b"agreed").await;
    cluster.forward(1, key(1, 0), ChunkVersion(1), ChunkVersion(2), b"phantom").await;
    for _ in 0..20 {
        for brick in [1, 0] {
            assert_eq!(cluster.read(brick, key(1, 0), 0, 9).await, "agreed");
        }
    }
    cluster.until_equal(0, 1).await;
}

mod slow {
    use super::*;

    /// The head has more than a page, and within its first one the member has more than it tells of at once.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn members_with_many_chunks_that_the_other_lacks_become_equal() {
        let cluster = Cluster::pair().await;
        for (alone, inos) in [(1, 1..8300), (0, 8200..12_400)] {
            cluster.namespace.set_chain(CHAIN, &[(alone, Serving), (1 - alone, Offline)]);
            for ino in inos {
                cluster.write(key(ino, 0), 0, &[1 + alone as u8]).await;
            }
        }
        sync_the_member(&cluster).await;
    }
}
