//! Requests about the [watch file](crate::mount::changes) of a directory.

use std::sync::Arc;
use std::time::Duration;

use rustix::fs::OFlags;
use rustix::io::Errno;
use tokio::time::timeout;
use wire::id::{Ino, JournalIndex};
use wire::meta::ACL_ACCESS;

use super::Adapter;
use crate::error::Error;
use crate::mount::changes::{Polled, Source, WatchHandle, attr_of};
use crate::mount::convert::errno;
use crate::mount::kernel::{self, Operation, Reply, Request};
use crate::mount::lent::ReplyKind;

/// The pause after a failed request.
const AGAIN: Duration = Duration::from_secs(1);
/// The time limit of a non-blocking fetch, because the namespace may be down.
const LOOK: Duration = Duration::from_secs(1);

/// Waits for more events. If the namespace is unreachable, it pauses and returns without any.
async fn fetch(source: &Source, watch: &WatchHandle) -> Result<(), Error> {
    let after = watch.after();
    let wait = watch.polls.lock().begin();
    match source.events(watch.dir, Some(after), wait).await {
        Ok(told) => {
            if told.changes.is_empty() {
                watch.polls.lock().was_quiet(wait);
            }
            watch.absorb(after, &told);
            Ok(())
        }
        // No events are lost by waiting for the next leader.
        Err(Error::Deadline { .. } | Error::Net(_)) => {
            tokio::time::sleep(AGAIN).await;
            Ok(())
        }
        Err(error) => Err(error),
    }
}

/// Fetches the events that are available without waiting.
async fn look(source: &Source, watch: &WatchHandle) -> Result<(), Error> {
    let after = watch.after();
    if let Ok(told) = timeout(LOOK, source.events(watch.dir, Some(after), Duration::ZERO)).await {
        watch.absorb(after, &told?);
    }
    Ok(())
}

/// Fetches events until there are some, and then wakes the poller.
async fn look_out(source: Source, watch: Arc<WatchHandle>) {
    loop {
        if let Some(polled) = watch.lookout() {
            source.kernel.wake(polled);
            return;
        }
        let fetched = tokio::select! {
            biased;
            () = watch.closed.notified() => return,
            fetched = fetch(&source, &watch) => fetched,
        };
        if let Err(error) = fetched {
            // The next read reports the error.
            tracing::debug!(directory = %watch.dir, %error, "could not wait for change events");
            tokio::time::sleep(AGAIN).await;
        }
    }
}

impl Adapter {
    /// A request about the watch of a directory.
    pub(super) fn watch(&self, dir: Ino, request: &Request<'_>, reply: Reply) {
        use Operation as O;
        match request.operation {
            O::Lookup { name: b"." } => {
                self.spawn_entry(reply, |client| async move { Ok(attr_of(&client.getattr(dir).await?)) });
            }
            O::Lookup { name: b".." } => {
                self.spawn_entry(reply, |client| async move { client.getattr(dir).await });
            }
            O::Lookup { .. } => reply.error(Errno::NOTDIR),
            O::GetAttr { .. } => self.stat_watch((dir, request.pid), false, reply),
            O::StatX => self.stat_watch((dir, request.pid), true, reply),
            O::Open { flags } => self.open_watch(dir, flags, reply),
            O::Read { handle, size, flags, .. } => self.read_watch(handle, size as usize, flags, reply),
            O::Poll { handle, waits } => self.poll_watch(handle, waits, reply),
            O::IoCtl { handle, command, data, .. } => self.order_watch(handle, command, data, reply),
            O::Release { handle } => {
                if let Some(watch) = self.watches.remove(handle) {
                    watch.closed.notify_one();
                }
                reply.ok();
            }
            O::Flush { .. } | O::Fsync { .. } => reply.ok(),
            O::StatFs => self.statfs(dir, reply),
            // The kernel also checks the directory's ACL.
            O::GetXattr { name, size } if name == ACL_ACCESS => self.getxattr((dir, 0, 0), name, size, reply),
            O::GetXattr { .. } => reply.error(Errno::NODATA),
            O::ListXattr { size: 0 } => reply.count(0),
            O::ListXattr { .. } => reply.data(&[]),
            O::GetLock(_) | O::SetLock { .. } => reply.error(Errno::NOLCK),
            O::SetAttr(_) | O::SetXattr { .. } | O::RemoveXattr { .. } => reply.error(Errno::PERM),
            _ => reply.error(Errno::OPNOTSUPP),
        }
    }

