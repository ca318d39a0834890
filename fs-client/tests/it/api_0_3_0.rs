//! A program that uses all of the public API of release 0.3.0. It only has to compile, and nothing calls it.
//!
//! **Never edit this file to follow the API.** A change that breaks it also breaks programs that were written for 0.3.0.
//!
//! It builds each struct with all its fields, and matches each enum without a wildcard, unless the type was
//! `#[non_exhaustive]`. It states the type of each argument, field and result. Of the types of `wire`, it builds those that
//! a caller has to pass, and only names the others.

#![allow(dead_code, deprecated)]

use std::collections::BTreeMap;
use std::fmt::{Debug, Display};
use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use brickyard_fs_client::handover::{self, HandoverError, Origin, Predecessor, Report, Successor};
use brickyard_fs_client::volume::{Allowed, Volume, VolumeError};
use brickyard_fs_client::{
    Client, ClientConfig, Created, DirPage, Error, FallocateMode, File, LayerReader, Lock, LockList, Metrics,
    Mount, MountConfig, MountProblem, OpenOptions, SYNC_XATTR, SessionClass, Sharing, Snapshot, Stuck,
    SyncMode, Worker, mount_that_has, watch_from, watch_position,
};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use rustix::io::Errno;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use wire::brick::RemoteReader;
use wire::chunk::ChunkKey;
use wire::id::{DirCookie, Ino, JournalIndex, LockGeneration, LockOwner, NodeId, SnapshotId};
use wire::map::ClusterMap;
use wire::meta::volume::{
    Difference, Period, Schedule, SnapshotInfo, VolumeInfo, VolumeRejection, VolumeReply, VolumeRequest,
};
use wire::meta::{
    Attr, AttrChanges, Changes, DirEntry, FileFlags, FileKind, Limits, LockHeld, LockKind, LockMode,
    LockPlace, LockRange, Name, NameError, NewInode, Quota, QuotaOf, RenameMode, SetTime, StatFs, TrashRule,
    TrashSetting, XattrMode,
};
use wire::net::typed::CallError;
use wire::net::{Endpoint, Net};
use wire::status::{FsError, Status};

/// Stands for a value of a type.
fn any<T>() -> T {
    unreachable!("this program does not run")
}

/// States the type of a value.
fn is<T>(_: T) {}

/// States the output of a future, and that a program can spawn it.
fn gives<T>(_: impl Future<Output = T> + Send) {}

/// The same for a future that can fail.
fn tries<T>(_: impl Future<Output = Result<T, Error>> + Send) {}

fn traits() {
    fn shared<T: Debug + Send + Sync + Unpin + 'static>() {}
    fn cloned<T: Debug + Send + Sync + Clone>() {}
    fn copied<T: Debug + Send + Sync + Copy + Eq>() {}
    fn compared<T: Eq>() {}
    fn defaulted<T: Default>() {}
    fn displayed<T: Display>() {}
    fn error<T: std::error::Error + Send + Sync + 'static>() {}
    fn serialized<T: Serialize + DeserializeOwned>() {}
    fn remote_reader<T: RemoteReader>() {}

    shared::<Client>();
    shared::<Created>();
    shared::<File>();
    shared::<LayerReader>();
    shared::<Metrics>();
    shared::<Mount>();
    shared::<Predecessor>();
    shared::<Successor>();
    shared::<Volume>();
    shared::<Worker>();
    cloned::<Client>();
    cloned::<ClientConfig>();
    cloned::<DirPage>();
    cloned::<Error>();
    cloned::<LockList>();
    cloned::<MountConfig>();
    cloned::<MountProblem>();
    cloned::<Origin>();
    cloned::<Report>();
    cloned::<Stuck>();
    copied::<Allowed>();
    copied::<FallocateMode>();
    copied::<Lock>();
    copied::<OpenOptions>();
    copied::<SessionClass>();
    copied::<Sharing>();
    copied::<Snapshot>();
    copied::<SyncMode>();
    compared::<MountProblem>();
    defaulted::<DirPage>();
    defaulted::<Metrics>();
    defaulted::<MountConfig>();
    defaulted::<OpenOptions>();
    defaulted::<SessionClass>();
    defaulted::<Snapshot>();
    defaulted::<SyncMode>();
    displayed::<Allowed>();
    error::<Error>();
    error::<HandoverError>();
    error::<MountProblem>();
    error::<VolumeError>();
    serialized::<Allowed>();
    serialized::<Origin>();
    serialized::<Report>();
    serialized::<SessionClass>();
    serialized::<Sharing>();
    serialized::<VolumeError>();
    remote_reader::<LayerReader>();
}

