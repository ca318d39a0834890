//! Dispatches the kernel's requests, each to one call of the library, and runs and answers them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use rustix::io::Errno;
use tokio::sync::watch;
use wire::fair::Requester;
use wire::id::Ino;
use wire::meta::{Attr, MAX_NAME_BYTES, NewInode};
use wire::version::JOB_FILES;

use super::changes::{self, WatchHandle};
use super::convert::{self, errno};
use super::dir::DirHandle;
use super::handles::Handles;
use super::io_limits::{Charge, IoLimits};
use super::kernel::{
    Delay, Handler, InitOptions, Interrupts, KernelPages, Notifier, Operation, Reply, Request,
};
use super::lent::Lent;
use super::load::Load;
use super::lookups::{Caller, Lookups};
use super::root::Root;
use super::tally::{Kind, Meter};
use super::volume::{self, ControlHandle};
use crate::client::guards::{Scope, inherit};
use crate::client::{Client, File, Kernel, PageCache, PendingChange, is_virtual};
use crate::config::{MountConfig, Sharing};
use crate::error::Error;
use crate::mount::attributes::handover;
use crate::mount::attributes::trash;
use crate::mount::locks::guards::{ProcessTrees, is_guard_attribute};
use crate::mount::locks::order::LockOrder;
use crate::mount::locks::sqlite::SharedMemoryFiles;
use crate::mount::permissions::recheck::Recheck;
use crate::mount::permissions::same_call::SameCall;
use crate::mount::permissions::set_id::after_write;

/// Largest request of the kernel, in bytes.
const MAX_WRITE_BYTES: u32 = 1 << 20;
/// What `statvfs` calls a block, in bytes.
const STATFS_BLOCK_BYTES: u32 = 4096;
/// The reported number of free inodes. There is no real limit.
const FREE_INODES: u64 = 1 << 40;
/// The first handle of a control file. Such a handle can be the destination of a copy, which comes as a request about its
/// source. No open file may have the same number (`tests`: `control_file_is_no_way_into_an_open_file`).
const FIRST_CONTROL_HANDLE: u64 = 1 << 63;

/// Handles the kernel's requests for one mount.
#[derive(Debug)]
pub(crate) struct Adapter {
    pub(super) client: Client,
    /// The mount's root directory.
    pub(super) root: Root,
    /// See [`MountConfig::sync`].
    syncs_writes: bool,
    /// See [`Handler::begin`].
    maps_direct: AtomicBool,
    pub(super) lent: Arc<Lent>,
    /// The last lookup of each thread, with [`Client::changes`] before it.
    same_call: Arc<SameCall<(Attr, u64)>>,
    lookups: Arc<Lookups>,
    pub(super) pages: Arc<PageCache>,
    pub(super) kernel: Arc<KernelPages>,
    shared_memory: Arc<SharedMemoryFiles>,
    /// For no particular thread.
    lock_order: Arc<LockOrder>,
    pub(super) files: Arc<Handles<File>>,
    pub(super) process_trees: Arc<ProcessTrees>,
    dirs: Handles<DirHandle>,
    pub(super) watches: Arc<Handles<WatchHandle>>,
    pub(super) controls: Handles<ControlHandle>,
    /// Becomes true when the mount is about to end. Requests that could wait for ever then fail.
    pub(super) ending: watch::Sender<bool>,
    interrupts: Arc<Interrupts>,
    pub(super) handovers: handover::Requests,
    pub(super) load: Arc<Load>,
    io_limits: Arc<IoLimits>,
}

/// Unwraps a result, or replies with its error and returns.
macro_rules! or_reply {
    ($reply:ident, $value:expr) => {
        match $value {
            Ok(value) => value,
            Err(error) => return $reply.error(errno(&error)),
        }
    };
}

macro_rules! or_bad_handle {
    ($reply:ident, $value:expr) => {
        match $value {
            Some(value) => value,
            None => return $reply.error(Errno::BADF),
        }
    };
}

// After the macros, which they use.
mod control;
mod data;
mod flags;
mod guards;
mod locks;
mod names;
mod opening;
mod private;
mod saved;
mod snapshot_dirs;
mod snapshots;
mod watches;
mod xattrs;

pub(super) use saved::SavedAdapter;
pub use xattrs::SYNC_XATTR;
use xattrs::is_neither;

fn new_inode(request: &Request<'_>, mode: u32, umask: u32) -> NewInode {
    let (mode, umask) = ((mode & 0o7777) as u16, (umask & 0o777) as u16);
    NewInode { mode, umask, uid: request.uid, gid: request.gid, creator: None.into() }
}

