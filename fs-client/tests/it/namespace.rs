//! A namespace in memory: as much POSIX as the client's tests need.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};
use wire::id::{CallSeq, DirCookie, Ino, LockGeneration, MapEpoch, SessionId};
use wire::layout::{FileLayout, TableVersion};
use wire::meta::{
    Access, Attr, AttrChanges, ClusterReply, ClusterRequest, Deed, DirEntry, FileKind, FsReply, FsRequest,
    LockHeld, LockKind, LockWish, MetaCall, MetaProtocol, MetaReply, MetaRequest, Name, NewInode, Numbers,
    Recall, RenameMode, SessionGrant, SetTime, StatFs, Step, Timestamp, WriteReport, XattrMode,
};
use wire::net::typed::TypedHandler;
use wire::net::{BoxFuture, Peer};
use wire::status::{FsError, Status};

use crate::cluster::{CHUNK_BYTES, World, until};

/// The layout of every file here.
pub fn layout_of(ino: Ino) -> FileLayout {
    FileLayout { table: TableVersion(0), seed: ino.0 as u32, stripe: 0, chunk_bytes: CHUNK_BYTES }
}

struct Node {
    attr: Attr,
    parent: Ino,
    entries: BTreeMap<Name, (Ino, u64)>,
    target: Bytes,
    xattrs: BTreeMap<Bytes, Bytes>,
    /// Content that is kept here, and who puts it on bricks.
    content: Option<(Bytes, Option<SessionId>)>,
}

/// A file was cut while somebody had it open for writing.
#[derive(Debug, Clone, Copy)]
struct Cut {
    size: u64,
    by: SessionId,
    at: Timestamp,
    /// Who knows of this `ctime` has begun to write after it was over. Nobody does before the first one was told.
    over: Option<Timestamp>,
}

impl Cut {
    fn is_known(&self, session: SessionId, knew: Timestamp) -> bool {
        self.over.is_some_and(|over| knew >= over) || self.by == session && knew >= self.at
    }
}

/// What becomes of the call with which a session ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// It is carried out, and the answer does not say so.
    Done,
    /// It is not, and the answer does not say that either.
    Lost,
    /// The session is over when it comes.
    Refused,
}

type IsCall = fn(&FsRequest) -> bool;

#[derive(Default)]
pub struct Inner {
    nodes: HashMap<Ino, Node>,
    next_ino: u64,
    next_cookie: u64,
    clock: Timestamp,
    pub open: BTreeSet<(SessionId, Ino, Access)>,
    replies: HashMap<(SessionId, CallSeq), Result<FsReply, Status>>,
    sessions: BTreeSet<SessionId>,
    next_session: u64,
    locks: Vec<(Ino, LockKind, LockHeld)>,
    next_generation: u64,
    /// Files cut that were open for writing.
    cuts: HashMap<Ino, Cut>,
    /// Open files that are to give up their locks.
    recalls: BTreeSet<(SessionId, Recall)>,
    /// Who has the ends of files, and the numbers of these turns.
    ends: HashMap<Ino, (SessionId, u64)>,
    turns: u64,
    /// Ends that others want, and who has them.
    wanted_ends: BTreeMap<(SessionId, Ino), u64>,
    /// Sizes of files when sessions ended that had them open for writing.
    left_at: HashMap<(SessionId, Ino), u64>,
    /// The map that grants of locks name.
    pub lock_map: Option<MapEpoch>,
    /// Files without a name are not freed yet.
    pub keeps_removed: bool,
    /// Directories are given to who asks for them, in sessions that live long without being heard.
    pub gives_estates: bool,
    /// Those that were.
    pub estates: BTreeSet<Ino>,
}

pub struct FakeNamespace {
    world: Arc<World>,
    pub inner: Mutex<Inner>,
    /// Answers to so many changing calls get lost.
    pub lose_replies: AtomicU64,
    /// So many calls are answered with "busy".
    pub busy: AtomicU64,
    /// So many renewals.
    pub deaf: AtomicU64,
    /// All questions for names.
    pub no_names: AtomicBool,
    /// All that is told of estates.
    pub no_steps: AtomicBool,
    /// Nobody is given the end of a file.
    pub no_ends: AtomicBool,
    /// Nobody is given a session.
    pub no_sessions: AtomicBool,
    /// What all content that is to be kept is answered.
    pub no_keeping: Mutex<Option<Status>>,
    /// See [`FakeNamespace::end_session_at`].
    last_call: Mutex<Option<(IsCall, Fate)>>,
    /// All directories that are to be made.
    pub no_dirs: AtomicBool,
    /// So many ends of sessions are answered as by a member that does not lead.
    pub refused_ends: AtomicU64,
    /// Files of this size use up a quota.
    pub most_bytes: AtomicU64,
    /// Asks clients to tell what they have open.
    pub tell_open: AtomicU64,
    /// Looks carried out and not answered.
    pub looks_under_way: AtomicU64,
    /// Answers to looks are kept back while somebody writes here.
    pub held_looks: tokio::sync::RwLock<()>,
    /// The same of lists of names.
    pub held_lists: tokio::sync::RwLock<()>,
    /// Changes of sizes that have come.
    pub cuts_under_way: AtomicU64,
    /// Reports of what was written that have come.
    pub reports_under_way: AtomicU64,
    /// Files opened for writing, without being made, of which that has come.
    pub opens_under_way: AtomicU64,
    /// Who has this alone keeps both from being made, and files from being opened for writing.
    pub held_cuts: tokio::sync::RwLock<()>,
    /// Somebody broke a lock.
    recalled: Notify,
    /// Every changing call that was carried out.
    pub log: Mutex<Vec<FsRequest>>,
    pub told: Mutex<Vec<(Ino, Access)>>,
}

