//! The master's part of virtual machines.
//!
//! One round reads requests and reports, changes the records, places the VMs that wait, and saves the records. Only
//! then does it bring the hosts' assignments into line. A new master repeats that last step.
//!
//! | module | job |
//! |---|---|
//! | `requests` | what users ask for |
//! | `runs` | what hosts report, and which runs are lost |
//! | `assignments` | what the master sends to hosts |

mod assignments;
mod requests;
mod runs;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use files::clock::now_ms;
use files::disk::{self, UNFINISHED};
use files::layout::Layout;
use files::user_dir::UserDir;
use files::watch::{Changes, POLL};
use files::{Error, Result, staging};
use ha::contender::Contender;
use plan::planner::{Applicant, Tenant, place_vm};
use plan::{Allocation, NewJob};
use vm::messages::{Assignment, End};
use vm::network;
use vm::paths::VmPaths;
use vm::state::{Goal, Machines, Overlays, Vm};

use super::{Dir, Master};

/// How often leftovers are looked for. An unfinished directory is removed if it is unlocked twice in a row.
const SWEEP_EVERY: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Vms {
    state: Machines,
    /// The state on the disk.
    saved: Machines,
    pub tenants: Vec<Tenant>,
    /// The ends that the records do not show yet.
    ends: BTreeMap<u64, End>,
    locks: BTreeMap<u64, Contender>,
    /// The assignments in the hosts' directories, by host and run. `None`: an earlier master has written it.
    assigned: BTreeMap<(String, u64), Option<Assignment>>,
    /// The overlays that this master has published.
    published: Option<Overlays>,
    unlocked: BTreeSet<std::path::PathBuf>,
    round_due: Instant,
    sweep_due: Instant,
}

impl Vms {
    pub fn read(layout: &Layout) -> Result<Vms> {
        let (state, now) = (Machines::read(layout)?, Instant::now());
        let (ends, locks, published, unlocked) = Default::default();
        let assigned = if state.last_run == 0 { BTreeMap::new() } else { assignments::find(layout)? };
        let (saved, tenants) = (state.clone(), state.tenants());
        Ok(Vms {
            state,
            saved,
            tenants,
            ends,
            locks,
            assigned,
            published,
            unlocked,
            round_due: now,
            sweep_due: now,
        })
    }
}

impl Master {
    /// One round, if anything has changed or it is due.
    pub(super) fn step_vms(&mut self, changes: &Changes<Dir>) -> Result<()> {
        let now = Instant::now();
        let is_due = now >= self.vms.round_due;
        let has_news = [Dir::VmRequests, Dir::VmReports, Dir::Vms].iter().any(|dir| changes.touches(dir));
        // A slot that a job has just freed goes to a waiting VM first.
        if !(is_due || has_news || (self.needs_plan && self.vms.state.vms.values().any(Vm::is_waiting))) {
            return Ok(());
        }
        self.read_vm_reports(changes)?;
        if is_due {
            self.vms.round_due = now + POLL / 2;
            self.find_lost_runs()?;
        }
        self.find_deleted_vms(changes)?;
        self.settle_vms()?;
        let handled = self.take_vm_requests(changes)?;
        self.settle_vms()?;
        self.place_vms();
        self.vms.state.overlays = network::plan(&self.vms.state, &self.settings, &self.hosts.planned);
        if self.vms.state != self.vms.saved {
            self.vms.state.write(&self.disk, &self.layout)?;
            (self.vms.saved, self.needs_plan) = (self.vms.state.clone(), true);
        }
        self.publish_assignments()?;
        handled.iter().try_for_each(|path| self.disk.discard(path, &self.layout.vm_deleted()))
    }

    /// Marks the VMs whose lifetime is over or whose directory is gone.
    fn find_deleted_vms(&mut self, changes: &Changes<Dir>) -> Result<()> {
        let names = changes.names_in(&Dir::Vms, &self.layout.vms())?;
        for (name, vm) in &mut self.vms.state.vms {
            // A scan lists the names that are there, and the watch those that have changed.
            let is_gone =
                changes.scan != names.binary_search(name).is_ok() && !has_directory(&self.layout, name, vm)?;
            if is_gone || vm.expires_ms.is_some_and(|expires_ms| expires_ms <= now_ms()) {
                vm.halt(Goal::Deleted);
            }
        }
        Ok(())
    }

