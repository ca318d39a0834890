//! Requests about directory entries and attributes.

use std::time::Duration;

use rustix::fs::RenameFlags;
use rustix::io::Errno;
use wire::id::Ino;
use wire::meta::volume::SNAPSHOTS_NAME;
use wire::meta::{Attr, AttrChanges, FileKind, KernelCheck, Name, RenameMode, TRASH_NAME};
use wire::status::FsError;

use super::{Adapter, snapshots};
use crate::client::{Client, SnapshotDir, is_virtual};
use crate::config::Sharing;
use crate::error::Error;
use crate::mount::convert::{self, errno, name};
use crate::mount::kernel::{Listing, Operation, Reply, Request, SetAttr};
use crate::mount::lent::{AttrReply, Effect, ReplyKind};
use crate::mount::locks::sqlite;
use crate::mount::lookups::{Caller, PendingLookup};
use crate::mount::permissions::set_id::after_write;
use crate::mount::{changes, volume};

const STICKY: u16 = 0o1000;

impl Adapter {
    pub(super) fn attr_reply(&self, thread: u32, asked: &Operation<'_>) -> AttrReply {
        let (is_extended, is_own) = (matches!(asked, Operation::StatX), self.kernel.is_own_thread(thread));
        AttrReply { is_extended, is_own }
    }

    /// Has the loans follow a request, if it changes directory entries.
    pub(super) fn follow_change(&self, request: &Request<'_>, reply: Reply) -> Reply {
        use Operation as O;
        let (dir, caller) = (self.ino(request.node), (request.pid, reply));
        match request.operation {
            O::Create { name, .. }
            | O::MkDir { name, .. }
            | O::MkNod { name, .. }
            | O::Symlink { name, .. }
            | O::Link { name, .. } => self.lent.follow_change(caller, &[(dir, name)], Effect::Adds),
            O::Unlink { name } | O::RmDir { name } => {
                self.lent.follow_change(caller, &[(dir, name)], Effect::Removes)
            }
            O::Rename { name, new_parent, new_name, flags } => {
                let exchanges = RenameFlags::from_bits_retain(flags).contains(RenameFlags::EXCHANGE);
                let effect = if exchanges { Effect::Exchanges } else { Effect::Moves };
                self.lent.follow_change(caller, &[(dir, name), (self.ino(new_parent), new_name)], effect)
            }
            _ => caller.1,
        }
    }

    /// Whether another client could change an entry so that the kernel would have rejected this caller.
    fn needs_recheck(&self, caller: Caller) -> bool {
        caller.uid != 0
    }

    fn kernel_check(
        &self,
        caller: Caller,
        source: (Ino, &[u8]),
        target: Option<(Ino, &[u8])>,
    ) -> Option<KernelCheck> {
        self.needs_recheck(caller).then(|| self.lookups.check(caller, source, target))
    }

    pub(super) fn lookup(&self, caller: Caller, parent: Ino, entry: &[u8], reply: Reply) {
        caller.warn_if_unseen();
        match entry {
            // Asked for by NFS servers that come back with an old handle.
            b".." if parent != self.root.ino => {
                self.spawn_entry(reply, |client| async move { client.lookup_parent(parent).await });
            }
            b"." | b".." => self.spawn_entry(reply, |client| async move {
                // A file handle does not bring a removed inode back.
                let attr = client.getattr(parent).await?;
                if attr.nlink == 0 { Err(FsError::Stale.into()) } else { Ok(attr) }
            }),
            volume::CONTROL_NAME => volume::look_up_control(parent, reply),
            volume::LONG_SNAPSHOTS_NAME => self.spawn(reply, |client, reply| async move {
                let dir = SnapshotDir { has_long_name: true, ..SnapshotDir::new(parent) };
                let attr = or_reply!(reply, client.look_up_snapshot_dir(dir).await);
                snapshots::reply_entry(&client, reply, parent, attr);
            }),
            _ => self.look_up_entry(caller, (parent, entry), reply),
        }
    }

