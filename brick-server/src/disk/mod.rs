//! Asynchronous access to one brick's [`store`] and directory: the disk threads, the ring, the committer and the chunk
//! locks. This module knows nothing of the cluster.

pub mod commit;
pub mod gauges;
pub mod locks;
pub mod pool;
pub mod precedence;
mod reads;
pub mod running_reads;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use store::dir::{DirError, IDENTITY_FILE, LockedDir, identify};
use store::state::incarnations::Incarnations;
use store::{ChunkStore, Header, ReadRing, StoreError};
use tokio::time::timeout;
use wire::brick::{ChunkSummary, Overlay, WriteOp};
use wire::chunk::{BLOCK_BYTES, ChunkKey};
use wire::id::{BootId, ChainId, ChunkVersion, Ino};
use wire::map::ClusterMap;
use wire::status::Status;
use wire::version::Added;

use crate::config::{LIST_MAX, LOCK_DEADLINE, OVERLOADED_AFTER};
use crate::error::status_of;
use commit::Committer;
use locks::{ChunkGuard, ChunkLocks};
pub use pool::Cost;
use pool::{Pool, PoolError};
use running_reads::RunningReads;

/// An open brick directory.
pub struct Directory {
    /// The path from the configuration.
    pub path: PathBuf,
    /// The list of incarnations.
    pub lives: Mutex<Incarnations>,
    /// The lock on the directory. It is dropped last.
    pub held: LockedDir,
}

/// One brick's disk. Dropping it closes all files of the brick.
pub struct Disk {
    /// The chunks. Its methods may block, so tasks use [`Disk::run`].
    pub store: Arc<dyn ChunkStore>,
    pub committer: Committer,
    pub pool: Pool,
    /// For small reads. `None` without io_uring.
    pub ring: Option<ReadRing>,
    pub locks: ChunkLocks,
    /// `None` without a read cache.
    pub running_reads: Option<RunningReads>,
    /// `None` in a simulation.
    pub directory: Option<Directory>,
}

impl Disk {
    /// Runs a job of some cost, for a caller that handles some errors of the store.
    ///
    /// # Errors
    /// [`Status::Busy`] if too many jobs wait; [`Status::DiskFailed`] if the job panics.
    pub async fn try_run_as<T: Send + 'static>(
        &self,
        cost: Cost,
        job: impl FnOnce(&dyn ChunkStore) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<Result<T, StoreError>, Status> {
        let store = self.store.clone();
        match self.pool.run_as(cost, move || job(&*store)).await {
            Ok(done) => Ok(done),
            Err(PoolError::Full) => Err(Status::Busy),
            Err(PoolError::Panicked) => {
                self.store.fail("an operation of the store panicked".to_owned());
                Err(Status::DiskFailed)
            }
        }
    }

