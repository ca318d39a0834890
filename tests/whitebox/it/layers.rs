//! Layers with the real namespace, brick and client in one process: after a rollback, and under a restricted credential.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use brickyard_tests::cluster::Workshop;
use brickyard_tests::{Run, seed};
use fs_client::{Client, ClientConfig, LayerReader, OpenOptions};
use tokio::time::{Instant, sleep};
use wire::brick::{
    BrickCall, BrickProtocol, BrickReply, BrickRequest, Extent, LayerQuery, LayerRead, WriteOp,
};
use wire::grant::GrantedLayer;
use wire::id::{BrickId, CallSeq, ClusterId, Ino, NodeId};
use wire::layer::ChunkLayer;
use wire::map::ROLLBACK_EPOCH_GAP;
use wire::meta::volume::{NewSnapshot, SnapshotRef, VolumeReply, VolumeRequest};
use wire::meta::{
    AttrChanges, CloneFile, ClusterRequest, Flush, FsReply, FsRequest, LeaseRequest, MetaCall, MetaProtocol,
    MetaReply, MetaRequest, Name, NewInode, Storage, WriteMode,
};
use wire::net::{Authority, Credential, Endpoint, MemoryHub, Net, NetConfig, Restrictions, Role};
use wire::version::Added;

use crate::slow::grants::{NEEDS_GRANT, Program, SERVED};

pub const LIMIT: Duration = Duration::from_secs(60);
const CLUSTER: ClusterId = ClusterId([5; 16]);
pub const NAMESPACE: Endpoint = Endpoint::Memory(1);
/// The first brick.
const BRICK: Endpoint = Endpoint::Memory(10);
/// It ends within a block.
const BYTES: usize = 100_000;

pub struct Site {
    workshop: Workshop,
    hub: MemoryHub,
    authority: Authority,
    replicas: u8,
    layer_grace: Duration,
}

impl Site {
    /// A namespace and one brick.
    async fn start() -> Result<(Site, namespace::Running, brick_server::Running)> {
        let (site, server, mut bricks) = Site::with_bricks(1, Duration::ZERO).await?;
        Ok((site, server, bricks.remove(0)))
    }

    /// Each brick has its own host. Files have two copies if there are that many bricks.
    pub async fn with_bricks(
        count: u8,
        layer_grace: Duration,
    ) -> Result<(Site, namespace::Running, Vec<brick_server::Running>)> {
        let site = Site {
            workshop: Workshop::new()?,
            hub: MemoryHub::new(),
            authority: Authority::create(CLUSTER)?,
            replicas: count.min(2),
            layer_grace,
        };
        let (server, mut bricks) = (site.start_namespace().await?, Vec::new());
        for number in 0..count {
            let (host, id, node) = (format!("brick{number}"), BrickId(number.into()), 10 + number);
            let (dir, net) = (site.workshop.dir(&host)?, site.net(Role::Brick, node)?);
            brick_server::format(&dir, CLUSTER, id)?;
            let listen = Endpoint::Memory(node.into());
            let mut config = brick_server::Config::new(
                dir,
                id,
                CLUSTER,
                NodeId([node; 16]),
                host,
                listen,
                vec![NAMESPACE],
            );
            config.remote_reader = Some(LayerReader::shared(net.clone(), vec![NAMESPACE]));
            bricks.push(brick_server::start(config, net).await?);
        }
        let registrations = bricks.iter().flat_map(brick_server::Running::registrations).collect();
        site.administer(ClusterRequest::AddBricks(registrations)).await?;
        Ok((site, server, bricks))
    }

    pub async fn administer(&self, request: ClusterRequest) -> Result<MetaReply> {
        let request = MetaRequest::Cluster(request);
        let call = MetaCall { session: None, seq: CallSeq(0), answered_below: CallSeq(0), request };
        let (admin, until) = (self.net(Role::Admin, 5)?, Instant::now() + LIMIT);
        Ok(admin.request::<MetaProtocol>(&NAMESPACE, &call, Default::default(), until).await?.0)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.workshop.path().join(name)
    }

    fn net_of(&self, credential: &Credential) -> Result<Net> {
        Ok(Net::new(credential, self.hub.clone(), NetConfig::default())?)
    }

