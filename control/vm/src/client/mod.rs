//! The users' operations on VMs. Each sends a request to the master, and waits for its effect in the records.

mod clone;
pub(crate) mod copy;
pub(crate) mod create;
pub(crate) mod display;
mod exec;
mod owner;
pub(crate) mod session;
pub(crate) mod set;
mod snapshots;
pub(crate) mod status;

use std::path::Path;
use std::time::{Duration, Instant};

use files::disk::{self, Disk, UNFINISHED};
use files::layout::{Layout, exists};
use files::names::check_label;
use files::user_dir::UserDir;
use files::{Error, Result, drop_box, refuse, request, sealed, users};
use plan::config::settings::InForce;
use plan::{Actor, Command, Switch};
use queue::paths::QueuePaths;
use queue::{inbox, masters, recover};

use crate::client::create::Blueprint;
use crate::client::status::Status;
use crate::image::{self, Image, Progress, Source};
use crate::messages::{Action, REQUESTS, REQUESTS_MAX, Request};
use crate::paths::VmPaths;
use crate::spec::{Spec, Template};
use crate::state::{Goal, Machines, Phase, Vm};

/// A command fails when no master has been active for this long.
const MASTER_WITHIN: Duration = Duration::from_secs(15);
/// A new master needs a moment to hear the hosts, so a VM may wait this long for one.
const HOST_WITHIN: Duration = Duration::from_secs(3);
const CHECK_EVERY: Duration = Duration::from_millis(100);
/// The VMs whose directories are made at a time.
const BUILDERS: usize = 8;

/// A user's access to the VMs of a cluster.
#[derive(Debug)]
pub struct Client {
    layout: Layout,
}

pub(crate) fn me() -> u32 {
    rustix::process::geteuid().as_raw()
}

pub(crate) fn missing<T>(name: &str) -> Result<T> {
    refuse(format!("there is no VM {name}"))
}

/// Checks the number of VMs of one command.
pub(crate) fn check_count(count: u32) -> Result<u32> {
    if (1..=REQUESTS_MAX).contains(&(count as usize)) {
        Ok(count)
    } else {
        refuse(format!("the count must be from 1 to {REQUESTS_MAX}"))
    }
}

impl Client {
    /// # Errors
    /// `root` is not a control directory.
    pub fn new(root: &Path) -> Result<Client> {
        let layout = Layout::new(root);
        layout.cluster_id()?;
        files::rollback::check_rebuilt(root)?;
        Ok(Client { layout })
    }

    pub(crate) fn layout(&self) -> &Layout {
        &self.layout
    }

    pub(crate) fn machines(&self) -> Result<Machines> {
        Machines::read(&self.layout)
    }

    /// Only agents that run as root can make networks.
    pub(crate) fn has_networks(&self) -> Result<bool> {
        Ok(self.layout.administrator()? == 0)
    }

    /// The directory of a VM of the caller. Root gets any.
    pub(crate) fn directory(&self, name: &str) -> Result<UserDir> {
        check_label("VM", name)?;
        match disk::optional(UserDir::open(&self.layout.vms().join(name)))? {
            Some(dir) if dir.uid == me() || me() == 0 => Ok(dir),
            Some(dir) => refuse(format!("the VM {name} belongs to {}", users::label(dir.uid))),
            None => missing(name),
        }
    }

    /// Whether a VM of this name exists and belongs to the caller.
    pub fn owns(&self, name: &str) -> Result<bool> {
        Ok(disk::optional(UserDir::open(&self.layout.vms().join(name)))?.is_some_and(|dir| dir.uid == me()))
    }

    /// A number that changes with each run of a VM, which has to be stopped.
    fn runs_of_stopped(&self, name: &str) -> Result<u64> {
        match self.machines()?.vms.get(name) {
            Some(vm) if vm.run.is_some() || vm.goal == Goal::Running => {
                refuse(format!("the VM {name} is not stopped"))
            }
            vm => Ok(vm.map_or(0, |vm| vm.last_run)),
        }
    }

