//! Users' requests about VMs. The master removes a request's file once the records show its effect.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use files::clock::now_ms;
use files::drop_box;
use files::names::check_label;
use files::sealed::{self, MESSAGE_MAX};
use files::user_dir::UserDir;
use files::watch::Changes;
use files::{At, Error, Result, disk, refuse, version};
use plan::Actor;
use plan::config::machines::Limits;
use plan::config::settings::Member;
use plan::planner::Tenant;
use vm::messages::{Action, REQUESTS, REQUESTS_MAX, Request};
use vm::paths::VmPaths;
use vm::rules::Definition;
use vm::spec::Spec;
use vm::state::{Goal, Phase, Vm};

use crate::master::{Dir, Master};

/// The reasons that are kept for one request.
const REASONS_MAX: usize = 5;

/// Where a VM starts after a restart.
#[derive(Debug, PartialEq, Eq)]
enum Restart {
    /// Where its `vm.toml` says.
    AsSpecified,
    /// On any host, as after a failover.
    Anywhere,
}

/// How far the master has got with the requests of one file.
#[derive(Debug, Default)]
pub(super) struct Progress {
    done: usize,
    /// For those that it has refused.
    reasons: Vec<String>,
}

impl Master {
    /// Returns the entries to remove once the records are saved.
    pub(super) fn take_vm_requests(&mut self, changes: &Changes<Dir>) -> Result<Vec<PathBuf>> {
        let (dir, mut handled) = (self.layout.vm_requests(), Vec::new());
        self.vms.requests.begin_round(changes, Dir::VmRequests)?;
        while let Some(name) = self.vms.requests.take() {
            let (path, mut proof) = (dir.join(&name), None);
            let mut progress = self.vms.unfinished.remove(&name).unwrap_or_default();
            let finished = drop_box::Request::read(&path, MESSAGE_MAX).and_then(|request| {
                proof = Some(request.proof);
                let requests = sealed::open_json(REQUESTS, &request.file.bytes, &path)?;
                self.carry_out_requests(request.file.uid, requests, &mut progress)
            });
            match finished {
                Ok(true) => {}
                Ok(false) => {
                    self.vms.unfinished.insert(name.clone(), progress);
                    self.vms.requests.add(name);
                    break;
                }
                Err(error) if error.is_not_found() => continue,
                Err(error) if error.is_outage() => return Err(error),
                Err(error) => progress.reasons.push(format!("{:.500}", error.to_string())),
            }
            if !progress.reasons.is_empty() {
                self.vms.state.refuse(&name, progress.reasons);
            }
            handled.extend(proof.into_iter().chain([path]));
        }
        Ok(handled)
    }

    /// False if the round's time has ended before the last request.
    fn carry_out_requests(
        &mut self,
        uid: u32,
        requests: Vec<Request>,
        progress: &mut Progress,
    ) -> Result<bool> {
        let actor = Actor::new(uid, self.owners.names(uid).0, &self.settings, self.administrator);
        let left = requests.into_iter().take(REQUESTS_MAX).skip(progress.done);
        for (index, Request { vm, action }) in left.enumerate() {
            if index > 0 && self.vms.requests.is_out_of_time() {
                return Ok(false);
            }
            match self.carry_out_request(&actor, &vm, action) {
                // A file of the VM may have lost its data, and must not hold up the master.
                Err(error) if error.is_outage() && !error.is_unreadable() => return Err(error),
                // Every user can read the reasons, and a user decides how long they are.
                Err(error) if progress.reasons.len() < REASONS_MAX => {
                    progress.reasons.push(format!("{vm:.63}: {:.500}", error.to_string()))
                }
                _ => {}
            }
            progress.done += 1;
        }
        Ok(true)
    }

    fn carry_out_request(&mut self, actor: &Actor, name: &str, action: Action) -> Result<()> {
        check_label("VM", name)?;
        let path = self.layout.vms().join(name);
        let Some(entry) = disk::optional(path.symlink_metadata().at("stat", &path))? else {
            return refuse("there is no such VM".into());
        };
        if !entry.is_dir() {
            return refuse("it is not a directory".into());
        }
        let recorded = self.vms.state.vms.get_mut(name);
        let check_owner = |uid| match actor.is_operator || uid == actor.uid {
            true => Ok(()),
            false => refuse("it belongs to another user".into()),
        };
        recorded.iter().map(|vm| vm.uid).chain([entry.uid()]).try_for_each(check_owner)?;
        match (action, recorded) {
            (action @ (Action::Define | Action::Start | Action::Restart { .. }), _) => {
                let dir = UserDir::open(&path)?;
                check_owner(dir.uid)?;
                self.define(name, &dir, &action)?
            }
            (Action::Migrate { to }, _) => self.migrate(name, to.as_deref()).map_err(Error::Refused)?,
            (Action::Stop { force }, Some(vm)) => {
                // A failed VM counts as stopped from now on, which ends its alert.
                vm.failed = false;
                vm.halt(if force { Goal::Killed } else { Goal::Stopped })
            }
            (Action::Stop { .. }, None) => {}
            (Action::Delete, vm) => {
                Spec::check_unprotected(&path, vm.as_ref().is_some_and(|vm| vm.protected))?;
                match vm {
                    Some(vm) => vm.halt(Goal::Deleted),
                    None => self.set_aside(&path)?,
                }
            }
        }
        Ok(())
    }

