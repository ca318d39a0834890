//! Access grants: what bricks answer to a restricted credential, and ordinary work under one.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use brickyard_tests::classes::Administered;
use brickyard_tests::cluster::{Workshop, binary, mounts_below};
use brickyard_tests::{Run, seed, uncached, wait};
use fs_client::{Client, ClientConfig, OpenOptions};
use tokio::time::{Instant, sleep};
use wire::brick::{BrickCall, BrickProtocol, BrickRequest, ChainRef, WriteOp, WriterId};
use wire::chunk::{ChunkKey, MAX_IO_BYTES};
use wire::grant::{AccessGrant, GRANT_LIFETIME, GrantClaims, GrantRequest, GrantScope, Right};
use wire::id::{BrickId, CallSeq, ClusterId, Ino, NodeId, SessionId};
use wire::layer::Layer;
use wire::layout::FileLayout;
use wire::map::ClusterMap;
use wire::meta::{
    Attr, ClusterReply, ClusterRequest, FsReply, FsRequest, MetaCall, MetaProtocol, MetaReply, MetaRequest,
    Name, NewInode, SessionAttempt, SessionClass, Sharing,
};
use wire::net::{Authority, CallError, Credential, Endpoint, MemoryHub, Net, NetConfig, Restrictions, Role};
use wire::status::Status;
use wire::version::{Added, Since};

use crate::credentials::{FILE_BYTES, Scene};

const LIMIT: Duration = Duration::from_secs(60);
pub const SERVED: Result<(), Status> = Ok(());
pub const NEEDS_GRANT: Result<(), Status> = Err(Status::NeedsGrant(Added(())));
const DENIED: Result<(), Status> = Err(Status::Denied);

fn status_of<T>(reply: Result<T, CallError>) -> Result<Result<T, Status>> {
    match reply {
        Ok(reply) => Ok(Ok(reply)),
        Err(CallError::Status(status)) => Ok(Err(status)),
        Err(error) => Err(error.into()),
    }
}

async fn ask(
    net: &Net,
    namespace: Endpoint,
    session: Option<SessionId>,
    request: MetaRequest,
) -> Result<MetaReply, CallError> {
    let call = MetaCall { session, seq: CallSeq(0), answered_below: CallSeq(0), request };
    let reply =
        net.request::<MetaProtocol>(&namespace, &call, Default::default(), Instant::now() + LIMIT).await;
    reply.map(|(reply, _)| reply)
}

/// The first chunk of a file.
#[derive(Debug, Clone, Copy)]
pub struct Chunk {
    pub chain: ChainRef,
    pub key: ChunkKey,
}

impl Chunk {
    fn read(self) -> BrickRequest {
        BrickRequest::Read { chain: self.chain, key: self.key, offset: 0, len: 4096 }
    }

    fn reads(self) -> [BrickRequest; 3] {
        let Chunk { chain, key } = self;
        let list = BrickRequest::ListFile { chain, ino: key.ino, from: 0, max: 9 };
        [self.read(), BrickRequest::Extents { chain, key }, list]
    }

    pub fn write(self, session: SessionId, change: WriteOp) -> BrickRequest {
        let (Chunk { chain, key }, writer) = (self, WriterId { session, seq: CallSeq(1) });
        BrickRequest::Write {
            chain,
            key,
            writer,
            answered_below: CallSeq(0),
            change,
            below: Default::default(),
            follows: Default::default(),
        }
    }
}

/// A program that has a session, and sends its own requests.
pub struct Program {
    net: Net,
    namespace: Endpoint,
    pub session: SessionId,
    last_seq: AtomicU64,
    map: ClusterMap,
}

impl Program {
    pub async fn start(net: &Net, namespace: Endpoint) -> Result<Program> {
        let open = ClusterRequest::OpenSession {
            client: NodeId([99; 16]),
            host: "program".into(),
            mount: String::new(),
            sharing: Sharing::Shared,
            class: SessionClass::Standard,
            attempt: SessionAttempt::next(),
        };
        match ask(net, namespace, None, MetaRequest::Cluster(open)).await? {
            MetaReply::Cluster(ClusterReply::Session(new)) => Ok(Program {
                net: net.clone(),
                namespace,
                session: new.session,
                last_seq: AtomicU64::new(0),
                map: new.map,
            }),
            reply => bail!("{reply:?}"),
        }
    }

