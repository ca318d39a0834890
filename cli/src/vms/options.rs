//! The options that describe new VMs.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use anyhow::Result;
use clap::{Args, ValueEnum};
use plan::config::machines::Placement;
use plan::config::size::Size;
use vm::Template;
use vm::disks::DataDisk;
use vm::image::Firmware;

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(super) enum Policy {
    /// The host with the fewest VMs
    Spread,
    /// The fullest host that fits
    Pack,
}

impl From<Policy> for Placement {
    fn from(policy: Policy) -> Placement {
        match policy {
            Policy::Spread => Placement::Spread,
            Policy::Pack => Placement::Pack,
        }
    }
}

/// Options of `vm run` and `lab create`.
#[derive(Debug, Args)]
pub struct VmOptions {
    /// Virtual processors; each takes one slot of the host [default: 1]
    #[arg(long, value_name = "N")]
    cpus: Option<u32>,
    /// Their model: x86-64-v2, x86-64-v3, x86-64-v4, host, or a model of QEMU [default: the cluster's]
    #[arg(long, value_name = "MODEL")]
    cpu: Option<String>,
    /// The firmware: bios or uefi [default: what the image or the first CD needs]
    #[arg(long, value_name = "KIND")]
    firmware: Option<Firmware>,
    /// Leave out the display adapter
    #[arg(long)]
    no_display: bool,
    /// Add a CD drive with this ISO, which is a file or an imported image; repeat it for several
    #[arg(long, value_name = "ISO")]
    cdrom: Option<Vec<PathBuf>>,
    /// Memory, such as 512M or 4G [default: 512M]
    #[arg(long, value_name = "SIZE", allow_hyphen_values = true)]
    memory: Option<Size>,
    /// Grow the disk to this size; with an ISO, the size of the empty disk
    #[arg(long, value_name = "SIZE", allow_hyphen_values = true)]
    disk: Option<Size>,
    /// Add an empty disk; repeat it for several
    #[arg(long, value_name = "NAME=SIZE")]
    data_disk: Option<Vec<DataDisk>>,
    /// Refuse to delete the VM; the end of its lifetime only stops it
    #[arg(long)]
    protect: bool,
    /// Delete the VM and its disk after this many hours
    #[arg(long, value_name = "H")]
    hours: Option<f64>,
    /// Add a card on this network; repeat it for several, or give "none"
    #[arg(long, value_name = "NET")]
    network: Option<Vec<String>>,
    /// Take this address from a network's pool; repeat it for several cards
    #[arg(long, value_name = "IP")]
    address: Option<Vec<Ipv4Addr>>,
    /// Start on this host, pattern or @group; migration and failover may leave it
    #[arg(long, value_name = "H")]
    host: Option<String>,
    /// Requirements on every host of the VM, as in qsub -l
    #[arg(short = 'l', long, value_name = "NAME=VALUE", value_delimiter = ',')]
    requires: Option<Vec<String>>,
    /// How to choose among the hosts that fit
    #[arg(long, value_enum)]
    placement: Option<Policy>,
    /// Start the VM elsewhere when its host dies
    #[arg(long)]
    ha: bool,
    /// Start the VM again when its host returns from a crash or a power failure
    #[arg(long)]
    autostart: bool,
    /// Create this many VMs, numbered from 1
    #[arg(long, value_name = "N")]
    count: Option<u32>,
    /// A #cloud-config document or a script for the guest's first boot
    #[arg(long, value_name = "FILE")]
    user_data: Option<PathBuf>,
    /// Public keys that may log in as root [default: yours in ~/.ssh]
    #[arg(long, value_name = "FILE")]
    ssh_key: Option<Vec<PathBuf>>,
    /// A TOML file with these options; the command line overrides it
    #[arg(long, value_name = "FILE")]
    template: Option<PathBuf>,
    /// If no host fits, wait for one instead of failing
    #[arg(long)]
    pub wait: bool,
}

impl VmOptions {
    /// The options, completed by the template file.
    pub fn template(self, image: Option<String>) -> Result<Template> {
        let given = Template {
            image,
            count: self.count,
            cpus: self.cpus,
            cpu: self.cpu,
            firmware: self.firmware,
            display: self.no_display.then_some(false),
            cdroms: self.cdrom,
            memory: self.memory,
            disk: self.disk,
            data_disks: self.data_disk,
            protected: self.protect.then_some(true),
            hours: self.hours,
            networks: self.network,
            addresses: self.address,
            host: self.host,
            requires: self.requires,
            placement: self.placement.map(Into::into),
            ha: self.ha.then_some(true),
            autostart: self.autostart.then_some(true),
            user_data: self.user_data,
            ssh_keys: self.ssh_key,
            ..Template::default()
        };
        Ok(given.or(self.template.as_deref().map(Template::read).transpose()?.unwrap_or_default()))
    }
}
