//! Lock requests. A signal interrupts a wait for a lock.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use rustix::io::Errno;
use tokio::sync::Notify;
use wire::meta::LockKind;

use super::Adapter;
use crate::client::{Client, File, Lock};
use crate::error::Error;
use crate::mount::convert::errno;
use crate::mount::kernel::{self, Reply};
use crate::mount::locks::order::LockOrder;
use crate::mount::locks::{lmdb, sqlite, writers};

/// Takes a lock for a program. See [`Client::lock`] for `cancelled`.
async fn take(
    client: &Client,
    file: &Arc<File>,
    lock: Lock,
    caller: &LockOrder,
    cancelled: Option<&Notify>,
) -> Result<(), Error> {
    client.take_lock_delegation(file.ino()).await?;
    // A conversion lets other processes in.
    let may_convert = client.may_hold(file.ino(), lock.kind, lock.owner);
    if may_convert {
        caller.before_release(file.ino()).await?;
    }
    lmdb::before_lock(client, file, lock, caller).await?;
    client.lock(file, lock, cancelled).await?;
    let prepare = async {
        lmdb::after_lock(client, file, lock, caller, cancelled.is_some()).await?;
        caller.after_grant(file.ino()).await
    };
    let prepared = prepare.await;
    // The program believes that it has no new lock. An earlier one of the same range has to stay.
    if prepared.is_err() && !may_convert {
        client.unlock(file, lock.kind, lock.owner, lock.range).await?;
    }
    prepared
}

impl Adapter {
    pub(super) fn lock_order(&self, thread: u32) -> LockOrder {
        LockOrder { thread, ..LockOrder::clone(&self.lock_order) }
    }

    /// Whether a lock may come from SQLite, on shared memory that its open has not claimed.
    fn needs_claim_check(&self, file: &File, kind: LockKind) -> bool {
        kind == LockKind::Range && !file.options().write && self.shared_memory.has(file.ino())
    }

    pub(super) fn get_lock(&self, asked: kernel::Lock, reply: Reply) {
        let file = or_bad_handle!(reply, self.files.get(asked.handle));
        let kernel::Lock { kind, owner, range, mode, pid, .. } = asked;
        let Some(mode) = mode else { return reply.error(Errno::INVAL) };
        let range = if kind == LockKind::Range { writers::below_announcements(range) } else { range };
        let checks_claim = self.needs_claim_check(&file, kind);
        self.spawn(reply, |client, reply| async move {
            // SQLite tests a lock first. It reports an error of the test at once, and would retry a refused lock.
            if checks_claim && let Err(number) = sqlite::ensure_unclaimed(&client, &file, "lock").await {
                return reply.error(number);
            }
            match client.test_lock(&file, Lock { kind, owner, range, mode, pid }).await {
                // Processes of other machines have no number here.
                Ok(Some((held, here))) => reply.lock(Some(&held), if here { held.pid } else { 0 }),
                Ok(None) => reply.lock(None, 0),
                Err(error) => reply.error(errno(&error)),
            }
        });
    }

    pub(super) fn set_lock(&self, thread: u32, asked: kernel::Lock, wait: bool, reply: Reply) {
        let file = or_bad_handle!(reply, self.files.get(asked.handle));
        let kernel::Lock { kind, owner, range, mode, pid, .. } = asked;
        let caller = self.lock_order(thread);
        let Some(mode) = mode else {
            file.may_initialise.store(false, Ordering::Relaxed);
            return self.spawn_nothing(reply, |client| async move {
                let written = caller.before_release(file.ino()).await;
                client.unlock(&file, kind, owner, range).await.and(written)
            });
        };
        // Only a handle for writing can take a lock that conflicts with an announcement.
        let is_announced = kind == LockKind::Range && writers::is_announced(&self.client, &file);
        let range = if is_announced { writers::below_announcements(range) } else { range };
        let (reply, cancel) = reply.later_unless_interrupted(&self.interrupts);
        let checks_claim = self.needs_claim_check(&file, kind);
        self.spawn(reply, |client, reply| async move {
            if checks_claim && let Err(number) = sqlite::ensure_unclaimed(&client, &file, "lock").await {
                return reply.error(number);
            }
            let lock = Lock { kind, owner, range, mode, pid };
            match take(&client, &file, lock, &caller, wait.then_some(&*cancel)).await {
                Ok(()) => reply.ok(),
                Err(Error::Locked) if wait => reply.error(Errno::INTR),
                Err(error) => reply.error(errno(&error)),
            }
        });
    }
}
