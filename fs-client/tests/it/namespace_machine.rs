//! The real state machine of the namespace, on a store in memory.
//!
//! The tests own the cluster map. The machine gets it before each command, and the machine's own changes of it are
//! dropped. The mock bricks fence an ended session and carry out a truncation before the command returns.

use std::sync::Arc;

use namespace::coherence::replicated::queries::query;
use namespace::coherence::replicated::{delegations, write_leases};
use namespace::command::bricks::PurgeAck;
use namespace::command::{Applied, Caller, Command, LogIndex, Op};
use namespace::machine::Machine;
use namespace::store::maps::encode_map;
use namespace::store::records::{Counters, DelegationHolders, Entry, Inode, PendingTruncation, decode, load};
use namespace::store::{Read, Write, keys};
use namespace::tree::replicated::journal;
use namespace::txn::{Txn, TxnError, TxnResult};
use wire::id::{CallSeq, Ino, SessionId};
use wire::map::ClusterMap;
use wire::meta::{Attr, FileLease, FileState, FsReply, FsRequest, Timestamp};
use wire::status::{FsError, Status};

use crate::bricks::{CHUNK_BYTES, World};
use crate::store::MemStore;

/// The replicated state of the namespace.
pub struct State {
    world: Arc<World>,
    machine: Machine<MemStore>,
    clock: Timestamp,
}

fn open(store: Arc<MemStore>, world: &World) -> Machine<MemStore> {
    let map = world.map.borrow();
    Machine::open(store, map.cluster, map.replicas, Timestamp::now()).unwrap()
}

fn to_status(error: TxnError) -> Status {
    match error {
        TxnError::Status(status) => status,
        TxnError::Store(error) => panic!("{error}"),
    }
}

impl State {
    pub fn new(world: Arc<World>) -> Self {
        let machine = open(Arc::default(), &world);
        let mut state = Self { world, machine, clock: Timestamp::now() };
        state.edit(|txn| {
            let mut root = txn.inode(Ino::ROOT)?;
            root.layout.chunk_bytes = CHUNK_BYTES;
            txn.put_inode(Ino::ROOT, &root)
        });
        state
    }

    pub fn store(&self) -> &MemStore {
        self.machine.store()
    }

    /// The tests' map. It allows every inode number, so that no reply names a map that only the machine has.
    pub fn map(&self) -> ClusterMap {
        ClusterMap { inodes_below: u64::MAX, ..self.world.map.borrow().clone() }
    }

    fn now(&mut self) -> Timestamp {
        self.clock = self.clock.next().max(Timestamp::now());
        self.clock
    }

    /// Applies one command, and completes its truncations.
    pub fn apply(&mut self, caller: Option<Caller>, op: Op) -> Applied {
        let applied = self.commit(caller, op);
        self.complete_truncations();
        applied
    }

    fn commit(&mut self, caller: Option<Caller>, op: Op) -> Applied {
        let map = self.map();
        if *self.machine.map() != map {
            self.store().put_raw(keys::MAP, Some(encode_map(&map).unwrap()));
            self.machine = open(self.machine.store().clone(), &self.world);
        }
        let index = LogIndex(self.machine.applied().0 + 1);
        let command = Command { at: self.now(), caller, op };
        let applied = self.machine.apply(&[(index, command)]).unwrap();
        self.world.fenced.lock().unwrap().extend(applied.effects.ended.iter().copied());
        applied
    }

    fn complete_truncations(&mut self) {
        let mut acks = Vec::new();
        for (key, value) in self.store().all(b"T").unwrap() {
            let ino = Ino(keys::first(&key).unwrap());
            let PendingTruncation { pending, .. } = decode(&key, &value).unwrap();
            self.world.trim(ino, *pending.values().min().unwrap());
            acks.extend(pending.into_iter().map(|(brick, size)| PurgeAck { ino, brick, size }));
        }
        if !acks.is_empty() {
            self.commit(None, Op::PurgesDone(acks)).answers.remove(0).unwrap();
        }
    }

    /// Changes the state without a command. The transaction knows no trash, class or delegation, and counts no usage.
    pub fn edit<T>(&mut self, work: impl FnOnce(&mut Txn<'_>) -> TxnResult<T>) -> T {
        let store = self.machine.store().clone();
        let bounds = journal::read(&*store).unwrap();
        let mut txn = Txn::new(&*store, self.counters(), bounds, Arc::new(self.map()), Default::default());
        txn.at = self.now();
        let result = work(&mut txn).unwrap();
        let counters = txn.counters.clone();
        let bounds = txn.journal;
        txn.put(keys::COUNTERS.to_vec(), &counters).unwrap();
        txn.put(keys::JOURNAL.to_vec(), &bounds).unwrap();
        let (changes, _) = txn.into_changes();
        store.write(&changes).unwrap();
        self.machine = open(store, &self.world);
        self.complete_truncations();
        result
    }

    pub fn counters(&self) -> Counters {
        load(self.store(), keys::COUNTERS).unwrap().unwrap()
    }

    pub fn query(&self, request: &FsRequest) -> Result<FsReply, Status> {
        query(self.store(), request).map_err(to_status)
    }

    pub fn describe(&self, session: SessionId, ino: Ino) -> Result<FileState, Status> {
        let epoch = self.world.map.borrow().epoch;
        write_leases::describe(self.store(), session, ino, epoch).map_err(to_status)
    }

    pub fn inode(&self, ino: Ino) -> Result<Inode, Status> {
        load(self.store(), &keys::inode(ino)).unwrap().ok_or(Status::Fs(FsError::Stale))
    }

    pub fn attr(&self, ino: Ino) -> Result<Attr, Status> {
        Ok(self.inode(ino)?.attr(ino))
    }

    pub fn lease(&self, ino: Ino) -> FileLease {
        write_leases::get(self.store(), ino).unwrap()
    }

    pub fn delegations(&self) -> DelegationHolders {
        delegations::read(self.store()).unwrap()
    }

    /// The first number in each key with this tag.
    fn numbers(&self, tag: &[u8]) -> Vec<u64> {
        self.store().all(tag).unwrap().iter().map(|(key, _)| keys::first(key).unwrap()).collect()
    }

    pub fn sessions(&self) -> Vec<SessionId> {
        self.numbers(b"S").into_iter().map(SessionId).collect()
    }

    pub fn orphans(&self) -> Vec<Ino> {
        self.numbers(b"O").into_iter().map(Ino).collect()
    }

    pub fn is_live(&self, session: SessionId) -> bool {
        self.store().get(&keys::session(session)).unwrap().is_some()
    }

    /// Whether the answer to a change is stored for its retries.
    pub fn has_answer(&self, session: SessionId, seq: CallSeq) -> bool {
        self.store().get(&keys::answer(session, seq)).unwrap().is_some()
    }

    /// An inode and all inodes below it.
    pub fn tree(&self, top: Ino) -> Vec<Ino> {
        let entries = self.store().all(&keys::names(top)).unwrap();
        let children = entries.iter().map(|(key, value)| decode::<Entry>(key, value).unwrap().ino);
        children.flat_map(|ino| self.tree(ino)).chain([top]).collect()
    }
}
