//! Simulated clients. Each file is one chunk, with a cell for each client and one cell that all of them write.
//!
//! A client obeys the lease invariant. Under a file's write lease it writes any of its cells, replays them blindly, and
//! returns the lease when they are durable. Under a shared write lease it makes one write to its own cell durable.
//! Readers take no lease, so they also see unstable writes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};
use wire::brick::{
    BrickCall, BrickProtocol, BrickReply, BrickRequest, ChainRef, LayerRead, WriteOp, WriterId,
};
use wire::chunk::ChunkKey;
use wire::durability::{Holders, Verdict};
use wire::id::{BootId, BrickId, CallSeq, ChunkVersion, Ino, SessionId};
use wire::map::ClusterMap;
use wire::meta::{ClusterReply, ClusterRequest, MetaCall, MetaProtocol, MetaReply, MetaRequest};
use wire::net::{CallError, Endpoint, Net};
use wire::status::{FsError, Status};
use wire::version::Added;

use crate::sim::namespace::CHAIN;
use crate::sim::oracle::{Acked, CellId, Oracle, SHARED};
use crate::sim::world::World;

/// The number of chunks.
pub const CHUNKS: u64 = 3;
/// The number of clients.
pub const CLIENTS: u32 = 3;
/// The timeout of one attempt, as in the client library.
pub const ATTEMPT: Duration = Duration::from_secs(12);

/// The position of a client's cell: two cells share a block, and the next two are in the next 64 KiB.
pub fn cell_of(client: u32, chunk: u64) -> CellId {
    (ChunkKey { ino: Ino(chunk + 1), index: 0 }, (client / 2) * 65_536 + (client % 2) * 1000)
}

/// The cell that all clients write.
fn shared_cell(chunk: u64) -> CellId {
    (ChunkKey { ino: Ino(chunk + 1), index: 0 }, SHARED)
}

/// The state that the clients share.
pub struct Shared {
    pub world: Arc<World>,
    pub oracle: Oracle,
    pub namespace: Endpoint,
    pub sessions: Arc<AtomicU64>,
    pub stop: AtomicBool,
    pub naps: bool,
    /// The lease of each file: exclusive for the write lease, shared for shared write.
    pub leases: Vec<tokio::sync::RwLock<()>>,
}

pub struct Client {
    pub number: u32,
    pub shared: Arc<Shared>,
    pub net: Net,
    pub map: ClusterMap,
    pub session: SessionId,
    pub seq: u64,
}

pub enum Wrote {
    Done(Acked),
    /// Rejected permanently.
    No,
    SessionGone,
}

/// The value that a read returned, and its source.
#[derive(Debug)]
pub struct Seen {
    pub value: u64,
    version: ChunkVersion,
    chain: ChainRef,
    from: BrickId,
}

/// For each brick, the incarnation in which it committed, if it did.
type Committed = BTreeMap<BrickId, Option<BootId>>;

impl Client {
    fn world(&self) -> &Arc<World> {
        &self.shared.world
    }

    fn oracle(&self) -> &Oracle {
        &self.shared.oracle
    }

    /// Requests a newer map, and waits up to `wait_ms` for it.
    async fn refresh(&mut self, wait_ms: u32) {
        let request = ClusterRequest::GetMap { after: self.map.epoch, wait_ms };
        let call = MetaCall {
            session: None,
            seq: CallSeq(0),
            answered_below: CallSeq(0),
            request: MetaRequest::Cluster(request),
        };
        let deadline = Instant::now() + Duration::from_secs(2);
        let asked = self.net.request::<MetaProtocol>(&self.shared.namespace, &call, Bytes::new(), deadline);
        if let Ok((MetaReply::Cluster(ClusterReply::Map(map)), _)) = asked.await
            && map.epoch > self.map.epoch
        {
            self.map = map;
        }
    }

    /// Stalls at random, if the workload has stalls.
    pub async fn nap(&self) {
        if self.shared.naps && self.world().dice.one_in(2) {
            sleep(self.world().dice.ms(1000, 25_000)).await;
        }
    }

    pub async fn pause(&mut self) {
        sleep(self.world().dice.ms(1, 50)).await;
        self.refresh(200).await;
    }

    async fn call(
        &self,
        brick: BrickId,
        request: BrickRequest,
        payload: Bytes,
    ) -> Result<(BrickReply, Bytes), CallError> {
        let Some(endpoint) = self.map.endpoint_of(brick) else {
            return Err(CallError::Status(Status::WrongMember));
        };
        let call = BrickCall::new(brick, self.map.epoch, request);
        self.net.request::<BrickProtocol>(endpoint, &call, payload, Instant::now() + ATTEMPT).await
    }

