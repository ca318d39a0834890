//! The deduplication table: the last delegated step that each client has flushed. If a reply is lost together with the
//! session, the client flushes the same steps again in a new session.
//!
//! 1. A step is applied or rejected once (`an_answer_lost_with_the_session_repeats_nothing`).
//! 2. A clean unmount deletes the client's record, and a new incarnation replaces it. Beyond [`MAX_CLIENTS`] records,
//!    the oldest is deleted (`tellers_are_forgotten`).

use wire::id::{BootId, NodeId, SessionId};
use wire::meta::MAX_STEPS;
use wire::status::{FsError, Status};

use crate::store::records::{Session, Teller};
use crate::store::{Read, keys};
use crate::txn::{Do, Txn};

/// The most clients in the table.
pub const MOST: usize = 4096;

/// A flush in progress, with the client's record from before it.
#[derive(Debug)]
pub struct Telling {
    client: NodeId,
    /// The number of the flush's first step.
    first: u64,
    previous: Teller,
}

impl Telling {
    /// Starts a flush whose first step has the number `first`.
    pub fn begin(txn: &Txn<'_>, session: SessionId, incarnation: BootId, first: u64) -> Do<Self> {
        if first == 0 || first.checked_add(MAX_STEPS as u64).is_none() {
            return Err(Status::Malformed.into());
        }
        let record: Session = txn.load(&keys::session(session))?.ok_or(Status::SessionGone)?;
        let known: Option<Teller> = txn.load(&keys::teller(record.client))?;
        let previous = match known {
            Some(known) if known.life == incarnation => known,
            _ => Teller { life: incarnation, upto: 0, refused: Vec::new(), at: txn.at },
        };
        Ok(Self { client: record.client, first, previous })
    }

    /// The result of the step at this index of the flush, if an earlier flush has applied or rejected it.
    pub fn answer(&self, number: u32) -> Option<Result<(), FsError>> {
        let step = self.first + u64::from(number);
        if step > self.previous.upto {
            return None;
        }
        let rejected = self.previous.refused.iter().find(|(rejected, _)| *rejected == step);
        Some(rejected.map_or(Ok(()), |(_, error)| Err(*error)))
    }

    /// Records the count of flushed steps, and those that were rejected.
    pub fn end(self, txn: &mut Txn<'_>, steps: usize, failures: &[(u32, FsError)]) -> Do<()> {
        let key = keys::teller(self.client);
        if txn.get(&key)?.is_none() {
            txn.make_room(keys::TELLERS, MOST, |record: Teller| record.at)?;
        }
        let upto = self.previous.upto.max(self.first - 1 + steps as u64);
        let step = |number: u32| self.first + u64::from(number);
        let rejected = failures.iter().map(|(number, error)| (step(*number), *error)).collect();
        txn.put(key, &Teller { life: self.previous.life, upto, refused: rejected, at: txn.at })
    }
}

/// Deletes the record of a client that has flushed everything and unmounted.
pub fn forget(txn: &mut Txn<'_>, client: NodeId) {
    txn.delete(keys::teller(client));
}
