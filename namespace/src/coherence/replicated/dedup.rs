//! How far mounts have told what they did in their estates: when an answer is lost together with the session, the same steps are told in
//! another one.
//!
//! 1. A step is taken or refused once (`an_answer_lost_with_the_session_repeats_nothing`).
//! 2. A mount that says goodbye is forgotten, another life of it takes the place of the one before, and of more than [`MOST`] the one that
//!    was silent for longest is forgotten (`tellers_are_forgotten`).

use wire::id::{BootId, NodeId, SessionId};
use wire::meta::MAX_STEPS;
use wire::status::{FsError, Status};

use crate::store::records::{Session, Teller};
use crate::store::{Read, keys};
use crate::txn::{Do, Txn};

/// Most mounts that are remembered.
pub const MOST: usize = 4096;

/// Steps that a mount tells, and what it had told before.
#[derive(Debug)]
pub struct Telling {
    client: NodeId,
    /// The number of the first one.
    first: u64,
    before: Teller,
}

impl Telling {
    /// A session tells steps, of which the first has this number.
    pub fn begin(txn: &Txn<'_>, session: SessionId, life: BootId, first: u64) -> Do<Self> {
        if first == 0 || first.checked_add(MAX_STEPS as u64).is_none() {
            return Err(Status::Malformed.into());
        }
        let record: Session = txn.load(&keys::session(session))?.ok_or(Status::SessionGone)?;
        let known: Option<Teller> = txn.load(&keys::teller(record.client))?;
        let before = match known {
            Some(known) if known.life == life => known,
            _ => Teller { life, upto: 0, refused: Vec::new(), at: txn.at },
        };
        Ok(Self { client: record.client, first, before })
    }

    /// What came of one of the steps when it was told before, if it was.
    pub fn answer(&self, number: u32) -> Option<Result<(), FsError>> {
        let step = self.first + u64::from(number);
        if step > self.before.upto {
            return None;
        }
        let refused = self.before.refused.iter().find(|(refused, _)| *refused == step);
        Some(refused.map_or(Ok(()), |(_, error)| Err(*error)))
    }

    /// Notes that so many steps were told, and which of them could not be taken.
    pub fn end(self, txn: &mut Txn<'_>, steps: usize, failures: &[(u32, FsError)]) -> Do<()> {
        let key = keys::teller(self.client);
        if txn.get(&key)?.is_none() {
            txn.make_room(keys::TELLERS, MOST, |teller: Teller| teller.at)?;
        }
        let upto = self.before.upto.max(self.first - 1 + steps as u64);
        let step = |number: u32| self.first + u64::from(number);
        let refused = failures.iter().map(|(number, error)| (step(*number), *error)).collect();
        let teller = Teller { life: self.before.life, upto, refused, at: txn.at };
        txn.put(key, &teller)
    }
}

/// A mount has told all, and is gone.
pub fn forget(txn: &mut Txn<'_>, client: NodeId) {
    txn.delete(keys::teller(client));
}
