//! The storage roles of `up`: namespace, bricks, client, mount.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use cli::admin::pools::{self, DiskClass};
use cli::admin::status::is_removed;
use cli::connect::connection::Admin;
use cli::dirs::namespace_dir::open_error;
use cli::dirs::up_dir::{State, UpDir};
use cli::launch::up::{TransportKind, UpOptions};
use fs_client::{Client, ClientConfig, Mount, MountConfig, Sharing};
use futures_util::future::join_all;
use health::checks::rollback_message;
use health::protection::unavailable;
use store::dir::{self, DirError};
use tokio::task::JoinSet;
use tokio::time::Instant;
use wire::id::{BrickId, CallSeq, ChainId, ClusterId, Ino, NodeId};
use wire::map::ClusterMap;
use wire::meta::{
    AttrChanges, BrickRejection, ClusterReply, ClusterRequest, ClusterStatus, MetaCall, MetaProtocol,
    MetaReply, MetaRequest, Order, PoolChange,
};
use wire::net::pki::random_id;
use wire::net::{CallError, Endpoint, Net, Role};
use wire::status::Status;
use wire::version::Added;

use super::credentials::Credentials;
use crate::roles::brick::worker::OnDemand;

/// The longest wait for every chain to be served. A brick is marked dead 2.5 s after its last heartbeat, and compares
/// its chunks with its peers before it serves.
const CHAINS_DEADLINE: Duration = Duration::from_secs(20);
/// A rolled-back namespace hears from the local bricks within this time. After it, the missing bricks are logged.
const CATCH_UP: Duration = Duration::from_secs(3);
/// The interval of the poll of the cluster map.
const PAUSE: Duration = Duration::from_millis(20);
/// Free bytes of the filesystem below which the scheduler is not started.
const MIN_FREE_BYTES: u64 = 4 << 20;
/// The timeout for flushing the kernel's cache, and for each step of unmounting.
const UNMOUNT_LIMIT: Duration = Duration::from_secs(3);
/// After unmounting, the client's flush is aborted when it makes no progress for this long.
const FLUSH_LIMIT: Duration = Duration::from_secs(6);
/// The timeout of a request to the namespace.
const CALL_DEADLINE: Duration = Duration::from_secs(10);

/// The running services, in start order.
pub struct Storage {
    data_dir: UpDir,
    namespace: namespace::Running,
    bricks: Vec<brick_server::Running>,
    /// One worker serves all bricks.
    worker: Option<OnDemand>,
    client: Client,
    mount: Mount,
}

