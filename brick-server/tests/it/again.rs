//! What is sent again after bricks have restarted: nothing is lost by that, and nothing undone.

use std::time::Duration;

use bytes::Bytes;
use proptest::test_runner::{Config, TestRunner};
use proptest::{prelude::*, sample::subsequence};
use wire::brick::{Again, BrickReply, BrickRequest, Change};
use wire::chunk::ChunkKey;
use wire::map::MemberState::{Offline, Serving, Syncing};
use wire::net::CallError;
use wire::status::Status;

use crate::support::{CHAIN, Cluster, flip, key, until};

const K: fn() -> ChunkKey = || key(1, 0);

/// A change that somebody made and has not made durable.
#[derive(Debug, Clone)]
struct Sent {
    change: Change,
    data: Vec<u8>,
    again: Again,
}

impl Sent {
    async fn first(cluster: &Cluster, change: Change, data: &[u8]) -> Sent {
        let (version, _, took) = cluster.change(K(), change, data).await;
        Sent { change, data: data.to_vec(), again: Again { version, first: version, took } }
    }

    async fn write(cluster: &Cluster, offset: u32, data: &[u8]) -> Sent {
        Sent::first(cluster, Change::Write { offset }, data).await
    }

    async fn again(&mut self, cluster: &Cluster) {
        let (version, _, took) =
            cluster.change_again(K(), self.change, &self.data, Some(self.again.clone())).await;
        self.again = Again { version, first: self.again.first, took };
    }
}

impl Cluster {
    /// Kills these and starts them again.
    async fn restart(&mut self, bricks: &[u32]) {
        for brick in bricks {
            self.crash(*brick).await;
        }
        for brick in bricks {
            self.up(*brick).await;
        }
        self.until_readable(&[0, 1]).await;
    }

    async fn commit_all(&self) {
        for brick in [0, 1] {
            self.commit(brick).await;
        }
    }

    async fn expect(&self, wanted: &[u8]) {
        for brick in [0, 1] {
            assert_eq!(self.read(brick, K(), 0, wanted.len() as u32).await, wanted, "at brick {brick}");
        }
        self.until_equal(0, 1).await;
    }

    /// A durable chunk, and a write after it that was lost for sure: it has the next number, and no brick has seen it.
    async fn with_a_lost_write() -> (Cluster, Sent) {
        let cluster = Cluster::pair().await;
        let mut lost = Sent::write(&cluster, 0, b"----------").await;
        cluster.commit_all().await;
        lost.again.version.0 += 1;
        lost.again.first = lost.again.version;
        lost.data = b"lost".to_vec();
        (cluster, lost)
    }

    async fn cut_both(&self, size: u64) {
        for brick in [0, 1] {
            self.trim(brick, K().ino.0, size).await;
        }
    }

    async fn expect_refused(&self, sent: Sent) {
        let late = self.try_change_again(K(), self.writer(), sent.change, &sent.data, Some(sent.again)).await;
        assert!(matches!(late, Err(CallError::Status(Status::Overtaken))), "{late:?}");
    }
}

/// So many records were written since that bricks do not know of all where they are.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_durable_is_not_undone_after_thousands_of_other_writes() {
    let mut cluster = Cluster::pair().await;
    let mut older = Sent::write(&cluster, 0, b"older").await;
    // Whether the crash takes it is a matter of time; one with the next number is lost for sure.
    older.again.version.0 += 1;
    cluster.restart(&[0, 1]).await;
    for record in 0..4200 {
        cluster.write(K(), 10 * record, b"newer").await;
    }
    cluster.commit_all().await;
    cluster.expect_refused(older).await;
    cluster.expect(b"newer").await;
}

