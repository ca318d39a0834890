//! The steps that withdraw this host from the scheduler and unmount the filesystem.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use files::layout::Layout;
use files::names;
use nodes::inventory::Inventory;
use nodes::{Site, hold};

use crate::node_admin::own_host;
use crate::setup::present::{Present, is_mounted};
use crate::setup::step::{self, Step, shell_line};
use crate::setup::units::{AGENT, DASHBOARD, MASTER, NODE, disable, is_in_use};

/// # Errors
/// Jobs or VMs run here, or that cannot be known. Or a process uses the mount.
pub fn steps(present: &Present) -> Result<Vec<Step>> {
    let daemons = [NODE, DASHBOARD, MASTER].map(|daemon| disable(daemon.unit));
    let mount = present.mount.as_ref().map(|line| line.target.clone()).unwrap_or_default();
    if !is_mounted(&mount)? {
        ensure!(
            !is_in_use(AGENT.unit),
            "the filesystem is not mounted, so the jobs of this host are unknown: run `brickyard join` to mount it, or \
             `systemctl disable --now {}`",
            AGENT.unit
        );
        return Ok(daemons.into());
    }
    ensure!(
        !std::env::current_dir().is_ok_and(|dir| dir.starts_with(&mount)),
        "the working directory keeps {} from being unmounted: run `cd` first",
        mount.display()
    );
    let root = mount.join(".cluster");
    let host = names::hostname();
    let mut steps = vec![disable(AGENT.unit)];
    let inventory = if root.exists() { Inventory::load(&Site::open(&root)?)? } else { Inventory::default() };
    let node = inventory.find(&own_host());
    // `join` has stopped at the name of another host, whose jobs and records stay.
    let has_foreign_name =
        !is_in_use(AGENT.unit) && node.is_some_and(|node| nodes::network::mac_of(node.address).is_err());
    if root.join("jobs").exists() && !has_foreign_name {
        ensure_idle(&root, &host)?;
        steps = vec![stop_agent(&root, &host)];
    }
    ensure_unused(&mount)?;
    steps.push(Step::command(["systemctl", "stop", "jobs-brickyard.service"]));
    steps.extend(daemons);
    if !has_foreign_name {
        steps.extend(forget_host(&root, &host, node.is_some())?);
    }
    steps.push(Step::command([Path::new("umount"), &mount]).says("scheduler and mount: stopped"));
    Ok(steps)
}

/// The steps for a filesystem that may not answer. They end this host's jobs.
pub fn forced_steps(present: &Present) -> Vec<Step> {
    let mut steps = Vec::from([AGENT, NODE, DASHBOARD, MASTER].map(|daemon| disable(daemon.unit)));
    steps.push(Step::command(["systemctl", "stop", "jobs-brickyard.service"]));
    if let Some(mount) = present.mount.as_ref().map(|line| line.target.clone()) {
        let unmount = Step::command(["umount", "--force", "--lazy", &mount.display().to_string()]);
        steps.push(unmount.unless(move || Ok(!is_mounted(&mount)?)));
    }
    steps
}

/// Removes the host from the inventory and from the scheduler.
fn forget_host(root: &Path, host: &str, is_node: bool) -> Result<Vec<Step>> {
    let shown = root.display().to_string();
    let mut steps = Vec::new();
    if root.join("jobs").exists() {
        let (root, host) = (root.to_owned(), host.to_owned());
        steps.push(Step::call(format!("qmod -e '*@{host}'"), move || {
            hold::follow(&Site::open(&root)?, &host, None)
        }));
    }
    if is_node {
        steps.push(Step::command(["brickyard", "node", "remove", &own_host(), "--root", &shown]));
    }
    let program = std::env::current_exe()?.display().to_string();
    let qconf = ["env", &format!("BRICKYARD_ROOT={shown}"), &program, "qconf"].map(str::to_owned);
    let delete = [&qconf[..], &["-de".to_owned(), host.to_owned()]].concat();
    let host = host.to_owned();
    let has_scheduler = root.join("jobs").exists();
    let is_forgotten = move || {
        let list = || step::output([&qconf[..], &["-sel".to_owned()]].concat());
        Ok(!has_scheduler || !list()?.lines().any(|listed| listed == host))
    };
    // A queue or a host group may still name the host. Only the administrator can decide about those.
    let forget = Step::call(shell_line(&delete), move || {
        if let Err(error) = step::output(&delete) {
            eprintln!("brickyard: warning: `qhost` still lists this host: {error:#}");
        }
        Ok(())
    });
    steps.push(forget.unless(is_forgotten));
    Ok(steps)
}

/// Fails if another program has its working directory or an open file in the mount.
fn ensure_unused(mount: &Path) -> Result<()> {
    let own_view = std::fs::read_link("/proc/self/ns/mnt")?;
    let is_inside = |link: PathBuf| link.read_link().is_ok_and(|target| target.starts_with(mount));
    let mut users = Vec::new();
    // A process can end at any time, and its files vanish then.
    for process in std::fs::read_dir("/proc")?.flatten() {
        let dir = process.path();
        let name = std::fs::read_to_string(dir.join("comm")).unwrap_or_default();
        let descriptors = dir.join("fd").read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
        if !name.starts_with("brickyard")
            && dir.join("ns/mnt").read_link().is_ok_and(|view| view == own_view)
            && descriptors.chain([dir.join("cwd")]).any(is_inside)
        {
            users.push(format!("{} ({})", process.file_name().display(), name.trim().escape_debug()));
        }
    }
    ensure!(users.is_empty(), "processes use {}: end {} first", mount.display(), users.join(", "));
    Ok(())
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
