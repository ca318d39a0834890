//! The log store and the state machine, as openraft requires them.

use std::path::Path;
use std::sync::Arc;

use namespace::command::{Command, Op};
use namespace::disk::RealDisk;
use namespace::machine::Machine;
use namespace::metrics::Metrics;
use namespace::raft::journal::Owner;
use namespace::raft::log_store::Store;
use namespace::raft::snapshot::{self, Incoming, SnapshotRoot};
use namespace::raft::state_machine::{ApplierParts, LogApplier};
use namespace::raft::types::{Entry, LogId, Types, Vote};
use namespace::store::db::{Db, Durability};
use namespace::store::hold::DirGuard;
use namespace::tree::replicated::mkfs::MkfsOptions;
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::testing::log_id;
use openraft::type_config::TypeConfigExt;
use wire::id::Ino;
use wire::meta::Timestamp;

use crate::harness::CLUSTER;

const OWNER: Owner = Owner { cluster: CLUSTER, server: 3 };

fn open_store(dir: &Path) -> Store {
    Store::open(&dir.join("log"), OWNER, Arc::new(RealDisk), DirGuard::default()).unwrap()
}

fn open_replica(dir: &Path, founder: bool) -> LogApplier {
    let db = Arc::new(Db::open_with(dir, Durability::Log, DirGuard::default()).unwrap());
    let machine = Machine::open(db, CLUSTER, MkfsOptions::from(2), Timestamp::default()).unwrap();
    LogApplier::open(ApplierParts {
        machine,
        cluster: CLUSTER,
        founder,
        snapshots: Arc::new(SnapshotRoot::open(dir.join("snapshots"), DirGuard::default()).unwrap()),
        metrics: Arc::new(Metrics::default()),
        observe: Box::new(|_| {}),
    })
    .unwrap()
}

struct Builder;

impl StoreBuilder<Types, Store, LogApplier, tempfile::TempDir> for Builder {
    async fn build(&self) -> Result<(tempfile::TempDir, Store, LogApplier), openraft::StorageError<Types>> {
        let dir = tempfile::tempdir().unwrap();
        let (store, replica) = (open_store(dir.path()), open_replica(dir.path(), true));
        Ok((dir, store, replica))
    }
}

/// Runs openraft's own test suite for storage.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn storage_passes_the_openraft_suite() {
    Suite::test_all(Builder).await.unwrap();
}

fn entry(term: u64, index: u64, inos: usize) -> Entry {
    let op = Op::Reclaim(vec![Ino(u64::MAX - index); inos]);
    Entry::new_normal(log_id::<Types>(term, 3, index), Command { at: Timestamp::default(), caller: None, op })
}

async fn log_of(store: &mut Store) -> (Vec<LogId>, Option<Vote>, Option<LogId>) {
    let entries = store.try_get_log_entries(..).await.unwrap();
    let ids = entries.into_iter().map(|entry| entry.log_id).collect();
    (ids, store.read_vote().await.unwrap(), store.read_committed().await.unwrap())
}

/// Entries, the vote, truncations, and the commit and purge positions survive reopening the log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_log_survives_reopening() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open_store(dir.path());
    store.blocking_append((0..10).map(|index| entry(1, index, 1))).await.unwrap();
    store.save_vote(&Vote::new(2, 3)).await.unwrap();
    store.truncate_after(Some(log_id::<Types>(1, 3, 6))).await.unwrap();
    store.blocking_append((7..9).map(|index| entry(2, index, 1))).await.unwrap();
    store.save_committed(Some(log_id::<Types>(1, 3, 5))).await.unwrap();
    store.purge(log_id::<Types>(1, 3, 2)).await.unwrap();
    let before = log_of(&mut store).await;
    assert_eq!(before.0.iter().map(|id| id.index).collect::<Vec<_>>(), [3, 4, 5, 6, 7, 8]);
    assert_eq!((before.0[5], before.1), (log_id::<Types>(2, 3, 8), Some(Vote::new(2, 3))));
    drop(store);
    let mut store = open_store(dir.path());
    assert_eq!(log_of(&mut store).await, before);
    let state = store.get_log_state().await.unwrap();
    assert_eq!(state.last_purged_log_id, Some(log_id::<Types>(1, 3, 2)));
    assert_eq!(state.last_log_id, Some(log_id::<Types>(2, 3, 8)));
}

/// A log with a missing entry cannot be replayed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_with_a_gap_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open_store(dir.path());
    store.blocking_append((0..5).chain(6..8).map(|index| entry(1, index, 1))).await.unwrap();
    drop(store);
    let rejected = Store::open(&dir.path().join("log"), OWNER, Arc::new(RealDisk), DirGuard::default()).err();
    let message = rejected.map(|error| error.to_string()).unwrap_or_default();
    assert!(message.contains("entry 6 is out of sequence"), "{message:?}");
}

