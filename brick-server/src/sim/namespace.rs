//! The simulated namespace: one server that never fails, though messages to it get lost. It follows the real
//! namespace's rules for chains.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use wire::id::{BootId, BrickId, ChainEpoch, ChainId, ClusterId, MapEpoch, SessionId};
use wire::map::{BrickInfo, Chain, ClusterMap, Replica, ReplicaState};
use wire::meta::{
    BrickRegistration, ClusterReply, ClusterRequest, MetaCall, MetaProtocol, MetaReply, MetaRequest, SeenMap,
};
use wire::net::{BoxFuture, Peer, TypedHandler};
use wire::status::Status;

use crate::sim::world::World;

/// A brick without a heartbeat for this long is dead.
const DEAD_AFTER: Duration = Duration::from_millis(2500);
/// The one chain.
pub const CHAIN: ChainId = ChainId(1);

pub struct SimNamespace {
    world: Arc<World>,
    map: Mutex<ClusterMap>,
    changed: Notify,
    heard: Mutex<BTreeMap<BrickId, Instant>>,
    /// The reported partitions between a head and a replica, with the time of the first report.
    apart: Mutex<BTreeMap<[(BrickId, BootId); 2], Instant>>,
}

impl SimNamespace {
    pub fn new(world: Arc<World>, cluster: ClusterId) -> Arc<SimNamespace> {
        let map = Mutex::new(ClusterMap::new(cluster, 2));
        Arc::new(SimNamespace {
            world,
            map,
            changed: Notify::new(),
            heard: Mutex::default(),
            apart: Mutex::default(),
        })
    }

    pub fn map(&self) -> ClusterMap {
        self.map.lock().clone()
    }

    fn change(&self, change: impl FnOnce(&mut ClusterMap)) {
        let mut map = self.map.lock();
        change(&mut map);
        map.epoch.0 += 1;
        self.changed.notify_waiters();
        if let Err(wrong) = map.verify() {
            panic!("{wrong}");
        }
        if let Some(chain) = map.chains.get(&CHAIN) {
            self.world.serving(chain.epoch.0, &chain.serving().collect::<Vec<_>>());
        }
        self.world.note(map.epoch.0);
        tracing::info!(epoch = %map.epoch, chain = ?map.chains.get(&CHAIN), "map");
    }

    /// Creates the chain.
    pub fn found(&self, members: &[BrickId]) {
        self.change(|map| {
            let members = members.iter().map(|&brick| Replica { brick, state: ReplicaState::Serving });
            let chain = Chain { id: CHAIN, epoch: ChainEpoch(1), members: members.collect() };
            map.chains.insert(CHAIN, chain);
        });
    }

    pub fn block(&self, session: SessionId) -> MapEpoch {
        self.change(|map| {
            map.blocked.insert(session, map.epoch);
        });
        self.map.lock().epoch
    }

    /// Adds a live brick to the chain, to replace a replica after its resync.
    pub fn substitute(&self, new: BrickId) {
        if self.state_of(new).is_none() && self.map.lock().bricks[&new].alive {
            self.law(|chain| {
                chain.members.push(Replica { brick: new, state: ReplicaState::Waiting });
            });
        }
    }

    /// Makes a random serving replica leave, if more than `wanted` serve.
    fn trim(&self, chain: &mut Chain, wanted: usize) {
        let serving: Vec<BrickId> = chain.serving().collect();
        if serving.len() > wanted {
            Self::leaves(chain, serving[self.world.dice.below(serving.len() as u64) as usize]);
        }
    }

    fn leaves(chain: &mut Chain, brick: BrickId) {
        let serves = |m: &&mut Replica| m.brick == brick && m.state == ReplicaState::Serving;
        chain.members.iter_mut().filter(serves).for_each(|m| m.state = ReplicaState::Leaving);
    }

    /// A brick has the map in which it is leaving. It leaves the chain, or resyncs if the chain still needs it.
    fn left(&self, brick: BrickId) {
        let wanted = usize::from(self.map.lock().replicas);
        self.law(|chain| {
            if chain.serving().count() >= wanted {
                chain.members.retain(|m| m.brick != brick);
            }
            let leaves = |m: &&mut Replica| m.brick == brick;
            chain.members.iter_mut().filter(leaves).for_each(|m| m.state = ReplicaState::Syncing);
        });
    }

    fn state_of(&self, brick: BrickId) -> Option<ReplicaState> {
        self.map.lock().chains.get(&CHAIN).and_then(|chain| chain.state_of(brick))
    }

