//! `brickyard host maintenance`: prepares a host for work on it, and puts it back into service.
//!
//! 1. The bricks come first, because they are refused if the cluster cannot do without the host.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use nodes::hold;
use nodes::maintenance::{self, Busy};

use super::parts::Parts;
use crate::connect::control_directory::ControlOptions;
use crate::setup::step;

const POLL_PERIOD: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub struct Options {
    /// The host's name
    host: String,
    /// Put it back into service
    #[arg(long)]
    end: bool,
    /// Begin even if data or the namespace is unavailable without this host
    #[arg(long, conflicts_with = "end")]
    force: bool,
    /// Do not wait for its running jobs
    #[arg(long, conflicts_with = "end")]
    no_wait: bool,
    /// An administrator's credential [default: admin.cred in /etc/brickyard or /srv/brickyard/namespace]
    #[arg(long, value_name = "FILE")]
    cred: Option<PathBuf>,
}

pub fn run(options: &Options, control: &ControlOptions) -> Result<()> {
    let root = control.root()?;
    let parts = Parts::find(&options.host, options.cred.clone(), &root)?;
    let name = &parts.name;
    ensure!(
        parts.agent.is_some() || !parts.bricks.is_empty(),
        "{name} has no agent and no brick: see `brickyard node list` and `brickyard brick list`"
    );
    // An older node daemon would end the hold at its next start.
    files::version::require(&root, files::version::HOSTS_6, "`host maintenance`")?;
    let flags = [options.end.then_some("--end"), options.force.then_some("--force")];
    let of_domain = |domain: &str| {
        parts.command(&Vec::from_iter(
            ["brick", "maintenance", domain].into_iter().chain(flags.into_iter().flatten()),
        ))
    };
    let domains = BTreeSet::from_iter(parts.bricks.iter().map(|brick| &*brick.host));
    step::run(&Vec::from_iter(domains.into_iter().map(of_domain)), false)?;
    if options.end {
        parts.agent.iter().try_for_each(|agent| hold::end_maintenance(&parts.site, agent))?;
        println!("{name} is in service");
        return Ok(());
    }
    let mut is_idle = true;
    if let Some(agent) = &parts.agent {
        hold::begin_maintenance(&parts.site, agent)?;
        is_idle = empty(&root, agent, !options.no_wait)?;
    }
    let state = if is_idle { "may be switched off" } else { "still runs jobs" };
    println!("{name} is in maintenance, and {state}; `brickyard host maintenance {name} --end` ends that");
    Ok(())
}

/// Moves the VMs off a host, and returns whether its jobs have ended.
fn empty(root: &Path, host: &str, waits: bool) -> Result<bool> {
    maintenance::evacuate(root, &[host], &mut |line| eprintln!("{line}"))?;
    ensure!(
        !Busy::load(root)?.with_vms.contains(host),
        "{host} gets no new work, but a VM could not be moved: stop it, and repeat this command"
    );
    let has_jobs = || Busy::load(root).map(|busy| busy.has(host));
    if waits && has_jobs()? {
        eprintln!("waiting for the jobs on {host}: `qstat -u '*' -s r -q '*@{host}'` lists them");
        while has_jobs()? {
            std::thread::sleep(POLL_PERIOD);
        }
    }
    Ok(!has_jobs()?)
}
