//! Seeded histories of layers, merges and history, against a model that copies everything.
//!
//! The real state machine runs with simulated bricks, writers, workers and leader. A step does one small piece of the
//! work of one of them, so that pruning, truncations and merges overlap with each other and with all operations.
//! Writers and workers are evicted with requests in flight, and the machine restarts.
//!
//! `BRICKYARD_SEED` selects the histories, and `BRICKYARD_FUZZ_SECONDS` runs them for that long.

mod class_rules;
mod classes;
mod freeing;
mod space;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use namespace::command::Op;
use namespace::command::bricks::TruncationAck;
use namespace::command::snapshots::{LayerOp, SnapshotOp};
use namespace::gates::LEAN_LAYERS;
use namespace::jobs::replicated::rebuilds;
use namespace::jobs::replicated::table::to_review;
use namespace::reclaim::replicated::compaction::expired;
use namespace::snapshots::replicated::lifecycle::saved_keys;
use namespace::store::jobs::{Assignment, Direction, Queue, Work, assignments, job, queued};
use namespace::store::layers::{LayerId, Ticket, sealed, stack, users};
use namespace::store::records::{Counters, PendingTruncation, decode, load};
use namespace::store::volumes::{deleted, visible};
use namespace::store::{Read, keys};
use wire::chunk::ChunkKey;
use wire::fuzz::{Campaign, Random};
use wire::id::{Ino, SessionId};
use wire::job::{JobOutcome, JobReport, Task};
use wire::layer::Placement;
use wire::meta::volume::*;
use wire::meta::*;
use wire::ranges::Ranges;
use wire::status::Status;
use wire::version::Added;

use super::bricks::{Bricks, CHUNK, Data, chunks, layers_of};
use super::copy::{Reader, Tree, diff, patch, paths};
use super::{clone_file, manage, manual, taken};
use crate::harness::{ROOT, World, file_state, name, new, release, truncation};

const HISTORIES: u64 = 8;
const ROLLBACKS: u64 = 8;
const STEPS: usize = 700;
const NAMES: [&str; 4] = ["a", "b", "c", "d"];
const MAX_CHUNKS: u64 = 6;

/// A list of layers that a client may still use.
struct CachedList {
    file: FileState,
    /// Whether it is that of a live file, which the next grant recalls.
    is_live: bool,
    expected: Data,
    /// The list expires before the tickets from this one on do.
    since: Ticket,
}