fn client_config() {
    is::<ClientConfig>(ClientConfig {
        client: any::<NodeId>(),
        host: any::<String>(),
        mount: any::<String>(),
        namespaces: any::<Vec<Endpoint>>(),
        sharing: any::<Sharing>(),
        class: any::<SessionClass>(),
        deadline: any::<Duration>(),
        attempt_timeout: any::<Duration>(),
        window_bytes: any::<usize>(),
        file_window_bytes: any::<usize>(),
        uncommitted_bytes: any::<usize>(),
        flights: any::<usize>(),
        max_growth: any::<u16>(),
        buffers_direct_writes: any::<bool>(),
        flush_age: any::<Duration>(),
        commit_age: any::<Duration>(),
        closes_every: any::<Duration>(),
        kept_bytes: any::<usize>(),
        readahead_handle_bytes: any::<u64>(),
        readahead_bytes: any::<usize>(),
        streams: any::<u16>(),
    });
    is::<ClientConfig>(ClientConfig {
        streams: 1,
        ..ClientConfig::new(any::<NodeId>(), any::<Vec<Endpoint>>())
    });
    is::<ClientConfig>(ClientConfig::for_mount(any::<NodeId>(), any::<Vec<Endpoint>>()));
    match any::<Sharing>() {
        Sharing::Sole | Sharing::Shared => {}
    }
    match any::<SessionClass>() {
        SessionClass::Standard | SessionClass::Ha => {}
    }
}

fn mount_config() {
    is::<MountConfig>(MountConfig {
        source: any::<String>(),
        root: any::<PathBuf>(),
        binds_root: any::<bool>(),
        allow_other: any::<bool>(),
        read_only: any::<bool>(),
        no_atime: any::<bool>(),
        no_dir_atime: any::<bool>(),
        no_suid: any::<bool>(),
        no_dev: any::<bool>(),
        no_exec: any::<bool>(),
        sync: any::<bool>(),
        dir_sync: any::<bool>(),
        delegates_when_sole: any::<bool>(),
        no_symlink_follow: any::<bool>(),
        allow_non_empty: any::<bool>(),
        threads: any::<usize>(),
        max_background: any::<u16>(),
        kernel_readahead_kib: any::<u32>(),
        stop_timeout: any::<Duration>(),
    });
    is::<MountConfig>(MountConfig { read_only: true, ..MountConfig::default() });
}

