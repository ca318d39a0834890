//! The namespace servers, bricks and mounts of the simulation. Each starts with a chosen protocol version.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use brickyard_tests::cluster::Workshop;
use fs_client::{Client, ClientConfig, Mount, MountConfig};
use namespace::config::{ServerConfig, Timing};
use tokio::time::{Instant, sleep};
use wire::id::{BrickId, CallSeq, ClusterId, Ino, NodeId};
use wire::leader::NamespaceServers;
use wire::map::{ClusterMap, ReplicaState};
use wire::meta::{ClusterRequest, MetaCall, MetaReply, MetaRequest, Name, NewInode};
use wire::net::{Authority, CallError, Credential, Endpoint, MemoryHub, Net, NetConfig, Restrictions, Role};
use wire::status::Advice;

use super::network::{FIRST_BRICK, Network};
use super::{NEW, OLD, disks};

/// The number of processes of each kind.
pub const COUNT: usize = 3;
/// The mount whose credential admits only the shared directory.
const RESTRICTED: usize = 2;
const SHARED: &str = "shared";
const CLUSTER: ClusterId = ClusterId([7; 16]);
const LIMIT: Duration = Duration::from_secs(90);

pub fn server_node(server: usize) -> NodeId {
    NodeId([10 + server as u8; 16])
}

pub fn server_address(server: usize) -> u64 {
    1 + server as u64
}

fn brick_address(brick: usize) -> u64 {
    FIRST_BRICK + brick as u64
}

fn server_endpoints() -> Vec<Endpoint> {
    (0..COUNT).map(|server| Endpoint::Memory(server_address(server))).collect()
}

pub async fn until<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> Result<T> {
    let deadline = Instant::now() + LIMIT;
    loop {
        if let Some(found) = condition() {
            return Ok(found);
        }
        ensure!(Instant::now() < deadline, "timed out waiting until {what}");
        sleep(Duration::from_millis(20)).await;
    }
}

/// The administrator's program, which is always the new one.
pub struct Admin {
    net: Net,
    servers: NamespaceServers,
}

impl Admin {
    pub async fn call(&self, request: MetaRequest) -> Result<MetaReply, CallError> {
        let call = MetaCall { session: None, seq: CallSeq(0), answered_below: CallSeq(0), request };
        let deadline = Instant::now() + LIMIT;
        loop {
            match self.servers.request(&self.net, &call, Default::default(), deadline).await {
                Err(error) if error.advice() == Advice::Retry && Instant::now() < deadline => {
                    sleep(Duration::from_millis(50)).await;
                }
                reply => return reply.map(|(reply, _)| reply),
            }
        }
    }
}

pub struct Process<T> {
    pub net: Net,
    pub running: T,
}

impl<T> Process<T> {
    pub fn is_old(&self) -> bool {
        self.net.protocol_version() == OLD
    }
}

pub struct Cluster {
    pub network: Arc<Network>,
    pub admin: Arc<Admin>,
    pub servers: [Option<Process<namespace::Running>>; COUNT],
    pub bricks: [Option<Process<brick_server::Running>>; COUNT],
    pub mounts: [Option<Process<(Client, Mount)>>; COUNT],
    shared: Ino,
    hub: MemoryHub,
    authority: Arc<Authority>,
    workshop: Workshop,
}

impl Cluster {
    pub fn new(seed: u64) -> Result<Cluster> {
        let (network, authority) = (Arc::new(Network::new(seed)), Arc::new(Authority::create(CLUSTER)?));
        let hub = MemoryHub::with_weather(network.clone());
        let net =
            Net::new(&authority.issue(Role::Admin, NodeId([1; 16]))?, hub.clone(), NetConfig::default())?;
        Ok(Cluster {
            network,
            admin: Arc::new(Admin { net, servers: NamespaceServers::new(server_endpoints()) }),
            servers: Default::default(),
            bricks: Default::default(),
            mounts: Default::default(),
            shared: Ino::ROOT,
            hub,
            authority,
            workshop: Workshop::new()?,
        })
    }

