//! Users' requests about VMs. The master removes a request's file once the records show its effect.

use std::path::PathBuf;

use files::clock::now_ms;
use files::names::check_label;
use files::user_dir::UserDir;
use files::watch::Changes;
use files::{Error, Result, disk, refuse, request};
use plan::Actor;
use plan::config::machines::Limits;
use plan::config::settings::Member;
use vm::messages::{Action, REQUESTS, REQUESTS_MAX, Request};
use vm::paths::VmPaths;
use vm::rules::Definition;
use vm::spec::Spec;
use vm::state::{Goal, Phase};

use crate::config::INTAKE_MAX;
use crate::master::{Dir, Master};

/// The reasons that are kept for one request.
const REASONS_MAX: usize = 5;

impl Master {
    /// Returns the files that it has handled.
    pub(super) fn take_vm_requests(&mut self, changes: &Changes<Dir>) -> Result<Vec<PathBuf>> {
        let (dir, mut handled) = (self.layout.vm_requests(), Vec::new());
        for name in changes.names_in(&Dir::VmRequests, &dir)?.into_iter().take(INTAKE_MAX) {
            let path = dir.join(&name);
            let reasons = match request::read(REQUESTS, &path) {
                Ok((uid, requests)) => self.carry_out_requests(uid, requests)?,
                Err(error) if error.is_not_found() => continue,
                Err(error) if error.is_outage() => return Err(error),
                Err(error) => vec![error.to_string()],
            };
            if !reasons.is_empty() {
                self.vms.state.refuse(&name, reasons);
            }
            handled.push(path);
        }
        Ok(handled)
    }

    /// Returns the reasons for those that it refuses.
    fn carry_out_requests(&mut self, uid: u32, requests: Vec<Request>) -> Result<Vec<String>> {
        let actor = Actor::new(uid, self.owners.names(uid).0, &self.settings, self.administrator);
        let mut reasons = Vec::new();
        for Request { vm, action } in requests.into_iter().take(REQUESTS_MAX) {
            match self.carry_out_request(&actor, &vm, action) {
                Err(error) if error.is_outage() => return Err(error),
                // Every user can read the reasons, and a user decides how long they are.
                Err(error) if reasons.len() < REASONS_MAX => {
                    reasons.push(format!("{vm:.63}: {:.500}", error.to_string()))
                }
                _ => {}
            }
        }
        Ok(reasons)
    }

    fn carry_out_request(&mut self, actor: &Actor, name: &str, action: Action) -> Result<()> {
        check_label("VM", name)?;
        let path = self.layout.vms().join(name);
        let Some(dir) = disk::optional(UserDir::open(&path))? else {
            return refuse("there is no such VM".into());
        };
        let recorded = self.vms.state.vms.get_mut(name);
        if !actor.is_operator && recorded.iter().map(|vm| vm.uid).chain([dir.uid]).any(|uid| uid != actor.uid)
        {
            return refuse("it belongs to another user".into());
        }
        match (action, recorded) {
            (action @ (Action::Define | Action::Start), _) => {
                self.define(name, &dir, action == Action::Start)?
            }
            (Action::Migrate { to }, _) => self.migrate(name, to.as_deref()).map_err(Error::Refused)?,
            (Action::Stop { force }, Some(vm)) => vm.halt(if force { Goal::Killed } else { Goal::Stopped }),
            (Action::Stop { .. }, None) => {}
            (Action::Delete, Some(vm)) => vm.halt(Goal::Deleted),
            (Action::Delete, None) => self.set_aside(&path)?,
        }
        Ok(())
    }

    fn define(&mut self, name: &str, dir: &UserDir, start: bool) -> Result<()> {
        let (spec, uid, (owner, _)) = (Spec::read(dir)?, dir.uid, self.owners.names(dir.uid));
        self.owners.refresh_groups([uid]);
        let is_exempt = uid == 0 || uid == self.administrator;
        let limits = if is_exempt { Limits::default() } else { self.settings.machines.limits_of(&owner) };
        let owner = Member { name: &owner, groups: self.owners.groups.get(&uid).map(Vec::as_slice) };
        let definition = Definition { uid, owner, directory: dir.inode, spec, limits };
        self.vms.state.define(name, definition, start, &self.settings, now_ms()).map_err(Error::Refused)
    }

    fn migrate(&mut self, name: &str, to: Option<&str>) -> Result<(), String> {
        let running = self.vms.state.vms.get(name).filter(|vm| vm.goal == Goal::Running);
        let running = running.filter(|vm| vm.run.as_ref().is_some_and(|run| run.phase == Phase::Running));
        let mut vm = running.ok_or("only a VM in the state running can migrate")?.clone();
        if vm.incoming.is_some() {
            return Err("it is migrating already".into());
        }
        let allocation = self.find_host(&vm, to)?;
        let machine = vm.run.as_ref().and_then(|run| run.machine.clone());
        vm.incoming = Some(vm::state::Run { machine, ..self.new_run(allocation) });
        vm.note.clear();
        self.vms.state.vms.insert(name.to_owned(), vm);
        Ok(())
    }
}
