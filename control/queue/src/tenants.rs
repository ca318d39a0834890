//! What the VMs take from the hosts, read from the master's record `machines/state`.
//!
//! The crate `vm` owns that record. The types here name only the fields that the planner needs
//! (`the_queue_reads_the_same_tenants` in `vm`).

use std::collections::BTreeMap;

use files::layout::Layout;
use files::sealed::{self, Kind};
use files::{Result, disk};
use plan::Allocation;
use plan::planner::Tenant;
use serde::Deserialize;

use crate::limits::STATE_MAX;
use crate::paths::QueuePaths;

/// The record's name in `machines/`.
pub const FILE: &str = "state";
/// The record's format. Version 2 is that of cluster version 4.
pub const KIND: Kind = Kind { name: "machines", version: 2 };

#[derive(Deserialize)]
struct Record {
    vms: BTreeMap<String, Vm>,
}

#[derive(Deserialize)]
struct Vm {
    run: Option<Run>,
    incoming: Option<Run>,
}

#[derive(Deserialize)]
struct Run {
    allocation: Allocation,
    since_ms: i64,
}

/// One tenant for each run of a VM, including the target of a migration.
pub fn read(layout: &Layout) -> Result<Vec<Tenant>> {
    let path = layout.machines().join(FILE);
    let Some(found) = disk::optional(disk::read_bounded(&path, STATE_MAX))? else { return Ok(Vec::new()) };
    let record: Record = sealed::open_json(KIND, &found.bytes, &path)?;
    let runs = record.vms.into_values().flat_map(|vm| vm.run.into_iter().chain(vm.incoming));
    Ok(runs.map(|Run { allocation, since_ms }| Tenant { allocation, since_ms }).collect())
}
