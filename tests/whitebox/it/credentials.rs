//! Restricted and revoked credentials, through the library and with requests that the library would not send.

use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::{Cluster, Options, Run, seed};
use fs_client::{Client, ClientConfig, Error, OpenOptions};
use rustix::io::Errno;
use tokio::time::Instant;
use wire::brick::{BrickCall, BrickProtocol, BrickRequest, ChainRef, WriteOp, WriterId};
use wire::chunk::ChunkKey;
use wire::id::{CallSeq, Ino, NodeId, SessionId};
use wire::meta::Attr;
use wire::net::{Authority, CallError, Endpoint, MemoryHub, Net, NetConfig, Restrictions};
use wire::status::{FsError, Status};

pub const FILE_BYTES: usize = 100_000;
const LIMIT: Duration = Duration::from_secs(30);

/// A cluster with `/own/file`, `/other/file`, root's `/own/secret`, and a client with a restricted credential.
pub struct Scene {
    pub cluster: Cluster,
    pub client: Client,
    pub net: Net,
    pub namespace: Endpoint,
    pub credential: PathBuf,
}

impl Scene {
    pub async fn new(restrictions: impl FnOnce(Ino) -> Restrictions) -> Result<Scene> {
        let cluster = Cluster::start(Options { more: vec!["--shared".into()], ..Options::default() })?;
        for dir in ["own", "other"] {
            std::fs::write(cluster.dir(dir)?.join("file"), seed::bytes(1, 0, FILE_BYTES))?;
        }
        let own = cluster.mount().join("own");
        std::fs::write(own.join("secret"), "secret")?;
        for (path, mode) in [(own.join("secret"), 0o600), (own.join("file"), 0o644), (own.clone(), 0o1777)] {
            std::fs::set_permissions(path, PermissionsExt::from_mode(mode))?;
        }
        Run::new("sync").arg("-f").arg(&own).ok()?;
        let node = NodeId([7; 16]);
        let authority = Authority::load(&cluster.data().join("ca.pem"))?;
        let issued = authority.issue_restricted(node, restrictions(Ino(own.metadata()?.ino())))?;
        let credential = cluster.workshop().path().join("client.cred");
        issued.save(&credential)?;
        let endpoints = std::fs::read_to_string(cluster.data().join("run/endpoints"))?;
        let namespace = endpoints.lines().next().context("no endpoints")?.parse()?;
        let net = Net::new(&issued, MemoryHub::new(), NetConfig::default())?;
        let client = Client::connect(ClientConfig::new(node, vec![namespace]), net.clone()).await?;
        Ok(Scene { cluster, client, net, namespace, credential })
    }

    async fn read(&self, path: &str) -> Result<Vec<u8>, Error> {
        let file = self.client.open_path(path.as_bytes(), OpenOptions::read_only()).await?;
        let data = self.client.read_at(&file, 0, FILE_BYTES).await?;
        self.client.release(file).await.map(|()| data.to_vec())
    }

    pub async fn write(&self, path: &str) -> Result<(), Error> {
        let file = self.client.create_path(path.as_bytes(), 0o644, OpenOptions::read_write()).await?;
        self.client.write_at(&file, 0, &seed::bytes(2, 0, FILE_BYTES)).await?;
        self.client.fsync(&file).await?;
        self.client.release(file).await
    }

    /// Sends a request about a file's first chunk to the head of its chain.
    async fn ask_brick(
        &self,
        file: &Attr,
        request: impl FnOnce(ChainRef, ChunkKey) -> BrickRequest,
    ) -> Result<Option<Status>> {
        let map = self.client.map();
        let chain = &map.chains[&file.layout.chain(&map, 0).context("no chain")?];
        let brick = chain.head().context("no head")?;
        let request =
            request(ChainRef { id: chain.id, epoch: chain.epoch }, ChunkKey { ino: file.ino, index: 0 });
        let (call, endpoint) = (BrickCall::new(brick, map.epoch, request), map.bricks[&brick].endpoint);
        match self
            .net
            .request::<BrickProtocol>(&endpoint, &call, Default::default(), Instant::now() + LIMIT)
            .await
        {
            Ok(_) => Ok(None),
            Err(CallError::Status(status)) => Ok(Some(status)),
            Err(error) => Err(error.into()),
        }
    }

    pub async fn finish(self) -> Result<()> {
        self.client.shutdown().await?;
        self.cluster.check()?;
        self.cluster.finish()
    }
}

