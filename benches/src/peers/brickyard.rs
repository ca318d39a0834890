//! Brickyard with three namespace servers and the mounts that `join` gives a compute host.

use std::env::VarError;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use brickyard_tests::cluster::binary;
use brickyard_tests::hardware::{Hardware, ModelDisk};
use brickyard_tests::hosts::Process;
use brickyard_tests::{HostCluster, Run, Shape, metrics, wait};

use super::system::{CLIENTS, DISK_HOSTS, REPLICAS, RpcCounts, System};
use crate::cluster::finish;

const NAMESPACE_SERVERS: usize = 3;
/// The options that `join` writes into `/etc/fstab`.
const MOUNT_OPTIONS: &str = "noatime,wait=600,bindroot";
const READY_LIMIT: Duration = Duration::from_secs(120);

/// A running Brickyard cluster.
pub struct Brickyard {
    cluster: HostCluster,
    mountpoints: Vec<PathBuf>,
    /// The value of `BRICKYARD_MOUNT_OPTIONS`.
    extra_options: Option<String>,
}

impl Brickyard {
    /// Starts the servers and the mounts.
    pub fn start(hardware: Hardware) -> Result<Brickyard> {
        let extra_options = match std::env::var("BRICKYARD_MOUNT_OPTIONS") {
            Err(VarError::NotPresent) => None,
            value => Some(value.context("BRICKYARD_MOUNT_OPTIONS")?).filter(|options| !options.is_empty()),
        };
        let mut cluster =
            HostCluster::prepare_on(Shape { bricks: DISK_HOSTS, replicas: REPLICAS }, hardware)?;
        (1..NAMESPACE_SERVERS).try_for_each(|number| cluster.add_member(number))?;
        (0..DISK_HOSTS).try_for_each(|number| cluster.add_brick(number))?;
        cluster.wait_whole(READY_LIMIT)?;
        let options = match &extra_options {
            Some(extra) => format!("{},{MOUNT_OPTIONS},{extra}", metrics::MOUNT_OPTION),
            None => format!("{},{MOUNT_OPTIONS}", metrics::MOUNT_OPTION),
        };
        let mountpoints = (0..CLIENTS).map(|_| cluster.add_mount_with(&options)).collect::<Result<_>>()?;
        Ok(Brickyard { cluster, mountpoints, extra_options })
    }

    /// One counter, summed over the mounts of these clients.
    fn sum(&self, counter: &str, clients: Range<usize>) -> Result<u64> {
        let hosts = self.cluster.mounts[clients].iter().map(Process::host);
        let reads = hosts.map(|host| move || metrics::of_mount(host, counter)).collect();
        Ok(wait::together(reads)?.iter().sum())
    }
}

impl System for Brickyard {
    fn version(&self) -> Result<String> {
        let output = Run::new(binary()?).arg("--version").ok()?.text();
        let version = output.split([' ', ',']).nth(1).with_context(|| format!("no version in {output:?}"))?;
        Ok(match &self.extra_options {
            Some(extra) => format!("{version} with `-o {extra}`"),
            None => version.to_owned(),
        })
    }

    fn mountpoints(&self) -> Vec<PathBuf> {
        self.mountpoints.clone()
    }

    fn processes(&self) -> Vec<&Process> {
        let HostCluster { namespace, members, bricks, mounts, .. } = &self.cluster;
        std::iter::once(namespace).chain(members).chain(bricks).chain(mounts).collect()
    }

    fn disk_servers(&self) -> &[Process] {
        &self.cluster.bricks
    }

    fn model_disks(&self) -> Vec<&ModelDisk> {
        self.processes().iter().filter_map(|process| self.cluster.disk(process.name()).ok()).collect()
    }

    fn unmount(&mut self) -> Result<()> {
        self.cluster.mounts.iter_mut().try_for_each(Process::stop)
    }

    fn mount(&mut self) -> Result<()> {
        self.cluster.mounts.iter_mut().try_for_each(|mount| mount.start().map(drop))
    }

    /// Restarts the bricks.
    fn drop_server_caches(&mut self) -> Result<()> {
        self.cluster.bricks.iter_mut().try_for_each(Process::stop)?;
        self.cluster.bricks.iter_mut().try_for_each(|brick| brick.start().map(drop))?;
        self.cluster.wait_whole(READY_LIMIT)
    }

    fn buffer_direct_writes(&mut self, is_allowed: bool) {
        let option = if is_allowed { "bufferdirect" } else { "nobufferdirect" };
        self.cluster.mounts.iter_mut().for_each(|mount| mount.add_args(["-o", option]));
    }

    fn rpc_counts(&self, clients: Range<usize>) -> Result<Option<RpcCounts>> {
        let namespace = self.sum("meta_calls", clients.clone())?;
        Ok(Some(RpcCounts { namespace, brick: self.sum("brick_calls", clients)? }))
    }

    /// Prints the warnings. Overload and a partition are parts of the benchmark, so theirs are expected.
    fn stop(mut self: Box<Self>) -> Result<()> {
        for process in self.processes() {
            let faults = process.log().faults(&Default::default());
            if let Some(first) = faults.first() {
                eprintln!("{} logged {} warnings or errors, first: {first}", process.name(), faults.len());
            }
        }
        self.cluster.allow_logs(&[brickyard_tests::expected::EVICTION]);
        finish(self.cluster)
    }
}
