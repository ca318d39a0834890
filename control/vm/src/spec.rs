//! What a VM is made of: the options that a user gives, and `vm.toml`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use files::names::{check_label, plain_name};
use files::user_dir::UserDir;
use files::{Error, Result, refuse, text_file};
use plan::Request;
use plan::config::machines::Placement;
use plan::config::resources::Value;
use plan::config::settings::Settings;
use plan::config::size::Size;
use plan::config::{ENTRIES_MAX, ENTRY_MAX};
use plan::request::is_default;
use serde::{Deserialize, Serialize};

use crate::disks::{DATA_DISKS_MAX, DataDisk};
use crate::image::{Firmware, Format, Image};
use crate::qemu::{CDROMS_MAX, processor};

pub(crate) const FILE: &str = "vm.toml";
/// The format version of `vm.toml`. Version 2 adds keys, whose defaults are the behaviour of version 1.
pub(crate) const VERSION: u32 = 2;
/// The version of a `vm.toml` with `autostart`.
const WITH_AUTOSTART: u32 = 3;
const MEMORY_MIN: Size = Size::mib(64);
const UEFI_MEMORY_MIN: Size = Size::mib(128);
const CPUS_MAX: u32 = 255;
const CARDS_MAX: usize = 8;
/// Ten years.
const HOURS_MAX: f64 = 87_600.0;

/// The options of new VMs: a template file, a role of a cluster file, or a command line.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Template {
    /// The image that the disk is a clone of.
    pub image: Option<String>,
    /// How many VMs to make.
    pub count: Option<u32>,
    /// Virtual processors. Each takes one slot of its host.
    pub cpus: Option<u32>,
    /// The model of its processors.
    pub cpu: Option<String>,
    /// The firmware, if it is not the one that the image or the first CD needs.
    pub firmware: Option<Firmware>,
    /// Whether it has a display adapter.
    pub display: Option<bool>,
    /// One CD drive for each: an ISO file, or the name of an imported one.
    pub cdroms: Option<Vec<PathBuf>>,
    /// The guest's memory.
    pub memory: Option<Size>,
    /// The disk grows to this size.
    pub disk: Option<Size>,
    /// Further disks, which are empty at first.
    pub data_disks: Option<Vec<DataDisk>>,
    /// Neither a command nor the end of its lifetime deletes it.
    pub protected: Option<bool>,
    /// The VM is deleted this long after its creation.
    pub hours: Option<f64>,
    /// One card for each.
    pub networks: Option<Vec<String>>,
    /// Chosen addresses. Each goes to the next card whose subnet has it.
    pub addresses: Option<Vec<Ipv4Addr>>,
    /// Where it starts: a host, a pattern or a `@group`. Migration and failover may take it elsewhere.
    pub host: Option<String>,
    /// Requirements on the host, each `NAME=VALUE` as in `qsub -l`.
    pub requires: Option<Vec<String>>,
    /// How to choose among the hosts that fit.
    pub placement: Option<Placement>,
    /// Restart it elsewhere when its host dies.
    pub ha: Option<bool>,
    /// Start it again on its host when that returns.
    pub autostart: Option<bool>,
    /// A file for cloud-init.
    pub user_data: Option<PathBuf>,
    /// Files with public SSH keys.
    pub ssh_keys: Option<Vec<PathBuf>>,
    /// In a cluster: roles with a lower number boot first.
    pub order: Option<u32>,
    /// In a cluster: a shell command that runs in the guest after each boot and each change of the members.
    pub on_change: Option<String>,
}

impl Template {
    /// Reads a template file.
    ///
    /// # Errors
    /// It cannot be read, or has a mistake.
    pub fn read(path: &Path) -> Result<Template> {
        let template: Template = text_file::parse(&text_file::read(path)?, path)?;
        if template.order.is_some() || template.on_change.is_some() {
            return Err(text_file::refuse(
                path,
                None,
                "order and on_change belong to the roles of a cluster file",
            ));
        }
        Ok(template.beside(path))
    }

    /// Makes its paths relative to the file that it is from, or with `~` to the home directory.
    pub(crate) fn beside(self, file: &Path) -> Template {
        let resolve = |path: PathBuf| match (path.strip_prefix("~"), std::env::var_os("HOME")) {
            (Ok(rest), Some(home)) => Path::new(&home).join(rest),
            _ => file.with_file_name("").join(path),
        };
        let ssh_keys = self.ssh_keys.map(|paths| paths.into_iter().map(resolve).collect());
        // A CD that is no file there is the name of an image.
        let cdrom = |path: PathBuf| Some(resolve(path.clone())).filter(|file| file.is_file()).unwrap_or(path);
        let cdroms = self.cdroms.map(|paths| paths.into_iter().map(cdrom).collect());
        Template { user_data: self.user_data.map(resolve), ssh_keys, cdroms, ..self }
    }