struct Simulation {
    world: World,
    random: Random,
    bricks: Bricks,
    /// The root of the volume, and a directory outside it.
    roots: [Ino; 2],
    /// The content of every live file.
    contents: BTreeMap<Ino, Data>,
    snapshots: BTreeMap<SnapshotRef, Tree>,
    /// The files whose lease the writer holds, each with its last reply.
    leased: BTreeMap<Ino, FileState>,
    /// The writes of evicted writers that are still in flight: the file, the data number, the index and the value.
    late: Vec<(Ino, Ino, u64, u8)>,
    /// Inode numbers that the writer has reserved, last first.
    reserved: Vec<Ino>,
    lists: Vec<CachedList>,
    /// The files that were written or freed since the last backup.
    changed: BTreeSet<Ino>,
    worker: SessionId,
    /// The tickets below the first have expired. Those below the second expire next.
    grace: [Ticket; 2],
    /// How often each rare event has happened.
    events: BTreeMap<&'static str, u32>,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        // A quarter of the histories follow the rules by which the log of release 0.3.0 is replayed.
        let version = if seed % 4 == 3 { LEAN_LAYERS - 1 } else { wire::version::PROTOCOL_VERSION };
        let (mut world, volume) = World::with_volume_at(version);
        let (outside, worker) = (world.mkdir(ROOT, "outside"), world.open_session(2));
        let random = Random(seed);
        if seed.is_multiple_of(3) {
            world.enable_trash(ROOT);
        }
        Self {
            world,
            random,
            bricks: Bricks::default(),
            roots: [volume, outside],
            contents: BTreeMap::new(),
            snapshots: BTreeMap::new(),
            leased: BTreeMap::new(),
            late: Vec::new(),
            reserved: Vec::new(),
            lists: Vec::new(),
            changed: BTreeSet::new(),
            worker,
            grace: Default::default(),
            events: BTreeMap::new(),
        }
    }

    /// An independent copy of a simulation that has no writer and no cached list.
    fn fork(&self) -> Self {
        Self {
            world: crate::rollback::copy(&self.world),
            random: Random(self.random.0),
            bricks: self.bricks.clone(),
            contents: self.contents.clone(),
            snapshots: self.snapshots.clone(),
            leased: BTreeMap::new(),
            late: Vec::new(),
            reserved: Vec::new(),
            lists: Vec::new(),
            changed: BTreeSet::new(),
            events: BTreeMap::new(),
            ..*self
        }
    }

    fn count(&mut self, event: &'static str) {
        *self.events.entry(event).or_default() += 1;
    }

    fn pick<T: Clone>(&mut self, items: impl IntoIterator<Item = T>) -> Option<T> {
        let items: Vec<T> = items.into_iter().collect();
        items.get(self.random.index(items.len())).cloned()
    }

    fn reader(&mut self, snapshot: Option<SnapshotRef>) -> Reader<'_> {
        Reader { world: &mut self.world, bricks: &self.bricks, snapshot }
    }

    /// The first number in each key with this tag.
    fn numbers(&self, tag: &[u8]) -> Vec<u64> {
        self.world.store().all(tag).unwrap().iter().filter_map(|(key, _)| keys::first(key)).collect()
    }

    fn next_ticket(&self) -> Ticket {
        Ticket(load::<Counters>(self.world.store(), keys::COUNTERS).unwrap().unwrap().next_ino)
    }

    /// A directory and a name in it, mostly in the volume.
    fn place(&mut self) -> (Ino, &'static str) {
        let mut dir = self.roots[usize::from(self.random.one_in(6))];
        loop {
            let text = NAMES[self.random.index(NAMES.len())];
            match self.world.lookup(dir, text) {
                Ok(attr) if attr.kind == FileKind::Directory && !self.random.one_in(3) => dir = attr.ino,
                _ => return (dir, text),
            }
        }
    }

    fn any_file(&mut self) -> Option<Ino> {
        // The oldest files are chosen most often, so that their stacks grow.
        let among = if self.random.one_in(2) { 3 } else { usize::MAX };
        self.pick(self.contents.keys().copied().take(among).collect::<Vec<_>>())
    }

    fn any_snapshot(&mut self) -> Option<SnapshotRef> {
        self.pick(self.snapshots.keys().copied().collect::<Vec<_>>())
    }

    // The operations of programs. The other tests check their errors.

    fn change_tree(&mut self) {
        let ((parent, text), (other, other_text)) = (self.place(), self.place());
        let ino = self.world.lookup(parent, text).map_or(parent, |attr| attr.ino);
        let value = Bytes::from(vec![self.random.bits() as u8]);
        let (new_name, name, xattr) =
            (name(other_text), name(text), Bytes::from(format!("user.{other_text}")));
        let request = match self.random.below(10) {
            0 => FsRequest::Mkdir { parent, name, new: new(0o755) },
            1 => FsRequest::Rmdir { parent, name, checked: None.into() },
            2 => FsRequest::Unlink { parent, name, checked: None.into() },
            3 | 4 => {
                let mode = if self.random.one_in(4) { RenameMode::Exchange } else { RenameMode::Replace };
                FsRequest::Rename { parent, name, new_parent: other, new_name, mode, checked: None.into() }
            }
            5 | 6 => {
                let ino = self.any_file().unwrap_or(ino);
                FsRequest::Link { ino, parent, name, checked: None.into() }
            }
            7 => {
                let ino = self.any_file().unwrap_or(ino);
                FsRequest::SetXattr { ino, name: xattr, value, mode: XattrMode::Any, checked: None.into() }
            }
            8 => FsRequest::RemoveXattr { ino, name: xattr, checked: None.into() },
            _ => {
                let changes =
                    AttrChanges { mode: Some(self.random.below(0o1000) as u16), ..Default::default() };
                FsRequest::SetAttr { ino, changes, checked: None.into() }
            }
        };
        assert!(matches!(self.world.fs(request), Ok(_) | Err(Status::Fs(_))));
    }

    /// Creates a file: with a name, without one, or with a number that was reserved earlier.
    fn create(&mut self) -> Option<Ino> {
        let ((parent, text), new) = (self.place(), new(0o644));
        let name = name(text);
        let ino = match self.random.below(4) {
            0 => self.world.attr_of(FsRequest::CreateUnnamed { parent, new }).ino,
            1 => {
                let ino = self.reserved.pop();
                let (at, session, is_open) = (self.world.at(), self.world.session, self.random.one_in(2));
                let op = ino.map(|ino| DelegatedOp::Create { parent, name, ino, new, is_open });
                let steps = op.into_iter().map(|op| DelegatedStep { at, session, op }).collect();
                let reserve = if self.reserved.is_empty() { 8 } else { 0 };
                let reply = self.world.fs(FsRequest::LegacyFlushDelegated { steps, reserve });
                let Ok(FsReply::Flushed { reserved, failures, .. }) = reply else { panic!("{reply:?}") };
                self.reserved
                    .extend((0..reserved.count).rev().map(|nth| Ino(reserved.first.0 + u64::from(nth))));
                ino.filter(|_| failures.is_empty())?
            }
            _ => {
                let request = FsRequest::Create { parent, name, new, exclusive: true, access: Access::Write };
                self.world.fs(request).ok()?.attr()?.ino
            }
        };
        self.contents.insert(ino, Data::new());
        if self.world.grant(ino).is_some() {
            let file = self.reader(None).file(ino);
            assert!(!*file.attr.layered, "a creator writes under the inode number");
            self.leased.insert(ino, file);
        }
        Some(ino)
    }

    /// Takes the lease unless the writer has it. Returns the data number to write to.
    fn lease(&mut self, ino: Ino) -> Ino {
        self.changed.insert(ino);
        if !self.leased.contains_key(&ino) {
            let file = self.world.acquire(ino);
            self.leased.insert(ino, file);
        }
        self.lists.retain(|list| !list.is_live || list.file.attr.ino != ino);
        let top = layers_of(&self.leased[&ino])[0];
        assert_eq!(top.placement, Placement::Replicated(self.leased[&ino].attr.layout));
        self.run_truncation(top.data);
        self.bricks.place(top);
        top.data
    }

    fn flush(&mut self, ino: Ino, fill: impl FnOnce(Flush) -> Flush) {
        let file = self.world.flush(ino, fill);
        let before = self.leased.insert(ino, file.clone()).unwrap();
        assert_eq!(layers_of(&before)[0].data, layers_of(&file)[0].data, "the top has changed under a lease");
    }

    /// Takes the lease, and moves inline data to the bricks.
    fn lease_chunks(&mut self, ino: Ino) -> Ino {
        let top = self.lease(ino);
        if self.leased[&ino].attr.kept {
            self.flush(ino, |empty| Flush { storage: Some(Storage::Moving), ..empty });
            self.bricks.chunks.insert((top, 0), self.contents[&ino][0]);
            self.flush(ino, |empty| Flush { storage: Some(Storage::Moved), ..empty });
        }
        top
    }

    /// Writes a chunk, punches a hole, or stores inline data.
    fn write(&mut self, ino: Ino) {
        let (index, value) = (self.random.below(MAX_CHUNKS), self.random.below(200).saturating_sub(30) as u8);
        self.lease(ino);
        let Attr { size, kept, .. } = self.leased[&ino].attr;
        if (size == 0 || kept) && self.random.one_in(3) {
            self.flush(ino, |empty| Flush { storage: Some(Storage::Inline(vec![value].into())), ..empty });
            self.contents.insert(ino, vec![value]);
            return;
        }
        self.write_chunk(ino, index, value);
    }

    fn write_chunk(&mut self, ino: Ino, index: u64, value: u8) {
        let top = self.lease_chunks(ino);
        let bytes = index * CHUNK..(index + 1) * CHUNK;
        let knows_data = self.world.machine.map().version() >= LEAN_LAYERS;
        if knows_data && value == 0 {
            let storage = Some(Storage::Forget(Added((bytes.start, bytes.end))));
            self.flush(ino, |empty| Flush { storage, ..empty });
        }
        let data = if knows_data && value > 0 { Ranges::from(bytes) } else { Ranges::default() }.into();
        self.bricks.chunks.insert((top, index), value);
        let content = self.contents.get_mut(&ino).unwrap();
        content.resize(content.len().max(index as usize + 1), 0);
        let is_new = std::mem::replace(&mut content[index as usize], value) == 0;
        let allocated_delta_bytes = if is_new { CHUNK as i64 } else { 0 };
        let written =
            Some(Written { end: (index + 1) * CHUNK, mtime: self.world.at(), allocated_delta_bytes });
        self.flush(ino, |empty| Flush { written, data, ..empty });
    }

    fn empty(&mut self, ino: Ino) {
        self.lease(ino);
        let then = truncation(0, self.world.at());
        self.flush(ino, |empty| Flush { then, ..empty });
        self.contents.insert(ino, Data::new());
    }

    fn resize(&mut self, ino: Ino) {
        let len = self.random.below(MAX_CHUNKS + 1);
        self.lease_chunks(ino);
        let then = truncation(len * CHUNK, self.world.at());
        self.flush(ino, |empty| Flush { then, ..empty });
        self.contents.get_mut(&ino).unwrap().resize(len as usize, 0);
    }

    fn release(&mut self, ino: Ino) {
        if self.leased.remove(&ino).is_some() {
            self.world.fs(release(ino, self.world.grant(ino).unwrap())).unwrap();
        }
    }

    /// Evicts the writer, which has one more write to each of its files in flight.
    fn evict_writer(&mut self) {
        for (ino, file) in std::mem::take(&mut self.leased).into_iter().filter(|(_, file)| !file.attr.kept) {
            let top = layers_of(&file)[0];
            self.run_truncation(top.data);
            self.bricks.place(top);
            self.late.push((ino, top.data, self.random.below(MAX_CHUNKS), 255));
        }
        self.world.session = self.world.open_session(1);
    }

    /// Clones a prefix of a live or saved file into a new file or into any other, and then perhaps the rest.
    fn clone_some(&mut self) -> Option<()> {
        let snapshot = self.any_snapshot().filter(|_| self.random.one_in(2));
        let (from, size) = match snapshot {
            Some(snapshot) => {
                let files =
                    self.snapshots[&snapshot].values().filter(|node| node.attr.kind == FileKind::File);
                self.pick(files.map(|node| (node.attr.ino, node.attr.size)).collect::<Vec<_>>())?
            }
            None => self.any_file().map(|ino| (ino, self.world.attr(ino).size))?,
        };
        let to = if self.random.one_in(3) { self.any_file()? } else { self.create()? };
        if !self.random.one_in(10) {
            self.release(from);
            self.release(to);
        }
        for len in [size.min((1 + self.random.below(MAX_CHUNKS)) * CHUNK), size] {
            let reply = self.world.fs(clone_file(from, snapshot, to, len));
            if reply == Ok(FsReply::Superseded) {
                break;
            }
            assert_eq!(file_state(reply).attr.size, len);
            let source = snapshot
                .map_or_else(|| &self.contents[&from], |snapshot| &self.snapshots[&snapshot][&from].data);
            let content = source[..chunks(len) as usize].to_vec();
            self.contents.insert(to, content);
            self.changed.insert(to);
            self.lists.retain(|list| !list.is_live || list.file.attr.ino != to);
            self.count(if snapshot.is_some() { "restore" } else { "clone" });
            if self.random.one_in(2) {
                break;
            }
        }
        Some(())
    }

    fn take_snapshot(&mut self) {
        let volume = self.roots[0];
        let take = manage(VolumeRequest::Take(manual(volume, &format!("s{}", self.world.seq))));
        let mut reply = self.world.fs(take.clone());
        // The pause ends one thing at a time, so that the machine has to refuse until the last one that matters.
        while reply == Err(Status::Busy) {
            match self.pick(self.leased.keys().copied().collect::<Vec<_>>()) {
                Some(ino) => self.release(ino),
                None => {
                    let fenced = self.pick(self.numbers(keys::FENCES)).expect("nothing is left to wait for");
                    self.run_truncation(Ino(fenced));
                }
            }
            reply = self.world.fs(take.clone());
        }
        let copy = self.reader(None).tree(volume);
        self.snapshots.insert(taken(volume, reply), copy);
    }

    fn delete_snapshot(&mut self, snapshot: SnapshotRef) {
        self.verify_snapshot(snapshot);
        assert_eq!(self.world.manage(VolumeRequest::Delete(snapshot)), VolumeReply::Done);
        self.snapshots.remove(&snapshot);
    }

    /// Lets a client fetch a list that it uses until the grace ends.
    fn cache_list(&mut self) -> Option<()> {
        let snapshot = self.any_snapshot().filter(|_| self.random.one_in(2));
        let ino = self.any_file()?;
        let expected = match snapshot {
            Some(snapshot) => self.snapshots[&snapshot].get(&ino)?.data.clone(),
            None if self.leased.contains_key(&ino) || self.late.iter().any(|late| late.0 == ino) => {
                return None;
            }
            None => self.contents[&ino].clone(),
        };
        let (file, since) = (self.reader(snapshot).file(ino), self.next_ticket());
        self.lists.push(CachedList { file, is_live: snapshot.is_none(), expected, since });
        Some(())
    }

    // The background work.

    /// Completes the pending truncation of a data number. Late writes arrive just before it fences them.
    fn run_truncation(&mut self, data: Ino) {
        let pending: Option<PendingTruncation> =
            load(self.world.store(), &keys::pending_truncation(data)).unwrap();
        let Some(PendingTruncation { pending, .. }) = pending else { return };
        for (ino, _, index, value) in self.late.extract_if(.., |late| late.1 == data).collect::<Vec<_>>() {
            self.bricks.chunks.insert((data, index), value);
            if let Some(chunk) =
                self.contents.get_mut(&ino).and_then(|content| content.get_mut(index as usize))
            {
                *chunk = value;
                self.count("late write");
            }
        }
        let map = self.world.machine.map();
        for (.., chain) in self.bricks.fragments.keys().filter(|key| key.0 == data) {
            let replicas = map.chains.get(chain).into_iter().flat_map(|chain| &chain.members);
            assert!(
                replicas.into_iter().all(|replica| pending.get(&replica.brick) == Some(&0)),
                "{data} on {chain}"
            );
        }
        self.bricks.truncate(data, *pending.values().min().unwrap());
        let ack = TruncationAck {
            ino: data,
            map: self.world.machine.map().epoch,
            bricks: pending.into_iter().collect(),
        };
        self.world.op(Op::TruncationsDone { acks: vec![ack], freed: Vec::new() }).unwrap();
    }

    fn reclaim(&mut self, ino: Ino) {
        self.release(ino);
        self.world.op(Op::Reclaim(vec![ino])).unwrap();
        self.contents.remove(&ino);
        self.changed.insert(ino);
        self.lists.retain(|list| !list.is_live || list.file.attr.ino != ino);
    }

    /// Offers every chunk to the garbage collector.
    fn collect(&mut self) {
        let all =
            self.bricks.chunks.keys().map(|(ino, index)| ChunkKey { ino: *ino, index: *index }).collect();
        self.world.op(Op::Collect(all)).unwrap();
    }

    fn pass_time(&mut self) {
        self.grace = [self.grace[1], self.next_ticket()];
        self.lists.retain(|list| list.since >= self.grace[0]);
    }

    /// Prunes at most `max` records of a deleted snapshot.
    fn prune(&mut self, max: usize) -> Option<()> {
        let mut all = deleted(self.world.store()).unwrap();
        all.retain(|(ticket, _)| *ticket < self.grace[0]);
        let (ticket, snapshot) = self.pick(all)?;
        let mut keys = saved_keys(self.world.store(), snapshot.id, b"", usize::MAX).unwrap();
        keys.drain(..self.random.index(keys.len()));
        keys.truncate(max);
        self.world.op(Op::Snapshots(Added(SnapshotOp::Prune { ticket, keys }))).unwrap();
        Some(())
    }

    fn compact(&mut self) -> Option<()> {
        let entry = self.pick(expired(self.world.store(), None, self.grace[0], usize::MAX).unwrap())?;
        let jobs = self.numbers(keys::JOBS).len();
        self.world.op(Op::Layers(Added(LayerOp::Compact(vec![entry])))).unwrap();
        if self.numbers(keys::JOBS).len() < jobs {
            self.count("cancelled job");
        }
        Some(())
    }

    fn assign(&mut self) {
        let (store, map) = (self.world.store(), self.world.machine.map());
        let queued = [Queue::UrgentConversions, Queue::Conversions, Queue::Merges]
            .map(|queue| queued(store, queue).unwrap());
        let rebuilds = rebuilds::all(store, &map).unwrap().into_iter().map(|rebuild| rebuild.key);
        let assigned =
            rebuilds.chain(queued.concat().into_iter().map(|(key, _)| key)).map(|key| (key, self.worker));
        let op = LayerOp::Assign { reviewed: to_review(store, &map).unwrap(), assigned: assigned.collect() };
        self.world.op(Op::Layers(Added(op))).unwrap();
    }

    fn report(&mut self, session: SessionId, id: u64, outcome: JobOutcome) -> FsReply {
        let report = FsRequest::Lease(LeaseRequest::ReportJob(Added(JobReport { id, outcome })));
        self.world.as_session(session, |world| world.fs(report)).unwrap()
    }

    /// Merges or prunes some chunks, or all of them and reports that.
    fn work(&mut self, completes: bool) -> Option<()> {
        let mut running = assignments(self.world.store()).unwrap();
        running.retain(|job| job.worker == self.worker && job.key.queue == Queue::Merges);
        let Assignment { key, order, worker, .. } = self.pick(running)?;
        if let Task::Prune(Added(task)) = &order.task {
            for (index, _) in self.bricks.chunks_of(task.data) {
                if task.hidden.overlaps(index * CHUNK..index * CHUNK + 1)
                    && (completes || self.random.one_in(2))
                {
                    self.bricks.chunks.remove(&(task.data, index));
                    self.count("pruned chunk");
                }
            }
            let reporter = if completes { worker } else { self.world.session };
            self.report(reporter, order.id, JobOutcome::Done { allocated_bytes: 0 });
            return Some(());
        }
        let Work::Merge { direction, .. } = job(self.world.store(), key).unwrap()?.work else {
            panic!("{order:?}")
        };
        let Task::Merge(job) = order.task else { panic!("{order:?}") };
        assert_eq!([job.upper.placement, job.lower.placement], [Placement::Replicated(job.layout); 2]);
        [job.upper, job.lower].into_iter().for_each(|layer| self.bricks.place(layer));
        for (index, value) in self.bricks.chunks_of(job.upper.data) {
            if completes || self.random.one_in(2) {
                self.bricks.chunks.insert((job.lower.data, index), value);
            }
        }
        // The report of another session must change nothing.
        let reporter = if completes { worker } else { self.world.session };
        self.report(reporter, order.id, JobOutcome::Done { allocated_bytes: 0 });
        self.count(match direction {
            _ if !completes => "partial merge",
            Direction::Down => "merge",
            Direction::Up => "upward merge",
        });
        Some(())
    }

    fn step(&mut self) -> Option<()> {
        match self.random.below(100) {
            0..16 => self.change_tree(),
            16..20 => _ = self.create(),
            20..35 => self.any_file().map(|ino| self.write(ino))?,
            35..39 => self.any_file().map(|ino| self.resize(ino))?,
            39..45 => {
                self.pick(self.leased.keys().copied().collect::<Vec<_>>()).map(|ino| self.release(ino))?
            }
            45..49 => self.clone_some()?,
            49..54 if self.snapshots.len() < 5 => self.take_snapshot(),
            49..57 => self.any_snapshot().map(|snapshot| self.delete_snapshot(snapshot))?,
            57..60 => self.cache_list()?,
            60..65 => self.pick(self.numbers(b"T")).map(|data| self.run_truncation(Ino(data)))?,
            65..67 => self.pick(self.numbers(b"O")).map(|ino| self.reclaim(Ino(ino)))?,
            67..71 => self.pass_time(),
            71..80 => self.prune(12)?,
            80..88 => self.compact()?,
            88..91 => self.assign(),
            91..96 => {
                let completes = !self.random.one_in(3);
                self.work(completes)?;
            }
            96 => self.evict_writer(),
            97 => self.worker = self.world.open_session(2),
            98 => self.collect(),
            _ => self.world.reopen(),
        }
        Some(())
    }

    fn run(&mut self, steps: usize) {
        for step in 1..=steps {
            self.step();
            self.verify_data();
            if step % 50 == 0 {
                self.verify_all();
            }
        }
    }

    // A rollback.

    fn run_truncations(&mut self) {
        self.numbers(b"T").into_iter().for_each(|data| self.run_truncation(Ino(data)));
    }

    /// Frees the layers without users. The leader does so in the order of their release, and the steps do not.
    fn free_unused_layers(&mut self) {
        self.pass_time();
        self.pass_time();
        let mut entries = expired(self.world.store(), None, self.grace[0], usize::MAX).unwrap();
        entries.retain(|(_, id)| users(self.world.store(), *id, 1).unwrap().is_empty());
        self.world.op(Op::Layers(Added(LayerOp::Compact(entries)))).unwrap();
        self.run_truncations();
    }

    /// Makes a backup, continues, and restores the backup. The bricks keep their chunks.
    fn roll_back_after(&mut self, steps: usize) {
        let backup = (crate::rollback::copy(&self.world), self.contents.clone(), self.snapshots.clone());
        self.changed = self.leased.keys().copied().chain(self.late.iter().map(|late| late.0)).collect();
        for _ in 0..steps {
            self.step();
        }
        if self.random.one_in(2) {
            self.any_snapshot().into_iter().for_each(|snapshot| self.delete_snapshot(snapshot));
            self.settle();
        }
        self.free_unused_layers();
        let (map, kept) = (self.world.machine.map(), std::mem::take(&mut self.snapshots));
        (self.world, self.contents, self.snapshots) = backup;
        (self.leased, self.late, self.reserved, self.lists) = Default::default();
        self.world.op(Op::BeginTerm(self.random.bits())).unwrap();
        self.world.op(Op::Adopt(Box::new((*map).clone()))).unwrap();
        (self.world.session, self.worker) = (self.world.open_session(1), self.world.open_session(2));
        self.drop_lost_changes(&kept);
    }

    /// Updates the model after a rollback, and checks the rest. `kept` are the snapshots of the lost state.
    fn drop_lost_changes(&mut self, kept: &BTreeMap<SnapshotRef, Tree>) {
        for snapshot in self.snapshots.keys().copied().collect::<Vec<_>>() {
            if visible(self.world.store(), snapshot).unwrap().is_none() {
                assert!(!kept.contains_key(&snapshot), "{snapshot:?} is lost");
                self.snapshots.remove(&snapshot);
                self.count("deletion before a rollback");
            }
        }
        // The other files can have any content, so their owners empty them.
        for ino in std::mem::take(&mut self.changed) {
            if self.contents.contains_key(&ino) {
                // The lost state may have written the top with another layout.
                let file = self.world.acquire(ino);
                self.bricks.truncate(layers_of(&file)[0].data, 0);
                self.leased.insert(ino, file);
                let top = self.lease_chunks(ino);
                self.empty(ino);
                self.bricks.truncate(top, 0);
            }
        }
        self.world.op(Op::FreeLost).unwrap();
        for _ in 0..2 {
            self.run_truncations();
            self.collect();
        }
        self.verify_data();
        self.verify_all();
    }

    // The checks.

    fn verify_data(&mut self) {
        for (ino, expected) in self.contents.clone() {
            let file = self.reader(None).file(ino);
            assert_eq!(self.bricks.read(&file), expected, "{file:?}");
        }
        for CachedList { file, expected, .. } in &self.lists {
            assert_eq!(self.bricks.read(file), *expected, "the cached {file:?}");
        }
    }

    fn verify_snapshot(&mut self, snapshot: SnapshotRef) {
        let seen = self.reader(Some(snapshot)).tree(snapshot.volume);
        assert_eq!(seen, self.snapshots[&snapshot], "{snapshot:?}");
        let all = paths(&seen, snapshot.volume);
        for (ino, node) in
            seen.iter().filter(|(_, node)| node.attr.kind == FileKind::File && node.attr.nlink > 1)
        {
            let FsReply::Names(mut found) =
                self.reader(Some(snapshot)).ask(*ino, SnapshotQuery::Paths { skip: 0 })
            else {
                panic!()
            };
            found.sort();
            assert!(
                found.iter().eq(all.iter().filter(|(_, of)| *of == ino).map(|(path, _)| path)),
                "{node:?}"
            );
        }
    }

    fn verify_all(&mut self) {
        self.world.assert_consistent();
        let all: Vec<SnapshotRef> = self.snapshots.keys().copied().collect();
        for (nth, to) in all.iter().enumerate() {
            self.verify_snapshot(*to);
            let from = all[self.random.index(nth + 1)];
            let differences = diff(&mut self.world, from, *to);
            let (old, new) = (&self.snapshots[&from], &self.snapshots[to]);
            assert_eq!(patch(old, new, to.volume, &differences), *new, "{differences:#?}");
        }
    }

    /// Runs the background work until none is left. The garbage collector stays out, so it cannot hide a leak.
    fn settle(&mut self) {
        self.leased.keys().copied().collect::<Vec<_>>().into_iter().for_each(|ino| self.release(ino));
        for _ in 0..1000 {
            self.numbers(b"O").into_iter().for_each(|ino| self.reclaim(Ino(ino)));
            self.run_truncations();
            self.assign();
            while self.work(true).is_some() {}
            self.pass_time();
            while self.prune(usize::MAX).is_some() {}
            self.compact();
            if [b"O", b"T", b"x", b"g", b"j", b"r"].iter().all(|tag| self.numbers(*tag).is_empty()) {
                return self.verify_data();
            }
        }
        panic!("the background work does not end");
    }

    /// A file that shares a layer with another.
    fn sharing_file(&self) -> Option<Ino> {
        let store = self.world.store();
        let shares = |ino: &Ino| {
            let lower =
                |id: &LayerId| sealed(store, *id).unwrap().unwrap().backing.map(|backing| backing.layer);
            let first = stack(store, *ino).unwrap().backing.map(|backing| backing.layer);
            std::iter::successors(first, lower).any(|id| users(store, id, 2).unwrap().len() > 1)
        };
        self.contents.keys().copied().find(shares)
    }

    /// Deletes the snapshots, empties the clones, and checks that nothing of them is left.
    fn wind_down(&mut self) {
        while let Some(snapshot) = self.any_snapshot() {
            self.delete_snapshot(snapshot);
        }
        self.settle();
        while let Some(ino) = self.sharing_file() {
            self.empty(ino);
            self.settle();
        }
        self.world.assert_consistent();
        for tag in [b"h", b"u", b"s", b"l", b"m", b"f"] {
            assert_eq!(self.numbers(tag), [0u64; 0], "records with the tag {}", tag.escape_ascii());
        }
        let mut needed = BTreeSet::new();
        for ino in self.contents.keys().copied().collect::<Vec<_>>() {
            let file = self.reader(None).file(ino);
            let [only] = layers_of(&file)[..] else { panic!("{file:?}") };
            needed.extend((0..chunks(file.attr.size)).map(|index| (only.data, index)));
        }
        assert_eq!(
            self.bricks.chunks.keys().find(|chunk| !needed.contains(chunk)),
            None,
            "a chunk has leaked"
        );
        for (key, value) in self.world.store().all(keys::VOLUMES).unwrap() {
            assert_eq!(decode::<namespace::store::volumes::Volume>(&key, &value).unwrap().newest, None);
        }
    }
}

