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
use crate::qemu::processor::{EMULATED_LEVEL, Model};
use crate::state::{Run, Vm};

/// A migration gets `migration_timeout` for so much memory. At the default, that allows four passes at 1 Gbit/s.
const BYTES_PER_TIMEOUT: u64 = 16 << 30;

type Hosts = BTreeMap<String, Host>;

/// Whether the machine type `a` is newer than `b`. The types of different distributions cannot be compared.
fn is_newer(a: &str, b: &str) -> bool {
    let parse = |name: &str| {
        let name = name.strip_prefix("pc-q35-")?;
        let (family, version) = name.split_at(name.find(|c: char| c.is_ascii_digit())?);
        Some((
            family.to_owned(),
            version.split('.').map(|part| part.parse().ok()).collect::<Option<Vec<u32>>>()?,
        ))
    };
    parse(a).zip(parse(b)).is_some_and(|(a, b)| a.0 == b.0 && a.1 > b.1)
}

impl Vm {
    fn source<'a>(&self, hosts: &'a Hosts) -> Option<&'a Virtualization> {
        hosts.get(&self.run.as_ref()?.host)?.virtualization.as_ref()
    }

    /// What its next run has to use. A run of release 0.2.0 reports none, so its host's answer counts.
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
        let model = Model::of(self.spec.cpu.as_deref().unwrap_or(&self.hypervisor.cpu));
        match (model, source.filter(|_| has_kvm)) {
            // A guest that has run has its own copy of the firmware.
            _ if self.spec.firmware == Firmware::Uefi && !self.has_run && !host.has_uefi => {
                Fitness::Unfit("UEFI needs the package ovmf there")
            }
            _ if machine
                .zip(host.machine.as_deref())
                .is_some_and(|(used, newest)| is_newer(used, newest)) =>
            {
                Fitness::Unfit("its QEMU is older than the guest's")
            }
            (Model::Level(level), _) if level > if has_kvm { host.level } else { EMULATED_LEVEL } => {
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
    fn the_time_limit_of_a_migration_grows_with_the_memory() {
        let minutes = |gib: u64| {
            let vm = Vm { spec: Spec { memory: Size::mib(gib << 10), ..spec() }, ..Vm::default() };
            vm.migration_timeout(Duration::from_secs(600)).as_secs() / 60
        };
        assert_eq!([1, 16, 17, 512].map(minutes), [10, 10, 20, 320]);
    }
}
