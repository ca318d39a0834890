//! Cuts of files and chunks of no use: what the service has bricks free, and when it answers.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use namespace::start;
use tokio::time::timeout;
use wire::chunk::ChunkKey;
use wire::id::{BrickId, Ino};
use wire::map::MemberState;
use wire::meta::*;
use wire::net::Role;

use crate::cluster::{Client, Cluster, FakeBrick, LONG, until};
use crate::harness::file_state;
use crate::service_helpers::{gone, open};

/// A truncation and the next grant are answered when the live bricks have truncated their chunks. `stat` does not wait.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cut_is_answered_when_it_is_done() {
    let cluster = Cluster::new(2, |_| {}).await;
    let (client, next) = (Arc::new(cluster.client(1).await), Arc::new(cluster.client(2).await));
    let file = client.file("f", 10_000).await;
    cluster.bricks[1].gate.send_replace(false);
    let shrink = tokio::spawn({
        let client = client.clone();
        async move { client.set_size(file, 10).await }
    });
    until("one brick has cut", async || (!cluster.cut_by(file, 10).is_empty()).then_some(())).await;
    assert_eq!(next.attr(FsRequest::GetAttr { ino: file }).await.unwrap().size, 10);
    let grow = tokio::spawn({
        let next = next.clone();
        async move { next.set_size(file, 500).await }
    });
    until("the next writer holds the lease", async || {
        let state = file_state(client.fs(open(file, Access::Read)).await);
        state.others_write.then_some(())
    })
    .await;
    assert!(!shrink.is_finished() && !grow.is_finished());
    cluster.bricks[1].gate.send_replace(true);
    assert_eq!(shrink.await.unwrap().unwrap().size, 10);
    assert_eq!(grow.await.unwrap().unwrap().size, 500);
    assert_eq!(cluster.cut_by(file, 10).len(), 2);
    // A brick that neither answers nor beats is waited for until it counts as dead.
    cluster.bricks[1].gate.send_replace(false);
    cluster.bricks[1].beats.store(false, Ordering::SeqCst);
    let cut = timeout(LONG, client.set_size(file, 5)).await.unwrap();
    assert_eq!(cut.unwrap().size, 5);
    assert!(!cluster.map().await.bricks[&BrickId(1)].alive);
    assert_eq!(cluster.status().await.trims, 1);
    cluster.sound().await;
}

/// Who waits for a cut hears at once that the service stops, and holds it up no longer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cut_that_waits_does_not_hold_up_a_stop() {
    let mut cluster = Cluster::new(2, |_| {}).await;
    let client = Arc::new(cluster.client(1).await);
    let file = client.file("f", 10_000).await;
    cluster.bricks[1].gate.send_replace(false);
    let shrink = tokio::spawn({
        let client = client.clone();
        async move { client.set_size(file, 10).await }
    });
    until("one brick has cut", async || (!cluster.cut_by(file, 10).is_empty()).then_some(())).await;
    let stopped = timeout(Duration::from_secs(3), cluster.stop()).await;
    assert!(stopped.is_ok(), "it waits for the brick");
    assert!(shrink.await.unwrap().is_err());
}

/// A brick that has not cut yet gives what is cut back to one that has: as a head does that levels copies. It is cut there again before
/// the cut is answered, whether the other one cuts it later or is given up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_given_back_is_cut_again() {
    for given_up in [false, true] {
        let cluster = Cluster::new(2, |_| {}).await;
        let client = Arc::new(cluster.client(1).await);
        let file = client.file("f", 10 << 20).await;
        let chunk = ChunkKey { ino: file, index: 1 };
        let gives = |brick: usize| cluster.bricks[brick].chunks.lock().unwrap().insert(chunk);
        assert!(gives(0) && gives(1));
        cluster.bricks[0].gate.send_replace(false);
        let shrink = tokio::spawn({
            let client = client.clone();
            async move { client.set_size(file, 10).await }
        });
        until("one brick has cut", async || cluster.cut_by(file, 10).contains(&1).then_some(())).await;
        assert!(gives(1), "it had cut it");
        if given_up {
            cluster.bricks[0].beats.store(false, Ordering::SeqCst);
        } else {
            cluster.bricks[0].gate.send_replace(true);
        }
        assert_eq!(timeout(LONG, shrink).await.unwrap().unwrap().unwrap().size, 10);
        assert!(cluster.bricks[1].chunks.lock().unwrap().is_empty(), "given up: {given_up}");
        assert_eq!(cluster.bricks[0].chunks.lock().unwrap().is_empty(), !given_up);
        cluster.sound().await;
    }
}

