//! Taking hosts out of service and back.

use std::path::Path;
use std::time::Duration;

use files::layout::Layout;
use files::names::HostNames;
use files::{Error, Result, request};
use plan::config::settings::InForce;
use plan::{Command, Queue, Switch};
use queue::paths::QueuePaths;
use queue::{inbox, masters, recover};
use vm::state::Machines;

/// The longest wait for the master to disable queues.
const LIMIT: Duration = Duration::from_secs(60);
const CHECK_EVERY: Duration = Duration::from_millis(50);

/// Some queues on one host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Instances {
    /// The host, as its agent spells it.
    pub host: String,
    /// The names of the queues.
    pub queues: Vec<String>,
}

/// The hosts that have work.
#[derive(Debug, Default)]
pub struct Busy {
    /// Those with running jobs.
    pub with_jobs: HostNames,
    /// Those with running VMs.
    pub with_vms: HostNames,
}

impl Busy {
    /// # Errors
    /// The control directory cannot be read.
    pub fn load(root: &Path) -> Result<Busy> {
        let layout = Layout::new(root);
        let (queue, machines) = (recover::view(&layout)?.queue, Machines::read(&layout)?);
        Ok(Busy {
            with_jobs: queue.runs().flat_map(|(_, run)| run.hosts()).collect(),
            with_vms: machines.vms.values().flat_map(|vm| vm.runs()).map(|run| run.host.clone()).collect(),
        })
    }

    /// Whether a host that the name can mean has a job or a VM.
    #[must_use]
    pub fn has(&self, host: &str) -> bool {
        self.with_jobs.contains(host) || self.with_vms.contains(host)
    }
}

/// Migrates the VMs of some nodes, and reports each outcome.
///
/// # Errors
/// The control directory cannot be used.
pub fn evacuate(root: &Path, nodes: &[&str], tell: &mut dyn FnMut(&str)) -> Result<()> {
    let busy = Busy::load(root)?;
    for host in nodes.iter().flat_map(|node| busy.with_vms.matching(node)) {
        vm::Client::new(root)?.evacuate(std::slice::from_ref(host), |vm, outcome| match outcome {
            Ok(to) => tell(&format!("{host}: the VM {vm} has moved to {to}")),
            Err(error) => tell(&format!("{host}: waits until the VM {vm} stops: {error}")),
        })?;
    }
    Ok(())
}

fn is_disabled(state: &Queue, queue: &str, host: &str) -> bool {
    state.switches.get(queue).is_some_and(|all| all.of(host).disabled == Some(true))
}

/// The queues that are enabled on each of the hosts.
///
/// # Errors
/// The control directory cannot be read.
pub fn enabled(root: &Path, hosts: &[&str]) -> Result<Vec<Instances>> {
    let layout = Layout::new(root);
    let (settings, state) = (InForce::load(&layout)?.settings, recover::view(&layout)?.queue);
    let of = |host: &&str| {
        let names = settings.queues.iter().map(|queue| queue.name.clone());
        Instances {
            host: (*host).to_owned(),
            queues: names.filter(|name| !is_disabled(&state, name, host)).collect(),
        }
    };
    Ok(hosts.iter().map(of).collect())
}

/// The queues that are disabled on a host, but not as a whole.
pub(crate) fn disabled_only_on(root: &Path, host: &str) -> Result<Vec<String>> {
    let state = recover::view(&Layout::new(root))?.queue;
    let is_own = |queue: &&String| is_disabled(&state, queue, host) && !is_disabled(&state, queue, "");
    Ok(state.switches.keys().filter(is_own).cloned().collect())
}

fn each(instances: &[Instances]) -> impl Iterator<Item = (&String, &String)> {
    instances.iter().flat_map(|own| own.queues.iter().map(move |queue| (queue, &own.host)))
}

fn switch(layout: &Layout, instances: &[Instances], disabled: bool) -> Result<()> {
    let command = |(queue, host): (&String, &String)| Command::Switch {
        queue: queue.clone(),
        host: Some(host.clone()),
        switch: Switch::Disabled(disabled),
    };
    inbox::hand_in(layout, &each(instances).map(command).collect::<Vec<_>>())
}

/// Disables queues. When it returns, no job starts in them: either the master has obeyed, or none is active and the
/// next one finds the commands.
///
/// # Errors
/// The control directory cannot be used, or the master does not obey in time.
pub fn disable(root: &Path, instances: &[Instances]) -> Result<()> {
    let layout = Layout::new(root);
    switch(&layout, instances, true)?;
    let obeyed = request::wait_within(&layout.journal(), CHECK_EVERY, LIMIT, || -> Result<_> {
        let state = recover::view(&layout)?.queue;
        let are_disabled = each(instances).all(|(queue, host)| is_disabled(&state, queue, host));
        Ok((are_disabled || masters::status(root)?.active.is_none()).then_some(()))
    })?;
    obeyed.ok_or_else(|| Error::Refused("the master has not disabled the queues; its log says why".into()))
}

/// Asks the master to enable queues.
///
/// # Errors
/// The control directory cannot be written.
pub fn enable(root: &Path, instances: &[Instances]) -> Result<()> {
    switch(&Layout::new(root), instances, false)
}
