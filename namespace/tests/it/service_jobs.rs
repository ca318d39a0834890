//! The leader's part of conversions and rebuilds: scans, the dispatch to workers, and the conversion log.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use namespace::config::WAITING_CONVERSIONS;
use wire::fingerprint::MapFingerprint;
use wire::id::{BootId, BrickId, Ino, NodeId, PoolId};
use wire::job::{Job, JobOutcome, JobReport, Task};
use wire::map::Redundancy;
use wire::meta::conversion::{ScanAction, ScanCounts, ScanPage, TreeCursor, TreeScan};
use wire::meta::*;
use wire::net::{Restrictions, Role};
use wire::status::Status;
use wire::version::Added;

use crate::cluster::{Client, Cluster, call, copy_dir, until};
use crate::harness::{ROOT, file_state, name, registration};
use crate::pools::{ask, class, coded, create, set_class};
use crate::service_helpers::CREATORS_GRANT;
use crate::service_snapshots::listed_for_check;

const SIZE: u64 = 2 << 20;
const ONE: PoolId = PoolId(1);
const ARCHIVE: PoolId = PoolId(2);

/// Four bricks with the classes `scratch` and `cold`, and the directory `/scratch`.
async fn site() -> (Cluster, Client, Ino) {
    site_with(None).await
}

/// The same with another interval of the leader's sweeps.
async fn site_with(sweep: Option<Duration>) -> (Cluster, Client, Ino) {
    let cluster = Cluster::new(4, |config| {
        config.sweep = sweep.unwrap_or(config.sweep);
        config.layer_grace = Duration::from_millis(100);
        config.plan_every = Duration::from_millis(20);
        config.brick_grace = Duration::from_secs(1);
    })
    .await;
    let client = cluster.client(1).await;
    let dir = client.mkdir_in(ROOT, "scratch").await;
    for step in [
        create("one", Redundancy::Copies(1)),
        create("archive", coded(2, 1, 1)),
        class("scratch", "one", None),
        PoolChange::PutClass {
            name: "cold".into(),
            pool: "default".into(),
            cold: Some(("archive".into(), 86_400)),
            exists: false,
            keep_below: 0.into(),
        },
        set_class(dir, Some("scratch")),
    ] {
        assert_eq!(ask(&cluster, step).await, PoolReply::Done);
    }
    (cluster, client, dir)
}

/// The session of a brick server's worker.
async fn worker(cluster: &Cluster, node: u8) -> Client {
    let (net, to) = (cluster.net(Role::Brick, node), cluster.endpoint());
    let request = ClusterRequest::OpenSession {
        client: NodeId([node; 16]),
        host: "host".into(),
        mount: WORKER_MOUNT.into(),
        sharing: Sharing::Shared,
        class: SessionClass::Standard,
        attempt: SessionAttempt::next(),
    };
    let reply = call(&net, to, None, 0, MetaRequest::Cluster(request)).await;
    let Ok(MetaReply::Cluster(ClusterReply::Session(grant))) = reply else { panic!("{reply:?}") };
    Client { net, to, session: grant.session, seq: AtomicU64::new(0) }
}

const DONE: JobOutcome = JobOutcome::Done { allocated_bytes: SIZE };

impl Client {
    pub async fn report(&self, id: u64, outcome: JobOutcome) -> FsReply {
        self.retried(FsRequest::Lease(LeaseRequest::ReportJob(Added(JobReport { id, outcome }))))
            .await
            .unwrap()
    }

    pub async fn next_job(&self) -> Job {
        until("a job is assigned", async || self.recalls(1000).await.jobs.first().cloned()).await
    }

    /// Reports this outcome for every job that has arrived.
    async fn work(&self, outcome: JobOutcome) {
        for job in self.recalls(20).await.jobs.0 {
            self.report(job.id, outcome.clone()).await;
        }
    }

    async fn pool_of(&self, ino: Ino) -> PoolId {
        let file = file_state(self.retried(FsRequest::Lease(LeaseRequest::Layers(Added(ino)))).await);
        file.layers.last().map_or(file.attr.layout.pool(), |layer| layer.placement.pool())
    }