    /// Fills the options that are not given from `other`.
    #[must_use]
    pub fn or(self, other: Template) -> Template {
        Template {
            image: self.image.or(other.image),
            count: self.count.or(other.count),
            cpus: self.cpus.or(other.cpus),
            cpu: self.cpu.or(other.cpu),
            firmware: self.firmware.or(other.firmware),
            display: self.display.or(other.display),
            cdroms: self.cdroms.or(other.cdroms),
            memory: self.memory.or(other.memory),
            disk: self.disk.or(other.disk),
            data_disks: self.data_disks.or(other.data_disks),
            protected: self.protected.or(other.protected),
            hours: self.hours.or(other.hours),
            networks: self.networks.or(other.networks),
            addresses: self.addresses.or(other.addresses),
            host: self.host.or(other.host),
            requires: self.requires.or(other.requires),
            placement: self.placement.or(other.placement),
            ha: self.ha.or(other.ha),
            autostart: self.autostart.or(other.autostart),
            user_data: self.user_data.or(other.user_data),
            ssh_keys: self.ssh_keys.or(other.ssh_keys),
            order: self.order.or(other.order),
            on_change: self.on_change.or(other.on_change),
        }
    }
}

/// The content of `vm.toml`. The master reads it each time that a user starts the VM.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Spec {
    /// The file's format version.
    pub version: u32,
    /// The image that the disk or the first CD is a clone of. Empty for a VM that was installed from a file.
    pub image: String,
    /// See `Image::identity`.
    #[serde(default)]
    pub image_identity: String,
    /// The disk's format.
    pub format: Format,
    /// The kernel's command line.
    pub append: Option<String>,
    /// The guest's host name.
    pub hostname: String,
    /// Virtual processors.
    pub cpus: u32,
    /// The guest's memory.
    pub memory: Size,
    /// The size that the disk grows to.
    pub disk: Option<Size>,
    /// Its lifetime from its creation.
    pub hours: Option<f64>,
    /// The network of each card.
    #[serde(default)]
    pub networks: Vec<String>,
    /// Where it starts: a host, a pattern or a `@group`.
    pub host: Option<String>,
    /// Requirements on the host, as in `qsub -l`.
    #[serde(default)]
    pub requires: Vec<String>,
    /// How to choose among the hosts that fit.
    pub placement: Option<Placement>,
    /// Whether it restarts after a fault.
    #[serde(default)]
    pub ha: bool,
    /// The lab that it belongs to.
    pub lab: Option<String>,
    /// The cluster that it belongs to.
    pub cluster: Option<String>,
    /// The model of its processors, if it is not the cluster's.
    #[serde(default, skip_serializing_if = "is_default")]
    pub cpu: Option<String>,
    /// What it boots with.
    #[serde(default, skip_serializing_if = "is_default")]
    pub firmware: Firmware,
    /// Whether it has a display adapter and a tablet, and its BIOS writes to the serial console.
    #[serde(default, skip_serializing_if = "is_default")]
    pub display: bool,
    /// The file in each CD drive, by its name in the VM's directory.
    #[serde(default, skip_serializing_if = "is_default")]
    pub cdroms: Vec<String>,
    /// Its further disks, in the order in which the guest finds them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub data_disks: Vec<DataDisk>,
    /// Chosen addresses. Each goes to the next card whose subnet has it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub addresses: Vec<Ipv4Addr>,
    /// Whether it is protected from deletion.
    #[serde(default, skip_serializing_if = "is_default")]
    pub protected: bool,
    /// Whether it starts again on its host after that has failed and returned. With `ha` it does not wait for that.
    #[serde(default, skip_serializing_if = "is_default")]
    pub autostart: bool,
}

impl Spec {
    /// The text of its `vm.toml`.
    pub fn to_toml(&self) -> Result<String> {
        text_file::to_toml(&Spec {
            version: if self.autostart { WITH_AUTOSTART } else { VERSION },
            ..self.clone()
        })
    }

    /// Reads and checks the `vm.toml` in a VM's directory.
    pub fn read(dir: &UserDir) -> Result<Spec> {
        let spec: Spec = dir.toml(FILE, WITH_AUTOSTART)?;
        spec.check().map(|()| spec)
    }

    /// Whether the VM in `dir` is protected. `recorded` counts if `vm.toml` cannot be read.
    pub fn is_protected(dir: &Path, recorded: bool) -> Result<bool> {
        match UserDir::open(dir).and_then(|dir| Spec::read(&dir)) {
            Err(error) if error.is_outage() => Err(error),
            read => Ok(read.map_or(recorded, |spec| spec.protected)),
        }
    }

    /// Refuses the deletion of the VM in `dir` if it is protected.
    pub fn check_unprotected(dir: &Path, recorded: bool) -> Result<()> {
        match Spec::is_protected(dir, recorded)? {
            false => Ok(()),
            true => refuse("it is protected; `brickyard vm set NAME --unprotect` ends that".into()),
        }
    }

    /// The very image that the VM was first made from.
    pub(crate) fn find_image(&self, root: &Path) -> Result<Image> {
        match Image::find(root, &self.image)? {
            image if image.identity() == self.image_identity => Ok(image),
            _ => refuse(format!("the image {} has been replaced by another", self.image)),
        }
    }

