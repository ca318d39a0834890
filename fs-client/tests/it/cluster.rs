//! A cluster in memory: one namespace, three bricks in chains of two, and knobs to break them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use brickyard_fs_client::{Client, ClientConfig, OpenOptions, Worker};
use bytes::Bytes;
use wire::brick::BrickProtocol;
use wire::fuzz::Random;
use wire::id::{BootId, BrickId, ChainEpoch, ChainId, ClusterId, Ino, MapEpoch, NodeId, SessionId, StoreId};
use wire::map::{BrickInfo, Chain, ClusterMap, Replica, ReplicaState};
use wire::meta::{MetaCall, MetaProtocol, MetaReply};
use wire::net::typed::{Typed, TypedHandler};
use wire::net::{Authority, BoxFuture, Endpoint, MemoryHub, Net, NetConfig, Peer, Role, Service, Serving};
use wire::status::Status;

use crate::bricks::{BrickService, World};
use crate::namespace::FakeNamespace;

/// The sessions of the first two clients that connect.
pub const FIRST: SessionId = SessionId(1);
pub const SECOND: SessionId = SessionId(2);

/// A member of the namespace that does not lead.
#[derive(Default)]
pub struct Follower {
    pub asked: AtomicU64,
}

impl TypedHandler<MetaProtocol> for Follower {
    fn handle(
        self: Arc<Self>,
        _peer: Arc<Peer>,
        _call: MetaCall,
        _payload: Bytes,
    ) -> BoxFuture<'static, (Result<MetaReply, Status>, Bytes)> {
        self.asked.fetch_add(1, Ordering::SeqCst);
        Box::pin(async { (Err(Status::NotLeader(Some(NAMESPACE))), Bytes::new()) })
    }
}

/// A running cluster.
pub struct Cluster {
    pub world: Arc<World>,
    pub namespace: Arc<FakeNamespace>,
    authority: Authority,
    hub: MemoryHub,
    clients: AtomicU64,
    _serving: Vec<Serving>,
}

pub const NAMESPACE: Endpoint = Endpoint::Memory(1);

fn net(authority: &Authority, hub: &MemoryHub, role: Role, node: u8) -> Net {
    let credential = authority.issue(role, NodeId([node; 16])).unwrap();
    Net::new(&credential, hub.clone(), NetConfig::default()).unwrap()
}

impl Cluster {
    pub async fn start() -> Cluster {
        Cluster::with_bricks(3).await
    }

    /// Only the first three bricks are in chains.
    pub async fn with_bricks(count: u32) -> Cluster {
        let cluster = ClusterId([7; 16]);
        let authority = Authority::create(cluster).unwrap();
        let hub = MemoryHub::new();
        let mut map = ClusterMap::new(cluster, 2);
        for number in 0..count {
            let id = BrickId(number);
            map.bricks.insert(
                id,
                BrickInfo {
                    id,
                    store: StoreId([number as u8; 16]),
                    node: NodeId([9; 16]),
                    host: format!("host{number}"),
                    endpoint: Endpoint::Memory(10 + u64::from(number)),
                    boot: BootId(1),
                    alive: true,
                },
            );
        }
        for number in 0..3 {
            let member = |brick| Replica { brick: BrickId(brick), state: ReplicaState::Serving };
            map.chains.insert(
                ChainId(number),
                Chain {
                    id: ChainId(number),
                    epoch: ChainEpoch(1),
                    members: vec![member(number), member((number + 1) % 3)],
                },
            );
        }
        map.add_table(map.chains.keys().copied().collect());
        map.epoch = MapEpoch(2);
        map.verify().unwrap();
        let world = Arc::new(World::new(map));
        let namespace = Arc::new(FakeNamespace::new(world.clone()));
        let server = net(&authority, &hub, Role::Admin, 1);
        let mut serving = vec![
            server
                .serve(&NAMESPACE, Service::Namespace, Typed::<MetaProtocol, _>::handler(namespace.clone()))
                .await
                .unwrap(),
        ];
        for number in 0..u64::from(count) {
            let handler = Typed::<BrickProtocol, _>::handler(Arc::new(BrickService(world.clone())));
            serving
                .push(server.serve(&Endpoint::Memory(10 + number), Service::Brick, handler).await.unwrap());
        }
        Cluster { world, namespace, authority, hub, clients: AtomicU64::new(0), _serving: serving }
    }

    pub fn config(&self) -> ClientConfig {
        ClientConfig {
            deadline: Duration::from_secs(20),
            attempt_timeout: Duration::from_millis(500),
            // Small files go to the bricks too. `inline.rs` tests the other case.
            kept_bytes: 0,
            ..ClientConfig::new(NodeId([5; 16]), vec![NAMESPACE])
        }
    }

    /// Each client gets an id of its own, because a new session ends the earlier one with the same id.
    pub async fn client_with(&self, mut config: ClientConfig) -> Client {
        let number = self.clients.fetch_add(1, Ordering::SeqCst);
        config.client = config.client.for_purpose(&format!("client {number}"));
        Client::connect(config, self.client_net()).await.unwrap()
    }

    pub fn client_net(&self) -> Net {
        net(&self.authority, &self.hub, Role::Client, 5)
    }

    pub async fn worker(&self, bytes_per_second: u64) -> Worker {
        let net = net(&self.authority, &self.hub, Role::Brick, 6);
        Worker::connect(self.config(), net, bytes_per_second).await.unwrap()
    }

    /// A further member of the namespace, which is there for as long as the last of these.
    pub async fn follower(&self) -> (Arc<Follower>, Serving) {
        let follower = Arc::new(Follower::default());
        let handler = Typed::<MetaProtocol, _>::handler(follower.clone());
        let server = net(&self.authority, &self.hub, Role::Admin, 2);
        let serving = server.serve(&Endpoint::Memory(0), Service::Namespace, handler).await.unwrap();
        (follower, serving)
    }

    /// A client with this configuration flushes and commits nothing because of its age.
    pub fn patient_config(&self) -> ClientConfig {
        let long = Duration::from_secs(3600);
        ClientConfig { flush_age: long, commit_age: long, ..self.config() }
    }

    /// Such a client. It stores files of up to `kept_bytes` inline.
    pub async fn patient_client(&self, kept_bytes: usize) -> Client {
        if kept_bytes > 0 {
            // A client stores data inline only if the namespace has as many servers as data has replicas.
            self.world.map.send_modify(|map| map.replicas = 1);
        }
        self.client_with(ClientConfig { kept_bytes, ..self.patient_config() }).await
    }

    /// The content of a file after a power failure of all machines.
    pub fn durable(&self, ino: Ino) -> Vec<u8> {
        let attr = self.namespace.attr_of(ino);
        self.namespace
            .content_of(ino)
            .unwrap_or_else(|| self.world.durable_file(ino, &attr.layout, attr.size))
    }

    pub async fn client(&self) -> Client {
        self.client_with(self.config()).await
    }
}

/// Waits for a condition, with a deadline.
pub async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = tokio::time::Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(tokio::time::Instant::now() < deadline, "waited in vain for: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

pub fn read_write() -> OpenOptions {
    OpenOptions::read_write()
}

/// Bytes that differ from place to place.
pub fn pattern(seed: u64, len: usize) -> Vec<u8> {
    Random(seed).bytes(len)
}
