//! The mock namespace's stored state of opens and write leases. It follows `namespace/src/coherence/replicated/write_leases.rs`.

use wire::chunk::BLOCK_BYTES;
use wire::id::{CallSeq, DataVersion, Ino, SessionId};
use wire::layer::Layer;
use wire::meta::{
    Access, Denial, FLAGS_XATTR, FileFlags, FileKind, FileState, Flush, FsReply, LeaseRequest,
    MAX_INLINE_BYTES, Storage, WriteMode, Written,
};
use wire::status::{FsError, Status};
use wire::version::LOSS_DETECTION;

use crate::bricks::World;
use crate::namespace_state::{Answer, Inner, Node};

impl Node {
    fn flags(&self) -> FileFlags {
        self.xattrs.get(FLAGS_XATTR).and_then(|value| FileFlags::decode(value)).unwrap_or_default()
    }

    /// The mode that a client gets. An inline file is leased exclusively.
    pub fn mode_for(&self, wanted: WriteMode) -> WriteMode {
        if self.attr.kept { WriteMode::Exclusive } else { wanted }
    }

    fn truncate(&mut self, world: &World, size: u64) {
        if let Some(top) = self.layers.first_mut() {
            top.limit = top.limit.min(size);
        }
        let (top, attr) = (self.top(), &mut self.attr);
        match &mut self.content {
            Some(content) => content.truncate(size as usize),
            None if size < attr.size => {
                world.trim(top, size);
                attr.allocated_bytes = attr.allocated_bytes.min(size.next_multiple_of(BLOCK_BYTES.into()));
            }
            None => {}
        }
        attr.data.remove(size..u64::MAX);
        attr.known_holes.remove(size..u64::MAX);
        if !attr.kept && world.map.borrow().version() >= LOSS_DETECTION {
            attr.known_holes.insert(attr.size..size);
        }
        (attr.size, attr.mtime) = (size, attr.ctime);
        self.lease.versions.truncations += 1;
    }

    fn store(&mut self, world: &World, storage: &Storage) -> Result<(), Status> {
        let (top, attr) = (self.top(), &mut self.attr);
        let inherits = self.layers.first().is_some_and(|top| top.limit > 0);
        match storage {
            Storage::Inline(bytes) if bytes.is_empty() || bytes.len() > MAX_INLINE_BYTES => {
                return Err(FsError::Invalid.into());
            }
            Storage::Inline(bytes) => {
                self.content = Some(bytes.clone());
                (attr.kept, attr.size, attr.allocated_bytes) = (true, bytes.len() as u64, BLOCK_BYTES.into());
            }
            Storage::Moving | Storage::Reserve(_) => {}
            Storage::Forget(range) => {
                attr.data.remove(range.0.0..range.0.1);
                attr.ctime = attr.ctime.next();
                self.lease.versions.truncations += 1;
            }
            Storage::Moved => (self.content, attr.kept, attr.ctime) = (None, false, attr.ctime.next()),
            Storage::Layout(_) if attr.kept || inherits => return Err(FsError::Invalid.into()),
            Storage::Layout(layout) => {
                world.trim(top, 0);
                if *attr.layered {
                    self.layers = vec![Layer::base(top, *layout)];
                }
                (attr.layout, attr.allocated_bytes) = (*layout, 0);
                attr.data = Default::default();
            }
        }
        Ok(())
    }
}

impl Inner {
    /// Executes a request. The caller has recalled the grants that conflict with it.
    pub fn lease(
        &mut self,
        world: &World,
        (session, seq): (SessionId, CallSeq),
        request: &LeaseRequest,
    ) -> Answer {
        match request {
            LeaseRequest::Open { ino, access } => {
                let file = self.describe(world, session, *ino, *access == Access::Write)?;
                self.note_open((session, seq), *ino, true);
                return Ok(file);
            }
            LeaseRequest::Read { ino } => return self.describe(world, session, *ino, false),
            LeaseRequest::Acquire { ino, mode, resume } => {
                return self.acquire(world, session, *ino, (*mode, *resume));
            }
            LeaseRequest::Flush(flush) => return self.flush(world, session, flush),
            LeaseRequest::Opens { opened, closed } => {
                opened.iter().for_each(|(ino, _)| self.note_open((session, seq), *ino, true));
                for (ino, _) in closed {
                    self.note_open((session, seq), *ino, false);
                    self.reap(world, *ino);
                }
            }
            LeaseRequest::Release(grants) => {
                for (ino, grant) in grants {
                    if self.nodes.get(ino).is_some_and(|node| node.lease.holds(session, *grant)) {
                        self.release(world, session, *ino);
                    }
                }
            }
            LeaseRequest::Glimpsed(_) | LeaseRequest::RecallTree(_) => {}
            LeaseRequest::Layers(ino) => return self.describe(world, session, ino.0, false),
            LeaseRequest::CloneFile(clone) if self.clone_file(clone.0) => {
                return self.describe(world, session, clone.0.to, false);
            }
            LeaseRequest::CloneFile(_) => return Ok(FsReply::Superseded),
            LeaseRequest::ReportJob(report) => match self.jobs.get_mut(&report.0.id) {
                Some(Some(last)) if last.is_final() => {}
                Some(last) => *last = Some(report.0.outcome.clone()),
                None => return Ok(FsReply::Superseded),
            },
        }
        Ok(FsReply::Done)
    }

