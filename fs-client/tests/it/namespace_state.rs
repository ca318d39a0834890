//! What the namespace in memory keeps, and what calls do to it: as much POSIX as the client's tests need.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use wire::id::{CallSeq, DataVersion, DirCookie, Ino, LockGeneration, MapEpoch, SessionId};
use wire::job::JobOutcome;
use wire::layer::Layer;
use wire::layout::{FileLayout, TableVersion};
use wire::meta::{
    Access, Attr, AttrChanges, DelegatedDirs, DelegatedOp, DelegatedStep, DirEntry, FileKind, FileLease,
    FsReply, FsRequest, LeasedPage, List, LockHeld, LockKind, LockRecall, LockRequest, Name, NewInode, Page,
    PageStart, RenameMode, ReservedInodes, SetTime, StatFs, Timestamp, XattrMode,
};
use wire::status::{FsError, Status};

use crate::bricks::{CHUNK_BYTES, World};

/// The layout of a new file.
fn layout_of(ino: Ino) -> FileLayout {
    FileLayout { table: TableVersion(0), seed: ino.0 as u32, stripe: 0, chunk_bytes: CHUNK_BYTES }
}

pub struct Node {
    pub attr: Attr,
    parent: Ino,
    entries: BTreeMap<Name, (Ino, u64)>,
    target: Bytes,
    pub xattrs: BTreeMap<Bytes, Bytes>,
    /// The inline data.
    pub content: Option<Bytes>,
    pub lease: FileLease,
    /// A holder's session has ended. The last release trims what lies past the size.
    pub has_dirty_tail: bool,
    pub layers: Vec<Layer>,
    /// Another file shares its first layer.
    pub is_sealed: bool,
    /// The holes of its lowest layer.
    pub holes: wire::layer::Holes,
}

#[derive(Default)]
pub struct Inner {
    pub nodes: HashMap<Ino, Node>,
    next_ino: u64,
    next_cookie: u64,
    clock: Timestamp,
    /// The number of the last request that opened or closed a file, and whether it opened it.
    pub open: BTreeMap<(SessionId, Ino), (CallSeq, bool)>,
    /// Each session has the answers to its changes below this number.
    pub answered_below: HashMap<SessionId, CallSeq>,
    pub replies: HashMap<(SessionId, CallSeq), Result<FsReply, Status>>,
    pub sessions: BTreeSet<SessionId>,
    pub next_session: u64,
    pub locks: Vec<(Ino, LockKind, LockHeld)>,
    next_generation: u64,
    /// Open files that are to give up their locks.
    pub recalls: BTreeSet<(SessionId, LockRecall)>,
    /// A file of this size uses up a quota.
    pub quota_bytes: Option<u64>,
    /// Every flush of inline data is answered with `NotInline`.
    pub declines_inline: bool,
    /// The map that grants of locks name.
    pub lock_map: Option<MapEpoch>,
    /// Files without a name are not freed yet.
    pub keeps_removed: bool,
    /// Directories are given to who asks for them, in sessions that live long without being heard.
    pub gives_estates: bool,
    /// Those that were.
    pub estates: BTreeSet<Ino>,
    /// The jobs that are not cancelled, each with its last report.
    pub jobs: BTreeMap<u64, Option<JobOutcome>>,
}

pub type Answer = Result<FsReply, Status>;

impl Inner {
    pub fn with_root() -> Self {
        let mut inner = Self { next_cookie: 10, ..Self::default() };
        let root =
            inner.make(Ino::ROOT, FileKind::Directory, &NewInode { mode: 0o755, umask: 0, uid: 0, gid: 0 });
        assert_eq!(root, Ino::ROOT);
        inner
    }

    pub fn now(&mut self) -> Timestamp {
        self.clock = self.clock.next().max(Timestamp::now());
        self.clock
    }

    pub fn node(&mut self, ino: Ino) -> Result<&mut Node, Status> {
        self.nodes.get_mut(&ino).ok_or(FsError::Stale.into())
    }

