//! The leader's part of snapshots: the pause, schedules, pruning, merges and grants.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use wire::grant::{GrantClaims, GrantRequest, GrantStatus, GrantValidity};
use wire::id::{BrickId, Ino, NodeId};
use wire::job::{JobOutcome, MergeTask, Task};
use wire::layer::{Layer, LayeredFile};
use wire::meta::volume::*;
use wire::meta::*;
use wire::net::Restrictions;
use wire::status::Status;
use wire::version::Added;

use crate::cluster::{Client, Cluster, call, until};
use crate::delegations::recalled_delegations;
use crate::harness::{ROOT, acquire, file_state, name, release};
use crate::service_credentials::connect;
use crate::service_helpers::{CREATORS_GRANT, until_freed};
use crate::snapshots::{clone_file, in_snapshot, manage, manual, taken, volume_reply};

const SIZE: u64 = 1 << 20;
const SHORT_GRACE: Duration = Duration::from_millis(100);

fn take(volume: Ino, text: &str) -> FsRequest {
    manage(VolumeRequest::Take(manual(volume, text)))
}

/// The volume `/v` with the closed file `f`.
async fn volume_with_file(client: &Client) -> (Ino, Ino) {
    let dir = client.mkdir_in(ROOT, "v").await;
    client.fs(manage(VolumeRequest::Create { dir })).await.unwrap();
    let file = client.create_in(dir, "f").await;
    client.write_and_release(file, CREATORS_GRANT, SIZE).await;
    (dir, file)
}

