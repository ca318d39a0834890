//! Requests about directory entries and attributes.

use rustix::fs::RenameFlags;
use rustix::io::Errno;
use wire::id::Ino;
use wire::meta::{Attr, AttrChanges, FileKind, KernelCheck, RenameMode};

use super::Adapter;
use crate::client::{Change, Client};
use crate::config::Sharing;
use crate::error::Error;
use crate::mount::caching::Validity;
use crate::mount::convert::{self, errno, name};
use crate::mount::kernel::{Listing, Operation, Reply, SetAttr};
use crate::mount::lent::LookupKind;
use crate::mount::lookups::{Caller, PendingLookup};
use crate::mount::{changes, sqlite};

impl Adapter {
    /// Replies through `answer` with attributes from the client's cache.
    fn tell_known(&self, attr: &Attr, asked: LookupKind, answer: impl FnOnce(Validity)) {
        let Some(lent) = self.lent.get() else { return answer(self.valid(attr.ino)) };
        lent.tell(&self.client, attr, asked, |directories| answer(Validity { directories, ..self.valid }));
    }

    /// Runs a lookup, and replies with the entry.
    fn spawn_found<F>(&self, valid: Validity, reply: Reply, work: impl FnOnce(Client) -> F)
    where
        F: Future<Output = Result<Attr, Error>> + Send + 'static,
    {
        self.spawn_entry_for(valid, Error::errno_of_name, reply, work);
    }

    /// Whether another client could change an entry so that the kernel would have rejected this caller.
    fn needs_recheck(&self, caller: Caller) -> bool {
        self.sharing == Sharing::Shared && caller.uid != 0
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
        match entry {
            // Asked for by NFS servers that come back with an old handle.
            b".." if parent != self.root => {
                self.spawn_entry(reply, |client| async move { client.lookup_parent(parent).await });
            }
            b"." | b".." => self.spawn_entry(reply, |client| async move { client.getattr(parent).await }),
            _ => {
                let is_watch = changes::is_watch(entry);
                let in_trash = self.in_trash.has_name(parent, entry);
                let thread = caller.thread;
                let pending = match self.needs_recheck(caller) {
                    true => self.lookups.begin(caller, (parent, entry)),
                    false => PendingLookup::default(),
                };
                let shared_memory =
                    sqlite::is_shared_memory(entry).then(|| (self.shared_memory.clone(), self.files.clone()));
                let entry = or_reply!(reply, name(entry));
                let by_name = self.by_name.clone();
                let note = move |ino| {
                    by_name.found(thread, ino);
                    shared_memory.iter().for_each(|(files, open)| files.add(ino, open));
                };
                if in_trash && !is_watch {
                    let known = self.in_trash.clone();
                    return self.spawn_found(Validity::NONE, reply, |client| async move {
                        let found = pending.finish(client.lookup(parent, entry).await)?;
                        note(found.ino);
                        if found.kind == FileKind::Directory {
                            known.add(found.ino);
                        }
                        Ok(found)
                    });
                }
                match self.client.known_name(parent, &entry) {
                    Some(Some(attr)) if !is_watch => {
                        note(attr.ino);
                        pending.found(Some(&attr));
                        self.pages.show(&attr);
                        return self.tell_known(&attr, LookupKind::ByName, |valid| {
                            valid.entry(self.root, reply, &attr)
                        });
                    }
                    Some(None) if !is_watch => {
                        pending.found(None);
                        return reply.error(Errno::NOENT);
                    }
                    _ => {}
                }
                let same_call = self.same_call.clone();
                self.spawn_found(self.valid, reply, |client| async move {
                    if is_watch {
                        return changes::lookup(&client, parent, entry).await;
                    }
                    let changes = client.changes();
                    let found = pending.finish(client.lookup(parent, entry).await)?;
                    note(found.ino);
                    same_call.tell(thread, found.ino, (found.clone(), changes));
                    Ok(found)
                });
            }
        }
    }