    /// Creates the cluster on a server of the last release, and adds the other processes.
    pub async fn create(&mut self, mut version: impl FnMut() -> u16) -> Result<()> {
        self.start_server(0, OLD).await?;
        for server in 1..COUNT {
            self.start_server(server, version()).await?;
            let id = server_address(server);
            let add = ClusterRequest::AddServer { id, endpoint: Endpoint::Memory(id) };
            self.admin.call(MetaRequest::Cluster(add)).await?;
        }
        for brick in 0..COUNT {
            brick_server::format(&self.dir("brick", brick)?, CLUSTER, BrickId(brick as u32))?;
            self.start_brick(brick, version()).await?;
        }
        let bricks = self.bricks.iter().flatten().flat_map(|brick| brick.running.registrations()).collect();
        self.admin.call(MetaRequest::Cluster(ClusterRequest::AddBricks(bricks))).await?;
        self.await_healthy().await?;
        let client = self.connect(0, OLD).await?.running;
        let new = NewInode { mode: 0o777, umask: 0, uid: 0, gid: 0, creator: None.into() };
        self.shared = client.mkdir(Ino::ROOT, Name::new(SHARED.as_bytes().to_vec())?, new).await?.ino;
        client.shutdown().await?;
        for mount in 0..COUNT {
            self.start_mount(mount, version()).await?;
        }
        Ok(())
    }

    pub fn dir(&self, kind: &str, number: usize) -> Result<PathBuf> {
        self.workshop.dir(&format!("{kind}{number}"))
    }

    fn net(&self, credential: &Credential, protocol_version: u16) -> Result<Net> {
        Ok(Net::new(credential, self.hub.clone(), NetConfig { protocol_version, ..NetConfig::default() })?)
    }

    /// Fails if a stopped server has stored something newer than the last release before the finalization.
    fn check_disk(&self, newer: &[String], process: &str) -> Result<()> {
        let is_allowed = newer.is_empty() || self.network.state().may_be_finalized;
        ensure!(is_allowed, "{process} could not return to the last release, because of {newer:?}");
        Ok(())
    }

    pub async fn start_server(&mut self, server: usize, version: u16) -> Result<()> {
        eprintln!("namespace server {server} starts with protocol {version}");
        let net = self.net(&self.authority.issue(Role::Namespace, server_node(server))?, version)?;
        let endpoint = Endpoint::Memory(server_address(server));
        let mut config = namespace::Config::new(self.dir("server", server)?, endpoint);
        config.authority = Some(self.authority.clone());
        // A server that was away gets a snapshot.
        let timing = Timing { snapshot_every: 50, keep_entries: 5, lag_entries: 20, ..Timing::default() };
        let identity = ServerConfig::new(server_address(server), endpoint, server == 0);
        config.server = Some(ServerConfig { timing, ..identity });
        self.servers[server] = Some(Process { running: namespace::start(config, net.clone()).await?, net });
        Ok(())
    }

    pub async fn stop_server(&mut self, server: usize, crashes: bool) -> Result<()> {
        let Some(Process { running, .. }) = self.servers[server].take() else { return Ok(()) };
        self.network.state().finalized_since.remove(&server_address(server));
        if crashes {
            running.kill().await;
        } else {
            running.stop().await;
        }
        let newer = disks::newer_in_namespace(&self.dir("server", server)?)?;
        self.check_disk(&newer, &format!("namespace server {server}"))
    }

    pub async fn start_brick(&mut self, brick: usize, version: u16) -> Result<()> {
        eprintln!("brick {brick} starts with protocol {version}");
        let (id, node) = (BrickId(brick as u32), NodeId([20 + brick as u8; 16]));
        let net = self.net(&self.authority.issue(Role::Brick, node)?, version)?;
        let (dir, listen) = (self.dir("brick", brick)?, Endpoint::Memory(brick_address(brick)));
        let mut config = brick_server::Config::new(
            dir,
            id,
            CLUSTER,
            node,
            format!("disk{brick}"),
            listen,
            server_endpoints(),
        );
        config.limits.grow_bytes = 16 << 20;
        config.names_pause = Duration::from_secs(1);
        self.bricks[brick] = Some(Process { running: brick_server::start(config, net.clone()).await?, net });
        Ok(())
    }

    pub async fn stop_brick(&mut self, brick: usize, crashes: bool) -> Result<()> {
        let Some(Process { running, .. }) = self.bricks[brick].take() else { return Ok(()) };
        self.network.state().finalized_since.remove(&brick_address(brick));
        if crashes { running.crash().await } else { running.stop().await }?;
        self.check_disk(&disks::newer_in_brick(&self.dir("brick", brick)?)?, &format!("brick {brick}"))
    }