    async fn move_out(&self, parent: Ino, text: &str) {
        let (name, new_name, mode) = (name(text), name(text), RenameMode::Replace);
        let rename =
            FsRequest::Rename { parent, name, new_parent: ROOT, new_name, mode, checked: None.into() };
        self.retried(rename).await.unwrap();
    }
}

/// One page of a scan for which every file is cold.
async fn scan(cluster: &Cluster, cursor: TreeCursor, action: ScanAction) -> ScanPage {
    let cold_until = Some(Timestamp { secs: i64::MAX, nanos: 0 });
    match cluster.request(ClusterRequest::ScanTree(Added(TreeScan { cursor, action, cold_until }))).await {
        Ok(ClusterReply::TreeScanned(page)) => *page.0,
        other => panic!("{other:?}"),
    }
}

async fn counts(cluster: &Cluster, root: Ino, action: ScanAction) -> ScanCounts {
    let page = scan(cluster, TreeCursor::at(root), action).await;
    assert_eq!(page.next, None);
    page.counts
}

/// The file is leased when it moves. The first worker goes away, and so does the leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moved_file_is_converted_by_a_worker() {
    let (mut cluster, client, scratch) = site().await;
    let file = client.create_in(scratch, "f").await;
    client.move_out(scratch, "f").await;
    client.until_recalled(file, CREATORS_GRANT).await;
    client.write_and_release(file, CREATORS_GRANT, SIZE).await;
    let is_asked = || cluster.bricks.iter().any(|brick| brick.has_worker.load(Ordering::SeqCst));
    until("a brick server is asked for a worker", async || is_asked().then_some(())).await;
    assert_eq!(*client.recalls(0).await.jobs, [], "a mount copies nothing");

    let first = worker(&cluster, 0).await;
    let abandoned = first.next_job().await;
    assert_eq!(first.report(abandoned.id, JobOutcome::Running { copied_bytes: 7 }).await, FsReply::Done);
    let seen = counts(&cluster, file, ScanAction::Count).await;
    assert_eq!((seen.converting.files, seen.underprotected.bytes, seen.copied_bytes), (1, SIZE, 7));
    assert!(seen.pools.keys().eq([&ONE]));
    first.cluster(ClusterRequest::CloseSession).await.unwrap();
    cluster.restart().await;
    let second = worker(&cluster, 1).await;
    let job = second.next_job().await;
    let (Task::Convert(old), Task::Convert(new)) = (&abandoned.task, &job.task) else { panic!("{job:?}") };
    assert!(old.to.data != new.to.data && old.layers == new.layers);
    assert_eq!(second.report(abandoned.id, DONE).await, FsReply::Superseded);
    assert_eq!(client.pool_of(file).await, ONE);
    assert_eq!(second.report(job.id, DONE).await, FsReply::Done);
    assert_eq!(client.pool_of(file).await, PoolId::DEFAULT);
    let is_freed = |data| !cluster.truncated_by(data, 0).is_empty();
    until("both unused layers are freed", async || (is_freed(file) && is_freed(old.to.data)).then_some(()))
        .await;
    assert!(cluster.bricks.iter().all(|brick| brick.segments.lock().unwrap().len() == 1));
    assert!(!is_freed(new.to.data));
    cluster.assert_consistent().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tree_is_converted_through_a_short_queue() {
    let (cluster, client, _) = site().await;
    assert_eq!(ask(&cluster, set_class(ROOT, Some("cold"))).await, PoolReply::Done);
    let files = WAITING_CONVERSIONS as u64 + 3;
    for number in 0..files {
        client.file(&format!("f{number}"), SIZE).await;
    }
    assert_eq!(counts(&cluster, ROOT, ScanAction::Count).await.waiting.files, files);
    let stalled = scan(&cluster, TreeCursor::at(ROOT), ScanAction::Retry).await;
    assert_eq!((stalled.counts.waiting.files, stalled.next.is_some()), (files - 3, true));
    assert_eq!(cluster.status().await.jobs.conversions_waiting, files - 3);
    let worker = worker(&cluster, 0).await;
    let done = until("all files are in their class", async || {
        worker.work(DONE).await;
        let ScanPage { counts, next } = scan(&cluster, TreeCursor::at(ROOT), ScanAction::Convert).await;
        (next.is_none() && counts.placed.files == files).then_some(counts)
    })
    .await;
    assert!(done.pools.keys().eq([&ARCHIVE]));
    cluster.assert_consistent().await;
}