    fn chain(&self) -> ChainRef {
        ChainRef { id: CHAIN, epoch: self.map.chains[&CHAIN].epoch }
    }

    /// Writes a value.
    async fn write_value(&mut self, cell: CellId, value: u64) -> Wrote {
        let words = 2 + self.world().dice.below(5) as usize;
        let payload: Bytes = value.to_le_bytes().repeat(words).into();
        let wrote = self.change(cell.0, WriteOp::Write { offset: cell.1 }, &payload, value).await;
        if let Wrote::Done(acked) = &wrote {
            self.oracle().acked(cell, acked.clone());
        }
        wrote
    }

    /// Sends a write that puts a value into a cell, and retries until it succeeds or is rejected permanently.
    pub async fn change(&mut self, key: ChunkKey, change: WriteOp, payload: &Bytes, value: u64) -> Wrote {
        self.seq += 1;
        let writer = WriterId { session: self.session, seq: CallSeq(self.seq) };
        let mut first = true;
        tracing::info!(%key, ?change, value, ?writer, "writes");
        loop {
            if let Some(head) = self.map.chains[&CHAIN].head() {
                let request = BrickRequest::Write {
                    chain: self.chain(),
                    key,
                    writer,
                    answered_below: writer.seq,
                    change,
                    below: Default::default(),
                    follows: Default::default(),
                };
                match self.call(head, request, payload.clone()).await {
                    Ok((BrickReply::Written { replicas: members, .. }, _)) => {
                        return Wrote::Done(Acked::new(
                            value,
                            Holders::of(&self.map.chains[&CHAIN], &members),
                        ));
                    }
                    Ok(other) => panic!("{other:?}"),
                    Err(CallError::Status(Status::SessionGone)) => return Wrote::SessionGone,
                    Err(CallError::Status(Status::Fs(FsError::NoSpace))) if first => return Wrote::No,
                    Err(CallError::Status(Status::Malformed | Status::Forbidden)) => panic!("refused"),
                    Err(_) => {}
                }
                first = false;
            }
            self.pause().await;
        }
    }

    /// Writes the next value of a cell.
    async fn write(&mut self, cell: CellId) {
        let value = self.oracle().invoke(cell);
        match self.write_value(cell, value).await {
            Wrote::Done(_) => {}
            Wrote::No => self.oracle().forbid(cell, value, "no space"),
            Wrote::SessionGone => self.recover(cell, value).await,
        }
    }

    async fn renew_session(&mut self) {
        while !self.map.blocked.contains_key(&self.session) {
            self.refresh(500).await;
            sleep(Duration::from_millis(5)).await;
        }
        self.session = SessionId(self.shared.sessions.fetch_add(1, Ordering::Relaxed) + 1);
    }

    /// A new session first checks the outcome of the old session's last write.
    async fn recover(&mut self, cell: CellId, value: u64) {
        self.renew_session().await;
        if self.read(cell).await < value {
            return self.oracle().forbid(cell, value, "blocked");
        }
        // The value is there without an acknowledgement, so the new session writes it too. Otherwise a replay of an
        // older value could replace what a reader has seen.
        loop {
            match self.write_value(cell, value).await {
                Wrote::Done(_) => return,
                Wrote::No => self.pause().await,
                Wrote::SessionGone => return Box::pin(self.recover(cell, value)).await,
            }
        }
    }

    /// Reads a cell, and checks the value with the oracle.
    async fn read(&mut self, cell: CellId) -> u64 {
        let floor = self.oracle().begin_read(cell);
        let Seen { value, version, chain, from } = self.look(cell).await;
        let tenure = self.world().tenure(chain.epoch.0);
        self.oracle().end_read(cell, &floor, (tenure, version.0), value, from);
        value
    }

    /// Reads a cell from any replica, and retries until one replies.
    pub async fn look(&mut self, cell: CellId) -> Seen {
        loop {
            let serving: Vec<BrickId> = self.map.chains[&CHAIN].serving().collect();
            if !serving.is_empty() {
                let from = serving[self.world().dice.below(serving.len() as u64) as usize];
                let chain = self.chain();
                let request = BrickRequest::Read { chain, key: cell.0, offset: cell.1, len: 16 };
                if let Ok((BrickReply::Read { version }, data)) = self.call(from, request, Bytes::new()).await
                {
                    let word = |at: usize| {
                        data.get(at..at + 8)
                            .map_or(0, |b| b.iter().rev().fold(0, |n, b| n << 8 | u64::from(*b)))
                    };
                    assert_eq!(word(0), word(8), "a torn write of {cell:?}");
                    return Seen { value: word(0), version, chain, from };
                }
            }
            self.pause().await;
        }
    }

