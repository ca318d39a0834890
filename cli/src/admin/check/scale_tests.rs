//! Counts the requests and the memory of a check, against servers that make up their files and store nothing.
#![allow(clippy::unwrap_used)]

#[path = "../../../../namespace/tests/it/heap.rs"]
mod heap;

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};

use bytes::Bytes;
use health::testing::{SINGLE, map_without};
use tokio::sync::Barrier;
use wire::brick::{BrickCall, BrickProtocol, BrickReply, BrickRequest};
use wire::id::{BrickId, Ino, NodeId};
use wire::map::{ClusterMap, Replica, ReplicaState};
use wire::meta::conversion::TreeCursor;
use wire::meta::{
    CheckReply, CheckRequest, ClusterReply, ClusterRequest, MetaCall, MetaProtocol, MetaReply, MetaRequest,
    ServerInfo,
};
use wire::net::typed::Typed;
use wire::net::{
    Authority, BoxFuture, Endpoint, MemoryHub, Net, NetConfig, Peer, Role, Service, TypedHandler,
};
use wire::status::Status;
use wire::version::Added;

use super::content::{QUEUED_CHUNKS_PER_BRICK, READS_PER_BRICK};
use super::findings::{Findings, Paths, REPAIRED};
use super::tests::{chunk, file};
use super::{CheckOptions, examine};
use crate::connect::connection::{Admin, ClusterOptions};

/// The servers send at most this many files or chunks in a reply.
const PAGE: usize = 100;
const FIRST_FILE: u64 = 2;
/// The file that the faults affect, on brick 1.
const FAULTY: u64 = 500;
/// The files below any path, one in each page.
const TREE: [u64; 3] = [7, FAULTY, 900];
const BRICKS: Endpoint = Endpoint::Memory(1);
const LEADER: Endpoint = Endpoint::Memory(1000);
const FOLLOWER: Endpoint = Endpoint::Memory(1001);

/// A leader, a follower and two bricks. Each file has one chunk on both bricks.
#[derive(Default)]
struct Servers {
    files: u64,
    is_namespace_damaged: AtomicBool,
    is_replica_outdated: AtomicBool,
    has_other_content: bool,
    /// The next read is rejected.
    is_overloaded: AtomicBool,
    /// If set, the first reads of the two bricks wait for each other, and so do the scans of the two namespace servers.
    meetings: Option<Meetings>,
    scans: AtomicU64,
    listed_copies: AtomicU64,
    /// The reads that each brick has begun.
    reads: [AtomicU64; 2],
    /// The most copies that were listed and not yet read.
    max_unread: AtomicU64,
}

struct Meetings {
    reads: Barrier,
    scans: Barrier,
}

fn map() -> ClusterMap {
    let mut map = map_without(&[]);
    map.pools = Default::default();
    map.bricks.retain(|brick, _| brick.0 < 2);
    map.chains.retain(|chain, _| *chain == SINGLE);
    let members = [0, 1].map(|brick| Replica { brick: BrickId(brick), state: ReplicaState::Serving });
    map.chains.get_mut(&SINGLE).unwrap().members = members.to_vec();
    map
}

impl Servers {
    /// The files of a page, and whether it is the last.
    fn page(&self, after: Ino, max: u32) -> (Vec<u64>, bool) {
        let end = FIRST_FILE + self.files;
        let page: Vec<u64> = (FIRST_FILE.max(after.0 + 1)..end).take(PAGE.min(max as usize)).collect();
        let is_last = page.last().is_none_or(|last| last + 1 == end);
        (page, is_last)
    }

    async fn check(&self, request: CheckRequest) -> CheckReply {
        match request {
            CheckRequest::Scan | CheckRequest::ScanLocal => {
                self.scans.fetch_add(1, SeqCst);
                if let Some(meetings) = &self.meetings {
                    meetings.scans.wait().await;
                }
                let problem =
                    self.is_namespace_damaged.load(SeqCst).then(|| "user 1: wrong usage".to_owned());
                let repairable = u64::from(problem.is_some());
                let problems = problem.into_iter().collect();
                CheckReply::Scanned { inodes: self.files, entries: self.files, problems, repairable }
            }
            CheckRequest::Repair => {
                let more = self.is_namespace_damaged.swap(false, SeqCst);
                CheckReply::Repaired {
                    repairs: Vec::new(),
                    omitted: more.into(),
                    more,
                    has_exclusive_mount: false,
                }
            }
            CheckRequest::Files { after, max } => {
                let (page, end) = self.page(after, max);
                CheckReply::Inodes { inodes: page.into_iter().map(file).collect(), end }
            }
            CheckRequest::Tree { cursor, .. } => {
                let at = cursor.map_or(0, |cursor| cursor.0[0].0.0);
                let next = (at + 1 < TREE.len() as u64).then(|| TreeCursor::at(Ino(at + 1)));
                CheckReply::Tree { data: Added(vec![Ino(TREE[at as usize])]), next }
            }
            other => panic!("{other:?}"),
        }
    }

