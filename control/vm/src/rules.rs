//! The transitions of a VM's record, without I/O or clocks.
//!
//! 1. No address is given out twice. `addresses_are_unique_and_come_back`
//! 2. A VM restarts by itself only if it has `ha`, has run, and has ended by a fault. `only_ha_restarts_after_a_fault`
//!    One with `autostart` waits for the host that it was lost with. `autostart_waits_for_its_host`
//! 3. No start and no new setting ends a lifetime. `a_start_never_deletes_a_vm`
//! 4. The end of a lifetime deletes no protected VM. `a_protected_vm_outlives_its_lifetime`
//! 5. A restart stops a guest only if its new settings are accepted. `a_refused_restart_leaves_the_guest_running`

use plan::Allocation;
use plan::config::VMS_MAX;
use plan::config::machines::Limits;
use plan::config::settings::{Member, Settings};
use plan::config::size::Size;

use crate::messages::{End, Handover, Order, Report};
use crate::site::Site;
use crate::spec::Spec;
use crate::state::{Goal, Machines, Phase, Refusal, Run, Vm};

/// The pause before a VM whose QEMU has failed is started again.
const RETRY_AFTER_MS: i64 = 5_000;
/// More runs than a cluster has between two rollbacks of the namespace.
const RUNS_PER_ROLLBACK: u64 = 1_000_000_000;
const REFUSALS_KEPT: usize = 64;
pub(crate) const MS_PER_HOUR: f64 = 3_600_000.0;
/// The note of a VM that has ignored the power button.
pub const POWER_CUT: &str = "its power was cut, because the guest did not power off in time";
/// The note of a VM that was protected when its lifetime ended.
const KEPT: &str = "its lifetime is over, and it is kept";

/// A VM's directory as the master has read it.
#[derive(Debug)]
pub struct Definition<'a> {
    /// The directory's owner.
    pub uid: u32,
    /// That user's name and groups.
    pub owner: Member<'a>,
    /// The directory's inode.
    pub directory: u64,
    /// Its `vm.toml`.
    pub spec: Spec,
    /// The limits of that user.
    pub limits: Limits,
    /// The machines whose addresses it must not get.
    pub site: &'a Site,
}

impl Machines {
    /// Records a VM or its new `vm.toml`, and sets the goal if `start` is true.
    ///
    /// A VM that has a run keeps its hardware. Without `start`, it takes the new lifetime, protection and `autostart` if the whole
    /// file would be accepted at its next start.
    ///
    /// # Errors
    /// Why the VM is refused. Nothing is changed then.
    pub fn define(
        &mut self,
        name: &str,
        new: Definition<'_>,
        start: bool,
        settings: &Settings,
        now_ms: i64,
    ) -> Result<(), String> {
        let blank = || Vm { uid: new.uid, directory: new.directory, created_ms: now_ms, ..Vm::default() };
        let mut vm = self.vms.get(name).cloned().unwrap_or_else(blank);
        if vm.goal == Goal::Deleted || (vm.uid, vm.directory) != (new.uid, new.directory) {
            return Err("a VM of this name is being deleted".into());
        }
        let limits = new.limits;
        if vm.run.is_some() && !start {
            let next = self.redefined(name, vm.clone(), new, settings, now_ms)?;
            self.check_limits(name, &next, limits)?;
            (vm.expires_ms, vm.is_expired, vm.protected) = (next.expires_ms, next.is_expired, next.protected);
            vm.spec.autostart = next.spec.autostart;
        } else {
            if vm.run.is_none() {
                vm = self.redefined(name, vm, new, settings, now_ms)?;
            }
            if start && vm.goal != Goal::Running {
                check_lifetime(vm.expires_ms, now_ms)?;
                (vm.goal, vm.has_run, vm.failed, vm.avoid) = (Goal::Running, false, false, None);
                vm.restart = false;
                vm.returns_to = None;
                vm.note.clear();
            }
            self.check_limits(name, &vm, limits)?;
        }
        if !vm.is_expired && vm.note == KEPT {
            vm.note.clear();
        }
        self.vms.insert(name.to_owned(), vm);
        Ok(())
    }