    pub(super) fn getattr(&self, caller: Caller, ino: Ino, asked: &Operation<'_>, reply: Reply) {
        let (valid, extended) = (self.valid(ino), matches!(asked, Operation::StatX));
        if self.sharing == Sharing::Shared
            && matches!(asked, Operation::GetAttr { for_itself: true })
            && let Some(cached) = self.pages.get(ino)
        {
            return match cached.try_start_read() {
                Some(attr) => valid.attr(false, reply, &attr),
                None => self.spawn(reply, |_, reply| async move {
                    let attr = or_reply!(reply, cached.start_read().await);
                    valid.attr(false, reply, &attr);
                }),
            };
        }
        let known = self.client.known_inode(ino);
        let is_shown =
            |attr: &&Attr| self.pages.show_if_closed(attr).is_none_or(|file| file.try_show(attr.size));
        if let Some(attr) = known.as_ref().filter(is_shown) {
            return self.tell_known(attr, LookupKind::ByNumber, |valid| valid.attr(extended, reply, attr));
        }
        let (removed, pages) = (self.removed.clone(), self.pages.clone());
        let is_fetching = self.kernel.is_fetching(caller.thread);
        self.spawn(reply, |client, reply| async move {
            let found = match known {
                Some(attr) => Ok(attr),
                None => client.getattr(ino).await,
            };
            match found {
                Ok(attr) => {
                    if is_fetching {
                        pages.show(&attr);
                    } else if let Some(cached) = pages.show_if_closed(&attr) {
                        or_reply!(reply, cached.show(attr.size).await);
                    }
                    valid.attr(extended, reply, &attr);
                }
                Err(error) => match removed.get(ino).filter(|_| error.is_gone()) {
                    Some(left) => valid.attr(extended, reply, &left),
                    None => reply.error(errno(&error)),
                },
            }
        });
    }

    pub(super) fn unlink(&self, caller: Caller, parent: Ino, entry: &[u8], reply: Reply) {
        let (is_watch, checked) =
            (changes::is_watch(entry), self.kernel_check(caller, (parent, entry), None));
        let entry = or_reply!(reply, name(entry));
        self.spawn_nothing(reply, |client| async move {
            let done = client.unlink_checked(parent, entry, checked).await;
            if is_watch { changes::refused(done) } else { done }
        });
    }

    pub(super) fn rmdir(&self, caller: Caller, parent: Ino, entry: &[u8], reply: Reply) {
        let checked = self.kernel_check(caller, (parent, entry), None);
        let entry = or_reply!(reply, name(entry));
        if self.sharing == Sharing::Sole {
            // The kernel keeps the removed directory's attributes itself.
            return self.spawn_nothing(reply, |client| async move { client.rmdir(parent, entry).await });
        }
        // The entry is usually cached, because the kernel has just looked it up.
        let known = self.client.known_name(parent, &entry).flatten();
        let removed = self.removed.clone();
        self.spawn_nothing(reply, |client| async move {
            let attr = match known {
                Some(attr) => attr,
                None => client.lookup(parent, entry.clone()).await?,
            };
            client.rmdir_checked(parent, entry, checked).await?;
            removed.note(attr, client.now());
            Ok(())
        });
    }

    pub(super) fn setattr(&self, caller: Caller, ino: Ino, set: SetAttr, reply: Reply) {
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
        let (sharing, valid, pages) = (self.sharing, self.valid(ino), self.pages.clone());
        let cleans_up =
            size.zip(pages.get(ino)).is_some_and(|(size, file)| file.is_cleanup(caller.thread, size));
        self.spawn_change((caller.uid, file.clone()), reply, move |client, reply| async move {
            let done = match (sharing, file) {
                _ if cleans_up => client.getattr(ino).await,
                (Sharing::Sole, _) => client.setattr_behind(ino, changes).await,
                (Sharing::Shared, Some(file)) => client.setattr_through(&file, changes).await,
                (Sharing::Shared, None) => client.setattr(ino, changes).await,
            };
            let attr = or_reply!(reply, done);
            let change = Change::Attributes { size: attr.size, truncates: size.is_some() && !cleans_up };
            if let Some(dropped) = pages.show_if_closed(&attr).and_then(|file| file.changed(change)) {
                dropped.await;
            }
            reply.attr(valid.of(attr.kind), &attr);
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
            let done = client.rename_checked((parent, entry), (new_parent, new_entry), mode, checked).await;
            if is_watch { changes::refused(done) } else { done }
        });
    }

    pub(super) fn readdir(&self, handle: u64, offset: u64, size: u32, with_attrs: bool, reply: Reply) {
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
}
