//! Lock requests. A signal interrupts a wait for a lock.

use rustix::io::Errno;
use wire::meta::LockKind;

use super::Adapter;
use crate::client::{File, Lock};
use crate::error::Error;
use crate::mount::convert::errno;
use crate::mount::kernel::{self, Reply};
use crate::mount::{sqlite, writers};

impl Adapter {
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

    pub(super) fn set_lock(&self, asked: kernel::Lock, wait: bool, reply: Reply) {
        let file = or_bad_handle!(reply, self.files.get(asked.handle));
        let kernel::Lock { kind, owner, range, mode, pid, .. } = asked;
        let Some(mode) = mode else {
            self.spawn_nothing(reply, |client| async move { client.unlock(&file, kind, owner, range).await });
            return;
        };
        // Only a handle for writing can take a lock that conflicts with an announcement.
        let is_announced = kind == LockKind::Range && writers::is_announced(&self.client, &file);
        let range = if is_announced { writers::below_announcements(range) } else { range };
        let (reply, cancel) = reply.later_unless_interrupted(&self.interrupts);
        let client = self.client.clone();
        let checks_claim = self.needs_claim_check(&file, kind);
        self.client.runtime().spawn(async move {
            if checks_claim && let Err(number) = sqlite::ensure_unclaimed(&client, &file, "lock").await {
                return reply.error(number);
            }
            let lock = Lock { kind, owner, range, mode, pid };
            match client.lock(&file, lock, wait.then_some(&*cancel)).await {
                Ok(_) => reply.ok(),
                Err(Error::Locked) if wait => reply.error(Errno::INTR),
                Err(error) => reply.error(errno(&error)),
            }
        });
    }
}
