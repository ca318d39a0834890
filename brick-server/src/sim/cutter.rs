//! A writer with two files of one chunk each. It writes, punches, clones and truncates them one operation at a time, each
//! until it is durable. Every read therefore has one right answer, whatever arrives late.
//!
//! It also clones a file of another writer, which may be modifying that file. The first read then fixes the right answer.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};
use wire::brick::{BrickCall, BrickProtocol, BrickReply, BrickRequest, Truncation, TruncationOrder, WriteOp};
use wire::chunk::{BLOCK_BYTES, ChunkKey, MIN_CHUNK_BYTES};
use wire::durability::Verdict;
use wire::id::Ino;
use wire::map::{BrickInfo, ClusterMap};
use wire::net::Net;

use crate::sim::clients::{ATTEMPT, Client, Wrote};
use crate::sim::namespace::{CHAIN, SimNamespace};

/// Where the value lies: in the second block, so that the chunk can be shortened.
const AT: u32 = BLOCK_BYTES;

pub struct Cutter {
    pub files: [Ino; 2],
    /// A file of another writer.
    pub foreign: Ino,
    /// Two clients, so that the later requests of one imply nothing about the earlier ones of the other. Their sessions
    /// are never blocked.
    pub clients: [Client; 2],
    pub namespace: Arc<SimNamespace>,
    /// The namespace's network endpoint.
    pub net: Net,
    pub orders: u64,
}

impl Cutter {
    pub async fn run(mut self) {
        let shared = self.clients[0].shared.clone();
        let dice = &shared.world.dice;
        let chunk_of = |ino| ChunkKey { ino, index: 0 };
        let clone_of = |from| {
            let (offset, len) = if dice.one_in(2) { (0, MIN_CHUNK_BYTES) } else { (AT, BLOCK_BYTES) };
            WriteOp::Clone { from, offset, len }
        };
        let (mut written, mut expected) = (0u64, [0; 2]);
        while !shared.stop.load(Ordering::Relaxed) {
            let client = &mut self.clients[dice.below(2) as usize];
            let file = dice.below(2) as usize;
            let key = chunk_of(self.files[file]);
            match dice.below(28) {
                0..=4 => {
                    written += 1;
                    let payload = written.to_le_bytes().repeat(2 + dice.below(5) as usize).into();
                    if durably(client, key, WriteOp::Write { offset: AT }, payload, written).await {
                        expected[file] = written;
                    }
                }
                5 | 6 => {
                    if durably(client, key, WriteOp::Punch { offset: AT, len: BLOCK_BYTES }, Bytes::new(), 0)
                        .await
                    {
                        expected[file] = 0;
                    }
                }
                7..=11 => {
                    self.cut(key.ino, if dice.one_in(2) { 0 } else { AT.into() }).await;
                    expected[file] = 0;
                }
                12 | 13 => {
                    let from = chunk_of(self.files[1 - file]);
                    if durably(client, key, clone_of(from), Bytes::new(), expected[1 - file]).await {
                        expected[file] = expected[1 - file];
                    }
                }
                14 => {
                    let from = chunk_of(self.foreign);
                    if durably(client, key, clone_of(from), Bytes::new(), 0).await {
                        expected[file] = client.look((key, AT)).await.value;
                    }
                }
                15 => sleep(dice.ms(1, 1500)).await,
                _ => {
                    let seen = client.look((key, AT)).await;
                    assert_eq!(seen.value, expected[file], "{key}: {seen:?}, {:?}", Instant::now());
                }
            }
        }
    }

    /// Truncates in rounds, as the namespace does. It ends when no live brick has anything left to truncate, under one
    /// map that has a serving replica.
    pub async fn cut(&mut self, ino: Ino, size: u64) {
        tracing::info!(%ino, size, "cuts");
        loop {
            let map = self.namespace.map();
            self.orders += 1;
            let living = map.bricks.values().filter(|brick| brick.alive);
            let found = join_all(living.map(|brick| self.ask(&map, brick, ino, size))).await;
            let is_through = found.iter().all(|chunks| *chunks == Some(0));
            if is_through && self.namespace.map().epoch == map.epoch && map.chains[&CHAIN].head().is_some() {
                tracing::info!(%ino, size, "is cut");
                return;
            }
            sleep(self.clients[0].shared.world.dice.ms(1, 50)).await;
        }
    }

    /// Sends a truncation, and returns the number of truncated chunks if the brick replies.
    async fn ask(&self, map: &ClusterMap, brick: &BrickInfo, ino: Ino, size: u64) -> Option<u64> {
        let order = TruncationOrder { term: 1, number: self.orders };
        let cuts = vec![Truncation { ino, chunk_bytes: MIN_CHUNK_BYTES, size }];
        let request = BrickRequest::Truncate { truncations: cuts, order };
        let call = BrickCall::new(brick.id, map.epoch, request);
        let deadline = Instant::now() + ATTEMPT;
        match self.net.request::<BrickProtocol>(&brick.endpoint, &call, Bytes::new(), deadline).await {
            Ok((BrickReply::Truncated(done), _)) => Some(done[0].ok()?.truncated_chunks),
            _ => None,
        }
    }
}

/// Writes and makes the write durable. Returns `false` if it was rejected permanently.
pub async fn durably(
    client: &mut Client,
    key: ChunkKey,
    change: WriteOp,
    payload: Bytes,
    value: u64,
) -> bool {
    let mut was_taken = false;
    loop {
        match client.change(key, change, &payload, value).await {
            Wrote::Done(acked) => loop {
                if !std::mem::replace(&mut was_taken, true) {
                    client.nap().await;
                }
                let committed = client.commit_at([&acked]).await;
                match client.judge(&acked, &committed) {
                    Verdict::Durable => return true,
                    Verdict::Unknown => client.pause().await,
                    Verdict::Replay => break,
                }
            },
            Wrote::No if !was_taken => return false,
            Wrote::No => client.pause().await,
            Wrote::SessionGone => panic!("nobody has blocked it"),
        }
    }
}