    /// Starts the VMs that have stopped for a restart.
    pub(super) fn restart_vms(&mut self) -> Result<()> {
        let stopped = self.vms.state.vms.iter().filter(|(_, vm)| vm.restart && vm.run.is_none());
        for (name, before) in stopped.map(|(name, vm)| (name.clone(), vm.clone())).collect::<Vec<_>>() {
            let dir = UserDir::open(&self.layout.vms().join(&name));
            let started = dir.and_then(|dir| self.define(&name, &dir, &Action::Start));
            let spec = self.vms.state.vms.get(&name).map(|vm| vm.spec.clone()).unwrap_or_default();
            let leaves_its_host =
                started.is_ok() && self.check_restart(&before, spec) == Ok(Restart::Anywhere);
            match (started, self.vms.state.vms.get_mut(&name)) {
                (Err(error), _) if error.is_outage() && !error.is_unreadable() => return Err(error),
                (Err(error), Some(vm)) => {
                    (vm.restart, vm.failed, vm.note) = (false, true, format!("{:.500}", error.to_string()))
                }
                (Ok(()), Some(vm)) => vm.has_run = leaves_its_host,
                _ => {}
            }
        }
        Ok(())
    }

    /// Where a VM could start with `spec` once its run has ended. If it has left its `host`, it need not return there.
    fn check_restart(&mut self, vm: &Vm, spec: Spec) -> Result<Restart, String> {
        let next = Vm { spec, run: None, incoming: None, avoid: None, ..vm.clone() };
        self.vms.tenants = self.vms.state.tenants();
        for run in vm.runs() {
            let is_own =
                |tenant: &Tenant| tenant.allocation == run.allocation && tenant.since_ms == run.since_ms;
            if let Some(own) = self.vms.tenants.iter().position(is_own) {
                self.vms.tenants.remove(own);
            }
        }
        let found = match self.find_host(&next, next.spec.host.as_deref()) {
            Err(_) if next.spec.host == vm.spec.host => {
                self.find_host(&next, None).map(|_| Restart::Anywhere)
            }
            found => found.map(|_| Restart::AsSpecified),
        };
        self.vms.tenants = self.vms.state.tenants();
        found
    }

    fn define(&mut self, name: &str, dir: &UserDir, action: &Action) -> Result<()> {
        let (spec, uid, (owner, _)) = (Spec::read(dir)?, dir.uid, self.owners.names(dir.uid));
        if spec.autostart {
            version::require(self.layout.root(), version::HOSTS_6, "autostart")?;
        }
        let running = self.vms.state.vms.get(name).filter(|vm| vm.run.is_some()).cloned();
        let obstacle = running
            .filter(|_| matches!(action, Action::Restart { .. }))
            .and_then(|vm| self.check_restart(&vm, spec.clone()).err().map(|reason| (vm, reason)));
        if !spec.networks.is_empty() {
            let hosts = self.hosts.planned.values().filter_map(|host| host.address);
            self.vms.site.refresh(&self.layout, hosts)?;
            self.vms.site.floating = services::floating_addresses(&self.layout)?;
        }
        self.owners.refresh_groups([uid]);
        let is_exempt = uid == 0 || uid == self.administrator;
        let limits = if is_exempt { Limits::default() } else { self.settings.machines.limits_of(&owner) };
        let owner = Member { name: &owner, groups: self.owners.groups.get(&uid).map(Vec::as_slice) };
        let definition = Definition { uid, owner, directory: dir.inode, spec, limits, site: &self.vms.site };
        let (state, settings) = (&mut self.vms.state, &self.settings);
        match action {
            Action::Restart { force } => state.restart(name, definition, *force, settings, now_ms()),
            _ => state.define(name, definition, *action == Action::Start, settings, now_ms()),
        }
        .map_err(Error::Refused)?;
        // The limits are the more useful reason, so this comes second.
        let Some((before, reason)) = obstacle else { return Ok(()) };
        state.vms.insert(name.to_owned(), before);
        refuse(format!("it keeps running, because it could not start again: {reason}"))
    }

    fn migrate(&mut self, name: &str, to: Option<&str>) -> Result<(), String> {
        let running = self.vms.state.vms.get(name).filter(|vm| vm.goal == Goal::Running);
        let running = running.filter(|vm| vm.run.as_ref().is_some_and(|run| run.phase == Phase::Running));
        let mut vm = running.ok_or("only a VM in the state running can migrate")?.clone();
        if vm.incoming.is_some() {
            return Err("it is migrating already".into());
        }
        let allocation = self.find_host(&vm, to)?;
        let target = self.new_run(allocation);
        vm.migrate_to(target, &self.hosts.planned);
        self.vms.state.vms.insert(name.to_owned(), vm);
        Ok(())
    }
}
