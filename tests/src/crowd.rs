//! A cluster with many hosts, each with a mount and an agent, and the cost that they cause on the servers.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use crate::cluster::binary;
use crate::expected::OUTAGE;
use crate::hosts::Process;
use crate::{HostCluster, Shape, metrics, wait};

const LIMIT: Duration = Duration::from_secs(120);
/// The unit of the CPU times in `/proc`. Linux fixes it at 100 on x86-64 and ARM.
const TICKS_PER_S: f64 = 100.0;
/// The requests of bricks, of other namespace servers and of the exporter. A mount sends `members` and `clock` only rarely.
const OF_SERVERS: [&str; 7] = ["peer", "heartbeat", "holdings", "next_map", "members", "clock", "status"];

/// Three namespace servers, bricks, a master on a mount of class `ha`, and the hosts.
#[derive(Debug)]
pub struct Crowd {
    /// The agents, with one slot each. They are dropped before their mounts.
    agents: Vec<Process>,
    /// The master.
    pub master: Process,
    /// The mount point of each host.
    pub mountpoints: Vec<PathBuf>,
    /// The storage. Its first mount is the master's.
    pub storage: HostCluster,
}

/// The work of the namespace servers and the bricks.
#[derive(Debug, Clone, Copy)]
pub struct Cost {
    /// The time that has passed.
    pub seconds: f64,
    /// Their CPU time.
    pub cpu_s: f64,
    /// Requests that the namespace servers have answered for mounts.
    pub requests: f64,
    /// Commands in the log.
    pub entries: f64,
}

/// A role that works on the control directory of a mount.
fn role(name: &str, mount: &Process, mountpoint: &Path, more: Vec<OsString>) -> Result<Process> {
    let mut args = vec![name.into(), "--root".into(), mountpoint.join(".cluster").into()];
    args.extend(more);
    Ok(Process::new(&format!("{name} on {}", mount.name()), mount.host(), &binary()?, args))
}

impl Crowd {
    /// Starts a cluster without hosts.
    pub fn start(shape: Shape) -> Result<Crowd> {
        let mut storage = HostCluster::prepare(shape)?;
        (1..3).try_for_each(|number| storage.add_member(number))?;
        for server in storage.namespace_processes() {
            server.stop()?;
            server.add_args(["--metrics", metrics::ADDRESS]);
            server.start()?;
        }
        (0..shape.bricks).try_for_each(|number| storage.add_brick(number))?;
        storage.start_mount_with(",class=ha")?;
        let mut master = role("master", &storage.mount, storage.mountpoint(), Vec::new())?;
        master.spawn()?;
        let active = storage.mountpoint().join(".cluster/master/active");
        wait::until_true("the master is active", LIMIT, || Ok(active.exists()))?;
        Ok(Crowd { agents: Vec::new(), master, mountpoints: Vec::new(), storage })
    }

    /// Adds a host, and waits for its first heartbeat.
    pub fn add_host(&mut self) -> Result<()> {
        let (mountpoint, name) = (self.storage.add_mount()?, format!("host{}", self.agents.len() + 1));
        let spool = self.storage.workshop().path().join(format!("spool-{name}"));
        let more = ["--slots", "1", "--host", &name, "--spool"]
            .map(OsString::from)
            .into_iter()
            .chain([spool.into()]);
        let mut agent =
            role("agent", self.storage.mounts.last().context("no mount")?, &mountpoint, more.collect())?;
        agent.spawn()?;
        self.agents.push(agent);
        let status = mountpoint.join(".cluster/status").join(name);
        self.mountpoints.push(mountpoint);
        wait::until_true("the agent's first heartbeat", LIMIT, || Ok(status.exists()))
    }

    /// Runs `work`, and returns what the servers have done meanwhile.
    pub fn cost_of(&self, work: impl FnOnce() -> Result<()>) -> Result<Cost> {
        // Reading the counters costs the servers CPU time.
        let (requests, entries) = self.counts()?;
        let (cpu_s, start) = (self.cpu_s()?, Instant::now());
        work()?;
        let (seconds, cpu_s) = (start.elapsed().as_secs_f64(), self.cpu_s()? - cpu_s);
        let now = self.counts()?;
        Ok(Cost { seconds, cpu_s, requests: now.0 - requests, entries: now.1 - entries })
    }

    fn namespace_servers(&self) -> impl Iterator<Item = &Process> {
        std::iter::once(&self.storage.namespace).chain(&self.storage.members)
    }

    /// The requests of all namespace servers, and the commands that each has applied on average.
    fn counts(&self) -> Result<(f64, f64)> {
        let (mut requests, mut commands) = (0.0, Vec::new());
        for server in self.namespace_servers() {
            let page = metrics::page(server.host())?;
            for (name, value) in page.lines().filter_map(|line| line.rsplit_once(' ')) {
                let is_of_servers =
                    OF_SERVERS.iter().any(|operation| name.contains(&format!("\"{operation}\"")));
                if name.starts_with("brickyard_request_duration_seconds_count") && !is_of_servers {
                    requests += value.parse::<f64>()?;
                } else if name == "brickyard_namespace_commands_total" {
                    commands.push(value.parse::<f64>()?);
                }
            }
        }
        anyhow::ensure!(!commands.is_empty(), "no server counts its commands");
        Ok((requests, commands.iter().sum::<f64>() / commands.len() as f64))
    }

    fn cpu_s(&self) -> Result<f64> {
        let of = |server: &Process| -> Result<f64> {
            let stat = std::fs::read_to_string(format!("/proc/{}/stat", server.pid()?))?;
            // The times in the program and in the kernel are the 12th and 13th field after the name.
            let times = stat.rsplit_once(") ").context("no name in stat")?.1.split(' ').skip(11).take(2);
            Ok(times.map(str::parse::<f64>).sum::<Result<f64, _>>()? / TICKS_PER_S)
        };
        self.namespace_servers().chain(&self.storage.bricks).map(of).sum()
    }

    /// Stops everything in order. Servers warn while the others restart.
    pub fn finish(mut self) -> Result<()> {
        for process in self.agents.iter_mut().chain([&mut self.master]).filter(|process| process.runs()) {
            process.stop()?;
        }
        self.storage.allow_logs(&[OUTAGE]);
        self.storage.finish()
    }
}
