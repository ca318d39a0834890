//! Rebuilds the records of the VMs.

use files::clock::now_ms;
use files::disk::{self, Disk};
use files::layout::Layout;
use files::{Result, sealed, users};
use queue::paths::QueuePaths;
use vm::messages::{ASSIGNMENT, Assignment, Order, RunFiles};
use vm::paths::VmPaths;
use vm::state::{Goal, Machines, Run, Vm};

/// Records the running VMs that only a host's assignment knows. What such a run takes from its host is unknown.
fn adopt_assigned(layout: &Layout, machines: &mut Machines) -> Result<()> {
    for host in disk::names(&layout.hosts())? {
        let dir = layout.vm_assignments(&host);
        for name in disk::optional(disk::names(&dir))?.unwrap_or_default() {
            let Ok(number) = name.parse() else { continue };
            let assignment = sealed::read_json::<Assignment>(ASSIGNMENT, &dir.join(name))?;
            let Some(assignment) = assignment.filter(|found| found.order == Order::Run) else { continue };
            machines.vms.entry(assignment.vm).or_insert_with(|| Vm {
                uid: assignment.uid,
                owner: users::label(assignment.uid),
                directory: assignment.directory,
                protected: assignment.spec.protected,
                spec: assignment.spec,
                cards: assignment.cards,
                hypervisor: assignment.hypervisor,
                created_ms: now_ms(),
                goal: Goal::Running,
                run: Some(Run { number, host: host.clone(), ..Run::default() }),
                has_run: true,
                ..Vm::default()
            });
        }
    }
    Ok(())
}

/// Ends the runs that may start again or that the planner cannot count. `count` is the count of rollbacks.
pub(super) fn rebuild(layout: &Layout, count: u64) -> Result<()> {
    let mut machines = Machines::read(layout)?;
    let mut reported = Vec::new();
    for run in machines.vms.values().filter_map(|vm| vm.run.as_ref()) {
        reported.extend(RunFiles { layout, number: run.number }.report()?.map(|_| run.number));
    }
    adopt_assigned(layout, &mut machines)?;
    machines.follow_rollback(count, &reported, now_ms());
    machines.write(&Disk::default(), layout)
}