type Answer = Result<FsReply, Status>;

fn take_one(counter: &AtomicU64) -> bool {
    counter.fetch_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1)).is_ok()
}

impl Inner {
    fn now(&mut self) -> Timestamp {
        self.clock = self.clock.next().max(Timestamp::now());
        self.clock
    }

    fn node(&mut self, ino: Ino) -> Result<&mut Node, Status> {
        self.nodes.get_mut(&ino).ok_or(FsError::Stale.into())
    }

    fn dir(&mut self, ino: Ino) -> Result<&mut Node, Status> {
        match self.node(ino)? {
            node if node.attr.kind == FileKind::Directory => Ok(node),
            _ => Err(FsError::NotDirectory.into()),
        }
    }

    fn find(&mut self, parent: Ino, name: &Name) -> Result<Ino, Status> {
        self.dir(parent)?.entries.get(name).map(|(ino, _)| *ino).ok_or(FsError::NotFound.into())
    }

    fn make(&mut self, parent: Ino, kind: FileKind, new: &NewInode) -> Ino {
        let ino = self.give_numbers(1).first;
        self.make_as(ino, parent, kind, new);
        ino
    }

    fn give_numbers(&mut self, count: u32) -> Numbers {
        let first = Ino(self.next_ino + 1);
        self.next_ino += u64::from(count);
        Numbers { first, count }
    }

    fn make_as(&mut self, ino: Ino, parent: Ino, kind: FileKind, new: &NewInode) {
        let now = self.now();
        let attr = Attr {
            ino,
            kind,
            mode: new.mode,
            nlink: if kind == FileKind::Directory { 2 } else { 1 },
            uid: new.uid,
            gid: new.gid,
            rdev: 0,
            size: 0,
            allocated_bytes: 0,
            atime: now,
            mtime: now,
            ctime: now,
            btime: now,
            layout: layout_of(ino),
            xattrs: 0,
            kept: false,
        };
        self.nodes.insert(
            ino,
            Node {
                attr,
                parent,
                entries: BTreeMap::new(),
                target: Bytes::new(),
                xattrs: BTreeMap::new(),
                content: None,
            },
        );
    }

    fn enter(&mut self, parent: Ino, name: &Name, ino: Ino) {
        self.next_cookie += 1;
        let cookie = self.next_cookie;
        let now = self.now();
        let dir = self.nodes.get_mut(&parent).unwrap();
        dir.entries.insert(name.clone(), (ino, cookie));
        dir.attr.size = dir.entries.len() as u64;
        dir.attr.mtime = now;
        dir.attr.ctime = now;
    }

    fn add(&mut self, parent: Ino, name: &Name, kind: FileKind, new: &NewInode) -> Result<Ino, Status> {
        if self.dir(parent)?.entries.contains_key(name) {
            return Err(FsError::Exists.into());
        }
        let ino = self.make(parent, kind, new);
        self.enter(parent, name, ino);
        Ok(ino)
    }

    /// Takes steps in estates: files are made there and closed, and their modes are changed.
    fn follow(&mut self, session: SessionId, steps: &[Step], numbers: u32) -> Answer {
        let (mut layouts, mut failures) = (Vec::new(), Vec::new());
        for (number, step) in (0..).zip(steps) {
            match &step.deed {
                Deed::Create { parent, name, ino, .. }
                    if !self.nodes.contains_key(ino) && self.find(*parent, name).is_ok() =>
                {
                    failures.push((number, FsError::Exists));
                }
                Deed::Create { parent, name, ino, new, is_open } => {
                    if !self.nodes.contains_key(ino) {
                        self.make_as(*ino, *parent, FileKind::File, new);
                        self.enter(*parent, name, *ino);
                    }
                    if *is_open {
                        self.open.insert((session, *ino, Access::Write));
                        layouts.push((*ino, layout_of(*ino)));
                    }
                }
                Deed::SetAttr { ino, changes } => {
                    let attr = &mut self.node(*ino)?.attr;
                    attr.mode = changes.mode.unwrap_or(attr.mode);
                }
                Deed::Close { ino } => {
                    self.open.remove(&(session, *ino, Access::Write));
                }
                Deed::Write { ino, content, mtime, .. } => {
                    let node = self.node(*ino)?;
                    node.content = Some((content.clone(), None));
                    let attr = &mut node.attr;
                    (attr.kept, attr.size, attr.allocated_bytes) = (true, content.len() as u64, 4096);
                    (attr.mtime, attr.ctime) = (*mtime, attr.ctime.next().max(*mtime));
                }
                _ => return Err(Status::Malformed),
            }
        }
        let (at, numbers) = (self.now(), self.give_numbers(numbers));
        Ok(FsReply::Followed { at, numbers, layouts, failures, is_scarce: false })
    }