    /// Makes an image of a stopped VM's disk. The two share their blocks.
    ///
    /// # Errors
    /// The VM is not stopped or is another user's, the name is taken, or `progress` interrupts.
    pub fn save(&self, vm: &str, name: &str, private: bool, progress: &mut Progress<'_>) -> Result<Image> {
        let (dir, before) = (self.directory(vm)?, self.runs_of_stopped(vm)?);
        let Spec { format, firmware, append, image, .. } = Spec::read(&dir)?;
        let origin =
            if image.is_empty() { format!("VM {vm}") } else { format!("VM {vm}, from the image {image}") };
        let source = Source { dir: &dir, format, firmware, append, origin };
        image::save(self.layout.root(), source, (name, private), progress, || {
            match self.runs_of_stopped(vm)? == before {
                true => Ok(()),
                false => refuse(format!("the VM {vm} was started while its disk was being saved")),
            }
        })
    }

    /// Repeats `look` until it has a result, for as long as a master is active.
    pub(crate) fn wait<T>(&self, mut look: impl FnMut() -> Result<Option<T>>) -> Result<T> {
        let mut master_seen = Instant::now();
        request::wait(&self.layout.machines(), CHECK_EVERY, |_| {
            if let Some(result) = look()? {
                return Ok(Some(result));
            }
            if master_seen.elapsed() > MASTER_WITHIN / 5
                && masters::status(self.layout.root())?.active.is_some()
            {
                master_seen = Instant::now();
            }
            if master_seen.elapsed() > MASTER_WITHIN {
                return refuse(format!(
                    "no master is active, and VMs need one for every change: {}",
                    files::advice::START_MASTER
                ));
            }
            Ok(None)
        })
    }

    /// Waits until each VM's record, or its absence, satisfies `is_done`.
    fn wait_for_each(
        &self,
        names: &[String],
        mut is_done: impl FnMut(&str, Option<&Vm>) -> Result<bool>,
    ) -> Result<()> {
        self.wait(|| {
            let machines = self.machines()?;
            let done =
                names.iter().map(|name| is_done(name, machines.vms.get(name))).collect::<Result<Vec<_>>>()?;
            Ok(done.into_iter().all(|done| done).then_some(()))
        })
    }

    /// Returns when the master has taken the requests.
    pub(crate) fn ask(&self, names: &[String], action: &Action) -> Result<()> {
        let dir = self.layout.vm_requests();
        for names in names.chunks(REQUESTS_MAX) {
            let requests: Vec<_> =
                names.iter().map(|vm| Request { vm: vm.clone(), action: action.clone() }).collect();
            let bytes = sealed::seal_json(REQUESTS, &requests)?;
            let name = drop_box::send(&dir, "", &bytes, |_| Ok(()))?;
            let taken = self.wait(|| Ok((!exists(&dir.join(&name))?).then_some(())));
            taken.or_else(|error| drop_box::withdraw(&dir.join(&name), &bytes).and(Err(error)))?;
            if let Some(refusal) = self.machines()?.refusals.iter().find(|refusal| refusal.request == name) {
                return refuse(refusal.reasons.join("; "));
            }
        }
        Ok(())
    }

    /// Makes and starts VMs. With a count they are called `NAME-1`, `NAME-2` and so on.
    ///
    /// # Errors
    /// One of them cannot be made or started. None is left then.
    pub fn run(&self, name: &str, template: &Template, is_patient: bool) -> Result<Vec<Status>> {
        let first = Blueprint::new(self, name, template)?;
        let numbered = |number| first.called(format!("{name}-{number}"), format!("{name}-{number}"));
        let all = match template.count {
            Some(count) => (1..=check_count(count)?).map(numbered).collect(),
            None => vec![first.clone()],
        };
        self.launch(&all, is_patient)?;
        self.statuses(&all.into_iter().map(|vm| vm.name).collect::<Vec<_>>())
    }

    /// Creates VMs and starts them.
    pub fn launch(&self, blueprints: &[Blueprint], is_patient: bool) -> Result<()> {
        self.create(blueprints, |names| self.start(names, is_patient))
    }