    /// If a head cannot reach a replica and both send heartbeats, one of them begins to leave.
    fn part(&self) {
        let told: Vec<_> = self.apart.lock().iter().map(|(pair, first)| (*pair, *first)).collect();
        for (pair, first) in told {
            let [(head, _), (member, _)] = pair;
            let map = self.map();
            let lives = |(id, boot)| map.bricks.get(&id).is_some_and(|b| b.alive && b.boot == boot);
            let heard = |(id, _)| self.heard.lock().get(&id).is_some_and(|at| *at > first);
            if !pair.into_iter().all(lives) || first.elapsed() > DEAD_AFTER {
                self.apart.lock().remove(&pair);
                continue;
            }
            let heads = map.chains.get(&CHAIN).is_some_and(|chain| chain.head() == Some(head));
            if heads && pair.into_iter().all(heard) && self.state_of(member) == Some(ReplicaState::Serving) {
                self.apart.lock().remove(&pair);
                let out = if self.world.dice.one_in(3) { head } else { member };
                self.law(|chain| Self::leaves(chain, out));
            }
        }
    }

    /// Edits the chain, and then derives the replicas' states by the namespace's rules.
    fn law(&self, edit: impl FnOnce(&mut Chain)) {
        self.change(|map| {
            let Some(chain) = map.chains.get_mut(&CHAIN) else { return };
            edit(chain);
            let served = chain.head().is_some();
            for member in &mut chain.members {
                member.state = match member.state {
                    ReplicaState::Waiting if served => ReplicaState::Syncing,
                    ReplicaState::Syncing | ReplicaState::Leaving if !served => ReplicaState::Waiting,
                    ReplicaState::LastServing if served => ReplicaState::Offline,
                    other => other,
                };
            }
            chain.members.sort_by_key(|member| member.state != ReplicaState::Serving);
            chain.epoch.0 += 1;
        });
    }

    fn gone(chain: &mut Chain, bricks: &[BrickId]) {
        let others_serve = chain.serving().any(|b| !bricks.contains(&b));
        for member in chain.members.iter_mut().filter(|m| bricks.contains(&m.brick)) {
            member.state = match member.state {
                ReplicaState::Serving if !others_serve => ReplicaState::LastServing,
                ReplicaState::LastServing => ReplicaState::LastServing,
                _ => ReplicaState::Offline,
            };
        }
    }

    fn back(chain: &mut Chain, brick: BrickId) {
        for member in chain.members.iter_mut().filter(|m| m.brick == brick) {
            member.state = match member.state {
                ReplicaState::LastServing => ReplicaState::Serving,
                ReplicaState::Offline => ReplicaState::Waiting,
                other => other,
            };
        }
    }

    fn register(&self, brick: BrickRegistration) -> ClusterReply {
        let (id, boot) = (brick.brick, brick.boot);
        let before = self.map.lock().bricks.get(&id).cloned();
        let info = BrickInfo {
            id,
            store: brick.store,
            node: brick.node,
            host: brick.host,
            endpoint: brick.endpoint,
            boot,
            alive: true,
        };
        self.heard.lock().insert(id, Instant::now());
        let before_boot = before.as_ref().map(|info| info.boot);
        let known = before.as_ref() == Some(&info);
        let stayed = self.stayed(id);
        if !known {
            self.change(|map| {
                map.bricks.insert(id, info);
            });
        }
        match before {
            _ if known => {}
            None => {}
            Some(before) if !before.alive => self.law(|chain| Self::back(chain, id)),
            Some(before) if before.boot != boot => self.law(|chain| {
                let another_has_all = chain.serving().any(|b| b != id && stayed.contains(&b));
                let serving = |m: &&mut Replica| m.brick == id && m.state == ReplicaState::Serving;
                if another_has_all {
                    chain.members.iter_mut().filter(serving).for_each(|m| m.state = ReplicaState::Waiting);
                }
                let leaving = |m: &&mut Replica| m.brick == id && m.state == ReplicaState::Leaving;
                chain.members.iter_mut().filter(leaving).for_each(|m| m.state = ReplicaState::Waiting);
            }),
            Some(_) => {}
        }
        let has_restarted = before_boot.is_some_and(|before| before != boot);
        if has_restarted
            && self.map.lock().chains.get(&CHAIN).and_then(|c| c.state_of(id)) == Some(ReplicaState::Serving)
        {
            self.world.loss_shows();
        }
        ClusterReply::Map(self.map())
    }

    /// The bricks that kept running while this brick restarted.
    fn stayed(&self, id: BrickId) -> BTreeSet<BrickId> {
        let Some(ended) = self.world.life(id).and_then(|life| life.last_end) else { return BTreeSet::new() };
        let map = self.map.lock();
        let lives_on = |info: &&BrickInfo| {
            self.world
                .life(info.id)
                .is_some_and(|life| life.alive && life.boot == info.boot && life.born < ended)
        };
        map.bricks.values().filter(|b| b.id != id && b.alive).filter(lives_on).map(|b| b.id).collect()
    }