    fn attr(&mut self, ino: Ino) -> Answer {
        Ok(FsReply::Attr(self.node(ino)?.attr.clone()))
    }

    fn content(&mut self, ino: Ino) -> Answer {
        let node = self.node(ino)?;
        let attr = node.attr.clone();
        Ok(match node.content.clone() {
            Some((content, taken_by)) => FsReply::Content { attr, content, taken_by, map: MapEpoch(0) },
            None => FsReply::Attr(attr),
        })
    }

    /// Gives the end of a file, if nobody else has it; who has it is asked for it.
    fn take_end(
        &mut self,
        session: Option<SessionId>,
        ino: Ino,
        appended_in: Option<SessionId>,
    ) -> Result<Option<FsReply>, Status> {
        let session = session.filter(|s| self.sessions.contains(s)).ok_or(Status::SessionGone)?;
        let writes = |session: SessionId| self.open.contains(&(session, ino, Access::Write));
        if !writes(session) {
            return Err(FsError::Invalid.into());
        }
        let other = self.ends.get(&ino).filter(|(holder, _)| *holder != session && writes(*holder));
        if let Some(&(holder, turn)) = other {
            self.wanted_ends.insert((holder, ino), turn);
            return Ok(None);
        }
        self.turns += 1;
        self.ends.insert(ino, (session, self.turns));
        let attr = self.node(ino)?.attr.clone();
        let left_at = appended_in.and_then(|ended| self.left_at.get(&(ended, ino)).copied());
        Ok(Some(FsReply::End { attr, map: MapEpoch(0), left_at }))
    }

    fn is_open(&self, ino: Ino) -> bool {
        self.open.iter().any(|(_, open, _)| *open == ino)
    }

    fn reap(&mut self, world: &World, ino: Ino) {
        let is_removed = self.nodes.get(&ino).is_some_and(|n| n.attr.nlink == 0);
        if is_removed && !self.is_open(ino) && !self.keeps_removed {
            self.nodes.remove(&ino);
            world.trim(ino, 0);
        }
    }

    fn drop_name(&mut self, world: &World, parent: Ino, name: &Name) -> Result<(), Status> {
        let ino = self.find(parent, name)?;
        let now = self.now();
        self.dir(parent)?.entries.remove(name);
        let node = self.node(ino)?;
        node.attr.nlink = if node.attr.kind == FileKind::Directory { 0 } else { node.attr.nlink - 1 };
        node.attr.ctime = now;
        self.reap(world, ino);
        Ok(())
    }

    fn set(&mut self, world: &World, ino: Ino, changes: &AttrChanges, at: Timestamp) -> Result<(), Status> {
        let attr = &mut self.node(ino)?.attr;
        attr.mode = changes.mode.unwrap_or(attr.mode);
        attr.uid = changes.uid.unwrap_or(attr.uid);
        attr.gid = changes.gid.unwrap_or(attr.gid);
        attr.ctime = at.max(attr.ctime.next());
        if let Some(size) = changes.size {
            attr.size = size;
            attr.mtime = attr.ctime;
        }
        let set = |time: Option<SetTime>, old| match time {
            None => old,
            Some(SetTime::Now) => at,
            Some(SetTime::To(time)) => time,
        };
        attr.atime = set(changes.atime, attr.atime);
        attr.mtime = set(changes.mtime, attr.mtime);
        if let Some(size) = changes.size {
            let node = self.node(ino)?;
            match &mut node.content {
                Some((_, None)) if size == 0 => (node.content, node.attr.kept) = (None, false),
                Some((content, _)) => content.truncate(size as usize),
                None => world.trim(ino, size),
            }
        }
        Ok(())
    }

