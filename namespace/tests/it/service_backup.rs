//! Backups of a running service, and their restore.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use namespace::backup::file::{self, BackupError, Header, Writer};
use namespace::config::ServerConfig;
use wire::fingerprint::MapFingerprint;
use wire::id::{BrickId, Ino, NodeId};
use wire::meta::*;
use wire::net::{Endpoint, Net, NetConfig, Role};
use wire::status::Status;
use wire::version::{Added, PROTOCOL_VERSION};

use crate::cluster::{Client, Cluster, call, until};
use crate::harness::{name, registration};
use crate::service_helpers::mkdir;

async fn ask(cluster: &Cluster, request: BackupRequest) -> BackupReply {
    match cluster.request(ClusterRequest::Backup(Added(request))).await {
        Ok(ClusterReply::Backup(Added(reply))) => reply,
        other => panic!("{other:?}"),
    }
}

async fn begin(cluster: &Cluster) -> u64 {
    match ask(cluster, BackupRequest::Begin).await {
        BackupReply::Begun { snapshot, .. } => snapshot,
        other => panic!("{other:?}"),
    }
}

fn header() -> Header {
    Header { created_s: 7, authority: "key".into(), servers: vec!["server".into()], up_identity: None }
}

/// Makes a backup, and calls `between` after each page.
async fn back_up(cluster: &Cluster, mut between: impl AsyncFnMut()) -> PathBuf {
    let (snapshot, path) = (begin(cluster).await, cluster.dir.path().join("backup"));
    let mut writer = Writer::new(File::create(&path).unwrap(), &header()).unwrap();
    for page in 0.. {
        match ask(cluster, BackupRequest::Read { snapshot, page }).await {
            BackupReply::Page(bytes) if bytes.is_empty() => break,
            BackupReply::Page(bytes) => writer.append(&bytes).unwrap(),
            other => panic!("{other:?}"),
        }
        between().await;
    }
    writer.finish().unwrap();
    path
}

/// Replaces the server by one that starts from a backup.
async fn restore(cluster: &mut Cluster, backup: &Path) {
    cluster.stop().await;
    fs::remove_dir_all(&cluster.config.dir).unwrap();
    let verified = file::verify(backup, &mut |_| {}).unwrap();
    let problems = namespace::backup::restore(backup, &verified, &cluster.config.dir, &mut |_| {}).unwrap();
    assert_eq!(problems, Vec::<String>::new());
    if let Some(server) = &mut cluster.config.server {
        server.id += 1;
    }
    cluster.restart_stopped().await;
    until("it leads", async || cluster.request(ClusterRequest::Status).await.ok()).await;
}