    /// Checks the values that do not depend on the settings.
    pub(crate) fn check(&self) -> Result<()> {
        check_label("guest", &self.hostname)?;
        self.cpu.as_deref().map_or(Ok(()), processor::check)?;
        let optional = [&self.append, &self.host, &self.lab, &self.cluster].into_iter().flatten();
        let mut texts =
            optional.chain([&self.image, &self.image_identity]).chain(&self.networks).chain(&self.requires);
        let faults = [
            (!(1..=CPUS_MAX).contains(&self.cpus), format!("a VM may have 1 to {CPUS_MAX} processors")),
            (self.memory < MEMORY_MIN, format!("a VM needs at least {MEMORY_MIN} of memory")),
            (
                self.hours.is_some_and(|hours| !(hours > 0.0 && hours <= HOURS_MAX)),
                format!("a lifetime must be above 0 and at most {HOURS_MAX} hours"),
            ),
            (
                self.firmware == Firmware::Uefi && self.memory < UEFI_MEMORY_MIN,
                format!("a VM that boots by UEFI needs at least {UEFI_MEMORY_MIN} of memory"),
            ),
            (self.cdroms.len() > CDROMS_MAX, format!("a VM may have {CDROMS_MAX} CD drives")),
            (
                !self.cdroms.iter().all(|name| plain_name(name) && name.ends_with(".iso")),
                "each of cdroms has to be a file NAME.iso in the VM's directory".to_owned(),
            ),
            (self.data_disks.len() > DATA_DISKS_MAX, format!("a VM may have {DATA_DISKS_MAX} data disks")),
            (
                BTreeSet::from_iter(self.data_disks.iter().map(|disk| &disk.name)).len()
                    < self.data_disks.len(),
                "two data disks have the same name".to_owned(),
            ),
            (
                self.addresses.len() > self.networks.len(),
                "a VM may have one address for each card".to_owned(),
            ),
            (self.networks.len() > CARDS_MAX, format!("a VM may have {CARDS_MAX} network cards")),
            (self.requires.len() > ENTRIES_MAX, format!("a VM may have {ENTRIES_MAX} requirements")),
            (
                texts.any(|text| text.len() > ENTRY_MAX || text.contains(char::is_control)),
                format!("each option of a VM may have {ENTRY_MAX} bytes, without control characters"),
            ),
        ];
        faults.into_iter().find(|(applies, _)| *applies).map_or(Ok(()), |(_, fault)| refuse(fault))
    }

    /// What the VM asks of the planner. `host` replaces the requirement `hostname`.
    pub fn request(&self, settings: &Settings, host: Option<&str>) -> Result<Request> {
        const MEMORY: &str = "m_mem_free";
        let parse = |entry: &String| {
            let (name, value) = entry.split_once('=').unwrap_or((entry, "true"));
            settings.parse_request(name.trim(), value.trim()).map_err(Error::Refused)
        };
        let mut hard = self.requires.iter().map(parse).collect::<Result<BTreeMap<_, _>>>()?;
        hard.extend(host.map(|host| ("hostname".to_owned(), Value::Text(host.into()))));
        hard.insert("slots".into(), Value::Amount(self.cpus.into()));
        hard.insert(MEMORY.into(), Value::Amount(self.memory.bytes()));
        hard.insert(plan::config::resources::IMAGE.into(), Value::Text(self.image.clone()));
        let queues = settings.machines.queues.clone();
        Ok(Request { hard, per_host: [MEMORY.to_owned()].into(), queues, ..Request::default() })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(crate) mod tests {
    use super::*;

    /// A `vm.toml` of format version 1.
    pub(crate) fn spec() -> Spec {
        let text =
            "version = 1\nimage = 'small-1'\nformat = 'raw'\nhostname = 'a'\ncpus = 1\nmemory = '512M'\n";
        text_file::parse(text, Path::new(FILE)).unwrap()
    }

    #[test]
    fn a_spec_survives_its_file_and_its_limits_hold() {
        let full =
            Spec { hours: Some(0.5), disk: Some(Size::mib(2048)), networks: vec!["n".into()], ..spec() };
        assert_eq!(
            text_file::parse::<Spec>(&text_file::to_toml(&full).unwrap(), Path::new(FILE)).unwrap(),
            full
        );
        full.check().unwrap();
        for wrong in [
            Spec { cpus: 0, ..spec() },
            Spec { cpu: Some("host,model-id=x".into()), ..spec() },
            Spec { firmware: Firmware::Uefi, memory: Size::mib(64), ..spec() },
            Spec { cdroms: vec!["../other/a.iso".into()], ..spec() },
            Spec { cdroms: vec!["disk".into()], ..spec() },
            Spec { hours: Some(f64::NAN), ..spec() },
            Spec { hostname: "a,b".into(), ..spec() },
            Spec { append: Some("a\nb".into()), ..spec() },
        ] {
            assert!(wrong.check().is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn a_templates_paths_are_beside_it() {
        let template = Template { user_data: Some("setup.sh".into()), ..Template::default() };
        assert_eq!(template.beside(Path::new("/a/web.toml")).user_data, Some("/a/setup.sh".into()));
    }
}
