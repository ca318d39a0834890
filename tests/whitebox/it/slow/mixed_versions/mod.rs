//! A seeded simulation of an upgrade: namespace servers, bricks and kernel mounts in one process, on the memory transport.
//!
//! In each round, one process restarts with a random version or the network fails, while a workload runs. After a random
//! number of rounds the administrator finalizes the upgrade.
//!
//! 1. Before that, no message, log entry or record is newer than the last release (`network`, `disks`).
//! 2. Before that, every directory keeps the formats of the last release, so a downgraded process opens it.
//! 3. Afterwards, a server that knows of the finalization answers no old process.
//! 4. No system call fails, and every result agrees with a model (`workload`).
//! 5. Afterwards, the workload's directory becomes a volume. Its snapshots agree with the model too.
//!
//! An old process is this program with a lower protocol version. It therefore sends whatever is not gated by the cluster
//! version, and the first check finds that.

mod disks;
mod network;
mod processes;
mod workload;

use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use brickyard_tests::seed;
use brickyard_tests::test_dir::setting;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use wire::fuzz::Random;
use wire::id::BrickId;
use wire::meta::{
    CheckReply, CheckRequest, ClusterReply, ClusterRequest, MetaReply, MetaRequest, UpgradeRequest,
};
use wire::status::Status;
use wire::version::{Added, PROTOCOL_VERSION as NEW, RELEASED_VERSION as OLD};

use network::Fault;
use processes::{Admin, COUNT, Cluster, Process, server_address, server_node};
use workload::Workload;

/// What happens beside the workload of one round. A process has its number and its next version.
#[derive(Debug, Clone, Copy)]
enum Event {
    RestartServer(usize, u16),
    RestartBrick(usize, u16),
    Remount(usize, u16),
    Network(Fault),
    /// The administrator finalizes while an old process runs.
    FinalizeTooEarly,
    Finalize {
        force: bool,
        kills_leader: bool,
    },
}

struct Simulation<'a> {
    cluster: &'a mut Cluster,
    workload: Arc<Mutex<Workload>>,
    random: Random,
}

fn any_version(random: &mut Random) -> u16 {
    if random.one_in(2) { OLD } else { NEW }
}

/// Requests the finalization, and returns the cluster version afterwards.
async fn finalize(admin: &Admin, force: bool) -> Result<u16> {
    let request = ClusterRequest::Upgrade(Added(UpgradeRequest::Finalize { force }));
    match admin.call(MetaRequest::Cluster(request)).await {
        Ok(MetaReply::Cluster(ClusterReply::Versions(Added(versions)))) => Ok(versions.cluster),
        // The leader is old.
        Err(error) if error.status() == Some(Status::Malformed) => Ok(OLD),
        other => bail!("the reply to the finalization is {other:?}"),
    }
}