impl Storage {
    /// Starts all services. After a failure it stops those that were started.
    ///
    /// # Errors
    /// A service cannot start.
    pub async fn start(options: &UpOptions, mut data_dir: UpDir) -> Result<Storage> {
        let cluster: ClusterId = data_dir.identity.cluster.parse().with_context(|| data_dir.damaged())?;
        let mount_client: NodeId =
            data_dir.identity.mount_client.parse().with_context(|| data_dir.damaged())?;
        let node = NodeId(random_id()?);
        let credentials = Credentials::open(&data_dir, cluster)?;
        let host = files::names::hostname();

        let listen = match options.transport {
            TransportKind::Tls => Endpoint::Tls(options.listen),
            TransportKind::Quic => Endpoint::Quic(options.listen),
        };
        let names = data_dir.join("namespace");
        if data_dir.identity.state == State::Ready && !names.exists() {
            bail!(
                "{} is missing: it holds the names of all files, and without it the bricks would be treated as empty; \
                 restore it from a backup and start again (without a backup, see 'brickyard salvage --help' to \
                 extract files from the bricks)",
                names.display()
            );
        }
        let mut config = namespace::Config::new(names, listen);
        config.finalizes_at_start = true;
        config.replicas = data_dir.identity.replicas;
        let namespace = namespace::start(config, credentials.net(Role::Namespace, node)?)
            .await
            .map_err(open_error)
            .context("cannot start the namespace")?;
        let namespaces = vec![namespace.endpoint()];

        let mut starting = Starting { namespace: Some(namespace), bricks: Vec::new(), client: None };
        let started = async {
            let brick_net = credentials.net(Role::Brick, node)?;
            let admin = credentials.net(Role::Admin, node)?;
            let known = match data_dir.identity.state {
                State::Ready => Some(status(&admin, &namespaces[0]).await?),
                State::Creating => None,
            };
            let removed = |brick| known.as_ref().is_some_and(|known| is_removed(known, brick));
            let members = (0..data_dir.identity.bricks).map(BrickId).filter(|brick| !removed(*brick));
            refuse_foreign_bricks(&data_dir, cluster, members)?;
            let irreplaceable = known.as_ref().map_or(Ok(BTreeMap::new()), |known| irreplaceable(&data_dir, &known.map))?;
            let (mut configs, worker_wanted) = (Vec::new(), Arc::default());
            let remote_reader = fs_client::LayerReader::shared(brick_net.clone(), namespaces.clone());
            for number in 0..data_dir.identity.bricks {
                let dir = data_dir.brick(number);
                if removed(BrickId(number)) {
                    tracing::info!(brick = number, dir = %dir.display(), "the brick was removed from the cluster, and is not opened");
                    continue;
                }
                if let Some(chains) = irreplaceable.get(&BrickId(number))
                    && !options.replace.contains(&number)
                {
                    tracing::error!(
                        brick = number, dir = %dir.display(), ?chains,
                        "a brick's directory is missing, and no other brick has all data of these chains: continuing \
                         without them. Check that its disk is mounted, restore the directory, and start again; \
                         --replace BRICK recreates it and discards that data"
                    );
                    continue;
                }
                prepare_brick(&data_dir, &dir, cluster, BrickId(number))?;
                if options.replace.contains(&number) {
                    replace_disk(&admin, &namespaces[0], BrickId(number), &dir).await?;
                }
                let mut config = brick_server::Config::new(
                    dir,
                    BrickId(number),
                    cluster,
                    node,
                    host.clone(),
                    Endpoint::Tls(brick_address(options.listen, number)?),
                    namespaces.clone(),
                );
                // They stop together, and the namespace right after them.
                config.farewell = false;
                config.worker_wanted = Arc::clone(&worker_wanted);
                config.remote_reader = Some(remote_reader.clone());
                configs.push(config);
            }
            // Its bricks together get the read cache of one.
            let bricks = configs.len() as u64;
            configs.iter_mut().for_each(|config| config.limits.read_cache_bytes /= bricks);
            let first_brick = configs.first().cloned();
            starting.start_bricks(configs, &brick_net).await?;
            add_bricks(&admin, &namespaces[0], &starting.bricks, &data_dir).await?;
            data_dir.set_ready()?;
            wait_for_chains(&admin, &namespaces[0], &data_dir).await?;
            accept_one_host(&admin, &namespaces[0]).await?;
            set_disk_classes(&Admin::over(admin.clone(), namespaces.clone())?, &options.disk_classes).await?;
            data_dir.publish_endpoints(&[namespaces[0].to_string()])?;

            let mut config = ClientConfig::for_mount(mount_client, namespaces.clone());
            config.host = host.clone();
            config.mount = options.mount.display().to_string();
            config.sharing = if options.shared { Sharing::Shared } else { Sharing::Sole };
            let client = Client::connect(config, credentials.net(Role::Client, node)?)
                .await
                .context("cannot open a session with the namespace")?;
            starting.client = Some(client.clone());
            give_root_directory_to_user(&client).await.context("cannot take over the root directory")?;
            let mount_config = MountConfig {
                stop_timeout: UNMOUNT_LIMIT,
                delegates_when_sole: options.no_dirsync,
                no_suid: true,
                no_dev: true,
                ..MountConfig::default()
            };
            let mount = Mount::start(client.clone(), &options.mount, mount_config).await?;
            anyhow::Ok((first_brick.map(|brick| OnDemand::start(brick, brick_net)), client, mount))
        }
        .await;
        match (started, starting.namespace.take()) {
            (Ok((worker, client, mount)), Some(namespace)) => {
                Ok(Storage { data_dir, namespace, bricks: starting.bricks, worker, client, mount })
            }
            (Err(error), namespace) => {
                starting.namespace = namespace;
                starting.undo().await;
                Err(error)
            }
            (Ok(_), None) => bail!("the namespace ended while starting"),
        }
    }

