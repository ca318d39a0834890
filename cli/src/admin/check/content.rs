//! Has the bricks read chunks and verify them against their checksums, and compares the content of the copies.
//!
//! 1. All bricks read at the same time, each in the order of the keys (`all_bricks_read_at_once_from_a_limited_queue`).
//! 2. The queue has a limited length, so the listing waits for the slowest brick (the same test).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use futures_util::future::try_join_all;
use futures_util::stream::{self, FuturesUnordered, StreamExt, TryStreamExt};
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use wire::brick::{BrickReply, BrickRequest, ChunkSummary};
use wire::chunk::{ChunkKey, DEFAULT_CHUNK_BYTES};
use wire::id::BrickId;
use wire::map::ClusterMap;

use super::bricks;
use super::findings::Findings;
use crate::connect::connection::Admin;
use crate::term::show::counted;

/// The queue holds this many chunks for each brick. A large file is on only some bricks, and the others read ahead.
pub(super) const QUEUED_CHUNKS_PER_BRICK: usize = 2048;
/// The most reads that one brick has at a time.
pub(super) const READS_PER_BRICK: usize = 8;
/// The most bytes of those reads, unless there is only one. A hard disk would seek back and forth between large chunks.
const READ_BYTES_PER_BRICK: u32 = DEFAULT_CHUNK_BYTES;
/// The longest wait for the repair of a chunk with corrupt blocks.
const REPAIR_LIMIT: Duration = Duration::from_secs(2);
/// The interval of the poll for that repair.
const REPAIR_PAUSE: Duration = Duration::from_millis(250);

/// The hash of a chunk's content.
type Hash = [u8; 32];

/// A chunk whose copies are being read.
struct Chunk {
    key: ChunkKey,
    /// The intact copies that have been read.
    hashes: RefCell<Vec<(BrickId, Hash)>>,
    _slot: OwnedSemaphorePermit,
}

/// The read of one copy.
struct Read {
    chunk: Rc<Chunk>,
    bytes: u32,
}

/// Accepts the copies to read. Dropping it lets [`read_all`] end.
pub(super) struct Queue {
    bricks: BTreeMap<BrickId, UnboundedSender<Read>>,
    slots: Arc<Semaphore>,
}

/// The other end of a [`Queue`].
pub(super) struct Reads(BTreeMap<BrickId, UnboundedReceiver<Read>>);

impl Queue {
    pub(super) fn new(map: &ClusterMap) -> (Queue, Reads) {
        let mut bricks = BTreeMap::new();
        let mut reads = BTreeMap::new();
        for brick in map.bricks.keys() {
            let (sender, receiver) = mpsc::unbounded_channel();
            bricks.insert(*brick, sender);
            reads.insert(*brick, receiver);
        }
        let slots = Arc::new(Semaphore::new(QUEUED_CHUNKS_PER_BRICK * bricks.len()));
        (Queue { bricks, slots }, Reads(reads))
    }

    /// Queues some copies of one chunk. It waits while the queue is full.
    pub(super) async fn push(&self, copies: &[(BrickId, ChunkSummary)]) -> Result<()> {
        let Some((_, first)) = copies.first() else { return Ok(()) };
        let slot = self.slots.clone().acquire_owned().await?;
        let chunk = Rc::new(Chunk { key: first.key, hashes: RefCell::default(), _slot: slot });
        for (brick, copy) in copies {
            let read = Read { chunk: chunk.clone(), bytes: copy.allocated_bytes };
            let is_queued = self.bricks.get(brick).is_some_and(|sender| sender.send(read).is_ok());
            ensure!(is_queued, "the reads on brick {brick} have ended");
        }
        Ok(())
    }
}

/// Reads all copies that are queued, until the queue is dropped.
pub(super) async fn read_all(admin: &Admin, map: &ClusterMap, reads: Reads) -> Result<Findings> {
    let reader = Reader { admin, map, findings: RefCell::default() };
    let all: FuturesUnordered<_> =
        reads.0.into_iter().map(|(brick, reads)| reader.read_brick(brick, reads)).collect();
    all.try_collect::<()>().await?;
    Ok(reader.findings.take())
}

struct Reader<'a> {
    admin: &'a Admin,
    map: &'a ClusterMap,
    findings: RefCell<Findings>,
}

impl Reader<'_> {
    async fn read_brick(&self, brick: BrickId, mut reads: UnboundedReceiver<Read>) -> Result<()> {
        let budget = Semaphore::new(READ_BYTES_PER_BRICK as usize);
        stream::poll_fn(|context| reads.poll_recv(context))
            .map(anyhow::Ok)
            .try_for_each_concurrent(READS_PER_BRICK, |read| self.read_copy(brick, read, &budget))
            .await
    }

    /// The last read of a chunk compares its copies.
    async fn read_copy(&self, brick: BrickId, read: Read, budget: &Semaphore) -> Result<()> {
        let Read { chunk, bytes } = read;
        let turn = budget.acquire_many(bytes.min(READ_BYTES_PER_BRICK)).await?;
        let hash = self.verified_hash(chunk.key, brick).await?;
        drop(turn);
        chunk.hashes.borrow_mut().extend(hash.map(|hash| (brick, hash)));
        match Rc::into_inner(chunk) {
            Some(chunk) => self.compare(chunk.key, chunk.hashes.take()).await,
            None => Ok(()),
        }
    }

    async fn compare(&self, key: ChunkKey, mut hashes: Vec<(BrickId, Hash)>) -> Result<()> {
        if hashes.windows(2).all(|pair| pair[0].1 == pair[1].1) {
            return Ok(());
        }
        // Minutes can lie between the reads of two bricks, so the copies are read again at the same time.
        hashes.sort_unstable();
        let again = try_join_all(hashes.iter().map(|(brick, _)| self.verified_hash(key, *brick))).await?;
        let mut intact = hashes.iter().zip(again).filter_map(|((brick, _), hash)| Some((*brick, hash?)));
        let Some((first, expected)) = intact.next() else { return Ok(()) };
        for (brick, _) in intact.filter(|(_, hash)| *hash != expected) {
            self.add_problem(key, format!("differs: content of chunk {key} on bricks {first} and {brick}"));
        }
        Ok(())
    }

    /// The hash of a chunk on one brick. It waits for the repair of corrupt blocks. If they stay corrupt, it records a
    /// problem and returns `None`.
    async fn verified_hash(&self, key: ChunkKey, brick: BrickId) -> Result<Option<Hash>> {
        let mut first_reply = None;
        let mut found = 0;
        loop {
            let reply = bricks::ask(self.admin, self.map, brick, BrickRequest::Verify { key }).await?;
            let BrickReply::Verified { hash, corrupt_blocks } = reply else {
                bail!("unexpected reply from brick {brick}")
            };
            if corrupt_blocks == 0 {
                if found > 0 {
                    self.findings.borrow_mut().repaired.insert((key, brick), found);
                }
                return Ok(Some(hash));
            }
            found = found.max(corrupt_blocks);
            if first_reply.get_or_insert_with(Instant::now).elapsed() > REPAIR_LIMIT {
                let bad = counted(corrupt_blocks, "bad block", "bad blocks");
                self.add_problem(
                    key,
                    format!(
                        "corrupt: chunk {key} on brick {brick} has {bad} that no other replica could repair"
                    ),
                );
                return Ok(None);
            }
            tokio::time::sleep(REPAIR_PAUSE).await;
        }
    }

    fn add_problem(&self, key: ChunkKey, what: String) {
        let mut findings = self.findings.borrow_mut();
        findings.add_problem(key.ino, what);
        findings.wrong_content.insert(key);
    }
}
