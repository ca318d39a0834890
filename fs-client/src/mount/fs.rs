//! Requests of the kernel, each translated to one call of the library.

use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use rustix::fs::{FallocateFlags, OFlags, RenameFlags};
use rustix::io::Errno;
use tokio::sync::watch;
use wire::id::{Ino, LockOwner};
use wire::meta::{Attr, AttrChanges, FileKind, LockKind, LockRange, MAX_NAME_BYTES, NewInode, RenameMode};
use wire::status::FsError;

use super::by_name::ByName;
use super::caching::{Validity, open_flags};
use super::changes::{self, WatchHandle};
use super::convert::{self, errno, name};
use super::dir::DirHandle;
use super::handles::Handles;
use super::kernel::{
    self, Handler, Interrupts, Listing, Notifier, Operation, Reply, Request, SetAttr, Wanted,
};
use super::lent::{Asked, Lent};
use super::pages;
use super::removed::Removed;
use super::same_call::SameCall;
use super::trash::{self, InTrash};
use super::xattrs::is_neither;
use crate::client::{Client, Created, FallocateMode, File, Lock, Position, SyncMode};
use crate::config::Sharing;
use crate::error::Error;

/// The number the kernel has for the root of every mount.
const ROOT: u64 = 1;
/// Largest request of the kernel, in bytes.
const MAX_WRITE_BYTES: u32 = 1 << 20;
/// Of the kernel's cache, in bytes.
const PAGE_BYTES: u64 = 4096;
/// What `statvfs` calls a block, in bytes.
const STATFS_BLOCK_BYTES: u32 = 4096;
/// Inodes said to be free: there is no limit.
const FREE_INODES: u64 = 1 << 40;
/// Copied in one request at most, so that others are served meanwhile.
const MOST_COPIED_BYTES: u64 = 64 << 20;

const SEEK_DATA: u32 = 3;
const SEEK_HOLE: u32 = 4;

/// What the kernel calls an inode, on a mount with this root.
pub(super) fn node_of(ino: Ino, root: Ino) -> u64 {
    if ino == root { ROOT } else { ino.0 }
}

/// The kernel's counterpart.
#[derive(Debug)]
pub(crate) struct Adapter {
    pub(super) client: Client,
    /// The directory that the kernel calls its root.
    root: Ino,
    sharing: Sharing,
    /// See [`Handler::begin`].
    maps_direct: AtomicBool,
    valid: Validity,
    /// Beside other mounts, where the kernel can be made to forget.
    lent: OnceLock<Arc<Lent>>,
    in_trash: Arc<InTrash>,
    /// What each thread was told last of a name, and how often the namespace had been told something before.
    same_call: Arc<SameCall<(Attr, u64)>>,
    by_name: Arc<ByName>,
    removed: Arc<Removed>,
    files: Arc<Handles<File>>,
    dirs: Handles<DirHandle>,
    pub(super) watches: Arc<Handles<WatchHandle>>,
    /// Becomes true when the mount is to end: whoever waits for something that may never come waits no more.
    pub(super) ending: watch::Sender<bool>,
    interrupts: Arc<Interrupts>,
}

/// Gives up a request unless the value is there.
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

fn new_inode(request: &Request<'_>, mode: u32, umask: u32) -> NewInode {
    let (mode, umask) = ((mode & 0o7777) as u16, (umask & 0o777) as u16);
    NewInode { mode, umask, uid: request.uid, gid: request.gid }
}

/// Whether the kernel may have more of a `write` than this request of it. It ends one where it is full, perhaps a page earlier; and at the end of a page
/// that it knows only a part of, which is the first one. (And where the program's own memory is not there yet, which nothing tells.)
fn may_go_on(offset: u64, len: usize) -> bool {
    let (len, in_page) = (len as u64, offset % PAGE_BYTES);
    let ends_with_page = in_page != 0 && (in_page + len).is_multiple_of(PAGE_BYTES);
    ends_with_page || len > u64::from(MAX_WRITE_BYTES) - PAGE_BYTES
}

fn answer_nothing(reply: Reply, result: Result<(), Error>) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(errno(&error)),
    }
}

fn answer_data(reply: Reply, result: Result<Bytes, Error>) {
    match result {
        Ok(bytes) => reply.data(&bytes),
        Err(error) => reply.error(errno(&error)),
    }
}

fn answer_written(reply: Reply, bytes: usize, result: Result<(), Error>) {
    match result {
        // One request is far below 4 GiB.
        Ok(()) => reply.count(bytes as u32),
        Err(error) => reply.error(errno(&error)),
    }
}