    /// [`Disk::try_run_as`] on a disk thread.
    pub async fn try_run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&dyn ChunkStore) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<Result<T, StoreError>, Status> {
        self.try_run_as(Cost::Small, job).await
    }

    /// Rejects a new read or write while the jobs of its requester would wait too long. A disk that hangs is not
    /// overloaded, and its clients must give up in the end.
    pub fn admit_new_work(&self) -> Result<(), Status> {
        if self.pool.expected_wait() < OVERLOADED_AFTER {
            Ok(())
        } else if self.store.stalled_for() < OVERLOADED_AFTER {
            Err(Status::OVERLOADED)
        } else {
            Err(Status::Busy)
        }
    }

    /// The cost of the next step of a change with a payload of `len` bytes, unless that step transfers the payload.
    pub fn cost_of(&self, key: ChunkKey, change: WriteOp, len: usize) -> Cost {
        let has = |offset: u32, len: u32| self.store.is_in_memory(key, offset..offset + len);
        let is_in_memory = match change {
            WriteOp::Write { offset } => has(offset, len as u32),
            WriteOp::Overlay(Added(Overlay { offset, len, is_hole: false })) => has(offset, len),
            WriteOp::Scatter(Added(scatter)) => {
                scatter.offsets().all(|offset| has(offset, wire::chunk::BLOCK_BYTES))
            }
            _ => false,
        };
        if is_in_memory { Cost::Memory } else { Cost::Small }
    }

    /// The header of a chunk that is about to get such a change.
    pub async fn chunk_before(
        &self,
        key: ChunkKey,
        change: WriteOp,
        len: usize,
    ) -> Result<Option<Header>, Status> {
        let cost = self.cost_of(key, change, len);
        self.try_run_as(cost, move |store| store.chunk(key)).await?.map_err(|e| status_of(&e))
    }

    /// [`Disk::try_run`], with every error of the store converted to a status.
    pub async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&dyn ChunkStore) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, Status> {
        self.try_run(job).await?.map_err(|e| status_of(&e))
    }

    /// Runs a job with the brick's directory on a disk thread. It fails in a simulation.
    pub async fn in_directory<T: Send + 'static>(
        self: &Arc<Self>,
        job: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let disk = self.clone();
        let job = move || job(disk.directory.as_ref().ok_or(io::ErrorKind::Unsupported)?.held.path()?);
        self.run(|_| Ok(job())).await.map_err(io::Error::other)?
    }

    /// The header of a chunk, if this brick has it.
    pub async fn chunk(&self, key: ChunkKey) -> Result<Option<Header>, Status> {
        self.run(move |store| store.chunk(key)).await
    }

    /// Makes every acknowledged write durable.
    pub async fn commit(&self) -> Result<(), Status> {
        let _wait = wire::trace::wait("disk flush");
        self.committer.commit().await.map_err(|e| status_of(&e))
    }

    /// Locks a chunk to modify it. Returns [`Status::Busy`] after [`LOCK_DEADLINE`].
    pub async fn lock(&self, key: ChunkKey) -> Result<ChunkGuard, Status> {
        let _wait = wire::trace::wait("chunk lock");
        timeout(LOCK_DEADLINE, self.locks.exclusive(key)).await.map_err(|_| Status::Busy)
    }

    /// Locks a chunk to read it. Returns [`Status::Busy`] after [`LOCK_DEADLINE`].
    pub async fn lock_shared(&self, key: ChunkKey) -> Result<ChunkGuard, Status> {
        let _wait = wire::trace::wait("chunk lock");
        timeout(LOCK_DEADLINE, self.locks.shared(key)).await.map_err(|_| Status::Busy)
    }

    /// The bytes allocated for each chain that has a chunk here. A clone counts at its full size.
    pub async fn bytes_by_chain(&self) -> Result<BTreeMap<ChainId, u64>, Status> {
        let mut bytes: BTreeMap<ChainId, u64> = BTreeMap::new();
        let mut after = None;
        loop {
            let (page, end) = self.run(move |store| store.list(None, after, LIST_MAX as usize)).await?;
            for (_, header) in &page {
                *bytes.entry(header.chain).or_default() += u64::from(header.blocks) * u64::from(BLOCK_BYTES);
            }
            after = page.last().map(|(key, _)| *key).or(after);
            if end || page.is_empty() {
                return Ok(bytes);
            }
        }
    }

    /// Describes the problem if the directory was removed or replaced. Blocks on the disk.
    pub fn directory_trouble(&self) -> Option<String> {
        let path = &self.directory.as_ref().filter(|directory| !directory.held.is_present())?.path;
        let dir = path.display();
        Some(match identify(path) {
            Ok(_) => format!("{dir} now holds another brick"),
            Err(DirError::NoBrick { .. }) => format!("{IDENTITY_FILE} is missing from {dir}"),
            Err(error) => error.to_string(),
        })
    }

    /// Saves a cluster map in the directory. Blocks on the disk.
    pub fn save_map(&self, map: &ClusterMap) -> io::Result<()> {
        self.directory.as_ref().map_or(Ok(()), |directory| directory.held.save_map(map))
    }

    /// The incarnations that the directory lists, oldest first.
    pub fn incarnations(&self) -> Vec<BootId> {
        self.directory.as_ref().map(|directory| directory.lives.lock().known()).unwrap_or_default()
    }

    /// Records that the namespace has admitted this incarnation. Blocks on the disk.
    pub fn record_admission(&self) -> io::Result<()> {
        self.directory.as_ref().map_or(Ok(()), |directory| directory.lives.lock().mark_admitted())
    }
}

/// The version of a chunk, or 0 if it does not exist.
pub fn version_of(header: Option<&Header>) -> ChunkVersion {
    header.map_or(ChunkVersion(0), |h| h.version)
}

/// A chunk as the protocol describes it.
pub fn summary(key: ChunkKey, header: &Header) -> ChunkSummary {
    ChunkSummary {
        key,
        chain: header.chain,
        version: header.version,
        len: header.len,
        allocated_bytes: header.blocks * BLOCK_BYTES,
        digest: header.digest,
        writer: header.writer,
    }
}

/// The preceding key: a listing after it starts at `key`.
pub fn key_before(key: ChunkKey) -> Option<ChunkKey> {
    match (key.ino.0, key.index) {
        (0, 0) => None,
        (ino, 0) => Some(ChunkKey { ino: Ino(ino - 1), index: u64::MAX }),
        (_, index) => Some(ChunkKey { ino: key.ino, index: index - 1 }),
    }
}