    async fn answer(&self, request: ClusterRequest) -> Result<ClusterReply, Status> {
        match request {
            ClusterRequest::GetMap { after, wait_ms }
            | ClusterRequest::NextMap { seen: SeenMap { epoch: after, .. }, wait_ms, .. } => {
                let newer = async {
                    loop {
                        let mut changed = std::pin::pin!(self.changed.notified());
                        changed.as_mut().enable();
                        if self.map.lock().epoch > after {
                            return;
                        }
                        changed.await;
                    }
                };
                // After a timeout the reply has the current map.
                let _ = timeout(Duration::from_millis(wait_ms.into()), newer).await;
                Ok(ClusterReply::Map(self.map()))
            }
            ClusterRequest::Register { brick, .. } => {
                // A late request of an earlier incarnation.
                if self.world.life(brick.brick).is_none_or(|life| life.boot != brick.boot) {
                    return Err(Status::Busy);
                }
                Ok(self.register(brick))
            }
            ClusterRequest::Heartbeat { brick, boot, map: has, report, .. } => {
                let known = self.map.lock().bricks.get(&brick).is_some_and(|b| b.alive && b.boot == boot);
                if report.failed.is_some() {
                    if known {
                        self.declare_dead(&[brick]);
                    }
                    return Ok(ClusterReply::Heartbeat { map: self.map.lock().epoch, register: false });
                }
                if known {
                    self.heard.lock().insert(brick, Instant::now());
                    let informed = has >= self.map.lock().epoch;
                    if informed && self.state_of(brick) == Some(ReplicaState::Leaving) {
                        self.left(brick);
                    }
                }
                Ok(ClusterReply::Heartbeat { map: self.map.lock().epoch, register: !known })
            }
            ClusterRequest::SyncDone { chain, epoch, brick } => {
                let fits = {
                    let map = self.map.lock();
                    let found = &map.chains[&chain];
                    found.epoch == epoch && found.state_of(brick) == Some(ReplicaState::Syncing)
                };
                if !fits {
                    return Err(Status::WrongMember);
                }
                let wanted = usize::from(self.map.lock().replicas);
                self.law(|chain| {
                    let member = chain.members.iter_mut().find(|m| m.brick == brick);
                    member.into_iter().for_each(|m| m.state = ReplicaState::Serving);
                    self.trim(chain, wanted);
                });
                Ok(ClusterReply::Map(self.map()))
            }
            ClusterRequest::Unreachable { by, brick } => {
                self.apart.lock().entry([by, brick]).or_insert_with(Instant::now);
                Ok(ClusterReply::Done)
            }
            _ => Err(Status::Malformed),
        }
    }

    pub fn set_replicas(&self, replicas: u8) {
        self.change(|map| map.replicas = replicas);
    }

    /// Declares bricks dead whose heartbeats are overdue. It includes those that are about to expire, if only they
    /// would be left to serve the chain. Never returns.
    pub async fn watch(self: Arc<Self>) {
        loop {
            tokio::time::sleep(Duration::from_millis(100)).await;
            let silent = |limit: Duration| -> Vec<BrickId> {
                let (map, heard) = (self.map.lock(), self.heard.lock());
                let is_silent = |id: &BrickId| heard.get(id).is_none_or(|at| at.elapsed() > limit);
                map.bricks.values().filter(|b| b.alive).map(|b| b.id).filter(is_silent).collect()
            };
            let (late, nearly) = (silent(DEAD_AFTER), silent(DEAD_AFTER * 3 / 4));
            let serving: Vec<BrickId> = self.map().chains[&CHAIN].serving().collect();
            let left = serving.iter().filter(|brick| !late.contains(brick));
            let go_together =
                left.clone().next().is_some() && left.clone().all(|brick| nearly.contains(brick));
            if !late.is_empty() && !go_together {
                self.declare_dead(&late);
            }
            self.part();
        }
    }

    fn declare_dead(&self, bricks: &[BrickId]) {
        self.change(|map| {
            for brick in bricks {
                map.bricks.entry(*brick).and_modify(|info| info.alive = false);
            }
        });
        self.law(|chain| Self::gone(chain, bricks));
    }
}

impl TypedHandler<MetaProtocol> for SimNamespace {
    fn handle(
        self: Arc<Self>,
        _: Arc<Peer>,
        call: MetaCall,
        _: Bytes,
    ) -> BoxFuture<'static, (Result<MetaReply, Status>, Bytes)> {
        Box::pin(async move {
            let answer = match call.request {
                MetaRequest::Cluster(request) => self.answer(request).await.map(MetaReply::Cluster),
                _ => Err(Status::Malformed),
            };
            (answer, Bytes::new())
        })
    }
}