/// The head takes the member's newer copy, in which a block far from all this is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rot_in_a_copy_that_is_taken_lets_nothing_be_undone() {
    let mut cluster = Cluster::pair().await;
    let mut older = Sent::write(&cluster, 0, b"older").await;
    cluster.crash(0).await;
    cluster.namespace.set_chain(CHAIN, &[(1, Serving), (0, Offline)]);
    let mut newer = vec![9; 150_000];
    newer[17 * 4096..][..8].copy_from_slice(b"unlucky!");
    cluster.write(K(), 0, &newer).await;
    cluster.commit(1).await;
    assert_eq!(flip(&cluster.dir_of(1), b"unlucky!"), 1);
    cluster.up_with(0, cluster.config(0)).await;
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Serving)]);
    older.again(&cluster).await;
    for brick in [0, 1] {
        assert_eq!(cluster.read(brick, K(), 0, 5).await, newer[..5], "at brick {brick}");
    }
}

/// One of two has lost nothing, or what was lost is durable with what came later: the older bytes do not come back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_there_is_not_undone() {
    for restarted in [&[0][..], &[1], &[0, 1]] {
        let mut cluster = Cluster::pair().await;
        let mut older = Sent::write(&cluster, 0, b"older").await;
        cluster.write(K(), 0, b"newer").await;
        cluster.commit_all().await;
        cluster.restart(restarted).await;
        older.again(&cluster).await;
        cluster.expect(b"newer").await;
        cluster.write(K(), 0, b"newest").await;
        older.again(&cluster).await;
        cluster.expect(b"newest").await;
    }
}

/// The file was removed from the brick, and is written anew.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_cut_does_not_come_back() {
    for restarted in [&[0][..], &[1], &[0, 1]] {
        let mut cluster = Cluster::pair().await;
        for _ in 0..3 {
            cluster.write(K(), 0, b"first").await;
        }
        let mut older = Sent::write(&cluster, 0, b"older bytes").await;
        for brick in [0, 1] {
            cluster.trim(brick, K().ino.0, 0).await;
        }
        cluster.write(K(), 0, b"new").await;
        cluster.commit_all().await;
        cluster.restart(restarted).await;
        older.again(&cluster).await;
        cluster.expect(b"new").await;
    }
}

/// What all have lost comes back, beneath what was written since, and in the order in which it was written first.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_lost_comes_back_beneath() {
    for order in [[0, 1, 2], [2, 1, 0], [1, 2, 0]] {
        let mut cluster = Cluster::pair().await;
        cluster.write(K(), 0, b"----------").await;
        cluster.commit_all().await;
        let mut sent = [
            Sent::write(&cluster, 0, b"aaaaaa").await,
            Sent::write(&cluster, 4, b"bbbb").await,
            Sent::first(&cluster, Change::Punch { offset: 5, len: 2 }, b"").await,
        ];
        cluster.restart(&[0, 1]).await;
        cluster.expect(b"----------").await;
        cluster.write(K(), 2, b"NN").await;
        for one in order {
            sent[one].again(&cluster).await;
        }
        cluster.expect(b"aaNNb\0\0b--").await;
        for one in order {
            sent[one].again(&cluster).await;
        }
        cluster.expect(b"aaNNb\0\0b--").await;
    }
}

/// All have lost it, others brought the head as far again, a member was given that whole and took over: it has not what was lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_does_not_have_what_its_giver_lost() {
    let mut cluster = Cluster::pair().await;
    cluster.write(K(), 0, b"----------").await;
    cluster.commit_all().await;
    let mut sent = Sent::write(&cluster, 0, b"lost").await;
    cluster.restart(&[0, 1]).await;
    // The member misses what the head is given next, and gets it as a copy.
    cluster.crash(1).await;
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Offline)]);
    for byte in 6..9 {
        cluster.write(K(), byte, b"N").await;
    }
    cluster.up(1).await;
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Syncing)]);
    cluster.until_equal(0, 1).await;
    cluster.until_readable(&[0, 1]).await;
    cluster.namespace.set_chain(CHAIN, &[(1, Serving), (0, Serving)]);
    cluster.until_readable(&[0, 1]).await;
    sent.again(&cluster).await;
    cluster.expect(b"lost--NNN-").await;
}

