//! Taking, testing, listing and breaking locks, and guarding operations with them.
//!
//! 1. A process never gets the token of a lock that another process took after its own was lost
//!    (`tokens_are_those_of_who_asks`).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::timeout;
use wire::id::{Ino, LockGeneration, LockOwner};
use wire::meta::{FsReply, FsRequest, LockHeld, LockKind, LockPlace, LockRange, SessionClass};
use wire::status::FsError;

use super::Client;
use crate::client::file::{File, Lock, Mappings};
use crate::client::lease::guards::Guard;
use crate::error::Error;

/// [`Client::guaranteed_for`] renews a session whose last renewal is older than this.
const RENEW_AFTER: Duration = Duration::from_millis(250);

/// All locks on a file.
#[derive(Debug, Clone)]
pub struct LockList {
    /// By kind and in order of their first bytes.
    pub locks: Vec<(LockKind, LockHeld)>,
    /// The mounts that hold them.
    pub places: Vec<LockPlace>,
}

impl Client {
    /// The holders of locks on a file, in the whole cluster.
    ///
    /// # Errors
    /// If the namespace does not answer.
    pub async fn locks_on(&self, ino: Ino) -> Result<LockList, Error> {
        self.run("list-locks", ino, self.list_locks(ino)).await
    }

    /// The fencing token: the generation of the newest lock that `process` took on a file. For a process that took none
    /// (a child of the one that did): that of the only open file of this mount that holds one.
    ///
    /// # Errors
    /// [`FsError::NoAttribute`] if there is none; [`Error::LockLost`] if an open file of this mount has lost a lock on the file, and the process
    /// has taken no other since.
    pub async fn lock_token(&self, ino: Ino, process: u32) -> Result<LockGeneration, Error> {
        self.run("lock-token", ino, self.find_token(ino, process)).await
    }

    /// Breaks the lock with this generation, and returns when nothing can come through the open file that held it.
    ///
    /// # Errors
    /// [`FsError::NoAttribute`] if no lock has this generation.
    pub async fn break_lock(&self, ino: Ino, generation: LockGeneration) -> Result<(), Error> {
        let broken = async {
            match self.namespace().fs(FsRequest::BreakLock { ino, generation }).await? {
                FsReply::Done => Ok(()),
                _ => Err(Error::unexpected("the namespace", "done")),
            }
        };
        self.run("break-lock", ino, broken).await
    }

    async fn list_locks(&self, ino: Ino) -> Result<LockList, Error> {
        self.files.return_locks(ino).await;
        match self.namespace().fs(FsRequest::ListLocks { ino }).await? {
            FsReply::Locks { locks, places } => Ok(LockList { locks, places }),
            _ => Err(Error::unexpected("the namespace", "locks")),
        }
    }

    async fn find_token(&self, ino: Ino, process: u32) -> Result<LockGeneration, Error> {
        let listed = self.list_locks(ino).await?;
        let session = self.rpc().session.id();
        let here: Vec<LockHeld> =
            listed.locks.into_iter().map(|(_, lock)| lock).filter(|lock| lock.session == session).collect();
        let newest = |locks: &mut dyn Iterator<Item = &LockHeld>| locks.map(|lock| lock.generation).max();
        let live = |lock: &&LockHeld| !self.files.locks.has_lost(ino, |handle| handle == lock.handle);
        if let Some(own) = newest(&mut here.iter().filter(live).filter(|lock| lock.pid == process)) {
            return Ok(own);
        }
        if self.files.locks.has_lost(ino, |_| true) {
            return Err(Error::LockLost);
        }
        let only = here.first().is_some_and(|first| here.iter().all(|lock| lock.handle == first.handle));
        newest(&mut here.iter()).filter(|_| only).ok_or(FsError::NoAttribute.into())
    }
}

impl Client {
    /// Takes a lock. Where another owner's is in the way it is waited for, if `cancelled` is given, until that is notified.
    ///
    /// # Errors
    /// [`Error::Locked`] if it is not, or no more, waited for; [`Deadlock`](wire::status::FsError::Deadlock) and [`NoLocks`](wire::status::FsError::NoLocks);
    /// [`Error::LockLost`] if the file has lost one.
    pub async fn lock(
        &self,
        file: &Arc<File>,
        lock: Lock,
        cancelled: Option<&Notify>,
    ) -> Result<LockGeneration, Error> {
        self.run("lock", file.ino(), self.files.lock(file, lock, cancelled)).await
    }