    async fn serve_brick(&self, brick: BrickId, request: BrickRequest) -> Result<BrickReply, Status> {
        let is_faulty = |ino: u64| brick == BrickId(1) && ino == FAULTY;
        match request {
            BrickRequest::List { after, max, .. } => {
                let (page, end) = self.page(after.map_or(Ino(0), |key| key.ino), max);
                let listed = self.listed_copies.fetch_add(page.len() as u64, SeqCst);
                self.max_unread.fetch_max(listed.saturating_sub(self.read_copies().iter().sum()), SeqCst);
                let version =
                    |ino| if is_faulty(ino) && self.is_replica_outdated.load(SeqCst) { 1 } else { 2 };
                let chunks = page.into_iter().map(|ino| chunk(ino, version(ino), 4096)).collect();
                Ok(BrickReply::Chunks { chunks, end })
            }
            BrickRequest::Verify { .. } if self.is_overloaded.swap(false, SeqCst) => {
                Err(Status::Overloaded(Added(())))
            }
            BrickRequest::Verify { key } => {
                let earlier = self.reads[brick.0 as usize].fetch_add(1, SeqCst);
                if let Some(meetings) = self.meetings.as_ref().filter(|_| earlier < READS_PER_BRICK as u64) {
                    meetings.reads.wait().await;
                }
                let hash = [u8::from(self.has_other_content && is_faulty(key.ino.0)); 32];
                Ok(BrickReply::Verified { hash, corrupt_blocks: 0 })
            }
            BrickRequest::Reconcile { .. } => {
                self.is_replica_outdated.store(false, SeqCst);
                Ok(BrickReply::Done)
            }
            BrickRequest::ListBadBlocks(_) => Ok(BrickReply::BadBlocks(Added(Vec::new()))),
            other => panic!("{other:?}"),
        }
    }

    fn read_copies(&self) -> [u64; 2] {
        self.reads.each_ref().map(|reads| reads.load(SeqCst))
    }
}

fn server(endpoint: Endpoint) -> ServerInfo {
    let leads = endpoint == LEADER;
    ServerInfo {
        id: leads.into(),
        endpoint,
        votes: true,
        leads,
        last_log_index: None,
        down: None,
        disk: None.into(),
    }
}

impl TypedHandler<MetaProtocol> for Servers {
    fn handle(
        self: Arc<Self>,
        _peer: Arc<Peer>,
        call: MetaCall,
        _payload: Bytes,
    ) -> BoxFuture<'static, (Result<MetaReply, Status>, Bytes)> {
        Box::pin(async move {
            let reply = match call.request {
                MetaRequest::Check(request) => MetaReply::Check(self.check(request).await),
                MetaRequest::Cluster(request) => MetaReply::Cluster(match request {
                    ClusterRequest::Status => {
                        ClusterReply::Status(Box::new(wire::meta::ClusterStatus::of(map())))
                    }
                    ClusterRequest::GetMap { .. } => ClusterReply::Map(map()),
                    ClusterRequest::Servers => ClusterReply::Servers(vec![server(LEADER), server(FOLLOWER)]),
                    other => panic!("{other:?}"),
                }),
                other => panic!("{other:?}"),
            };
            (Ok(reply), Bytes::new())
        })
    }
}

impl TypedHandler<BrickProtocol> for Servers {
    fn handle(
        self: Arc<Self>,
        _peer: Arc<Peer>,
        call: BrickCall,
        _payload: Bytes,
    ) -> BoxFuture<'static, (Result<BrickReply, Status>, Bytes)> {
        Box::pin(async move { (self.serve_brick(call.brick, call.request).await, Bytes::new()) })
    }
}

fn options() -> CheckOptions {
    let cluster = ClusterOptions { data: None, cred: None, join: None, json: false };
    CheckOptions { cluster, data_too: false, brick: Vec::new(), path: None, repair: false }
}