    fn look_up_entry(&self, caller: Caller, (parent, entry): (Ino, &[u8]), reply: Reply) {
        let (is_watch, thread) = (changes::is_watch(entry), caller.thread);
        // The lookup of a trash waits for the delegated removals.
        let is_trash = entry == TRASH_NAME;
        let is_snapshots = entry == SNAPSHOTS_NAME;
        let pending = match self.needs_recheck(caller) {
            true => self.lookups.begin(caller, (parent, entry)),
            false => PendingLookup::default(),
        };
        let shared_memory =
            sqlite::is_shared_memory(entry).then(|| (self.shared_memory.clone(), self.files.clone()));
        let entry = or_reply!(reply, name(entry));
        let note = move |ino| shared_memory.iter().for_each(|(files, open)| files.add(ino, open));
        if !is_watch
            && !is_trash
            && !is_snapshots
            && let Some(found) = self.client.known_name(parent, &entry)
            && found.as_ref().is_none_or(|attr| self.lent.has_rights(attr))
        {
            found.iter().for_each(|attr| note(attr.ino));
            return self.lent.reply_lookup(reply, &pending, (parent, &entry), found.as_ref());
        }
        let lent = self.lent.clone();
        let same_call = self.same_call.clone();
        self.spawn(reply, |client, reply| async move {
            if is_watch {
                return match changes::lookup(&client, parent, entry).await {
                    Ok(attr) => lent.reply_entry(reply, &attr),
                    Err(error) => reply.error(error.errno_of_name()),
                };
            }
            let changes = client.changes();
            let found = match client.look_up_with_snapshots(parent, entry.clone()).await {
                Ok(attr) if is_virtual(attr.ino) => {
                    return snapshots::reply_entry(&client, reply, parent, attr);
                }
                Ok(attr) => Some(attr),
                Err(Error::Fs(FsError::NotFound)) => None,
                Err(error) => {
                    pending.found(None, false);
                    lent.lookup_failed((parent, &entry));
                    return reply.error(error.errno_of_name());
                }
            };
            if let Some(attr) = &found {
                note(attr.ino);
                same_call.tell(thread, attr.ino, (attr.clone(), changes));
                lent.until_rights(attr).await;
            }
            lent.reply_lookup(reply, &pending, (parent, &entry), found.as_ref());
        });
    }

    pub(super) fn getattr(&self, caller: Caller, ino: Ino, asked: &Operation<'_>, reply: Reply) {
        let how = self.attr_reply(caller.thread, asked);
        if matches!(asked, Operation::GetAttr { for_itself: true })
            && let Some(cached) = self.pages.get(ino)
        {
            if let Some(attr) = cached.try_start_read() {
                return self.lent.reply_attr(reply, how, &attr);
            }
            let lent = self.lent.clone();
            return self.spawn(reply, |_, reply| async move {
                let attr = or_reply!(reply, cached.start_read().await);
                lent.reply_attr(reply, how, &attr);
            });
        }
        let known = self.client.known_inode(ino);
        if let Some(attr) = &known
            && !how.is_own
            && self.lent.has_rights(attr)
            && self.pages.show_if_closed(attr).is_none_or(|file| file.try_show(attr.size))
            && self.lent.is_open(ino)
        {
            return self.lent.reply_attr(reply, how, attr);
        }
        let pages = self.pages.clone();
        let lent = self.lent.clone();
        self.spawn(reply, |client, reply| async move {
            let found = match known {
                Some(attr) => Ok(attr),
                None => client.getattr(ino).await,
            };
            let attr = or_reply!(reply, found);
            if how.is_own {
                pages.show_fetched(&attr);
                return lent.reply_attr(reply, how, &attr);
            }
            lent.until_rights(&attr).await;
            if attr.kind == FileKind::Directory {
                lent.until_open(ino).await;
            } else if let Some(cached) = pages.show_if_closed(&attr) {
                or_reply!(reply, cached.show(attr.size).await);
            }
            lent.reply_attr(reply, how, &attr);
        });
    }

    /// Runs a request that creates an entry, and fails if there is one. Programs use that as a lock.
    pub(super) fn spawn_made<F>(
        &self,
        (dir, entry): (Ino, &[u8]),
        reply: Reply,
        work: impl FnOnce(Client, Name) -> F,
    ) where
        F: Future<Output = Result<Attr, Error>> + Send + 'static,
    {
        let entry = or_reply!(reply, name(entry));
        let lent = self.lent.clone();
        self.spawn_entry(reply, |client| {
            let seen = client.seen_losses();
            let made = work(client.clone(), entry.clone());
            async move {
                let attr = made.await?;
                client.secure_entries(dir, &seen).await?;
                lent.made((dir, &entry), &attr);
                Ok(attr)
            }
        });
    }

    pub(super) fn unlink(&self, caller: Caller, parent: Ino, entry: &[u8], reply: Reply) {
        let is_watch = changes::is_watch(entry);
        let checked = self.kernel_check(caller, (parent, entry), None);
        let entry = or_reply!(reply, name(entry));
        self.spawn_nothing(reply, |client| async move {
            let done = client.unlink_checked(parent, entry, checked).await;
            if is_watch { changes::refused(done) } else { done }
        });
    }

