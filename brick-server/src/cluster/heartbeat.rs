//! The heartbeat loop. It registers the brick, reports its state, renews the [fence](super::fence) and fetches new
//! maps. It also runs the commands that the namespace piggybacks on its replies.
//!
//! 1. No step delays the next heartbeat for the disk. A brick with a long queue is alive, and one whose disk hangs says so.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use wire::brick::{BrickReply, BrickRequest};
use wire::id::MapEpoch;
use wire::map::ReplicaState;
use wire::meta::{BrickReport, ClusterReply, ClusterRequest};
use wire::net::{BoxFuture, CallError};
use wire::status::Status;

use super::Cluster;
use crate::disk::Cost;

/// What the heartbeat needs from the rest of the brick.
pub trait Service: Send + Sync + 'static {
    /// The brick's state for the next heartbeat.
    fn status(self: Arc<Self>) -> BoxFuture<'static, BrickReport>;

    /// Executes a command that came in a heartbeat reply, as if the namespace had sent it as a request.
    fn execute(
        self: Arc<Self>,
        map: MapEpoch,
        request: BrickRequest,
    ) -> BoxFuture<'static, Result<BrickReply, Status>>;
}

/// The brick refreshes its list of namespace servers once in this many heartbeats.
const LEARN_EVERY: u32 = 4;
/// The most reasons that are logged for one outage.
const MOST_REASONS: usize = 8;

/// Runs until `stop`.
pub async fn run(cluster: Arc<Cluster>, service: Arc<dyn Service>, stop: watch::Receiver<bool>) {
    let mut commands = JoinSet::new();
    beat_on(&cluster, &service, stop, &mut commands).await;
    // The namespace repeats a command that gets no answer.
    commands.shutdown().await;
}

async fn beat_on(
    cluster: &Arc<Cluster>,
    service: &Arc<dyn Service>,
    mut stop: watch::Receiver<bool>,
    commands: &mut JoinSet<()>,
) {
    let mut ticks = tokio::time::interval(cluster.heartbeat);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut registered = false;
    let mut outage = Outage::default();
    let mut beats = 0u32;
    loop {
        tokio::select! {
            biased;
            _ = ticks.tick() => {}
            _ = stop.wait_for(|stop| *stop) => return,
        }
        if cluster.fence.is_leaving() {
            // A heartbeat now would bring it back into its chains.
            return;
        }
        while commands.try_join_next().is_some() {}
        let beat = async {
            if !registered {
                let done = register(cluster).await;
                match &done {
                    Ok(()) => cluster.set_rejection(None),
                    Err(CallError::Status(why)) => cluster.set_rejection(Some(*why)),
                    // Without an answer, the last rejection stands.
                    Err(_) => {}
                }
                done?;
            }
            beat(cluster, service, commands).await
        };
        let done = tokio::select! {
            biased;
            done = beat => done,
            _ = stop.wait_for(|stop| *stop) => return,
        };
        match done {
            Ok(beaten) => {
                registered = beaten != Beaten::Unknown;
                if beaten == Beaten::Again {
                    ticks.reset_immediately();
                }
                outage.end(cluster);
                if beats.is_multiple_of(LEARN_EVERY)
                    && let Err(error) = cluster.namespace.learn().await
                {
                    tracing::debug!(brick = %cluster.id, %error, "could not fetch the list of namespace servers");
                }
                beats = beats.wrapping_add(1);
            }
            Err(error) => {
                outage.log(cluster, registered, &error);
                if matches!(error, CallError::Status(Status::NamespaceBehind)) {
                    // A new registration tells the namespace which map the brick has seen.
                    registered = false;
                }
            }
        }
    }
}

/// The errors since the namespace last answered. Each is logged once.
#[derive(Default)]
struct Outage {
    logged: BTreeSet<String>,
}

impl Outage {
    fn log(&mut self, cluster: &Cluster, registered: bool, error: &CallError) {
        let reason = error.to_string();
        if self.logged.len() >= MOST_REASONS || !self.logged.insert(reason) {
            return;
        }
        match error {
            CallError::Status(Status::Busy) if !registered => {
                tracing::info!(brick = %cluster.id, "waiting for the namespace to admit the brick");
            }
            CallError::Status(Status::Forbidden) if !registered => tracing::warn!(
                brick = %cluster.id,
                "registration rejected: the brick was removed from the cluster; empty its directory to join again"
            ),
            CallError::Status(
                status @ (Status::Rival
                | Status::OtherDisk
                | Status::SetBack
                | Status::OnlyDisk
                | Status::Unreached),
            ) if !registered => {
                tracing::warn!(brick = %cluster.id, dir = %cluster.dir.display(), "registration rejected: {status}");
            }
            CallError::Status(status @ (Status::NamespaceBehind | Status::Revoked)) => {
                tracing::warn!(brick = %cluster.id, "registration rejected: {status}");
            }
            error => tracing::info!(brick = %cluster.id, %error, "the namespace does not answer"),
        }
    }

