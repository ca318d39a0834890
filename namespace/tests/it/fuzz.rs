//! Sends mutated requests. The service must answer or reject each one, and its state must stay consistent.

use std::collections::BTreeSet;

use tokio::time::{Duration, Instant};
use wire::frame::Frame;
use wire::fuzz::Campaign;
use wire::id::{
    BootId, CallSeq, ChainEpoch, ChainId, DataVersion, DirCookie, Ino, LockHandle, LockOwner, MapEpoch,
    NodeId, SessionId,
};
use wire::layout::FileLayout;
use wire::meta::*;
use wire::net::{NetError, Role, Service};

use crate::cluster::{Client, Cluster};
use crate::harness::{
    APPEND_ONLY, acquire, empty_flush, flush, name, new, release, set_flags, truncation, written,
};

/// Valid filesystem requests for inodes that exist.
fn fs_requests(dir: Ino, file: Ino) -> Vec<FsRequest> {
    let lock = LockRequest {
        ino: file,
        handle: LockHandle(1),
        owner: LockOwner(2),
        kind: LockKind::Range,
        mode: LockMode::Exclusive,
        range: LockRange { start: 5, end: 900 },
        pid: 3,
    };
    let (at, grant) = (Timestamp { secs: 5, nanos: 6 }, DataVersion(0));
    let empty = empty_flush(file, grant);
    let store = |storage| flush(Flush { storage: Some(storage), ..empty.clone() });
    let changes = AttrChanges { mode: Some(0o755), uid: Some(1), ..AttrChanges::default() };
    vec![
        FsRequest::Lookup { parent: dir, name: name("file") },
        FsRequest::LookupParent { ino: dir },
        FsRequest::GetAttr { ino: file },
        FsRequest::SetAttr { ino: file, changes, checked: None.into() },
        FsRequest::Create {
            parent: dir,
            name: name("new"),
            new: new(0o644),
            exclusive: true,
            access: Access::Write,
        },
        FsRequest::Mkdir { parent: dir, name: name("sub"), new: new(0o755) },
        FsRequest::Link { ino: file, parent: dir, name: name("other"), checked: None.into() },
        FsRequest::Unlink { parent: dir, name: name("other"), checked: Default::default() },
        FsRequest::Rmdir { parent: dir, name: name("sub"), checked: Default::default() },
        FsRequest::Rename {
            parent: dir,
            name: name("new"),
            new_parent: Ino::ROOT,
            new_name: name("moved"),
            mode: RenameMode::Exchange,
            checked: Default::default(),
        },
        FsRequest::ReadDir { ino: dir, after: DirCookie(0), max: 100, with_attrs: true },
        FsRequest::SetXattr {
            ino: file,
            name: b"user.a"[..].into(),
            value: b"value"[..].into(),
            mode: XattrMode::Any,
            checked: None.into(),
        },
        FsRequest::SetXattr {
            ino: dir,
            name: ACL_DEFAULT.into(),
            value: vec![2, 0, 0, 0, 1, 0, 7, 0].into(),
            mode: XattrMode::Any,
            checked: None.into(),
        },
        FsRequest::GetXattr { ino: file, name: b"user.a"[..].into() },
        FsRequest::ListXattr { ino: file },
        set_flags(dir, APPEND_ONLY),
        FsRequest::StatFs,
        FsRequest::Lease(LeaseRequest::Open { ino: file, access: Access::Write }),
        FsRequest::Lease(LeaseRequest::Opens {
            opened: vec![(file, Access::Read)],
            closed: vec![(file, Access::Execute)],
        }),
        FsRequest::Lease(LeaseRequest::Read { ino: file }),
        FsRequest::Lease(LeaseRequest::RecallTree(wire::version::Added(file))),
        FsRequest::Lease(LeaseRequest::Glimpsed(vec![(7, written(5000, at))])),
        acquire(file, WriteMode::Exclusive, Some(grant)),
        flush(Flush { written: written(5000, at), then: truncation(70, at), ..empty.clone() }),
        store(Storage::Inline("inline".into())),
        store(Storage::Layout(FileLayout::default())),
        release(file, grant),
        FsRequest::Lock(lock),
        FsRequest::TestLock(lock),
        FsRequest::ListLocks { ino: file },
        FsRequest::SetTrash {
            ino: dir,
            rule: TrashRule::Keep { for_s: 300, min_age_s: 0, frees_early: false.into() },
        },
        FsRequest::ListTrashes { of: None },
        FsRequest::SetQuota { of: QuotaOf::Dir(dir), limits: Limits { bytes: Some(1 << 40), files: None } },
        FsRequest::GetQuota(QuotaOf::User(10)),
        FsRequest::ListQuotas,
        FsRequest::StatFsAt { ino: file },
    ]
}

