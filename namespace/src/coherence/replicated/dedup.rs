//! The deduplication table: the last delegated step that each client has flushed. If a reply is lost together with the
//! session, the client flushes the same steps again in a new session.
//!
//! 1. A step is applied or rejected once (`flush_repeated_in_a_new_session_changes_nothing`).
//! 2. A clean unmount deletes the client's record, and a new incarnation replaces it. Beyond [`MAX_CLIENTS`] records,
//!    the oldest is deleted (`deduplication_table_is_bounded`).

use wire::id::{BootId, NodeId, SessionId};
use wire::meta::MAX_FLUSH_STEPS;
use wire::status::{FsError, Status};

use crate::store::records::{DedupRecord, Session};
use crate::store::{Read, keys};
use crate::txn::{Txn, TxnResult};

/// The most clients in the table.
pub const MAX_CLIENTS: usize = 4096;

/// A flush in progress, with the client's record from before it.
#[derive(Debug)]
pub struct NumberedFlush {
    client: NodeId,
    /// The number of the flush's first step.
    first: u64,
    previous: DedupRecord,
}

impl NumberedFlush {
    /// Starts a flush whose first step has the number `first`.
    pub fn begin(txn: &Txn<'_>, session: SessionId, incarnation: BootId, first: u64) -> TxnResult<Self> {
        if first == 0 || first.checked_add(MAX_FLUSH_STEPS as u64).is_none() {
            return Err(Status::Malformed.into());
        }
        let record: Session = txn.load(&keys::session(session))?.ok_or(Status::SessionGone)?;
        let known: Option<DedupRecord> = txn.load(&keys::dedup(record.client))?;
        let previous = match known {
            Some(known) if known.incarnation == incarnation => known,
            _ => DedupRecord { incarnation, upto: 0, rejected: Vec::new(), at: txn.at },
        };
        Ok(Self { client: record.client, first, previous })
    }

    /// The result of the step at this index of the flush, if an earlier flush has applied or rejected it.
    pub fn earlier_result(&self, number: u32) -> Option<Result<(), FsError>> {
        let step = self.first + u64::from(number);
        if step > self.previous.upto {
            return None;
        }
        let rejected = self.previous.rejected.iter().find(|(rejected, _)| *rejected == step);
        Some(rejected.map_or(Ok(()), |(_, error)| Err(*error)))
    }

    /// Records the count of flushed steps, and those that were rejected.
    pub fn end(self, txn: &mut Txn<'_>, steps: usize, failures: &[(u32, FsError)]) -> TxnResult<()> {
        let key = keys::dedup(self.client);
        if txn.get(&key)?.is_none() {
            txn.evict_oldest(keys::DEDUP, MAX_CLIENTS, |record: DedupRecord| record.at)?;
        }
        let upto = self.previous.upto.max(self.first - 1 + steps as u64);
        let step = |number: u32| self.first + u64::from(number);
        let rejected = failures.iter().map(|(number, error)| (step(*number), *error)).collect();
        txn.put(key, &DedupRecord { incarnation: self.previous.incarnation, upto, rejected, at: txn.at })
    }
}

/// Deletes the record of a client that has flushed everything and unmounted.
pub fn forget(txn: &mut Txn<'_>, client: NodeId) {
    txn.delete(keys::dedup(client));
}