/// All have lost the whole chunk, and a hole is made where it was: the hole stays.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hole_in_what_is_lost_stays() {
    let mut cluster = Cluster::pair().await;
    let mut older = Sent::write(&cluster, 0, &[7; 20_000]).await;
    cluster.restart(&[0, 1]).await;
    assert!(cluster.holds(0).await.is_empty());
    cluster.change(K(), Change::Punch { offset: 100, len: 10_000 }, &[]).await;
    older.again(&cluster).await;
    let mut wanted = vec![7; 20_000];
    wanted[100..10_100].fill(0);
    cluster.expect(&wanted).await;
    // Also where nothing was sent again before bricks start once more.
    cluster.change(key(2, 0), Change::Punch { offset: 100, len: 10_000 }, &[]).await;
    cluster.commit_all().await;
    cluster.restart(&[0]).await;
    cluster.restart(&[0, 1]).await;
    cluster.until_equal(0, 1).await;
    assert!(cluster.read(1, key(2, 0), 0, 20_000).await.is_empty());
}

/// All have lost the whole chunk, and a hole is made over so many that only those are looked for which are there. Nothing of before comes back
/// into it, also when the head changes and others write there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_hole_over_what_is_lost_stays() {
    for turned in [false, true] {
        let mut cluster = Cluster::pair().await;
        let mut older = Sent::write(&cluster, 0, b"older bytes").await;
        cluster.restart(&[0, 1]).await;
        let session = cluster.writer().session;
        let (chain, ino) = (cluster.chain(CHAIN), K().ino);
        let hole = BrickRequest::Vacate { chain, ino, from: 0, until: 1000, session, passed_on: false };
        let made = cluster.call(cluster.head(CHAIN), hole, Bytes::new()).await.unwrap();
        assert_eq!(made.0, BrickReply::Done);
        if turned {
            cluster.namespace.set_chain(CHAIN, &[(1, Serving), (0, Serving)]);
            cluster.until_readable(&[0, 1]).await;
        }
        older.again(&cluster).await;
        assert!(cluster.holds(0).await.is_empty() && cluster.holds(1).await.is_empty());
        cluster.write(K(), 2, b"new").await;
        older.again(&cluster).await;
        cluster.expect(b"\0\0new").await;
        // Bricks lose the record of the hole, and the one who was told that nothing is to be done knows it.
        cluster.commit_all().await;
        cluster.restart(&[0, 1]).await;
        older.again(&cluster).await;
        cluster.expect(b"\0\0new").await;
    }
}

/// All have lost the whole chunk, and the file is cut and made longer again: what was cut stays away.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_lost_whole_and_cut_stays_away() {
    for (size, left) in [(0, &b""[..]), (5, b"older")] {
        let mut cluster = Cluster::pair().await;
        let mut older = Sent::write(&cluster, 0, b"older bytes").await;
        cluster.restart(&[0, 1]).await;
        for brick in [0, 1] {
            cluster.trim(brick, K().ino.0, size).await;
        }
        older.again(&cluster).await;
        let mut wanted = left.to_vec();
        cluster.expect(&wanted).await;
        assert!(cluster.read(0, K(), size as u32, 100).await.iter().all(|byte| *byte == 0));
        cluster.write(K(), 8, b"new").await;
        older.again(&cluster).await;
        wanted.resize(8, 0);
        wanted.extend(b"new");
        cluster.expect(&wanted).await;
    }
}