fn answer_errno(reply: Reply, result: Result<(), Errno>) {
    match result {
        Ok(()) => reply.ok(),
        Err(number) => reply.error(number),
    }
}

fn answer_nothing(reply: Reply, result: Result<(), Error>) {
    answer_errno(reply, result.map_err(|error| errno(&error)));
}

/// Sends the reply to a change when the kernel may apply it.
async fn after(change: Option<PendingChange>, answer: impl FnOnce()) {
    if let Some(change) = change {
        change.ready().await;
    }
    answer();
}

fn answer_data(reply: Reply, result: Result<Bytes, Error>) {
    match result {
        Ok(bytes) => reply.data(&bytes),
        Err(error) => reply.error(errno(&error)),
    }
}

impl Adapter {
    pub(crate) fn new(client: Client, root: Root, config: &MountConfig) -> Self {
        let (interrupts, kernel) = (Arc::<Interrupts>::default(), Arc::new(KernelPages::new(root)));
        client.take_leases(config.takes_delegations(client.sharing()));
        // The client outlives the mount, and must not keep its device open.
        let weak = Arc::downgrade(&kernel);
        client.follow_appends(move |ino| weak.upgrade().iter().for_each(|it| drop(it.lock_inode(ino))));
        let (pages, lookups) =
            (Arc::new(PageCache::new(client.clone(), kernel.clone())), Arc::<Lookups>::default());
        let lent = Arc::new(Lent::new(client.clone(), root, pages.clone(), kernel.clone(), lookups.clone()));
        client.lend_to(&lent);
        let shared_memory = Arc::<SharedMemoryFiles>::default();
        let lock_order = Arc::new(LockOrder {
            thread: 0,
            client: client.clone(),
            pages: pages.clone(),
            kernel: kernel.clone(),
            shared_memory: shared_memory.clone(),
        });
        client.follow_mappings(&lock_order, config.takes_delegations(client.sharing()));
        let load = Arc::<Load>::default();
        load.follow_losses(&client);
        Self {
            lent,
            pages,
            kernel,
            client,
            root,
            syncs_writes: config.sync,
            maps_direct: AtomicBool::new(false),
            same_call: Arc::default(),
            lookups,
            shared_memory,
            lock_order,
            files: Arc::default(),
            process_trees: Arc::default(),
            dirs: Handles::default(),
            watches: Arc::default(),
            controls: Handles::starting_at(FIRST_CONTROL_HANDLE),
            ending: watch::Sender::new(false),
            interrupts,
            handovers: handover::Requests::default(),
            load,
            io_limits: Arc::default(),
        }
    }

    pub(crate) fn interrupts(&self) -> &Arc<Interrupts> {
        &self.interrupts
    }

    /// The features and limits to request from the kernel.
    pub(crate) fn init_options(&self, threads: usize, max_background: u16) -> InitOptions {
        InitOptions {
            max_write: MAX_WRITE_BYTES,
            max_background: max_background.max(64),
            // On an exclusive mount the kernel sees all lock holders.
            asks_for_locks: self.client.sharing() == Sharing::Shared,
            threads: threads.max(1),
        }
    }

    /// The inode of a node id.
    fn ino(&self, node: u64) -> Ino {
        if node == self.root.node() { self.root.ino } else { Ino(node) }
    }

