//! The jobs, VMs and services of a user who is to be removed.

use std::path::Path;

use anyhow::Result;
use files::layout::Layout;
use nodes::users::Account;
use plan::{Command, JobId};
use services::status::{self, Condition};
use vm::state::{Goal, Machines};

use crate::term::show::{counted, plain};

/// The most names of one kind in a message.
const NAMED: usize = 10;

pub struct Work {
    jobs: Vec<JobId>,
    /// All of the user's VMs.
    vms: Vec<String>,
    /// Those that run, or wait for a host.
    active_vms: Vec<String>,
    /// The services that run as the user.
    services: Vec<String>,
}

fn listed(names: &[impl ToString], one: &str, many: &str) -> Option<String> {
    let first = Vec::from_iter(names.iter().take(NAMED).map(ToString::to_string)).join(", ");
    let more = if names.len() > NAMED { ", ..." } else { "" };
    (!names.is_empty()).then(|| format!("{} ({first}{more})", counted(names.len(), one, many)))
}

impl Work {
    pub fn of(root: &Path, account: &Account) -> Result<Work> {
        let layout = Layout::new(root);
        let jobs = queue::recover::view(&layout)?.queue.jobs;
        let mut vms = Machines::read(&layout)?.vms;
        vms.retain(|_, vm| vm.uid == account.uid);
        let active = vms.iter().filter(|(_, vm)| vm.goal == Goal::Running || vm.run.is_some());
        let mut services = status::list(root)?;
        services
            .retain(|service| service.user() == Some(&account.name) && service.state != Condition::Stopped);
        Ok(Work {
            jobs: jobs.iter().filter(|(_, job)| job.new.uid == account.uid).map(|(id, _)| *id).collect(),
            active_vms: active.map(|(name, _)| name.clone()).collect(),
            vms: vms.into_keys().collect(),
            services: services.into_iter().map(|service| service.name).collect(),
        })
    }

    /// What would go on without the account, if anything.
    pub fn active(&self) -> Option<String> {
        let kinds = [
            listed(&self.jobs, "job", "jobs"),
            listed(&self.active_vms, "running VM", "running VMs"),
            listed(&self.services, "service", "services"),
        ];
        kinds.into_iter().flatten().reduce(|list, next| format!("{list} and {next}"))
    }

    /// Deletes the jobs, and stops the rest.
    pub fn end(&self, root: &Path) -> Result<()> {
        let deletions = self.jobs.iter().map(|job| Command::Delete { job: *job, tasks: None, force: false });
        queue::inbox::hand_in(&Layout::new(root), &Vec::from_iter(deletions))?;
        if !self.active_vms.is_empty() {
            vm::Client::new(root)?.stop(&self.active_vms, false)?;
        }
        self.services.iter().try_for_each(|name| Ok(services::admin::stop(root, name).map(drop)?))
    }

    /// Prints what was ended, and what stays.
    pub fn report(&self, user: &str) {
        if let Some(active) = self.active() {
            println!("{user}: ended {}", plain(&active));
        }
        if let Some(vms) = listed(&self.vms, "VM", "VMs") {
            println!("{user}: `brickyard vm delete` frees the disks of {vms}");
        }
    }
}