/// No sweep comes, so each worker gets its job because it has started.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conversions_spread_over_the_servers() {
    let (cluster, client, _) = site_with(Some(Duration::from_secs(3600))).await;
    assert_eq!(ask(&cluster, set_class(ROOT, Some("cold"))).await, PoolReply::Done);
    for name in ["f", "g", "h"] {
        client.file(name, SIZE).await;
    }
    assert_eq!(counts(&cluster, ROOT, ScanAction::Retry).await.waiting.files, 3);
    for (node, waiting) in [(0, 2), (1, 1), (2, 0)] {
        worker(&cluster, node).await.next_job().await;
        assert_eq!(cluster.status().await.jobs.conversions_waiting, waiting);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lasting_failure_is_reported_with_its_reason() {
    let (cluster, client, _) = site().await;
    assert_eq!(ask(&cluster, set_class(ROOT, Some("cold"))).await, PoolReply::Done);
    let (file, worker) = (client.file("f", SIZE).await, worker(&cluster, 0).await);
    let failed = until("the file counts as failed", async || {
        worker.work(JobOutcome::Failed("no space".into())).await;
        Some(counts(&cluster, file, ScanAction::Convert).await).filter(|counts| counts.failed.files == 1)
    })
    .await;
    assert_eq!(failed.failures, [(file, "no space".to_owned())]);
    assert_eq!(cluster.status().await.jobs.conversions_failed, 1);
    // `class status` lists what the cluster's status counts, although the file is not cold by its age.
    let by_age = TreeScan { cursor: TreeCursor::at(file), action: ScanAction::Count, cold_until: None };
    let reply = cluster.request(ClusterRequest::ScanTree(Added(by_age))).await;
    let Ok(ClusterReply::TreeScanned(Added(page))) = reply else { panic!("{reply:?}") };
    assert_eq!(page.counts.failures, failed.failures);
    assert_eq!(counts(&cluster, file, ScanAction::Retry).await.failed.files, 0);
    worker.report(worker.next_job().await.id, DONE).await;
    assert_eq!(client.pool_of(file).await, ARCHIVE);
}

/// A brick of 1000 GiB keeps 50 GiB for users, and 62.5 GiB when a conversion starts.
async fn set_free_gib(cluster: &Cluster, gib: u64) {
    cluster.bricks.iter().for_each(|brick| brick.free_bytes.store(gib << 30, Ordering::SeqCst));
    until("the leader has the reports", async || {
        let bricks = cluster.status().await.bricks;
        (bricks.iter().filter(|(_, report)| report.free_bytes == gib << 30).count() == 4).then_some(())
    })
    .await;
}

/// A copy of either file takes about 25 GiB on each brick.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conversion_starts_only_with_space_for_users() {
    let (cluster, client, _) = site().await;
    assert_eq!(ask(&cluster, set_class(ROOT, Some("cold"))).await, PoolReply::Done);
    let files = [client.file("f", 66 << 30).await, client.file("g", 66 << 30).await];
    set_free_gib(&cluster, 70).await;
    let refused = counts(&cluster, ROOT, ScanAction::Retry).await;
    assert_eq!((refused.failed.files, cluster.status().await.jobs.conversions_waiting), (2, 0));
    assert!(refused.failures[0].1.starts_with("pool archive is too full: the copy needs"), "{refused:?}");

    set_free_gib(&cluster, 100).await;
    let page = scan(&cluster, TreeCursor::at(ROOT), ScanAction::Retry).await;
    assert!(page.next.is_some() && page.counts.failed.files == 0, "the second file waits: {page:?}");
    assert_eq!(counts(&cluster, files[1], ScanAction::Count).await.waiting.files, 1);
    assert_eq!(cluster.status().await.jobs.conversions_waiting, 1);
    let worker = worker(&cluster, 0).await;
    worker.report(worker.next_job().await.id, DONE).await;
    counts(&cluster, files[1], ScanAction::Convert).await;
    assert_eq!(counts(&cluster, files[1], ScanAction::Count).await.converting.files, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conversion_ends_when_users_need_its_space() {
    let (cluster, client, _) = site().await;
    assert_eq!(ask(&cluster, set_class(ROOT, Some("cold"))).await, PoolReply::Done);
    let file = client.file("f", 66 << 30).await;
    let worker = worker(&cluster, 0).await;
    counts(&cluster, file, ScanAction::Retry).await;
    let job = worker.next_job().await;
    let Task::Convert(task) = &job.task else { panic!("{job:?}") };
    set_free_gib(&cluster, 60).await;
    assert_eq!(worker.report(job.id, JobOutcome::Running { copied_bytes: 60 << 30 }).await, FsReply::Done);
    set_free_gib(&cluster, 51).await;
    assert_eq!(
        worker.report(job.id, JobOutcome::Running { copied_bytes: 60 << 30 }).await,
        FsReply::Superseded
    );
    assert_eq!(worker.report(job.id, DONE).await, FsReply::Superseded);
    until("the copy is freed", async || cluster.truncated_by(task.to.data, 0).pop_first()).await;
    let failures = counts(&cluster, file, ScanAction::Count).await.failures;
    assert!(failures[0].1.contains("too full"), "{failures:?}");
    cluster.assert_consistent().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failure_of_a_deleted_file_is_forgotten() {
    let (cluster, client, scratch) = site().await;
    let (file, worker) = (client.create_in(scratch, "f").await, worker(&cluster, 0).await);
    client.write_and_release(file, CREATORS_GRANT, SIZE).await;
    client.move_out(scratch, "f").await;
    let until_failed = async |files: u64| {
        until("the status has that many failures", async || {
            worker.work(JobOutcome::Failed("no space".into())).await;
            (cluster.status().await.jobs.conversions_failed == files).then_some(())
        })
        .await;
    };
    until_failed(1).await;
    client.retried(FsRequest::Unlink { parent: ROOT, name: name("f"), checked: None.into() }).await.unwrap();
    until_failed(0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn workers_rebuild_the_chains_of_a_lost_brick() {
    let (cluster, ..) = site().await;
    let settings = SettingsChange { repair_after_ms: Some(0), ..SettingsChange::default() };
    cluster.request(ClusterRequest::Configure(settings)).await.unwrap();
    cluster.bricks[0].sends_heartbeats.store(false, Ordering::SeqCst);
    cluster.request(ClusterRequest::BrickStopping { brick: BrickId(0), boot: BootId(1) }).await.unwrap();
    let worker = worker(&cluster, 1).await;
    let job = worker.next_job().await;
    worker.report(job.id, JobOutcome::Running { copied_bytes: 7 }).await;
    let rebuilds = cluster.status().await.jobs.0.rebuilds;
    assert!(
        rebuilds
            .iter()
            .any(|found| (Task::Rebuild(found.task), found.copied_bytes) == (job.task.clone(), Some(7)))
    );
    worker.report(job.id, JobOutcome::Failed("a brick restarts".into())).await;
    until("every group is whole", async || {
        worker.work(DONE).await;
        let map = cluster.map().await;
        map.groups_in(ARCHIVE).all(|group| group.is_whole(&map)).then_some(())
    })
    .await;
    assert_eq!(cluster.status().await.jobs.rebuilds, []);
}

/// The pause after a failure is longer than the test, so each repetition has another cause.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_refill_is_repeated_on_request_and_when_its_layer_is_unused() {
    let (mut cluster, client, _) = site_with(Some(Duration::from_secs(3600))).await;
    assert_eq!(ask(&cluster, set_class(ROOT, Some("cold"))).await, PoolReply::Done);
    let file = client.file("f", SIZE).await;
    counts(&cluster, file, ScanAction::Retry).await;
    let first = worker(&cluster, 0).await;
    let job = first.next_job().await;
    let Task::Convert(task) = &job.task else { panic!("{job:?}") };
    first.report(job.id, DONE).await;
    let undecodable = JobOutcome::Undecodable { data: vec![task.to.data], more: false };
    let chain = cluster.map().await.groups_in(ARCHIVE).next().unwrap().chains[0];
    for _ in 0..2 {
        cluster.request(ClusterRequest::RefillChain(Added(chain))).await.unwrap();
        assert_eq!(first.report(first.next_job().await.id, undecodable.clone()).await, FsReply::Done);
        let jobs = cluster.status().await.jobs.0;
        assert_eq!((&jobs.incomplete[..], jobs.rebuilds[0].undecodable_layers), (&[chain][..], 1));
    }
    // The file gives up its layer. A new worker takes the place of the sweep.
    client.set_size(file, 0).await.unwrap();
    worker(&cluster, 1).await.recalls(20).await;
    first.report(first.next_job().await.id, undecodable).await;
    assert_eq!(cluster.status().await.jobs.rebuilds, []);
    assert_eq!(*cluster.status().await.jobs.incomplete, []);

    cluster.request(ClusterRequest::RefillChain(Added(chain))).await.unwrap();
    cluster.restart().await;
    assert_eq!(*cluster.status().await.jobs.incomplete, [chain]);
}

/// No merge frees a layer below a top in another pool, so a check expects its chunks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_expects_and_names_the_layers_of_a_converted_file() {
    let (cluster, client, scratch) = site().await;
    let file = client.create_in(scratch, "f").await;
    client.write_and_release(file, CREATORS_GRANT, SIZE).await;
    client.move_out(scratch, "f").await;
    let worker = worker(&cluster, 0).await;
    let job = worker.next_job().await;
    let Task::Convert(task) = &job.task else { panic!("{job:?}") };
    let granted = client.acquire(file).await;
    assert!(listed_for_check(&cluster).await.contains(&(file, SIZE, SIZE, true)));

    worker.report(job.id, DONE).await;
    let reply = cluster.request(ClusterRequest::LayeredFiles(Added(vec![task.to.data]))).await;
    let Ok(ClusterReply::LayeredFiles(Added(files))) = reply else { panic!("{reply:?}") };
    assert_eq!(files[0].as_ref().map(|found| found.ino), Some(file));

    client.write_and_release(file, granted.versions.data, SIZE).await;
    until("the merged layer has the file's allocated bytes", async || {
        worker.work(DONE).await;
        client.work(DONE).await;
        let listed = listed_for_check(&cluster).await;
        (listed == [(task.to.data, SIZE, SIZE, false)]).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conversion_log_follows_a_drain() {
    let (cluster, client, scratch) = site().await;
    let worker = worker(&cluster, 0).await;
    for text in ["f", "g"] {
        let file = client.create_in(scratch, text).await;
        client.write_and_release(file, CREATORS_GRANT, SIZE).await;
        client.move_out(scratch, text).await;
        until("the old layer is freed", async || {
            worker.work(DONE).await;
            cluster.truncated_by(file, 0).pop_first()
        })
        .await;
    }
    let segments = |brick: usize| cluster.bricks[brick].segments.lock().unwrap().clone();
    assert_eq!(segments(0).len(), 2);
    cluster.bricks[1..].iter().for_each(|brick| brick.segments.lock().unwrap().clear());
    let drain = ClusterRequest::DrainBrick { brick: BrickId(0), drain: true, force: false.into() };
    assert_eq!(cluster.request(drain).await, Ok(ClusterReply::Done));
    until("the other bricks have the log", async || {
        (1..4).all(|id| segments(id) == segments(0)).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_waits_for_the_conversion_log() {
    let (mut cluster, client, scratch) = site().await;
    let file = client.create_in(scratch, "f").await;
    client.write_and_release(file, CREATORS_GRANT, SIZE).await;
    cluster.stop().await;
    let backup = cluster.dir.path().join("backup");
    copy_dir(&cluster.config.dir, &backup);
    cluster.restart_stopped().await;
    client.move_out(scratch, "f").await;
    let worker = worker(&cluster, 0).await;
    worker.report(worker.next_job().await.id, DONE).await;
    until("the old layer is freed", async || cluster.truncated_by(file, 0).pop_first()).await;
    let newest = cluster.map().await;

    cluster.stop().await;
    let segments: Vec<_> =
        cluster.bricks.iter().map(|brick| std::mem::take(&mut *brick.segments.lock().unwrap())).collect();
    cluster.config.dir = backup;
    cluster.restart_stopped().await;
    // The brick that gets the segment back has restarted at another address.
    let (present, mut newest) = (newest.bricks.clone(), newest);
    newest.bricks.get_mut(&BrickId(2)).unwrap().endpoint = wire::net::Endpoint::Memory(u64::MAX);
    let seen = Some(SeenMap { epoch: newest.epoch, fingerprint: MapFingerprint::of(&newest) });
    for (id, brick) in &present {
        let brick = registration(id.0, 1, brick.endpoint);
        cluster
            .request(ClusterRequest::Register { brick, incarnations: Vec::new(), seen, records: 0 })
            .await
            .unwrap();
    }
    cluster.request(ClusterRequest::ReportMap { brick: BrickId(0), map: Box::new(newest) }).await.unwrap();
    let adopt = ClusterRequest::Adopt { without: BTreeSet::new(), lose_data: false.into() };
    let rejection = AdoptRejection::LacksConversions(Added(()));
    assert_eq!(cluster.request(adopt).await, Ok(ClusterReply::AdoptRejected(rejection)));
    assert!(*cluster.status().await.rollback.unwrap().lacks_conversions);

    cluster.bricks[2].segments.lock().unwrap().clone_from(&segments[2]);
    until("the map is adopted", async || cluster.status().await.rollback.is_none().then_some(())).await;
    assert_eq!(cluster.client(2).await.pool_of(file).await, PoolId::DEFAULT);
    cluster.assert_consistent().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_brick_server_is_a_worker_and_it_is_nothing_else() {
    let (cluster, client, scratch) = site().await;
    let file = client.create_in(scratch, "f").await;
    client.write_and_release(file, CREATORS_GRANT, SIZE).await;
    client.move_out(scratch, "f").await;
    let (own, other) = (worker(&cluster, 0).await, cluster.net(Role::Brick, 3));
    let job = own.next_job().await;
    let to = cluster.endpoint();
    let restrictions = Restrictions { dir: Some(ROOT), ..Restrictions::default() };
    let credential = cluster.authority.issue_restricted(NodeId([7; 16]), restrictions).unwrap();
    let restricted = crate::service_credentials::connect(&cluster, &credential, NodeId([7; 16])).await;
    let admin = cluster.net(Role::Admin, 8);

    let open = |mount: &str, sharing| {
        let (class, attempt) = (SessionClass::Standard, SessionAttempt::next());
        let (client, host, mount) = (NodeId([9; 16]), "host".into(), mount.into());
        MetaRequest::Cluster(ClusterRequest::OpenSession { client, host, mount, sharing, class, attempt })
    };
    for (net, request) in [
        (&client.net, open(WORKER_MOUNT, Sharing::Shared)),
        (&restricted.net, open(WORKER_MOUNT, Sharing::Shared)),
        (&admin, open(WORKER_MOUNT, Sharing::Shared)),
        (&own.net, open(WORKER_MOUNT, Sharing::Sole)),
        (&own.net, open("/mnt", Sharing::Shared)),
    ] {
        assert_eq!(call(net, to, None, 0, request).await, Err(Status::Forbidden));
    }
    for request in [
        FsRequest::GetAttr { ino: ROOT },
        FsRequest::Lease(LeaseRequest::Layers(Added(file))),
        FsRequest::Lease(LeaseRequest::Acquire { ino: file, mode: WriteMode::Exclusive, resume: None }),
    ] {
        assert_eq!(own.fs(request.clone()).await, Err(Status::Forbidden));
        assert_eq!(
            call(&own.net, to, None, 0, MetaRequest::StaleRead(request)).await,
            Err(Status::Forbidden)
        );
    }
    for session in [client.session, own.session] {
        let close = MetaRequest::Cluster(ClusterRequest::CloseSession);
        assert_eq!(call(&other, to, Some(session), 0, close).await, Err(Status::SessionGone));
    }

    let report = FsRequest::Lease(LeaseRequest::ReportJob(Added(JobReport { id: job.id, outcome: DONE })));
    for net in [&client.net, &restricted.net, &admin, &other] {
        let reply = call(net, to, Some(own.session), 99, MetaRequest::Fs(report.clone())).await;
        assert_eq!(reply, Err(Status::SessionGone));
    }
    assert_eq!(restricted.fs(report.clone()).await, Err(Status::Denied));
    assert_eq!(client.retried(report).await, Ok(FsReply::Superseded));
    assert_eq!(client.pool_of(file).await, ONE);

    own.renew(None).await.unwrap();
    assert_eq!(own.report(job.id, DONE).await, FsReply::Done);
    assert_eq!(client.pool_of(file).await, PoolId::DEFAULT);
    own.cluster(ClusterRequest::CloseSession).await.unwrap();
}