    fn source(&self, reply: &Reply) -> Source {
        Source { client: self.client.clone(), kernel: reply.notifier(), root: self.root }
    }

    fn stat_watch(&self, (dir, thread): (Ino, u32), extended: bool, reply: Reply) {
        let lent = self.lent.clone();
        let is_own = self.kernel.is_own_thread(thread);
        self.spawn(reply, |client, reply| async move {
            let attr = match client.getattr(dir).await {
                Ok(dir) => attr_of(&dir),
                Err(error) => return reply.error(errno(&error)),
            };
            if !is_own {
                lent.until_rights(&attr).await;
            }
            lent.note(&attr, ReplyKind::ByNumber);
            if extended { reply.statx(Duration::ZERO, &attr) } else { reply.attr(Duration::ZERO, &attr) }
        });
    }

    fn open_watch(&self, dir: Ino, flags: u32, reply: Reply) {
        let flags = OFlags::from_bits_retain(flags);
        if flags & OFlags::RWMODE != OFlags::RDONLY || flags.contains(OFlags::TRUNC) {
            return reply.error(Errno::PERM);
        }
        let watches = self.watches.clone();
        let source = self.source(&reply);
        self.spawn(reply, |_, reply| async move {
            match source.events(dir, None, Duration::ZERO).await {
                Ok(now) => {
                    let handle = watches.insert(Arc::new(WatchHandle::new(dir, now.until)));
                    let flags = kernel::OPEN_DIRECT | kernel::OPEN_STREAM | kernel::OPEN_NO_FLUSH;
                    if !reply.opened(handle, flags) {
                        watches.remove(handle);
                    }
                }
                Err(error) => reply.error(errno(&error)),
            }
        });
    }

    fn read_watch(&self, handle: u64, room: usize, flags: u32, reply: Reply) {
        let Some(watch) = self.watches.get(handle) else { return reply.error(Errno::BADF) };
        let waits = !OFlags::from_bits_retain(flags).contains(OFlags::NONBLOCK);
        let (reply, cancel) = reply.later_unless_interrupted(self.interrupts());
        let source = self.source(&reply);
        let mut ending = self.ending.subscribe();
        self.client.runtime().spawn(async move {
            let mut looked = false;
            loop {
                if watch.give(room, |bytes| reply.try_data(bytes)) {
                    return;
                }
                if looked && !waits {
                    return reply.error(Errno::AGAIN);
                }
                looked = true;
                let more =
                    async { if waits { fetch(&source, &watch).await } else { look(&source, &watch).await } };
                tokio::select! {
                    biased;
                    () = cancel.notified() => return reply.error(Errno::INTR),
                    // The error that every call gets after the mount has ended.
                    _ = ending.wait_for(|ending| *ending) => return reply.error(Errno::NOTCONN),
                    fetched = more => if let Err(error) = fetched {
                        return reply.error(errno(&error));
                    },
                }
            }
        });
    }

    fn poll_watch(&self, handle: u64, waits: Option<u64>, reply: Reply) {
        let Some(watch) = self.watches.get(handle) else { return reply.error(Errno::BADF) };
        if let Polled::Ready { ended } = watch.poll(None) {
            return reply.readable(ended);
        }
        let source = self.source(&reply);
        self.spawn(reply, |client, reply| async move {
            if let Err(error) = look(&source, &watch).await {
                // Report the file as readable, so that a read returns the error.
                tracing::debug!(directory = %watch.dir, %error, "could not poll for change events");
                return reply.readable(true);
            }
            match watch.poll(waits) {
                Polled::Ready { ended } => reply.readable(ended),
                Polled::Nothing { look_out: begins } => {
                    reply.not_readable();
                    if begins {
                        client.runtime().spawn(look_out(source, watch));
                    }
                }
            }
        });
    }

    fn order_watch(&self, handle: u64, command: u32, data: &[u8], reply: Reply) {
        let Some(watch) = self.watches.get(handle) else { return reply.error(Errno::BADF) };
        match (command, <[u8; 8]>::try_from(data)) {
            (kernel::WATCH_FROM, Ok(after)) => {
                watch.begin_after(JournalIndex(u64::from_ne_bytes(after)));
                reply.ordered(&[]);
            }
            (kernel::WATCH_POSITION, _) => reply.ordered(&watch.after().0.to_ne_bytes()),
            _ => reply.error(Errno::NOTTY),
        }
    }
}
