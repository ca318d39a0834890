//! What users are shown of VMs.

use std::collections::BTreeSet;
use std::fmt;
use std::net::Ipv4Addr;

use files::user_dir::UserDir;
use files::{Result, disk, users};
use plan::config::machines::Accelerator;
use plan::config::size::Size;
use queue::{masters, recover};
use serde::Serialize;

use super::set::root_disk_bytes;
use super::{Client, missing};
use crate::disks::DataDisk;
use crate::image::Firmware;
use crate::paths::VmPaths;
use crate::seed::PUBLIC_HOST_KEY;
use crate::spec::Spec;
use crate::state::{Goal, Phase, Vm};

/// The state of a VM in one word.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    /// No host fits yet.
    Waiting,
    /// It has a host, and QEMU does not run it yet.
    Starting,
    /// QEMU runs it.
    Running,
    /// Its disk cannot be read or written. It goes on when that passes.
    Paused,
    /// It runs, and is being copied to another host.
    Migrating,
    /// Its host's agent is silent, or no master is active.
    Unknown,
    /// It is powering off or being deleted.
    Stopping,
    /// It has a disk and no host.
    Stopped,
    /// It has stopped by a fault.
    Failed,
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

/// A network card.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Interface {
    /// Its network's name.
    pub network: String,
    /// Its IP address, unless the site's DHCP server chooses that.
    pub address: Option<Ipv4Addr>,
    /// Its network's gateway.
    pub gateway: Option<Ipv4Addr>,
    /// Its MAC address.
    pub mac: String,
}

impl Interface {
    /// Its IP address, or the word `dhcp`.
    pub fn shown_address(&self) -> String {
        self.address.map_or("dhcp".into(), |address| address.to_string())
    }
}

/// A VM.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Status {
    /// Its name in the cluster.
    pub name: String,
    /// The guest's host name.
    pub hostname: String,
    /// Its owner.
    pub owner: String,
    /// Its state.
    pub state: Condition,
    /// Where it runs.
    pub host: Option<String>,
    /// Why it waits or has stopped, or why its last migration failed.
    pub note: String,
    /// What its disk was cloned from.
    pub image: String,
    /// Its virtual processors.
    pub cpus: u32,
    /// Its memory.
    pub memory: Size,
    /// KVM or TCG, while it runs.
    pub accelerator: Option<Accelerator>,
    /// Why it has fallen back to emulation.
    pub emulation_reason: Option<String>,
    /// The model of its processors, if it is not the cluster's.
    pub cpu: Option<String>,
    /// What it boots with.
    pub firmware: Firmware,
    /// Whether it has a display adapter.
    pub display: bool,
    /// The files in its CD drives.
    pub cdroms: Vec<String>,
    /// Whether it restarts after a fault.
    pub ha: bool,
    /// Whether it starts again with its host.
    pub autostart: bool,
    /// Its cards.
    pub interfaces: Vec<Interface>,
    /// When its lifetime ends, in milliseconds since 1970.
    pub expires_ms: Option<i64>,
    /// Whether it is protected from deletion.
    pub protected: bool,
    /// The size of its root disk. Lists have it only if it was set, and only the owner and root can read the rest.
    pub disk: Option<Size>,
    /// Its further disks.
    pub data_disks: Vec<DataDisk>,
    /// The lab that it belongs to.
    pub lab: Option<String>,
    /// The cluster that it belongs to.
    pub cluster: Option<String>,
    /// Its public SSH host key. Lists leave it out, and only the owner and root can read it.
    pub host_key: Option<String>,
}

impl Status {
    fn of(name: &str, vm: &Vm, down: &BTreeSet<String>) -> Status {
        let state = match &vm.run {
            None if vm.is_waiting() => Condition::Waiting,
            None if vm.failed => Condition::Failed,
            None => Condition::Stopped,
            Some(run) if down.contains(&run.host) => Condition::Unknown,
            Some(_) if vm.goal != Goal::Running => Condition::Stopping,
            Some(_) if vm.incoming.is_some() => Condition::Migrating,
            Some(run) => match run.phase {
                Phase::Assigned | Phase::Starting => Condition::Starting,
                Phase::Running => Condition::Running,
                Phase::Paused => Condition::Paused,
            },
        };
        let interfaces = vm.cards.iter().map(|card| Interface {
            network: card.network.name.clone(),
            address: card.ip(),
            gateway: card.network.gateway,
            mac: card.mac(),
        });
        Status {
            name: name.to_owned(),
            hostname: vm.spec.hostname.clone(),
            owner: vm.owner.clone(),
            state,
            host: vm.run.as_ref().map(|run| run.host.clone()),
            note: vm.note.clone(),
            image: vm.spec.image.clone(),
            cpus: vm.spec.cpus,
            memory: vm.spec.memory,
            accelerator: vm.run.as_ref().and_then(|run| run.accelerator),
            emulation_reason: vm.run.as_ref().and_then(|run| run.emulation_reason.clone()),
            cpu: vm.spec.cpu.clone(),
            firmware: vm.spec.firmware,
            display: vm.spec.display,
            cdroms: vm.spec.cdroms.clone(),
            ha: vm.spec.ha,
            autostart: vm.spec.autostart,
            interfaces: interfaces.collect(),
            expires_ms: vm.expires_ms,
            protected: vm.protected,
            disk: vm.spec.disk,
            data_disks: vm.spec.data_disks.clone(),
            lab: vm.spec.lab.clone(),
            cluster: vm.spec.cluster.clone(),
            host_key: None,
        }
    }

