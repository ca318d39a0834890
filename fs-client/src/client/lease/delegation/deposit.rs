//! Makes a delegated operation safe against a partition, at the cost of one round trip and no commit.
//!
//! A program that creates a name exclusively may use it as a lock. The leader therefore gets a [`Deposit`] before the
//! call returns. If it refuses that, the call waits for the flush.
//!
//! 1. No other client can create that name, unless the leader fails while this client is cut off (`tests`:
//!    `a_host_that_is_cut_off_gets_no_lock_by_a_name`).

use tokio::time::Instant;
use wire::id::Ino;
use wire::meta::{DelegatedStep, Deposit, FsReply, FsRequest};
use wire::version::{Added, DEPOSITS};

use super::flush::count_fitting;
use super::{Namespace, SeenLosses, State};
use crate::error::Error;

impl State {
    /// The number of the first step after `deposited` that is not flushed, and all steps from there on.
    fn steps_after(&self, deposited: u64) -> (u64, Vec<DelegatedStep>) {
        let flushed = self.taken - self.untold() as u64;
        let steps = self.telling.iter().chain(&self.steps).skip(deposited.saturating_sub(flushed) as usize);
        (flushed.max(deposited) + 1, steps.cloned().collect())
    }
}

impl Namespace {
    /// Returns when the delegated operations so far on a directory precede those of any other client.
    ///
    /// # Errors
    /// [`Error::Deadline`], and [`Error::SessionOver`] if one of them was lost after `seen`.
    pub(crate) async fn secure_entries(&self, dir: Ino, seen: &SeenLosses) -> Result<(), Error> {
        let last = self.delegations.state.lock().last_of.get(&dir).copied();
        if let Some(last) = last
            && !Box::pin(self.deposit(dir, last)).await
        {
            self.until_told_in_time(last).await?;
        }
        if self.delegations.losses.concern(dir, seen) { Err(Error::SessionOver) } else { Ok(()) }
    }

    /// Returns whether the leader has the steps up to `last`.
    async fn deposit(&self, dir: Ino, last: u64) -> bool {
        let until = Instant::now() + self.rpc.config.attempt_timeout;
        let Ok(mut deposited) = tokio::time::timeout_at(until, self.delegations.deposited.lock()).await
        else {
            return false;
        };
        if *deposited >= last {
            return true;
        }
        let Some(deposit) = self.next_deposit(dir, *deposited) else { return false };
        let end = deposit.end();
        let request = FsRequest::Deposit(Added(deposit));
        let is_kept = matches!(self.ask_fs(request, until).await, Ok(FsReply::Done));
        *deposited = if is_kept { end - 1 } else { 0 };
        is_kept
    }

    fn next_deposit(&self, dir: Ino, deposited: u64) -> Option<Deposit> {
        let mut state = self.delegations.state.lock();
        let dir = state.trees.root_of(dir).filter(|_| self.rpc.map().version() >= DEPOSITS)?;
        let (first, steps) = state.steps_after(deposited);
        if count_fitting(&steps) < steps.len() {
            return None;
        }
        state.sealed = state.taken;
        let flushed = state.taken - state.untold() as u64;
        Some(Deposit { incarnation: self.delegations.life, first, steps, flushed, dir })
    }
}
