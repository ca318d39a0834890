//! The [deposits](Deposit) of each session. It does no I/O.
//!
//! 1. A deposit is kept only if all earlier steps are flushed or kept (`deposits_have_no_gap`).
//! 2. None is accepted while the session is losing its delegations (the same test).

use std::collections::{HashMap, VecDeque};

use wire::id::{BootId, SessionId};
use wire::meta::{Deposit, MAX_UNFLUSHED_STEPS};

#[derive(Debug, Default)]
struct Account {
    incarnation: Option<BootId>,
    /// All steps below this number are flushed or kept.
    next: u64,
    kept: VecDeque<Deposit>,
    /// The commands in progress that take the delegations away.
    closings: usize,
}

/// See the module's documentation.
#[derive(Debug, Default)]
pub struct Deposits(HashMap<SessionId, Account>);

impl Deposits {
    /// Drops the steps below `next`, which the log has.
    pub fn flushed(&mut self, session: SessionId, incarnation: BootId, next: u64) {
        let account = self.0.entry(session).or_default();
        if account.incarnation != Some(incarnation) {
            *account =
                Account { incarnation: Some(incarnation), closings: account.closings, ..Account::default() };
        }
        account.next = account.next.max(next);
        account.kept.retain(|deposit| deposit.end() > next);
    }

    /// Returns whether it has kept the deposit.
    pub fn accept(&mut self, session: SessionId, deposit: Deposit) -> bool {
        self.flushed(session, deposit.incarnation, deposit.flushed.saturating_add(1));
        let account = self.0.entry(session).or_default();
        let has_room = account.kept.len() < MAX_UNFLUSHED_STEPS;
        let is_accepted = account.closings == 0 && has_room && deposit.first <= account.next;
        if is_accepted && deposit.end() > account.next {
            account.next = deposit.end();
            account.kept.push_back(deposit);
        }
        is_accepted
    }

    /// Accepts no deposit until [`Deposits::reopen`], and returns those that it has.
    pub fn close(&mut self, session: SessionId) -> VecDeque<Deposit> {
        let account = self.0.entry(session).or_default();
        account.closings += 1;
        account.kept.clone()
    }

    /// Undoes [`Deposits::close`].
    pub fn reopen(&mut self, session: SessionId) {
        self.0.entry(session).and_modify(|account| account.closings = account.closings.saturating_sub(1));
    }

    /// Forgets a session.
    pub fn ended(&mut self, session: SessionId) {
        self.0.remove(&session);
    }
}

#[cfg(test)]
mod tests {
    use wire::id::Ino;
    use wire::meta::{DelegatedOp, DelegatedStep, Timestamp};

    use super::*;

    const SESSION: SessionId = SessionId(3);

    fn deposit(flushed: u64, first: u64) -> Deposit {
        let step = DelegatedStep {
            at: Timestamp::default(),
            session: SESSION,
            op: DelegatedOp::Close { ino: Ino(9) },
        };
        Deposit { incarnation: BootId(1), first, steps: vec![step; 2], flushed, dir: Ino(5) }
    }

    #[test]
    fn deposits_have_no_gap() {
        let mut deposits = Deposits::default();
        assert!(!deposits.accept(SESSION, deposit(2, 5)), "an earlier leader has steps 3 and 4");
        assert!([3, 5, 5].into_iter().all(|first| deposits.accept(SESSION, deposit(2, first))));
        assert!(!deposits.accept(SESSION, deposit(2, 8)));
        deposits.flushed(SESSION, BootId(1), 5);
        assert_eq!(deposits.close(SESSION), [deposit(2, 5)]);
        assert!(!deposits.accept(SESSION, deposit(2, 7)));
        deposits.reopen(SESSION);
        assert!(deposits.accept(SESSION, deposit(2, 7)));
        deposits.flushed(SESSION, BootId(2), 1);
        assert!(deposits.close(SESSION).is_empty(), "a successor process counts its steps anew");
    }
}