impl Simulation<'_> {
    fn any_event(&mut self, is_finalized: bool) -> Event {
        let number = self.random.index(COUNT);
        let version = if is_finalized { NEW } else { any_version(&mut self.random) };
        let Cluster { servers, mounts, .. } = &self.cluster;
        // A brick would not do: on a slow machine it may count as dead.
        let has_old =
            servers.iter().flatten().any(Process::is_old) || mounts.iter().flatten().any(Process::is_old);
        match self.random.below(10) {
            0..=2 => Event::RestartServer(number, version),
            3 | 4 => Event::RestartBrick(number, version),
            5 | 6 => Event::Remount(number, version),
            7 => Event::Network(Fault::Partition(server_node(number), server_address(number))),
            8 if has_old => Event::FinalizeTooEarly,
            _ => Event::Network(Fault::Lossy),
        }
    }

    async fn play(&mut self, event: Event) -> Result<()> {
        let (crashes, pause) = (self.random.one_in(2), Duration::from_millis(self.random.below(300)));
        let cluster = &mut *self.cluster;
        match event {
            Event::RestartServer(server, version) => {
                cluster.stop_server(server, crashes).await?;
                sleep(pause).await;
                cluster.start_server(server, version).await
            }
            Event::RestartBrick(brick, version) => {
                cluster.stop_brick(brick, crashes).await?;
                sleep(pause).await;
                cluster.start_brick(brick, version).await
            }
            Event::Remount(mount, version) => {
                cluster.stop_mount(mount).await?;
                cluster.start_mount(mount, version).await
            }
            Event::Network(fault) => {
                cluster.network.state().fault = fault;
                sleep(Duration::from_millis(1200) + pause).await;
                cluster.network.state().fault = Fault::None;
                Ok(())
            }
            Event::FinalizeTooEarly => {
                ensure!(finalize(&cluster.admin, false).await? == OLD, "it finalized beside an old process");
                Ok(())
            }
            Event::Finalize { force, kills_leader } => {
                cluster.network.state().may_be_finalized = true;
                let admin = cluster.admin.clone();
                let finalizes = async {
                    // A new leader needs a moment to hear from every process.
                    for _ in 0..300 {
                        if finalize(&admin, force).await? == NEW {
                            return Ok(());
                        }
                        sleep(Duration::from_millis(200)).await;
                    }
                    bail!("the finalization stays blocked")
                };
                let kills = async {
                    if kills_leader {
                        sleep(pause / 30).await;
                        let leader = cluster.leader().await?;
                        cluster.stop_server(leader, true).await?;
                        cluster.start_server(leader, NEW).await?;
                    }
                    Ok(())
                };
                let (finalized, killed) = tokio::join!(finalizes, kills);
                finalized.and(killed)
            }
        }
    }

    /// The mount points that serve throughout an event.
    fn usable_mounts(&self, event: Event) -> Result<Vec<PathBuf>> {
        let is_finalizing =
            matches!(event, Event::Finalize { .. }) || self.cluster.network.state().may_be_finalized;
        let is_usable = |number: &usize| {
            let is_refused =
                is_finalizing && self.cluster.mounts[*number].as_ref().is_some_and(Process::is_old);
            !is_refused && !matches!(event, Event::Remount(mount, _) if mount == *number)
        };
        (0..COUNT).filter(is_usable).map(|number| self.cluster.dir("mount", number)).collect()
    }

    /// Runs system calls outside the threads that serve them.
    fn on_mounts(
        &self,
        work: impl FnOnce(&mut Workload) -> Result<()> + Send + 'static,
    ) -> tokio::task::JoinHandle<Result<()>> {
        let workload = self.workload.clone();
        spawn_blocking(move || work(&mut workload.lock().unwrap_or_else(PoisonError::into_inner)))
    }

    async fn round(&mut self, event: Event) -> Result<()> {
        eprintln!("{event:?}");
        let mounts = self.usable_mounts(event)?;
        let working = self.on_mounts(move |workload| workload.run(&mounts));
        let played = self.play(event).await;
        let worked = working.await?;
        // A newer message is the likely cause of any other failure.
        self.cluster.network.check().and(played).and(worked).with_context(|| format!("{event:?}"))
    }

    async fn healthy_round(&mut self, event: Event) -> Result<()> {
        self.round(event).await?;
        self.cluster.await_healthy().await
    }

    /// Upgrades all processes, but may leave an old brick that is down and an old mount. Returns those.
    async fn upgrade_the_rest(&mut self) -> Result<(Option<usize>, Option<usize>)> {
        let mut leave = || (!self.random.one_in(3)).then(|| self.random.index(COUNT));
        let (old_brick, old_mount) = (leave(), leave());
        for number in 0..COUNT {
            let version = if old_mount == Some(number) { OLD } else { NEW };
            if self.cluster.mounts[number]
                .as_ref()
                .is_some_and(|mount| mount.net.protocol_version() != version)
            {
                self.healthy_round(Event::Remount(number, version)).await?;
            }
        }
        // Every server restarts, because its directory is checked while it is stopped.
        for number in 0..COUNT {
            self.healthy_round(Event::RestartServer(number, NEW)).await?;
            if old_brick != Some(number) {
                self.healthy_round(Event::RestartBrick(number, NEW)).await?;
            }
        }
        if let Some(brick) = old_brick {
            self.cluster.stop_brick(brick, false).await?;
        }
        if let Some(mount) = old_mount.and_then(|mount| self.cluster.mounts[mount].as_ref()) {
            // An eviction discards what a mount has not flushed.
            mount.running.0.sync_all().await?;
        }
        Ok((old_brick, old_mount))
    }

    /// Old processes run beside the finalized cluster for one round, and are then upgraded.
    async fn refuse_old_processes(
        &mut self,
        old_brick: Option<usize>,
        old_mount: Option<usize>,
    ) -> Result<()> {
        let refusal = self.cluster.connect(COUNT, OLD).await.err().context("an old client has a session")?;
        ensure!(format!("{refusal:#}").contains("upgrade the older one"), "an old client gets: {refusal:#}");
        if let Some(brick) = old_brick {
            self.cluster.start_brick(brick, OLD).await?;
        }
        self.round(Event::Network(Fault::None)).await?;
        if let Some(brick) = old_brick {
            let map = processes::until("a server leads", || self.cluster.map()).await?;
            ensure!(!map.is_alive(BrickId(brick as u32)), "the old brick {brick} counts as alive");
            self.healthy_round(Event::RestartBrick(brick, NEW)).await?;
        }
        if let Some(mount) = old_mount {
            self.healthy_round(Event::Remount(mount, NEW)).await?;
        }
        Ok(())
    }

    async fn run(&mut self) -> Result<()> {
        for _ in 0..4 + self.random.below(8) {
            let event = self.any_event(false);
            self.healthy_round(event).await?;
        }
        let (old_brick, old_mount) = self.upgrade_the_rest().await?;
        let root = self.cluster.dir("mount", 0)?;
        let kills_leader = self.random.one_in(2);
        self.healthy_round(Event::Finalize { force: old_mount.is_some(), kills_leader }).await?;
        self.cluster.await_finalized().await?;
        self.refuse_old_processes(old_brick, old_mount).await?;
        self.on_mounts(move |workload| workload.make_volume(&root)).await??;
        for _ in 0..3 {
            let event = self.any_event(true);
            self.healthy_round(event).await?;
        }
        self.cluster.await_finalized().await?;
        for number in 0..COUNT {
            let root = self.cluster.dir("mount", number)?;
            self.on_mounts(move |workload| workload.verify(&root)).await??;
        }
        match self.cluster.admin.call(MetaRequest::Check(CheckRequest::Namespace)).await? {
            MetaReply::Check(CheckReply::Problems { problems, .. }) if problems.is_empty() => Ok(()),
            other => bail!("the check of the namespace gives {other:?}"),
        }
    }
}