    fn change(&mut self, world: &World, session: SessionId, request: &FsRequest) -> Answer {
        match request {
            FsRequest::SetAttr { ino, changes } => {
                let now = self.now();
                self.set(world, *ino, changes, now)?;
                let writes = |open: &&(SessionId, Ino, Access)| (open.1, open.2) == (*ino, Access::Write);
                if let Some(size) = changes.size
                    && self.open.iter().any(|open| writes(&open))
                {
                    let at = self.node(*ino)?.attr.ctime;
                    let size = self.cuts.get(ino).map_or(size, |before| before.size.min(size));
                    self.cuts.insert(*ino, Cut { size, by: session, at, over: None });
                }
                self.attr(*ino)
            }
            FsRequest::Create { parent, name, new, exclusive, access } => {
                let (ino, fresh) = match self.find(*parent, name) {
                    Ok(_) if *exclusive => return Err(FsError::Exists.into()),
                    Ok(ino) => (ino, false),
                    Err(Status::Fs(FsError::NotFound)) => {
                        (self.add(*parent, name, FileKind::File, new)?, true)
                    }
                    Err(other) => return Err(other),
                };
                self.open.insert((session, ino, *access));
                Ok(FsReply::Created { attr: self.node(ino)?.attr.clone(), new: fresh })
            }
            FsRequest::Mkdir { parent, name, new } => {
                let ino = self.add(*parent, name, FileKind::Directory, new)?;
                self.attr(ino)
            }
            FsRequest::Mknod { parent, name, new, kind, rdev } => {
                let ino = self.add(*parent, name, *kind, new)?;
                self.node(ino)?.attr.rdev = *rdev;
                self.attr(ino)
            }
            FsRequest::Symlink { parent, name, target, new } => {
                let ino = self.add(*parent, name, FileKind::Symlink, new)?;
                let node = self.node(ino)?;
                node.target = target.clone();
                node.attr.size = target.len() as u64;
                self.attr(ino)
            }
            FsRequest::Link { ino, parent, name } => {
                if self.dir(*parent)?.entries.contains_key(name) {
                    return Err(FsError::Exists.into());
                }
                let now = self.now();
                let node = self.node(*ino)?;
                node.attr.nlink += 1;
                node.attr.ctime = now;
                self.enter(*parent, name, *ino);
                self.attr(*ino)
            }
            FsRequest::Unlink { parent, name } => {
                let ino = self.find(*parent, name)?;
                if self.node(ino)?.attr.kind == FileKind::Directory {
                    return Err(FsError::IsDirectory.into());
                }
                self.drop_name(world, *parent, name)?;
                Ok(FsReply::Done)
            }
            FsRequest::Rmdir { parent, name } => {
                let ino = self.find(*parent, name)?;
                if !self.dir(ino)?.entries.is_empty() {
                    return Err(FsError::NotEmpty.into());
                }
                self.drop_name(world, *parent, name)?;
                Ok(FsReply::Done)
            }
            FsRequest::Rename { parent, name, new_parent, new_name, mode } => {
                let ino = self.find(*parent, name)?;
                let target = self.find(*new_parent, new_name).ok();
                match (mode, target) {
                    (RenameMode::NoReplace | RenameMode::NoReplaceWhiteout, Some(_)) => {
                        return Err(FsError::Exists.into());
                    }
                    (RenameMode::Exchange, None) => return Err(FsError::NotFound.into()),
                    (RenameMode::Exchange, Some(other)) => {
                        self.enter(*parent, name, other);
                        self.enter(*new_parent, new_name, ino);
                        return Ok(FsReply::Done);
                    }
                    (RenameMode::Replace, Some(other)) if other != ino => {
                        self.drop_name(world, *new_parent, new_name)?;
                    }
                    _ => {}
                }
                self.dir(*parent)?.entries.remove(name);
                self.enter(*new_parent, new_name, ino);
                self.node(ino)?.parent = *new_parent;
                Ok(FsReply::Done)
            }
            FsRequest::SetXattr { ino, name, value, mode } => {
                let node = self.node(*ino)?;
                match (mode, node.xattrs.contains_key(name)) {
                    (XattrMode::Create, true) => return Err(FsError::Exists.into()),
                    (XattrMode::Replace, false) => return Err(FsError::NoAttribute.into()),
                    _ => {}
                }
                node.xattrs.insert(name.clone(), value.clone());
                node.attr.xattrs = node.xattrs.len() as u32;
                node.attr.ctime = node.attr.ctime.next();
                Ok(FsReply::Done)
            }
            FsRequest::RemoveXattr { ino, name } => {
                let node = self.node(*ino)?;
                node.xattrs.remove(name).ok_or(FsError::NoAttribute)?;
                node.attr.xattrs = node.xattrs.len() as u32;
                Ok(FsReply::Done)
            }
            FsRequest::Open { ino, access } => {
                self.node(*ino)?;
                self.open.insert((session, *ino, *access));
                self.attr(*ino)
            }
            FsRequest::Close { ino, access } => {
                self.open.remove(&(session, *ino, *access));
                if let Some((_, taken_by)) = &mut self.node(*ino)?.content {
                    taken_by.take_if(|by| *by == session && *access == Access::Write);
                }
                self.reap(world, *ino);
                Ok(FsReply::Done)
            }
            FsRequest::CloseAll(closes) => {
                for (ino, access) in closes {
                    self.change(world, session, &FsRequest::Close { ino: *ino, access: *access })?;
                }
                Ok(FsReply::Done)
            }
            FsRequest::ReportWrite { ino, report, then, closes } => {
                if let Some(&cut) = self.cuts.get(ino)
                    && report.end > cut.size
                    && !cut.is_known(session, report.knew)
                {
                    if cut.over.is_none() {
                        let attr = &mut self.node(*ino)?.attr;
                        attr.ctime = attr.ctime.next();
                        let over = Some(attr.ctime);
                        self.cuts.insert(*ino, Cut { over, ..cut });
                    }
                    return Ok(FsReply::BeenCut { attr: self.node(*ino)?.attr.clone(), size: cut.size });
                }
                let attr = &mut self.node(*ino)?.attr;
                attr.size = attr.size.max(report.end);
                if *report != WriteReport::NOTHING {
                    attr.mtime = attr.mtime.next().max(report.mtime);
                    // The change was made when it was written.
                    attr.ctime = attr.ctime.next().max(report.mtime);
                }
                attr.allocated_bytes =
                    attr.allocated_bytes.saturating_add_signed(report.allocated_delta_bytes);
                if let Some(late) = then {
                    self.set(world, *ino, &late.changes, late.at)?;
                }
                let attr = self.node(*ino)?.attr.clone();
                if *closes {
                    self.open.remove(&(session, *ino, Access::Write));
                    self.reap(world, *ino);
                }
                Ok(FsReply::Attr(attr))
            }
            FsRequest::KeepContent { ino, content, of, mtime, then, closes } => {
                let others = |open: &&(SessionId, Ino, Access)| {
                    open.0 != session && (open.1, open.2) == (*ino, Access::Write)
                };
                let is_alone = !self.open.iter().any(|open| others(&open));
                let was_cut = self.cuts.contains_key(ino);
                let node = self.node(*ino)?;
                let attr = &node.attr;
                let knows_all = if attr.kept { attr.ctime == *of } else { attr.size == 0 && !was_cut };
                if !is_alone || !knows_all {
                    return Ok(FsReply::NotKept(attr.clone()));
                }
                let taken_by = node.content.take().and_then(|(_, taken_by)| taken_by);
                node.content = Some((content.clone(), taken_by));
                (node.attr.kept, node.attr.allocated_bytes) = (true, 4096);
                let report = WriteReport {
                    end: content.len() as u64,
                    mtime: *mtime,
                    allocated_delta_bytes: 0,
                    knew: Timestamp::now(),
                };
                let report = FsRequest::ReportWrite { ino: *ino, report, then: *then, closes: *closes };
                self.change(world, session, &report)
            }
            FsRequest::TakeContent { ino } => {
                self.open.insert((session, *ino, Access::Write));
                if let Some((_, taken_by)) = &mut self.node(*ino)?.content {
                    taken_by.get_or_insert(session);
                }
                self.content(*ino)
            }
            FsRequest::DropContent { ino, of } => {
                let node = self.node(*ino)?;
                if node.attr.ctime == *of && node.content.as_ref().is_some_and(|(_, by)| *by == Some(session))
                {
                    node.content = None;
                    node.attr.kept = false;
                    node.attr.ctime = node.attr.ctime.next();
                }
                self.attr(*ino)
            }
            FsRequest::Lock(wish) => {
                let own = |held: &LockHeld| (held.session, held.owner) == (session, wish.owner);
                if let Some(other) = self.in_the_way(session, wish) {
                    return Ok(FsReply::LockedBy(Some(other)));
                }
                self.next_generation += 1;
                let generation = LockGeneration(self.next_generation);
                let &LockWish { ino, kind, owner, handle, range, mode, pid } = wish;
                self.locks
                    .retain(|(i, k, held)| (*i, *k) != (ino, kind) || !own(held) || held.range != range);
                let since = Timestamp::default();
                let held = LockHeld { session, owner, handle, range, mode, pid, generation, since };
                self.locks.push((ino, kind, held));
                let map = self.lock_map.unwrap_or_default();
                Ok(FsReply::Locked { generation, map })
            }
            FsRequest::Unlock { ino, kind, owner, range } => {
                self.locks.retain(|(i, k, held)| {
                    let own = (held.session, held.owner) == (session, *owner);
                    (i, k) != (ino, kind) || !own || !held.range.overlaps(*range)
                });
                Ok(FsReply::Done)
            }
            FsRequest::BreakLock { ino, generation } => {
                let broken =
                    self.locks.iter().find(|(i, _, held)| i == ino && held.generation == *generation);
                let (_, _, held) = broken.ok_or(FsError::NoAttribute)?;
                self.recalls.insert((held.session, Recall { ino: *ino, handle: held.handle }));
                Ok(FsReply::Done)
            }
            FsRequest::DropLocks { ino, handle } => {
                self.recalls.remove(&(session, Recall { ino: *ino, handle: *handle }));
                self.locks
                    .retain(|(i, _, held)| i != ino || (held.session, held.handle) != (session, *handle));
                Ok(FsReply::Done)
            }
            FsRequest::TakeEstate { dir, numbers, .. } if self.gives_estates => {
                let attr = self.node(*dir)?.attr.clone();
                self.estates.insert(*dir);
                let (at, numbers) = (self.now(), self.give_numbers(*numbers));
                Ok(FsReply::Estate { attr, at, numbers, only_for: None })
            }
            // Every directory is everybody's.
            FsRequest::TakeEstate { dir, .. } => self.attr(*dir),
            FsRequest::GiveEstate { dir } => {
                self.estates.remove(dir);
                Ok(FsReply::Done)
            }
            FsRequest::FollowOnce { steps, numbers, .. } => self.follow(session, steps, *numbers),
            _ => Err(Status::Malformed),
        }
    }