impl Adapter {
    /// `takes_estates`: see [`MountConfig::dir_sync`](crate::MountConfig::dir_sync).
    pub(crate) fn new(client: Client, root: Ino, takes_estates: bool) -> Self {
        let sharing = client.sharing();
        let interrupts = Arc::<Interrupts>::default();
        if sharing == Sharing::Shared {
            client.keep_what_is_told();
            if takes_estates {
                client.take_estates();
            }
        }
        Self {
            client,
            root,
            sharing,
            maps_direct: AtomicBool::new(false),
            valid: Validity::new(sharing),
            lent: OnceLock::new(),
            in_trash: Arc::default(),
            same_call: Arc::default(),
            by_name: Arc::default(),
            removed: Arc::default(),
            files: Arc::default(),
            dirs: Handles::default(),
            watches: Arc::default(),
            ending: watch::Sender::new(false),
            interrupts,
        }
    }

    pub(crate) fn interrupts(&self) -> &Arc<Interrupts> {
        &self.interrupts
    }

    /// What is wanted of the kernel.
    pub(crate) fn wanted(&self, threads: usize, max_background: u16) -> Wanted {
        Wanted {
            max_write: MAX_WRITE_BYTES,
            max_background: max_background.max(64),
            // On a sole mount this would only drop what the kernel itself has just written, and a
            // page read again while it is being written comes back old: four processes on one
            // SQLite database with a write-ahead log damaged it.
            drops_pages: self.sharing == Sharing::Shared,
            // Alone, the kernel knows all who lock.
            asks_for_locks: self.sharing == Sharing::Shared,
            threads: threads.max(1),
        }
    }

    /// What [`open_flags`] depend on, beside the options.
    fn caching(&self) -> (Sharing, bool) {
        (self.sharing, self.maps_direct.load(Ordering::Relaxed))
    }

    /// The inode that the kernel means.
    fn ino(&self, node: u64) -> Ino {
        if node == ROOT { self.root } else { Ino(node) }
    }