fn counters() {
    is::<Snapshot>(Snapshot {
        meta_calls: any::<u64>(),
        brick_calls: any::<u64>(),
        delegated_operations: any::<u64>(),
        retries: any::<u64>(),
        deadlines: any::<u64>(),
        reads: any::<u64>(),
        read_bytes: any::<u64>(),
        read_memory_bytes: any::<u64>(),
        writes: any::<u64>(),
        write_bytes: any::<u64>(),
        flights: any::<u64>(),
        flight_bytes: any::<u64>(),
        flights_now: any::<u64>(),
        resends: any::<u64>(),
        lost_pieces: any::<u64>(),
        lost_bytes: any::<u64>(),
        fsyncs: any::<u64>(),
        uncommitted_bytes_now: any::<u64>(),
        readahead_pieces: any::<u64>(),
        readahead_files: any::<u64>(),
        streams: any::<u64>(),
        attributes_lent: any::<u64>(),
        names_lent: any::<u64>(),
        fuse_requests: any::<u64>(),
        sessions: any::<u64>(),
        bad_copies: any::<u64>(),
        degraded_reads: any::<u64>(),
    });
    is::<Metrics>(Metrics {
        meta_calls: any::<AtomicU64>(),
        brick_calls: any::<AtomicU64>(),
        delegated_operations: any::<AtomicU64>(),
        retries: any::<AtomicU64>(),
        deadlines: any::<AtomicU64>(),
        reads: any::<AtomicU64>(),
        read_bytes: any::<AtomicU64>(),
        read_memory_bytes: any::<AtomicU64>(),
        writes: any::<AtomicU64>(),
        write_bytes: any::<AtomicU64>(),
        flights: any::<AtomicU64>(),
        flight_bytes: any::<AtomicU64>(),
        flights_now: any::<AtomicU64>(),
        resends: any::<AtomicU64>(),
        lost_pieces: any::<AtomicU64>(),
        lost_bytes: any::<AtomicU64>(),
        fsyncs: any::<AtomicU64>(),
        uncommitted_bytes_now: any::<AtomicU64>(),
        readahead_pieces: any::<AtomicU64>(),
        readahead_files: any::<AtomicU64>(),
        streams: any::<AtomicU64>(),
        attributes_lent: any::<AtomicU64>(),
        names_lent: any::<AtomicU64>(),
        fuse_requests: any::<AtomicU64>(),
        sessions: any::<AtomicU64>(),
        bad_copies: any::<AtomicU64>(),
        degraded_reads: any::<AtomicU64>(),
    });
    is::<Snapshot>(Snapshot { reads: 1, ..Snapshot::default() });
    is::<Metrics>(Metrics { reads: AtomicU64::new(1), ..Metrics::default() });
    is::<Snapshot>(any::<&Metrics>().snapshot());
    is::<Vec<(&'static str, u64)>>(any::<&Snapshot>().each());
    is::<&'static [&'static str]>(Snapshot::HELP);
}

fn arguments() {
    is::<OpenOptions>(OpenOptions {
        read: true,
        write: true,
        append: true,
        truncate: true,
        direct: true,
        sync: any::<SyncMode>(),
    });
    is::<OpenOptions>(OpenOptions { direct: true, ..OpenOptions::read_only() });
    is::<OpenOptions>(OpenOptions::read_write());
    match any::<SyncMode>() {
        SyncMode::None | SyncMode::Each => {}
    }
    is::<Lock>(Lock {
        kind: any::<LockKind>(),
        owner: any::<LockOwner>(),
        range: any::<LockRange>(),
        mode: any::<LockMode>(),
        pid: any::<u32>(),
    });
    is::<Lock>(Lock { pid: 1, ..any::<Lock>() });
    match any::<FallocateMode>() {
        FallocateMode::Allocate { keep_size } | FallocateMode::ZeroRange { keep_size } => {
            is::<bool>(keep_size)
        }
        FallocateMode::PunchHole => {}
    }
}

fn arguments_from_wire() {
    is::<NewInode>(NewInode {
        mode: any::<u16>(),
        umask: any::<u16>(),
        uid: any::<u32>(),
        gid: any::<u32>(),
    });
    is::<AttrChanges>(AttrChanges {
        mode: any::<Option<u16>>(),
        uid: any::<Option<u32>>(),
        gid: any::<Option<u32>>(),
        size: any::<Option<u64>>(),
        atime: any::<Option<SetTime>>(),
        mtime: any::<Option<SetTime>>(),
    });
    is::<AttrChanges>(AttrChanges { size: Some(0), ..AttrChanges::default() });
    is::<Limits>(Limits { bytes: any::<Option<u64>>(), files: any::<Option<u64>>() });
    is::<LockRange>(LockRange { start: any::<u64>(), end: any::<u64>() });
    is::<FileFlags>(FileFlags { immutable: true, append_only: true });
    is::<TrashRule>(TrashRule::Keep { for_s: any::<u32>(), min_age_s: any::<u32>() });
    is::<Schedule>(Schedule(any::<BTreeMap<Period, u16>>()));
}

