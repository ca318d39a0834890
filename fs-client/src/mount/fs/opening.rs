//! Requests that open, create and close files. If the process has exited before the reply, the mount closes the file
//! again.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use rustix::fs::OFlags;
use rustix::io::Errno;
use wire::id::{Ino, LockOwner};
use wire::meta::{Access, LockKind, LockRange, NewInode};
use wire::status::FsError;

use super::Adapter;
use crate::client::{Borrower, Client, Created, File, PageCache};
use crate::config::Sharing;
use crate::error::Error;
use crate::mount::caching::CachePolicy;
use crate::mount::convert::{self, errno, name};
use crate::mount::handles::Handles;
use crate::mount::kernel::{OPEN_DIRECT, OPEN_KEEP_CACHE, OPEN_NO_FLUSH, OpenFlags, Reply};
use crate::mount::lent::{Lent, ReplyKind};
use crate::mount::load::Load;
use crate::mount::locks::{lmdb, sqlite, writers};

/// The flag by which the kernel says that it opens a program for `execve`.
const FMODE_EXEC: u32 = 0x20;

/// Closes a file that no process gets.
fn abandon(client: &Client, file: Arc<File>) {
    let closer = client.clone();
    client.runtime().spawn(async move {
        if let Err(error) = closer.release_unheard(file).await {
            tracing::debug!(%error, "could not close a file whose open has failed");
        }
    });
}

/// What an open needs in order to answer the kernel.
struct Opener {
    client: Client,
    files: Arc<Handles<File>>,
    pages: Arc<PageCache>,
    lent: Arc<Lent>,
    load: Arc<Load>,
    policy: CachePolicy,
    /// The handle is for reading an existing file, and not for executing it.
    is_for_reading: bool,
}

impl Opener {
    /// Decides how the kernel caches a new handle, and numbers the handle.
    fn register(&self, file: Arc<File>, reply: &Reply) -> (u64, OpenFlags) {
        let CachePolicy { can_map_direct, is_mappable_for_writing } = self.policy;
        let mut flags = self.policy.open_flags(file.options());
        let may_keep = !is_mappable_for_writing && !file.options().direct;
        let is_kept = self.pages.opened(&file.inode, file.token, may_keep);
        // Each of the other machine's writes would cost a correction of the pages and the size.
        let is_written_elsewhere = || self.is_for_reading && self.client.is_written_elsewhere(&file);
        if is_mappable_for_writing {
            file.hash_pages();
        } else if is_kept {
            flags |= OPEN_KEEP_CACHE;
        } else if can_map_direct && (self.client.make_stream(&file) || is_written_elsewhere()) {
            flags = OPEN_DIRECT;
        }
        // The kernel keeps the locks of an exclusive mount, so such a close has nothing to release.
        if !file.options().write && self.client.sharing() == Sharing::Sole {
            flags |= OPEN_NO_FLUSH;
        }
        let ino = file.ino();
        let handle = self.files.insert(file);
        self.load.opened(handle, ino, reply.tally());
        (handle, flags)
    }

    fn opened(&self, file: Arc<File>, reply: Reply) {
        let (ino, writes) = (file.ino(), file.options().write);
        let (handle, flags) = self.register(file, &reply);
        if writes {
            self.lent.forget(ino);
        }
        if !reply.opened(handle, flags) {
            self.unregister(handle);
        }
    }

    fn created(&self, Created { file, attr, .. }: Created, reply: Reply) {
        let is_write_only = file.options().write && !self.policy.is_mappable_for_writing;
        // The next `open` drops the written pages anyway, and clearing them is costly.
        let direct = is_write_only && self.policy.can_map_direct;
        self.pages.show(&attr);
        self.lent.note(&attr, ReplyKind::ByName);
        let (handle, flags) = self.register(file, &reply);
        let flags = if direct { flags | OPEN_DIRECT } else { flags };
        if !reply.created(&attr, handle, flags) {
            self.unregister(handle);
        }
    }

    fn unregister(&self, handle: u64) {
        self.load.closed(handle);
        if let Some(file) = self.files.remove(handle) {
            self.pages.closed(file.ino(), false);
            abandon(&self.client, file);
        }
    }

    /// See [`sqlite::claim`]. A file that is refused is closed.
    async fn claim(&self, file: &Arc<File>) -> Result<(), Errno> {
        Box::pin(sqlite::claim(&self.client, file)).await.inspect_err(|_| abandon(&self.client, file.clone()))
    }
}

impl Adapter {
    fn opener(&self, flags: u32) -> Opener {
        Opener {
            client: self.client.clone(),
            files: self.files.clone(),
            pages: self.pages.clone(),
            lent: self.lent.clone(),
            load: self.load.clone(),
            policy: CachePolicy {
                can_map_direct: self.maps_direct.load(Ordering::Relaxed),
                is_mappable_for_writing: OFlags::from_bits_retain(flags) & OFlags::RWMODE == OFlags::RDWR,
            },
            is_for_reading: flags & ((OFlags::RWMODE | OFlags::CREATE).bits() | FMODE_EXEC) == 0,
        }
    }