    pub fn net(&self, role: Role, node: u8) -> Result<Net> {
        self.net_of(&self.authority.issue(role, NodeId([node; 16]))?)
    }

    async fn start_namespace(&self) -> Result<namespace::Running> {
        let mut config = namespace::Config::new(self.path("namespace"), NAMESPACE);
        config.replicas = self.replicas;
        (config.sweep, config.layer_grace) = (Duration::from_millis(100), self.layer_grace);
        let server = namespace::start(config, self.net(Role::Namespace, 1)?).await?;
        server.await_leader(LIMIT).await;
        Ok(server)
    }

    pub async fn client(&self) -> Result<Client> {
        Ok(Client::connect(ClientConfig::new(NodeId([3; 16]), vec![NAMESPACE]), self.net(Role::Client, 3)?)
            .await?)
    }

    /// The network of a client that is confined to a directory.
    fn confined(&self, dir: Ino) -> Result<Net> {
        let restrictions = Restrictions { dir: Some(dir), ..Restrictions::default() };
        self.net_of(&self.authority.issue_restricted(NodeId([4; 16]), restrictions)?)
    }

    /// The same without the rights of root.
    pub fn workstation(&self, dir: Ino) -> Result<Net> {
        let restrictions = Restrictions { read_only: false, no_root: true, dir: Some(dir) };
        self.net_of(&self.authority.issue_restricted(NodeId([4; 16]), restrictions)?)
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

pub async fn make_volume(client: &Client) -> Result<Ino> {
    let new = NewInode { mode: 0o755, umask: 0, uid: 0, gid: 0, creator: None.into() };
    let dir = client.mkdir(Ino::ROOT, Name::new("v")?, new).await?.ino;
    client.volume_request(VolumeRequest::Create { dir }).await?;
    Ok(dir)
}

pub async fn snapshot(client: &Client, volume: Ino, name: &'static str) -> Result<SnapshotRef> {
    let new = NewSnapshot { volume, name: Name::new(name)?, uid: 0, hold: None, is_temporary: false };
    match client.volume_request(VolumeRequest::Take(new)).await? {
        VolumeReply::Snapshot(info) => Ok(SnapshotRef { volume, id: info.id }),
        reply => bail!("{reply:?}"),
    }
}

pub async fn create(client: &Client, path: &str, mode: u16) -> Result<Vec<u8>> {
    let file = client.create_path(path.as_bytes(), mode, OpenOptions::read_write()).await?;
    client.release(file).await?;
    let mut copy = Vec::new();
    write(client, path, &mut copy, 0, BYTES).await.map(|()| copy)
}

/// Writes to a file and to its copy.
pub async fn write(client: &Client, path: &str, copy: &mut Vec<u8>, offset: usize, len: usize) -> Result<()> {
    let options = OpenOptions { read: false, ..OpenOptions::read_write() };
    let (file, data) =
        (client.open_path(path.as_bytes(), options).await?, seed::bytes(offset as u64, 0, len));
    client.write_at(&file, offset as u64, &data).await?;
    client.fsync(&file).await?;
    copy.resize(copy.len().max(offset + len), 0);
    copy[offset..offset + len].copy_from_slice(&data);
    Ok(client.release(file).await?)
}

pub async fn expect(client: &Client, path: &str, copy: &[u8]) -> Result<()> {
    let file = client.open_path(path.as_bytes(), OpenOptions::read_only()).await?;
    ensure!(client.read_at(&file, 0, copy.len() + BYTES).await? == copy, "{path} differs from its copy");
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
    let config = ClientConfig::new(NodeId([4; 16]), vec![NAMESPACE]);
    let client = Client::connect(config, site.workstation(volume)?).await?;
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

async fn create_empty(client: &Client, path: &str) -> Result<Ino> {
    let file = client.create_path(path.as_bytes(), 0o644, OpenOptions::read_write()).await?;
    let ino = file.ino();
    client.fsync(&file).await?;
    client.release(file).await?;
    Ok(ino)
}

async fn clone_file(program: &Program, from: Ino, to: Ino, len: usize) -> Result<()> {
    let clone = CloneFile { from, snapshot: None, to, len: len as u64 };
    let reply = program.fs(FsRequest::Lease(LeaseRequest::CloneFile(Added(clone)))).await?;
    ensure!(matches!(reply, FsReply::File(_)), "{reply:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_write_grant_changes_no_shared_layer() -> Result<()> {
    let (site, server, brick) = Site::start().await?;
    let trusted = site.client().await?;
    let volume = make_volume(&trusted).await?;
    let (copy, clone) =
        (create(&trusted, "/v/file", 0o644).await?, create_empty(&trusted, "/v/clone").await?);
    let ino = trusted.resolve(b"/v/file", true).await?.ino;
    let program = Program::start(&site.confined(volume)?, NAMESPACE).await?;
    for is_snapshot in [true, false] {
        let acquire = LeaseRequest::Acquire { ino, mode: WriteMode::Exclusive, resume: None };
        let FsReply::File(file) = program.fs(FsRequest::Lease(acquire)).await? else { bail!("no lease") };
        let grant = [program.grant(ino, true).await??];
        let chunk = program.chunk(grant[0].claims.scope.layers[0].data, file.attr.layout)?;
        let punch = |len| chunk.write(program.session, WriteOp::Punch { offset: 0, len });
        program.fs(FsRequest::Lease(LeaseRequest::Release(vec![(ino, file.versions.data)]))).await?;
        assert_eq!(program.send(chunk, punch(0), &grant).await?, SERVED);
        if is_snapshot {
            snapshot(&trusted, volume, "s").await?;
        } else {
            clone_file(&program, ino, clone, BYTES).await?;
        }
        assert_eq!(program.send(chunk, punch(4096), &grant).await?, NEEDS_GRANT);
        ensure!(program.grant(ino, true).await?.is_err(), "a shared layer has got a write grant");
    }
    for path in ["/v/file", "/v/clone", "/v/.snapshots/s/file"] {
        expect(&trusted, path, &copy).await?;
    }
    program.finish().await?;
    trusted.shutdown().await?;
    brick.stop().await?;
    server.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restricted_client_reads_no_byte_past_a_limit() -> Result<()> {
    let (site, server, brick) = Site::start().await?;
    let trusted = site.client().await?;
    let volume = make_volume(&trusted).await?;
    let (copy, prefix) =
        (create(&trusted, "/v/file", 0o644).await?, create_empty(&trusted, "/v/prefix").await?);
    let attr = trusted.resolve(b"/v/file", true).await?;
    let net = site.confined(volume)?;
    let program = Program::start(&net, NAMESPACE).await?;
    let client = Client::connect(ClientConfig::new(NodeId([4; 16]), vec![NAMESPACE]), net).await?;
    let chunk = program.chunk(attr.ino, attr.layout)?;

    // In each second round, the client has a grant with the limit of the first.
    for end in [10_000, 50_000] {
        clone_file(&program, attr.ino, prefix, end).await?;
        expect(&client, "/v/prefix", &copy[..end]).await?;
        let grant = [program.grant(prefix, false).await??];
        for (len, expected) in [(end as u32, SERVED), (end as u32 + 1, NEEDS_GRANT)] {
            let read = BrickRequest::Read { chain: chunk.chain, key: chunk.key, offset: 0, len };
            assert_eq!(program.send(chunk, read, &grant).await?, expected);
        }
    }
    for end in [30_000, 5_000] {
        trusted.setattr(attr.ino, AttrChanges { size: Some(end as u64), ..AttrChanges::default() }).await?;
        let mut grown = copy[..end].to_vec();
        write(&client, "/v/file", &mut grown, 60_000, 10).await?;
        expect(&client, "/v/file", &grown).await?;
        let grant = [program.grant(attr.ino, false).await??];
        let top = ChunkLayer { data: grant[0].claims.scope.layers[0].data, visible_bytes: BYTES as u32 };
        for (visible_bytes, expected) in [(end as u32, SERVED), (end as u32 + 1, NEEDS_GRANT)] {
            let layers = vec![top, ChunkLayer { data: attr.ino, visible_bytes }];
            let query = LayerQuery::Bytes(Extent { offset: 0, len: BYTES as u32 });
            let read = BrickRequest::ReadLayers(Added((
                chunk.chain,
                LayerRead { index: 0, layers, remote: Default::default(), query },
            )));
            assert_eq!(program.send(chunk, read, &grant).await?, expected);
        }
    }
    program.finish().await?;
    client.shutdown().await?;
    trusted.shutdown().await?;
    brick.stop().await?;
    server.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_grant_reads_nothing_that_a_truncation_uncovers() -> Result<()> {
    let (site, server, brick) = Site::start().await?;
    let trusted = site.client().await?;
    let volume = make_volume(&trusted).await?;
    for path in ["/v/truncated", "/v/deleted"] {
        create(&trusted, path, 0o644).await?;
    }
    snapshot(&trusted, volume, "s").await?;
    let program = Program::start(&site.confined(volume)?, NAMESPACE).await?;
    for name in ["truncated", "deleted"] {
        let path = format!("/v/{name}");
        write(&trusted, &path, &mut Vec::new(), 0, BYTES).await?;
        let attr = trusted.resolve(path.as_bytes(), true).await?;
        let (chunk, grant) =
            (program.chunk(attr.ino, attr.layout)?, [program.grant(attr.ino, false).await??]);
        let in_chunk = |layer: &GrantedLayer| ChunkLayer { data: layer.data, visible_bytes: BYTES as u32 };
        let layers = grant[0].claims.scope.layers.iter().map(in_chunk).collect();
        let query = LayerQuery::Bytes(Extent { offset: 0, len: 4096 });
        let read = LayerRead { index: 0, layers, remote: Default::default(), query };
        let read = BrickRequest::ReadLayers(Added((chunk.chain, read)));
        assert_eq!(program.send(chunk, read.clone(), &grant).await?, SERVED);
        if name == "deleted" {
            trusted.unlink(volume, Name::new(name)?).await?;
        } else {
            trusted.setattr(attr.ino, AttrChanges { size: Some(0), ..AttrChanges::default() }).await?;
        }
        // Only the snapshot's layers are left.
        site.until_chunks(&trusted, 2).await?;
        assert_eq!(program.send(chunk, read, &grant).await?, NEEDS_GRANT, "{name}");
    }
    program.finish().await?;
    trusted.shutdown().await?;
    brick.stop().await?;
    server.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plain_punch_uncovers_no_lower_layer() -> Result<()> {
    let (site, server, brick) = Site::start().await?;
    let trusted = site.client().await?;
    let volume = make_volume(&trusted).await?;
    create(&trusted, "/v/file", 0o644).await?;
    snapshot(&trusted, volume, "s").await?;
    write(&trusted, "/v/file", &mut Vec::new(), 0, BYTES).await?;
    let ino = trusted.resolve(b"/v/file", true).await?.ino;
    let program = Program::start(&site.confined(volume)?, NAMESPACE).await?;
    let acquire = LeaseRequest::Acquire { ino, mode: WriteMode::Exclusive, resume: None };
    let FsReply::File(file) = program.fs(FsRequest::Lease(acquire)).await? else { bail!("no lease") };
    let (chunk, grant) =
        (program.chunk(file.layers[0].data, file.attr.layout)?, [program.grant(ino, true).await??]);
    // A hole in known data would read as lost data.
    let forget = Flush {
        ino,
        grant: file.versions.data,
        storage: Some(Storage::Forget(Added((0, file.attr.layout.chunk_bytes.into())))),
        written: None,
        data: Default::default(),
        holes: Default::default(),
        then: None,
        release: false,
    };
    program.fs(FsRequest::Lease(LeaseRequest::Flush(Box::new(forget)))).await?;
    let punch = WriteOp::Punch { offset: 0, len: file.attr.layout.chunk_bytes };
    assert_eq!(program.send(chunk, chunk.write(program.session, punch), &grant).await?, SERVED);
    program.fs(FsRequest::Lease(LeaseRequest::Release(vec![(ino, file.versions.data)]))).await?;
    expect(&trusted, "/v/file", &vec![0; BYTES]).await?;
    program.finish().await?;
    trusted.shutdown().await?;
    brick.stop().await?;
    server.stop().await;
    Ok(())
}