fn results() {
    is::<Created>(Created { file: any::<Arc<File>>(), attr: any::<Attr>(), new: true });
    is::<Created>(Created { new: true, ..any::<Created>() });
    is::<DirPage>(DirPage { entries: any::<Vec<DirEntry>>(), end: true });
    is::<DirPage>(DirPage { end: true, ..DirPage::default() });
    is::<LockList>(LockList { locks: any::<Vec<(LockKind, LockHeld)>>(), places: any::<Vec<LockPlace>>() });
    is::<LockList>(LockList { locks: Vec::new(), ..any::<LockList>() });
    is::<Stuck>(Stuck {
        what: any::<&'static str>(),
        ino: any::<Ino>(),
        since_ms: any::<u64>(),
        waiting_for: any::<String>(),
    });
    is::<Stuck>(Stuck { since_ms: 0, ..any::<Stuck>() });
}

fn errors(error: Error) {
    is::<Errno>(error.errno());
    is::<bool>(error.is_gone());
    is::<Error>(Error::from(any::<FsError>()));
    is::<Error>(Error::from(any::<NameError>()));
    match error {
        Error::Fs(rule) => is::<FsError>(rule),
        Error::Refused { who, status } => is::<(String, Status)>((who, status)),
        Error::Net(error) => is::<CallError>(error),
        Error::Deadline { what, waited_ms, last } => is::<(String, u64, String)>((what, waited_ms, last)),
        Error::Unwritten { bytes, files, changes, why } => {
            is::<(u64, usize, usize, String)>((bytes, files, changes, why))
        }
        Error::Corrupt { key } | Error::Lost { key } => is::<ChunkKey>(key),
        Error::Protocol { who, detail } => is::<(String, String)>((who, detail)),
        Error::BadHandle(access) => is::<&'static str>(access),
        Error::MountPoint { path, problem } => is::<(PathBuf, MountProblem)>((path, problem)),
        Error::NoData
        | Error::Locked
        | Error::LockLost
        | Error::SessionOver
        | Error::ChainChanged
        | Error::LayersChanged
        | Error::Overtaken
        | Error::InDoubt
        | Error::Loop
        | Error::Stopping => {}
    }
    match any::<MountProblem>() {
        MountProblem::DeadForeign(text) | MountProblem::System(text) => is::<String>(text),
        MountProblem::Missing
        | MountProblem::NotDirectory
        | MountProblem::NotEmpty
        | MountProblem::AlreadyMounted
        | MountProblem::NotMounted
        | MountProblem::Busy
        | MountProblem::RootMissing
        | MountProblem::RootNotDirectory
        | MountProblem::NoFuse
        | MountProblem::NotRoot => {}
    }
}

fn session(client: &Client) {
    tries::<Client>(Client::connect(any::<ClientConfig>(), any::<Net>()));
    // This fails if a parameter becomes generic.
    tries::<Client>(Client::connect(any(), any()));
    is::<Sharing>(client.sharing());
    is::<Snapshot>(client.metrics());
    is::<Vec<Stuck>>(client.stuck());
    is::<Arc<ClusterMap>>(client.map());
    is::<&Handle>(client.runtime());
    client.resolve_servers_with(Vec::<Endpoint>::new);
    tries::<()>(client.sync_all());
    tries::<()>(client.shutdown());
    tries::<()>(client.shutdown_within(any::<Duration>()));
}