    /// Makes the directories of VMs and calls `then` with their names. Removes them all if anything fails.
    pub fn create(&self, blueprints: &[Blueprint], then: impl FnOnce(&[String]) -> Result<()>) -> Result<()> {
        blueprints.iter().try_for_each(|blueprint| create::check_name(&self.layout, &blueprint.name))?;
        let (mut names, mut outcome) = (Vec::new(), Ok(()));
        for batch in blueprints.chunks(BUILDERS) {
            std::thread::scope(|scope| {
                let builders: Vec<_> =
                    batch.iter().map(|vm| (vm, scope.spawn(|| vm.build(&self.layout)))).collect();
                for (vm, builder) in builders {
                    match builder.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)) {
                        Ok(()) => names.push(vm.name.clone()),
                        error => outcome = error,
                    }
                }
            });
            if outcome.is_err() {
                break;
            }
        }
        outcome.and_then(|()| then(&names)).inspect_err(|_| {
            if let Err(error) = self.discard(&names) {
                tracing::warn!(%error, "some of the new VMs may be left");
            }
        })
    }

    /// Removes the caller's own VMs. That needs no master, which forgets them when it sees that.
    fn discard(&self, names: &[String]) -> Result<()> {
        let (disk, vms) = (Disk::default(), self.layout.vms());
        for name in names {
            let aside = vms.join(format!("{UNFINISHED}{}", disk::unique()));
            disk::optional(disk.rename(&vms.join(name), &aside))?;
            if let Err(error) = disk.remove_tree(&aside) {
                tracing::debug!(%error, "the master removes the rest");
            }
        }
        self.wait_for_each(names, |_, vm| Ok(vm.is_none()))
    }

    /// Starts VMs, and returns when QEMU runs them. A patient caller waits for a host that fits.
    ///
    /// # Errors
    /// One is refused, finds no host, or fails.
    pub fn start(&self, names: &[String], is_patient: bool) -> Result<()> {
        self.wait_for_each(names, |_, vm| {
            Ok(vm.is_none_or(|vm| vm.goal == Goal::Running || vm.run.is_none()))
        })?;
        self.ask(names, &Action::Start)?;
        self.wait_until_started(names, is_patient)
    }

    fn wait_until_started(&self, names: &[String], is_patient: bool) -> Result<()> {
        let (begun, mut homeless) = (Instant::now(), Vec::new());
        let started = self.wait_for_each(names, |name, vm| match vm {
            None => missing(name),
            Some(vm) if vm.failed => refuse(format!("{name}: {}", vm.note)),
            Some(vm) if vm.is_waiting() && !vm.has_run && !is_patient && begun.elapsed() > HOST_WITHIN => {
                homeless.push(name.to_owned());
                Ok(true)
            }
            Some(vm) => {
                Ok(vm.goal != Goal::Running || vm.run.as_ref().is_some_and(|run| run.phase.has_guest()))
            }
        });
        let machines = self.machines()?;
        homeless.retain(|name| machines.vms.get(name).is_some_and(Vm::is_waiting));
        let Some((name, vm)) = homeless.first().and_then(|name| machines.vms.get_key_value(name)) else {
            return started;
        };
        self.ask(&homeless, &Action::Stop { force: true })?;
        refuse(format!("{name}: {}", vm.note))
    }

    /// Records a VM whose directory was restored.
    ///
    /// # Errors
    /// The master refuses it.
    pub fn adopt(&self, name: &str) -> Result<()> {
        self.ask(&[name.to_owned()], &Action::Define)
    }

    /// Asks for an action that ends the VMs' runs, and waits for that. Returns those that did not power off in time.
    fn end_runs(&self, names: &[String], action: &Action) -> Result<Vec<String>> {
        let before = self.machines()?;
        self.ask(names, action)?;
        self.wait_for_each(names, |_, vm| {
            Ok(vm.is_none_or(|vm| vm.goal == Goal::Running || (vm.run.is_none() && !vm.restart)))
        })?;
        let after = self.machines()?;
        let was_cut = |name: &&String| {
            let records = before.vms.get(*name).zip(after.vms.get(*name));
            records.is_some_and(|(before, after)| after.power_cut && after.last_run != before.last_run)
        };
        Ok(names.iter().filter(was_cut).cloned().collect())
    }

    /// Powers VMs off, or with `force` ends their QEMU at once. Returns those that have lost their power unasked.
    ///
    /// # Errors
    /// One is another user's.
    pub fn stop(&self, names: &[String], force: bool) -> Result<Vec<String>> {
        self.end_runs(names, &Action::Stop { force })
    }

    /// Stops VMs and starts them with their `vm.toml`. `power_cut` gets each that did not power off in time.
    ///
    /// # Errors
    /// As for [`Client::start`]. A VM whose settings are refused, or that would find no host, keeps running.
    pub fn restart(
        &self,
        names: &[String],
        force: bool,
        is_patient: bool,
        mut power_cut: impl FnMut(&str),
    ) -> Result<()> {
        self.end_runs(names, &Action::Restart { force })?.iter().for_each(|name| power_cut(name));
        self.wait_until_started(names, is_patient)
    }

    /// Refuses a VM that is protected, or is another user's.
    pub(crate) fn check_unprotected(&self, name: &str) -> Result<()> {
        self.directory(name)?;
        let recorded = self.machines()?.vms.get(name).is_some_and(|vm| vm.protected);
        Spec::check_unprotected(&self.layout.vms().join(name), recorded)
            .map_err(|error| Error::Refused(format!("{name}: {error}")))
    }

    /// Ends VMs at once and removes their disks and snapshots.
    ///
    /// # Errors
    /// One is protected, or is another user's.
    pub fn delete(&self, names: &[String]) -> Result<()> {
        match self.ask(names, &Action::Delete) {
            // A request takes space, and deleting is how a user gets some.
            Err(error) if error.is_full() => {
                names.iter().try_for_each(|name| self.check_unprotected(name))?;
                return self.discard(names);
            }
            other => other?,
        }
        self.wait_for_each(names, |_, vm| Ok(vm.is_none_or(|vm| vm.goal != Goal::Deleted)))
    }

    /// Moves a running VM to another host, and returns that host.
    ///
    /// # Errors
    /// No host fits, or the migration fails. The guest goes on where it was.
    pub fn migrate(&self, name: &str, to: Option<&str>) -> Result<String> {
        let host_of = |vm: &Vm| vm.run.as_ref().map(|run| run.host.clone());
        let from = self.machines()?.vms.get(name).and_then(host_of);
        self.ask(&[name.to_owned()], &Action::Migrate { to: to.map(str::to_owned) })?;
        self.wait(|| match self.machines()?.vms.get(name) {
            None => missing(name),
            Some(vm)
                if vm.incoming.is_some()
                    || vm.run.as_ref().is_some_and(|run| run.phase == Phase::Starting) =>
            {
                Ok(None)
            }
            Some(vm) if host_of(vm).is_some_and(|host| Some(host) != from) => Ok(host_of(vm)),
            Some(vm) if vm.note.is_empty() => refuse(format!("{name}: it has stopped")),
            Some(vm) => refuse(format!("{name}: {}", vm.note)),
        })
    }

    /// Disables the queue instances of some hosts, and migrates their VMs one by one. `moved` gets the outcome for each.
    ///
    /// # Errors
    /// The caller is no operator, or a host is unknown.
    pub fn evacuate(&self, hosts: &[String], mut moved: impl FnMut(&str, Result<String>)) -> Result<()> {
        let settings = InForce::load(&self.layout)?.settings;
        if !Actor::new(me(), users::label(me()), &settings, self.layout.administrator()?).is_operator {
            return refuse("only root and operators may evacuate a host".into());
        }
        let agents = files::names::HostNames::of_agents(&self.layout)?;
        let find = |host: &String| {
            agents.find(host)?.ok_or_else(|| Error::Refused(format!("there is no host {host}")))
        };
        let hosts = hosts.iter().map(find).collect::<Result<Vec<&str>>>()?;
        // All are disabled first, so that no VM moves from one of them to another.
        let instances =
            || settings.queues.iter().flat_map(|queue| hosts.iter().map(|host| (&queue.name, *host)));
        let disable = |(queue, host): (&String, &str)| Command::Switch {
            queue: queue.clone(),
            host: Some(host.into()),
            switch: Switch::Disabled(true),
        };
        inbox::hand_in(&self.layout, &instances().map(disable).collect::<Vec<_>>())?;
        self.wait(|| {
            let switches = recover::view(&self.layout)?.queue.switches;
            Ok(instances()
                .all(|(queue, host)| {
                    switches.get(queue).is_some_and(|all| all.of(host).disabled == Some(true))
                })
                .then_some(()))
        })?;
        let is_here = |vm: &Vm| vm.runs().any(|run| hosts.contains(&run.host.as_str()));
        let is_settled = |vm: &Vm| {
            vm.goal == Goal::Running && vm.incoming.is_none() && vm.runs().all(|run| run.phase.has_guest())
        };
        for name in self.machines()?.vms.into_iter().filter(|(_, vm)| is_here(vm)).map(|(name, _)| name) {
            let has_stayed =
                self.wait(|| match self.machines()?.vms.get(&name).filter(|vm| is_here(vm)) {
                    Some(vm) => Ok(is_settled(vm).then_some(true)),
                    None => Ok(Some(false)),
                })?;
            if has_stayed {
                moved(&name, self.migrate(&name, None));
            }
        }
        Ok(())
    }
}
