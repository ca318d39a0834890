//! The master's record of all VMs: `machines/state`. Every user can read it.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use super::network::{Card, Overlays};
use super::spec::Spec;
use crate::config::STATE_MAX;
use crate::config::machines::Hypervisor;
use crate::error::Result;
use crate::layout::Layout;
use crate::plan::Allocation;
use crate::plan::planner::Tenant;
use crate::store::disk::{self, Disk};
use crate::store::sealed::{self, Kind};

const FILE: &str = "state";
const KIND: Kind = Kind { name: "machines", version: 1 };

/// What the owner has asked for, from the gentlest to the harshest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Goal {
    Running,
    /// The guest is asked to power off.
    #[default]
    Stopped,
    /// QEMU is ended at once.
    Killed,
    Deleted,
}

/// How far a run is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Phase {
    /// Its host has not answered yet.
    #[default]
    Assigned,
    /// Its supervisor holds the run's lock.
    Starting,
    Running,
    /// QEMU has stopped the guest, usually because the disk cannot be written.
    Paused,
}

impl Phase {
    /// Whether the guest has begun to run.
    pub fn has_guest(self) -> bool {
        matches!(self, Phase::Running | Phase::Paused)
    }
}

/// One QEMU process of a VM. Its number is never used again.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Run {
    pub number: u64,
    pub host: String,
    pub allocation: Allocation,
    pub since_ms: i64,
    pub phase: Phase,
    /// QEMU's versioned machine type, which the target of a migration has to use too.
    pub machine: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Vm {
    pub uid: u32,
    pub owner: String,
    /// The inode of its directory.
    pub directory: u64,
    pub spec: Spec,
    /// These two keep the settings of its last start, so that a migration finds the same hardware.
    pub cards: Vec<Card>,
    pub hypervisor: Hypervisor,
    pub created_ms: i64,
    pub expires_ms: Option<i64>,
    pub goal: Goal,
    pub run: Option<Run>,
    /// The target of a migration that is under way.
    pub incoming: Option<Run>,
    /// The number of its last run that has ended.
    pub last_run: u64,
    /// The guest has run since the owner last started it.
    pub has_run: bool,
    /// The host of the last run that ended by a fault.
    pub avoid: Option<String>,
    /// It is not placed before this time.
    pub not_before_ms: i64,
    /// It has stopped by a fault.
    pub failed: bool,
    /// Why it waits, why it has stopped, or why its last migration failed.
    pub note: String,
}

impl Vm {
    pub fn runs(&self) -> impl Iterator<Item = &Run> {
        self.run.iter().chain(&self.incoming)
    }
}

/// Why the master has not carried out a part of a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Refusal {
    /// The name of the request's file.
    pub request: String,
    pub reasons: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Machines {
    pub vms: BTreeMap<String, Vm>,
    /// The highest run number that was given out.
    pub last_run: u64,
    pub overlays: Overlays,
    /// The most recent ones.
    pub refusals: VecDeque<Refusal>,
}

impl Machines {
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