    /// An inode and all inodes below it.
    pub fn tree(&self, top: Ino) -> Vec<Ino> {
        let children = self.nodes.get(&top).into_iter().flat_map(|node| node.entries.values());
        children.flat_map(|(ino, _)| self.tree(*ino)).chain([top]).collect()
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

    pub fn give_numbers(&mut self, count: u32) -> ReservedInodes {
        let first = Ino(self.next_ino + 1);
        self.next_ino += u64::from(count);
        ReservedInodes { first, count }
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
            layered: false.into(),
            is_volume: false.into(),
            data: Default::default(),
            known_holes: Default::default(),
            written: Default::default(),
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
                lease: FileLease::default(),
                layers: Vec::new(),
                is_sealed: false,
                holes: Default::default(),
                has_dirty_tail: false,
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

    /// Applies delegated operations, which create and close files and change their modes.
    fn follow(&mut self, world: &World, session: SessionId, steps: &[DelegatedStep], numbers: u32) -> Answer {
        let (mut layouts, mut failures) = (Vec::new(), Vec::new());
        for (number, step) in (0..).zip(steps) {
            match &step.op {
                DelegatedOp::Create { parent, name, ino, .. }
                    if !self.nodes.contains_key(ino) && self.find(*parent, name).is_ok() =>
                {
                    failures.push((number, FsError::Exists));
                }
                DelegatedOp::Create { parent, name, ino, new, is_open } => {
                    if !self.nodes.contains_key(ino) {
                        self.make_as(*ino, *parent, FileKind::File, new);
                        self.enter(*parent, name, *ino);
                    }
                    if *is_open {
                        self.grant_to_creator(session, *ino)?;
                        layouts.push((*ino, layout_of(*ino)));
                    }
                }
                DelegatedOp::SetAttr { ino, changes } => {
                    self.set(*ino, changes, step.at)?;
                }
                DelegatedOp::Close { ino } => self.release(world, session, *ino),
                DelegatedOp::Write { ino, data: content, mtime, .. } => {
                    let node = self.node(*ino)?;
                    node.content = Some(content.clone());
                    let attr = &mut node.attr;
                    (attr.kept, attr.size, attr.allocated_bytes) = (true, content.len() as u64, 4096);
                    (attr.mtime, attr.ctime) = (*mtime, attr.ctime.next().max(*mtime));
                }
                _ => return Err(Status::Malformed),
            }
        }
        let (at, numbers) = (self.now(), self.give_numbers(numbers));
        Ok(FsReply::Flushed { at, reserved: numbers, layouts, failures, is_near_quota: false })
    }

    fn attr(&mut self, ino: Ino) -> Answer {
        Ok(FsReply::Attr(self.node(ino)?.attr.clone()))
    }

    fn grant_to_creator(&mut self, session: SessionId, ino: Ino) -> Result<(), Status> {
        let lease = &mut self.node(ino)?.lease;
        if lease.versions.data == DataVersion(0) {
            lease.grants.insert(session, DataVersion(0));
        }
        Ok(())
    }

    pub fn is_open(&self, ino: Ino) -> bool {
        self.open.iter().any(|((_, open), (_, is_open))| *open == ino && *is_open)
    }

    pub fn reap(&mut self, world: &World, ino: Ino) {
        let is_removed = self.nodes.get(&ino).is_some_and(|n| n.attr.nlink == 0 && n.lease.grants.is_empty());
        if is_removed && !self.is_open(ino) && !self.keeps_removed {
            let unshared = self.nodes.remove(&ino).filter(|node| !node.is_sealed);
            unshared.into_iter().for_each(|node| world.trim(node.top(), 0));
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

    /// Applies changes other than a new size. The caller has set the ctime.
    pub fn set(&mut self, ino: Ino, changes: &AttrChanges, at: Timestamp) -> Result<(), Status> {
        let attr = &mut self.node(ino)?.attr;
        attr.mode = changes.mode.unwrap_or(attr.mode);
        attr.uid = changes.uid.unwrap_or(attr.uid);
        attr.gid = changes.gid.unwrap_or(attr.gid);
        let set = |time: Option<SetTime>, old| match time {
            None => old,
            Some(SetTime::Now) => at,
            Some(SetTime::To(time)) => time,
        };
        attr.atime = set(changes.atime, attr.atime);
        attr.mtime = set(changes.mtime, attr.mtime);
        Ok(())
    }

    pub fn change(
        &mut self,
        world: &World,
        (session, seq): (SessionId, CallSeq),
        request: &FsRequest,
    ) -> Answer {
        match request {
            FsRequest::Lease(request) => self.lease(world, (session, seq), request),
            FsRequest::SetAttr { ino, changes, .. } if changes.size.is_none() => {
                let now = self.now();
                let attr = &mut self.node(*ino)?.attr;
                attr.ctime = now.max(attr.ctime.next());
                self.set(*ino, changes, now)?;
                self.attr(*ino)
            }
            FsRequest::Create { parent, name, new, exclusive: true, access } => {
                let ino = self.add(*parent, name, FileKind::File, new)?;
                match access {
                    Access::Write => self.grant_to_creator(session, ino)?,
                    _ => self.note_open((session, seq), ino, true),
                }
                Ok(FsReply::Created { attr: self.node(ino)?.attr.clone(), new: true })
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
            FsRequest::Link { ino, parent, name, .. } => {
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
            FsRequest::Unlink { parent, name, .. } => {
                let ino = self.find(*parent, name)?;
                if self.node(ino)?.attr.kind == FileKind::Directory {
                    return Err(FsError::IsDirectory.into());
                }
                self.drop_name(world, *parent, name)?;
                Ok(FsReply::Done)
            }
            FsRequest::Rmdir { parent, name, .. } => {
                let ino = self.find(*parent, name)?;
                if !self.dir(ino)?.entries.is_empty() {
                    return Err(FsError::NotEmpty.into());
                }
                self.drop_name(world, *parent, name)?;
                Ok(FsReply::Done)
            }
            FsRequest::Rename { parent, name, new_parent, new_name, mode, .. } => {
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
            FsRequest::SetXattr { ino, name, value, mode, .. } => {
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
            FsRequest::RemoveXattr { ino, name, .. } => {
                let node = self.node(*ino)?;
                node.xattrs.remove(name).ok_or(FsError::NoAttribute)?;
                node.attr.xattrs = node.xattrs.len() as u32;
                node.attr.ctime = node.attr.ctime.next();
                Ok(FsReply::Done)
            }
            FsRequest::Lock(wish) => {
                let own = |held: &LockHeld| (held.session, held.owner) == (session, wish.owner);
                if let Some(other) = self.in_the_way(session, wish) {
                    return Ok(FsReply::LockedBy(Some(other)));
                }
                self.next_generation += 1;
                let generation = LockGeneration(self.next_generation);
                let &LockRequest { ino, kind, owner, handle, range, mode, pid } = wish;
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
                self.recalls.insert((held.session, LockRecall { ino: *ino, handle: held.handle }));
                Ok(FsReply::Done)
            }
            FsRequest::DropLocks { ino, handle } => {
                self.recalls.remove(&(session, LockRecall { ino: *ino, handle: *handle }));
                self.locks
                    .retain(|(i, _, held)| i != ino || (held.session, held.handle) != (session, *handle));
                Ok(FsReply::Done)
            }
            FsRequest::TakeDelegation { dir, reserve: numbers, .. } if self.gives_estates => {
                let attr = self.node(*dir)?.attr.clone();
                self.estates.insert(*dir);
                let (at, numbers) = (self.now(), self.give_numbers(*numbers));
                Ok(FsReply::Delegation { attr, at, reserved: numbers, only_uid: None })
            }
            FsRequest::TakeDelegations(wanted) => {
                let mut delegated =
                    DelegatedDirs { dirs: Vec::new(), has_user_quotas: false, pages: Vec::new() };
                for &dir in &wanted.0 {
                    let start = PageStart::After(DirCookie(0));
                    let list = FsRequest::List(List { dir, start, max: 2, with_attrs: false });
                    if let (true, Ok(FsReply::Page(page))) = (self.gives_estates, self.look(session, &list)) {
                        self.estates.insert(dir);
                        delegated.dirs.push(dir);
                        delegated.pages.push(LeasedPage { page: *page, grant: None });
                    }
                }
                Ok(FsReply::Delegations(wire::version::Added(Box::new(delegated))))
            }
            // Every directory is everybody's.
            FsRequest::TakeDelegation { dir, .. } => self.attr(*dir),
            FsRequest::ReleaseDelegation { dir } => {
                self.estates.remove(dir);
                Ok(FsReply::Done)
            }
            FsRequest::FlushDelegated { steps, reserve: numbers, .. } => {
                self.follow(world, session, steps, *numbers)
            }
            _ => Err(Status::Malformed),
        }
    }

    /// Locks here are whole: giving up a part gives up all of it.
    fn in_the_way(&self, session: SessionId, wish: &LockRequest) -> Option<LockHeld> {
        let alike = self.locks.iter().filter(|(ino, kind, _)| (*ino, *kind) == (wish.ino, wish.kind));
        let mut others =
            alike.map(|(_, _, held)| held).filter(|h| (h.session, h.owner) != (session, wish.owner));
        others.find(|held| held.range.overlaps(wish.range) && held.mode.excludes(wish.mode)).copied()
    }

    pub fn look(&mut self, session: SessionId, request: &FsRequest) -> Answer {
        match request {
            FsRequest::TestLock(wish) | FsRequest::AwaitLock { lock: wish, .. } => {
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
            FsRequest::List(list) => {
                let after = if let PageStart::After(cookie) = list.start { cookie } else { DirCookie(0) };
                let request = FsRequest::ReadDir { ino: list.dir, after, max: list.max, with_attrs: false };
                let FsReply::Entries { entries, end } = self.look(session, &request)? else { unreachable!() };
                let dir = self.dir(list.dir)?;
                Ok(FsReply::Page(Box::new(Page {
                    dir: dir.attr.clone(),
                    parent: dir.parent,
                    after,
                    entries,
                    end,
                })))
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
            FsRequest::StatFs | FsRequest::StatFsAt { .. } | FsRequest::PoolSpace(_) => {
                Ok(FsReply::StatFs(StatFs {
                    total_bytes: 1 << 40,
                    free_bytes: 1 << 39,
                    inodes: self.nodes.len() as u64,
                }))
            }
            _ => Err(Status::Malformed),
        }
    }
}