/// 1. Every live file, clone and snapshot equals its copy after every step, also through a list from within the grace.
/// 2. A diff turns the older copy into the newer one.
/// 3. After all deletions and merges, each file has one layer, and no record or chunk has leaked.
#[test]
fn snapshots_and_clones_equal_their_copies() {
    let (mut campaign, mut events) = (Campaign::new(HISTORIES), BTreeMap::new());
    while campaign.next_round() {
        let mut simulation = Simulation::new(campaign.below(u64::MAX));
        simulation.events = events;
        simulation.run(STEPS);
        simulation.wind_down();
        events = simulation.events;
    }
    for event in ["clone", "restore", "late write", "merge", "upward merge", "partial merge"] {
        assert!(events.contains_key(event), "no history has had a {event}: {events:?}");
    }
}

/// After the restore of a backup, every file that has not changed since and every snapshot equals its copy. That stays so
/// while the restored state repeats the merges.
#[test]
fn rollback_keeps_unchanged_files_and_snapshots() {
    let (mut campaign, mut events) = (Campaign::new(ROLLBACKS), BTreeMap::new());
    while campaign.next_round() {
        let mut simulation = Simulation::new(campaign.below(u64::MAX));
        simulation.events = events;
        for _ in 0..2 {
            simulation.run(200);
            simulation.roll_back_after(campaign.below(120) as usize);
        }
        simulation.run(100);
        simulation.settle();
        simulation.collect();
        simulation.wind_down();
        events = simulation.events;
    }
    for event in ["merge", "upward merge", "deletion before a rollback"] {
        assert!(events.contains_key(event), "no history has had a {event}: {events:?}");
    }
}
