//! The steps that withdraw this host from the scheduler and unmount the filesystem.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use files::layout::Layout;
use files::names::{self, HostNames};
use nodes::Site;
use nodes::inventory::Inventory;

use super::{disable, is_in_use};
use crate::node_admin::own_host;
use crate::setup::present::Present;
use crate::setup::step::{self, Step, shell_line};
use crate::setup::units::{AGENT, DASHBOARD, MASTER, NODE};

/// # Errors
/// Jobs or VMs run here, or that cannot be known.
pub fn steps(present: &Present) -> Result<Vec<Step>> {
    let mounts = files::mounts::read()?;
    let is_mounted =
        |target: &PathBuf| mounts.iter().any(|mount| mount.is_brickyard() && mount.path == *target);
    let daemons = [NODE, DASHBOARD, MASTER].map(|daemon| disable(daemon.unit));
    let Some(mount) = present.mount.as_ref().map(|line| line.target.clone()).filter(is_mounted) else {
        ensure!(
            !is_in_use(AGENT.unit),
            "the filesystem is not mounted, so the jobs of this host are unknown: run `brickyard join` to mount it, or \
             `systemctl disable --now {}`",
            AGENT.unit
        );
        return Ok(daemons.into());
    };
    ensure!(
        !std::env::current_dir().is_ok_and(|dir| dir.starts_with(&mount)),
        "the working directory keeps {} from being unmounted: run `cd` first",
        mount.display()
    );
    let root = mount.join(".cluster");
    let host = names::hostname();
    let mut steps = vec![disable(AGENT.unit)];
    if root.join("jobs").exists() {
        ensure_idle(&root, &host)?;
        steps = vec![stop_agent(&root, &host)];
    }
    steps.push(Step::command(["systemctl", "stop", "jobs-brickyard.service"]));
    steps.extend(daemons);
    let shown = root.display().to_string();
    if root.exists() && Inventory::load(&Site::open(&root)?)?.find(&own_host()).is_some() {
        steps.push(Step::command(["brickyard", "node", "remove", &own_host(), "--root", &shown]));
    }
    let program = std::env::current_exe()?.display().to_string();
    let forget = Step::command(["env", &format!("BRICKYARD_ROOT={shown}"), &program, "qconf", "-de", &host]);
    // `node remove` also removes the host from the scheduler.
    steps.push(forget.unless(move || Ok(!HostNames::of_agents(&Layout::new(&root))?.contains(&host))));
    steps.push(Step::command([Path::new("umount"), &mount]).says("scheduler and mount: stopped"));
    Ok(steps)
}

/// Stops the agent. It starts it again if the host has got work since the check.
fn stop_agent(root: &Path, host: &str) -> Step {
    let stop = ["systemctl", "disable", "--now", AGENT.unit];
    let root = root.to_owned();
    let host = host.to_owned();
    let action = move || {
        step::output(stop)?;
        ensure_idle(&root, &host)
            .or_else(|busy| step::output(["systemctl", "enable", "--now", AGENT.unit]).and(Err(busy)))
    };
    Step::call(shell_line(stop), action).unless(|| Ok(!is_in_use(AGENT.unit)))
}

fn ensure_idle(root: &Path, host: &str) -> Result<()> {
    let vms = vm::Client::new(root)?.list()?;
    let vms: Vec<&str> =
        vms.iter().filter(|vm| vm.host.as_deref() == Some(host)).map(|vm| &*vm.name).collect();
    ensure!(
        vms.is_empty(),
        "VMs run on this host ({}): `brickyard host evacuate {host}` moves them, and `brickyard vm stop` stops them",
        vms.join(", ")
    );
    let queue = queue::recover::view(&Layout::new(root))?.queue;
    let mut jobs: Vec<String> =
        queue.all_runs().filter(|(_, _, run)| run.is_on(host)).map(|(key, ..)| key.job.to_string()).collect();
    jobs.dedup();
    ensure!(
        jobs.is_empty(),
        "jobs run on this host: end them with `qdel {}`, or keep new ones away with `qmod -d '*@{host}'` and wait",
        jobs.join(" ")
    );
    Ok(())
}