    /// The record that a VM gets from its `vm.toml` when it has no run.
    fn redefined(
        &self,
        name: &str,
        mut vm: Vm,
        new: Definition<'_>,
        settings: &Settings,
        now_ms: i64,
    ) -> Result<Vm, String> {
        new.spec.request(settings, None).map_err(|error| error.to_string())?;
        vm.cards = self.allocate(name, &new, settings)?;
        let expires_ms = expiry(&vm, &new, now_ms)?;
        if expires_ms != vm.expires_ms {
            check_lifetime(expires_ms, now_ms)?;
            (vm.expires_ms, vm.is_expired) = (expires_ms, false);
        }
        (vm.owner, vm.hypervisor) = (new.owner.name.to_owned(), settings.machines.hypervisor());
        (vm.protected, vm.spec) = (new.spec.protected, new.spec);
        Ok(vm)
    }

    /// Stops a VM, and marks it for a start. One that has no run is started at once.
    ///
    /// # Errors
    /// Why the start would be refused. The guest goes on then.
    pub fn restart(
        &mut self,
        name: &str,
        new: Definition<'_>,
        force: bool,
        settings: &Settings,
        now_ms: i64,
    ) -> Result<(), String> {
        let has_run = self.vms.get(name).is_some_and(|vm| vm.run.is_some());
        self.define(name, new, !has_run, settings, now_ms)?;
        if let Some(vm) = self.vms.get_mut(name).filter(|_| has_run) {
            check_lifetime(vm.expires_ms, now_ms)?;
            vm.halt(if force { Goal::Killed } else { Goal::Stopped });
            vm.restart = true;
        }
        Ok(())
    }

    fn check_limits(&self, name: &str, vm: &Vm, limits: Limits) -> Result<(), String> {
        let is_new = !self.vms.contains_key(name);
        let others =
            self.vms.iter().filter(|(other, of)| *other != name && of.uid == vm.uid).map(|(_, of)| of);
        let exceeded = |limit: String| Err(format!("{} may have at most {limit}", vm.owner));
        if is_new && self.vms.len() >= VMS_MAX {
            return Err(format!("a cluster may have at most {VMS_MAX} VMs"));
        }
        if let Some(most) = limits.vms.filter(|most| is_new && others.clone().count() >= *most) {
            return exceeded(format!("{most} VMs"));
        }
        if vm.goal != Goal::Running {
            return Ok(());
        }
        let active = others.filter(|other| other.goal == Goal::Running || other.run.is_some()).chain([vm]);
        if let Some(most) =
            limits.cpus.filter(|most| active.clone().map(|vm| vm.spec.cpus).sum::<u32>() > *most)
        {
            return exceeded(format!("{most} processors in running VMs"));
        }
        let memory = Size::of_bytes(active.map(|vm| vm.spec.memory.bytes()).fold(0, u64::saturating_add));
        match limits.memory {
            Some(most) if memory > most => exceeded(format!("{most} of memory in running VMs")),
            _ => Ok(()),
        }
    }

    /// Makes a run with the next unused number.
    pub fn new_run(&mut self, allocation: Allocation, now_ms: i64) -> Run {
        self.last_run += 1;
        let host = allocation.shares.first().map(|share| share.host.clone()).unwrap_or_default();
        Run { number: self.last_run, host, allocation, since_ms: now_ms, ..Run::default() }
    }

    /// Adapts the records of a backup to what may have happened since. `reported` has the runs whose report is left: a host
    /// starts no such run again, and reports it as lost unless it still runs.
    pub fn follow_rollback(&mut self, rollbacks: u64, reported: &[u64], now_ms: i64) {
        self.last_run = self.last_run.max(rollbacks * RUNS_PER_ROLLBACK);
        for vm in self.vms.values_mut() {
            // The owner may have extended the lifetime, so its end only stops the VM.
            vm.protected |= vm.expires_ms.is_some();
            let was_migrating = vm.incoming.take().is_some();
            if was_migrating || vm.run.as_ref().is_some_and(|run| !reported.contains(&run.number)) {
                vm.ended(&End::Lost("the namespace was rolled back".into()), now_ms);
            }
        }
    }

    /// Records why a request has failed, and forgets the oldest refusals.
    pub fn refuse(&mut self, request: &str, reasons: Vec<String>) {
        self.refusals.push_front(Refusal { request: request.to_owned(), reasons });
        self.refusals.truncate(REFUSALS_KEPT);
    }
}

/// When a VM's lifetime ends. A limit that is new to a VM leaves it that much time from now on.
fn expiry(vm: &Vm, new: &Definition<'_>, now_ms: i64) -> Result<Option<i64>, String> {
    let after = |since_ms: i64, hours: f64| since_ms + (hours * MS_PER_HOUR) as i64;
    match (new.spec.hours, new.limits.hours.map(f64::from)) {
        (Some(hours), Some(most)) if hours > most => Err(format!("a VM may live for at most {most} hours")),
        (Some(hours), _) => Ok(Some(after(vm.created_ms, hours))),
        (None, Some(most)) => {
            let latest = after(now_ms, most).min(vm.expires_ms.unwrap_or(i64::MAX));
            Ok(Some(latest.max(after(vm.created_ms, most))))
        }
        (None, None) => Ok(None),
    }
}