    /// Locks here are whole: giving up a part gives up all of it.
    fn in_the_way(&self, session: SessionId, wish: &LockWish) -> Option<LockHeld> {
        let alike = self.locks.iter().filter(|(ino, kind, _)| (*ino, *kind) == (wish.ino, wish.kind));
        let mut others =
            alike.map(|(_, _, held)| held).filter(|h| (h.session, h.owner) != (session, wish.owner));
        others.find(|held| held.range.overlaps(wish.range) && held.mode.excludes(wish.mode)).copied()
    }

    fn look(&mut self, session: SessionId, request: &FsRequest) -> Answer {
        match request {
            FsRequest::TestLock(wish) | FsRequest::AwaitLock { wish, .. } => {
                Ok(FsReply::LockedBy(self.in_the_way(session, wish)))
            }
            FsRequest::MayDropLocks { .. } => Ok(FsReply::Done),
            FsRequest::Lookup { parent, name } => {
                let ino = self.find(*parent, name)?;
                self.attr(ino)
            }
            FsRequest::LookupParent { ino } => {
                let parent = self.dir(*ino)?.parent;
                self.attr(parent)
            }
            FsRequest::GetAttr { ino } => self.attr(*ino),
            FsRequest::GiveEnd { ino, turn } => {
                if self.ends.get(ino) == Some(&(session, *turn)) {
                    self.ends.remove(ino);
                }
                Ok(FsReply::Done)
            }
            FsRequest::GetContent { ino } => self.content(*ino),
            FsRequest::Readlink { ino } => Ok(FsReply::Target(self.node(*ino)?.target.clone())),
            FsRequest::ReadDir { ino, after, max, with_attrs } => {
                let mut found: Vec<(u64, Name, Ino)> = self
                    .dir(*ino)?
                    .entries
                    .iter()
                    .filter(|(_, (_, cookie))| *cookie > after.0)
                    .map(|(name, (ino, cookie))| (*cookie, name.clone(), *ino))
                    .collect();
                found.sort();
                let end = found.len() <= *max as usize;
                found.truncate(*max as usize);
                let entries = found
                    .into_iter()
                    .map(|(cookie, name, ino)| {
                        let attr = self.nodes[&ino].attr.clone();
                        DirEntry {
                            name,
                            ino,
                            kind: attr.kind,
                            cookie: DirCookie(cookie),
                            attr: with_attrs.then_some(attr),
                        }
                    })
                    .collect();
                Ok(FsReply::Entries { entries, end })
            }
            FsRequest::GetXattr { ino, name } => {
                Ok(FsReply::Value(self.node(*ino)?.xattrs.get(name).cloned().ok_or(FsError::NoAttribute)?))
            }
            FsRequest::ListXattr { ino } => {
                Ok(FsReply::Names(self.node(*ino)?.xattrs.keys().cloned().collect()))
            }
            FsRequest::ListLocks { ino } => {
                let of_file = self.locks.iter().filter(|(i, _, _)| i == ino);
                let locks = of_file.map(|(_, kind, held)| (*kind, *held)).collect();
                Ok(FsReply::Locks { locks, places: Vec::new() })
            }
            FsRequest::StatFs | FsRequest::Room { .. } => Ok(FsReply::StatFs(StatFs {
                total_bytes: 1 << 40,
                free_bytes: 1 << 39,
                inodes: self.nodes.len() as u64,
            })),
            _ => Err(Status::Malformed),
        }
    }
}

