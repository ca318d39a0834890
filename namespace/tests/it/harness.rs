//! A state machine with a simulated clock, and helpers that make each request one line.

use std::sync::Arc;

use bytes::Bytes;
use namespace::coherence::replicated::queries::query;
use namespace::coherence::replicated::write_leases;
use namespace::command::{Answer, Applied, Caller, Command, LogIndex, Op, Outcome};
use namespace::fsck::scan::verify;
use namespace::machine::Machine;
use namespace::store::Write;
use namespace::tree::replicated::queries::path;
use namespace::txn::TxnError;
use wire::id::{BootId, BrickId, CallSeq, ClusterId, DataVersion, Ino, NodeId, SessionId, StoreId};
use wire::meta::*;
use wire::net::Endpoint;
use wire::status::{FsError, Status};
use wire::version::{Added, PROTOCOL_VERSION};

use crate::store::MemStore;

pub const CLUSTER: ClusterId = ClusterId([9; 16]);
pub const ROOT: Ino = Ino::ROOT;

pub fn name(text: &str) -> Name {
    Name::new(text.as_bytes().to_vec()).unwrap()
}

pub fn new(mode: u16) -> NewInode {
    NewInode { mode, umask: 0, uid: 10, gid: 20, creator: None.into() }
}

pub fn registration(id: u32, boot: u64, endpoint: Endpoint) -> BrickRegistration {
    BrickRegistration {
        brick: BrickId(id),
        store: StoreId([id as u8 + 1; 16]),
        boot: BootId(boot),
        node: NodeId([id as u8; 16]),
        host: "host".into(),
        endpoint,
    }
}

pub fn acquire(ino: Ino, mode: WriteMode, resume: Option<DataVersion>) -> FsRequest {
    FsRequest::Lease(LeaseRequest::Acquire { ino, mode, resume })
}

pub fn release(ino: Ino, grant: DataVersion) -> FsRequest {
    FsRequest::Lease(LeaseRequest::Release(vec![(ino, grant)]))
}

pub fn flush(flush: Flush) -> FsRequest {
    FsRequest::Lease(LeaseRequest::Flush(Box::new(flush)))
}

pub fn empty_flush(ino: Ino, grant: DataVersion) -> Flush {
    Flush {
        ino,
        grant,
        storage: None,
        written: None,
        data: Default::default(),
        holes: Default::default(),
        then: None,
        release: false,
    }
}

/// Writes that allocate every byte up to `end`.
pub fn written(end: u64, mtime: Timestamp) -> Option<Written> {
    Some(Written { end, mtime, allocated_delta_bytes: end as i64 })
}

pub fn truncation(size: u64, at: Timestamp) -> Option<DeferredSetAttr> {
    Some(DeferredSetAttr { changes: AttrChanges { size: Some(size), ..AttrChanges::default() }, at })
}

pub fn set_flags(ino: Ino, flags: FileFlags) -> FsRequest {
    let value = Bytes::copy_from_slice(&flags.encode());
    FsRequest::SetXattr { ino, name: FLAGS_XATTR.into(), value, mode: XattrMode::Any, checked: None.into() }
}

pub const IMMUTABLE: FileFlags = FileFlags { immutable: true, append_only: false };
pub const APPEND_ONLY: FileFlags = FileFlags { immutable: false, append_only: true };

#[track_caller]
pub fn file_state(reply: Result<FsReply, Status>) -> FileState {
    match reply {
        Ok(FsReply::File(file)) => *file,
        other => panic!("{other:?}"),
    }
}

pub struct World<S: Write = MemStore> {
    pub machine: Machine<S>,
    pub now: i64,
    pub seq: u64,
    pub session: SessionId,
}

impl World {
    pub fn new() -> Self {
        World::over(Arc::new(MemStore::default()))
    }

    /// See [`World::over_at`].
    pub fn at_version(version: u16) -> Self {
        World::over_at(Arc::new(MemStore::default()), version)
    }
}

impl<S: Write> World<S> {
    pub fn over(store: Arc<S>) -> Self {
        Self::over_at(store, PROTOCOL_VERSION)
    }

