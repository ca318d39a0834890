//! What a power failure would leave: the order of commits, attribute flushes and renames.

use std::sync::atomic::Ordering;
use std::time::Duration;

use brickyard_fs_client::{Client, ClientConfig, Sharing};
use tokio::time::{Instant, timeout};
use wire::brick::BrickRequest;
use wire::id::Ino;
use wire::meta::{AttrChanges, NewInode, RenameMode, SetTime, Timestamp};
use wire::status::Status;

use crate::bricks::Fault;
use crate::cluster::{Cluster, pattern, until};
use crate::holds::is_flush;
use crate::operations::{create, name, resize};

const LEN: usize = 50_000;
const PAST: Timestamp = Timestamp { secs: 1000, nanos: 0 };
/// An operation that takes longer waits for something that it does not need.
const PROMPT: Duration = Duration::from_secs(15);

async fn mkdir(client: &Client, parent: Ino, text: &str) -> Ino {
    client
        .mkdir(parent, name(text), NewInode { mode: 0o755, umask: 0, uid: 0, gid: 0, creator: None.into() })
        .await
        .unwrap()
        .ino
}

async fn rename(client: &Client, parent: Ino, from: &str, to: &str, mode: RenameMode) {
    let renamed = client.rename(parent, name(from), parent, name(to), mode);
    timeout(PROMPT, renamed).await.expect("the rename waits").unwrap();
}

/// Writes a file and closes it, as a mount does.
async fn write_and_close(client: &Client, path: &str) -> Ino {
    let file = create(client, path).await;
    let ino = file.ino();
    client.write_at(&file, 0, &pattern(1, LEN)).await.unwrap();
    client.flush(&file).await.unwrap();
    client.release_unheard(file).await.unwrap();
    ino
}

/// `cp -a` sets the mtime before it closes the file, and `shutil.copy2` afterwards.
#[tokio::test(flavor = "multi_thread")]
async fn no_size_or_mtime_is_stored_before_the_commit() {
    for (sharing, is_closed) in
        [(Sharing::Shared, false), (Sharing::Shared, true), (Sharing::Sole, false), (Sharing::Sole, true)]
    {
        let cluster = Cluster::start().await;
        let client = cluster.client_with(ClientConfig { sharing, ..cluster.config() }).await;
        cluster.world.refuse_commits();
        let file = create(&client, "f").await;
        let ino = file.ino();
        client.write_at(&file, 0, &pattern(1, LEN)).await.unwrap();
        client.flush(&file).await.unwrap();
        if is_closed {
            client.release_unheard(file.clone()).await.unwrap();
        }
        let changes =
            AttrChanges { mtime: Some(SetTime::To(PAST)), mode: Some(0o640), ..AttrChanges::default() };
        let shown = match sharing {
            Sharing::Shared => client.setattr(ino, changes).await.unwrap(),
            Sharing::Sole => client.setattr_behind(ino, changes).await.unwrap(),
        };
        assert_eq!((shown.size, shown.mtime, shown.mode), (LEN as u64, PAST, 0o640));
        client.release_unheard(file).await.unwrap();
        until("the commit to be repeated", || client.metrics().retries > 0).await;
        let stored = cluster.namespace.attr_of(ino);
        assert!(stored.size == 0 && stored.mtime != PAST, "{stored:?}");
        if sharing == Sharing::Shared {
            let other = cluster.client().await;
            let seen = other.getattr(ino).await.unwrap();
            assert_eq!((seen.size, seen.mtime, seen.mode), (LEN as u64, PAST, 0o640));
            other.shutdown().await.unwrap();
        }
        cluster.world.heal();
        until("the flush", || cluster.namespace.size_of(ino) > 0).await;
        assert!(cluster.durable(ino) == pattern(1, LEN));
        let stored = cluster.namespace.attr_of(ino);
        assert_eq!((stored.mtime, stored.mode, stored.ctime), (PAST, 0o640, shown.ctime), "{sharing:?}");
        client.shutdown().await.unwrap();
    }
}