    /// The data directory.
    pub fn data_dir(&self) -> &UpDir {
        &self.data_dir
    }

    /// The library behind the mount.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Whether the filesystem has enough free space for small files.
    ///
    /// # Errors
    /// The namespace does not answer.
    pub async fn has_free_space(&self) -> Result<bool> {
        let space = self.client.statfs(Ino::ROOT).await.context("cannot read the filesystem's free space")?;
        Ok(space.free_bytes >= MIN_FREE_BYTES)
    }

    /// Returns when another process has unmounted the filesystem.
    pub async fn unmounted(&self) {
        self.mount.wait().await;
    }

    /// Flushes, unmounts and stops the services. Data that cannot be flushed in time is discarded.
    ///
    /// # Errors
    /// Data was not flushed. All services are stopped anyway.
    pub async fn stop(self) -> Result<()> {
        if let Err(error) = self.mount.stop().await {
            // This is not final, because the client keeps flushing.
            tracing::info!(%error, "not everything is written yet");
        }
        let closed = self.client.shutdown_within(FLUSH_LIMIT).await.context("stopped with data unwritten");
        if let Some(worker) = self.worker {
            worker.stop().await;
        }
        self.namespace.expect_bricks_to_stop();
        let committed = stop_bricks(self.bricks).await;
        self.namespace.stop().await;
        drop(self.data_dir);
        closed.and(committed)
    }
}

/// What has been started so far, to be stopped when the rest fails.
struct Starting {
    namespace: Option<namespace::Running>,
    bricks: Vec<brick_server::Running>,
    client: Option<Client>,
}

impl Starting {
    /// Starts all bricks concurrently. After a crash, a brick that registers late is marked dead and needs a resync.
    async fn start_bricks(&mut self, configs: Vec<brick_server::Config>, net: &Net) -> Result<()> {
        let start = |config: brick_server::Config| async {
            (config.brick, brick_server::start(config, net.clone()).await)
        };
        let mut outcome = Ok(());
        for (brick, started) in join_all(configs.into_iter().map(start)).await {
            match started {
                Ok(running) => self.bricks.push(running),
                Err(brick_server::Error::Dir(error)) if is_loss(&error) => {
                    tracing::error!(
                        %brick, %error,
                        "a brick is damaged: continuing with the other replicas. Keep its directory while `brickyard \
                         status` shows it as last-serving in a chain: `brickyard salvage` extracts its files. \
                         Otherwise move it away and start again: it is recreated and resynced"
                    );
                }
                Err(error) => {
                    outcome = outcome.and(Err(error).with_context(|| format!("cannot start brick {brick}")))
                }
            }
        }
        outcome
    }

    async fn undo(self) {
        if let Some(client) = self.client
            && let Err(error) = client.shutdown().await
        {
            tracing::warn!(%error, "could not end the session cleanly");
        }
        if let Some(namespace) = &self.namespace {
            namespace.expect_bricks_to_stop();
        }
        if let Err(error) = stop_bricks(self.bricks).await {
            tracing::warn!(%error, "could not stop the bricks cleanly");
        }
        if let Some(namespace) = self.namespace {
            namespace.stop().await;
        }
    }
}

/// Stops all bricks concurrently, even if one fails, so that their waits for each other do not add up.
async fn stop_bricks(bricks: Vec<brick_server::Running>) -> Result<()> {
    let mut stopping: JoinSet<_> = bricks.into_iter().map(brick_server::Running::stop).collect();
    let mut outcome = Ok(());
    while let Some(stopped) = stopping.join_next().await {
        let stopped = stopped.context("a brick's shutdown was aborted");
        outcome = outcome.and(stopped.and_then(|s| s.context("a brick could not be closed cleanly")));
    }
    outcome
}