fn check_lifetime(expires_ms: Option<i64>, now_ms: i64) -> Result<(), String> {
    match expires_ms {
        Some(expires_ms) if expires_ms <= now_ms => Err(format!(
            "its lifetime has been over for {}, and it is kept; `brickyard vm set NAME --hours H` extends it",
            files::units::duration((now_ms - expires_ms).unsigned_abs() / 1000)
        )),
        _ => Ok(()),
    }
}

impl Vm {
    /// The host, pattern or group on which it has to be placed, if any.
    pub fn wanted_host(&self) -> Option<&str> {
        self.returns_to.as_deref().or(self.spec.host.as_deref().filter(|_| !self.has_run))
    }

    /// Whether it needs a host.
    pub fn is_waiting(&self) -> bool {
        self.goal == Goal::Running && self.run.is_none()
    }

    /// Sets a goal other than [`Goal::Running`]. A gentler goal does not replace a harsher one.
    pub fn halt(&mut self, goal: Goal) {
        if self.goal == Goal::Running {
            self.note.clear();
        }
        (self.goal, self.restart) = (self.goal.max(goal), false);
    }

    /// Whether its lifetime is over, and that has had no effect yet.
    pub fn must_expire(&self, now_ms: i64) -> bool {
        let is_over = self.expires_ms.is_some_and(|expires_ms| expires_ms <= now_ms);
        is_over && !self.is_expired && self.goal != Goal::Deleted
    }

    /// Deletes it if its lifetime is over. A protected VM is only stopped.
    pub fn expire(&mut self, now_ms: i64) {
        if !self.must_expire(now_ms) {
            return;
        }
        self.halt(if self.protected { Goal::Stopped } else { Goal::Deleted });
        if self.protected {
            (self.is_expired, self.note) = (true, KEPT.into());
        }
    }

    /// Each run with what its supervisor is to do.
    pub fn orders(&self) -> impl Iterator<Item = (&Run, Order)> {
        let order = match (self.goal, &self.incoming) {
            (Goal::Running, Some(incoming)) => Order::Send(incoming.number),
            (Goal::Running, None) => Order::Run,
            (Goal::Stopped, _) => Order::PowerOff,
            (Goal::Killed | Goal::Deleted, _) => Order::Kill,
        };
        self.run.iter().flat_map(move |run| {
            let receiver = self.incoming.iter().map(|incoming| (incoming, Order::Receive(run.number)));
            [(run, order)].into_iter().chain(receiver)
        })
    }

    /// Takes the phase and the facts about QEMU from the report of run `number`.
    pub fn reported(&mut self, number: u64, report: &Report) {
        for run in self.run.iter_mut().chain(&mut self.incoming).filter(|run| run.number == number) {
            (run.phase, run.machine) = (report.phase, report.machine.clone());
            run.accelerator = report.accelerator.or(run.accelerator);
            run.emulation_reason = report.emulation_reason.clone().or(run.emulation_reason.take());
            run.is_current |= report.is_current;
            self.has_run |= report.phase == Phase::Running;
        }
    }

    /// Ends a migration.
    pub fn hand_over(&mut self, handover: Handover) {
        let Some(incoming) = self.incoming.take() else { return };
        match handover {
            Handover::Target => self.run = Some(incoming),
            Handover::Source(reason) => {
                self.note = format!("the migration to {} failed: {reason}", incoming.host);
                self.avoid = Some(incoming.host);
            }
        }
    }