    /// Only tests of the replay of old logs ask for another version than the newest.
    pub fn over_at(store: Arc<S>, version: u16) -> Self {
        let at = Timestamp { secs: 1000, nanos: 0 };
        let machine = Machine::open(store, CLUSTER, 2, at).unwrap();
        let mut world = Self { machine, now: 1000, seq: 1, session: SessionId(0) };
        world.op(Op::RaiseVersion(Added(version))).unwrap();
        world.session = world.open_session(1);
        world
    }

    pub fn reopen(&mut self) {
        let at = Timestamp { secs: self.now, nanos: 0 };
        self.machine = Machine::open(self.machine.store().clone(), CLUSTER, 2, at).unwrap();
    }

    pub fn at(&mut self) -> Timestamp {
        self.now += 1;
        Timestamp { secs: self.now, nanos: 0 }
    }

    pub fn batch(&mut self, commands: Vec<Command>) -> Applied {
        let first = self.machine.applied().0 + 1;
        let entries: Vec<_> = (first..).map(LogIndex).zip(commands).collect();
        self.machine.apply(&entries).unwrap()
    }

    pub fn op(&mut self, op: Op) -> Answer {
        let at = self.at();
        self.batch(vec![Command { at, caller: None, op }]).answers.remove(0)
    }

    pub fn open_session(&mut self, client: u8) -> SessionId {
        self.try_session(client, Sharing::Shared).unwrap()
    }

    pub fn try_session(&mut self, client: u8, sharing: Sharing) -> Result<SessionId, Status> {
        let client = NodeId([client; 16]);
        match self.op(Op::OpenSession { client, host: "h".into(), mount: "/m".into(), sharing })? {
            Outcome::Session(session) => Ok(session),
            other => panic!("{other:?}"),
        }
    }

    pub fn as_session<T>(&mut self, session: SessionId, work: impl FnOnce(&mut Self) -> T) -> T {
        let previous = std::mem::replace(&mut self.session, session);
        let result = work(self);
        self.session = previous;
        result
    }

    pub fn evict(&mut self, session: SessionId) {
        self.op(Op::EndSession { session, clean: false }).unwrap();
    }

    pub fn command(&mut self, request: FsRequest) -> Command {
        self.seq += 1;
        let who = Caller { session: self.session, seq: CallSeq(self.seq), answered_below: CallSeq(0) };
        Command { at: self.at(), caller: Some(who), op: Op::Fs(request) }
    }

    /// Applies a mutation, or answers a query from the store.
    pub fn fs(&mut self, request: FsRequest) -> Result<FsReply, Status> {
        if !request.is_mutation() {
            return query(&**self.machine.store(), &request).map_err(|fail| match fail {
                TxnError::Status(status) => status,
                TxnError::Store(error) => panic!("{error}"),
            });
        }
        let command = self.command(request);
        match self.batch(vec![command]).answers.remove(0)? {
            Outcome::Fs(reply) => Ok(reply),
            other => panic!("{other:?}"),
        }
    }

    /// Sends a request that must fail with a filesystem error, and returns the error.
    pub fn err(&mut self, request: FsRequest) -> FsError {
        match self.fs(request) {
            Err(Status::Fs(error)) => error,
            other => panic!("{other:?}"),
        }
    }

    pub fn attr_of(&mut self, request: FsRequest) -> Attr {
        match self.fs(request) {
            Ok(FsReply::Attr(attr) | FsReply::Created { attr, .. }) => attr,
            other => panic!("{other:?}"),
        }
    }

    pub fn attr(&mut self, ino: Ino) -> Attr {
        self.attr_of(FsRequest::GetAttr { ino })
    }

    pub fn lookup(&mut self, parent: Ino, text: &str) -> Result<Attr, Status> {
        match self.fs(FsRequest::Lookup { parent, name: name(text) })? {
            FsReply::Attr(attr) => Ok(attr),
            other => panic!("{other:?}"),
        }
    }

    pub fn mkdir(&mut self, parent: Ino, text: &str) -> Ino {
        self.attr_of(FsRequest::Mkdir { parent, name: name(text), new: new(0o755) }).ino
    }

    pub fn file(&mut self, parent: Ino, text: &str) -> Ino {
        let (kind, rdev) = (FileKind::File, 0);
        self.attr_of(FsRequest::Mknod { parent, name: name(text), new: new(0o644), kind, rdev }).ino
    }