/// The address of brick `number`: a port after the namespace's, or a free one.
///
/// # Errors
/// The port is out of range. `preflight::check_addresses` has already rejected that with a better message.
pub fn brick_address(listen: SocketAddr, number: u32) -> Result<SocketAddr> {
    let mut address = listen;
    if listen.port() != 0 {
        let port = u32::from(listen.port()) + 1 + number;
        let Ok(port) = u16::try_from(port) else { bail!("--listen {listen}: there is no port {port}") };
        address.set_port(port);
    }
    Ok(address)
}

/// Whether a brick's directory is missing or empty.
fn is_missing(path: &Path) -> Result<bool> {
    match std::fs::read_dir(path) {
        Ok(mut entries) => Ok(entries.all(|e| e.is_ok_and(|e| e.file_name() == "lost+found"))),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(true),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
    }
}

/// The bricks with missing directories, each with the chains that have no other complete replica.
fn irreplaceable(data_dir: &UpDir, map: &ClusterMap) -> Result<BTreeMap<BrickId, Vec<ChainId>>> {
    let mut gone = BTreeSet::new();
    for number in 0..data_dir.identity.bricks {
        if is_missing(&data_dir.brick(number))? {
            gone.insert(BrickId(number));
        }
    }
    Ok(sole_holders(map, &gone))
}

/// Maps each brick in `gone` to its chains that the other bricks can neither serve nor decode.
fn sole_holders(map: &ClusterMap, gone: &BTreeSet<BrickId>) -> BTreeMap<BrickId, Vec<ChainId>> {
    let mut only: BTreeMap<BrickId, Vec<ChainId>> = BTreeMap::new();
    let missing = unavailable(map, |chain| chain.with_all().any(|holder| !gone.contains(&holder)));
    for chain in missing.iter().filter_map(|id| map.chains.get(id)) {
        chain.with_all().for_each(|holder| only.entry(holder).or_default().push(chain.id));
    }
    only
}

/// Refuses a directory of another cluster, brick or format. It runs before any brick starts, so that a refused start
/// changes no brick's directory.
fn refuse_foreign_bricks(
    data_dir: &UpDir,
    cluster: ClusterId,
    bricks: impl Iterator<Item = BrickId>,
) -> Result<()> {
    for brick in bricks {
        if let Err(error) = dir::identify_as(&data_dir.brick(brick.0), cluster, Some(brick))
            && !is_loss(&error)
        {
            return Err(error).with_context(|| format!("cannot start brick {brick}"));
        }
    }
    Ok(())
}

/// Formats a brick if its directory is missing or empty.
fn prepare_brick(data_dir: &UpDir, path: &Path, cluster: ClusterId, brick: BrickId) -> Result<()> {
    if !is_missing(path)? {
        return Ok(());
    }
    if data_dir.identity.state == State::Ready {
        tracing::warn!(
            %brick, dir = %path.display(),
            "a brick's directory is missing; it is recreated and resynced from the replicas"
        );
    }
    std::fs::create_dir_all(path).with_context(|| format!("cannot create {}", path.display()))?;
    dir::format(path, cluster, brick).with_context(|| format!("cannot format brick {brick}"))?;
    Ok(())
}

/// Lets the new disk replace a brick's old one, even if that loses data.
async fn replace_disk(admin: &Net, namespace: &Endpoint, brick: BrickId, dir: &Path) -> Result<()> {
    // Starting the brick reports an unreadable directory.
    let Ok(identity) = dir::identify(dir) else { return Ok(()) };
    let request = ClusterRequest::ReplaceBrick {
        brick,
        store: identity.store,
        lose_data: true,
        pools: Default::default(),
    };
    match ask(admin, namespace, request).await? {
        // The namespace of a new cluster does not know the brick yet.
        ClusterReply::Done | ClusterReply::Rejected(BrickRejection::Unknown) => Ok(()),
        other => bail!("unexpected reply from the namespace: {other:?}"),
    }
}

