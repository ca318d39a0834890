//! The faults of the network, and the checks of every message on it.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::time::Instant;
use wire::brick::{BrickCall, BrickReply};
use wire::codec;
use wire::fuzz::Random;
use wire::id::NodeId;
use wire::meta::{ClusterRequest, MetaCall, MetaReply, MetaRequest};
use wire::net::{Fate, FaultSchedule, Identity, Observed};
use wire::status::Status;

use super::{NEW, OLD};

/// The addresses of bricks begin here. Those of namespace servers are lower.
pub const FIRST_BRICK: u64 = 100;

#[derive(Debug, Clone, Copy, Default)]
pub enum Fault {
    #[default]
    None,
    /// Calls are delayed, and some lose their request or their reply.
    Lossy,
    /// The server with this node id and this address is partitioned from all others.
    Partition(NodeId, u64),
}

#[derive(Default)]
pub struct State {
    pub fault: Fault,
    /// Whether a finalization has been requested that may succeed.
    pub may_be_finalized: bool,
    /// For each server's address, since when the server has known of the finalization.
    pub finalized_since: HashMap<u64, Instant>,
    /// The messages that the last release could not decode, since `may_be_finalized`.
    pub newer_messages: u64,
    violations: Vec<String>,
}

pub struct Network {
    random: Mutex<Random>,
    state: Mutex<State>,
}

/// Whether the bytes contain, at any offset, a value that the codec has marked as newer than the last release.
pub fn has_newer_value(bytes: &[u8]) -> bool {
    let is_marked = |at: usize| bytes[at] == 0xFF && (OLD + 1..=NEW).contains(&codec::split(&bytes[at..]).0);
    (0..bytes.len()).any(is_marked)
}

/// Whether nothing stores this request, and its caller expects that an old server replies `Malformed`.
fn may_precede_finalization(call: &Observed<'_>) -> bool {
    let request = codec::decode::<MetaCall>(&call.request.header).map(|call| call.request);
    call.to < FIRST_BRICK && matches!(request, Ok(MetaRequest::Cluster(ClusterRequest::Upgrade(_))))
}

fn describe(call: &Observed<'_>) -> String {
    let (request, reply) = (&call.request.header, call.reply.map(|reply| &reply.header));
    let text = if call.to < FIRST_BRICK {
        let reply = reply.map(|reply| codec::decode::<Result<MetaReply, Status>>(reply));
        format!("{:?} -> {reply:?}", codec::decode::<MetaCall>(request))
    } else {
        let reply = reply.map(|reply| codec::decode::<Result<BrickReply, Status>>(reply));
        format!("{:?} -> {reply:?}", codec::decode::<BrickCall>(request))
    };
    format!(
        "{} of protocol {} to address {}: {text:.1000}",
        call.from.identity.role, call.from.version, call.to
    )
}

impl Network {
    pub fn new(seed: u64) -> Self {
        Self { random: Mutex::new(Random(seed)), state: Mutex::default() }
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Fails if a message so far has broken a rule.
    pub fn check(&self) -> Result<()> {
        let violations = &self.state().violations;
        ensure!(violations.is_empty(), "{}", violations[..violations.len().min(5)].join("\n"));
        Ok(())
    }
}

impl FaultSchedule for Network {
    fn fate(&self, from: &Identity, to: u64) -> Fate {
        let delivered = Fate { arrives_after: Some(Duration::ZERO), ..Fate::default() };
        let lost = Fate { breaks_after: Some(Duration::from_millis(100)), ..Fate::default() };
        let fault = self.state().fault;
        match fault {
            Fault::Partition(node, address) if from.node == node || to == address => lost,
            Fault::None | Fault::Partition(..) => delivered,
            Fault::Lossy => match self.random.lock().unwrap_or_else(PoisonError::into_inner).below(40) {
                0 => lost,
                1 => Fate {
                    arrives_after: Some(Duration::ZERO),
                    reply_after: Duration::from_millis(200),
                    ..lost
                },
                drawn => Fate { arrives_after: Some(Duration::from_millis(drawn % 8)), ..delivered },
            },
        }
    }

    fn observe(&self, call: &Observed<'_>) {
        // A header may contain a relayed request. Raft messages and read leases are payloads.
        let frame = call.reply.unwrap_or(call.request);
        let is_newer =
            has_newer_value(&frame.header) || (OLD + 1..=NEW).contains(&codec::split(&frame.payload).0);
        let mut state = self.state();
        if is_newer && !may_precede_finalization(call) {
            if state.may_be_finalized {
                state.newer_messages += 1;
            } else {
                state.violations.push(format!("a newer message before the finalization: {}", describe(call)));
            }
        }
        let is_late = state.finalized_since.get(&call.to).is_some_and(|since| call.sent_at > *since);
        if is_late && call.reply.is_some() && call.from.version < NEW {
            state
                .violations
                .push(format!("a reply to an old process after the finalization: {}", describe(call)));
        }
    }
}