    pub fn written_file(&mut self, parent: Ino, text: &str, end: u64) -> Ino {
        let ino = self.file(parent, text);
        self.acquire(ino);
        let written = written(end, Timestamp { secs: self.now, nanos: 5 });
        self.flush(ino, |empty| Flush { written, release: true, ..empty });
        ino
    }

    pub fn lease(&self, ino: Ino) -> FileLease {
        write_leases::get(&**self.machine.store(), ino).unwrap()
    }

    /// The grant under which the current session holds the write lease.
    pub fn grant(&self, ino: Ino) -> Option<DataVersion> {
        self.lease(ino).grants.get(&self.session).copied()
    }

    pub fn acquire(&mut self, ino: Ino) -> FileState {
        file_state(self.fs(acquire(ino, WriteMode::Exclusive, None)))
    }

    pub fn acquire_shared(&mut self, ino: Ino) -> FileState {
        file_state(self.fs(acquire(ino, WriteMode::Shared, None)))
    }

    /// Flushes under the session's grant. `fill` gets an empty flush.
    pub fn try_flush(&mut self, ino: Ino, fill: impl FnOnce(Flush) -> Flush) -> Result<FsReply, Status> {
        self.fs(flush(fill(empty_flush(ino, self.grant(ino).unwrap()))))
    }

    pub fn flush(&mut self, ino: Ino, fill: impl FnOnce(Flush) -> Flush) -> FileState {
        file_state(self.try_flush(ino, fill))
    }

    pub fn release(&mut self, ino: Ino) {
        assert_eq!(self.fs(release(ino, self.grant(ino).unwrap())), Ok(FsReply::Done));
    }

    pub fn rename(&mut self, from: (Ino, &str), to: (Ino, &str), mode: RenameMode) -> Result<(), Status> {
        let request = FsRequest::Rename {
            parent: from.0,
            name: name(from.1),
            new_parent: to.0,
            new_name: name(to.1),
            mode,
            checked: Default::default(),
        };
        self.fs(request).map(|_| ())
    }

    pub fn unlink(&mut self, parent: Ino, text: &str) -> Result<(), Status> {
        self.fs(FsRequest::Unlink { parent, name: name(text), checked: Default::default() }).map(|_| ())
    }

    /// Keeps removed files below `ino` in the trash for a day, whatever their age.
    pub fn enable_trash(&mut self, ino: Ino) {
        self.set_trash(ino, TrashRule::Keep { for_s: 86_400, min_age_s: 0, frees_early: false.into() })
            .unwrap();
    }

    pub fn set_trash(&mut self, ino: Ino, rule: TrashRule) -> Result<(), Status> {
        self.fs(FsRequest::SetTrash { ino, rule }).map(|_| ())
    }

    /// Truncates a file. A session that does not hold the write lease takes it for that time.
    pub fn set_size(&mut self, ino: Ino, size: u64) -> Attr {
        let release = self.grant(ino).is_none();
        if release {
            self.acquire(ino);
        }
        let then = truncation(size, self.at());
        self.flush(ino, |empty| Flush { then, release, ..empty }).attr
    }

    pub fn set_xattr(&mut self, ino: Ino, text: &str, value: &[u8]) -> Result<(), Status> {
        let request = FsRequest::SetXattr {
            ino,
            name: Bytes::copy_from_slice(text.as_bytes()),
            value: Bytes::copy_from_slice(value),
            mode: XattrMode::Any,
            checked: None.into(),
        };
        self.fs(request).map(|_| ())
    }

    pub fn page(&mut self, ino: Ino, after: wire::id::DirCookie, max: u32) -> (Vec<DirEntry>, bool) {
        match self.fs(FsRequest::ReadDir { ino, after, max, with_attrs: true }) {
            Ok(FsReply::Entries { entries, end }) => (entries, end),
            other => panic!("{other:?}"),
        }
    }

    /// The paths of inodes, with `?` for an inode that has no known path.
    pub fn paths(&self, inodes: &[Ino]) -> Vec<String> {
        let mut dirs = Default::default();
        let mut of = |ino: &Ino| path(&**self.machine.store(), *ino, &mut dirs).unwrap();
        inodes.iter().map(|ino| of(ino).map_or("?".into(), |path| String::from_utf8(path).unwrap())).collect()
    }

    pub fn assert_consistent(&self) {
        let report = verify(&**self.machine.store()).unwrap();
        assert_eq!(report.problems, Vec::<String>::new());
    }
}