fn directories(client: &Client, ino: Ino, path: &[u8]) {
    let name = any::<Name>;
    let new = any::<NewInode>;
    tries::<Attr>(client.lookup(ino, name()));
    tries::<Attr>(client.lookup_parent(ino));
    tries::<Attr>(client.mkdir(ino, name(), new()));
    tries::<Attr>(client.mknod(ino, name(), new(), any::<FileKind>(), any::<u32>()));
    tries::<Attr>(client.symlink(ino, name(), any::<Bytes>(), new()));
    tries::<Bytes>(client.readlink(ino));
    tries::<Attr>(client.link(ino, ino, name()));
    tries::<()>(client.unlink(ino, name()));
    tries::<()>(client.rmdir(ino, name()));
    tries::<()>(client.rename(ino, name(), ino, name(), any::<RenameMode>()));
    tries::<DirPage>(client.readdir(ino, any::<DirCookie>(), any::<u32>(), true));
    tries::<Attr>(client.resolve(path, true));
    tries::<(Ino, Name)>(client.resolve_parent(path));
    tries::<Changes>(client.watch(ino, any::<Option<JournalIndex>>(), any::<Duration>()));
    tries::<VolumeReply>(client.volume_request(any::<VolumeRequest>()));
}

fn attributes(client: &Client, ino: Ino, changes: AttrChanges) {
    tries::<Attr>(client.getattr(ino));
    tries::<Attr>(client.setattr(ino, changes));
    tries::<Attr>(client.setattr_through(any::<&Arc<File>>(), changes));
    tries::<Attr>(client.setattr_behind(ino, changes));
    tries::<StatFs>(client.statfs(ino));
    tries::<Bytes>(client.getxattr(ino, any::<Bytes>()));
    tries::<Vec<Bytes>>(client.listxattr(ino));
    tries::<()>(client.setxattr(ino, any::<Bytes>(), any::<Bytes>(), any::<XattrMode>()));
    tries::<()>(client.removexattr(ino, any::<Bytes>()));
    tries::<FileFlags>(client.flags(ino));
    tries::<()>(client.set_flags(ino, any::<FileFlags>()));
    is::<bool>(client.is_privileged(any::<&File>()));
    tries::<()>(client.drop_privileges(any::<&Arc<File>>()));
    is::<bool>(client.may_have_capabilities(any::<&File>()));
    tries::<()>(client.drop_capabilities(any::<&File>()));
    tries::<()>(client.drop_group_id(ino));
    tries::<Quota>(client.quota(any::<QuotaOf>()));
    tries::<()>(client.set_quota(any::<QuotaOf>(), any::<Limits>()));
    tries::<Vec<Quota>>(client.quotas());
    tries::<()>(client.set_trash(ino, any::<TrashRule>()));
    tries::<Vec<TrashSetting>>(client.trashes(any::<Option<Ino>>()));
}

fn opening(client: &Client, ino: Ino, file: &File, options: OpenOptions) {
    tries::<Arc<File>>(client.open(ino, options));
    tries::<Created>(client.create(ino, any::<Name>(), any::<NewInode>(), true, options));
    tries::<Created>(client.create_unnamed(ino, any::<NewInode>(), options));
    tries::<Arc<File>>(client.open_path(any::<&[u8]>(), options));
    tries::<Arc<File>>(client.create_path(any::<&[u8]>(), any::<u16>(), options));
    is::<Ino>(file.ino());
    is::<OpenOptions>(file.options());
    is::<bool>(file.is_lost());
    tries::<()>(client.flush(file));
    is::<bool>(client.is_flushed(file));
    client.note_close(file);
    tries::<()>(client.release(any::<Arc<File>>()));
    tries::<()>(client.release_unheard(any::<Arc<File>>()));
}

fn data(client: &Client, file: &Arc<File>, offset: u64, len: u64) {
    tries::<Bytes>(client.read_at(file, offset, any::<usize>()));
    tries::<()>(client.write_at(any::<&File>(), offset, any::<&[u8]>()));
    is::<Option<Result<(), Error>>>(client.try_write_at(any::<&File>(), offset, any::<&[u8]>()));
    tries::<()>(client.fsync(any::<&File>()));
    tries::<u64>(client.seek_data(file, offset));
    tries::<u64>(client.seek_hole(file, offset));
    tries::<()>(client.fallocate(file, any::<FallocateMode>(), offset, len));
    tries::<u64>(client.copy_range(file, offset, file, offset, len));
    tries::<Vec<Range<u64>>>(client.changed_ranges(file, file, any::<Range<u64>>()));
}