async fn snapshots(client: &Client, volume: Ino) -> Vec<SnapshotInfo> {
    match volume_reply(client.fs(manage(VolumeRequest::Snapshots { volume })).await) {
        VolumeReply::Snapshots(all) => all,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_pauses_the_writers_of_its_volume() {
    let cluster = Cluster::new(0, |config| config.pause_limit = Duration::from_secs(15)).await;
    let [caller, writer, delegate, late] = cluster.clients().await;
    let (volume, closed) = volume_with_file(&caller).await;
    let (dir, open) = (caller.mkdir_in(volume, "dir").await, writer.create_in(volume, "open").await);
    delegate.fs(FsRequest::TakeDelegation { dir, uid: 10, reserve: 0 }).await.unwrap();
    let taking = caller.spawn(take(volume, "s"));
    assert_eq!(writer.until_recalled(open, CREATORS_GRANT).await, RecalledFor::Reader);
    assert_eq!(recalled_delegations(&delegate).await, [dir]);

    let held_back = late.spawn(acquire(closed, WriteMode::Exclusive, None));
    late.create_in(ROOT, "outside").await;
    let resumed = file_state(writer.fs(acquire(open, WriteMode::Exclusive, Some(CREATORS_GRANT))).await);
    writer.until_recalled(open, resumed.versions.data).await;
    writer.write_and_release(open, resumed.versions.data, 300).await;
    assert!(!taking.is_finished() && !held_back.is_finished());
    delegate.fs(FsRequest::ReleaseDelegation { dir }).await.unwrap();

    let snapshot = taken(volume, taking.await.unwrap());
    assert_eq!(file_state(held_back.await.unwrap()).layers.len(), 2);
    assert_eq!(caller.attr(in_snapshot(snapshot, open, SnapshotQuery::GetAttr)).await.unwrap().size, 300);
    cluster.assert_consistent().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pause_ends_if_a_holder_keeps_its_lease() {
    let cluster = Cluster::new(0, |config| config.pause_limit = Duration::from_millis(200)).await;
    let [caller, writer] = cluster.clients().await;
    let (volume, closed) = volume_with_file(&caller).await;
    writer.create_in(volume, "open").await;
    assert_eq!(volume_reply(caller.fs(take(volume, "s")).await), VolumeRejection::Timeout.into());
    let granted = file_state(caller.fs(acquire(closed, WriteMode::Exclusive, None)).await);
    assert!(!*granted.attr.layered);
}

/// The holder needs several times the limit, first for its drain and then for its release.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_waits_for_a_slow_holder() {
    const LIMIT: Duration = Duration::from_secs(2);
    let cluster = Cluster::new(0, |config| config.pause_limit = LIMIT).await;
    let [caller, writer] = cluster.clients().await;
    let (volume, closed) = volume_with_file(&caller).await;
    let open = writer.create_in(volume, "open").await;
    writer.fs(FsRequest::ReportOverload(Added(()))).await.unwrap();
    assert_eq!(caller.fs(take(volume, "s")).await, Err(Status::OVERLOADED));
    assert_eq!(writer.recalls(0).await.leases, [], "the pause has begun before the drain");
    let granted = caller.acquire(closed).await;
    caller.fs(release(closed, granted.versions.data)).await.unwrap();

    let drained = async {
        loop {
            writer.fs(FsRequest::ReportOverload(Added(()))).await.unwrap();
            let LeaseRecalls { leases, drains, .. } = writer.recalls(1000).await;
            let answers = drains.iter().map(|number| (*number, None)).collect();
            writer.fs(FsRequest::Lease(LeaseRequest::Glimpsed(answers))).await.unwrap();
            if !leases.is_empty() {
                break;
            }
        }
        tokio::time::sleep(2 * LIMIT).await;
        writer.write_and_release(open, CREATORS_GRANT, 300).await;
    };
    let taking = until("the snapshot is taken", async || {
        Some(caller.fs(take(volume, "s")).await).filter(|reply| *reply != Err(Status::OVERLOADED))
    });
    taken(volume, tokio::join!(taking, drained).0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hold_of_a_killed_command_lapses() {
    let cluster = Cluster::new(0, |config| config.snapshot_search = Duration::ZERO).await;
    let [client] = cluster.clients().await;
    let (volume, _) = volume_with_file(&client).await;
    let snapshot = taken(volume, client.fs(take(volume, "s")).await);
    for tag in ["keep", "in-use:diff:1.0"] {
        client.fs(manage(VolumeRequest::Hold(snapshot, name(tag)))).await.unwrap();
    }
    let left = until("a hold lapses", async || {
        Some(snapshots(&client, volume).await.remove(0).holds).filter(|holds| holds.len() < 2)
    });
    assert_eq!(left.await, BTreeSet::from([name("keep")]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_merges_make_way_for_others() {
    const FILES: usize = namespace::config::MERGES_PER_WORKER + 2;
    let cluster = Cluster::new(2, |config| config.layer_grace = SHORT_GRACE).await;
    let [worker] = cluster.clients().await;
    let (volume, _) = volume_with_file(&worker).await;
    let mut files = Vec::new();
    for number in 0..FILES {
        files.push(worker.create_in(volume, &number.to_string()).await);
        worker.write_and_release(files[number], CREATORS_GRANT, SIZE).await;
    }
    let snapshot = taken(volume, worker.fs(take(volume, "s")).await);
    for file in files {
        worker.write_and_release(file, worker.acquire(file).await.versions.data, SIZE).await;
    }
    worker.fs(manage(VolumeRequest::Delete(snapshot))).await.unwrap();
    until("all merges are stalled", async || {
        for job in worker.recalls(100).await.jobs.0 {
            worker.report(job.id, JobOutcome::Stalled(Added("a cause".to_owned()))).await;
        }
        (*cluster.status().await.snapshots.stalled_merges == Some((FILES as u64, "a cause".to_owned())))
            .then_some(())
    })
    .await;
}

/// The pause ends before the holder's time to live.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_pause_names_a_silent_holder() {
    let cluster = Cluster::new(0, |config| {
        config.session_ttl = Duration::from_secs(2);
        config.pause_limit = Duration::from_millis(1200);
        // A stall of the test machine would extend the holder's session.
        config.stall = Duration::from_secs(3600);
    })
    .await;
    let [caller, writer] = cluster.clients().await;
    let (volume, file) = volume_with_file(&caller).await;
    writer.acquire(file).await;
    let unresponsive = VolumeRejection::Unresponsive { host: "host2".into(), mount: "/mnt".into() };
    assert_eq!(volume_reply(caller.fs(take(volume, "s")).await), unresponsive.into());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unresponsive_holder_delays_a_snapshot_until_its_eviction() {
    let mut cluster = Cluster::new(2, |config| {
        config.session_ttl = Duration::from_millis(300);
        config.pause_limit = Duration::from_secs(15);
    })
    .await;
    let [caller, writer] = cluster.clients().await;
    let (volume, file) = volume_with_file(&caller).await;
    writer.acquire(file).await;
    let unresponsive = VolumeRejection::Unresponsive { host: "host2".into(), mount: "/mnt".into() };
    assert_eq!(volume_reply(caller.fs(take(volume, "s")).await), unresponsive.into());
    assert!(cluster.has_session(writer.session).await);

    cluster.config.holder_patience = cluster.config.session_ttl;
    cluster.restart().await;
    taken(volume, caller.retried(take(volume, "s")).await);
    assert!(!cluster.has_session(writer.session).await);
    assert_eq!(
        cluster.truncated_by(file, SIZE),
        BTreeSet::from([0, 1]),
        "the bricks have not fenced the writer"
    );
}

/// The file is leased when its merge is due, and grows. The first worker goes away, and so does the leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_snapshot_is_merged_by_a_worker() {
    let mut cluster = Cluster::new(2, |config| config.layer_grace = SHORT_GRACE).await;
    let [first, second] = cluster.clients().await;
    let (volume, file) = volume_with_file(&first).await;
    let snapshot = taken(volume, first.fs(take(volume, "s")).await);
    let granted = first.acquire(file).await;
    let [upper, lower] = granted.layers[..] else { panic!("{granted:?}") };
    assert_eq!(upper.limit, SIZE);
    assert!(lower.is_same(&Layer::base(file, granted.attr.layout)), "{lower:?}");
    let layered = Some(LayeredFile { ino: file, layers: vec![upper, lower] });
    let reply =
        cluster.request(ClusterRequest::LayeredFiles(Added(vec![upper.data, lower.data, volume]))).await;
    assert_eq!(reply, Ok(ClusterReply::LayeredFiles(Added(vec![layered.clone(), layered, None]))));
    assert_eq!(
        cluster.request(ClusterRequest::Paths(vec![file])).await,
        Ok(ClusterReply::Paths(vec![Some("/v/f".into())]))
    );

    first.fs(manage(VolumeRequest::Delete(snapshot))).await.unwrap();
    first.until_recalled(file, granted.versions.data).await;
    first.write_and_release(file, granted.versions.data, 2 * SIZE).await;
    let abandoned = first.next_job().await;
    let Task::Merge(task) = abandoned.task else { panic!("{abandoned:?}") };
    assert!(task.upper.is_same(&upper), "{task:?}");
    assert_eq!(
        task,
        MergeTask { layout: granted.attr.layout, upper: task.upper, lower, end: Some(2 * SIZE).into() }
    );
    first.cluster(ClusterRequest::CloseSession).await.unwrap();
    let job = second.next_job().await;
    assert!(job.id != abandoned.id && job.map > abandoned.map);
    cluster.restart().await;
    assert_eq!(second.next_job().await, job);
    assert_eq!((cluster.status().await.snapshots.merges, cluster.status().await.snapshots.workers), (1, 1));

    second.report(job.id, JobOutcome::Done { allocated_bytes: 0 }).await;
    let upward = until("the second job is assigned", async || {
        second.recalls(1000).await.jobs.0.into_iter().find(|next| next.id != job.id)
    })
    .await;
    let Task::Merge(task) = upward.task else { panic!("{upward:?}") };
    assert!(task.upper.is_same(&lower) && task.lower.is_same(&upper), "{task:?}");
    second.report(upward.id, JobOutcome::Done { allocated_bytes: 0 }).await;
    until("the old layer is freed", async || (cluster.truncated_by(file, 0).len() == 2).then_some(())).await;
    let merged = file_state(second.fs(FsRequest::Lease(LeaseRequest::Layers(Added(file)))).await);
    let [left] = merged.layers[..] else { panic!("{merged:?}") };
    assert!(left.is_same(&Layer::base(upper.data, granted.attr.layout)), "{left:?}");
    assert_eq!(cluster.truncated_by(upper.data, 0), BTreeSet::new());
    let mut status = cluster.status().await.snapshots.0;
    assert_eq!(status.returning.0.take().unwrap_or_default().max_bytes, 0);
    assert_eq!(status, SnapshotStatus { volumes: 1, workers: 1, ..Default::default() });
    cluster.assert_consistent().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clone_recalls_the_writers_of_both_files() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [caller, writer] = cluster.clients().await;
    let (from, to) = (writer.create_in(ROOT, "from").await, caller.create_in(ROOT, "to").await);
    let cloning = caller.spawn(clone_file(from, None, to, SIZE));
    writer.until_recalled(from, CREATORS_GRANT).await;
    writer.write_and_release(from, CREATORS_GRANT, SIZE).await;
    caller.until_recalled(to, CREATORS_GRANT).await;
    caller.fs(release(to, CREATORS_GRANT)).await.unwrap();
    let clone = file_state(cloning.await.unwrap());
    let [shared] = clone.layers[..] else { panic!("{clone:?}") };
    assert!(shared.is_same(&Layer::base(from, clone.attr.layout)), "{shared:?}");
}

/// A check compares this list with the chunks on the bricks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_lists_each_layer_under_its_data_number() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [client] = cluster.clients().await;
    let (volume, file) = volume_with_file(&client).await;
    let plain = client.file("plain", 300).await;
    let snapshot = taken(volume, client.fs(take(volume, "s")).await);
    let top = client.acquire(file).await.layers[0].data;
    let others = [(plain, 300, 300, false), (top, SIZE, 0, true)];
    assert_eq!(listed_for_check(&cluster).await, [(file, SIZE, SIZE, false), others[0], others[1]]);
    // A check must not report a loss if a lost state has merged this layer.
    client.fs(manage(VolumeRequest::Delete(snapshot))).await.unwrap();
    assert_eq!(listed_for_check(&cluster).await, [(file, SIZE, 0, false), others[0], others[1]]);
}

/// Each data number with its size, its allocated bytes, and whether it may grow.
pub async fn listed_for_check(cluster: &Cluster) -> Vec<(Ino, u64, u64, bool)> {
    let (mut listed, mut after) = (Vec::new(), Ino(0));
    loop {
        let request = MetaRequest::Check(CheckRequest::Files { after, max: 2 });
        let reply = call(&cluster.admin, cluster.endpoint(), None, 0, request).await;
        let Ok(MetaReply::Check(CheckReply::Inodes { inodes, end })) = reply else { panic!("{reply:?}") };
        listed.extend(
            inodes.iter().map(|file| (file.ino, file.size, file.allocated_bytes, file.open_for_write)),
        );
        if end {
            break;
        }
        after = inodes.last().unwrap().ino;
    }
    listed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn low_space_leaves_trash_that_a_snapshot_has() {
    let cluster = Cluster::new(2, |_| {}).await;
    let [client] = cluster.clients().await;
    let (volume, held) = volume_with_file(&client).await;
    let rule = TrashRule::Keep { for_s: 86_400, min_age_s: 0, frees_early: true.into() };
    client.fs(FsRequest::SetTrash { ino: ROOT, rule }).await.unwrap();
    taken(volume, client.fs(take(volume, "s")).await);
    let newer = client.create_in(volume, "g").await;
    client.write_and_release(newer, CREATORS_GRANT, SIZE).await;
    for text in ["f", "g"] {
        client
            .fs(FsRequest::Unlink { parent: volume, name: name(text), checked: None.into() })
            .await
            .unwrap();
    }
    cluster.bricks.iter().for_each(|brick| brick.free_bytes.store(1 << 30, Ordering::SeqCst));
    until_freed(&client, newer).await;
    assert_eq!(client.attr(FsRequest::GetAttr { ino: held }).await.unwrap().nlink, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_follows_the_schedule() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [client] = cluster.clients().await;
    let (volume, file) = volume_with_file(&client).await;
    let grant = client.acquire(file).await.versions.data;
    client
        .fs(manage(VolumeRequest::Schedule {
            volume,
            schedule: "monthly=1".parse().unwrap(),
            frees_early: false.into(),
        }))
        .await
        .unwrap();
    client.until_recalled(file, grant).await;
    client.fs(release(file, grant)).await.unwrap();
    let info = until("a snapshot is taken", async || snapshots(&client, volume).await.pop()).await;
    assert_eq!(info.name, name(&Period::Monthly.snapshot_name(info.at.secs)));
    assert_eq!(info.kind, SnapshotKind::Scheduled(Period::Monthly));
}

/// The next run of the mirror may begin as soon as it has the reply.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scheduled_snapshot_is_taken_as_the_run_of_a_mirror_ends() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [client] = cluster.clients().await;
    let (volume, _) = volume_with_file(&client).await;
    let tag = name("mirror:a:receiving");
    let new = NewSnapshot { uid: 0, hold: Some(tag.clone()), is_temporary: true, ..manual(volume, "start") };
    let start = taken(volume, client.fs(manage(VolumeRequest::Take(new))).await);
    let schedule = "monthly=1".parse().unwrap();
    client.fs(manage(VolumeRequest::Schedule { volume, schedule, frees_early: false.into() })).await.unwrap();
    client.fs(manage(VolumeRequest::Release(start, tag))).await.unwrap();
    let kinds = Vec::from_iter(snapshots(&client, volume).await.iter().map(|info| info.kind));
    assert_eq!(kinds, [SnapshotKind::Scheduled(Period::Monthly)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn low_space_deletes_scheduled_snapshots_and_those_for_jobs() {
    let cluster = Cluster::new(2, |config| config.layer_grace = SHORT_GRACE).await;
    let [client] = cluster.clients().await;
    let (volume, file) = volume_with_file(&client).await;
    let kept = taken(volume, client.fs(take(volume, "manual")).await);
    let for_job = taken(volume, client.fs(take(volume, "job-77")).await);
    client
        .fs(manage(VolumeRequest::Schedule {
            volume,
            schedule: "monthly=9".parse().unwrap(),
            frees_early: true.into(),
        }))
        .await
        .unwrap();
    until("a snapshot is taken", async || (snapshots(&client, volume).await.len() > 2).then_some(())).await;
    client.set_size(file, 0).await.unwrap();
    cluster.bricks.iter().for_each(|brick| brick.free_bytes.store(1 << 30, Ordering::SeqCst));
    let left = until("the scheduled snapshot is deleted", async || {
        let left = snapshots(&client, volume).await;
        left.iter().all(|info| info.kind == SnapshotKind::Manual || info.changed_bytes == 0).then_some(left)
    })
    .await;
    assert_eq!(left[0].id, kept.id);
    assert!(left.iter().all(|info| info.id != for_job.id), "{left:?}");
}

/// The snapshot that is deleted is the newest one, so the others were not candidates.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn low_space_keeps_snapshots_by_default() {
    let cluster = Cluster::new(2, |config| config.layer_grace = SHORT_GRACE).await;
    let [client] = cluster.clients().await;
    let mut volumes = Vec::new();
    for frees_early in [false, true] {
        let volume = client.mkdir(ROOT, &frees_early.to_string()).await;
        client.fs(manage(VolumeRequest::Create { dir: volume })).await.unwrap();
        let file = client.create_in(volume, "f").await;
        client.write_and_release(file, CREATORS_GRANT, SIZE).await;
        taken(volume, client.fs(take(volume, "job-77")).await);
        let schedule = "monthly=9".parse().unwrap();
        client
            .fs(manage(VolumeRequest::Schedule { volume, schedule, frees_early: frees_early.into() }))
            .await
            .unwrap();
        until("a snapshot is taken", async || (snapshots(&client, volume).await.len() == 2).then_some(()))
            .await;
        client.set_size(file, 0).await.unwrap();
        volumes.push(volume);
    }
    cluster.bricks.iter().for_each(|brick| brick.free_bytes.store(1 << 30, Ordering::SeqCst));
    until("the snapshots are deleted", async || {
        snapshots(&client, volumes[1]).await.is_empty().then_some(())
    })
    .await;
    assert_eq!(snapshots(&client, volumes[0]).await.len(), 2);
}

async fn restricted_client(cluster: &Cluster, node: u8) -> Client {
    let (node, restrictions) =
        (NodeId([node; 16]), Restrictions { dir: Some(ROOT), ..Restrictions::default() });
    connect(cluster, &cluster.authority.issue_restricted(node, restrictions).unwrap(), node).await
}

fn grant(ino: Ino, write: bool) -> FsRequest {
    FsRequest::Grant(Added(GrantRequest { ino, write }))
}

async fn claims(client: &Client, request: FsRequest) -> GrantClaims {
    match client.fs(request).await {
        Ok(FsReply::Grant(Added(grant))) => grant.claims,
        other => panic!("{other:?}"),
    }
}

/// Gets a write grant under a lease, and releases the lease. Returns the grant's expiry.
async fn keep_write_grant(client: &Client, file: Ino) -> u64 {
    let lease = client.acquire(file).await.versions.data;
    let GrantValidity::Until(end) = claims(client, grant(file, true)).await.validity else { panic!("stale") };
    client.fs(release(file, lease)).await.unwrap();
    end.ms
}

async fn grant_status(cluster: &Cluster) -> GrantStatus {
    match cluster.request(ClusterRequest::GrantStatus(Added(()))).await {
        Ok(ClusterReply::GrantStatus(Added(status))) => status,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_recent_write_grants_cost_a_revocation() {
    let mut cluster = Cluster::new(2, |_| {}).await;
    let brick = cluster.bricks[0].clone();
    let is_asked = || brick.rechecks.swap(0, Ordering::SeqCst) > 0;
    let [owner] = cluster.clients().await;
    let (volume, file) = volume_with_file(&owner).await;
    let (outside, copy) = (owner.create_in(ROOT, "outside").await, owner.create_in(ROOT, "copy").await);
    owner.write_and_release(outside, CREATORS_GRANT, SIZE).await;
    owner.fs(release(copy, CREATORS_GRANT)).await.unwrap();
    let snapshot = async |text: &str| {
        let reply = until("a leader answers", async || owner.fs(take(volume, text)).await.ok()).await;
        taken(volume, Ok(reply));
    };
    cluster.restart().await;
    snapshot("unrestricted").await;
    let (writer, other) = (restricted_client(&cluster, 7).await, restricted_client(&cluster, 8).await);
    claims(&writer, grant(file, false)).await;
    keep_write_grant(&other, outside).await;
    snapshot("unwritten").await;
    assert!(!is_asked());

    let end = keep_write_grant(&writer, file).await;
    snapshot("written").await;
    let revoked = grant_status(&cluster).await.revoked;
    assert!(is_asked() && revoked.len() == 1 && revoked[&writer.session] >= end, "{revoked:?}");
    file_state(owner.fs(clone_file(outside, None, copy, SIZE)).await);
    assert!(is_asked() && grant_status(&cluster).await.revoked.contains_key(&other.session));
    snapshot("revoked").await;
    assert!(!is_asked());

    cluster.restart().await;
    snapshot("inherited").await;
    assert!(is_asked());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_waits_until_the_bricks_know_of_a_revocation() {
    let cluster = Cluster::new(3, |config| config.pause_limit = Duration::from_secs(15)).await;
    let [owner] = cluster.clients().await;
    let (volume, file) = volume_with_file(&owner).await;
    keep_write_grant(&restricted_client(&cluster, 7).await, file).await;
    let brick = &cluster.bricks[1];
    brick.rejects_rechecks.store(true, Ordering::SeqCst);
    let taking = owner.spawn(take(volume, "s"));
    until("the brick is asked again", async || (brick.rechecks.load(Ordering::SeqCst) > 1).then_some(()))
        .await;
    assert!(snapshots(&owner, volume).await.is_empty());
    brick.sends_heartbeats.store(false, Ordering::SeqCst);
    taken(volume, taking.await.unwrap());
    assert!(!cluster.map().await.is_alive(BrickId(1)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grant_names_the_layers_of_its_file() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [owner] = cluster.clients().await;
    let (volume, file) = volume_with_file(&owner).await;
    let prefix = owner.create_in(volume, "prefix").await;
    owner.fs(release(prefix, CREATORS_GRANT)).await.unwrap();
    let snapshot = taken(volume, owner.fs(take(volume, "s")).await);
    file_state(owner.fs(clone_file(file, Some(snapshot), prefix, 5000)).await);
    let client = restricted_client(&cluster, 7).await;
    let top = client.acquire(file).await.layers[0].data;
    for (request, expected) in [
        (grant(file, true), vec![(top, u64::MAX), (file, SIZE)]),
        (grant(prefix, false), vec![(file, 5000)]),
        (in_snapshot(snapshot, file, SnapshotQuery::Grant), vec![(file, SIZE)]),
    ] {
        let layers = claims(&client, request).await.scope.layers;
        assert_eq!(Vec::from_iter(layers.iter().map(|layer| (layer.data, layer.end))), expected);
    }
    client.recalls(0).await;
    assert_eq!(cluster.status().await.snapshots.workers, 0, "a restricted client is a worker");
}
