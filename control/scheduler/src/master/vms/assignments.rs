//! Makes the hosts' assignments match the saved records. Every step is idempotent.

use std::collections::BTreeMap;

use files::layout::Layout;
use files::{Result, disk, sealed};
use ha::contender;
use plan::config::machines::Hypervisor;
use queue::paths::QueuePaths;
use vm::messages::{ASSIGNMENT, Assignment, RunFiles};
use vm::network;
use vm::paths::VmPaths;

use crate::master::Master;

/// The assignments that earlier masters have written.
pub(super) fn find(layout: &Layout) -> Result<BTreeMap<(String, u64), Option<Assignment>>> {
    let mut found = BTreeMap::new();
    for host in disk::names(&layout.hosts())? {
        let names = disk::optional(disk::names(&layout.vm_assignments(&host)))?.unwrap_or_default();
        found.extend(names.iter().filter_map(|name| Some(((host.clone(), name.parse().ok()?), None))));
    }
    Ok(found)
}

impl Master {
    fn wanted_assignments(&self) -> BTreeMap<(String, u64), Assignment> {
        let (config, mut wanted) = (&self.settings.machines, BTreeMap::new());
        for (name, vm) in &self.vms.saved.vms {
            for (run, order) in vm.orders() {
                let accelerator = run.accelerator.unwrap_or(vm.hypervisor.accelerator);
                let assignment = Assignment {
                    vm: name.clone(),
                    uid: vm.uid,
                    owner: vm.owner.clone(),
                    directory: vm.directory,
                    spec: vm.spec.clone(),
                    cards: vm.cards.clone(),
                    hypervisor: Hypervisor { accelerator, ..vm.hypervisor.clone() },
                    machine: run.machine.clone(),
                    address: self.hosts.planned.get(&run.host).and_then(|host| host.address),
                    order,
                    lock_timeout: self.failover.now.lock_timeout,
                    stop_timeout: config.stop_timeout,
                    migration_timeout: vm.migration_timeout(config.migration_timeout),
                };
                wanted.insert((run.host.clone(), run.number), assignment);
            }
        }
        wanted
    }

    pub(super) fn publish_assignments(&mut self) -> Result<()> {
        let wanted = self.wanted_assignments();
        // A supervisor takes its lock and then looks for its assignment, so at least one side sees the other.
        for (host, number) in self.vms.assigned.keys().filter(|run| !wanted.contains_key(run)) {
            let files = RunFiles { layout: &self.layout, number: *number };
            self.disk.remove(&files.assignment(host))?;
            contender::fence(&files.lock())?;
        }
        self.vms.assigned.retain(|run, _| wanted.contains_key(run));
        let overlays = &self.vms.saved.overlays;
        if self.vms.saved.last_run > 0 && self.vms.published.as_ref() != Some(overlays) {
            network::publish(&self.disk, &self.layout, overlays)?;
            self.vms.published = Some(overlays.clone());
        }
        for ((host, number), assignment) in wanted {
            let known = self.vms.assigned.entry((host.clone(), number)).or_default();
            if known.as_ref() != Some(&assignment) {
                let (dir, bytes) =
                    (self.layout.vm_assignments(&host), sealed::seal_json(ASSIGNMENT, &assignment)?);
                // The administrator may have removed a dead host's directory.
                disk::optional(self.disk.publish(&dir, &number.to_string(), &bytes, 0o600))?;
                *known = Some(assignment);
            }
        }
        Ok(())
    }
}