    fn place_vms(&mut self) {
        self.vms.tenants = self.vms.state.tenants();
        let is_due = |vm: &Vm| vm.is_waiting() && vm.not_before_ms <= now_ms();
        let mut waiting: Vec<_> = self.vms.state.vms.iter().filter(|(_, vm)| is_due(vm)).collect();
        waiting.sort_by_key(|(_, vm)| (!vm.has_run, vm.created_ms));
        for (name, mut vm) in
            waiting.into_iter().map(|(name, vm)| (name.clone(), vm.clone())).collect::<Vec<_>>()
        {
            match self.find_host(&vm, vm.spec.host.as_deref().filter(|_| !vm.has_run)) {
                Ok(allocation) => {
                    vm.run = Some(self.new_run(allocation));
                    vm.note.clear();
                    tracing::info!(
                        vm = name,
                        host = vm.run.as_ref().map(|run| &run.host),
                        "the VM is placed"
                    );
                }
                Err(reason) => vm.note = reason,
            }
            self.vms.state.vms.insert(name, vm);
        }
    }

    fn new_run(&mut self, allocation: Allocation) -> vm::state::Run {
        self.vms.tenants.push(Tenant { allocation: allocation.clone(), since_ms: now_ms() });
        self.vms.state.new_run(allocation, now_ms())
    }

    fn find_host(&mut self, vm: &Vm, host: Option<&str>) -> Result<Allocation, String> {
        self.owners.refresh_groups([vm.uid]);
        let request = vm.spec.request(&self.settings, host).map_err(|error| error.to_string())?.into();
        let job = NewJob { request, ..plan::planner::testing::job(0, vm.uid, &vm.owner) };
        let policy = vm.spec.placement.unwrap_or(self.settings.machines.placement);
        let leaving = vm.run.as_ref().map(|run| run.host.as_str());
        place_vm(self.world(), Applicant { job: &job, policy, avoid: vm.avoid.as_deref(), leaving })
    }

    /// The files that nothing needs any more: those of runs that are over, and abandoned or deleted directories.
    pub(super) fn vm_leftovers(&mut self, now: Instant) -> Result<Vec<std::path::PathBuf>> {
        if now < self.vms.sweep_due {
            return Ok(Vec::new());
        }
        self.vms.sweep_due = now + SWEEP_EVERY;
        let (layout, before) = (&self.layout, std::mem::take(&mut self.vms.unlocked));
        for parent in [layout.images(), layout.vms(), layout.clusters(), layout.vm_requests()] {
            for path in disk::paths(&parent)? {
                let is_unfinished =
                    path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(UNFINISHED));
                if is_unfinished && !staging::is_in_use(&path)? {
                    // The rename keeps its maker from publishing a directory that is half removed.
                    match before.contains(&path) {
                        true => self.set_aside(&path)?,
                        false => _ = self.vms.unlocked.insert(path),
                    }
                }
            }
        }
        let live: BTreeSet<String> = self.vms.assigned.keys().map(|(_, number)| number.to_string()).collect();
        let mut leftovers = disk::paths(&layout.vm_deleted())?;
        for path in [disk::paths(&layout.vm_runs())?, disk::paths(&layout.vm_reports())?].concat() {
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            leftovers.extend((!name.split('.').any(|part| live.contains(part))).then_some(path));
        }
        Ok(leftovers)
    }

    /// Moves a user's directory to where the sweeper removes it.
    fn set_aside(&self, path: &std::path::Path) -> Result<()> {
        match self.disk.rename(path, &self.layout.vm_deleted().join(disk::unique())) {
            Err(error) if !error.is_outage() => {
                tracing::debug!(%error, "the directory stays");
                Ok(())
            }
            other => other,
        }
    }
}

/// Whether `vms/NAME` is still the directory that the record was made from.
fn has_directory(layout: &Layout, name: &str, vm: &Vm) -> Result<bool> {
    match disk::optional(UserDir::open(&layout.vms().join(name))) {
        Err(Error::Format { .. }) => Ok(false),
        other => Ok(other?.is_some_and(|dir| (dir.uid, dir.inode) == (vm.uid, vm.directory))),
    }
}