    pub(super) fn rmdir(&self, caller: Caller, parent: Ino, entry: &[u8], reply: Reply) {
        let checked = self.kernel_check(caller, (parent, entry), None);
        let entry = or_reply!(reply, name(entry));
        self.spawn_nothing(reply, |client| async move { client.rmdir_checked(parent, entry, checked).await });
    }

    pub(super) fn setattr(&self, caller: Caller, ino: Ino, set: SetAttr, reply: Reply) {
        let SetAttr { mode, uid: owner, gid, size, atime, mtime, handle } = set;
        let file = handle.and_then(|handle| self.files.get(handle)).filter(|_| size.is_some());
        let changes = AttrChanges {
            // A kernel that 0.4.0 has mounted clears set-ID bits by a mode beside the size.
            mode: mode.filter(|_| size.is_none()).map(|mode| (mode & 0o7777) as u16),
            uid: owner,
            gid,
            size,
            atime: atime.map(convert::set_time),
            mtime: mtime.map(convert::set_time),
        };
        let pages = self.pages.clone();
        let cleans_up =
            size.zip(pages.get(ino)).is_some_and(|(size, file)| file.is_cleanup(caller.thread, size));
        let (lent, recheck) = (self.lent.clone(), self.recheck(caller, ino));
        // An empty request precedes a write, which clears the bits itself. Anyone can send one with `chown(-1, -1)`.
        let may_clear = (size.is_some() && file.is_none()) || changes == AttrChanges::default();
        let kept = move |attr: &Attr| {
            if size.is_some() || attr.uid == caller.uid { after_write(caller, attr) } else { attr.mode }
        };
        self.spawn_change((caller, file.clone()), reply, move |client, reply| async move {
            if may_clear {
                or_reply!(reply, Box::pin(client.drop_bits(None, ino, &kept)).await);
            }
            let done = match (client.sharing(), file) {
                _ if cleans_up => client.getattr(ino).await,
                (Sharing::Sole, _) => recheck.set_attr_alone(&client, changes).await,
                (Sharing::Shared, Some(file)) => client.setattr_through(&file, changes).await,
                (Sharing::Shared, None) => recheck.set_attr(&client, changes).await,
            };
            let attr = or_reply!(reply, done);
            let attr = pages.show_unchecked(attr, size.is_some() && !cleans_up).await;
            lent.note(&attr, ReplyKind::Set);
            reply.attr(Duration::ZERO, &attr);
        });
    }

    pub(super) fn rename(
        &self,
        caller: Caller,
        from: (Ino, &[u8]),
        to: (Ino, &[u8]),
        flags: u32,
        reply: Reply,
    ) {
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
        let (is_watch, checked) = (changes::is_watch(from.1), self.kernel_check(caller, from, Some(to)));
        let entry = or_reply!(reply, name(from.1));
        let new_entry = or_reply!(reply, name(to.1));
        self.spawn_nothing(reply, |client| async move {
            let seen = client.seen_losses();
            let done = client.rename_checked((parent, entry), (new_parent, new_entry), mode, checked).await;
            if done.is_ok() && mode == RenameMode::NoReplace {
                client.secure_entries(new_parent, &seen).await?;
            }
            if is_watch { changes::refused(done) } else { done }
        });
    }

    pub(super) fn readdir(&self, handle: u64, offset: u64, size: u32, with_attrs: bool, reply: Reply) {
        let dir = or_bad_handle!(reply, self.dirs.get(handle));
        let lent = self.lent.clone();
        // A removal from a sticky directory is quicker if its thread has looked the entry up.
        let is_sticky = || self.client.known_inode(dir.ino).is_some_and(|attr| attr.mode & STICKY != 0);
        let offers = with_attrs && !is_sticky();
        self.spawn(reply, |client, reply| async move {
            let (mut listing, mut offer) = (Listing::new(size), lent.offer());
            let listed = dir.list(&client, offset, |line| {
                // `.` and `..` need no attributes: the kernel looks at their number only.
                let kind = line.kind();
                if !with_attrs {
                    return listing.add(line.ino.0, line.position, kind, line.name);
                }
                let needs_lookup = line.name == TRASH_NAME || sqlite::is_shared_memory(line.name);
                let entry = line.entry.filter(|_| offers && !needs_lookup);
                let known = || offer.listed((dir.ino, &entry?.name), line.ino);
                listing.add_with((line.ino.0, line.position), (kind, line.name), known)
            });
            match listed.await {
                Ok(()) => offer.reply_listing(reply, listing),
                Err(error) => reply.error(errno(&error)),
            }
        });
    }
}
