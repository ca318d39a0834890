//! Which hosts can run a VM's hardware, without I/O. A host that has not described itself gets the benefit of the doubt.
//!
//! 1. A new run prefers KVM, and goes only where its firmware and processor model exist (`a_start_needs_its_hardware`).
//! 2. A migration keeps the accelerator, the machine type and the processor's features
//!    (`a_migration_needs_a_host_like_its_source`).

use std::collections::BTreeMap;
use std::time::Duration;

use plan::config::machines::{Accelerator, Virtualization};
use plan::planner::{Fitness, Host};

use crate::image::Firmware;
use crate::qemu::processor::Model;
use crate::state::{Run, Vm};

/// A migration gets `migration_timeout` for so much memory. At the default, that allows four passes at 1 Gbit/s.
const BYTES_PER_TIMEOUT: u64 = 16 << 30;

type Hosts = BTreeMap<String, Host>;

/// The first machine types of a QEMU that emulates AVX, which is version 7.2.
const FIRST_WITH_AVX: [&str; 2] = ["pc-q35-7.2", "pc-q35-rhel9.2.0"];

/// A versioned machine type, such as `pc-q35-7.2` or `pc-q35-rhel9.4.0`.
struct MachineType<'a> {
    /// `rhel`, or empty for QEMU's own types. A QEMU has only the types of its family.
    family: &'a str,
    version: Vec<u32>,
}

impl MachineType<'_> {
    fn parse(name: &str) -> Option<MachineType<'_>> {
        let name = name.strip_prefix("pc-q35-")?;
        let (family, version) = name.split_at(name.find(|c: char| c.is_ascii_digit())?);
        let version = version.split('.').map(|part| part.parse().ok()).collect::<Option<_>>()?;
        Some(MachineType { family, version })
    }
}

/// Whether the machine type `a` is newer than `b`, and of the same family.
fn is_newer(a: &str, b: &str) -> bool {
    let both = MachineType::parse(a).zip(MachineType::parse(b));
    both.is_some_and(|(a, b)| a.family == b.family && a.version > b.version)
}

fn is_of_other_family(a: &str, b: &str) -> bool {
    MachineType::parse(a).zip(MachineType::parse(b)).is_some_and(|(a, b)| a.family != b.family)
}

/// The highest level of x86-64 that a host's QEMU emulates.
fn emulated_level(host: &Virtualization) -> u8 {
    let lacks_avx = |newest: &str| FIRST_WITH_AVX.iter().any(|first| is_newer(first, newest));
    if host.machine.as_deref().is_some_and(lacks_avx) { 2 } else { 3 }
}