/// A purge deletes the files of the purged entries, and the log opens without them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_opens_without_its_purged_files() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open_store(dir.path());
    store.save_vote(&Vote::new(1, 3)).await.unwrap();
    let files = || std::fs::read_dir(dir.path().join("log")).unwrap().count();
    // Each entry has 9 MB. Two fill a file, and the log holds more than its cache.
    for index in 0..9 {
        store.blocking_append([entry(1, index, 900_000)]).await.unwrap();
    }
    assert!(files() >= 4, "{}", files());
    assert_eq!(store.try_get_log_entries(0..9).await.unwrap().len(), 9, "old entries are read from disk");
    assert_eq!(
        store.limited_get_log_entries(0, 9).await.unwrap().len(),
        1,
        "a limited read returns one large entry"
    );
    store.purge(log_id::<Types>(1, 3, 6)).await.unwrap();
    assert!(files() <= 2, "{}", files());
    let before = log_of(&mut store).await;
    drop(store);
    let mut store = open_store(dir.path());
    assert_eq!(log_of(&mut store).await, before);
    assert_eq!(before.1, Some(Vote::new(1, 3)));
}

/// A file's header records the purge position at the file's creation. A later purge deletes earlier files, which must
/// not look like a gap.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn file_header_may_have_an_older_purge_position() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open_store(dir.path());
    for index in 0..9 {
        store.blocking_append([entry(1, index, 900_000)]).await.unwrap();
    }
    store.purge(log_id::<Types>(1, 3, 1)).await.unwrap();
    for upto in [5, 8, 12] {
        for index in upto + 4..upto + 7 {
            let next = store.get_log_state().await.unwrap().last_log_id.map_or(0, |id| id.index + 1);
            if index >= next {
                store.blocking_append((next..=index).map(|index| entry(1, index, 900_000))).await.unwrap();
            }
        }
        store.purge(log_id::<Types>(1, 3, upto)).await.unwrap();
        let before = log_of(&mut store).await;
        drop(store);
        store = open_store(dir.path());
        assert_eq!(log_of(&mut store).await, before, "purged up to {upto}");
    }
}

/// An append returns before the previous one is flushed, so that appends share flushes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn appends_do_not_wait_for_each_other() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open_store(dir.path());
    let mut flushes = Vec::new();
    for index in 0..200 {
        let (done, one) = Types::oneshot();
        store.append([entry(1, index, 1)], IOFlushed::signal(done)).await.unwrap();
        flushes.push(one);
        assert_eq!(
            store.try_get_log_entries(index..=index).await.unwrap().len(),
            1,
            "an entry is readable at once"
        );
    }
    for one in flushes {
        one.await.unwrap().unwrap();
    }
}

/// Only the founding server has the initial state. Every other server needs a snapshot first.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joining_server_applies_nothing_before_a_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let mut replica = open_replica(dir.path(), false);
    let entries = futures_util::stream::iter([Ok((entry(1, 0, 1), None))]);
    let rejected = replica.apply(entries).await.unwrap_err().to_string();
    assert!(rejected.contains("needs a snapshot"), "{rejected}");
    assert_eq!(replica.applied_state().await.unwrap().0, None);
}

/// An installed snapshot replaces the state durably. A damaged snapshot changes nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn installed_snapshot_replaces_the_state() {
    let (leader_dir, follower_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mut leader = open_replica(leader_dir.path(), true);
    let entries = (0..5).map(|index| Ok((entry(1, index, 1), None)));
    leader.apply(futures_util::stream::iter(entries)).await.unwrap();
    let mut builder = leader.get_snapshot_builder().await;
    let made = openraft::storage::RaftSnapshotBuilder::build_snapshot(&mut builder).await.unwrap();
    let files = snapshot::list(made.snapshot.path()).unwrap();
    let place = SnapshotRoot::open(follower_dir.path().join("incoming"), DirGuard::default()).unwrap();
    let receive = |corrupt: bool| {
        let incoming = Incoming::begin(&place, files.clone()).unwrap();
        for (number, file) in (0u32..).zip(&files) {
            let mut bytes = snapshot::part(made.snapshot.path(), file, 0, usize::MAX).unwrap();
            if corrupt && number == 1 {
                bytes.truncate(bytes.len() / 2);
            }
            incoming.part(number, 0, &bytes).unwrap();
        }
        assert!(incoming.part(0, files[0].bytes, b"x").is_err());
        incoming.finish()
    };
    assert!(receive(true).unwrap_err().to_string().contains("is not what was sent"));
    let mut replica = open_replica(follower_dir.path(), false);
    let mut wrong = made.meta.clone();
    wrong.last_log_id = Some(log_id::<Types>(1, 3, 9));
    assert!(replica.install_snapshot(&wrong, receive(false).unwrap()).await.is_err());
    assert_eq!(replica.applied_state().await.unwrap().0, None);
    replica.install_snapshot(&made.meta, receive(false).unwrap()).await.unwrap();
    assert_eq!(replica.applied_state().await.unwrap(), leader.applied_state().await.unwrap());
    drop(replica);
    let mut replica = open_replica(follower_dir.path(), false);
    assert_eq!(replica.applied_state().await.unwrap(), leader.applied_state().await.unwrap());
    let databases = std::fs::read_dir(follower_dir.path()).unwrap().flatten();
    let databases = databases.filter(|entry| entry.file_name().to_string_lossy().starts_with("db"));
    assert_eq!(databases.count(), 1, "the old database is deleted");
}