fn locks(client: &Client, ino: Ino, file: &Arc<File>, lock: Lock) {
    tries::<LockGeneration>(client.lock(file, lock, any::<Option<&Notify>>()));
    tries::<()>(client.unlock(file, lock.kind, lock.owner, lock.range));
    tries::<Option<(LockHeld, bool)>>(client.test_lock(file, lock));
    is::<bool>(client.may_hold(ino, lock.kind, lock.owner));
    tries::<LockList>(client.locks_on(ino));
    tries::<LockGeneration>(client.lock_token(ino, any::<u32>()));
    tries::<()>(client.break_lock(ino, any::<LockGeneration>()));
}

fn services_of_bricks(worker: Worker) {
    is::<BoxFuture<'static, Result<Worker, Error>>>(Worker::connect(
        any::<ClientConfig>(),
        any::<Net>(),
        any::<u64>(),
    ));
    gives::<()>(worker.until_idle(any::<Duration>()));
    is::<BoxFuture<'static, Result<(), Error>>>(worker.stop());
    is::<Arc<dyn RemoteReader>>(LayerReader::shared(any::<Net>(), any::<Vec<Endpoint>>()));
}

fn mounts(mount: &Mount, path: &Path) {
    tries::<Mount>(Mount::start(any::<Client>(), path, any::<MountConfig>()));
    // This fails if a parameter becomes generic.
    tries::<Mount>(Mount::start(any(), path, Default::default()));
    tries::<Mount>(Mount::start_with_contexts(
        any::<Client>(),
        path,
        any::<MountConfig>(),
        any::<Vec<String>>(),
    ));
    is::<Result<(), Error>>(Mount::check(path, any::<&MountConfig>()));
    is::<io::Result<bool>>(Mount::mark_if_dead(path));
    is::<Result<(), Error>>(Mount::change(path, any::<&MountConfig>()));
    is::<&Path>(mount.path());
    gives::<()>(mount.wait());
    tries::<()>(mount.stop());
    is::<&'static str>(SYNC_XATTR);
    is::<Option<PathBuf>>(mount_that_has(path));
    is::<io::Result<()>>(watch_from(any::<&std::fs::File>(), any::<JournalIndex>()));
    is::<io::Result<JournalIndex>>(watch_position(any::<&std::fs::File>()));
}

fn handovers(mount: &Mount, predecessor: &Predecessor, mut successor: Successor) {
    is::<io::Result<Option<Report>>>(handover::inspect(any::<&Path>()));
    is::<io::Result<Option<Report>>>(handover::request(any::<&Path>()));
    let Report { pid, version, protocol, supported, pause_ms, error, .. } = any::<Report>();
    is::<u32>(pid);
    is::<String>(version);
    is::<u16>(protocol);
    is::<bool>(supported);
    is::<Option<u64>>(pause_ms);
    is::<Option<String>>(error);
    is::<Origin>(Origin { program: any::<PathBuf>(), credential: any::<PathBuf>() });
    is::<Origin>(Origin { program: any::<PathBuf>(), ..any::<Origin>() });

    mount.accept_handovers();
    gives::<()>(mount.until_handover_requested());
    mount.refuse_handover(any::<&str>());
    is::<Result<(), HandoverError>>(mount.hand_over(
        any::<UnixStream>(),
        any::<&Origin>(),
        any::<&BTreeMap<String, OwnedFd>>(),
    ));

    is::<Result<Predecessor, HandoverError>>(Predecessor::new(any::<UnixStream>()));
    is::<&Origin>(predecessor.origin());
    is::<&str>(predecessor.host());
    is::<&str>(predecessor.mount());
    is::<Result<(), HandoverError>>(predecessor.refuse(any::<&str>()));
    is::<Result<Successor, HandoverError>>(predecessor.prepare(
        any::<ClientConfig>(),
        any::<Net>(),
        any::<&MountConfig>(),
    ));
    is::<BTreeMap<String, OwnedFd>>(successor.take_descriptors());
    is::<Result<(Client, Mount), HandoverError>>(successor.take_over());
}