    pub async fn connect(&self, mount: usize, version: u16) -> Result<Process<Client>> {
        let node = NodeId([30 + mount as u8; 16]);
        let dir = (mount == RESTRICTED).then_some(self.shared);
        let credential =
            self.authority.issue_restricted(node, Restrictions { dir, ..Restrictions::default() })?;
        let net = self.net(&credential, version)?;
        let config = ClientConfig {
            host: format!("client{mount}"),
            ..ClientConfig::for_mount(node, server_endpoints())
        };
        Ok(Process { running: Client::connect(config, net.clone()).await?, net })
    }

    pub async fn start_mount(&mut self, mount: usize, version: u16) -> Result<()> {
        eprintln!("mount {mount} starts with protocol {version}");
        let Process { net, running: client } = self.connect(mount, version).await?;
        let root = format!("/{SHARED}");
        let config =
            MountConfig { root: root.into(), threads: 1, stop_timeout: LIMIT, ..MountConfig::default() };
        let mounted = Mount::start(client.clone(), &self.dir("mount", mount)?, config).await?;
        self.mounts[mount] = Some(Process { net, running: (client, mounted) });
        Ok(())
    }

    pub async fn stop_mount(&mut self, mount: usize) -> Result<()> {
        let Some(Process { running: (client, mounted), net }) = self.mounts[mount].take() else {
            return Ok(());
        };
        if net.protocol_version() == OLD && self.network.state().may_be_finalized {
            // It was evicted, so it cannot close its session.
            drop(mounted);
            let ended = client.shutdown_within(Duration::from_millis(100)).await;
            eprintln!("the evicted mount {mount} ends with {ended:?}");
            return Ok(());
        }
        mounted.stop().await?;
        Ok(client.shutdown().await?)
    }

    pub async fn leader(&self) -> Result<usize> {
        let leads =
            |server: &Option<Process<namespace::Running>>| server.as_ref().is_some_and(|s| s.running.leads());
        until("a namespace server leads", || self.servers.iter().position(leads)).await
    }

    /// The leader's map.
    pub fn map(&self) -> Option<Arc<ClusterMap>> {
        self.servers.iter().flatten().find(|server| server.running.leads()).map(|server| server.running.map())
    }

    /// Waits until every running server follows the leader, and every running brick serves all its chains.
    pub async fn await_healthy(&self) -> Result<()> {
        let is_healthy = || {
            let map = self.map()?;
            let follows = |server: &Process<namespace::Running>| server.running.map().epoch >= map.epoch;
            let serves = |brick: wire::meta::BrickRegistration| {
                let id = brick.brick;
                map.bricks.get(&id).is_some_and(|known| known.alive && known.boot == brick.boot)
                    && map.chains_of(id).all(|chain| chain.state_of(id) == Some(ReplicaState::Serving))
            };
            let mut bricks = self.bricks.iter().flatten().flat_map(|brick| brick.running.registrations());
            (self.servers.iter().flatten().all(follows) && bricks.all(serves)).then_some(())
        };
        until("the cluster is healthy", is_healthy).await.with_context(|| format!("{:?}", self.map()))
    }

    /// Waits until every running server and brick knows of the finalization. None may answer an old process afterwards.
    pub async fn await_finalized(&self) -> Result<()> {
        let servers = (0..COUNT).filter_map(|n| Some((server_address(n), &self.servers[n].as_ref()?.net)));
        let bricks = (0..COUNT).filter_map(|n| Some((brick_address(n), &self.bricks[n].as_ref()?.net)));
        for (address, net) in servers.chain(bricks) {
            let knows = || (net.cluster_version() == NEW).then_some(());
            until(&format!("the server at address {address} has the new version"), knows).await?;
            self.network.state().finalized_since.entry(address).or_insert_with(Instant::now);
        }
        Ok(())
    }

    /// Stops every process, also after a failure.
    pub async fn stop(&mut self) -> Result<()> {
        let mut results = Vec::new();
        for number in 0..COUNT {
            results.push(self.stop_mount(number).await);
        }
        for number in 0..COUNT {
            results.push(self.stop_brick(number, false).await);
        }
        for number in 0..COUNT {
            results.push(self.stop_server(number, false).await);
        }
        match results.into_iter().find_map(Result::err) {
            Some(error) => bail!("while stopping: {error:#}"),
            None => Ok(()),
        }
    }
}
