//! The leader's volatile state about sessions. Renewals and repeated requests rebuild it after an election.

pub mod access_grants;
pub mod closings;
pub mod delegations;
pub mod deposits;
pub mod lock_waits;
pub mod opens;
pub mod read_leases;
pub mod recall_notifiers;
pub mod sessions;
pub mod write_leases;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{RwLock, watch};
use tokio::time::Instant;
use wire::id::{Ino, MapEpoch, SessionId};
use wire::map::ClusterMap;
use wire::meta::{CredentialInfo, WORKER_MOUNT};

use crate::coherence::leader::access_grants::AccessGrants;
use crate::coherence::leader::closings::Closings;
use crate::coherence::leader::delegations::DelegationTable;
use crate::coherence::leader::deposits::Deposits;
use crate::coherence::leader::lock_waits::LockWaits;
use crate::coherence::leader::opens::Opens;
use crate::coherence::leader::read_leases::ReadLeases;
use crate::coherence::leader::recall_notifiers::RecallNotifiers;
use crate::coherence::leader::sessions::Sessions;
use crate::coherence::leader::write_leases::WriteLeases;
use crate::coherence::replicated;
use crate::command::effects::Effects;
use crate::config::Config;
use crate::context::Context;
use crate::error::Error;
use crate::store::records::{Session, decode};
use crate::store::{Batch, Read, WriteObserver, keys};

/// After the state machine has rejected another session's change to a delegated directory, an unresponsive holder can
/// lose its delegations for this long.
const REVOCATION_WINDOW: Duration = Duration::from_secs(2);

/// The tables and signals that the requests of [`crate::coherence`] share.
pub struct State {
    /// The last renewal of each session.
    pub(super) sessions: Mutex<Sessions>,
    /// The files that each session has open.
    pub(super) opens: Mutex<Opens>,
    /// The requests that wait for a lock.
    pub(super) lock_waits: Mutex<LockWaits>,
    /// The open files that hold locks and may just have been closed.
    pub(super) closings: Mutex<Closings>,
    /// The sessions that must release a broken lock, each with the time of the first recall.
    pub(super) broken_locks: Mutex<BTreeMap<SessionId, Instant>>,
    /// Counts the batches that released locks. A request that waits for a release checks again at each increment.
    pub(super) locks_released: watch::Sender<u64>,
    /// The inodes that each session may cache.
    pub(super) read_leases: Mutex<ReadLeases>,
    /// Counts acknowledged recalls of read leases. A blocked reply checks its leases again at each increment.
    pub(super) recalls_acknowledged: watch::Sender<u64>,
    /// The queues for write leases, and the undelivered recalls and glimpses.
    pub(super) write_leases: Mutex<WriteLeases>,
    /// The holder of each delegation, and the undelivered recalls.
    pub(super) delegations: Mutex<DelegationTable>,
    /// The delegated operations that are not flushed yet. Locked before `delegations`.
    pub(super) deposits: Mutex<Deposits>,
    /// Counts ended sessions, changes of delegations and write leases, and reports of open files. A request that waits
    /// for another session checks again at each increment.
    pub(super) releases: watch::Sender<u64>,
    /// Wakes a session's long poll when it has a recall or a glimpse.
    pub(super) recall_notifiers: RecallNotifiers,
    /// The volumes whose writers are paused, each with the number of snapshots that wait for that.
    pub(super) pauses: watch::Sender<BTreeMap<Ino, usize>>,
    /// The clock of access grants, and the recent write grants.
    pub(super) access_grants: Mutex<AccessGrants>,
    /// Snapshots and clones hold it for reading while they share data. The issue of a write grant holds it for writing.
    pub(super) sharing: RwLock<()>,
}

impl State {
    /// The state before the first leader term.
    pub fn new(config: &Config) -> Self {
        Self {
            sessions: Mutex::new(Sessions::new(config.session_ttls(), MapEpoch(0))),
            opens: Mutex::default(),
            lock_waits: Mutex::default(),
            closings: Mutex::default(),
            broken_locks: Mutex::default(),
            locks_released: watch::Sender::new(0),
            read_leases: Mutex::default(),
            recalls_acknowledged: watch::Sender::new(0),
            write_leases: Mutex::default(),
            delegations: Mutex::default(),
            deposits: Mutex::default(),
            releases: watch::Sender::new(0),
            recall_notifiers: RecallNotifiers::default(),
            pauses: watch::Sender::new(BTreeMap::new()),
            access_grants: Mutex::new(AccessGrants::new(false, Instant::now())),
            sharing: RwLock::default(),
        }
    }