    /// Ends its run. No migration may be under way.
    pub fn ended(&mut self, end: &End, now_ms: i64) {
        let Some(Run { host, number, .. }) = self.run.take() else { return };
        (self.last_run, self.power_cut) = (number, *end == End::PowerCut);
        let (note, pause_ms) = match end {
            End::PowerCut => {
                self.note = POWER_CUT.into();
                return;
            }
            _ if self.goal != Goal::Running => return,
            End::Stopped => return,
            End::PoweredOff => {
                (self.goal, self.note) = (Goal::Stopped, "the guest has powered off".into());
                return;
            }
            End::Unanswered => {
                (self.note, self.avoid) = (format!("{host} has not answered"), Some(host));
                return;
            }
            End::Failed(reason) => (format!("failed on {host}: {reason}"), RETRY_AFTER_MS),
            End::Lost(reason) => (format!("lost on {host}: {reason}"), 0),
        };
        (self.note, self.avoid) = (note, Some(host));
        if self.spec.ha && self.has_run {
            self.not_before_ms = now_ms + pause_ms;
        } else if self.spec.autostart && self.has_run && matches!(end, End::Lost(_)) {
            self.returns_to = self.avoid.take();
        } else {
            (self.goal, self.failed) = (Goal::Stopped, true);
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use plan::config::testing::parse;

    use super::*;
    use crate::spec::tests::spec;

    const SMALL: &str = "[[network]]\nname = 'n'\nvxlan = 1\nsubnet = '10.9.0.0/24'\n\
                         pool = ['10.9.0.1', '10.9.0.4']\ngateway = '10.9.0.2'\n";

    fn start(machines: &mut Machines, config: &str, name: &str, spec: Spec) -> Result<(), String> {
        let settings = parse(&[("machines.toml", config)]).unwrap();
        let (owner, limits) = (Member { name: "ann", groups: Some(&[]) }, settings.machines.limits_of("ann"));
        let site = &Site::default();
        machines.define(
            name,
            Definition { uid: 1000, owner, directory: 7, spec, limits, site },
            true,
            &settings,
            0,
        )
    }

    #[test]
    fn addresses_are_unique_and_come_back() {
        let (mut machines, cards) =
            (Machines::default(), |count| Spec { networks: vec!["n".into(); count], ..spec() });
        let last_bytes = |vm: &Vm| vm.cards.iter().map(|card| card.address.octets()[3]).collect::<Vec<_>>();
        start(&mut machines, SMALL, "a", cards(1)).unwrap();
        start(&mut machines, SMALL, "b", cards(2)).unwrap();
        assert_eq!(
            start(&mut machines, SMALL, "c", cards(1)).unwrap_err(),
            "the address pool of the network n is empty"
        );
        machines.vms.remove("a");
        start(&mut machines, SMALL, "b", cards(2)).unwrap();
        start(&mut machines, SMALL, "c", cards(1)).unwrap();
        assert_eq!(machines.vms.values().map(last_bytes).collect::<Vec<_>>(), [vec![3, 4], vec![1]]);
    }

    #[test]
    fn each_limit_holds_and_a_stopped_vm_counts_only_as_a_vm() {
        for (limit, said, is_free_when_stopped) in [
            ("vms = 1", "1 VMs", false),
            ("cpus = 1", "1 processors", true),
            ("memory = '1000M'", "1000M", true),
        ] {
            let (mut machines, config) = (Machines::default(), format!("[limits]\n{limit}\nhours = 2"));
            start(&mut machines, &config, "a", spec()).unwrap();
            assert_eq!(machines.vms["a"].expires_ms, Some(7_200_000));
            assert!(start(&mut machines, &config, "b", spec()).unwrap_err().contains(said));
            machines.vms.get_mut("a").unwrap().halt(Goal::Stopped);
            assert_eq!(start(&mut machines, &config, "b", spec()).is_ok(), is_free_when_stopped);
            assert!(start(&mut machines, &config, "a", Spec { hours: Some(3.0), ..spec() }).is_err());
        }
    }

    const HOUR: i64 = 3_600_000;

    /// Calls a transition with a definition, for the VM `a`.
    fn with<T>(config: &str, spec: Spec, call: impl FnOnce(Definition<'_>, &Settings) -> T) -> T {
        let settings = parse(&[("machines.toml", config)]).unwrap();
        let (owner, limits) = (Member { name: "ann", groups: Some(&[]) }, settings.machines.limits_of("ann"));
        call(Definition { uid: 1000, owner, directory: 7, spec, limits, site: &Site::default() }, &settings)
    }

    fn only(machines: &mut Machines) -> &mut Vm {
        machines.vms.get_mut("a").unwrap()
    }

    #[test]
    fn a_start_never_deletes_a_vm() {
        let mut machines = Machines::default();
        start(&mut machines, "", "a", spec()).unwrap();
        let mut start_at = |config: &str, hours, now_ms| {
            only(&mut machines).halt(Goal::Stopped);
            let spec = Spec { hours, ..spec() };
            with(config, spec, |new, settings| machines.define("a", new, true, settings, now_ms))?;
            only(&mut machines).expire(now_ms);
            assert_eq!(only(&mut machines).goal, Goal::Running);
            Ok::<_, String>(only(&mut machines).expires_ms)
        };
        assert!(start_at("", Some(1.0), 10 * HOUR).unwrap_err().contains("over for 9 h"));
        // A new limit counts from the first start under it, and later starts do not extend it.
        for now_ms in [10 * HOUR, 11 * HOUR] {
            assert_eq!(start_at("[limits]\nhours = 2", None, now_ms), Ok(Some(12 * HOUR)));
        }
        assert_eq!(start_at("[limits]\nhours = 20", None, 11 * HOUR), Ok(Some(20 * HOUR)));
    }

    #[test]
    fn a_protected_vm_outlives_its_lifetime() {
        let mut machines = Machines::default();
        let define = |machines: &mut Machines, hours, protected, start| {
            let spec = Spec { hours: Some(hours), protected, ..spec() };
            let defined =
                with("", spec, |new, settings| machines.define("a", new, start, settings, 2 * HOUR));
            only(machines).expire(2 * HOUR);
            defined.map(|()| only(machines).goal)
        };
        start(&mut machines, "", "a", Spec { hours: Some(1.0), protected: true, ..spec() }).unwrap();
        only(&mut machines).expire(HOUR);
        assert!(define(&mut machines, 1.0, true, true).is_err());
        assert_eq!(define(&mut machines, 1.0, false, false), Ok(Goal::Stopped));
        assert_eq!(only(&mut machines).note, KEPT);
        assert_eq!(define(&mut machines, 3.0, false, false), Ok(Goal::Stopped));
        assert_eq!(only(&mut machines).note, "");
        assert_eq!(define(&mut machines, 3.0, false, true), Ok(Goal::Running));
        only(&mut machines).expire(3 * HOUR);
        assert_eq!(only(&mut machines).goal, Goal::Deleted);
    }

    #[test]
    fn a_refused_restart_leaves_the_guest_running() {
        let (mut machines, config) = (Machines::default(), "[limits]\ncpus = 2");
        start(&mut machines, config, "a", spec()).unwrap();
        only(&mut machines).run = Some(Run::default());
        for (cpus, goal) in [(3, Goal::Running), (2, Goal::Stopped)] {
            let new = Spec { cpus, protected: true, ..spec() };
            let is_accepted =
                with(config, new, |new, settings| machines.restart("a", new, false, settings, 0)).is_ok();
            let vm = only(&mut machines);
            assert_eq!((vm.goal, &vm.spec), (goal, &spec()));
            assert_eq!([is_accepted, vm.restart, vm.protected], [cpus == 2; 3]);
        }
        only(&mut machines).halt(Goal::Stopped);
        only(&mut machines).ended(&End::PowerCut, 0);
        let vm = only(&mut machines);
        assert_eq!((vm.restart, vm.power_cut, vm.note.as_str()), (false, true, POWER_CUT));
    }

    #[test]
    fn autostart_waits_for_its_host() {
        for (end, host) in
            [(End::Lost("its host is down".into()), Some("a")), (End::Failed("crash".into()), None)]
        {
            let spec = Spec { autostart: true, ..spec() };
            let run = Run { host: "a".into(), ..Run::default() };
            let mut vm = Vm { spec, has_run: true, goal: Goal::Running, run: Some(run), ..Vm::default() };
            vm.ended(&end, 0);
            assert_eq!((vm.is_waiting(), vm.wanted_host()), (host.is_some(), host));
        }
    }

    #[test]
    fn only_ha_restarts_after_a_fault() {
        let lost = End::Lost("its host is down".into());
        for (ha, has_run, end, waits) in [
            (true, true, &lost, true),
            (true, true, &End::Failed("crash".into()), true),
            (true, false, &End::Failed("no such disk".into()), false),
            (true, true, &End::PoweredOff, false),
            (false, true, &lost, false),
            (false, false, &End::Unanswered, true),
            (false, true, &End::Stopped, true),
        ] {
            let spec = Spec { ha, ..spec() };
            let mut vm =
                Vm { spec, has_run, goal: Goal::Running, run: Some(Run::default()), ..Vm::default() };
            let mut stopped = vm.clone();
            stopped.halt(Goal::Stopped);
            [&mut vm, &mut stopped].into_iter().for_each(|vm| vm.ended(end, 0));
            assert_eq!([vm.is_waiting(), stopped.is_waiting()], [waits, false], "{ha} {has_run} {end:?}");
        }
    }
}