    /// Runs a request that may have to wait. A killed process does not wait for it.
    ///
    /// It starts on this thread, and becomes a task only when its wait ends. Waking a thread costs more than most requests.
    pub(super) fn spawn<F: Future<Output = ()> + Send + 'static>(
        &self,
        reply: Reply,
        work: impl FnOnce(Client, Reply) -> F,
    ) {
        let (reply, runtime) = (reply.later(&self.interrupts), self.client.runtime());
        let _context = runtime.enter();
        wire::eager::start(runtime, Requester::current().scope(inherit(work(self.client.clone(), reply))));
    }

    /// Whether a change of a file's content by this caller may have to clear privileges.
    fn may_clear_privileges(&self, caller: Caller, file: &File) -> bool {
        let known = file.inode.state().view();
        after_write(caller, &known) != known.mode
            || (caller.uid != 0 && self.client.may_miss_privileges(file))
    }

    /// Runs a request that changes a file's content. It first clears the privileges of `file`.
    fn spawn_change<F: Future<Output = ()> + Send + 'static>(
        &self,
        (caller, file): (Caller, Option<Arc<File>>),
        reply: Reply,
        work: impl FnOnce(Client, Reply) -> F + Send + 'static,
    ) {
        let privileged = file.filter(|file| self.may_clear_privileges(caller, file));
        self.spawn(reply, |client, reply| async move {
            if let Some(file) = privileged {
                or_reply!(
                    reply,
                    Box::pin(client.drop_privileges(&file, |attr| after_write(caller, attr))).await
                );
            }
            work(client, reply).await;
        });
    }

    pub(super) fn recheck(&self, caller: Caller, ino: Ino) -> Recheck {
        Recheck { lent: self.lent.clone(), caller, ino }
    }

    /// Runs a request that replies with a directory entry.
    pub(super) fn spawn_entry<F>(&self, reply: Reply, work: impl FnOnce(Client) -> F)
    where
        F: Future<Output = Result<Attr, Error>> + Send + 'static,
    {
        let lent = self.lent.clone();
        self.spawn(reply, |client, reply| {
            let found = work(client);
            async move {
                let attr = or_reply!(reply, found.await);
                lent.reply_entry(reply, &attr);
            }
        });
    }

    /// Runs a request whose reply is only success or an error.
    pub(super) fn spawn_nothing<F>(&self, reply: Reply, work: impl FnOnce(Client) -> F)
    where
        F: Future<Output = Result<(), Error>> + Send + 'static,
    {
        self.spawn(reply, |client, reply| {
            let done = work(client);
            async move { answer_nothing(reply, done.await) }
        });
    }

    /// Applies the I/O limits of the cluster map until the mount is about to end.
    fn follow_io_limits(&self) {
        let limits = self.io_limits.clone();
        let maps = self.client.map_changes();
        let mut ending = self.ending.subscribe();
        self.client.runtime().spawn(async move {
            tokio::select! {
                () = limits.follow(maps) => {}
                _ = ending.wait_for(|is_ending| *is_ending) => {}
            }
            limits.set(&[]);
        });
    }

    pub(super) fn statfs(&self, ino: Ino, reply: Reply) {
        self.spawn(reply, |client, reply| async move {
            match client.statfs(ino).await {
                Ok(space) => reply.statfs(&space, STATFS_BLOCK_BYTES, FREE_INODES, MAX_NAME_BYTES as u32),
                Err(error) => reply.error(errno(&error)),
            }
        });
    }
}

impl Handler for Adapter {
    fn begin(&self, kernel: Notifier, maps_direct: bool, invalidates: bool) {
        self.maps_direct.store(maps_direct, Ordering::Relaxed);
        self.kernel.notifier.get_or_init(|| kernel.clone());
        self.follow_io_limits();
        if invalidates {
            let (pages, lent, mut ending) = (self.pages.clone(), self.lent.clone(), self.ending.subscribe());
            self.client.runtime().spawn(async move {
                tokio::select! {
                    () = pages.keep_leases() => {}
                    () = lent.follow_open_files() => {}
                    _ = ending.wait_for(|is_ending| *is_ending) => {}
                }
            });
            self.lent.begin(kernel);
        }
    }

    fn handle(&self, request: &Request<'_>, reply: Reply) {
        self.client.count_fuse_request();
        self.lent.note_request(request.pid);
        if self.is_private(request) {
            return self.answer_private(request, reply);
        }
        // A wait for a lock or for an event is no load.
        let meter = if saved::is_open_ended(request) {
            None
        } else {
            self.load.begin(request, self.ino(request.node))
        };
        let reply = reply.measured_by(meter);
        let guards = self.guards_of(request);
        if guards.is_empty() {
            return self.dispatch(request, reply);
        }
        or_reply!(reply, Scope::enter(guards)).run(|| self.dispatch(request, reply));
    }

    fn may_delay(&self) -> bool {
        self.io_limits.has_any()
    }

    fn delay(&self, request: &Request<'_>) -> Option<Delay> {
        let charge = Charge::of(&request.operation)?;
        if saved::is_open_ended(request) || self.kernel.is_own_thread(request.pid) {
            return None;
        }
        let generation = self.io_limits.generation();
        let tally = self.load.tally_of(request);
        let until = self.io_limits.charge(request.uid, tally.job(), charge)?;
        let ino = self.ino(request.node);
        // The kernel keeps the pages of such a read locked, so every other reader of the file would wait too.
        let locks_pages = matches!(request.operation, Operation::Read { past_pages: false, .. });
        let limits = self.io_limits.clone();
        let load = self.load.clone();
        let own = tally.clone();
        let must_end = Box::new(move || {
            limits.generation() != generation || (locks_pages && load.is_open_for_others(ino, &own))
        });
        if must_end() {
            return None;
        }
        let meter =
            Meter { tally, kind: Kind::Incidental, ino, changed: None, started: std::time::Instant::now() };
        Some(Delay { runtime: self.client.runtime().clone(), until, must_end, meter })
    }

