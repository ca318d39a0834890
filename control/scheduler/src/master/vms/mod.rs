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
//! | `lifetimes` | the time by which lifetimes end |

mod assignments;
mod lifetimes;
mod requests;
mod runs;

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

use files::clock::now_ms;
use files::layout::Layout;
use files::watch::{Changes, POLL};
use files::{At, Result, disk};
use ha::contender::Contender;
use ha::silence::Silence;
use plan::planner::{Applicant, Tenant, place_vm};
use plan::{Allocation, NewJob};
use vm::messages::{Assignment, End};
use vm::network;
use vm::paths::VmPaths;
use vm::site::Site;
use vm::spec::Spec;
use vm::state::{Goal, Machines, Overlays, Vm};

use super::backlog::Backlog;
use super::{Dir, Master, sweeper};

#[derive(Debug)]
pub(super) struct Vms {
    state: Machines,
    /// The state on the disk.
    saved: Machines,
    pub tenants: Vec<Tenant>,
    /// The ends that the records do not show yet.
    ends: BTreeMap<u64, End>,
    locks: BTreeMap<u64, Contender>,
    /// The runs that their hosts have not reported yet.
    unanswered: BTreeMap<u64, Silence<()>>,
    /// The assignments in the hosts' directories, by host and run. `None`: an earlier master has written it.
    assigned: BTreeMap<(String, u64), Option<Assignment>>,
    /// The overlays that this master has published.
    published: Option<Overlays>,
    pub requests: Backlog,
    /// The request files that the last round has not finished, by name.
    unfinished: BTreeMap<String, requests::Progress>,
    site: Site,
    clock: lifetimes::Clock,
    round_due: Instant,
    /// No VM is placed before this time, because it may have a run that a rollback has taken out of the records.
    pub place_after: Instant,
}

impl Vms {
    pub fn read(layout: &Layout) -> Result<Vms> {
        let (state, now) = (Machines::read(layout)?, Instant::now());
        let (ends, locks, published, unfinished) = Default::default();
        let assigned = if state.last_run == 0 { BTreeMap::new() } else { assignments::find(layout)? };
        let (saved, tenants) = (state.clone(), state.tenants());
        Ok(Vms {
            state,
            saved,
            tenants,
            ends,
            locks,
            unanswered: BTreeMap::new(),
            assigned,
            published,
            requests: Backlog::new(layout.vm_requests()),
            unfinished,
            site: Site::default(),
            clock: lifetimes::Clock::start(),
            round_due: now,
            place_after: now,
        })
    }
}

impl Master {
    /// One round, if anything has changed or it is due.
    pub(super) fn step_vms(&mut self, changes: &Changes<Dir>) -> Result<()> {
        let now = Instant::now();
        let is_due = now >= self.vms.round_due;
        let has_news = [Dir::VmRequests, Dir::VmReports, Dir::Vms].iter().any(|dir| changes.touches(dir))
            || self.vms.requests.has_more();
        // A slot that a job has just freed goes to a waiting VM first.
        if !(is_due || has_news || (self.needs_plan && self.vms.state.vms.values().any(Vm::is_waiting))) {
            return Ok(());
        }
        self.read_vm_reports(changes)?;
        if is_due {
            self.vms.round_due = now + POLL / 2;
            self.find_lost_runs(now)?;
        }
        self.find_deleted_vms(changes)?;
        self.settle_vms()?;
        let handled = self.take_vm_requests(changes)?;
        self.settle_vms()?;
        self.restart_vms()?;
        self.place_vms();
        self.vms.state.overlays = network::plan(&self.vms.state, &self.settings, &self.hosts.planned);
        if self.vms.state != self.vms.saved {
            self.vms.state.write(&self.disk, &self.layout)?;
            (self.vms.saved, self.needs_plan) = (self.vms.state.clone(), true);
        }
        self.publish_assignments()?;
        handled.iter().try_for_each(|path| self.discard(path))
    }

    /// Marks the VMs whose lifetime is over or whose directory is gone.
    fn find_deleted_vms(&mut self, changes: &Changes<Dir>) -> Result<()> {
        let now_ms = self.time_for_lifetimes()?;
        // Any user can fill `vms/`, so it is not listed.
        let changed = changes.names.get(&Dir::Vms);
        for (name, vm) in &mut self.vms.state.vms {
            let may_be_gone = changes.scan || changed.is_some_and(|names| names.contains(name));
            if may_be_gone && !has_directory(&self.layout, name, vm)? {
                vm.halt(Goal::Deleted);
            }
            // The record has only the `vm.toml` of the last request, and the owner may have edited it since.
            if vm.must_expire(now_ms) && !vm.protected {
                vm.protected = Spec::is_protected(&self.layout.vms().join(name), false)?;
            }
            vm.expire(now_ms);
        }
        Ok(())
    }

    fn place_vms(&mut self) {
        self.vms.tenants = self.vms.state.tenants();
        if Instant::now() < self.vms.place_after {
            return;
        }
        let is_due = |vm: &Vm| vm.is_waiting() && vm.not_before_ms <= now_ms();
        let mut waiting: Vec<_> = self.vms.state.vms.iter().filter(|(_, vm)| is_due(vm)).collect();
        waiting.sort_by_key(|(_, vm)| (!vm.has_run, vm.created_ms));
        for (name, mut vm) in
            waiting.into_iter().map(|(name, vm)| (name.clone(), vm.clone())).collect::<Vec<_>>()
        {
            match self.find_host(&vm, vm.wanted_host()) {
                Ok(allocation) => {
                    vm.run = Some(self.new_run(allocation));
                    vm.returns_to = None;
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
        let job = NewJob { request, ..NewJob::plain(0, vm.uid, &vm.owner) };
        let policy = vm.spec.placement.unwrap_or(self.settings.machines.placement);
        let leaving = vm.run.as_ref().map(|run| run.host.as_str());
        let fitness = &vm.fitness(&self.hosts.planned);
        place_vm(self.world(), Applicant { job: &job, policy, avoid: vm.avoid.as_deref(), leaving, fitness })
            .map_err(|reason| match self.awaits_heartbeats() {
                true => {
                    format!("{reason}; the master is new, and still waits for the heartbeats of some hosts")
                }
                false => reason,
            })
    }

    /// The files of runs that are over.
    pub(super) fn vm_leftovers(&self) -> Result<Vec<PathBuf>> {
        let live: BTreeSet<String> = self.vms.assigned.keys().map(|(_, number)| number.to_string()).collect();
        let mut paths =
            [disk::paths(&self.layout.vm_runs())?, disk::paths(&self.layout.vm_reports())?].concat();
        paths.retain(|path| {
            !path.file_name().unwrap_or_default().to_string_lossy().split('.').any(|part| live.contains(part))
        });
        Ok(paths)
    }

    fn set_aside(&self, path: &Path) -> Result<()> {
        sweeper::set_aside(&self.disk, &self.layout, path)
    }
}

/// Whether `vms/NAME` is still the directory that the record was made from. Its mode matters only for a start.
fn has_directory(layout: &Layout, name: &str, vm: &Vm) -> Result<bool> {
    let path = layout.vms().join(name);
    match disk::optional(path.symlink_metadata().at("stat", &path)) {
        Err(error) if error.may_be_users_fault() => Ok(true),
        other => {
            Ok(other?.is_some_and(|dir| dir.is_dir() && (dir.uid(), dir.ino()) == (vm.uid, vm.directory)))
        }
    }
}