/// Valid cluster requests.
fn cluster_requests(cluster: &Cluster) -> Vec<ClusterRequest> {
    let (brick, boot) = (wire::id::BrickId(0), BootId(1));
    let map = MapEpoch(1);
    let registration = crate::harness::registration(0, 1, cluster.serving[0].endpoint());
    vec![
        ClusterRequest::OpenSession {
            client: NodeId([1; 16]),
            host: "h".into(),
            mount: "/m".into(),
            sharing: Sharing::Shared,
            class: SessionClass::Standard,
            attempt: SessionAttempt::next(),
        },
        ClusterRequest::Renew { map, open: Some(vec![(Ino(2), Access::Read)]), query: None.into() },
        ClusterRequest::GetMap { after: MapEpoch(0), wait_ms: 0 },
        ClusterRequest::Heartbeat {
            brick,
            boot,
            map,
            fingerprint: None,
            report: BrickReport { total_bytes: 1 << 40, free_bytes: 1 << 39, ..BrickReport::default() },
        },
        ClusterRequest::SyncDone { chain: ChainId(1), epoch: ChainEpoch(1), brick },
        ClusterRequest::Status,
        ClusterRequest::AddBricks(vec![registration]),
        ClusterRequest::Suspect { brick, boot },
        ClusterRequest::DrainBrick { brick, drain: true, force: false.into() },
        ClusterRequest::Rebalance { on: true },
        ClusterRequest::Paths(vec![Ino(1), Ino(2)]),
        ClusterRequest::Holdings { brick, boot, bytes: vec![(ChainId(1), 1 << 30)] },
        ClusterRequest::Adopt { without: BTreeSet::from([brick]), lose_data: false.into() },
    ]
}

fn encoded(session: Option<SessionId>, request: MetaRequest) -> Vec<u8> {
    let call = MetaCall { session, seq: CallSeq(1), answered_below: CallSeq(0), request };
    wire::codec::encode(&call).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mangled_requests_are_answered_or_rejected() {
    let mut cluster = Cluster::new(3, |_| {}).await;
    let client: Client = cluster.client(1).await;
    let dir = client
        .attr(FsRequest::Mkdir { parent: Ino::ROOT, name: name("dir"), new: new(0o755) })
        .await
        .unwrap()
        .ino;
    let file = client.create("file", Access::Write).await;
    let session = Some(client.session);
    let mut messages: Vec<Vec<u8>> =
        fs_requests(dir, file).into_iter().map(|r| encoded(session, MetaRequest::Fs(r))).collect();
    messages
        .extend(cluster_requests(&cluster).into_iter().map(|r| encoded(session, MetaRequest::Cluster(r))));
    messages.push(encoded(None, MetaRequest::Check(CheckRequest::Files { after: Ino(0), max: 10 })));
    let nets = [Role::Client, Role::Brick, Role::Admin].map(|role| cluster.net(role, 9));
    let mut campaign = Campaign::new(3_000);
    let (mut answered, mut waiting) = (0u64, 0u64);
    while campaign.next_round() {
        let header = campaign.mutate(&messages);
        let net = campaign.pick(&nets);
        let deadline = Instant::now() + Duration::from_millis(200);
        match net.call(&cluster.endpoint(), Service::Namespace, Frame::new(header.clone()), deadline).await {
            Ok(_) => (answered, waiting) = (answered + 1, 0),
            // Some requests are long polls.
            Err(NetError::Deadline { .. }) => waiting += 1,
            Err(error) => panic!("{error}: {header:?}"),
        }
        assert!(waiting < 100, "the service has stopped answering");
    }
    assert!(answered > 0);
    // A mutated request may have reported a newer map, after which the leader correctly rejects new sessions. The
    // restart clears that, so that the stored state can be checked.
    cluster.restart().await;
    let again = cluster.client(2).await;
    again.fs(FsRequest::StatFs).await.unwrap();
    cluster.assert_consistent().await;
}
