//! The interface between the workloads and a running filesystem.

use std::ops::Range;
use std::path::PathBuf;

use anyhow::Result;
use brickyard_tests::hardware::{Hardware, Impairment, ModelDisk, Speed};
use brickyard_tests::hosts::Process;
use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use super::brickyard::Brickyard;
use super::glusterfs::GlusterFs;
use super::local::LocalDisk;
use super::moosefs::MooseFs;
use super::seaweedfs::SeaweedFs;

/// Hosts that store file data.
pub const DISK_HOSTS: usize = 6;
/// Copies of each byte.
pub const REPLICAS: u32 = 2;
/// Hosts with one mount each.
pub const CLIENTS: usize = 4;

const GIGABIT_MBIT: u32 = 1000;

/// The systems that the benchmark compares.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize, Deserialize)]
#[value(rename_all = "lower")]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    Brickyard,
    MooseFs,
    GlusterFs,
    SeaweedFs,
    /// The disk that the others keep their data on. It is a reference, and no peer.
    Local,
}

impl Kind {
    /// All systems, in the order of the report's columns.
    pub const ALL: [Kind; 5] =
        [Kind::Brickyard, Kind::MooseFs, Kind::GlusterFs, Kind::SeaweedFs, Kind::Local];

    /// Whether Brickyard's ratios are to this system.
    pub fn is_peer(self) -> bool {
        !matches!(self, Kind::Brickyard | Kind::Local)
    }

    /// The name in reports.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Brickyard => "Brickyard",
            Kind::MooseFs => "MooseFS",
            Kind::GlusterFs => "GlusterFS",
            Kind::SeaweedFs => "SeaweedFS",
            Kind::Local => "local disk",
        }
    }

    /// Starts an empty, mounted cluster with links of 1 Gbit/s.
    pub fn start(self, hardware: Hardware) -> Result<Box<dyn System>> {
        let system: Box<dyn System> = match self {
            Kind::Brickyard => Box::new(Brickyard::start(hardware)?),
            Kind::MooseFs => Box::new(MooseFs::start(hardware)?),
            Kind::GlusterFs => Box::new(GlusterFs::start(hardware)?),
            Kind::SeaweedFs => Box::new(SeaweedFs::start(hardware)?),
            Kind::Local => Box::new(LocalDisk::start(hardware)?),
        };
        system.set_links(Links::Gigabit)?;
        Ok(system)
    }
}

/// The speed of every host's link.
#[derive(Debug, Clone, Copy)]
pub enum Links {
    Gigabit,
    Unlimited,
}

/// The requests that some mounts have sent since they were mounted.
#[derive(Debug, Clone, Copy)]
pub struct RpcCounts {
    pub namespace: u64,
    pub brick: u64,
}

impl RpcCounts {
    /// The requests to all servers.
    pub fn total(self) -> u64 {
        self.namespace + self.brick
    }
}

/// A running cluster. Dropping it kills its processes and removes its data.
///
/// The kernel kills a process when the thread that started it ends, so only the main thread may start or mount a system.
pub trait System {
    /// The version of the software, and any option that differs from its defaults.
    fn version(&self) -> Result<String>;

    /// One mount point for each of the [`CLIENTS`].
    fn mountpoints(&self) -> Vec<PathBuf>;

    /// One process for each host.
    fn processes(&self) -> Vec<&Process>;

    /// One process for each of the [`DISK_HOSTS`].
    fn disk_servers(&self) -> &[Process];

    /// The model disks of all hosts.
    fn model_disks(&self) -> Vec<&ModelDisk>;

    /// Unmounts all clients and waits until their processes have ended.
    fn unmount(&mut self) -> Result<()>;

    /// Mounts all clients again.
    fn mount(&mut self) -> Result<()>;

    /// Empties the caches of file data that the servers have in addition to the page cache.
    fn drop_server_caches(&mut self) -> Result<()> {
        Ok(())
    }

    /// Says whether direct writes may return when the client has buffered them, from the next mount on. The peers always
    /// buffer them.
    fn buffer_direct_writes(&mut self, _is_allowed: bool) {}

    /// The RPC counters of these clients, if the system has any.
    fn rpc_counts(&self, _clients: Range<usize>) -> Result<Option<RpcCounts>> {
        Ok(None)
    }

    /// Ends the system and removes its data.
    fn stop(self: Box<Self>) -> Result<()>;

    /// Sets the speed of all model disks, and the impairment of all links if they are models.
    fn set_models(&self, speed: Speed, impairment: Option<Impairment>) -> Result<()> {
        self.model_disks().iter().for_each(|disk| disk.set_speed(speed));
        let Some(impairment) = impairment else { return Ok(()) };
        for process in self.processes() {
            process.host().link()?.impair(impairment);
        }
        Ok(())
    }

    /// Changes the speed of all links. [`Links::Unlimited`] fails if the links are unlimited already.
    fn set_links(&self, links: Links) -> Result<()> {
        self.processes().iter().try_for_each(|process| match links {
            Links::Gigabit => process.host().limit(GIGABIT_MBIT),
            Links::Unlimited => process.host().unlimit(),
        })
    }
}