impl Vm {
    fn source<'a>(&self, hosts: &'a Hosts) -> Option<&'a Virtualization> {
        hosts.get(&self.run.as_ref()?.host)?.virtualization.as_ref()
    }

    /// What its next run has to use. Until its run has reported one, its host's answer counts.
    fn next_accelerator(&self, hosts: &Hosts) -> Accelerator {
        let wanted = self.hypervisor.accelerator;
        let reported = self.run.as_ref().and_then(|run| run.accelerator);
        reported.or_else(|| self.source(hosts)?.accelerator(wanted)).unwrap_or(wanted)
    }

    /// How well each host suits its next run, which is the target of a migration if it has a run.
    pub fn fitness(&self, hosts: &Hosts) -> BTreeMap<String, Fitness> {
        let (wanted, source) = (self.next_accelerator(hosts), self.source(hosts));
        let judge = |(name, host): (&String, &Host)| {
            Some((name.clone(), self.judge(host.virtualization.as_ref()?, wanted, source)))
        };
        hosts.iter().filter_map(judge).collect()
    }

    fn judge(&self, host: &Virtualization, wanted: Accelerator, source: Option<&Virtualization>) -> Fitness {
        let Some(accelerator) = host.accelerator(wanted) else {
            return Fitness::Unfit("KVM does not work there");
        };
        let has_kvm = accelerator == Accelerator::Kvm;
        let machine = self.run.as_ref().and_then(|run| run.machine.as_deref());
        let machines = machine.zip(host.machine.as_deref());
        let model = Model::of(self.spec.cpu.as_deref().unwrap_or(&self.hypervisor.cpu));
        match (model, source.filter(|_| has_kvm)) {
            // A guest that has run has its own copy of the firmware.
            _ if self.spec.firmware == Firmware::Uefi && !self.has_run && !host.has_uefi => {
                Fitness::Unfit("UEFI needs the package ovmf or edk2-ovmf there")
            }
            _ if machines.is_some_and(|(used, newest)| is_newer(used, newest)) => {
                Fitness::Unfit("its QEMU is older than the guest's")
            }
            _ if machines.is_some_and(|(used, newest)| is_of_other_family(used, newest)) => {
                Fitness::Unfit("a guest cannot migrate between Red Hat's QEMU and another")
            }
            (Model::Level(level), _) if level > if has_kvm { host.level } else { emulated_level(host) } => {
                Fitness::Unfit("its processors lack the guest's level of x86-64")
            }
            (Model::Host, Some(source)) if (&source.vendor, &source.model) != (&host.vendor, &host.model) => {
                Fitness::Unfit("the guest uses all features of a different processor")
            }
            (Model::Named, Some(source)) if source.vendor != host.vendor || source.level > host.level => {
                Fitness::Unfit("its processors are older or of another vendor")
            }
            _ if has_kvm => Fitness::Preferred,
            _ => Fitness::Usable,
        }
    }

    /// Makes a new run the target of a migration.
    pub fn migrate_to(&mut self, target: Run, hosts: &Hosts) {
        let accelerator = Some(self.next_accelerator(hosts)).filter(|known| *known != Accelerator::Auto);
        let is_fallback =
            accelerator == Some(Accelerator::Tcg) && self.hypervisor.accelerator == Accelerator::Auto;
        self.incoming = Some(Run {
            machine: self.run.as_ref().and_then(|run| run.machine.clone()),
            accelerator,
            emulation_reason: is_fallback
                .then(|| "it was started without KVM, and a migration keeps that".into()),
            ..target
        });
        self.note.clear();
    }

    /// The time limit of its migration, if the settings have `configured`.
    pub fn migration_timeout(&self, configured: Duration) -> Duration {
        let shares = self.spec.memory.bytes().div_ceil(BYTES_PER_TIMEOUT).max(1);
        configured.saturating_mul(u32::try_from(shares).unwrap_or(u32::MAX))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use plan::config::size::Size;

    use super::*;
    use crate::spec::Spec;
    use crate::spec::tests::spec;

    fn hosts() -> Hosts {
        let base = || Virtualization {
            kvm_fault: None,
            machine: Some("pc-q35-10.0".into()),
            has_uefi: true,
            vendor: "GenuineIntel".into(),
            model: "6/85/7".into(),
            level: 4,
        };
        let all = [
            ("amd", Virtualization { vendor: "AuthenticAMD".into(), ..base() }),
            ("base", base()),
            ("bookworm", Virtualization { machine: Some("pc-q35-7.2".into()), has_uefi: false, ..base() }),
            ("emulator", Virtualization { kvm_fault: Some("off".into()), ..base() }),
            ("newer", Virtualization { model: "6/143/8".into(), ..base() }),
            ("older", Virtualization { model: "6/44/2".into(), level: 2, ..base() }),
        ];
        all.map(|(name, found)| (name.to_owned(), Host { virtualization: Some(found), ..Host::default() }))
            .into()
    }

    fn vm(cpu: &str) -> Vm {
        Vm { spec: Spec { cpu: Some(cpu.into()), ..spec() }, ..Vm::default() }
    }

    fn unfit(vm: &Vm) -> Vec<String> {
        let all = vm.fitness(&hosts()).into_iter();
        all.filter(|(_, fitness)| matches!(fitness, Fitness::Unfit(_))).map(|(name, _)| name).collect()
    }

    #[test]
    fn a_start_needs_its_hardware() {
        let fitness = vm("host").fitness(&hosts());
        assert_eq!([fitness["older"], fitness["emulator"]], [Fitness::Preferred, Fitness::Usable]);
        assert_eq!(unfit(&vm("x86-64-v3")), ["older"]);
        assert_eq!(unfit(&vm("x86-64-v4")), ["emulator", "older"]);
        let mut demanding = vm("qemu64");
        (demanding.spec.firmware, demanding.hypervisor.accelerator) = (Firmware::Uefi, Accelerator::Kvm);
        assert_eq!(unfit(&demanding), ["bookworm", "emulator"]);
    }

    #[test]
    fn a_migration_needs_a_host_like_its_source() {
        let (kvm, tcg) = (Some(Accelerator::Kvm), Some(Accelerator::Tcg));
        for (cpu, host, reported, expected, kept) in [
            ("qemu64,+aes", "base", kvm, &["bookworm", "emulator"][..], kvm),
            ("qemu64,+aes", "base", None, &["bookworm", "emulator"], kvm),
            ("host", "base", kvm, &["amd", "bookworm", "emulator", "newer", "older"], kvm),
            ("Skylake-Server", "base", kvm, &["amd", "bookworm", "emulator", "older"], kvm),
            ("host", "base", tcg, &["bookworm"], tcg),
            ("host", "emulator", None, &["bookworm"], tcg),
            ("host", "unknown", None, &["bookworm"], None),
        ] {
            let machine = Some("pc-q35-9.2".to_owned());
            let run =
                Run { host: host.into(), machine: machine.clone(), accelerator: reported, ..Run::default() };
            let mut vm = Vm { run: Some(run), ..vm(cpu) };
            assert_eq!(unfit(&vm), expected, "{cpu} on {host}");
            vm.migrate_to(Run::default(), &hosts());
            assert_eq!(vm.incoming.map(|run| (run.accelerator, run.machine)), Some((kept, machine)));
        }
    }

    #[test]
    fn the_machine_type_tells_what_a_hosts_qemu_can_do() {
        let fits = |vm: &Vm, newest: &str| {
            let host =
                Virtualization { machine: Some(format!("pc-q35-{newest}")), ..Virtualization::default() };
            !matches!(vm.judge(&host, Accelerator::Tcg, None), Fitness::Unfit(_))
        };
        let types = ["6.2", "7.2", "10.0", "rhel9.0.0", "rhel9.6.0"];
        assert_eq!(types.map(|newest| fits(&vm("x86-64-v2"), newest)), [true; 5]);
        assert_eq!(types.map(|newest| fits(&vm("x86-64-v3"), newest)), [false, true, true, false, true]);
        for (used, expected) in
            [("7.2", [false, true, true, false, false]), ("rhel9.4.0", [false, false, false, false, true])]
        {
            let run = Run { machine: Some(format!("pc-q35-{used}")), ..Run::default() };
            let running = Vm { run: Some(run), ..vm("qemu64") };
            assert_eq!(types.map(|newest| fits(&running, newest)), expected, "{used}");
        }
    }

    #[test]
    fn the_time_limit_of_a_migration_grows_with_the_memory() {
        let minutes = |gib: u64| {
            let vm = Vm { spec: Spec { memory: Size::mib(gib << 10), ..spec() }, ..Vm::default() };
            vm.migration_timeout(Duration::from_secs(600)).as_secs() / 60
        };
        assert_eq!([1, 16, 17, 512].map(minutes), [10, 10, 20, 320]);
    }
}