    /// Records an open or a close, unless a later request has arrived first.
    pub fn note_open(&mut self, (session, seq): (SessionId, CallSeq), ino: Ino, is_open: bool) {
        let last = self.open.entry((session, ino)).or_insert((seq, is_open));
        *last = (seq, is_open).max(*last);
    }

    pub fn release(&mut self, world: &World, session: SessionId, ino: Ino) {
        let Some(node) = self.nodes.get_mut(&ino) else { return };
        node.lease.grants.remove(&session);
        if node.lease.grants.is_empty() && std::mem::take(&mut node.has_dirty_tail) {
            world.trim(node.top(), node.attr.size);
        }
        self.reap(world, ino);
    }

    /// Fences a session, and drops its opens, locks and leases.
    pub fn end_session(&mut self, world: &World, session: SessionId) {
        world.fenced.lock().unwrap().insert(session);
        self.sessions.remove(&session);
        self.open.retain(|(by, _), _| *by != session);
        self.locks.retain(|(_, _, held)| held.session != session);
        self.recalls.retain(|(of, _)| *of != session);
        let mut leased = Vec::new();
        for node in self.nodes.values_mut().filter(|node| node.lease.grants.contains_key(&session)) {
            node.has_dirty_tail = true;
            node.attr.known_holes = Default::default();
            leased.push(node.attr.ino);
        }
        leased.into_iter().for_each(|ino| self.release(world, session, ino));
    }

    fn describe(&mut self, world: &World, session: SessionId, ino: Ino, is_writer: bool) -> Answer {
        let quota_bytes = self.quota_bytes;
        let node = self.node(ino)?;
        match node.attr.kind {
            FileKind::File => {}
            FileKind::Directory => return Err(FsError::IsDirectory.into()),
            _ => return Err(FsError::Invalid.into()),
        }
        Ok(FsReply::File(Box::new(FileState {
            reserved: Default::default(),
            has_quota: quota_bytes.is_some().into(),
            layers: node.layers.clone().into(),
            holes: node.holes.clone().into(),
            attr: node.attr.clone(),
            versions: node.lease.versions,
            mode: node.lease.mode,
            others_write: !node.lease.others(Some(session)).is_empty(),
            inline: node.content.clone(),
            flags: node.flags(),
            is_full: is_writer && quota_bytes.is_some_and(|most| node.attr.size >= most),
            map: world.map.borrow().epoch,
        })))
    }

    fn acquire(
        &mut self,
        world: &World,
        session: SessionId,
        ino: Ino,
        (mode, resume): (WriteMode, Option<DataVersion>),
    ) -> Answer {
        let node = self.node(ino)?;
        if node.flags().immutable {
            return Err(FsError::NotPermitted.into());
        }
        let mode = node.mode_for(mode);
        match node.lease.grant(session, mode, resume) {
            Ok(_) => {
                self.unseal(ino);
                self.describe(world, session, ino, true)
            }
            Err(Denial::Superseded) => Ok(FsReply::Superseded),
            Err(Denial::Conflict(_)) => Err(Status::Busy),
        }
    }

    fn flush(&mut self, world: &World, session: SessionId, flush: &Flush) -> Answer {
        let Flush { ino, grant, ref storage, written, ref data, ref holes, then, release } = *flush;
        let (now, declines_inline) = (self.now(), self.declines_inline);
        let node = self.node(ino)?;
        if then.is_some() && node.flags().any() {
            return Err(FsError::NotPermitted.into());
        }
        if !node.lease.holds(session, grant) {
            return Ok(FsReply::Superseded);
        }
        let size = then.and_then(|then| then.changes.size);
        if (size.is_some() || storage.is_some()) && node.lease.mode == WriteMode::Shared {
            return Err(Status::Malformed);
        }
        let has_chunks = !node.attr.kept && (node.attr.size > 0 || node.has_dirty_tail);
        if matches!(storage, Some(Storage::Inline(_))) && (declines_inline || has_chunks) {
            return Ok(FsReply::NotInline(node.attr.clone()));
        }
        storage.iter().try_for_each(|storage| node.store(world, storage))?;
        let attr = &mut node.attr;
        if written.is_some() || then.is_some() {
            attr.ctime = attr.ctime.next();
        }
        if let Some(written) = written {
            // Only an mtime that `utimes` has set can be later than the ctime.
            let mtime = written.mtime.min(now).max(attr.mtime.next().min(attr.ctime));
            let allocated_delta_bytes = if attr.kept { 0 } else { written.allocated_delta_bytes };
            attr.written = world.map.borrow().written_now(&attr.plain_layer(), attr.size).into();
            attr.data.extend(data.iter());
            if !attr.kept {
                attr.known_holes =
                    holes.applied_to(&attr.known_holes, attr.size..attr.size.max(written.end)).into();
            }
            Written { mtime, allocated_delta_bytes, ..written }.apply_to(attr);
        }
        if let Some(then) = then {
            attr.ctime = attr.ctime.max(then.at.min(now));
            size.into_iter().for_each(|size| node.truncate(world, size));
            self.set(ino, &then.changes, then.at.min(now))?;
        }
        let file = self.describe(world, session, ino, true);
        if release {
            self.release(world, session, ino);
        }
        file
    }
}