    /// Sends a request that may change the namespace.
    pub async fn fs(&self, request: FsRequest) -> Result<FsReply> {
        let (seq, request) =
            (CallSeq(self.last_seq.fetch_add(1, Ordering::SeqCst) + 1), MetaRequest::Fs(request));
        let (call, until) = (
            MetaCall { session: Some(self.session), seq, answered_below: seq, request },
            Instant::now() + LIMIT,
        );
        loop {
            match status_of(
                self.net.request::<MetaProtocol>(&self.namespace, &call, Default::default(), until).await,
            )? {
                Ok((MetaReply::Fs(reply), _)) => return Ok(reply),
                Err(Status::Busy) => sleep(Duration::from_millis(50)).await,
                reply => bail!("{reply:?}"),
            }
        }
    }

    pub async fn grant(&self, ino: Ino, write: bool) -> Result<Result<AccessGrant, Status>> {
        let request = MetaRequest::Fs(FsRequest::Grant(Added(GrantRequest { ino, write })));
        match status_of(ask(&self.net, self.namespace, Some(self.session), request).await)? {
            Ok(MetaReply::Fs(FsReply::Grant(grant))) => Ok(Ok(*grant.0)),
            Ok(reply) => bail!("{reply:?}"),
            Err(status) => Ok(Err(status)),
        }
    }

    pub fn chunk(&self, ino: Ino, layout: FileLayout) -> Result<Chunk> {
        let chain = &self.map.chains[&layout.chain(&self.map, 0).context("no chain")?];
        Ok(Chunk { chain: ChainRef { id: chain.id, epoch: chain.epoch }, key: ChunkKey { ino, index: 0 } })
    }

    /// Sends a request to the head of a chunk's chain, directly and through a relay. Both must answer alike.
    pub async fn send(
        &self,
        chunk: Chunk,
        request: BrickRequest,
        grants: &[AccessGrant],
    ) -> Result<Result<(), Status>> {
        let relayed = request.to_relay(self.head(chunk)?)?;
        // A payload of this size would travel down the chain while it arrives.
        let is_write = matches!(request, BrickRequest::Write { change: WriteOp::Write { .. }, .. });
        let bytes = if is_write { MAX_IO_BYTES as usize } else { 0 };
        let direct = self.send_once(chunk, request.clone(), grants, bytes).await?;
        let relayed = self.send_once(chunk, relayed, grants, bytes).await?;
        ensure!(direct == relayed, "{request:?}: {direct:?} directly, but {relayed:?} through a relay");
        Ok(direct)
    }

    /// Sends a request to the head, and repeats it while the brick is busy.
    async fn send_once(
        &self,
        chunk: Chunk,
        request: BrickRequest,
        grants: &[AccessGrant],
        bytes: usize,
    ) -> Result<Result<(), Status>> {
        let (brick, until) = (self.head(chunk)?, Instant::now() + LIMIT);
        let call =
            BrickCall { grants: Since(grants.to_vec()), ..BrickCall::new(brick, self.map.epoch, request) };
        let endpoint = self.map.bricks[&brick].endpoint;
        loop {
            let payload = vec![0xee; bytes].into();
            match status_of(self.net.request::<BrickProtocol>(&endpoint, &call, payload, until).await)? {
                Err(Status::Busy) => sleep(Duration::from_millis(50)).await,
                answer => return Ok(answer.map(drop)),
            }
        }
    }

    /// Reads a chunk until the brick demands a new grant.
    async fn read_until_rejected(&self, chunk: Chunk, grants: &[AccessGrant], limit: Duration) -> Result<()> {
        let until = Instant::now() + limit;
        loop {
            match self.send_once(chunk, chunk.read(), grants, 0).await? {
                Ok(()) => ensure!(Instant::now() < until, "the brick still serves the read"),
                Err(Status::NeedsGrant(_)) => return Ok(()),
                Err(status) => bail!("{status}"),
            }
            sleep(Duration::from_millis(250)).await;
        }
    }

    fn head(&self, chunk: Chunk) -> Result<BrickId> {
        self.map.chains[&chunk.chain.id].head().context("no head")
    }

    pub async fn finish(self) -> Result<()> {
        ask(
            &self.net,
            self.namespace,
            Some(self.session),
            MetaRequest::Cluster(ClusterRequest::CloseSession),
        )
        .await?;
        Ok(())
    }
}