impl FakeNamespace {
    pub fn new(world: Arc<World>) -> Self {
        let mut inner = Inner { next_cookie: 10, ..Inner::default() };
        let root =
            inner.make(Ino::ROOT, FileKind::Directory, &NewInode { mode: 0o755, umask: 0, uid: 0, gid: 0 });
        assert_eq!(root, Ino::ROOT);
        Self {
            world,
            inner: Mutex::new(inner),
            lose_replies: AtomicU64::new(0),
            busy: AtomicU64::new(0),
            cuts_under_way: AtomicU64::new(0),
            reports_under_way: AtomicU64::new(0),
            opens_under_way: AtomicU64::new(0),
            held_cuts: tokio::sync::RwLock::default(),
            deaf: AtomicU64::new(0),
            no_names: AtomicBool::new(false),
            no_steps: AtomicBool::new(false),
            no_ends: AtomicBool::new(false),
            no_sessions: AtomicBool::new(false),
            no_keeping: Mutex::default(),
            last_call: Mutex::default(),
            no_dirs: AtomicBool::new(false),
            refused_ends: AtomicU64::new(0),
            most_bytes: AtomicU64::new(u64::MAX),
            tell_open: AtomicU64::new(0),
            looks_under_way: AtomicU64::new(0),
            held_looks: tokio::sync::RwLock::default(),
            held_lists: tokio::sync::RwLock::default(),
            recalled: Notify::new(),
            log: Mutex::default(),
            told: Mutex::default(),
        }
    }

    /// Forgets every session.
    pub fn expire_sessions(&self) {
        let mut inner = self.inner.lock().unwrap();
        inner.sessions.clear();
        inner.open.clear();
        inner.locks.clear();
        inner.recalls.clear();
        inner
            .nodes
            .values_mut()
            .filter_map(|node| node.content.as_mut())
            .for_each(|(_, taken_by)| *taken_by = None);
    }

    /// Forgets one, which holds nothing but open files.
    pub fn expire_session(&self, session: SessionId) {
        let mut inner = self.inner.lock().unwrap();
        inner.sessions.retain(|other| *other != session);
        let Inner { open, nodes, left_at, .. } = &mut *inner;
        for (_, ino, _) in open.iter().filter(|(by, _, access)| (*by, *access) == (session, Access::Write)) {
            left_at.insert((session, *ino), nodes[ino].attr.size);
        }
        open.retain(|(by, ..)| *by != session);
    }

    /// The next such call is the last of its session, and there is no other one before [`FakeNamespace::between_sessions`] is through.
    pub fn end_session_at(&self, is_call: IsCall, fate: Fate) {
        *self.last_call.lock().unwrap() = Some((is_call, fate));
    }

