//! Lets the reads of unavailable data share one timeout.
//!
//! One `read` of a program makes three requests in turn: the client's read-ahead, the read that has waited for it, and
//! the kernel's retry. Each would wait for a whole timeout. This concerns only chains with one replica.
//!
//! 1. Reads fail when one timeout has passed since the first of them met the outage. For [`FAILS_FOR`], further reads
//!    then fail at once (`successive_reads_share_one_timeout`).
//! 2. No read fails early if the data was available in between, because the chains then have other epochs
//!    (`reads_of_a_stripe_share_one_timeout`).
//! 3. The reads of writes and of jobs keep their own timeouts (`write_keeps_its_timeout_after_reads_have_failed`).

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use wire::id::{ChainEpoch, ChainId};
use wire::map::ClusterMap;

use super::retry::Retry;
use super::{Rpc, Stack};
use crate::error::Error;

/// See rule 1. A later read waits again.
const FAILS_FOR: Duration = Duration::from_secs(5);

/// The chains without a serving replica that make some data unavailable, each with its epoch.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Outage(Vec<(ChainId, Option<ChainEpoch>)>);

impl Outage {
    /// The outage of the data in `chain`, if the map shows one. A fragment needs more failures in its group than the
    /// code has parity.
    fn of(map: &ClusterMap, chain: ChainId) -> Option<Outage> {
        if map.is_served(chain) || !map.is_unreplicated(chain.pool()) {
            return None;
        }
        let (chains, parity) = match map.pool(chain.pool())?.redundancy.code() {
            Some(code) => (&map.group_of(chain)?.0.chains[..], code.parity),
            None => (std::slice::from_ref(&chain), 0),
        };
        let down: Vec<_> =
            chains.iter().filter(|id| !map.is_served(**id)).map(|id| (*id, map.epoch_of(*id))).collect();
        (down.len() > parity.into()).then_some(Outage(down))
    }
}

/// When a read first met each outage.
#[derive(Debug, Default)]
pub(super) struct Outages(Mutex<HashMap<Outage, Instant>>);

impl Rpc {
    /// Rule 1, for a read that wants data from `chain`. The caller has just refreshed the map.
    ///
    /// # Errors
    /// [`Error::Deadline`] if the read is not to wait any longer.
    pub(super) fn check_outage(
        &self,
        stack: &Stack,
        chain: Option<ChainId>,
        retry: &Retry<'_>,
    ) -> Result<(), Error> {
        let (map, timeout) = (self.map(), self.config.deadline);
        let Some(chain) = chain.filter(|_| stack.shares_timeout) else { return Ok(()) };
        let Some(outage) = Outage::of(&map, chain) else { return Ok(()) };
        let mut outages = self.outages.0.lock();
        outages.retain(|_, since| since.elapsed() < timeout + FAILS_FOR);
        if outages.entry(outage).or_insert_with(Instant::now).elapsed() < timeout {
            return Ok(());
        }
        Err(retry.give_up(format!("chain {chain}"), format!("reads have waited for it for {timeout:?}")))
    }
}