    pub(super) fn open(&self, ino: Ino, flags: u32, reply: Reply) {
        let (opener, options) = (self.opener(flags), convert::open_options(flags));
        let access = if flags & FMODE_EXEC != 0 { Access::Execute } else { options.access() };
        let is_claimed = options.write && self.shared_memory.has(ino);
        let may_be_marked = opener.policy.is_mappable_for_writing && !is_claimed;
        if access == Access::Read
            && !options.truncate
            && let Some(file) = self.client.try_open(access, ino, options)
        {
            return opener.opened(file, reply);
        }
        self.spawn(reply, |client, reply| async move {
            let file = or_reply!(reply, client.open_for(access, ino, options).await);
            if is_claimed && let Err(number) = opener.claim(&file).await {
                return reply.error(number);
            }
            if may_be_marked && let Err(number) = Box::pin(lmdb::ensure_unmarked(&client, &file)).await {
                abandon(&client, file);
                return reply.error(number);
            }
            if options.write && !client.has_no_xattrs(ino) {
                Box::pin(writers::announce_on_request(&client, &file, ino)).await;
            }
            opener.opened(file, reply);
        });
    }

    pub(super) fn create(&self, parent: Ino, entry: &[u8], new: NewInode, flags: u32, reply: Reply) {
        let is_claimed = sqlite::is_shared_memory(entry);
        // Checked first, because the creation releases the directory's lease.
        let may_be_asked = writers::is_configuration(entry)
            && self.client.known_inode(parent).is_none_or(|dir| dir.xattrs > 0);
        let entry = or_reply!(reply, name(entry));
        let exclusive = OFlags::from_bits_retain(flags).contains(OFlags::EXCL);
        let options = convert::open_options(flags);
        // Another client has created the file since the lookup, and the kernel would skip the permission check.
        // `ESTALE` makes it repeat the lookup.
        let looked_at = move |made: Result<Created, Error>| match made {
            Err(Error::Fs(FsError::Exists)) if !exclusive => Err(FsError::Stale.into()),
            made => made,
        };
        let lent = self.lent.clone();
        self.spawn_created((flags, is_claimed), reply, |client| async move {
            let seen = client.seen_losses();
            let created = looked_at(client.create(parent, entry.clone(), new, true, options).await)?;
            if exclusive && let Err(error) = client.secure_entries(parent, &seen).await {
                abandon(&client, created.file);
                return Err(error);
            }
            lent.made((parent, &entry), &created.attr);
            if may_be_asked && options.write {
                Box::pin(writers::announce_on_request(&client, &created.file, parent)).await;
            }
            Ok(created)
        });
    }

    /// Runs a request that creates and opens a file.
    pub(super) fn spawn_created<F>(
        &self,
        (flags, is_claimed): (u32, bool),
        reply: Reply,
        work: impl FnOnce(Client) -> F,
    ) where
        F: Future<Output = Result<Created, Error>> + Send + 'static,
    {
        let opener = self.opener(flags);
        self.spawn(reply, |client, reply| {
            let made = work(client);
            async move {
                let created = or_reply!(reply, made.await);
                if is_claimed && let Err(number) = opener.claim(&created.file).await {
                    return reply.error(number);
                }
                opener.created(created, reply);
            }
        });
    }

    pub(super) fn release(&self, handle: u64, reply: Reply) {
        let file = or_bad_handle!(reply, self.files.remove(handle));
        self.load.closed(handle);
        self.pages.closed(file.ino(), true);
        let links = file.inode.state().latest.nlink;
        self.lent.closed(file.ino(), links);
        if self.client.try_release(&file) {
            return reply.ok();
        }
        self.spawn_nothing(reply, |client| async move { client.release_unheard(file).await });
    }

    pub(super) fn flush(&self, thread: u32, handle: u64, owner: LockOwner, reply: Reply) {
        let file = or_bad_handle!(reply, self.files.get(handle));
        self.client.note_flush(&file);
        let written = file.options().write && !self.client.is_flushed(&file);
        // Closing any descriptor of a file releases all of the process's range locks on it.
        let locks = self.client.may_hold(file.ino(), LockKind::Range, owner);
        let holder = (locks || self.client.has_locks(&file)).then(|| self.lock_order(thread));
        if !written && holder.is_none() {
            return reply.ok();
        }
        self.spawn_nothing(reply, |client| async move {
            let stored = match holder {
                Some(holder) => Box::pin(holder.before_release(file.ino())).await,
                None => Ok(()),
            };
            let flushed = if written { client.flush(&file).await } else { Ok(()) };
            let unlocked = if locks {
                client.unlock(&file, LockKind::Range, owner, LockRange::ALL).await
            } else {
                Ok(())
            };
            client.announce_close(&file).await;
            flushed.and(stored).and(unlocked)
        });
    }
}
