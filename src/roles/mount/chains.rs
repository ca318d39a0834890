//! Delays a mount until the cluster serves at least one chain.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Result, bail};
use cli::term::show::counted;
use files::advice::ADD_BRICK;
use fs_client::Client;
use tokio::task::JoinSet;
use tokio::time::Instant;
use wire::id::BrickId;
use wire::map::{Chain, ClusterMap};
use wire::net::{CallError, Net, NetError};
use wire::ping::ping;

/// The interval of the poll for served chains.
const PAUSE: Duration = Duration::from_millis(100);
/// The timeouts of the pings to a brick. A late brick gets a second ping, because its machine may only have stalled.
const PING_LIMITS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(2)];

/// Waits while the cluster has no chains, or serves none, because every file access would hang. If only some chains are
/// served, accesses to the others block, as they do when a brick fails later.
pub(super) async fn wait(client: &Client, net: &Net, until: Instant, wait_limit: Duration) -> Result<()> {
    /// Bricks that answer serve their chains within this time.
    const SOON: Duration = Duration::from_secs(5);
    let (mut message, soon) = (String::new(), until.min(Instant::now() + SOON));
    loop {
        let map = client.map();
        let lacking = match map.current_table() {
            None => lacking(&map),
            Some(_) => {
                let unserved = Unserved::of(&map, &answering(net, &map).await);
                let is_coming = unserved.chains > 0 && unserved.bricks.is_empty() && Instant::now() < soon;
                if is_coming {
                    tokio::time::sleep(PAUSE).await;
                    continue;
                }
                if unserved.chains < map.chains.len() {
                    if unserved.chains > 0 {
                        tracing::warn!(
                            "files on {} of {} chains are unavailable: {unserved}",
                            unserved.chains,
                            map.chains.len()
                        );
                    }
                    return Ok(());
                }
                format!("no file can be read or written: {unserved}")
            }
        };
        if Instant::now() > until {
            bail!(
                "{lacking}. Waited for {} s (-o wait=SECONDS); see `brickyard status`",
                wait_limit.as_secs()
            );
        }
        if message != lacking {
            tracing::info!("{lacking}");
            message = lacking;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// The unserved part of a cluster.
struct Unserved {
    /// The number of chains without a reachable head.
    chains: usize,
    /// The unreachable bricks that could serve them, with their addresses.
    bricks: BTreeMap<BrickId, String>,
}

impl Unserved {
    /// `there` holds the bricks that answer.
    fn of(map: &ClusterMap, reachable: &BTreeSet<BrickId>) -> Unserved {
        let served = |chain: &Chain| chain.head().is_some_and(|head| reachable.contains(&head));
        let mut unserved = Unserved { chains: 0, bricks: BTreeMap::new() };
        for chain in health::protection::unavailable(map, served).iter().filter_map(|id| map.chains.get(id)) {
            unserved.chains += 1;
            for brick in chain.with_all().filter(|brick| !reachable.contains(brick)) {
                if let Some(info) = map.bricks.get(&brick) {
                    unserved.bricks.insert(brick, format!("{} on {}", info.endpoint, info.host));
                }
            }
        }
        unserved
    }
}

impl std::fmt::Display for Unserved {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        /// The most bricks that the message names.
        const SHOWN: usize = 8;
        if self.bricks.is_empty() {
            return write!(f, "their bricks answer, but do not serve them yet");
        }
        let bricks: Vec<String> =
            self.bricks.iter().take(SHOWN).map(|(brick, address)| format!("{brick} ({address})")).collect();
        let more = match self.bricks.len().saturating_sub(SHOWN) {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        let (word, verb) = if self.bricks.len() == 1 { ("brick", "does") } else { ("bricks", "do") };
        write!(f, "{word} {}{more} {verb} not answer; start them", bricks.join(", "))
    }
}

/// Whether a brick answers a ping. `ask` sends one with the given deadline.
async fn answers_ping<Answer>(mut ask: impl FnMut(Instant) -> Answer) -> bool
where
    Answer: Future<Output = Result<(), CallError>>,
{
    for limit in PING_LIMITS {
        match ask(Instant::now() + limit).await {
            Ok(()) => return true,
            Err(CallError::Net(NetError::Deadline { .. })) => {}
            Err(_) => return false,
        }
    }
    false
}

/// The bricks that serve a chain, or that a chain waits for.
fn needed(map: &ClusterMap) -> BTreeSet<BrickId> {
    map.chains.values().flat_map(Chain::with_all).collect()
}

/// The needed bricks that answer a ping. The map alone is not enough. A restarted namespace lists its known bricks as
/// alive until their heartbeats time out, and a brick that has just started is still listed as dead.
async fn answering(net: &Net, map: &ClusterMap) -> BTreeSet<BrickId> {
    let mut pings = JoinSet::new();
    for brick in needed(map) {
        let Some(endpoint) = map.endpoint_of(brick).copied() else { continue };
        let (net, epoch) = (net.clone(), map.epoch);
        pings.spawn(async move {
            answers_ping(|until| ping(&net, (brick, &endpoint), epoch, until)).await.then_some(brick)
        });
    }
    pings.join_all().await.into_iter().flatten().collect()
}

/// The message for a cluster that has no chains yet.
fn lacking(map: &ClusterMap) -> String {
    let up = || map.bricks.values().filter(|brick| brick.alive);
    let machines: BTreeSet<&str> = up().map(|brick| brick.host.as_str()).collect();
    format!(
        "the cluster can store nothing yet and waits for bricks: {} on {} up; start more, on at least {}, or as many \
         as `brickyard init --bricks` requires; {ADD_BRICK}",
        counted(up().count(), "brick", "bricks"),
        counted(machines.len(), "machine is", "machines are"),
        counted(map.replicas, "machine", "machines")
    )
}

#[cfg(test)]
mod tests {
    use wire::id::{BootId, ChainEpoch, ChainId, ClusterId, NodeId, StoreId};
    use wire::map::{BrickInfo, Replica, ReplicaState};
    use wire::net::{Delivery, Endpoint};

    use super::*;

    /// A brick that has just registered heads no chain yet. The message must not ask the user to start it.
    #[test]
    fn last_serving_brick_is_pinged() {
        let (mut map, id, brick) = (ClusterMap::new(ClusterId([0; 16]), 1), ChainId(1), BrickId(2));
        let members = vec![Replica { brick, state: ReplicaState::LastServing }];
        map.chains.insert(id, Chain { id, epoch: ChainEpoch(1), members });
        let (store, node, endpoint) = (StoreId([0; 16]), NodeId([0; 16]), Endpoint::Memory(1));
        let host = "far".to_owned();
        let info = BrickInfo { id: brick, store, node, host, endpoint, boot: BootId(0), alive: false };
        map.bricks.insert(brick, info);
        let message = |reachable| Unserved::of(&map, &reachable).to_string();
        assert_eq!(message(needed(&map)), "their bricks answer, but do not serve them yet");
        assert_eq!(
            message(BTreeSet::new()),
            format!("brick 2 ({endpoint} on far) does not answer; start them")
        );
    }

    /// One timeout is forgiven, two are not, and a refused connection is not retried.
    #[tokio::test]
    async fn late_brick_is_pinged_twice() {
        let to = Endpoint::Memory(1);
        let late = || Err(CallError::Net(NetError::Deadline { to, delivery: Delivery::Sent }));
        let unserved = || Err(CallError::Net(NetError::Unreachable { to, detail: "refused".to_owned() }));
        for (answers, expected) in
            [([late(), Ok(())], true), ([late(), late()], false), ([unserved(), Ok(())], false)]
        {
            let mut answers = answers.into_iter();
            let ask = |_| std::future::ready(answers.next().unwrap_or(Ok(())));
            assert_eq!(answers_ping(ask).await, expected);
        }
    }
}