    /// Does something when that session has ended, and before the next one begins.
    pub async fn between_sessions(&self, meanwhile: impl Future<Output = ()>) {
        until("the session to end", || self.no_sessions.load(Ordering::SeqCst)).await;
        meanwhile.await;
        self.no_sessions.store(false, Ordering::SeqCst);
    }

    /// What a call is answered if its session ends with it.
    fn end_session(&self, call: &MetaCall, request: &FsRequest) -> Option<Status> {
        let (_, fate) = self.last_call.lock().unwrap().take_if(|(is_call, _)| is_call(request))?;
        if fate == Fate::Done {
            self.fs(call, request).unwrap();
        }
        self.no_sessions.store(true, Ordering::SeqCst);
        self.expire_session(call.session.unwrap());
        Some(if fate == Fate::Refused { Status::SessionGone } else { Status::Busy })
    }

    /// How many sessions live.
    pub fn sessions(&self) -> usize {
        self.inner.lock().unwrap().sessions.len()
    }

    /// How many locks are held.
    pub fn locks(&self) -> usize {
        self.inner.lock().unwrap().locks.len()
    }

    /// How many answers to changing calls are kept, since they may be asked for again.
    pub fn answers(&self) -> usize {
        self.inner.lock().unwrap().replies.len()
    }

    /// Loses a file, with whoever has it open.
    pub fn forget(&self, ino: Ino) {
        let mut inner = self.inner.lock().unwrap();
        inner.nodes.remove(&ino);
        inner.open.retain(|(_, open, _)| *open != ino);
    }

    pub fn is_open(&self, ino: Ino, access: Access) -> bool {
        self.inner.lock().unwrap().open.iter().any(|(_, i, a)| *i == ino && *a == access)
    }

    pub fn size_of(&self, ino: Ino) -> u64 {
        self.inner.lock().unwrap().nodes[&ino].attr.size
    }

    /// Content that is kept here.
    pub fn content_of(&self, ino: Ino) -> Option<Vec<u8>> {
        let inner = self.inner.lock().unwrap();
        let node = &inner.nodes[&ino];
        node.content.as_ref().map(|(content, _)| {
            let mut content = content.to_vec();
            content.resize(node.attr.size as usize, 0);
            content
        })
    }

    pub fn attr_of(&self, ino: Ino) -> Attr {
        self.inner.lock().unwrap().nodes[&ino].attr.clone()
    }

    fn fs(&self, call: &MetaCall, request: &FsRequest) -> Answer {
        let mut inner = self.inner.lock().unwrap();
        let session = call.session.filter(|s| inner.sessions.contains(s)).ok_or(Status::SessionGone)?;
        if !request.is_change() {
            return match request {
                FsRequest::Open { .. } | FsRequest::Close { .. } | FsRequest::CloseAll(_) => {
                    inner.change(&self.world, session, request)
                }
                _ => inner.look(session, request),
            };
        }
        assert!(call.seq >= call.answered_below, "a call below what was said to be answered");
        if let Some(known) = inner.replies.get(&(session, call.seq)) {
            return known.clone();
        }
        let writes =
            matches!(request, FsRequest::ReportWrite { .. } | FsRequest::Open { access: Access::Write, .. });
        let answer = match inner.change(&self.world, session, request) {
            Ok(FsReply::Attr(attr)) if writes && attr.size >= self.most_bytes.load(Ordering::SeqCst) => {
                Ok(FsReply::Full(attr))
            }
            answer => answer,
        };
        self.recalled.notify_waiters();
        inner.replies.insert((session, call.seq), answer.clone());
        inner.replies.retain(|(s, seq), _| *s != session || *seq >= call.answered_below);
        self.log.lock().unwrap().push(request.clone());
        answer
    }

