//! The master's record of all VMs: `machines/state`. Every user can read it.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv4Addr};

use files::disk::{self, Disk};
use files::layout::Layout;
use files::{Result, sealed};
use plan::Allocation;
use plan::config::machines::{Accelerator, Hypervisor};
use plan::config::networks::Network;
use plan::planner::Tenant;
use plan::request::is_default;
use queue::limits::STATE_MAX;
use queue::paths::QueuePaths;
use queue::tenants::{FILE, KIND};
use serde::{Deserialize, Serialize};

use crate::card::Card;
use crate::spec::Spec;

/// What the owner has asked for, from the gentlest to the harshest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Goal {
    /// The guest is to run.
    Running,
    /// The guest is asked to power off.
    #[default]
    Stopped,
    /// QEMU is ended at once.
    Killed,
    /// QEMU is ended at once, and the VM is removed.
    Deleted,
}

/// How far a run is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// Its host has not answered yet.
    #[default]
    Assigned,
    /// Its supervisor holds the run's lock.
    Starting,
    /// The guest runs.
    Running,
    /// QEMU has stopped the guest, usually because the disk cannot be written.
    Paused,
}

impl Phase {
    /// Whether the guest has begun to run.
    pub(crate) fn has_guest(self) -> bool {
        matches!(self, Phase::Running | Phase::Paused)
    }
}

/// One QEMU process of a VM. Its number is never used again.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Run {
    /// Its number.
    pub number: u64,
    /// Its host.
    pub host: String,
    /// What it takes from the host.
    pub allocation: Allocation,
    /// When the master assigned it, in milliseconds since 1970.
    pub since_ms: i64,
    /// The phase in its last report.
    pub phase: Phase,
    /// QEMU's versioned machine type, which the target of a migration has to use too.
    pub machine: Option<String>,
    /// KVM or TCG, which the target of a migration has to use too.
    #[serde(default, skip_serializing_if = "is_default")]
    pub accelerator: Option<Accelerator>,
    /// Why it has fallen back to emulation.
    #[serde(default, skip_serializing_if = "is_default")]
    pub emulation_reason: Option<String>,
    /// The run has reported. The commands of release 0.4.0 require it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_current: bool,
}

/// The master's record of one VM.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Vm {
    /// Its owner.
    pub uid: u32,
    /// The owner's name.
    pub owner: String,
    /// The inode of its directory.
    pub directory: u64,
    /// Its `vm.toml`, as the master last read it while the VM had no run.
    pub spec: Spec,
    /// Its network cards at its last start, so that a migration finds the same hardware.
    pub cards: Vec<Card>,
    /// The settings for QEMU at its last start, for the same reason.
    pub hypervisor: Hypervisor,
    /// When the master first recorded it, in milliseconds since 1970.
    pub created_ms: i64,
    /// When the master deletes it.
    pub expires_ms: Option<i64>,
    /// The end of its lifetime stops it, and does not delete it. Unlike `spec`, this can change during a run.
    #[serde(default, skip_serializing_if = "is_default")]
    pub protected: bool,
    /// Its lifetime has ended while it was protected. Only a command deletes it now.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_expired: bool,
    /// What the owner has asked for.
    pub goal: Goal,
    /// The master starts it again when its run has ended.
    #[serde(default, skip_serializing_if = "is_default")]
    pub restart: bool,
    /// Its last run has ended because the guest did not power off in time.
    #[serde(default, skip_serializing_if = "is_default")]
    pub power_cut: bool,
    /// Its present run.
    pub run: Option<Run>,
    /// The target of a migration that is under way.
    pub incoming: Option<Run>,
    /// The number of its last run that has ended.
    pub last_run: u64,
    /// The guest has run since the owner last started it.
    pub has_run: bool,
    /// The host of the last run or migration that ended by a fault.
    pub avoid: Option<String>,
    /// The host that it was lost with, and waits for.
    #[serde(default, skip_serializing_if = "is_default")]
    pub returns_to: Option<String>,
    /// It is not placed before this time.
    pub not_before_ms: i64,
    /// It has stopped by a fault.
    pub failed: bool,
    /// Why it waits, why it has stopped, or why its last migration failed.
    pub note: String,
}

impl Vm {
    /// Its run and the target of its migration.
    pub fn runs(&self) -> impl Iterator<Item = &Run> {
        self.run.iter().chain(&self.incoming)
    }
}

/// Why the master has not carried out a part of a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    /// The name of the request's file.
    pub request: String,
    /// The messages for the user.
    pub reasons: Vec<String>,
}

/// The content of `machines/state`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Machines {
    /// By name.
    pub vms: BTreeMap<String, Vm>,
    /// The highest run number that was given out.
    pub last_run: u64,
    /// The VXLANs that running VMs use.
    pub overlays: Overlays,
    /// The most recent ones.
    pub refusals: VecDeque<Refusal>,
}

impl Machines {
    /// Reads the file. A missing one means no VMs.
    pub fn read(layout: &Layout) -> Result<Machines> {
        let path = layout.machines().join(FILE);
        let found = disk::optional(disk::read_bounded(&path, STATE_MAX))?;
        found.map_or(Ok(Machines::default()), |found| sealed::open_json(KIND, &found.bytes, &path))
    }

    /// Replaces the file durably.
    pub fn write(&self, disk: &Disk, layout: &Layout) -> Result<()> {
        disk.publish(&layout.machines(), FILE, &sealed::seal_json(KIND, self)?, 0o644)?;
        disk.sync_dir(&layout.machines())
    }

    /// What the VMs take from the hosts.
    pub fn tenants(&self) -> Vec<Tenant> {
        let tenant = |run: &Run| Tenant { allocation: run.allocation.clone(), since_ms: run.since_ms };
        self.vms.values().flat_map(Vm::runs).map(tenant).collect()
    }
}

/// A host on an overlay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Where the other hosts send its VXLAN packets.
    pub endpoint: Option<IpAddr>,
    /// Its own address on the overlay, unless the subnet has none left.
    pub address: Option<Ipv4Addr>,
    /// It runs a guest of a network with NAT.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_gateway: bool,
}

/// A VXLAN and the hosts on it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overlay {
    /// The settings of its network.
    pub network: Network,
    /// By host name.
    pub members: BTreeMap<String, Member>,
}

/// By VXLAN identifier.
pub type Overlays = BTreeMap<u32, Overlay>;

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::testing::cluster;

    #[test]
    fn the_queue_reads_the_same_tenants() {
        let (_dir, layout) = cluster();
        assert!(queue::tenants::read(&layout).unwrap().is_empty());
        let run = |since_ms| Some(Run { since_ms, ..Run::default() });
        let vms = [("a", run(1), run(2)), ("b", None, None), ("c", run(3), None)]
            .map(|(name, run, incoming)| (name.to_owned(), Vm { run, incoming, ..Vm::default() }));
        let machines = Machines { vms: vms.into(), ..Machines::default() };
        machines.write(&Disk::default(), &layout).unwrap();
        let fields = |tenants: Vec<Tenant>| {
            Vec::from_iter(tenants.into_iter().map(|one| (one.allocation, one.since_ms)))
        };
        assert_eq!(machines.tenants().len(), 3);
        assert_eq!(fields(queue::tenants::read(&layout).unwrap()), fields(machines.tenants()));
    }
}