    /// Runs a request as a task, that nobody who is killed waits for.
    pub(super) fn spawn<F: Future<Output = ()> + Send + 'static>(
        &self,
        reply: Reply,
        work: impl FnOnce(Client, Reply) -> F,
    ) {
        let reply = reply.later(&self.interrupts);
        self.client.runtime().spawn(work(self.client.clone(), reply));
    }

    /// Whether a user who changes a file may have to take privileges from it that the kernel knows nothing of.
    fn may_miss_privileges(&self, uid: u32, file: &File) -> bool {
        self.sharing == Sharing::Shared && uid != 0 && self.client.may_have_privileges(file)
    }

    /// Runs a request by which a user changes the content of a file, if one is given: when its privileges are gone.
    fn spawn_change<F: Future<Output = ()> + Send + 'static>(
        &self,
        (uid, file): (u32, Option<Arc<File>>),
        reply: Reply,
        work: impl FnOnce(Client, Reply) -> F + Send + 'static,
    ) {
        let privileged = file.filter(|file| self.may_miss_privileges(uid, file));
        self.spawn(reply, |client, reply| async move {
            if let Some(file) = privileged {
                or_reply!(reply, Box::pin(client.drop_all_privileges(&file)).await);
            }
            work(client, reply).await;
        });
    }

    /// How long the kernel may use what it is told of an inode.
    fn valid(&self, ino: Ino) -> Validity {
        if self.in_trash.has(ino) { Validity::NONE } else { self.valid }
    }

    /// Has the kernel told attributes that are known here without asking, by `answer`.
    fn tell_known(&self, attr: &Attr, asked: Asked, answer: impl FnOnce(Validity)) {
        let Some(lent) = self.lent.get() else { return answer(self.valid(attr.ino)) };
        lent.tell(&self.client, attr, asked, |directories| answer(Validity { directories, ..self.valid }));
    }

    /// Answers with what a name stands for.
    pub(super) fn spawn_entry<F>(&self, reply: Reply, work: impl FnOnce(Client) -> F)
    where
        F: Future<Output = Result<Attr, Error>> + Send + 'static,
    {
        self.spawn_entry_for(self.valid, errno, reply, work);
    }

    /// The same, where the kernel may use it for so long, and gets the `number` of an error.
    fn spawn_entry_for<F>(
        &self,
        valid: Validity,
        number: fn(&Error) -> Errno,
        reply: Reply,
        work: impl FnOnce(Client) -> F,
    ) where
        F: Future<Output = Result<Attr, Error>> + Send + 'static,
    {
        let root = self.root;
        self.spawn(reply, |client, reply| {
            let found = work(client);
            async move {
                match found.await {
                    Ok(attr) => valid.entry(root, reply, &attr),
                    Err(error) => reply.error(number(&error)),
                }
            }
        });
    }

    /// Answers what a name that was looked up stands for.
    fn spawn_found<F>(&self, valid: Validity, reply: Reply, work: impl FnOnce(Client) -> F)
    where
        F: Future<Output = Result<Attr, Error>> + Send + 'static,
    {
        self.spawn_entry_for(valid, Error::errno_of_name, reply, work);
    }

    /// Answers whether it was done.
    pub(super) fn spawn_nothing<F>(&self, reply: Reply, work: impl FnOnce(Client) -> F)
    where
        F: Future<Output = Result<(), Error>> + Send + 'static,
    {
        self.spawn(reply, |client, reply| {
            let done = work(client);
            async move { answer_nothing(reply, done.await) }
        });
    }

    fn lookup(&self, thread: u32, parent: Ino, entry: &[u8], reply: Reply) {
        match entry {
            // Asked for by NFS servers that come back with an old handle.
            b".." if parent != self.root => {
                self.spawn_entry(reply, |client| async move { client.lookup_parent(parent).await });
            }
            b"." | b".." => self.spawn_entry(reply, |client| async move { client.getattr(parent).await }),
            _ => {
                let is_watch = changes::is_watch(entry);
                let in_trash = self.in_trash.has_name(parent, entry);
                let entry = or_reply!(reply, name(entry));
                let by_name = self.by_name.clone();
                if in_trash && !is_watch {
                    let known = self.in_trash.clone();
                    return self.spawn_found(Validity::NONE, reply, |client| async move {
                        let found = client.lookup(parent, entry).await?;
                        by_name.found(thread, found.ino);
                        if found.kind == FileKind::Directory {
                            known.add(found.ino);
                        }
                        Ok(found)
                    });
                }
                match self.client.known_name(parent, &entry) {
                    Some(Some(attr)) if !is_watch => {
                        by_name.found(thread, attr.ino);
                        return self
                            .tell_known(&attr, Asked::ByName, |valid| valid.entry(self.root, reply, &attr));
                    }
                    Some(None) if !is_watch => return reply.error(Errno::NOENT),
                    _ => {}
                }
                let same_call = self.same_call.clone();
                self.spawn_found(self.valid, reply, |client| async move {
                    if is_watch {
                        return changes::lookup(&client, parent, entry).await;
                    }
                    let reports = client.reports();
                    let found = client.lookup(parent, entry).await?;
                    by_name.found(thread, found.ino);
                    same_call.tell(thread, found.ino, (found.clone(), reports));
                    Ok(found)
                });
            }
        }
    }

    fn getattr(&self, ino: Ino, asked: &Operation<'_>, reply: Reply) {
        let (valid, extended) = (self.valid(ino), matches!(asked, Operation::StatX));
        let is_for_pages =
            self.sharing == Sharing::Shared && matches!(asked, Operation::GetAttr { for_itself: true });
        let answer = move |client: &Client, valid: Validity, reply, attr| {
            let is_in_doubt = is_for_pages && client.is_mtime_in_doubt(ino);
            valid.attr(extended, reply, &if is_in_doubt { pages::by_last_change(attr) } else { attr });
        };
        if let Some(attr) = self.client.known_inode(ino) {
            return self.tell_known(&attr, Asked::ByNumber, |valid| {
                answer(&self.client, valid, reply, attr.clone())
            });
        }
        let removed = self.removed.clone();
        self.spawn(reply, |client, reply| async move {
            match client.getattr(ino).await {
                Ok(attr) => answer(&client, valid, reply, attr),
                Err(error) => match removed.get(ino).filter(|_| error.is_gone()) {
                    Some(left) => valid.attr(extended, reply, &left),
                    None => reply.error(errno(&error)),
                },
            }
        });
    }

    fn rmdir(&self, parent: Ino, entry: &[u8], reply: Reply) {
        let entry = or_reply!(reply, name(entry));
        if self.sharing == Sharing::Sole {
            // The kernel knows by itself what is left of it.
            return self.spawn_nothing(reply, |client| async move { client.rmdir(parent, entry).await });
        }
        // As a rule: the kernel has just looked it up.
        let known = self.client.known_name(parent, &entry).flatten();
        let removed = self.removed.clone();
        self.spawn_nothing(reply, |client| async move {
            let attr = match known {
                Some(attr) => attr,
                None => client.lookup(parent, entry.clone()).await?,
            };
            client.rmdir(parent, entry).await?;
            removed.note(attr);
            Ok(())
        });
    }

    fn setattr(&self, (ino, uid): (Ino, u32), set: SetAttr, reply: Reply) {
        let SetAttr { mode, uid: owner, gid, size, atime, mtime, handle } = set;
        let file = handle.and_then(|handle| self.files.get(handle)).filter(|_| size.is_some());
        let changes = AttrChanges {
            mode: mode.map(|mode| (mode & 0o7777) as u16),
            uid: owner,
            gid,
            size,
            atime: atime.map(convert::set_time),
            mtime: mtime.map(convert::set_time),
        };
        let (sharing, valid) = (self.sharing, self.valid(ino));
        self.spawn_change((uid, file.clone()), reply, move |client, reply| async move {
            let done = match (sharing, file) {
                (Sharing::Sole, _) => client.setattr_behind(ino, changes).await,
                (Sharing::Shared, Some(file)) => client.setattr_through(&file, changes).await,
                (Sharing::Shared, None) => client.setattr(ino, changes).await,
            };
            match done {
                Ok(attr) if sharing == Sharing::Shared && client.is_in_use(ino) => {
                    reply.attr(Duration::ZERO, &pages::after_setattr(attr));
                }
                Ok(attr) => reply.attr(valid.of(attr.kind), &attr),
                Err(error) => reply.error(errno(&error)),
            }
        });
    }

    fn rename(&self, from: (Ino, &[u8]), to: (Ino, &[u8]), flags: u32, reply: Reply) {
        let flags = RenameFlags::from_bits_retain(flags);
        let mode = if flags.is_empty() {
            RenameMode::Replace
        } else if flags == RenameFlags::NOREPLACE {
            RenameMode::NoReplace
        } else if flags == RenameFlags::EXCHANGE {
            RenameMode::Exchange
        } else if flags == RenameFlags::WHITEOUT {
            RenameMode::Whiteout
        } else if flags == RenameFlags::NOREPLACE | RenameFlags::WHITEOUT {
            RenameMode::NoReplaceWhiteout
        } else {
            return reply.error(Errno::INVAL);
        };
        let (parent, new_parent) = (from.0, to.0);
        let is_watch = changes::is_watch(from.1);
        let entry = or_reply!(reply, name(from.1));
        let new_entry = or_reply!(reply, name(to.1));
        if let Some(done) = self.client.try_rename((parent, &entry), (new_parent, &new_entry), mode) {
            return answer_nothing(reply, done);
        }
        self.spawn_nothing(reply, |client| async move {
            let done = client.rename(parent, entry, new_parent, new_entry, mode).await;
            if is_watch { changes::refused(done) } else { done }
        });
    }

    fn open(&self, thread: u32, ino: Ino, flags: u32, reply: Reply) {
        let (files, caching) = (self.files.clone(), self.caching());
        let (options, is_found) = (convert::open_options(flags), self.by_name.has_found(thread, ino));
        self.spawn(reply, |client, reply| async move {
            let opened = match is_found {
                true => client.open(ino, options).await,
                false => client.open_by_number(ino, options).await,
            };
            match opened {
                Ok(file) => {
                    let flags = open_flags(file.options(), caching);
                    let handle = files.insert(file);
                    if !reply.opened(handle, flags) {
                        close_unheard(&client, &files, handle).await;
                    }
                }
                Err(error) => reply.error(errno(&error)),
            }
        });
    }

    fn create(&self, parent: Ino, entry: &[u8], new: NewInode, flags: u32, reply: Reply) {
        let entry = or_reply!(reply, name(entry));
        let exclusive = OFlags::from_bits_retain(flags).contains(OFlags::EXCL);
        let options = convert::open_options(flags);
        // The kernel has found nothing there, and does not ask whether the program may open what somebody else has made since: it looks again.
        let looked_at = move |made: Result<Created, Error>| match made {
            Err(Error::Fs(FsError::Exists)) if !exclusive => Err(FsError::Stale.into()),
            made => made,
        };
        if let Some(made) = self.client.try_create(parent, &entry, &new, options) {
            let how = (self.valid, self.files.clone(), self.caching());
            if let Some(handle) = answer_created(reply, looked_at(made), &how) {
                let (client, files) = (self.client.clone(), how.1);
                self.client.runtime().spawn(async move { close_unheard(&client, &files, handle).await });
            }
            return;
        }
        self.spawn_created(reply, |client| async move {
            looked_at(client.create(parent, entry, new, true, options).await)
        });
    }

    /// Answers with what was made and opened.
    fn spawn_created<F>(&self, reply: Reply, work: impl FnOnce(Client) -> F)
    where
        F: Future<Output = Result<Created, Error>> + Send + 'static,
    {
        let how = (self.valid, self.files.clone(), self.caching());
        self.spawn(reply, |client, reply| {
            let made = work(client.clone());
            async move {
                if let Some(handle) = answer_created(reply, made.await, &how) {
                    close_unheard(&client, &how.1, handle).await;
                }
            }
        });
    }

    fn read(&self, handle: u64, offset: u64, size: u32, reply: Reply) {
        let file = or_bad_handle!(reply, self.files.get(handle));
        if let Some(bytes) = self.client.try_read_fresh(&file, offset, size as usize) {
            return reply.data(&bytes);
        }
        self.spawn(reply, |client, reply| async move {
            let bytes = if file.options().direct {
                client.read_at(&file, offset, size as usize).await
            } else {
                client.read_fresh(&file, offset, size as usize).await
            };
            answer_data(reply, bytes);
        });
    }

    fn write(
        &self,
        (handle, uid): (u64, u32),
        offset: u64,
        how: kernel::HowToWrite,
        data: &[u8],
        reply: Reply,
    ) {
        let file = or_bad_handle!(reply, self.files.get(handle));
        if !how.of_pages {
            or_reply!(reply, self.client.may_write());
        }
        let to = match (how.appends, self.sharing) {
            (false, _) => Position::At(offset),
            (true, Sharing::Sole) if how.past_pages => Position::Part(offset),
            // Beside other mounts the kernel may not know how long the file is, and nothing tells which of several parts is the first.
            (true, _) => Position::End { goes_on: may_go_on(offset, data.len()) },
        };
        let drops = how.drops_privileges && self.client.is_privileged(&file);
        // Past the kernel's pages nobody else does.
        let drops_capabilities = file.options().direct && self.client.may_have_capabilities(&file);
        // Past the kernel's pages nothing else says so.
        let syncs = how.syncs && file.options().direct && file.options().sync == SyncMode::None;
        let may_be_cut =
            how.of_pages && self.client.may_be_shorter(&file, offset.saturating_add(data.len() as u64));
        if !drops
            && !drops_capabilities
            && !self.may_miss_privileges(uid, &file)
            && !syncs
            && !may_be_cut
            && let Some(result) = self.client.try_write_to(&file, to, data)
        {
            return answer_written(reply, data.len(), result);
        }
        let data = data.to_vec();
        self.spawn_change((uid, Some(file.clone())), reply, move |client, reply| async move {
            let dropped = if drops { client.drop_privileges(&file).await } else { Ok(()) };
            let dropped = match dropped {
                Ok(()) if drops_capabilities => client.drop_capabilities(&file).await,
                dropped => dropped,
            };
            let result = match dropped {
                Ok(()) if may_be_cut => client.write_pages(&file, offset, &data).await,
                Ok(()) => client.write_to(&file, to, &data).await,
                Err(error) => Err(error),
            };
            let result = match result {
                Ok(()) if syncs => client.fsync(&file).await,
                result => result,
            };
            answer_written(reply, data.len(), result);
        });
    }

    fn flush(&self, handle: u64, owner: LockOwner, reply: Reply) {
        let file = or_bad_handle!(reply, self.files.get(handle));
        self.client.note_flush(&file);
        let written = file.options().write && !self.client.is_flushed(&file);
        self.client.note_close(&file);
        // Whatever it was opened by: a process that closes a file holds none of its ranges any more.
        let locks = self.client.may_hold(file.ino(), LockKind::Range, owner);
        if !written && !locks && !self.client.has_locks(&file) {
            return reply.ok();
        }
        self.spawn_nothing(reply, |client| async move {
            let flushed = if written { client.flush(&file).await } else { Ok(()) };
            let unlocked = if locks {
                client.unlock(&file, LockKind::Range, owner, LockRange::ALL).await
            } else {
                Ok(())
            };
            client.tell_flush(&file).await;
            flushed.and(unlocked)
        });
    }

    fn get_lock(&self, asked: kernel::Lock, reply: Reply) {
        let file = or_bad_handle!(reply, self.files.get(asked.handle));
        let kernel::Lock { kind, owner, range, mode, pid, .. } = asked;
        let Some(mode) = mode else { return reply.error(Errno::INVAL) };
        self.spawn(reply, |client, reply| async move {
            match client.test_lock(&file, Lock { kind, owner, range, mode, pid }).await {
                // Processes of other machines have no number here.
                Ok(Some((held, here))) => reply.lock(Some(&held), if here { held.pid } else { 0 }),
                Ok(None) => reply.lock(None, 0),
                Err(error) => reply.error(errno(&error)),
            }
        });
    }

    fn set_lock(&self, asked: kernel::Lock, wait: bool, reply: Reply) {
        let file = or_bad_handle!(reply, self.files.get(asked.handle));
        let kernel::Lock { kind, owner, range, mode, pid, .. } = asked;
        let Some(mode) = mode else {
            self.spawn_nothing(reply, |client| async move { client.unlock(&file, kind, owner, range).await });
            return;
        };
        let (reply, cancel) = reply.later_unless_interrupted(&self.interrupts);
        let client = self.client.clone();
        self.client.runtime().spawn(async move {
            let lock = Lock { kind, owner, range, mode, pid };
            match client.lock(&file, lock, wait.then_some(&*cancel)).await {
                Ok(_) => reply.ok(),
                Err(Error::Locked) if wait => reply.error(Errno::INTR),
                Err(error) => reply.error(errno(&error)),
            }
        });
    }

    fn readdir(&self, handle: u64, offset: u64, size: u32, with_attrs: bool, reply: Reply) {
        let dir = or_bad_handle!(reply, self.dirs.get(handle));
        let (valid, known) = (self.valid(dir.ino), self.in_trash.clone());
        self.spawn(reply, |client, reply| async move {
            let mut listing = Listing::new(size);
            let listed = dir.list(&client, offset, with_attrs.then_some(size), |line| {
                // `.` and `..` need no attributes: the kernel looks at their number only.
                let kind = line.entry.map_or(FileKind::Directory, |entry| entry.kind);
                if !with_attrs {
                    return listing.add(line.ino.0, line.position, kind, line.name);
                }
                let attr = line.entry.and_then(|entry| entry.attr.as_ref());
                let valid = if known.has_name(dir.ino, line.name) { Validity::NONE } else { valid };
                let known = attr.map(|attr| (valid.of(attr.kind), attr));
                listing.add_with((line.ino.0, line.position), (kind, line.name), known)
            });
            match listed.await {
                Ok(()) => reply.listing(&listing),
                Err(error) => reply.error(errno(&error)),
            }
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

    fn fallocate(&self, (handle, uid): (u64, u32), offset: u64, len: u64, mode: u32, reply: Reply) {
        let file = or_bad_handle!(reply, self.files.get(handle));
        let flags = FallocateFlags::from_bits_retain(mode);
        let keep_size = flags.contains(FallocateFlags::KEEP_SIZE);
        let rest = flags - FallocateFlags::KEEP_SIZE;
        let mode = if rest.is_empty() {
            FallocateMode::Allocate { keep_size }
        } else if rest == FallocateFlags::PUNCH_HOLE && keep_size {
            FallocateMode::PunchHole
        } else if rest == FallocateFlags::ZERO_RANGE {
            FallocateMode::ZeroRange { keep_size }
        } else {
            return reply.error(Errno::OPNOTSUPP);
        };
        self.spawn_change((uid, Some(file.clone())), reply, move |client, reply| async move {
            answer_nothing(reply, client.fallocate(&file, mode, offset, len).await);
        });
    }

    fn lseek(&self, handle: u64, offset: u64, whence: u32, reply: Reply) {
        let file = or_bad_handle!(reply, self.files.get(handle));
        // The bits of a number that may be below zero.
        if i64::try_from(offset).is_err() {
            return reply.error(Errno::NXIO);
        }
        self.spawn(reply, |client, reply| async move {
            let found = match whence {
                SEEK_DATA => client.seek_data(&file, offset).await,
                SEEK_HOLE => client.seek_hole(&file, offset).await,
                _ => return reply.error(Errno::INVAL),
            };
            match found {
                Ok(found) => reply.position(found),
                Err(error) => reply.error(errno(&error)),
            }
        });
    }

    fn copy_range(&self, uid: u32, from: (u64, u64), to: (u64, u64), len: u64, reply: Reply) {
        let (from_offset, to_offset) = (from.1, to.1);
        let from = or_bad_handle!(reply, self.files.get(from.0));
        let to = or_bad_handle!(reply, self.files.get(to.0));
        self.spawn_change((uid, Some(to.clone())), reply, move |client, reply| async move {
            let len = len.min(MOST_COPIED_BYTES);
            match client.copy_range(&from, from_offset, &to, to_offset, len).await {
                // Far below 4 GiB, so both of the kernel's shapes of the answer are the same bytes.
                Ok(copied) => reply.count(copied as u32),
                Err(error) => reply.error(errno(&error)),
            }
        });
    }
}

/// Answers with what was made and opened, for which the kernel may use it and how it is to treat the handle; that handle if nobody is there any more
/// who wants it.
fn answer_created(
    reply: Reply,
    made: Result<Created, Error>,
    (valid, files, caching): &(Validity, Arc<Handles<File>>, (Sharing, bool)),
) -> Option<u64> {
    match made {
        Ok(created) => {
            let flags = open_flags(created.file.options(), *caching);
            let handle = files.insert(created.file);
            let valid = (valid.names, valid.of(FileKind::File));
            (!reply.created(&created.attr, valid, handle, flags)).then_some(handle)
        }
        Err(error) => {
            reply.error(errno(&error));
            None
        }
    }
}

/// Closes what was opened for somebody who is gone.
async fn close_unheard(client: &Client, files: &Handles<File>, handle: u64) {
    if let Some(file) = files.remove(handle)
        && let Err(error) = client.release_unheard(file).await
    {
        tracing::debug!(%error, "what was opened for a process that is gone could not be closed well");
    }
}

impl Handler for Adapter {
    fn begin(&self, maps_direct: bool, forgets: Option<Notifier>) {
        self.maps_direct.store(maps_direct, Ordering::Relaxed);
        if let Some(kernel) = forgets.filter(|_| self.sharing == Sharing::Shared) {
            self.client.lend_to(self.lent.get_or_init(|| Arc::new(Lent::new(kernel, self.root))));
        }
    }

    fn handle(&self, request: &Request<'_>, reply: Reply) {
        use Operation as O;
        let ino = self.ino(request.node);
        let asks = matches!(request.operation, O::GetAttr { .. } | O::StatX).then_some(ino);
        if let Some((attr, reports)) = self.same_call.take(request.pid, asks)
            && self.client.knows_no_more(ino, reports)
        {
            return self.valid(ino).attr(matches!(request.operation, O::StatX), reply, &attr);
        }
        if matches!(request.operation, O::Unlink { .. } | O::Rename { .. }) {
            self.by_name.forget(request.pid);
        }
        if let Some(dir) = changes::watched(request.node) {
            return self.watch(dir, &request.operation, reply);
        }
        match request.operation {
            O::Lookup { name } => self.lookup(request.pid, ino, name, reply),
            O::GetAttr { .. } | O::StatX => self.getattr(ino, &request.operation, reply),
            O::SetAttr(set) => self.setattr((ino, request.uid), set, reply),
            O::ReadLink => {
                self.spawn(reply, |client, reply| async move {
                    answer_data(reply, client.readlink(ino).await);
                });
            }
            O::Symlink { name: entry, target } => {
                let entry = or_reply!(reply, name(entry));
                let new = new_inode(request, 0o777, 0);
                let target = Bytes::copy_from_slice(target);
                self.spawn_entry(
                    reply,
                    |client| async move { client.symlink(ino, entry, target, new).await },
                );
            }
            O::MkNod { name: entry, mode, rdev, umask } => {
                let entry = or_reply!(reply, name(entry));
                let Some(kind) = convert::node_kind(mode) else { return reply.error(Errno::INVAL) };
                let new = new_inode(request, mode, umask);
                self.spawn_entry(
                    reply,
                    |client| async move { client.mknod(ino, entry, new, kind, rdev).await },
                );
            }
            O::MkDir { name: entry, mode, umask } => {
                let entry = or_reply!(reply, name(entry));
                let new = new_inode(request, mode, umask);
                match self.client.try_mkdir(ino, &entry, &new) {
                    Some(Ok(attr)) => self.valid.entry(self.root, reply, &attr),
                    Some(Err(error)) => reply.error(errno(&error)),
                    None => {
                        self.spawn_entry(reply, |client| async move { client.mkdir(ino, entry, new).await })
                    }
                }
            }
            O::Unlink { name: entry } => {
                let is_watch = changes::is_watch(entry);
                let entry = or_reply!(reply, name(entry));
                if let Some(done) = self.client.try_unlink(ino, &entry) {
                    return answer_nothing(reply, done);
                }
                self.spawn_nothing(reply, |client| async move {
                    let done = client.unlink(ino, entry).await;
                    if is_watch { changes::refused(done) } else { done }
                });
            }
            O::RmDir { name } => self.rmdir(ino, name, reply),
            O::Rename { name, new_parent, new_name, flags } => {
                self.rename((ino, name), (self.ino(new_parent), new_name), flags, reply);
            }
            O::Link { node, .. } if changes::watched(node).is_some() => reply.error(Errno::PERM),
            O::Link { node, name: entry } => {
                let entry = or_reply!(reply, name(entry));
                let linked = self.ino(node);
                self.spawn_entry(reply, |client| async move { client.link(linked, ino, entry).await });
            }
            O::Open { flags } => self.open(request.pid, ino, flags, reply),
            O::Create { name, flags, mode, umask } => {
                self.create(ino, name, new_inode(request, mode, umask), flags, reply);
            }
            O::TmpFile { flags, mode, umask } => {
                let (new, options) = (new_inode(request, mode, umask), convert::open_options(flags));
                self.spawn_created(
                    reply,
                    |client| async move { client.create_unnamed(ino, new, options).await },
                );
            }
            O::Read { handle, offset, size, .. } => self.read(handle, offset, size, reply),
            O::Write { handle, offset, data, how } => {
                self.write((handle, request.uid), offset, how, data, reply)
            }
            O::StatFs => self.statfs(ino, reply),
            O::Release { handle } => {
                let file = or_bad_handle!(reply, self.files.remove(handle));
                self.spawn_nothing(reply, |client| async move { client.release_unheard(file).await });
            }
            O::Fsync { handle } => {
                let file = or_bad_handle!(reply, self.files.get(handle));
                self.spawn_nothing(reply, |client| async move { client.fsync(&file).await });
            }
            O::Flush { handle, owner } => self.flush(handle, owner, reply),
            O::GetLock(lock) => self.get_lock(lock, reply),
            O::SetLock { lock, wait } => self.set_lock(lock, wait, reply),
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
                self.setxattr((ino, request.uid), name, value, (flags, drops_group_id), reply)
            }
            O::GetXattr { name, size } => self.getxattr((ino, request.uid, request.pid), name, size, reply),
            O::ListXattr { size } => self.listxattr((ino, request.uid), size, reply),
            O::RemoveXattr { name } => self.removexattr(ino, name, reply),
            O::OpenDir => {
                let handle = self.dirs.insert(Arc::new(DirHandle::new(ino, self.client.seen_losses())));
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
                self.spawn_nothing(
                    reply,
                    |client| async move { client.sync_dir(ino, &dir.seen_losses).await },
                );
            }
            O::SyncFs => self.spawn_nothing(reply, |client| async move { client.sync_all().await }),
            O::FAllocate { handle, offset, len, mode } => {
                self.fallocate((handle, request.uid), offset, len, mode, reply)
            }
            O::LSeek { handle, offset, whence } => self.lseek(handle, offset, whence, reply),
            O::CopyRange { from, from_offset, to, to_offset, len } => {
                self.copy_range(request.uid, (from, from_offset), (to, to_offset), len, reply);
            }
            O::IoCtl { .. } => reply.error(Errno::NOTTY),
            O::Poll { .. } => reply.always_ready(),
            O::Destroy => reply.ok(),
            O::Unknown(opcode) => {
                tracing::debug!(opcode, "the kernel asked for something that is not known");
                reply.error(Errno::NOSYS);
            }
            // These are not for a handler.
            O::Forget | O::Interrupt { .. } | O::Init(_) => reply.error(Errno::INVAL),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rest_of_a_write_is_waited_for() {
        const FULL: usize = MAX_WRITE_BYTES as usize;
        for (offset, len, more) in [
            (4000, 96, true),
            (8192 + 4095, 1, true),
            (4000, 95, false),
            (4000, 97, false),
            (0, 4096, false),
            (4096, FULL, true),
            (100, FULL - 100, true),
            (0, FULL - 4096, false),
        ] {
            assert_eq!(may_go_on(offset, len), more, "{len} bytes at {offset}");
        }
    }
}