    /// The end of a file, once nobody else has it.
    async fn end(&self, call: &MetaCall, ino: Ino, appended_in: Option<SessionId>) -> Answer {
        for _ in 0..100 {
            if let Some(end) = self.inner.lock().unwrap().take_end(call.session, ino, appended_in)? {
                return Ok(end);
            }
            self.recalled.notify_waiters();
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        Err(Status::Busy)
    }

    async fn cluster(&self, call: &MetaCall, request: &ClusterRequest) -> Result<ClusterReply, Status> {
        match request {
            ClusterRequest::OpenSession { .. } if self.no_sessions.load(Ordering::SeqCst) => {
                Err(Status::Busy)
            }
            ClusterRequest::OpenSession { .. } => {
                let mut inner = self.inner.lock().unwrap();
                inner.next_session += 1;
                let session = SessionId(inner.next_session);
                inner.sessions.insert(session);
                let map = self.world.map.borrow().clone();
                // Where a session may be over nothing is done in estates.
                let ttl_ms = if inner.gives_estates { 60_000 } else { 1000 };
                Ok(ClusterReply::Session(SessionGrant { session, ttl_ms, renew_ms: 50, map }))
            }
            ClusterRequest::Renew { .. } if take_one(&self.deaf) => Err(Status::Busy),
            ClusterRequest::Renew { open, .. } => {
                let inner = self.inner.lock().unwrap();
                call.session.filter(|s| inner.sessions.contains(s)).ok_or(Status::SessionGone)?;
                if let Some(open) = open {
                    *self.told.lock().unwrap() = open.clone();
                }
                let map = self.world.map.borrow().epoch;
                Ok(ClusterReply::Renewed { map, tell_open: take_one(&self.tell_open) })
            }
            ClusterRequest::GetMap { after, wait_ms } => {
                let mut changes = self.world.map.subscribe();
                let until = Instant::now() + Duration::from_millis(u64::from(*wait_ms));
                loop {
                    let recalled = self.recalled.notified();
                    let mut ends = Vec::new();
                    self.inner.lock().unwrap().wanted_ends.retain(|(of, ino), turn| {
                        let is_own = Some(*of) == call.session;
                        if is_own {
                            ends.push((*ino, *turn));
                        }
                        !is_own
                    });
                    if !ends.is_empty() {
                        let map = self.world.map.borrow().clone();
                        return Ok(ClusterReply::Wanted { map, ends, estates: Vec::new() });
                    }
                    let recalls: Vec<Recall> = {
                        let inner = self.inner.lock().unwrap();
                        let own = inner.recalls.iter().filter(|(session, _)| call.session == Some(*session));
                        own.map(|(_, recall)| *recall).collect()
                    };
                    if !recalls.is_empty() {
                        return Ok(ClusterReply::Recalls { map: self.world.map.borrow().clone(), recalls });
                    }
                    tokio::select! {
                        _ = timeout_at(until, changes.wait_for(|map| map.epoch > *after)) => break,
                        () = recalled => {}
                    }
                }
                Ok(ClusterReply::Map(self.world.map.borrow().clone()))
            }
            ClusterRequest::CloseSession if take_one(&self.refused_ends) => Err(Status::NotLeader(None)),
            ClusterRequest::CloseSession => {
                let mut inner = self.inner.lock().unwrap();
                if let Some(session) = call.session {
                    inner.sessions.remove(&session);
                    inner.open.retain(|(s, _, _)| *s != session);
                }
                Ok(ClusterReply::Done)
            }
            _ => Err(Status::Malformed),
        }
    }
}

impl TypedHandler<MetaProtocol> for FakeNamespace {
    fn handle(
        self: Arc<Self>,
        _peer: Arc<Peer>,
        call: MetaCall,
        _payload: Bytes,
    ) -> BoxFuture<'static, (Result<MetaReply, Status>, Bytes)> {
        Box::pin(async move {
            let answer = match &call.request {
                MetaRequest::Fs(request) => {
                    let asks_for_name = matches!(request, FsRequest::Lookup { .. });
                    let tells_steps = matches!(request, FsRequest::FollowOnce { .. });
                    let makes_dir = matches!(request, FsRequest::Mkdir { .. });
                    let is_refused = asks_for_name && self.no_names.load(Ordering::SeqCst)
                        || makes_dir && self.no_dirs.load(Ordering::SeqCst)
                        || tells_steps && self.no_steps.load(Ordering::SeqCst);
                    if take_one(&self.busy) || is_refused {
                        return (Err(Status::Busy), Bytes::new());
                    }
                    let keeps = matches!(request, FsRequest::KeepContent { .. });
                    let refusal = self.no_keeping.lock().unwrap().filter(|_| keeps);
                    if let Some(status) = refusal.or_else(|| self.end_session(&call, request)) {
                        return (Err(status), Bytes::new());
                    }
                    if matches!(request, FsRequest::SetAttr { changes, .. } if changes.size.is_some()) {
                        self.cuts_under_way.fetch_add(1, Ordering::SeqCst);
                        drop(self.held_cuts.read().await);
                    }
                    if matches!(request, FsRequest::ReportWrite { .. }) {
                        self.reports_under_way.fetch_add(1, Ordering::SeqCst);
                        drop(self.held_cuts.read().await);
                    }
                    if matches!(request, FsRequest::Open { access: Access::Write, .. }) {
                        self.opens_under_way.fetch_add(1, Ordering::SeqCst);
                        drop(self.held_cuts.read().await);
                    }
                    let answer = match request {
                        FsRequest::TakeEnd { .. } if self.no_ends.load(Ordering::SeqCst) => Err(Status::Busy),
                        FsRequest::TakeEnd { ino, appended_in } => self.end(&call, *ino, *appended_in).await,
                        _ => self.fs(&call, request),
                    };
                    if matches!(request, FsRequest::GetAttr { .. } | FsRequest::Lookup { .. }) {
                        self.looks_under_way.fetch_add(1, Ordering::SeqCst);
                        drop(self.held_looks.read().await);
                        self.looks_under_way.fetch_sub(1, Ordering::SeqCst);
                    }
                    if matches!(request, FsRequest::ReadDir { .. }) {
                        drop(self.held_lists.read().await);
                    }
                    if matches!(request, FsRequest::AwaitLock { .. }) {
                        tokio::time::sleep(Duration::from_millis(5)).await;
                    }
                    if request.is_change() && take_one(&self.lose_replies) {
                        tokio::time::sleep(Duration::from_secs(3600)).await;
                    }
                    answer.map(MetaReply::Fs)
                }
                MetaRequest::Cluster(request) => self.cluster(&call, request).await.map(MetaReply::Cluster),
                MetaRequest::Check(_) | MetaRequest::LookBack(_) | MetaRequest::Peer => {
                    Err(Status::Malformed)
                }
            };
            (answer, Bytes::new())
        })
    }
}
