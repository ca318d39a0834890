//! Layers with the real namespace, brick and client in one process: after a rollback, and under a restricted credential.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use brickyard_tests::cluster::Workshop;
use brickyard_tests::{Run, seed};
use fs_client::{Client, ClientConfig, OpenOptions};
use tokio::time::{Instant, sleep};
use wire::brick::{BrickCall, BrickProtocol, BrickReply, BrickRequest};
use wire::id::{BrickId, CallSeq, ClusterId, Ino, NodeId};
use wire::map::ROLLBACK_EPOCH_GAP;
use wire::meta::volume::{NewSnapshot, SnapshotRef, VolumeReply, VolumeRequest};
use wire::meta::{AttrChanges, ClusterRequest, MetaCall, MetaProtocol, MetaRequest, Name, NewInode};
use wire::net::{Authority, Credential, Endpoint, MemoryHub, Net, NetConfig, Restrictions, Role};

const LIMIT: Duration = Duration::from_secs(60);
const CLUSTER: ClusterId = ClusterId([5; 16]);
const NAMESPACE: Endpoint = Endpoint::Memory(1);
const BRICK: Endpoint = Endpoint::Memory(2);
/// It ends within a block.
const BYTES: usize = 100_000;

struct Site {
    workshop: Workshop,
    hub: MemoryHub,
    authority: Authority,
}

impl Site {
    /// A namespace and one brick.
    async fn start() -> Result<(Site, namespace::Running, brick_server::Running)> {
        let site = Site {
            workshop: Workshop::new()?,
            hub: MemoryHub::new(),
            authority: Authority::create(CLUSTER)?,
        };
        let server = site.start_namespace().await?;
        let (dir, id, node) = (site.workshop.dir("brick")?, BrickId(0), NodeId([2; 16]));
        brick_server::format(&dir, CLUSTER, id)?;
        let config = brick_server::Config::new(dir, id, CLUSTER, node, "host".into(), BRICK, vec![NAMESPACE]);
        let brick = brick_server::start(config, site.net(Role::Brick, 2)?).await?;
        let request = MetaRequest::Cluster(ClusterRequest::AddBricks(brick.registrations()));
        let call = MetaCall { session: None, seq: CallSeq(0), answered_below: CallSeq(0), request };
        let admin = site.net(Role::Admin, 5)?;
        admin.request::<MetaProtocol>(&NAMESPACE, &call, Default::default(), Instant::now() + LIMIT).await?;
        Ok((site, server, brick))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.workshop.path().join(name)
    }

    fn net_of(&self, credential: &Credential) -> Result<Net> {
        Ok(Net::new(credential, self.hub.clone(), NetConfig::default())?)
    }

    fn net(&self, role: Role, node: u8) -> Result<Net> {
        self.net_of(&self.authority.issue(role, NodeId([node; 16]))?)
    }

    async fn start_namespace(&self) -> Result<namespace::Running> {
        let mut config = namespace::Config::new(self.path("namespace"), NAMESPACE);
        (config.replicas, config.sweep, config.layer_grace) = (1, Duration::from_millis(100), Duration::ZERO);
        let server = namespace::start(config, self.net(Role::Namespace, 1)?).await?;
        server.await_leader(LIMIT).await;
        Ok(server)
    }

    async fn client(&self) -> Result<Client> {
        Ok(Client::connect(ClientConfig::new(NodeId([3; 16]), vec![NAMESPACE]), self.net(Role::Client, 3)?)
            .await?)
    }

    /// Waits until the brick has this many chunks.
    async fn until_chunks(&self, client: &Client, count: usize) -> Result<()> {
        let (admin, until) = (self.net(Role::Admin, 5)?, Instant::now() + LIMIT);
        let list = BrickRequest::List { chain: None, after: None, max: 99 };
        let call = BrickCall::new(BrickId(0), client.map().epoch, list);
        loop {
            match admin.request::<BrickProtocol>(&BRICK, &call, Default::default(), until + LIMIT).await?.0 {
                BrickReply::Chunks { chunks, .. } if chunks.len() == count => return Ok(()),
                reply => ensure!(Instant::now() < until, "the brick should have {count} chunks: {reply:?}"),
            }
            sleep(Duration::from_millis(50)).await;
        }
    }
}

async fn make_volume(client: &Client) -> Result<Ino> {
    let new = NewInode { mode: 0o755, umask: 0, uid: 0, gid: 0 };
    let dir = client.mkdir(Ino::ROOT, Name::new("v")?, new).await?.ino;
    client.volume_request(VolumeRequest::Create { dir }).await?;
    Ok(dir)
}

async fn snapshot(client: &Client, volume: Ino, name: &'static str) -> Result<SnapshotRef> {
    let new = NewSnapshot { volume, name: Name::new(name)?, uid: 0, hold: None, is_temporary: false };
    match client.volume_request(VolumeRequest::Take(new)).await? {
        VolumeReply::Snapshot(info) => Ok(SnapshotRef { volume, id: info.id }),
        reply => bail!("{reply:?}"),
    }
}

async fn create(client: &Client, path: &str, mode: u16) -> Result<Vec<u8>> {
    let file = client.create_path(path.as_bytes(), mode, OpenOptions::read_write()).await?;
    client.release(file).await?;
    let mut copy = Vec::new();
    write(client, path, &mut copy, 0, BYTES).await.map(|()| copy)
}