    /// Reads through layers from any replica, and retries until one replies.
    pub async fn look_through(&mut self, read: &LayerRead) -> (BrickReply, Bytes) {
        loop {
            let serving: Vec<BrickId> = self.map.chains[&CHAIN].serving().collect();
            if !serving.is_empty() {
                let from = serving[self.world().dice.below(serving.len() as u64) as usize];
                let request = BrickRequest::ReadLayers(Added((self.chain(), read.clone())));
                if let Ok(answer) = self.call(from, request, Bytes::new()).await {
                    return answer;
                }
            }
            self.pause().await;
        }
    }

    /// Sends a commit to every brick that holds one of these writes.
    pub async fn commit_at(&self, held: impl IntoIterator<Item = &Acked>) -> Committed {
        let holders = held.into_iter().flat_map(|acked| acked.holders.replicas.iter());
        let mut bricks: Committed = holders.map(|holder| (holder.brick, None)).collect();
        for (brick, outcome) in &mut bricks {
            if let Ok((BrickReply::Committed { boot }, _)) =
                self.call(*brick, BrickRequest::Commit, Bytes::new()).await
            {
                *outcome = Some(boot);
            }
        }
        bricks
    }

    pub fn judge(&self, acked: &Acked, committed: &Committed) -> Verdict {
        acked.holders.judge(self.map.chains.get(&CHAIN), |brick| committed.get(&brick).copied().flatten())
    }

    /// Commits and replays the last write of each cell until all are durable.
    async fn make_durable(&mut self, cells: &[CellId]) {
        loop {
            let last = |cell: &CellId| Some((*cell, self.oracle().uncommitted(*cell).pop()?));
            let unstable: Vec<_> = cells.iter().filter_map(last).collect();
            if unstable.is_empty() {
                return;
            }
            let committed = self.commit_at(unstable.iter().map(|(_, acked)| acked).collect::<Vec<_>>()).await;
            for (cell, acked) in unstable {
                match self.judge(&acked, &committed) {
                    Verdict::Durable => self.oracle().committed(cell, &acked),
                    Verdict::Unknown => self.pause().await,
                    Verdict::Replay => match self.write_value(cell, acked.value).await {
                        Wrote::Done(_) => {}
                        Wrote::No => self.pause().await,
                        Wrote::SessionGone => self.renew_session().await,
                    },
                }
            }
        }
    }

    /// Reads some cell of a file.
    async fn read_any(&mut self, chunk: u64) {
        let owner = self.world().dice.below(u64::from(CLIENTS) + 1) as u32;
        self.read(if owner < CLIENTS { cell_of(owner, chunk) } else { shared_cell(chunk) }).await;
    }

    /// Writes and reads a file under its write lease.
    async fn write_under_lease(&mut self, chunk: u64) {
        let cells = [cell_of(self.number, chunk), shared_cell(chunk)];
        for _ in 0..=self.world().dice.below(8) {
            match self.world().dice.below(4) {
                cell @ 0..2 => self.write(cells[cell as usize]).await,
                _ => self.read_any(chunk).await,
            }
        }
        self.nap().await;
        self.make_durable(&cells).await;
    }

    /// Writes this client's cell under a shared write lease.
    async fn write_through(&mut self, chunk: u64) {
        let cell = cell_of(self.number, chunk);
        self.write(cell).await;
        self.make_durable(&[cell]).await;
    }

    pub async fn run(mut self) {
        let shared = self.shared.clone();
        while !shared.stop.load(Ordering::Relaxed) {
            let chunk = self.world().dice.below(CHUNKS);
            let lease = &shared.leases[chunk as usize];
            // A client that does not get the lease reads instead.
            let kind = self.world().dice.below(10);
            if kind < 2
                && let Ok(_lease) = lease.try_write()
            {
                self.write_under_lease(chunk).await;
            } else if kind < 4
                && let Ok(_lease) = lease.try_read()
            {
                self.write_through(chunk).await;
            } else {
                self.read_any(chunk).await;
            }
            if self.world().dice.one_in(4) {
                sleep(self.world().dice.ms(1, 20)).await;
            }
        }
        for chunk in 0..CHUNKS {
            let _lease = shared.leases[chunk as usize].read().await;
            self.write_through(chunk).await;
        }
    }
}