/// Runs a check on this thread, and measures its heap.
async fn check(servers: &Arc<Servers>, options: &CheckOptions) -> Findings {
    let map = map();
    let hub = MemoryHub::new();
    let authority = Authority::create(map.cluster).unwrap();
    let net = |role: Role, node: u8| {
        let credential = authority.issue(role, NodeId([node; 16])).unwrap();
        Net::new(&credential, hub.clone(), NetConfig::default()).unwrap()
    };
    let bricks = net(Role::Brick, 1);
    let namespace = net(Role::Namespace, 2);
    let handler = Typed::<BrickProtocol, _>::handler(servers.clone());
    let mut serving = vec![bricks.serve(&BRICKS, Service::Brick, handler).await.unwrap()];
    for endpoint in [LEADER, FOLLOWER] {
        let handler = Typed::<MetaProtocol, _>::handler(servers.clone());
        serving.push(namespace.serve(&endpoint, Service::Namespace, handler).await.unwrap());
    }
    let admin = Admin::over(net(Role::Admin, 3), vec![LEADER]).unwrap();
    heap::reset();
    let findings = examine(&admin, &map, options).await.unwrap();
    drop(serving);
    findings
}

#[tokio::test]
async fn repair_lists_all_chunks_once_in_constant_memory() {
    let mut peaks = Vec::new();
    for files in [1_000, 10_000] {
        let servers = Arc::new(Servers {
            files,
            is_namespace_damaged: true.into(),
            is_replica_outdated: true.into(),
            ..Servers::default()
        });
        let findings = check(&servers, &CheckOptions { repair: true, ..options() }).await;
        peaks.push(heap::peak_bytes());
        assert_eq!(findings.exit_code(), REPAIRED, "{findings:?}");
        assert_eq!(findings.repairs_done.len(), 2, "{findings:?}");
        assert_eq!(findings.chunks, 2 * files);
        assert_eq!(findings.inodes, files);
        assert_eq!(servers.scans.load(SeqCst), 4, "each server scans before and after the repair");
        // Each brick lists one page to confirm the finding, and one after the repair.
        assert_eq!(servers.listed_copies.load(SeqCst), 2 * (files + 2 * PAGE as u64));
    }
    // That is half an inode number for each further file.
    assert!(peaks[1] < peaks[0] + 4 * 9_000, "{peaks:?} bytes");
}

#[tokio::test]
async fn all_bricks_read_at_once_from_a_limited_queue() {
    let files = 6_000;
    let meetings = Some(Meetings { reads: Barrier::new(2 * READS_PER_BRICK), scans: Barrier::new(2) });
    let servers = Arc::new(Servers { files, meetings, is_overloaded: true.into(), ..Servers::default() });
    let findings = check(&servers, &CheckOptions { data_too: true, ..options() }).await;
    assert_eq!(findings.exit_code(), 0, "{findings:?}");
    assert_eq!(servers.read_copies(), [files, files]);
    let queued_chunks = 2 * QUEUED_CHUNKS_PER_BRICK + 2 * PAGE;
    assert!(servers.max_unread.load(SeqCst) <= 2 * queued_chunks as u64, "{:?} copies", servers.max_unread);
}

#[tokio::test]
async fn path_limits_the_check_and_only_wrong_content_is_read_again() {
    let servers = Arc::new(Servers { files: 1_000, has_other_content: true, ..Servers::default() });
    let findings =
        check(&servers, &CheckOptions { data_too: true, path: Some("/a".into()), ..options() }).await;
    assert_eq!(findings.problem_lines(&Paths::new()), ["differs: content of chunk 500.0 on bricks 0 and 1"]);
    assert_eq!(findings.chunks, 6);
    assert_eq!(servers.scans.load(SeqCst), 0);
    // Each of the two scans reads the chunk that differs twice. The other two chunks are read once.
    assert_eq!(servers.read_copies(), [6, 6]);
}

#[tokio::test]
async fn only_the_given_brick_reads() {
    let servers = Arc::new(Servers { files: 300, ..Servers::default() });
    let findings = check(&servers, &CheckOptions { data_too: true, brick: vec![1], ..options() }).await;
    assert_eq!(findings.exit_code(), 0, "{findings:?}");
    assert_eq!(servers.read_copies(), [0, 300]);
    let unknown = CheckOptions { data_too: true, brick: vec![2], ..options() };
    assert!(unknown.scope(&map()).unwrap_err().to_string().contains("there is no brick 2"));
}