/// Whether the error means a damaged disk or brick, as opposed to a foreign one.
fn is_loss(error: &DirError) -> bool {
    matches!(
        error,
        DirError::NoBrick { .. }
            | DirError::Damaged { .. }
            | DirError::Missing { .. }
            | DirError::Io { .. }
            | DirError::Index { .. }
            | DirError::Store { .. }
    )
}

async fn ask(admin: &Net, namespace: &Endpoint, request: ClusterRequest) -> Result<ClusterReply> {
    let call = MetaCall {
        session: None,
        seq: CallSeq(0),
        answered_below: CallSeq(0),
        request: MetaRequest::Cluster(request),
    };
    let deadline = Instant::now() + CALL_DEADLINE;
    let (reply, _) = admin
        .request::<MetaProtocol>(namespace, &call, Default::default(), deadline)
        .await
        .context("the namespace does not answer")?;
    match reply {
        MetaReply::Cluster(reply) => Ok(reply),
        other => bail!("unexpected reply from the namespace: {other:?}"),
    }
}

/// Adds the bricks to the cluster map. Known bricks are unchanged.
async fn add_bricks(
    admin: &Net,
    namespace: &Endpoint,
    bricks: &[brick_server::Running],
    data_dir: &UpDir,
) -> Result<()> {
    let registrations: Vec<_> = bricks.iter().flat_map(brick_server::Running::registrations).collect();
    loop {
        match ask(admin, namespace, ClusterRequest::AddBricks(registrations.clone())).await {
            Err(error) if is_rolled_back(&error) => catch_up(admin, namespace, data_dir).await?,
            added => return added.map(drop),
        }
    }
}

/// Gives the bricks the classes of `--disk-classes`, where they have others.
async fn set_disk_classes(admin: &Admin, classes: &[DiskClass]) -> Result<()> {
    if classes.is_empty() {
        return Ok(());
    }
    let (map, mut changes) = (admin.map().await?, BTreeMap::<_, Vec<BrickId>>::new());
    for (brick, DiskClass(class)) in (0..).map(BrickId).zip(classes) {
        if map.bricks.contains_key(&brick) && map.disk_class(brick) != class.as_deref() {
            changes.entry(class.clone()).or_default().push(brick);
        }
    }
    for (class, bricks) in changes {
        pools::change(admin, PoolChange::SetDiskClass { bricks, class }).await.context("--disk-classes")?;
    }
    Ok(())
}