/// Writes to a file and to its copy.
async fn write(client: &Client, path: &str, copy: &mut Vec<u8>, offset: usize, len: usize) -> Result<()> {
    let options = OpenOptions { read: false, ..OpenOptions::read_write() };
    let (file, data) =
        (client.open_path(path.as_bytes(), options).await?, seed::bytes(offset as u64, 0, len));
    client.write_at(&file, offset as u64, &data).await?;
    client.fsync(&file).await?;
    copy.resize(copy.len().max(offset + len), 0);
    copy[offset..offset + len].copy_from_slice(&data);
    Ok(client.release(file).await?)
}

async fn expect(client: &Client, path: &str, copy: &[u8]) -> Result<()> {
    let file = client.open_path(path.as_bytes(), OpenOptions::read_only()).await?;
    ensure!(client.read_at(&file, 0, 4 * BYTES).await? == copy, "{path} differs from its copy");
    Ok(client.release(file).await?)
}

/// One file has grown since the first snapshot, one was truncated and has grown, and one was only overwritten.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_namespace_reads_layers_that_were_merged_since() -> Result<()> {
    let (site, server, brick) = Site::start().await?;
    let client = site.client().await?;
    let volume = make_volume(&client).await?;
    let mut files = Vec::new();
    for name in ["grown", "truncated", "overwritten"] {
        files.push((name, create(&client, &format!("/v/{name}"), 0o644).await?));
    }
    let first = snapshot(&client, volume, "first").await?;
    let ino = client.resolve(b"/v/truncated", true).await?.ino;
    client.setattr(ino, AttrChanges { size: Some(10_000), ..AttrChanges::default() }).await?;
    files[1].1.truncate(10_000);
    for ((name, copy), offset) in files.iter_mut().zip([BYTES - 100, BYTES / 2, 5]) {
        write(&client, &format!("/v/{name}"), copy, offset, 9000).await?;
    }
    snapshot(&client, volume, "second").await?;
    client.shutdown().await?;
    server.stop().await;
    Run::new("cp").arg("-a").arg(site.path("namespace")).arg(site.path("backup")).ok()?;

    let (server, client) = (site.start_namespace().await?, site.client().await?);
    client.volume_request(VolumeRequest::Delete(first)).await?;
    site.until_chunks(&client, files.len()).await?;
    client.shutdown().await?;
    server.stop().await;
    std::fs::remove_dir_all(site.path("namespace"))?;
    std::fs::rename(site.path("backup"), site.path("namespace"))?;

    let (server, until) = (site.start_namespace().await?, Instant::now() + LIMIT);
    while server.map().epoch.0 < ROLLBACK_EPOCH_GAP {
        ensure!(Instant::now() < until, "the namespace has not noticed its rollback");
        sleep(Duration::from_millis(50)).await;
    }
    let client = site.client().await?;
    ensure!(client.resolve(b"/v/.snapshots/first", true).await.is_err(), "the deleted snapshot is back");
    for (name, copy) in &files {
        expect(&client, &format!("/v/{name}"), copy).await?;
        expect(&client, &format!("/v/.snapshots/second/{name}"), copy).await?;
    }
    client.shutdown().await?;
    brick.stop().await?;
    server.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restricted_client_uses_layered_files() -> Result<()> {
    let (site, server, brick) = Site::start().await?;
    let trusted = site.client().await?;
    let volume = make_volume(&trusted).await?;
    let (mut open, mut log) =
        (create(&trusted, "/v/open", 0o666).await?, create(&trusted, "/v/log", 0o666).await?);
    for (path, mode) in [("/v/open", 0o666), ("/v/log", 0o622)] {
        let changes = AttrChanges { mode: Some(mode), uid: Some(0), gid: Some(0), ..AttrChanges::default() };
        trusted.setattr(trusted.resolve(path.as_bytes(), true).await?.ino, changes).await?;
    }
    let (node, restrictions) =
        (NodeId([4; 16]), Restrictions { read_only: false, no_root: true, dir: Some(volume) });
    let net = site.net_of(&site.authority.issue_restricted(node, restrictions)?)?;
    let client = Client::connect(ClientConfig::new(node, vec![NAMESPACE]), net).await?;
    // Each round leaves the client with grants for the layers of the round before.
    for (name, offset) in [("first", 5), ("second", BYTES), ("third", 7000)] {
        let before = open.clone();
        snapshot(&trusted, volume, name).await?;
        write(&client, "/v/open", &mut open, offset, 3000).await?;
        write(&client, "/v/log", &mut log, offset, 3000).await?;
        expect(&client, "/v/open", &open).await?;
        expect(&client, &format!("/v/.snapshots/{name}/open"), &before).await?;
        expect(&trusted, "/v/log", &log).await?;
    }
    ensure!(expect(&client, "/v/log", &log).await.is_err(), "the client may read the log");
    write(&trusted, "/v/open", &mut open, 20_000, 10).await?;
    expect(&client, "/v/open", &open).await?;
    client.shutdown().await?;
    trusted.shutdown().await?;
    brick.stop().await?;
    server.stop().await;
    Ok(())
}