    fn forget(&self, node: u64, lookups: u64) {
        let ino = self.ino(node);
        self.pages.forget(ino);
        self.lent.forget_lookups(ino, lookups);
    }

    fn is_open_ended(&self, request: &Request<'_>) -> bool {
        saved::is_open_ended(request)
    }

    fn call_from(&self, cpu: usize) -> std::io::Result<()> {
        self.kernel.ask_from(cpu, handover::PROCESS)
    }
}

impl Adapter {
    /// The attributes of a new regular file, with the job of the calling thread.
    fn new_file(&self, request: &Request<'_>, mode: u32, umask: u32) -> NewInode {
        let creator =
            self.load.tally_of(request).creator().filter(|_| self.client.map().version() >= JOB_FILES);
        NewInode { creator: creator.into(), ..new_inode(request, mode, umask) }
    }

    fn dispatch(&self, request: &Request<'_>, reply: Reply) {
        use Operation as O;
        let ino = self.ino(request.node);
        let asks = matches!(request.operation, O::GetAttr { .. } | O::StatX).then_some(ino);
        if let Some((attr, changes)) = self.same_call.take(request.pid, asks)
            && self.client.changes() == changes
            && !self.client.is_in_use(ino)
            && self.lent.is_open(ino)
            && self.lent.has_rights(&attr)
        {
            return self.lent.reply_attr(reply, self.attr_reply(request.pid, &request.operation), &attr);
        }
        if let Some(dir) = changes::watched(request.node) {
            return self.watch(dir, request, reply);
        }
        if let Some(dir) = volume::controlled(request.node) {
            return self.control(dir, request, reply);
        }
        if is_virtual(ino) && !snapshots::is_served_as_live(ino, &request.operation) {
            return self.dispatch_virtual(ino, request, reply);
        }
        let caller = Caller::of(request);
        let uid = request.uid;
        let reply = self.follow_change(request, reply);
        match request.operation {
            O::Lookup { name } => self.lookup(caller, ino, name, reply),
            O::GetAttr { .. } | O::StatX => self.getattr(caller, ino, &request.operation, reply),
            O::SetAttr(set) => self.setattr(caller, ino, set, reply),
            O::ReadLink => {
                self.spawn(reply, |client, reply| async move {
                    answer_data(reply, client.readlink(ino).await);
                });
            }
            O::Symlink { name, target } => {
                let new = new_inode(request, 0o777, 0);
                let target = Bytes::copy_from_slice(target);
                self.spawn_made((ino, name), reply, |client, name| async move {
                    client.symlink(ino, name, target, new).await
                });
            }
            O::MkNod { name, mode, rdev, umask } => {
                let Some(kind) = convert::node_kind(mode) else { return reply.error(Errno::INVAL) };
                let new = self.new_file(request, mode, umask);
                self.spawn_made((ino, name), reply, |client, name| async move {
                    client.mknod(ino, name, new, kind, rdev).await
                });
            }
            O::MkDir { name, mode, umask } => {
                let new = new_inode(request, mode, umask);
                self.spawn_made((ino, name), reply, |client, name| async move {
                    client.mkdir(ino, name, new).await
                });
            }
            O::Unlink { name } => self.unlink(caller, ino, name, reply),
            O::RmDir { name } => self.rmdir(caller, ino, name, reply),
            O::Rename { name, new_parent, new_name, flags } => {
                self.rename(caller, (ino, name), (self.ino(new_parent), new_name), flags, reply);
            }
            O::Link { node, .. } if changes::watched(node).or(volume::controlled(node)).is_some() => {
                reply.error(Errno::PERM)
            }
            O::Link { node, name } => {
                let (recheck, pages) = (self.recheck(caller, self.ino(node)), self.pages.clone());
                self.spawn_made((ino, name), reply, |client, name| async move {
                    let attr = recheck.link(&client, ino, &name).await?;
                    Ok(pages.show_unchecked(attr, false).await)
                });
            }
            O::Open { flags } => self.open(ino, flags, reply),
            O::Create { name, flags, mode, umask } => {
                self.create(ino, name, self.new_file(request, mode, umask), flags, reply);
            }
            O::TmpFile { flags, mode, umask } => {
                let new = self.new_file(request, mode, umask);
                let options = convert::open_options(flags);
                self.spawn_created((flags, false), reply, |client| async move {
                    client.create_unnamed(ino, new, options).await
                });
            }
            O::Read { handle, offset, size, past_pages: true, .. } if self.load.only_warms(request) => {
                self.warm(handle, offset, size, reply)
            }
            O::Read { handle, offset, size, past_pages, .. } => {
                self.read(handle, offset, size, past_pages, reply)
            }
            O::Write { handle, offset, data, how } => self.write((handle, caller), offset, how, data, reply),
            O::StatFs => self.statfs(ino, reply),
            O::Release { handle } => self.release(handle, reply),
            O::Fsync { handle } => {
                let file = or_bad_handle!(reply, self.files.get(handle));
                self.spawn_nothing(reply, |client| async move { client.fsync(&file).await });
            }
            O::Flush { handle, owner } => self.flush(request.pid, handle, owner, reply),
            O::GetLock(lock) => self.get_lock(lock, reply),
            O::SetLock { lock, wait } => self.set_lock(request.pid, lock, wait, reply),
            O::SetXattr { name, value, .. } if is_guard_attribute(name) => {
                answer_errno(reply, self.process_trees.add(&self.client, ino, request, value));
            }
            O::RemoveXattr { name } if is_guard_attribute(name) => {
                answer_errno(reply, self.process_trees.lift(request.pid))
            }
            O::GetXattr { name, size } if handover::is_own(name) => {
                self.handovers.read_attribute(&self.interrupts, request.uid, name, size, reply)
            }
            O::GetXattr { name, size } if is_guard_attribute(name) => {
                self.query_guard(ino, request, name, size, reply)
            }
            O::SetXattr { name, flags, .. } if is_neither(flags) => {
                self.set_neither((ino, request.uid, request.pid), name, reply);
            }
            O::SetXattr { name, value, .. } if trash::is_own(name) => {
                self.set_trash((ino, request.uid), name, Some(value), reply);
            }
            O::GetXattr { name, size } if trash::is_own(name) => {
                self.get_trash((ino, request.uid), name, size, reply);
            }
            O::RemoveXattr { name } if trash::is_own(name) => {
                self.set_trash((ino, request.uid), name, None, reply);
            }
            O::SetXattr { name, value, flags, drops_group_id } => {
                self.setxattr((ino, caller), name, value, (flags, drops_group_id), reply)
            }
            O::GetXattr { name, size } => self.getxattr((ino, request.uid, request.pid), name, size, reply),
            O::ListXattr { size } => self.listxattr((ino, request.uid), size, reply),
            O::RemoveXattr { name } => self.removexattr((ino, caller), name, reply),
            O::OpenDir => {
                let handle = self.dirs.insert(Arc::new(DirHandle::new(&self.client, ino)));
                if !reply.opened(handle, 0) {
                    self.dirs.remove(handle);
                }
            }
            O::ReadDir { handle, offset, size } => self.readdir(handle, offset, size, false, reply),
            O::ReadDirPlus { handle, offset, size } => self.readdir(handle, offset, size, true, reply),
            O::ReleaseDir { handle } => {
                self.dirs.remove(handle);
                reply.ok();
            }
            O::FsyncDir { handle } => {
                let dir = or_bad_handle!(reply, self.dirs.get(handle));
                self.spawn_nothing(reply, |client| async move {
                    client.sync_dir(ino, uid, &dir.seen_losses).await
                });
            }
            O::SyncFs => self.spawn_nothing(reply, |client| async move { client.sync_mount(uid).await }),
            O::FAllocate { handle, offset, len, mode } => {
                self.fallocate((handle, caller), offset, len, mode, reply)
            }
            O::LSeek { handle, offset, whence } => self.lseek(handle, offset, whence, reply),
            O::CopyRange { from, from_offset, to, to_offset, len } => {
                self.copy_range(caller, (from, from_offset), (to, to_offset), len, reply);
            }
            O::IoCtl { command, data, out_bytes, .. } => {
                self.ioctl((ino, caller), command, (data, out_bytes), reply)
            }
            O::Poll { .. } => reply.always_ready(),
            O::Destroy => reply.ok(),
            O::Unknown(opcode) => {
                tracing::debug!(opcode, "the kernel sent an unsupported request");
                reply.not_implemented();
            }
            // The request loop handles these itself.
            O::Forget { .. } | O::BatchForget { .. } | O::Interrupt { .. } => reply.error(Errno::INVAL),
        }
    }
}