fn workstation(own: Ino) -> Restrictions {
    Restrictions { read_only: false, no_root: true, dir: Some(own) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bricks_serve_only_granted_files() -> Result<()> {
    let scene = Scene::new(workstation).await?;
    scene.write("/own/new").await?;
    let root = scene.cluster.mount();
    fs::write(root.join("own/secret"), seed::bytes(1, 0, FILE_BYTES))?;
    File::open(root.join("own/secret"))?.sync_all()?;
    let program = Program::start(&scene.net, scene.namespace).await?;
    let (session, layout) = (program.session, scene.client.resolve(b"/own/file", true).await?.layout);
    let chunk = |path: &str| {
        let ino = Ino(root.join(path).metadata()?.ino());
        program.chunk(ino, FileLayout { seed: ino.0 as u32, ..layout })
    };
    let (new, public) = (chunk("own/new")?, chunk("own/file")?);
    let (secret, outside) = (chunk("own/secret")?, chunk("other/file")?);

    for (chunk, write) in [(public, true), (secret, false), (secret, true), (outside, false), (outside, true)]
    {
        assert_eq!(program.grant(chunk.key.ino, write).await?.map(drop), DENIED, "{chunk:?}");
    }
    let held = [
        program.grant(public.key.ino, false).await??,
        program.grant(new.key.ino, false).await??,
        program.grant(new.key.ino, true).await??,
    ];
    for request in public.reads() {
        assert_eq!(program.send(public, request.clone(), &[]).await?, NEEDS_GRANT);
        assert_eq!(program.send(public, request, &held).await?, SERVED);
    }
    let punch = WriteOp::Punch { offset: 0, len: 4096 };
    assert_eq!(program.send(new, new.write(session, punch), &held).await?, SERVED);
    assert_eq!(program.send(new, new.write(SessionId(session.0 - 1), punch), &held).await?, NEEDS_GRANT);
    assert_eq!(program.send(new, new.read(), &held[2..]).await?, NEEDS_GRANT);

    // The program changes the claims of a grant, or signs claims with its own key.
    let made_up = |ino, right| -> Result<[AccessGrant; 2]> {
        let scope = GrantScope::new(&[Layer::base(ino, layout)], u64::MAX);
        let claims = GrantClaims { scope, right, ..held[0].claims.clone() };
        Ok([AccessGrant { claims: claims.clone(), ..held[0].clone() }, claims.sign(&scene.net)?])
    };
    let clone_of = |from: Chunk| WriteOp::Clone { from: from.key, offset: 0, len: 4096 };
    for chunk in [secret, outside] {
        let stale = chunk.reads().map(|read| read.to_stale_read()).into_iter().flatten();
        let reads = chunk.reads().into_iter().chain(stale).map(|read| (chunk, read));
        for (target, request) in reads.chain([(new, new.write(session, clone_of(chunk)))]) {
            assert_eq!(program.send(target, request.clone(), &held).await?, NEEDS_GRANT, "{request:?}");
            for grant in made_up(chunk.key.ino, Right::Read)? {
                let grants = [grant, held[2].clone()];
                assert_eq!(program.send(target, request.clone(), &grants).await?, DENIED, "{request:?}");
            }
        }
    }
    for chunk in [public, secret, outside] {
        for change in [WriteOp::Write { offset: 0 }, punch, clone_of(new)] {
            let request = chunk.write(session, change);
            assert_eq!(program.send(chunk, request.clone(), &held).await?, NEEDS_GRANT, "{request:?}");
            for grant in made_up(chunk.key.ino, Right::Write(session))? {
                assert_eq!(program.send(chunk, request.clone(), &[grant]).await?, DENIED, "{request:?}");
            }
        }
    }
    let list = BrickRequest::List { chain: None, after: None, max: 9 };
    assert_eq!(program.send(public, list, &held).await?, DENIED);

    // A grant is of no use to another credential.
    let authority = Authority::load(&scene.cluster.data().join("ca.pem"))?;
    let credential = authority.issue_restricted(NodeId([8; 16]), workstation(Ino::ROOT))?;
    let other =
        Program::start(&Net::new(&credential, MemoryHub::new(), NetConfig::default())?, scene.namespace)
            .await?;
    assert_eq!(other.send(public, public.read(), &held).await?, DENIED);

    for path in ["own/file", "own/secret", "other/file"] {
        ensure!(uncached::read(root.join(path))? == seed::bytes(1, 0, FILE_BYTES), "{path} has changed");
    }
    // The punch has bypassed the write lease, so the file's recorded space is wrong.
    fs::remove_file(root.join("own/new"))?;
    other.finish().await?;
    program.finish().await?;
    scene.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restricted_mount_outlives_its_grants() -> Result<()> {
    let scene = Scene::new(|own| Restrictions { dir: Some(own), ..Restrictions::default() }).await?;
    let (dir, unrestricted) = (scene.cluster.workshop().dir("restricted")?, scene.cluster.mount());
    let source = format!("{}:/own", scene.namespace.address().context("no address")?);
    let options = format!("cred={}", scene.credential.display());
    let mut mount =
        Run::new(binary()?).args(["mount", &source]).arg(&dir).args(["-f", "-o", &options]).start()?;
    wait::until_true("the mount is up", LIMIT, || Ok(!mounts_below(&dir).is_empty()))?;

    let program = Program::start(&scene.net, scene.namespace).await?;
    let attr = scene.client.resolve(b"/own/file", true).await?;
    let (chunk, grant) = (program.chunk(attr.ino, attr.layout)?, [program.grant(attr.ino, false).await??]);

    // The file starts inline and moves to the bricks. Another mount then moves it out of the directory.
    let data = seed::bytes(3, 0, 3 * FILE_BYTES);
    let open = File::options().read(true).write(true).create_new(true).open(dir.join("open"))?;
    for range in [0..100, 100..FILE_BYTES] {
        open.write_all_at(&data[range.clone()], range.start as u64)?;
        open.sync_all()?;
    }
    fs::rename(unrestricted.join("own/open"), unrestricted.join("moved"))?;
    let work = |name: &str| -> Result<()> {
        let script = format!(
            "set -e; mkdir {name}; cd {name}; truncate -s 3M sparse; head -c 2M /dev/urandom >>sparse; cp sparse copy; \
             fallocate -p -o 3M -l 8K copy; cmp -i 4M sparse copy; for n in 1 2 3 4 5 6; do cp ../file f$n; done; sync f*"
        );
        Run::sh(&script).cwd(&dir).ok()?;
        for number in 1..=6 {
            ensure!(uncached::read(dir.join(format!("{name}/f{number}")))? == seed::bytes(1, 0, FILE_BYTES));
        }
        Ok(())
    };
    work("before")?;

    // The bricks of the real program read a coded file for the mount.
    scene.cluster.each(&[
        "pool create archive --code 4+2",
        "class create old --pool default --cold archive --after 30d",
    ])?;
    let (old, mut coded) =
        (scene.cluster.class_dir(&unrestricted.join("own"), "old")?, seed::bytes(4, 0, 2 << 20));
    fs::write(old.join("coded"), &coded)?;
    File::open(old.join("coded"))?.sync_all()?;
    scene.cluster.json("class apply --cold", Some(&old))?;
    ensure!(scene.cluster.files_by_pool(&old)?.keys().eq(["archive"]));
    ensure!(uncached::read(dir.join("old/coded"))? == coded);
    File::options().write(true).open(dir.join("old/coded"))?.write_all_at(b"new", 5000)?;
    coded[5000..5003].copy_from_slice(b"new");
    ensure!(uncached::read(dir.join("old/coded"))? == coded);

    assert_eq!(program.send(chunk, chunk.read(), &[program.grant(attr.ino, false).await??]).await?, SERVED);
    program.read_until_rejected(chunk, &grant, GRANT_LIFETIME + LIMIT).await?;

    // The other mount's write recalls the lease, and makes the restricted one read from the bricks.
    let moved = File::options().write(true).open(unrestricted.join("moved"))?;
    moved.write_all_at(&data[FILE_BYTES..2 * FILE_BYTES], FILE_BYTES as u64)?;
    moved.sync_all()?;
    open.write_all_at(&data[2 * FILE_BYTES..], 2 * FILE_BYTES as u64)?;
    open.sync_all()?;
    let mut read = vec![0; data.len()];
    open.read_exact_at(&mut read, 0)?;
    ensure!(read == data && uncached::read(unrestricted.join("moved"))? == data);
    work("after")?;

    drop((open, moved));
    Run::new("umount").arg(&dir).ok()?;
    ensure!(mount.0.wait()?.success(), "the mount has failed");
    program.finish().await?;
    scene.finish().await
}

async fn write_and_read(client: &Client, file: &Arc<fs_client::File>, number: u64) -> Result<()> {
    let data = seed::bytes(number, 0, FILE_BYTES);
    client.write_at(file, 0, &data).await?;
    client.fsync(file).await?;
    let calls = client.metrics().brick_calls;
    ensure!(client.read_at(file, 0, FILE_BYTES).await? == data);
    ensure!(client.metrics().brick_calls > calls, "the read was served from memory");
    Ok(())
}

/// A cluster in this process. A file stays open through a restart of the namespace.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_term_ends_the_old_grants() -> Result<()> {
    let (workshop, hub, cluster, at) =
        (Workshop::new()?, MemoryHub::new(), ClusterId([5; 16]), Endpoint::Memory(1));
    let authority = Authority::create(cluster)?;
    let net_of = |credential: &Credential| Net::new(credential, hub.clone(), NetConfig::default());
    let net = |role, node| anyhow::Ok(net_of(&authority.issue(role, NodeId([node; 16]))?)?);
    let start_namespace = async || {
        let net = net(Role::Namespace, 1)?;
        let mut config = namespace::Config::new(workshop.path().join("namespace"), at);
        config.replicas = 1;
        let server = namespace::start(config, net).await?;
        server.await_leader(LIMIT).await;
        anyhow::Ok(server)
    };
    let server = start_namespace().await?;
    let (dir, id) = (workshop.dir("brick")?, BrickId(0));
    brick_server::format(&dir, cluster, id)?;
    let config = brick_server::Config::new(
        dir,
        id,
        cluster,
        NodeId([2; 16]),
        "host".into(),
        Endpoint::Memory(2),
        vec![at],
    );
    let brick = brick_server::start(config, net(Role::Brick, 2)?).await?;
    let admin = net(Role::Admin, 5)?;
    ask(&admin, at, None, MetaRequest::Cluster(ClusterRequest::AddBricks(brick.registrations()))).await?;

    let trusted =
        Client::connect(ClientConfig::new(NodeId([3; 16]), vec![at]), net(Role::Client, 3)?).await?;
    let new = NewInode { mode: 0o755, umask: 0, uid: 0, gid: 0, creator: None.into() };
    let own = trusted.mkdir(Ino::ROOT, Name::new(b"own".to_vec())?, new).await?.ino;
    let outside = trusted.create_path(b"/outside", 0o644, OpenOptions::read_write()).await?;
    write_and_read(&trusted, &outside, 1).await?;
    let restrictions = Restrictions { dir: Some(own), ..Restrictions::default() };
    let restricted = net_of(&authority.issue_restricted(NodeId([4; 16]), restrictions)?)?;
    let client = Client::connect(ClientConfig::new(NodeId([4; 16]), vec![at]), restricted.clone()).await?;
    let file = client.create_path(b"/own/file", 0o644, OpenOptions::read_write()).await?;
    write_and_read(&client, &file, 2).await?;

    let program = Program::start(&restricted, at).await?;
    let Attr { ino, layout, .. } = trusted.resolve(b"/outside", true).await?;
    let foreign = program.chunk(ino, layout)?;
    program.read_until_rejected(foreign, &[], LIMIT).await?;
    write_and_read(&trusted, &outside, 4).await?;

    // A new term has a new clock. The brick learns of it from the first new grant, and then rejects the old ones.
    let old = [program.grant(file.ino(), false).await??];
    server.stop().await;
    let server = start_namespace().await?;
    let second = client.create_path(b"/own/second", 0o644, OpenOptions::read_write()).await?;
    write_and_read(&client, &second, 5).await?;
    let chunk = program.chunk(file.ino(), client.resolve(b"/own/file", true).await?.layout)?;
    assert_eq!(program.send(chunk, chunk.read(), &old).await?, NEEDS_GRANT);
    write_and_read(&client, &file, 6).await?;

    for (client, file) in [(&client, file), (&client, second), (&trusted, outside)] {
        client.release(file).await?;
    }
    client.shutdown().await?;
    trusted.shutdown().await?;
    brick.stop().await?;
    server.stop().await;
    Ok(())
}