/// Stores enough for three pages.
async fn fill(client: &Client) {
    for number in 0..20 {
        let ino = client.attr(mkdir(&format!("large{number}"))).await.unwrap().ino;
        let value = Bytes::from(vec![number; 60_000]);
        client
            .fs(FsRequest::SetXattr {
                ino,
                name: "user.a".into(),
                value,
                mode: XattrMode::Any,
                checked: None.into(),
            })
            .await
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_under_load_is_one_consistent_state() {
    for has_raft in [false, true] {
        let raft = |config: &mut namespace::Config| {
            config.server = has_raft.then(|| ServerConfig::new(7, config.listen, true));
        };
        let mut cluster = Cluster::new(2, raft).await;
        let [writer, reader] = cluster.clients().await;
        fill(&reader).await;
        let made = Arc::new(AtomicU64::new(0));
        let writing = tokio::spawn({
            let made = made.clone();
            async move {
                for number in 0..u64::MAX {
                    writer.fs_acknowledging(mkdir(&number.to_string())).await.unwrap();
                    made.store(number + 1, Ordering::SeqCst);
                }
            }
        });
        let goes_on = async || {
            let from = made.load(Ordering::SeqCst);
            until("the writer goes on", async || (made.load(Ordering::SeqCst) > from + 2).then_some(()))
                .await;
        };
        goes_on().await;
        let before = made.load(Ordering::SeqCst);
        let backup = back_up(&cluster, goes_on).await;
        writing.abort();
        assert!(writing.await.unwrap_err().is_cancelled());
        restore(&mut cluster, &backup).await;
        let (client, mut found) = (cluster.client(3).await, Vec::new());
        for number in 0..made.load(Ordering::SeqCst) {
            let lookup = FsRequest::Lookup { parent: Ino::ROOT, name: name(&number.to_string()) };
            found.push(client.fs(lookup).await.is_ok());
        }
        let kept = found.iter().take_while(|found| **found).count();
        assert!(
            (before as usize..found.len()).contains(&kept) && !found[kept..].contains(&true),
            "{found:?}"
        );
        client.fs(mkdir("after")).await.unwrap();
        cluster.assert_consistent().await;
        cluster.stop().await;
    }
}

/// Also: a page can be read twice, abandoned snapshots are bounded, and only the administrator gets one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_backup_blocks_nothing() {
    let mut cluster = Cluster::new(0, |_| {}).await;
    let client = cluster.client(1).await;
    fill(&client).await;
    let read = |snapshot, page| BackupRequest::Read { snapshot, page };
    let oldest = begin(&cluster).await;
    let first = ask(&cluster, read(oldest, 0)).await;
    assert!(matches!(first, BackupReply::Page(_)) && first == ask(&cluster, read(oldest, 0)).await);
    assert_eq!(ask(&cluster, read(oldest, 2)).await, BackupReply::Expired, "no page may be skipped");
    client.fs(mkdir("meanwhile")).await.unwrap();
    let mut newest = oldest;
    for _ in 0..4 {
        newest = begin(&cluster).await;
    }
    assert_eq!(ask(&cluster, read(oldest, 1)).await, BackupReply::Expired);
    for role in [Role::Client, Role::Brick, Role::Namespace] {
        for request in [BackupRequest::Begin, read(newest, 0)] {
            let request = MetaRequest::Cluster(ClusterRequest::Backup(Added(request)));
            assert_eq!(
                call(&cluster.net(role, 9), cluster.endpoint(), None, 0, request).await,
                Err(Status::Forbidden)
            );
        }
    }
    // The start would fail if a snapshot still held the database.
    cluster.restart().await;
    assert_eq!(ask(&cluster, read(newest, 0)).await, BackupReply::Expired);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_backup_is_rejected() {
    let mut cluster = Cluster::new(0, |_| {}).await;
    let path = back_up(&cluster, async || {}).await;
    cluster.stop().await;
    let intact = fs::read(&path).unwrap();
    let verify = |bytes: &[u8]| {
        fs::write(&path, bytes).unwrap();
        file::verify(&path, &mut |_| {})
    };
    assert_eq!(verify(&intact).unwrap().inodes, 1);
    for at in 0..intact.len() {
        let mut changed = intact.clone();
        changed[at] ^= 0x10;
        assert!(verify(&changed).is_err() && verify(&intact[..at]).is_err(), "byte {at}");
    }
    assert!(matches!(verify(&[&intact[..], b"x"].concat()), Err(BackupError::Damaged(_))));
    assert!(matches!(verify(b"brickyard namespace backup 2\n"), Err(BackupError::NewerFormat(2))));
}

/// The bytes are put together here as the format describes them, without the writer.
#[test]
fn format_1_is_read() {
    let json = br#"{"created_s":7,"authority":"key","servers":["server"],"up_identity":null}"#;
    let mut bytes =
        [&b"brickyard namespace backup 1\n"[..], &(json.len() as u32).to_le_bytes(), json].concat();
    for (key, value) in crate::harness::World::new().machine.store().dump() {
        bytes.extend([key.len(), value.len()].into_iter().flat_map(|len| (len as u32).to_le_bytes()));
        bytes.extend(key.into_iter().chain(value));
    }
    bytes.extend([0; 8]);
    bytes.extend(*blake3::hash(&bytes).as_bytes());
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, bytes).unwrap();
    let contents = file::verify(file.path(), &mut |_| {}).unwrap();
    assert!(contents.header == header() && contents.inodes == 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_from_before_the_finalization_adopts_the_higher_version() {
    // A server of the last release creates the cluster, and is then replaced by this program.
    let mut cluster = Cluster::new(0, |_| {}).await;
    cluster.stop().await;
    fs::remove_dir_all(&cluster.config.dir).unwrap();
    let credential = cluster.authority.issue(Role::Namespace, NodeId([251; 16])).unwrap();
    let old = Net::new(
        &credential,
        cluster.hub.clone(),
        NetConfig { protocol_version: wire::version::OLDEST_VERSION, ..NetConfig::default() },
    );
    cluster.running = Some(namespace::start(cluster.config.clone(), old.unwrap()).await.unwrap());
    cluster.restart().await;
    cluster.admin = cluster.net(Role::Admin, 250);
    let backup = back_up(&cluster, async || {}).await;
    assert_eq!(file::verify(&backup, &mut |_| {}).unwrap().map.version(), wire::version::OLDEST_VERSION);
    cluster.request(ClusterRequest::Upgrade(Added(UpgradeRequest::Finalize { force: false }))).await.unwrap();
    let brick = registration(0, 1, Endpoint::Memory(77));
    cluster.request(ClusterRequest::AddBricks(vec![brick.clone()])).await.unwrap();
    let newest = cluster.map().await;
    restore(&mut cluster, &backup).await;
    assert_eq!(
        (cluster.map().await.version(), newest.version()),
        (wire::version::OLDEST_VERSION, PROTOCOL_VERSION)
    );
    let seen = Some(SeenMap { epoch: newest.epoch, fingerprint: MapFingerprint::of(&newest) });
    let register = ClusterRequest::Register { brick, incarnations: Vec::new(), seen, records: 0 };
    assert_eq!(cluster.request(register).await, Ok(ClusterReply::RolledBack { send_map: true }));
    let refused = cluster.request(ClusterRequest::Backup(Added(BackupRequest::Begin))).await;
    assert_eq!(refused, Err(Status::NamespaceBehind));
    cluster.request(ClusterRequest::ReportMap { brick: BrickId(0), map: Box::new(newest) }).await.unwrap();
    until("the map is adopted", async || cluster.status().await.rollback.is_none().then_some(())).await;
    assert_eq!(cluster.map().await.version(), PROTOCOL_VERSION);
    cluster.assert_consistent().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_brings_no_token_back() {
    let mut cluster = Cluster::new(2, |_| {}).await;
    let (hash, purpose) = (wire::join::TokenHash([1; 32]), TokenPurpose::Role.into());
    let create = ClusterRequest::MakeToken { hash, role: Role::Client, ttl_s: 3600, uses: 1, purpose };
    cluster.request(create).await.unwrap();
    let list = || ClusterRequest::Credentials(CredentialRequest::ListTokens(Added(())));
    let before = cluster.request(list()).await.unwrap();
    assert!(matches!(&before, ClusterReply::Tokens(Added(tokens)) if tokens.len() == 1), "{before:?}");
    let backup = back_up(&cluster, async || {}).await;
    restore(&mut cluster, &backup).await;
    assert_eq!(cluster.request(list()).await, Ok(ClusterReply::Tokens(Added(Vec::new()))));
}