async fn simulate(seed: u64) -> Result<()> {
    let (mut cluster, mut random) = (Cluster::new(seed)?, Random(seed));
    let simulated = async {
        cluster.create(|| any_version(&mut random)).await?;
        let (root, seed) = (cluster.dir("mount", 0)?, random.bits());
        let workload = Arc::new(Mutex::new(spawn_blocking(move || Workload::new(seed, &root)).await??));
        Simulation { cluster: &mut cluster, workload, random }.run().await
    };
    let simulated = simulated.await;
    let stopped = cluster.stop().await;
    cluster.network.check().and(simulated).and(stopped)?;

    // The checks must be able to see what they look for.
    ensure!(cluster.network.state().newer_messages > 0, "no newer message was seen after the finalization");
    for number in 0..COUNT {
        let newer = disks::newer_in_namespace(&cluster.dir("server", number)?)?;
        ensure!(newer.iter().any(|file| file == "namespace.json"), "server {number} has only {newer:?}");
        ensure!(
            !disks::newer_in_brick(&cluster.dir("brick", number)?)?.is_empty(),
            "brick {number} is unchanged"
        );
    }
    Ok(())
}

#[test]
fn simulated_upgrade_keeps_the_old_formats_until_it_is_finalized() -> Result<()> {
    let first = seed::of_this_run()?;
    for seed in first..first + setting("BRICKYARD_UPGRADES", 1)? {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
        runtime.block_on(simulate(seed)).with_context(|| format!("BRICKYARD_SEED={seed}"))?;
    }
    Ok(())
}