    fn end(&mut self, cluster: &Cluster) {
        if !std::mem::take(&mut self.logged).is_empty() {
            tracing::info!(brick = %cluster.id, "connected to the namespace");
        }
    }
}

async fn register(cluster: &Arc<Cluster>) -> Result<(), CallError> {
    let sent = Instant::now();
    let (saw, newest) = (cluster.newest_fingerprint(), cluster.newest_map());
    let (lives, records) = (cluster.disk.incarnations(), cluster.disk.store.records());
    let request = ClusterRequest::Register {
        brick: cluster.registration.clone(),
        incarnations: lives,
        seen: saw,
        records,
    };
    match cluster.namespace.ask(request).await? {
        ClusterReply::Map(map) if newest.is_some_and(|newest| map.epoch < newest.epoch) => {
            Err(CallError::Status(Status::NamespaceBehind))
        }
        ClusterReply::RolledBack { send_map: tell_map } => {
            if let Some(map) = cluster.newest_map().filter(|_| tell_map) {
                let map = Box::new(map.as_ref().clone());
                cluster.namespace.ask(ClusterRequest::ReportMap { brick: cluster.id, map }).await?;
            }
            Err(CallError::Status(Status::NamespaceBehind))
        }
        ClusterReply::Map(map) => {
            cluster.install(map).await;
            cluster.fence.renew(sent);
            let id = cluster.id;
            let disk = cluster.disk.clone();
            let recording = cluster.disk.pool.run_as(Cost::Urgent, move || {
                if let Err(error) = disk.record_admission() {
                    tracing::warn!(brick = %id, %error, "could not record the admission");
                }
            });
            // The job runs on after the timeout.
            if let Ok(Err(error)) = timeout(cluster.heartbeat, recording).await {
                tracing::debug!(brick = %id, ?error, "could not record the admission");
            }
            Ok(())
        }
        ClusterReply::OtherCluster(theirs) => {
            tracing::error!(brick = %cluster.id, %theirs, "the namespace belongs to another cluster");
            Err(CallError::Status(Status::Forbidden))
        }
        _ => Err(CallError::Status(Status::Malformed)),
    }
}

/// The result of a heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Beaten {
    /// The namespace does not know this incarnation.
    Unknown,
    /// The namespace has acknowledged it.
    Known,
    /// The brick is leaving a chain, and the namespace waits to hear that the brick has that map.
    Again,
}

async fn beat(
    cluster: &Arc<Cluster>,
    service: &Arc<dyn Service>,
    commands: &mut JoinSet<()>,
) -> Result<Beaten, CallError> {
    let report = service.clone().status().await;
    if report.failed.is_some() {
        // The other replicas take over when the namespace gets this report, which is before its reply arrives.
        cluster.fence.close();
    }
    let sent = Instant::now();
    let (has, mark) = cluster.maps.has();
    let request = ClusterRequest::Heartbeat {
        brick: cluster.id,
        boot: cluster.boot,
        map: has,
        fingerprint: mark,
        report,
    };
    let (map, calls) = match cluster.namespace.ask(request).await? {
        ClusterReply::Heartbeat { register: true, .. } => return Ok(Beaten::Unknown),
        ClusterReply::Heartbeat { map, register: false } => (map, Vec::new()),
        ClusterReply::Piggybacked { map, requests: calls } => (map, calls),
        _ => return Err(CallError::Status(Status::Malformed)),
    };
    if map < has {
        return Err(CallError::Status(Status::NamespaceBehind));
    }
    for (number, call) in calls {
        commands.spawn(run_command(cluster.clone(), service.clone(), map, number, call));
    }
    // The brick must have the current map before it may serve.
    let fetching = cluster.clone();
    let mut fetched = Box::pin(async move { fetching.need_map(map).await.is_ok() });
    match timeout(cluster.heartbeat, &mut fetched).await {
        Ok(true) => cluster.fence.renew(sent),
        Ok(false) => {}
        // A new map waits for running disk jobs. The first heartbeat after that renews the fence.
        Err(_) => _ = commands.spawn(async move { _ = fetched.await }),
    }
    let map = cluster.map();
    let leaves = map.chains_of(cluster.id).any(|c| c.state_of(cluster.id) == Some(ReplicaState::Leaving));
    Ok(if leaves && map.epoch > has { Beaten::Again } else { Beaten::Known })
}

/// Runs a piggybacked command and reports its result.
async fn run_command(
    cluster: Arc<Cluster>,
    service: Arc<dyn Service>,
    map: MapEpoch,
    number: u64,
    call: BrickRequest,
) {
    let answer = service.execute(map, call).await;
    if let Err(error) = cluster.namespace.ask(ClusterRequest::PiggybackedReply { number, answer }).await {
        // The namespace repeats the command.
        tracing::debug!(brick = %cluster.id, %error, "could not report the result of a piggybacked request");
    }
}