/// Waits until a rolled-back namespace has adopted the state that the bricks have seen. If a brick is lost, the
/// administrator must run `namespace adopt`, which works during this wait.
async fn catch_up(admin: &Net, namespace: &Endpoint, data_dir: &UpDir) -> Result<()> {
    let begun = Instant::now();
    let mut logged = String::new();
    loop {
        let status = status(admin, namespace).await?;
        let Some(behind) = &status.rollback else { return Ok(()) };
        let text = format!("SET BACK: {}", rollback_message(status.map.epoch, behind));
        if begun.elapsed() >= CATCH_UP && text != logged {
            data_dir.publish_endpoints(&[namespace.to_string()])?;
            tracing::error!(
                "{text} (with --data {}). This start waits for that",
                data_dir.join("").display()
            );
            logged = text;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn status(admin: &Net, namespace: &Endpoint) -> Result<ClusterStatus> {
    match ask(admin, namespace, ClusterRequest::Status).await? {
        ClusterReply::Status(status) => Ok(*status),
        other => bail!("unexpected reply from the namespace: {other:?}"),
    }
}

/// Accepts that the cluster does not survive the loss of a machine.
async fn accept_one_host(admin: &Net, namespace: &Endpoint) -> Result<()> {
    const KIND: &str = "no_redundancy";
    if !status(admin, namespace).await?.desired.accepted.contains(KIND) {
        ask(admin, namespace, ClusterRequest::Order(Added(Order::Accept(Added(KIND.to_owned()))))).await?;
    }
    Ok(())
}

/// Whether the namespace was rolled back and still waits for the bricks' state.
fn is_rolled_back(error: &anyhow::Error) -> bool {
    let behind = |cause: &CallError| matches!(cause, CallError::Status(Status::NamespaceBehind));
    error.chain().any(|cause| cause.downcast_ref().is_some_and(behind))
}

/// Returns once every chain that can be served is served, and the space of the bricks is known.
async fn wait_for_chains(admin: &Net, namespace: &Endpoint, data_dir: &UpDir) -> Result<()> {
    let mut until = Instant::now() + CHAINS_DEADLINE;
    loop {
        let status = status(admin, namespace).await?;
        if status.rollback.is_some() {
            catch_up(admin, namespace, data_dir).await?;
            until = Instant::now() + CHAINS_DEADLINE;
            continue;
        }
        let map = &status.map;
        let alive = |brick: BrickId| map.is_alive(brick);
        let reported =
            |brick: BrickId| status.bricks.iter().any(|(b, report)| *b == brick && report.total_bytes > 0);
        let settled = map.chains.values().all(|chain| {
            chain.head().is_some_and(|head| alive(head) && reported(head))
                || chain.members.iter().all(|m| !alive(m.brick))
        });
        let late = Instant::now() > until;
        if (settled || late) && !map.chains.is_empty() {
            let unserved = unavailable(map, |chain| chain.head().is_some_and(alive));
            for chain in unserved.iter().filter_map(|id| map.chains.get(id)) {
                tracing::error!(
                    chain = %chain.id, members = ?chain.members,
                    "a chain has no serving replica: its files cannot be read until the brick with the last replica \
                     is back"
                );
            }
            return Ok(());
        }
        if late {
            bail!("the namespace has no chains; its log says why");
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// The root directory of a new cluster belongs to root. If another user runs `up`, root cannot use the mount.
async fn give_root_directory_to_user(client: &Client) -> Result<()> {
    let (uid, gid) = (rustix::process::geteuid(), rustix::process::getegid());
    if !uid.is_root() && client.getattr(Ino::ROOT).await?.uid == 0 {
        let owner =
            AttrChanges { uid: Some(uid.as_raw()), gid: Some(gid.as_raw()), ..AttrChanges::default() };
        client.setattr(Ino::ROOT, owner).await?;
    }
    Ok(())
}
#[cfg(test)]
mod tests {
    use super::*;
    use wire::id::ChainEpoch;
    use wire::map::{Chain, Replica, ReplicaState};

    /// A missing directory can be recreated only while another brick has all its data.
    #[test]
    fn sole_complete_replicas_are_found() {
        use ReplicaState::{LastServing, Offline, Serving, Syncing};
        let mut map = ClusterMap::new(ClusterId([1; 16]), 2);
        for (id, members) in [
            (1, [(0, Serving), (1, Serving)]),
            (2, [(1, LastServing), (2, Offline)]),
            (3, [(2, Serving), (0, Syncing)]),
        ] {
            let members = members.map(|(brick, state)| Replica { brick: BrickId(brick), state }).to_vec();
            map.chains.insert(ChainId(id), Chain { id: ChainId(id), epoch: ChainEpoch(1), members });
        }
        let only = |gone: &[u32]| -> Vec<(u32, Vec<u32>)> {
            let only = sole_holders(&map, &gone.iter().copied().map(BrickId).collect());
            only.into_iter().map(|(b, chains)| (b.0, chains.iter().map(|chain| chain.0).collect())).collect()
        };
        assert_eq!(only(&[]), []);
        assert_eq!(only(&[0]), []);
        assert_eq!(only(&[1]), [(1, vec![2])]);
        assert_eq!(only(&[0, 1]), [(0, vec![1]), (1, vec![1, 2])]);
        assert_eq!(only(&[2]), [(2, vec![3])]);
    }
}