/// Who cuts a file with holes is told what it has then, which only bricks know.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cut_is_answered_with_what_is_left() {
    let cluster = Cluster::new(2, |_| {}).await;
    let client = cluster.client(1).await;
    let file = client.file("f", 10 << 20).await;
    assert_eq!(client.set_size(file, 1 << 30).await.unwrap().allocated_bytes, 10 << 20);
    for (size, left) in [(500 << 20, 6 << 20), (100 << 20, 2 << 20)] {
        cluster.bricks[0].frees.store(4 << 20, Ordering::SeqCst);
        let cut = timeout(LONG, client.set_size(file, size)).await.unwrap().unwrap();
        assert_eq!((cut.size, cut.allocated_bytes), (size, left));
    }
    cluster.sound().await;
}

/// Somebody writes behind the new end all the while: the cut is answered after a few rounds, and what is written then stays.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_writer_behind_a_cut_does_not_hold_it_up() {
    let cluster = Cluster::new(2, |_| {}).await;
    let client = cluster.client(1).await;
    let file = client.file("f", 10 << 20).await;
    let chunk = ChunkKey { ino: file, index: 1 };
    cluster.bricks[0].chunks.lock().unwrap().insert(chunk);
    cluster.bricks[0].refilled.store(true, Ordering::SeqCst);
    assert_eq!(timeout(LONG, client.set_size(file, 10)).await.unwrap().unwrap().size, 10);
    let rounds = cluster.bricks[0].cuts.lock().unwrap().len();
    assert!((2..=4).contains(&rounds), "{rounds} rounds");
    assert!(cluster.bricks[0].chunks.lock().unwrap().contains(&chunk));
    cluster.sound().await;
}

/// The namespace hears its bricks and can reach none, as behind a firewall that lets nothing out: files are cut all the same, and what is
/// deleted is freed. A brick that can be reached again is asked there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_namespace_that_is_let_out_nowhere_cuts_files() {
    let cluster = Cluster::new(3, |_| {}).await;
    let client = cluster.client(1).await;
    let (file, gone) = (client.file("f", 10 << 20).await, client.file("gone", 10 << 20).await);
    let chunk = ChunkKey { ino: file, index: 2 };
    for brick in &cluster.bricks {
        brick.chunks.lock().unwrap().insert(chunk);
        brick.reached.send_replace(false);
    }
    assert_eq!(timeout(LONG, client.set_size(file, 10)).await.unwrap().unwrap().size, 10);
    assert!(cluster.bricks.iter().any(|brick| brick.cuts.lock().unwrap().contains(&(file, 10))));
    // It is known by now how they are to be asked: the quickest of some cuts shows it, however busy this machine is.
    let mut quickest = LONG;
    for size in [8, 7, 6, 5] {
        let begun = Instant::now();
        assert_eq!(timeout(LONG, client.set_size(file, size)).await.unwrap().unwrap().size, size);
        quickest = quickest.min(begun.elapsed());
    }
    assert!(quickest < Duration::from_secs(1), "cut in {quickest:?}");
    client.unlink("gone").await;
    until("what was deleted is freed", async || (!cluster.cut_by(gone, 0).is_empty()).then_some(())).await;
    for brick in &cluster.bricks {
        brick.reached.send_replace(true);
    }
    assert_eq!(timeout(LONG, client.set_size(file, 1)).await.unwrap().unwrap().size, 1);
    cluster.sound().await;
}