    /// Applies a batch's effects on sessions and on what they hold, before its map is published.
    pub fn observe_sessions(&self, effects: &Effects, now: Instant) {
        for &(session, class) in &effects.begun {
            self.sessions.lock().began(session, class, now);
        }
        for &session in &effects.ended {
            self.sessions.lock().ended(session);
            self.opens.lock().end_session(session);
            self.write_leases.lock().ended(session);
            self.deposits.lock().ended(session);
        }
        if let Some(holders) = &effects.delegations {
            self.delegations.lock().set_holders(holders.clone());
        }
        if !effects.ended.is_empty() || effects.delegations.is_some() || effects.released {
            self.releases.send_modify(|n| *n += 1);
        }
    }

    /// Applies a batch's effects on locks and recalls, after its map is published.
    pub fn observe_conflicts(&self, effects: &Effects, now: Instant) {
        if !effects.unlocked.is_empty() {
            self.locks_released.send_modify(|n| *n += 1);
        }
        for &ino in &effects.unlocked {
            self.lock_waits.lock().wake(ino);
        }
        for &session in &effects.recalled {
            self.broken_locks.lock().entry(session).or_insert(now);
            self.recall_notifiers.notify(session);
        }
        if !effects.needed_delegations.is_empty() {
            // The rejected client repeats its request.
            let holders = self.delegations.lock().recall(None, &effects.needed_delegations);
            for holder in holders {
                self.sessions.lock().request_revocation(holder, now + REVOCATION_WINDOW);
                self.recall_notifiers.notify(holder);
            }
        }
    }

    pub(super) fn reset(&self, ctx: &Context, map: &ClusterMap, first_number: u64) -> Result<(), Error> {
        let mut sessions = Sessions::new(ctx.config.session_ttls(), map.epoch);
        for (key, value) in ctx.db.all(b"S")? {
            let session = SessionId(keys::first(&key).unwrap_or_default());
            sessions.restore(session, replicated::sessions::class(&*ctx.db, session)?, Instant::now());
            if decode::<Session>(&key, &value)?.mount == WORKER_MOUNT {
                sessions.add_copy_worker(session);
            }
        }
        let mut broken_locks = BTreeMap::new();
        for (key, _) in ctx.db.all(b"B")? {
            broken_locks.insert(SessionId(keys::first(&key).unwrap_or_default()), Instant::now());
        }
        *self.broken_locks.lock() = broken_locks;
        *self.sessions.lock() = sessions;
        *self.write_leases.lock() = WriteLeases::new(first_number);
        self.read_leases.lock().begin_term(map.reign);
        *self.delegations.lock() = inherited_delegations(&*ctx.db)?;
        *self.opens.lock() = Opens::default();
        *self.deposits.lock() = Deposits::default();
        let has_inherited = has_restricted_credential(&*ctx.db)?;
        *self.access_grants.lock() = AccessGrants::new(has_inherited, Instant::now());
        Ok(())
    }
}

/// The delegations of earlier leader terms. Each covers its files, because only the old leader knew which of them did.
fn inherited_delegations(state: &dyn Read) -> Result<DelegationTable, Error> {
    let holders = replicated::delegations::read(state)?;
    let mut table = DelegationTable::default();
    for &dir in holders.keys() {
        table.cover(dir, &replicated::delegations::files_in(state, dir)?);
    }
    table.set_holders(Arc::new(holders));
    Ok(table)
}

/// Whether the register has a credential that can get write grants. An unreadable record counts as one.
fn has_restricted_credential(state: &dyn Read) -> Result<bool, Error> {
    let gets_grants = |info: CredentialInfo| info.restrictions.hides_files() && !info.restrictions.read_only;
    Ok(state
        .all(keys::CREDENTIALS)?
        .iter()
        .any(|(key, value)| decode(key, value).ok().is_none_or(gets_grants)))
}

impl WriteObserver for State {
    fn changing(&self, batch: &Batch<'_>) {
        self.read_leases.lock().begin_change(batch, Instant::now());
    }

    fn changed(&self, batch: &Batch<'_>) {
        self.read_leases.lock().end_change(&batch.inodes);
    }
}