/// Bricks are killed twice before it is sent again. Who wrote alone loses nothing; where others have made something durable in between, that
/// stays, and the one who comes late is told.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_comes_after_two_losses_undoes_nothing() {
    for others_wrote in [false, true] {
        let mut cluster = Cluster::pair().await;
        cluster.write(K(), 0, b"----------").await;
        cluster.commit_all().await;
        let mut older = Sent::write(&cluster, 2, b"older").await;
        cluster.restart(&[0, 1]).await;
        if others_wrote {
            cluster.write(K(), 0, b"newer").await;
        }
        cluster.commit_all().await;
        cluster.restart(&[0, 1]).await;
        if others_wrote {
            cluster.expect_refused(older).await;
            cluster.expect(b"newer-----").await;
        } else {
            older.again(&cluster).await;
            cluster.expect(b"--older---").await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cut_between_two_losses_passes_for_no_write() {
    let (mut cluster, lost) = Cluster::with_a_lost_write().await;
    cluster.restart(&[0, 1]).await;
    cluster.cut_both(6).await;
    cluster.restart(&[0, 1]).await;
    cluster.expect_refused(lost).await;
    cluster.expect(b"------").await;
}

/// A brick that has lived for an hour is away while its fellow takes a write and loses it. It makes a cut before it comes back, and is head then.
#[tokio::test]
async fn a_cut_that_is_made_while_away_passes_for_no_write() {
    let (mut cluster, mut lost) = Cluster::with_a_lost_write().await;
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(3600)).await;
    tokio::time::resume();
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Offline)]);
    lost.again.took.retain(|(brick, _)| brick.0 == 0);
    cluster.crash(0).await;
    cluster.up(0).await;
    cluster.until_readable(&[0]).await;
    cluster.cut_both(6).await;
    let cluster = &cluster;
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Syncing)]);
    until("it has entered", || async move { cluster.epoch_of(1) == cluster.namespace.map().epoch }).await;
    cluster.namespace.set_chain(CHAIN, &[(1, Serving), (0, Serving)]);
    cluster.until_readable(&[0, 1]).await;
    cluster.expect_refused(lost).await;
    cluster.expect(b"------").await;
}

/// Bricks are killed, it is found to be there, and they are killed again: that it was found does not make it younger.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_found_stays_beneath_what_came_later() {
    let mut cluster = Cluster::pair().await;
    let mut older = Sent::write(&cluster, 0, b"older bytes").await;
    cluster.write(K(), 2, b"newer").await;
    cluster.commit_all().await;
    for round in 0..3 {
        cluster.restart(&[0, 1]).await;
        cluster.write(K(), 20 + round, b"not durable").await;
        older.again(&cluster).await;
        cluster.expect(b"olnewerytes").await;
    }
}

/// Some write, some bricks are killed, some write again, and all send again what may be lost, in any order, while the head may change:
/// in the end it is as if nobody had been killed.
#[test]
fn laws_of_what_is_sent_again() {
    let bytes = || (0u32..24, 1usize..12);
    let case = (
        proptest::collection::vec(bytes(), 1..6),
        prop::bool::ANY,
        subsequence(vec![0u32, 1], 1..=2),
        proptest::collection::vec(bytes(), 0..3),
        prop::bool::ANY,
        Just((0..6usize).collect::<Vec<_>>()).prop_shuffle(),
    );
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let mut runner = TestRunner::new_with_rng(
        Config { cases: 24, failure_persistence: None, ..Config::default() },
        proptest::test_runner::TestRng::deterministic_rng(proptest::test_runner::RngAlgorithm::ChaCha),
    );
    let done = runner.run(&case, |(before, durable, restarted, after, turned, order)| {
        runtime.block_on(async {
            let mut cluster = Cluster::pair().await;
            let mut model = vec![b'-'; 40];
            cluster.write(K(), 0, &model).await;
            cluster.commit_all().await;
            let mut sent = Vec::new();
            for (number, (offset, len)) in before.iter().enumerate() {
                let data = vec![b'a' + number as u8; *len];
                model[*offset as usize..][..*len].copy_from_slice(&data);
                sent.push(Sent::write(&cluster, *offset, &data).await);
                if durable && number == before.len() / 2 {
                    cluster.commit_all().await;
                }
            }
            cluster.restart(&restarted).await;
            if turned {
                cluster.namespace.set_chain(CHAIN, &[(1, Serving), (0, Serving)]);
                cluster.until_readable(&[0, 1]).await;
            }
            for (number, (offset, len)) in after.iter().enumerate() {
                let data = vec![b'A' + number as u8; *len];
                model[*offset as usize..][..*len].copy_from_slice(&data);
                cluster.write(K(), *offset, &data).await;
            }
            for (turn, one) in order.iter().filter(|one| **one < before.len()).enumerate() {
                sent[*one].again(&cluster).await;
                if turned && turn == 1 {
                    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Serving)]);
                    cluster.until_readable(&[0, 1]).await;
                }
            }
            cluster.expect(&model).await;
        });
        Ok(())
    });
    done.unwrap();
}