fn handover_errors() {
    is::<HandoverError>(HandoverError::Unhealthy(any::<&'static str>()));
    is::<HandoverError>(HandoverError::Timeout(any::<&'static str>()));
    is::<HandoverError>(HandoverError::Client(any::<Error>()));
    is::<HandoverError>(HandoverError::Ended);
    is::<HandoverError>(HandoverError::Successor(any::<String>()));
    is::<HandoverError>(HandoverError::Incompatible(any::<&'static str>()));
    is::<HandoverError>(HandoverError::Invalid(any::<String>()));
    is::<HandoverError>(HandoverError::System(any::<io::Error>()));
    is::<HandoverError>(HandoverError::from(any::<Error>()));
    is::<HandoverError>(HandoverError::from(any::<io::Error>()));
}

fn volumes(volume: Volume, dir: &Path, name: &Name, id: SnapshotId) {
    type Outcome<T> = Result<T, VolumeError>;
    is::<Outcome<Volume>>(Volume::create(dir, || {}));
    is::<Outcome<Volume>>(Volume::open(dir));
    is::<Outcome<Option<Volume>>>(Volume::containing(dir));
    is::<Outcome<Vec<VolumeInfo>>>(Volume::all(dir));
    is::<&Path>(volume.path());
    is::<&VolumeInfo>(volume.info());
    is::<PathBuf>(volume.snapshot_path(name));
    is::<PathBuf>(volume.raw_path(name));
    is::<Outcome<()>>(volume.set_schedule(any::<Schedule>()));
    is::<Outcome<Vec<SnapshotInfo>>>(volume.snapshots());
    is::<Outcome<SnapshotInfo>>(volume.snapshot(name));
    is::<Outcome<SnapshotInfo>>(volume.take(name, Some(name)));
    is::<Outcome<SnapshotInfo>>(volume.take_temporary(name, name));
    is::<Outcome<()>>(volume.delete(id));
    is::<Outcome<()>>(volume.hold(id, name));
    is::<Outcome<()>>(volume.release(id, name));
    is::<Option<Outcome<Difference>>>(volume.diff(id, id).next());
    is::<Outcome<Vec<Range<u64>>>>(volume.changed_ranges(id, id, any::<Ino>(), any::<Range<u64>>()));
    is::<Outcome<Vec<Bytes>>>(volume.paths(id, any::<Ino>()));
    is::<Outcome<()>>(volume.remove());
}

fn volume_errors() {
    is::<VolumeError>(VolumeError::Rejected(any::<VolumeRejection>()));
    is::<VolumeError>(VolumeError::Unsupported);
    is::<VolumeError>(VolumeError::NotFinalized);
    is::<VolumeError>(VolumeError::OutsideMount);
    is::<VolumeError>(VolumeError::NotPermitted(any::<Allowed>()));
    is::<VolumeError>(VolumeError::TooManyJobSnapshots);
    is::<VolumeError>(VolumeError::Failed { errno: any::<i32>(), text: any::<String>() });
    is::<VolumeError>(VolumeError::Io(any::<io::Error>()));
    is::<VolumeError>(VolumeError::from(any::<VolumeRejection>()));
    is::<VolumeError>(VolumeError::from(any::<io::Error>()));
    is::<VolumeError>(VolumeError::from(any::<Error>()));
    is::<VolumeError>(VolumeError::from(any::<Errno>()));
    match any::<Allowed>() {
        Allowed::Root | Allowed::Owner | Allowed::Taker => {}
    }
}