/// A chunk of no use that a brick holds is found after a start and cut on all; those of files
/// that exist stay.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chunks_of_no_use_are_cut() {
    let mut cluster = Cluster::new(3, |_| {}).await;
    let client = cluster.client(1).await;
    let (gone, kept) = (client.file("gone", 100).await, client.file("kept", 100).await);
    let written = client.create("written", Access::Write).await;
    client.unlink("gone").await;
    gone_for_good(&client, &cluster, gone).await;
    cluster.stop().await;
    for brick in &cluster.bricks {
        brick.cuts.lock().unwrap().clear();
    }
    let chunk = |ino, index| ChunkKey { ino, index };
    let useful = [chunk(kept, 0), chunk(written, 0), chunk(written, 9)];
    let useless = [chunk(gone, 0), chunk(gone, 1), chunk(kept, 7)];
    for brick in &cluster.bricks[1..] {
        brick.chunks.lock().unwrap().extend(useful.iter().chain(&useless));
    }
    let net = cluster.net(Role::Namespace, 251);
    cluster.running = Some(start(cluster.config.clone(), net).await.unwrap());
    until("only what is of use is left", async || {
        let left = |b: &Arc<FakeBrick>| b.chunks.lock().unwrap().iter().copied().eq(useful);
        cluster.bricks[1..].iter().all(left).then_some(())
    })
    .await;
    until("all have cut", async || (cluster.status().await.trims == 0).then_some(())).await;
    assert_eq!((cluster.cut_by(gone, 0).len(), cluster.cut_by(kept, 100).len()), (3, 3));
    // Counted after it is done.
    until("they are counted", async || {
        (cluster.running.as_ref().unwrap().metrics().collected >= 2).then_some(())
    })
    .await;
    // Nothing more is found, and what is of use stays.
    let looked = |brick: &FakeBrick| brick.listed.load(Ordering::SeqCst);
    let before = looked(&cluster.bricks[2]);
    until("it looks again", async || (looked(&cluster.bricks[2]) > before + 1).then_some(())).await;
    let cuts: usize = cluster.bricks.iter().map(|b| b.cuts.lock().unwrap().len()).sum();
    // Of the one that stays once more, to find nothing.
    assert_eq!(cuts, 9);
    cluster.sound().await;
}

/// Removed files are freed several in a call.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_that_cannot_be_freed_keeps_no_other() {
    let mut cluster = Cluster::new(2, |_| {}).await;
    let client = cluster.client(1).await;
    cluster.bricks[1].gate.send_replace(false);
    for number in 0..5 {
        let ino = client.file("file", 100).await;
        if number == 0 {
            cluster.bricks[1].stuck.store(ino.0, Ordering::SeqCst);
        }
        client.unlink("file").await;
        gone(&client, ino).await;
    }
    // So that all of them are asked for at once.
    cluster.stop().await;
    cluster.bricks[1].gate.send_replace(true);
    cluster.restart_stopped().await;
    owed(&cluster, 1).await;
}

/// Brick 1 is away, and so many files of which it has a second chunk are cut to 10 bytes.
async fn missed_cuts(count: usize) -> (Cluster, Client, Vec<Ino>) {
    let cluster = Cluster::new(2, |config| config.freeing_patience = Duration::from_secs(1)).await;
    let client = cluster.client(1).await;
    let mut files = Vec::new();
    for number in 0..count {
        files.push(client.file(&number.to_string(), 10 << 20).await);
    }
    cluster.bricks[1].beats.store(false, Ordering::SeqCst);
    until("it is dead", async || (!cluster.map().await.bricks[&BrickId(1)].alive).then_some(())).await;
    for &ino in &files {
        cluster.bricks[1].chunks.lock().unwrap().insert(ChunkKey { ino, index: 1 });
        client.set_size(ino, 10).await.unwrap();
    }
    (cluster, client, files)
}

async fn come_back(cluster: &Cluster) {
    cluster.bricks[1].beats.store(true, Ordering::SeqCst);
    cluster.reboot(1, 2).await.unwrap();
}

