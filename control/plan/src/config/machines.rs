//! `config/machines.toml`: virtual machines, their networks, and elastic queues.

use std::collections::BTreeMap;
use std::time::Duration;

use files::text_file::duration;
use serde::{Deserialize, Serialize};

use super::elastic::Elastic;
use super::networks::Network;
use super::size::Size;

pub(crate) const FILE: &str = "machines.toml";
/// The memory of a VM that asks for none.
pub const DEFAULT_MEMORY: Size = Size::mib(512);

/// How the master chooses among the hosts that fit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Placement {
    /// The host with the fewest VMs.
    #[default]
    Spread,
    /// The host with the fewest free slots.
    Pack,
}

/// How QEMU runs a guest's code.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Accelerator {
    /// KVM if a probe runs under it, else TCG.
    #[default]
    Auto,
    /// Hardware virtualisation.
    Kvm,
    /// Emulation.
    Tcg,
}

impl std::fmt::Display for Accelerator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

/// What a host with QEMU can offer a guest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Virtualization {
    /// Why KVM does not work there.
    pub kvm_fault: Option<String>,
    /// The newest machine type of its QEMU, such as `pc-q35-10.0`.
    pub machine: Option<String>,
    /// Whether it has UEFI firmware for guests.
    pub has_uefi: bool,
    /// The vendor of its processors.
    pub vendor: String,
    /// Their family, model and stepping.
    pub model: String,
    /// Their level of x86-64, from 1 to 4.
    pub level: u8,
}

impl Virtualization {
    /// What a guest gets there if the settings ask for `wanted`. `None` if it cannot start.
    pub fn accelerator(&self, wanted: Accelerator) -> Option<Accelerator> {
        match (wanted, &self.kvm_fault) {
            (Accelerator::Kvm, Some(_)) => None,
            (Accelerator::Tcg, _) | (Accelerator::Auto, Some(_)) => Some(Accelerator::Tcg),
            (_, None) => Some(Accelerator::Kvm),
        }
    }
}

/// What one user may have. A missing key means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Limits {
    /// Stopped VMs count too.
    pub vms: Option<usize>,
    /// The processors of all running VMs together.
    pub cpus: Option<u32>,
    /// The memory of all running VMs together.
    pub memory: Option<Size>,
    /// The longest lifetime of a VM. It is also that of a VM which asks for none.
    pub hours: Option<u32>,
}

/// The settings that a host needs to run QEMU.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hypervisor {
    /// KVM or emulation.
    pub accelerator: Accelerator,
    /// QEMU's processor model.
    pub cpu: String,
    /// The value of `qemu_user`. [`Hypervisor::account`] interprets it.
    pub user: String,
}

impl Hypervisor {
    /// The account for the QEMU of root's VMs.
    pub fn account(&self) -> &str {
        if self.user == OWN_ACCOUNT { files::users::QEMU } else { &self.user }
    }
}

/// The file. `docs/admin/vms.md` describes each key.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MachinesConfig {
    /// The placement of VMs that ask for none.
    pub placement: Placement,
    /// The queues whose slots VMs may take, as `qsub -q` names them. Empty means all.
    pub queues: Vec<String>,
    accelerator: Accelerator,
    cpu: String,
    qemu_user: String,
    /// How long a guest has to power off.
    #[serde(deserialize_with = "duration::<1000, _>")]
    pub stop_timeout: Duration,
    /// The time limit of a migration, for each 16 GiB of the guest's memory.
    #[serde(deserialize_with = "duration::<1000, _>")]
    pub migration_timeout: Duration,
    limits: Limits,
    user_limits: BTreeMap<String, Limits>,
    /// The networks of VMs.
    #[serde(rename = "network")]
    pub networks: Vec<Network>,
    /// The elastic queues.
    pub elastic: Vec<Elastic>,
}

/// The value of `qemu_user` that stands for Brickyard's own account. Stored VMs have it, and the hosts of release 0.4.0
/// need a name that they know.
const OWN_ACCOUNT: &str = "nobody";

impl Default for MachinesConfig {
    fn default() -> Self {
        MachinesConfig {
            placement: Placement::Spread,
            queues: Vec::new(),
            accelerator: Accelerator::Auto,
            // x86-64-v2 with AES-GCM: current distributions boot, and a guest can migrate between Intel and AMD hosts.
            cpu: "qemu64,+aes,+pclmulqdq,+pni,+popcnt,+sse4.1,+sse4.2,+ssse3".into(),
            qemu_user: OWN_ACCOUNT.into(),
            stop_timeout: Duration::from_secs(60),
            migration_timeout: Duration::from_secs(600),
            limits: Limits::default(),
            user_limits: BTreeMap::new(),
            networks: Vec::new(),
            elastic: Vec::new(),
        }
    }
}

impl MachinesConfig {
    /// The settings that a host needs to run QEMU.
    pub fn hypervisor(&self) -> Hypervisor {
        Hypervisor { accelerator: self.accelerator, cpu: self.cpu.clone(), user: self.qemu_user.clone() }
    }

    /// A user's own limits, completed by the general ones.
    pub fn limits_of(&self, user: &str) -> Limits {
        let (own, all) = (self.user_limits.get(user).copied().unwrap_or_default(), self.limits);
        Limits {
            vms: own.vms.or(all.vms),
            cpus: own.cpus.or(all.cpus),
            memory: own.memory.or(all.memory),
            hours: own.hours.or(all.hours),
        }
    }

    /// The network of this name.
    pub fn network(&self, name: &str) -> Option<&Network> {
        self.networks.iter().find(|network| network.name == name)
    }

    /// The elastic queue that a host is a node of.
    pub fn elastic_of(&self, host: &str) -> Option<&Elastic> {
        self.elastic.iter().find(|elastic| elastic.has_node(host))
    }
}
