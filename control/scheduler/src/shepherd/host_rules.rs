//! Applies the settings that concern all runs of a host: `bind_cores`, `confine_gpus` and `ssh_needs_job`.

use std::path::Path;

use files::Result;
use plan::config::settings::Settings;

use super::cgroup::{Controller, Hierarchy};
use crate::spool::{self, SshRule};

/// What the agent has done about these settings.
#[derive(Debug, Default)]
pub(crate) struct HostRules {
    /// The controllers that it has checked. It warns once of each that is missing.
    checked: Vec<Controller>,
}

impl HostRules {
    /// Copies the rule for ssh into the agent's spool, and warns of each setting that this host cannot enforce.
    pub fn apply(&mut self, spool: &Path, settings: &Settings) -> Result<()> {
        let policy = &settings.policy;
        if policy.bind_cores {
            self.check(Controller::Cpuset, "bind_cores: jobs have only an affinity, which they can change");
        }
        if policy.confine_gpus && rustix::process::geteuid().is_root() {
            self.check(Controller::Devices, "confine_gpus: no job starts here that must be denied a GPU");
        } else if policy.confine_gpus && self.is_first_check(Controller::Devices) {
            tracing::warn!("confine_gpus: the agent is not root, so its jobs can open all GPUs");
        }
        if policy.ssh_needs_job {
            self.check(Controller::Freezer, "ssh_needs_job: no job admits its user to this host");
        }
        let rule = policy.ssh_needs_job.then(|| SshRule { operators: settings.operators.clone() });
        spool::write_ssh_rule(spool, rule.as_ref())
    }

    fn is_first_check(&mut self, controller: Controller) -> bool {
        let is_first = !self.checked.contains(&controller);
        self.checked.extend(is_first.then_some(controller));
        is_first
    }

    fn check(&mut self, controller: Controller, consequence: &str) {
        if self.is_first_check(controller)
            && let Err(error) = Hierarchy::of_host().check(controller)
        {
            tracing::warn!(%error, "no cgroup for {consequence}");
        }
    }
}