async fn owed(cluster: &Cluster, files: u64) {
    until("all other cuts are made", async || (cluster.status().await.trims == files).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missed_cuts_are_made_together() {
    let (cluster, _client, _) = missed_cuts(100).await;
    come_back(&cluster).await;
    owed(&cluster, 0).await;
    assert!(cluster.bricks[1].chunks.lock().unwrap().is_empty());
    let calls = cluster.bricks[1].trims.load(Ordering::SeqCst);
    assert!(calls <= 25, "{calls} calls");
    cluster.sound().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missed_cut_that_fails_keeps_no_other() {
    let (cluster, client, files) = missed_cuts(5).await;
    cluster.bricks[1].busy.store(files[2].0, Ordering::SeqCst);
    come_back(&cluster).await;
    owed(&cluster, 1).await;
    assert!(cluster.bricks[1].chunks.lock().unwrap().iter().map(|key| key.ino).eq([files[2]]));
    // For long enough to meet the lull that is made for it in vain.
    cluster.bricks[1].slow.store(true, Ordering::SeqCst);
    let file = client.file("other", 100).await;
    for size in (80..100).rev() {
        assert_eq!(client.set_size(file, size).await.unwrap().size, size);
    }
}

/// The backlog does not move, and its last file is cut all the same, as is a new one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nobody_waits_behind_missed_cuts() {
    let (cluster, client, files) = missed_cuts(200).await;
    cluster.bricks[1].most_trims.send_replace(0);
    come_back(&cluster).await;
    for file in [files[199], client.file("new", 10 << 20).await] {
        assert_eq!(client.set_size(file, 5).await.unwrap().size, 5);
        assert_eq!(cluster.cut_by(file, 5).len(), 2);
    }
    assert!(cluster.status().await.trims > 100);
    cluster.bricks[1].most_trims.send_replace(u64::MAX);
    owed(&cluster, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_files_wait_a_while_for_a_brick_that_comes_back() {
    let (cluster, client, files) = missed_cuts(1).await;
    let removed = client.file("removed", 100).await;
    cluster.bricks[1].stuck.store(files[0].0, Ordering::SeqCst);
    come_back(&cluster).await;
    let begun = Instant::now();
    client.unlink("removed").await;
    gone(&client, removed).await;
    assert!(begun.elapsed() >= Duration::from_secs(1));
    let mut quickest = LONG;
    for _ in 0..3 {
        let (next, begun) = (client.file("next", 100).await, Instant::now());
        client.unlink("next").await;
        gone(&client, next).await;
        quickest = quickest.min(begun.elapsed());
    }
    assert!(quickest < Duration::from_secs(1), "it is waited for again at once");
}

/// Every round finds something, and one of the files is removed during the third of four.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rounds_begin_anew_when_their_cuts_change() {
    let (cluster, client, files) = missed_cuts(2).await;
    let back = &cluster.bricks[1];
    back.refilled.store(true, Ordering::SeqCst);
    back.most_trims.send_replace(2);
    come_back(&cluster).await;
    until("the third round", async || (back.trims.load(Ordering::SeqCst) >= 3).then_some(())).await;
    client.unlink("0").await;
    gone(&client, files[0]).await;
    back.most_trims.send_replace(u64::MAX);
    owed(&cluster, 0).await;
    let cuts = back.cuts.lock().unwrap().clone();
    assert!(cuts.iter().filter(|cut| **cut == (files[1], 10)).count() >= 3 + 4, "{cuts:?}");
}

async fn until_one_is_synced(cluster: &Cluster) {
    until("a brick is synced", async || {
        let mut members = cluster.map().await.chains.into_values().flat_map(|chain| chain.members);
        members.find(|member| member.state == MemberState::Syncing)
    })
    .await;
}

/// While all bricks always owe some cut, `event` has one of them synced.
async fn syncs_among_steady_cuts(cluster: &Cluster, event: impl Future<Output = ()>) {
    cluster.bricks.iter().for_each(|brick| brick.slow.store(true, Ordering::SeqCst));
    let mut cutters = tokio::task::JoinSet::new();
    for node in 10..26 {
        let client = cluster.client(node).await;
        let ino = client.file(&node.to_string(), 1 << 20).await;
        cutters.spawn(async move {
            for size in (0..1 << 20).rev() {
                client.set_size(ino, size).await.unwrap();
            }
        });
    }
    event.await;
    until_one_is_synced(cluster).await;
    assert!(cutters.try_join_next().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn steady_cuts_keep_no_brick_from_coming_back() {
    let (cluster, ..) = missed_cuts(0).await;
    syncs_among_steady_cuts(&cluster, come_back(&cluster)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn steady_cuts_keep_no_chain_from_moving() {
    let cluster = Cluster::new(3, |_| {}).await;
    let drain = ClusterRequest::DrainBrick { brick: BrickId(0), drain: true };
    syncs_among_steady_cuts(&cluster, async { drop(cluster.ask(drain).await.unwrap()) }).await;
}

/// Makes and removes 500 files a second, until it is dropped.
async fn steady_removals(cluster: &Cluster) {
    let remover = async |node| {
        let (client, name) = (cluster.client(node).await, format!("{node}"));
        let mut pace = tokio::time::interval(Duration::from_millis(32));
        loop {
            pace.tick().await;
            client.file(&name, 100 << 20).await;
            client.unlink(&name).await;
        }
    };
    futures_util::future::join_all((10..26).map(remover)).await;
}

/// Runs `test` while files are removed twice as fast as bricks free them, once these are further behind than a lull makes up for.
async fn among_steady_removals(cluster: &Cluster, test: impl Future<Output = ()>) {
    for brick in &cluster.bricks {
        *brick.disk.lock().await = Some(Duration::from_millis(3));
        brick.gate.send_replace(false);
    }
    let when_behind = async {
        until("they are behind", async || (cluster.status().await.orphans > 512).then_some(())).await;
        for brick in &cluster.bricks {
            brick.gate.send_replace(true);
        }
        test.await;
    };
    tokio::select! {
        () = steady_removals(cluster) => unreachable!("they have no end"),
        () = when_behind => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn steady_removals_keep_no_chain_from_moving() {
    let cluster = Cluster::new(3, |config| config.brick_grace = Duration::from_secs(1)).await;
    let drain = async {
        cluster.ask(ClusterRequest::DrainBrick { brick: BrickId(0), drain: true }).await.unwrap();
        until_one_is_synced(&cluster).await;
    };
    among_steady_removals(&cluster, drain).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_file_is_freed_among_steady_removals() {
    let cluster = Cluster::new(2, |_| {}).await;
    let client = cluster.client(1).await;
    let old = client.file("old", 100).await;
    let remove = async {
        let freed = || cluster.bricks[0].cuts.lock().unwrap().len();
        until("a long pass has begun", async || (freed() > 300).then_some(())).await;
        client.unlink("old").await;
        gone(&client, old).await;
    };
    among_steady_removals(&cluster, remove).await;
}

/// Until that one is dead.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_brick_frees_far_ahead_of_its_fellow() {
    let cluster = Cluster::new(2, |config| config.freeing_patience = 10 * LONG).await;
    cluster.bricks[1].gate.send_replace(false);
    let freed = || cluster.bricks[0].cuts.lock().unwrap().len();
    let many_wait = async || {
        assert!(freed() <= 512, "{} are freed", freed());
        (cluster.status().await.orphans > 600).then_some(())
    };
    tokio::select! {
        () = steady_removals(&cluster) => unreachable!("they have no end"),
        () = until("many wait", many_wait) => {}
    }
    cluster.bricks[1].beats.store(false, Ordering::SeqCst);
    until("they are freed", async || (freed() > 256 + 600).then_some(())).await;
}

async fn gone_for_good(client: &Client, cluster: &Cluster, ino: Ino) {
    gone(client, ino).await;
    owed(cluster, 0).await;
}