fn errno<T>(result: Result<T, Error>) -> Option<Errno> {
    result.err().map(|error| error.errno())
}

fn read(chain: ChainRef, key: ChunkKey) -> BrickRequest {
    BrickRequest::Read { chain, key, offset: 0, len: 4096 }
}

fn punch(chain: ChainRef, key: ChunkKey) -> BrickRequest {
    let (writer, change) =
        (WriterId { session: SessionId(1 << 40), seq: CallSeq(1) }, WriteOp::Punch { offset: 0, len: 4096 });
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn namespace_and_bricks_keep_a_client_read_only() -> Result<()> {
    let scene = Scene::new(|_| Restrictions { read_only: true, ..Restrictions::default() }).await?;
    for path in ["/own/file", "/own/new"] {
        assert_eq!(errno(scene.write(path).await), Some(Errno::ROFS), "{path}");
    }
    let file = scene.client.resolve(b"/own/file", true).await?;
    let refused = Some(Status::Fs(FsError::ReadOnly));
    assert_eq!(scene.ask_brick(&file, read).await?, None);
    assert_eq!(scene.ask_brick(&file, punch).await?, refused);
    let map = scene.client.map();
    let relayed = |chain: ChainRef, key| {
        let request = postcard::to_vec(&punch(chain, key)).unwrap_or_default().into();
        BrickRequest::Relay { to: map.chains[&chain.id].members[0].brick, request }
    };
    assert_eq!(scene.ask_brick(&file, relayed).await?, refused);
    ensure!(scene.read("/own/file").await? == seed::bytes(1, 0, FILE_BYTES));
    scene.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_library_stays_in_its_directory() -> Result<()> {
    let scene = Scene::new(|own| Restrictions { dir: Some(own), ..Restrictions::default() }).await?;
    scene.write("/own/new").await?;
    ensure!(scene.read("/own/new").await? == seed::bytes(2, 0, FILE_BYTES));
    for path in ["/other/file", "/own/../other/file", "/new"] {
        assert_eq!(
            [errno(scene.read(path).await), errno(scene.write(path).await)],
            [Some(Errno::ACCESS); 2],
            "{path}"
        );
    }
    let guessed = Ino(scene.cluster.mount().join("other/file").metadata()?.ino());
    assert_eq!(errno(scene.client.open(guessed, OpenOptions::read_only()).await), Some(Errno::ACCESS));

    // An open file stays usable when somebody moves it away.
    let file = scene.client.open_path(b"/own/file", OpenOptions::read_write()).await?;
    std::fs::rename(scene.cluster.mount().join("own/file"), scene.cluster.mount().join("moved"))?;
    scene.client.write_at(&file, 0, b"late").await?;
    scene.client.release(file).await?;
    ensure!(std::fs::read(scene.cluster.mount().join("moved"))?.starts_with(b"late"));
    scene.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_library_has_no_rights_of_root() -> Result<()> {
    let scene = Scene::new(|_| Restrictions { no_root: true, ..Restrictions::default() }).await?;
    ensure!(scene.read("/own/file").await? == seed::bytes(1, 0, FILE_BYTES));
    let refused = [
        scene.read("/own/secret").await.map(drop),
        scene.write("/own/file").await,
        scene.write("/new").await,
    ];
    assert_eq!(refused.map(errno), [Some(Errno::ACCESS); 3]);
    scene.write("/own/new").await?;
    let made = scene.cluster.mount().join("own/new").metadata()?;
    assert_eq!((made.uid(), made.gid()), (65534, 65534));
    scene.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revoked_credential_is_refused_on_open_connections() -> Result<()> {
    let scene = Scene::new(|_| Restrictions::default()).await?;
    let file = scene.client.resolve(b"/own/file", true).await?;
    assert_eq!(scene.ask_brick(&file, read).await?, None);
    let revoke = Run::new(binary()?).args(["credential", "revoke"]).arg(&scene.credential);
    revoke.arg("--data").arg(scene.cluster.data()).ok()?;
    assert_eq!(errno(scene.read("/own/file").await), Some(Errno::ACCESS));
    // The client names only its old map, so the brick has to learn of the revocation by itself.
    let until = Instant::now() + LIMIT;
    while scene.ask_brick(&file, read).await? != Some(Status::Revoked) {
        ensure!(Instant::now() < until, "the brick still answers");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(scene.ask_brick(&file, punch).await?, Some(Status::Revoked));
    scene.client.shutdown().await?;
    scene.cluster.check()?;
    scene.cluster.finish()
}