    /// Releases an owner's locks in a range.
    ///
    /// # Errors
    /// The writes under the lock do not reach the bricks, or the namespace does not reply.
    pub async fn unlock(
        &self,
        file: &Arc<File>,
        kind: LockKind,
        owner: LockOwner,
        range: LockRange,
    ) -> Result<(), Error> {
        self.run("unlock", file.ino(), self.files.unlock(file, kind, owner, range)).await
    }

    /// A lock of another owner that is in the way, and whether it is held on this mount.
    ///
    /// # Errors
    /// If the namespace does not answer.
    pub async fn test_lock(&self, file: &Arc<File>, lock: Lock) -> Result<Option<(LockHeld, bool)>, Error> {
        let held = self.files.test_lock(file, lock).await?;
        Ok(held.map(|held| (held, held.session == self.rpc().session.id())))
    }

    /// Connects the client to the kernel of its first mount, which may also let it take lock delegations.
    pub(crate) fn follow_mappings(&self, mappings: &Arc<impl Mappings + 'static>, takes_delegations: bool) {
        let mappings = Arc::downgrade(mappings);
        // The loss of a failover client has to cost no time but that for its own locks.
        let is_patient = self.config().class == SessionClass::Standard;
        let is_wanted = self.files.mappings.set(mappings).is_ok() && takes_delegations && is_patient;
        self.files.lock_delegations.is_wanted.store(is_wanted, Ordering::SeqCst);
    }

    /// Precedes a program's lock. The generation of a lock under a delegation is no token.
    pub(crate) async fn take_lock_delegation(&self, ino: Ino) -> Result<(), Error> {
        self.run("lock", ino, self.files.take_lock_delegation(ino)).await
    }

    /// Whether the release of a lock can leave the write-back of mappings to the return of its delegation.
    pub(crate) fn has_lock_delegation(&self, ino: Ino) -> bool {
        self.files.has_lock_delegation(ino)
    }

    /// Runs `catch_up` after the grant of a lock, if another machine may have held one since it last ran.
    pub(crate) async fn after_other_holders(
        &self,
        ino: Ino,
        catch_up: impl Future<Output = Result<(), Error>>,
    ) -> Result<(), Error> {
        self.files.after_other_holders(ino, catch_up).await
    }

    /// A descriptor of the file is being closed. The kernel does not say whether it is the last one.
    pub(crate) fn note_flush(&self, file: &File) {
        self.files.locks.note_flush(file);
    }

    /// Whether locks may be held through an open file.
    pub(crate) fn has_locks(&self, file: &File) -> bool {
        self.files.locks.are_held_by(file)
    }

    /// The last step before a descriptor is closed.
    pub(crate) async fn announce_close(&self, file: &File) {
        self.files.announce_close(file).await;
    }

    /// The guard of the lock on `ino` that one of `processes` has taken.
    pub(crate) fn guard(&self, ino: Ino, processes: &[u32]) -> Result<Arc<Guard>, Error> {
        self.files.guard(ino, processes)
    }

    /// For how long from now no other client can get the guard's lock, unless it breaks it.
    ///
    /// # Errors
    /// [`Error::LockLost`] if the guard has ended.
    pub(crate) async fn guaranteed_for(&self, guard: &Guard) -> Result<Duration, Error> {
        let session = &self.rpc().session;
        let renewed = session.renewed.notified();
        if session.unheard_for() > RENEW_AFTER && !guard.has_ended() {
            session.hurry.notify_one();
            // Without a renewal the answer is a shorter time.
            let _ = timeout(RENEW_AFTER, renewed).await;
        }
        // Read first: a new session ends the guard before it resets the time.
        let left = session.guaranteed_for();
        if guard.has_ended() { Err(Error::LockLost) } else { Ok(left) }
    }

    /// Whether an owner may hold locks of a kind on a file.
    pub fn may_hold(&self, ino: Ino, kind: LockKind, owner: LockOwner) -> bool {
        self.files.locks.may_hold(ino, kind, owner)
    }
}
