//! A member that was away gets what it missed, and not much more.

use bytes::Bytes;
use wire::brick::{BrickReply, BrickRequest, Change, ChunkSummary, Extent, LostBlock};
use wire::chunk::ChunkKey;
use wire::id::{BrickId, ChunkVersion};
use wire::map::MemberState::{Offline, Serving, Syncing};
use wire::net::Role;
use wire::status::Status;

use crate::support::{CHAIN, Cluster, flip, key, status, until};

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
async fn restart_the_head(cluster: &mut Cluster) {
    cluster.down(0).await;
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
    cluster.change(key(1, 0), Change::Punch { offset: 5000, len: 50 }, &[]).await;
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

/// As by a program that saves a whole file for one word.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_written_as_it_was_does_not_travel() {
    let mut cluster = Cluster::pair().await;
    let mut content = fill(&cluster, key(1, 0), 1 << 20).await;
    lose_the_member(&mut cluster).await;
    content[500_000] = 0;
    cluster.write(key(1, 0), 7, &content[7..]).await;
    // Digests of 256 blocks, of 8 sectors, of the quarters of one and of their quarters, and one of those.
    assert_eq!(bring_it_back(&mut cluster).await, (256 + 8 + 4 + 4) * 4 + 32);
}

/// In a block that was written to, in one before it, and in one between two.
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
            restart_the_head(&mut cluster).await;
        }
        // Not before: its journal would put them right.
        cluster.up(1).await;
        assert!(flip(&cluster.dir_of(1), b"unlucky!") >= 3);
        assert!(sync_the_member(&cluster).await >= 3 * 200_000);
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
    restart_the_head(&mut cluster).await;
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
            restart_the_head(&mut cluster).await;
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
        cluster.change(key(4, 0), Change::Punch { offset: 120_000, len: 30_000 }, &[]).await;
        if forgets {
            restart_the_head(&mut cluster).await;
        }
        // With the room that they take.
        assert!(bring_it_back(&mut cluster).await < 35_000);
    }
}

/// A hole where the file had been cut leaves a chunk without bytes. A member that missed both gets it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_chunk_takes_the_place_of_one_with_bytes() {
    let mut cluster = Cluster::pair().await;
    cluster.write(key(1, 0), 0, b"old").await;
    cluster.commit(1).await;
    lose_the_member(&mut cluster).await;
    cluster.until_readable(&[0]).await;
    cluster.trim(0, 1, 0).await;
    cluster.change(key(1, 0), Change::Punch { offset: 0, len: 100 }, &[]).await;
    assert_eq!(cluster.holds(0).await[0].0.len, 0);
    bring_it_back(&mut cluster).await;
}

/// As when two units that differ have the same short digest: the member keeps what it had, and says what has the head send all.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_patch_that_lacks_a_unit_is_refused() {
    let cluster = Cluster::pair().await;
    cluster.write(key(1, 0), 0, &[1; 9000]).await;
    cluster.write(key(2, 0), 0, &[&[2; 64][..], &[1; 8936]].concat()).await;
    let held = cluster.holds(1).await;
    let (old, new) = (held[0].0, held[1].0);
    let (net, epoch) = (cluster.net(Role::Brick), cluster.namespace.map().epoch);
    let send = async |len: u32| {
        let patch = BrickRequest::Patch {
            chain: cluster.chain(CHAIN),
            to: ChunkSummary { key: old.key, version: ChunkVersion(old.version.0 + 1), ..new },
            base: (old.version, old.digest),
            ranges: vec![Extent { offset: 0, len }],
            first: Some(vec![Extent { offset: 0, len: 9000 }]),
            last: true,
            lost: Vec::new(),
            lineage: None,
        };
        cluster.raw(&net, 1, epoch, patch, vec![2; len as usize].into()).await
    };
    assert_eq!(status(send(32).await), Status::Corrupt);
    assert_eq!(cluster.holds(1).await, held);
    assert_eq!(send(64).await.unwrap().0, BrickReply::Done);
}