/// The flush in flight cannot carry the mtime any more, and a glimpse shows only the mtime of unflushed writes.
#[tokio::test(flavor = "multi_thread")]
async fn an_mtime_that_is_set_during_a_flush_is_visible_at_once() {
    let mtime = |time| AttrChanges { mtime: Some(SetTime::To(time)), ..AttrChanges::default() };
    for inline_bytes in [0, 4096] {
        for (is_applied, has_earlier_mtime) in [(false, false), (true, false), (false, true), (true, true)] {
            let case = format!("inline {inline_bytes}, applied {is_applied}, earlier {has_earlier_mtime}");
            let cluster = Cluster::start().await;
            let client = cluster.patient_client(inline_bytes).await;
            let other = cluster.client().await;
            let file = create(&client, "f").await;
            let ino = file.ino();
            client.write_at(&file, 0, &pattern(1, 100)).await.unwrap();
            if has_earlier_mtime {
                client.setattr(ino, mtime(PAST.next())).await.unwrap();
            }
            let held = if is_applied {
                cluster.namespace.hold_replies(is_flush)
            } else {
                cluster.namespace.hold_requests(is_flush)
            };
            let set_during_flush = async {
                held.until_caught().await;
                let release = async {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    drop(held);
                };
                tokio::join!(client.setattr(ino, mtime(PAST)), release).0.unwrap();
            };
            tokio::join!(client.fsync(&file), set_during_flush).0.unwrap();
            let seen = other.getattr(ino).await.unwrap();
            assert_eq!((seen.size, seen.mtime), (100, PAST), "{case}");
            client.fsync(&file).await.unwrap();
            assert_eq!(cluster.namespace.attr_of(ino).ctime, seen.ctime, "{case}");
            other.shutdown().await.unwrap();
            client.shutdown().await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_truncation_commits_only_the_data_that_it_keeps() {
    let cluster = Cluster::start().await;
    let client = cluster.patient_client(0).await;
    let file = create(&client, "f").await;
    for size in [0, 1000] {
        client.write_at(&file, 0, &pattern(1, LEN)).await.unwrap();
        resize(&client, file.ino(), size as u64).await.unwrap();
        assert_eq!(cluster.world.commits.load(Ordering::Relaxed) > 0, size > 0);
        assert!(cluster.durable(file.ino()) == pattern(1, LEN)[..size]);
    }
    client.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn closed_files_share_their_commits() {
    let cluster = Cluster::start().await;
    let client = cluster.patient_client(0).await;
    let (begun, mut files) = (Instant::now(), Vec::new());
    for number in 0..100 {
        files.push(write_and_close(&client, &format!("f{number}")).await);
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    until("all flushes", || files.iter().all(|ino| cluster.namespace.size_of(*ino) > 0)).await;
    assert!(files.iter().all(|ino| cluster.durable(*ino) == pattern(1, LEN)));
    // Each of the three bricks commits ten times a second.
    let (commits, most) =
        (cluster.world.commits.load(Ordering::Relaxed), 3 * (begun.elapsed().as_millis() / 100 + 1));
    assert!(u128::from(commits) <= most && commits < 100, "{commits} commits in {:?}", begun.elapsed());
    client.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn bricks_commit_a_stream_before_its_write_back() {
    let cluster = Cluster::start().await;
    let config = ClientConfig { file_window_bytes: 3 * LEN, ..cluster.patient_config() };
    let client = cluster.client_with(config).await;
    let file = create(&client, "f").await;
    let commits = || cluster.world.commits.load(Ordering::Relaxed);
    let mut counts = Vec::new();
    for offset in [0, LEN as u64] {
        client.write_at(&file, offset, &pattern(1, LEN)).await.unwrap();
        client.flush(&file).await.unwrap();
        tokio::time::sleep(Duration::from_secs(2)).await;
        counts.push(commits());
    }
    // Only the second write takes the file past half of its window. Each brick then commits once.
    assert!(matches!(counts[..], [0, 2..=3]), "{counts:?}");
    assert_eq!(cluster.namespace.size_of(file.ino()), 0);
    client.fsync(&file).await.unwrap();
    assert!(cluster.durable(file.ino()) == pattern(1, LEN).repeat(2));
    client.shutdown().await.unwrap();
}

/// Each brick is in two of the three chains, and the files of one chunk take the chains in turn.
#[tokio::test(flavor = "multi_thread")]
async fn a_hung_brick_delays_no_other_file() {
    let cluster = Cluster::start().await;
    let client = cluster.patient_client(0).await;
    cluster.world.fault(|brick, request| {
        (brick.0 == 0 && matches!(request, BrickRequest::Commit)).then_some(Fault::Refuse(Status::Busy))
    });
    let mut files = Vec::new();
    for number in 0..12 {
        files.push(write_and_close(&client, &format!("f{number}")).await);
    }
    let map = cluster.world.map.borrow().clone();
    let (stuck, free): (Vec<Ino>, Vec<Ino>) = files.into_iter().partition(|ino| {
        let chain = cluster.namespace.attr_of(*ino).layout.chain(&map, 0).unwrap();
        map.chains[&chain].serving().any(|brick| brick.0 == 0)
    });
    assert!(!stuck.is_empty() && !free.is_empty());
    until("the other files", || free.iter().all(|ino| cluster.namespace.size_of(*ino) > 0)).await;
    assert!(stuck.iter().all(|ino| cluster.namespace.size_of(*ino) == 0));
    cluster.world.heal();
    client.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rename_waits_for_the_data_of_another_client() {
    for how in ["file", "link", "directory", "exchange"] {
        let cluster = Cluster::start().await;
        let (writer, other) = (cluster.patient_client(0).await, cluster.client().await);
        let top = mkdir(&writer, Ino::ROOT, "top").await;
        let dir = mkdir(&writer, top, "dir").await;
        mkdir(&writer, Ino::ROOT, "empty").await;
        let file = create(&writer, "top/dir/f").await;
        writer.write_at(&file, 0, &pattern(1, LEN)).await.unwrap();
        match how {
            "file" => rename(&other, dir, "f", "g", RenameMode::Replace).await,
            "link" => drop(other.link(file.ino(), dir, name("g")).await.unwrap()),
            "directory" => rename(&other, Ino::ROOT, "top", "done", RenameMode::Replace).await,
            _ => rename(&other, Ino::ROOT, "empty", "top", RenameMode::Exchange).await,
        }
        assert!(cluster.durable(file.ino()) == pattern(1, LEN), "{how}");
        writer.shutdown().await.unwrap();
        other.shutdown().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_rename_waits_for_no_file_elsewhere() {
    let cluster = Cluster::start().await;
    let client = cluster.patient_client(0).await;
    mkdir(&client, Ino::ROOT, "dir").await;
    let inside = create(&client, "dir/f").await;
    client.write_at(&inside, 0, &pattern(1, LEN)).await.unwrap();
    let elsewhere = create(&client, "elsewhere").await;
    let stuck = elsewhere.ino();
    cluster.world.fault(move |_, request| {
        matches!(request, BrickRequest::Write { key, .. } if key.ino == stuck)
            .then_some(Fault::Refuse(Status::Busy))
    });
    client.write_at(&elsewhere, 0, &pattern(2, LEN)).await.unwrap();
    rename(&client, Ino::ROOT, "dir", "done", RenameMode::Replace).await;
    assert!(cluster.durable(inside.ino()) == pattern(1, LEN));
    assert_eq!(cluster.namespace.size_of(stuck), 0);
    cluster.world.heal();
    client.shutdown().await.unwrap();
}