    /// Its line for `known_hosts`, if it has an address and its key is known.
    #[must_use]
    pub(crate) fn known_host(&self) -> Option<String> {
        // The site's DHCP server may know the guest by its name.
        let name =
            |card: &Interface| card.address.map_or(self.hostname.clone(), |address| address.to_string());
        let addresses: Vec<_> = self.interfaces.iter().map(name).collect();
        self.host_key
            .as_ref()
            .filter(|_| !addresses.is_empty())
            .map(|key| format!("{} {key}", addresses.join(",")))
    }
}

impl Client {
    /// All VMs, by name.
    ///
    /// # Errors
    /// The records cannot be read.
    pub fn list(&self) -> Result<Vec<Status>> {
        let machines = self.machines()?;
        // Reading the queue takes long, and every health check lists the VMs.
        let has_runs = machines.vms.values().any(|vm| vm.run.is_some());
        let mut down = if has_runs { recover::view(self.layout())?.queue.down } else { BTreeSet::new() };
        if masters::status(self.layout().root())?.active.is_none() {
            down.extend(machines.vms.values().flat_map(Vm::runs).map(|run| run.host.clone()));
        }
        let mut all: Vec<_> = machines.vms.iter().map(|(name, vm)| Status::of(name, vm, &down)).collect();
        for name in disk::optional(disk::names(&self.layout().vms()))?.unwrap_or_default() {
            // It was restored from a backup, or its maker was interrupted before it had asked the master.
            if !machines.vms.contains_key(&name)
                && let Ok(dir) = UserDir::open(&self.layout().vms().join(&name))
            {
                // Another user cannot read its settings. It joins its lab or cluster at its start.
                let spec = Spec { lab: None, cluster: None, ..Spec::read(&dir).unwrap_or_default() };
                let vm = Vm {
                    owner: users::label(dir.uid),
                    note: "it has not been started since it was made or restored".into(),
                    protected: spec.protected,
                    spec,
                    ..Vm::default()
                };
                all.push(Status::of(&name, &vm, &down));
            }
        }
        all.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(all)
    }

    /// Some VMs, with the host keys that the caller can read.
    ///
    /// # Errors
    /// One does not exist.
    pub fn statuses(&self, names: &[String]) -> Result<Vec<Status>> {
        let all = self.list()?;
        let complete = |name: &String| {
            let Some(status) = all.iter().find(|status| status.name == *name) else { return missing(name) };
            let dir = self.directory(name).ok();
            let text = dir.map(|dir| disk::optional(dir.text(PUBLIC_HOST_KEY))).transpose()?.flatten();
            let host_key = text.map(|text| text.split_whitespace().take(2).collect::<Vec<_>>().join(" "));
            Ok(Status { host_key, ..status.clone() })
        };
        names.iter().map(complete).collect()
    }

    /// One VM, with all that the caller can read of it.
    ///
    /// # Errors
    /// It does not exist.
    pub fn show(&self, name: &str) -> Result<Status> {
        let Some(status) = self.statuses(&[name.to_owned()])?.pop() else { return missing(name) };
        // A VM whose files are closed to the caller, or damaged, is still shown.
        let bytes = || {
            let dir = self.directory(name).ok()?;
            root_disk_bytes(&dir, &Spec::read(&dir).ok()?).ok()
        };
        Ok(Status { disk: status.disk.or_else(|| bytes().map(Size::of_bytes)), ..status })
    }

    /// The names of the caller's own VMs that `is_meant` selects.
    pub(crate) fn own_vms(&self, is_meant: impl Fn(&Spec) -> bool) -> Result<Vec<String>> {
        let own =
            self.machines()?.vms.into_iter().filter(|(_, vm)| vm.uid == super::me() && is_meant(&vm.spec));
        Ok(own.filter(|(_, vm)| vm.goal != Goal::Deleted).map(|(name, _)| name).collect())
    }

    /// A line for `known_hosts` for each VM of the caller that has an address.
    ///
    /// # Errors
    /// The records cannot be read.
    pub fn known_hosts(&self) -> Result<Vec<String>> {
        Ok(self.statuses(&self.own_vms(|_| true)?)?.iter().filter_map(Status::known_host).collect())
    }
}