/// Ranges that don't fit their payload, the chunk or each other change nothing, and nothing is told of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ranges_that_make_no_sense_are_refused() {
    let cluster = Cluster::pair().await;
    cluster.write(key(1, 0), 0, &[1; 9000]).await;
    let held = cluster.holds(1).await;
    let (chain, to) = (cluster.chain(CHAIN), held[0].0);
    let (net, epoch) = (cluster.net(Role::Brick), cluster.namespace.map().epoch);
    let refusal =
        async |request, bytes| status(cluster.raw(&net, 1, epoch, request, vec![2; bytes].into()).await);
    let extents =
        |ranges: &[(u32, u32)]| ranges.iter().map(|&(offset, len)| Extent { offset, len }).collect();
    let lost = vec![LostBlock { block: 0, checksum: 0 }];
    let all = &[(0, 9000)][..];
    for (ranges, bytes, lost, blocks) in [
        (&[(0, 512)][..], 511, vec![], all),
        (&[(0, 512)], 513, vec![], all),
        (&[(8704, 512)], 512, vec![], all),
        (&[(512, 512), (0, 512)], 1024, vec![], all),
        (&[(512, 512)], 512, lost.clone(), all),
        (&[(0, 512), (1024, 512)], 1024, lost, all),
        (&[(0, 512)], 512, vec![], &[(0, 9001)]),
        (&[(0, 512)], 512, vec![], &[(0, 5000)]),
        (&[(0, 512)], 512, vec![], &[(1, 8999)]),
        (&[(0, 512)], 512, vec![], &[(4096, 4096), (0, 4096)]),
    ] {
        let (base, ranges) = ((to.version, to.digest), extents(ranges));
        let patch = BrickRequest::Patch {
            chain,
            to,
            base,
            ranges,
            first: Some(extents(blocks)),
            last: true,
            lost,
            lineage: None,
        };
        assert_eq!(refusal(patch, bytes).await, Status::Malformed);
    }
    for (ranges, unit_bytes) in [(&[(0, 512)][..], 0), (&[(0, 512)], 1), (&[(0, 512), (1 << 20, 512)], 512)] {
        let digests =
            BrickRequest::Digests { chain, key: to.key, ranges: extents(ranges), unit_bytes, salt: [0; 32] };
        assert_eq!(refusal(digests, 0).await, Status::Malformed);
    }
    assert_eq!(cluster.holds(1).await, held);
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

/// A part of a copy that comes after the copy has changed is refused.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_parts_change_nothing() {
    let cluster = Cluster::pair().await;
    cluster.write(key(1, 0), 0, b"first").await;
    let before = cluster.holds(1).await[0].0;
    cluster.write(key(1, 0), 0, b"second").await;
    let now = cluster.holds(1).await[0].0;
    let patch = |base, to| BrickRequest::Patch {
        chain: cluster.chain(CHAIN),
        to,
        base,
        ranges: vec![Extent { offset: 0, len: 5 }],
        first: Some(vec![Extent { offset: 0, len: 5 }]),
        last: true,
        lost: Vec::new(),
        lineage: None,
    };
    let net = cluster.net(Role::Brick);
    let epoch = cluster.namespace.map().epoch;
    let late = patch((ChunkVersion(1), before.digest), before);
    let refused = cluster.raw(&net, 1, epoch, late, Bytes::from_static(b"first")).await;
    assert_eq!(status(refused), Status::Busy);
    // The right base, and bytes that do not make what was promised.
    let wrong = patch((now.version, now.digest), before);
    let refused = cluster.raw(&net, 1, epoch, wrong, Bytes::from_static(b"wrong")).await;
    assert_eq!(status(refused), Status::Corrupt);
    assert_eq!(cluster.read(1, key(1, 0), 0, 9).await, "second");
    assert_eq!(cluster.holds(0).await, cluster.holds(1).await);
}

/// `check --repair` finds a copy that is older than its head's, and has the head make it equal; nobody else may ask for that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_copy_is_made_equal_when_the_administrator_asks() {
    let cluster = Cluster::pair().await;
    cluster.write(key(1, 0), 0, b"first").await;
    let before = cluster.holds(1).await[0].0;
    cluster.write(key(1, 0), 0, b"second").await;
    let now = cluster.holds(1).await[0].0;
    let (chain, epoch) = (cluster.chain(CHAIN), cluster.namespace.map().epoch);
    let set_back = BrickRequest::Patch {
        chain,
        to: before,
        base: (now.version, now.digest),
        ranges: vec![Extent { offset: 0, len: 5 }],
        first: Some(vec![Extent { offset: 0, len: 5 }]),
        last: true,
        lost: Vec::new(),
        lineage: None,
    };
    let done = cluster.raw(&cluster.net(Role::Brick), 1, epoch, set_back, Bytes::from_static(b"first")).await;
    assert_eq!(done.unwrap().0, BrickReply::Done);
    let level = || BrickRequest::Level { chain, key: key(1, 0), member: BrickId(1) };
    assert_eq!(status(cluster.call(0, level(), Bytes::new()).await), Status::Forbidden);
    let admin = cluster.net(Role::Admin);
    assert_eq!(status(cluster.raw(&admin, 1, epoch, level(), Bytes::new()).await), Status::WrongMember);
    assert_eq!(cluster.raw(&admin, 0, epoch, level(), Bytes::new()).await.unwrap().0, BrickReply::Done);
    assert_eq!(cluster.holds(0).await, cluster.holds(1).await);
    assert_eq!(cluster.read(1, key(1, 0), 0, 9).await, "second");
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
