//! `vm set`: changes a VM's `vm.toml`, and keeps the change only if the master accepts it.
//!
//! 1. An option that is not given stays as it is, and no disk shrinks (`only_the_given_options_change`).
//! 2. A file is deleted only if the user names it, and only while the VM has no run.

use std::fs::File;
use std::net::Ipv4Addr;

use files::clock::now_ms;
use files::disk::{self, Disk};
use files::user_dir::UserDir;
use files::{At, Error, Result, refuse};
use plan::config::machines::Placement;
use plan::config::networks;
use plan::config::size::Size;

use super::Client;
use super::owner::Owner;
use crate::disks::DataDisk;
use crate::image::format::Head;
use crate::image::{DISK, Firmware};
use crate::messages::Action;
use crate::rules::MS_PER_HOUR;
use crate::snapshot;
use crate::spec::{self, Spec};
use crate::state::Vm;

/// New settings for a VM. `None` or an empty list leaves a setting as it is.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Change {
    /// Virtual processors.
    pub cpus: Option<u32>,
    /// Their model. `Some(None)` is the cluster's.
    pub cpu: Option<Option<String>>,
    /// The guest's memory.
    pub memory: Option<Size>,
    /// The size of the root disk.
    pub disk: Option<Size>,
    /// Data disks to add or to grow.
    pub data_disks: Vec<DataDisk>,
    /// The names of data disks to delete.
    pub remove_disks: Vec<String>,
    /// Removes the CD drives and their files.
    pub eject: bool,
    /// What it boots with.
    pub firmware: Option<Firmware>,
    /// Whether it has a display adapter.
    pub display: Option<bool>,
    /// The rest of its lifetime. `Some(None)` removes its own lifetime.
    pub hours: Option<Option<f64>>,
    /// The network of each card.
    pub networks: Option<Vec<String>>,
    /// The chosen addresses.
    pub addresses: Option<Vec<Ipv4Addr>>,
    /// Where it starts.
    pub host: Option<String>,
    /// Requirements on the host.
    pub requires: Option<Vec<String>>,
    /// How to choose among the hosts that fit.
    pub placement: Option<Placement>,
    /// Whether it restarts after a fault.
    pub ha: Option<bool>,
    /// Whether it starts again with its host.
    pub autostart: Option<bool>,
    /// Whether it is protected from deletion.
    pub protected: Option<bool>,
}

/// The bytes that the guest sees of its root disk.
pub(crate) fn root_disk_bytes(dir: &UserDir, spec: &Spec) -> Result<u64> {
    let (file, path) = (dir.file(DISK)?, dir.path().join(DISK));
    let (head, found) = (Head::read(&file).at("read", &path)?, file.metadata().at("stat", &path)?);
    head.virtual_size(spec.format, found.len())
        .map_err(|why| Error::Refused(format!("the disk is refused: {why}")))
}

fn check_growth(what: &str, bytes: u64, wanted: Size) -> Result<()> {
    match wanted.bytes() < bytes {
        true => refuse(format!("{what} has {}, and it cannot shrink", Size::of_bytes(bytes))),
        false => Ok(()),
    }
}

impl Change {
    /// Changes the disks of `spec`, and returns the files to delete.
    fn apply_to_disks(&self, spec: &mut Spec, dir: &UserDir) -> Result<Vec<String>> {
        if let Some(size) = self.disk {
            check_growth("the disk", root_disk_bytes(dir, spec)?, size)?;
            spec.disk = Some(size);
        }
        let mut files = if self.eject { std::mem::take(&mut spec.cdroms) } else { Vec::new() };
        for name in &self.remove_disks {
            match spec.data_disks.iter().position(|disk| disk.name == *name) {
                None => return refuse(format!("it has no data disk {name}")),
                Some(_) if spec.protected => return refuse("it is protected, so it keeps its disks".into()),
                Some(index) => files.push(spec.data_disks.remove(index).file()),
            }
        }
        for disk in &self.data_disks {
            if self.remove_disks.contains(&disk.name) {
                return refuse(format!("one command cannot both remove and add the disk {}", disk.name));
            }
            let size =
                |file: File| file.metadata().map(|found| found.len()).at("stat a disk in", &dir.path());
            let bytes = disk::optional(dir.file(&disk.file()).and_then(size))?.unwrap_or(0);
            check_growth(&format!("the disk {}", disk.name), bytes, disk.size)?;
            match spec.data_disks.iter_mut().find(|known| known.name == disk.name) {
                Some(known) => known.size = disk.size,
                None => spec.data_disks.push(disk.clone()),
            }
        }
        Ok(files)
    }

    /// The new `vm.toml` of a VM that is `age_hours` old, and the files to delete.
    fn apply(&self, old: Spec, dir: &UserDir, age_hours: f64) -> Result<(Spec, Vec<String>)> {
        let (new, mut spec) = (self.clone(), old);
        if new.hours.flatten().is_some_and(|hours| hours.is_nan() || hours <= 0.0) {
            return refuse("a lifetime must be above 0 hours".into());
        }
        // `vm.toml` counts from the VM's creation.
        let since_creation = |hours: f64| ((age_hours + hours) * 1e4).ceil() / 1e4;
        spec.hours = new.hours.map_or(spec.hours, |hours| hours.map(since_creation));
        spec.cpus = new.cpus.unwrap_or(spec.cpus);
        spec.cpu = new.cpu.unwrap_or(spec.cpu);
        spec.memory = new.memory.unwrap_or(spec.memory);
        spec.firmware = new.firmware.unwrap_or(spec.firmware);
        spec.display = new.display.unwrap_or(spec.display);
        spec.networks = match new.networks {
            Some(names) if names == [networks::NONE] => Vec::new(),
            names => names.unwrap_or(spec.networks),
        };
        spec.addresses = new.addresses.unwrap_or(spec.addresses);
        spec.host = new.host.or(spec.host);
        spec.requires = new.requires.unwrap_or(spec.requires);
        spec.placement = new.placement.or(spec.placement);
        spec.ha = new.ha.unwrap_or(spec.ha);
        spec.autostart = new.autostart.unwrap_or(spec.autostart);
        spec.protected = new.protected.unwrap_or(spec.protected);
        let files = self.apply_to_disks(&mut spec, dir)?;
        spec.check().map(|()| (spec, files))
    }
}

/// Whether a VM runs with other settings than those of `spec`. Its lifetime, its protection and `autostart` apply at once.
fn needs_restart(vm: &Vm, spec: Spec) -> bool {
    let Spec { version, hours, protected, .. } = vm.spec;
    vm.run.is_some() && vm.spec != Spec { version, hours, protected, ..spec }
}

/// Replaces a VM's `vm.toml`, and puts the old text back if `submit` fails. The caller holds the VM's lock.
pub(super) fn try_spec<T>(dir: &UserDir, spec: &Spec, submit: impl FnOnce() -> Result<T>) -> Result<T> {
    let (owner, disk, before) = (Owner::of(dir)?, Disk::default(), dir.text(spec::FILE)?);
    let write = |text: &str| {
        owner.act(|| {
            disk.publish(&dir.path(), spec::FILE, text.as_bytes(), 0o600)?;
            disk.sync_dir(&dir.path())
        })
    };
    write(&spec.to_toml()?)?;
    submit().or_else(|error| write(&before).and(Err(error)))
}

impl Client {
    /// Changes a VM's settings. Returns whether the guest runs, and gets them only at its next start.
    ///
    /// # Errors
    /// The VM is another user's, or the change is refused. The VM is unchanged then.
    pub fn set(&self, name: &str, change: &Change) -> Result<bool> {
        let dir = self.directory(name)?;
        let (owner, disk) = (Owner::of(&dir)?, Disk::default());
        // A runner opens the disks only after it has had this lock.
        let _lock = owner.act(|| snapshot::lock(&dir))?;
        let record = self.machines()?.vms.remove(name);
        let age_hours =
            record.as_ref().map_or(0.0, |vm| (now_ms() - vm.created_ms).max(0) as f64 / MS_PER_HOUR);
        let (spec, files) = change
            .apply(Spec::read(&dir)?, &dir, age_hours)
            .map_err(|error| Error::Refused(format!("{name}: {error}")))?;
        // A migration or a failover would open those files again.
        if !files.is_empty() && record.is_some_and(|vm| vm.run.is_some()) {
            return refuse(format!("{name}: stop it before you remove a disk or a CD"));
        }
        try_spec(&dir, &spec, || self.ask(&[name.to_owned()], &Action::Define))?;
        owner.act(|| files.iter().try_for_each(|file| disk.remove(&dir.path().join(file))))?;
        Ok(self.machines()?.vms.get(name).is_some_and(|vm| needs_restart(vm, spec)))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::spec::tests::spec;

    #[test]
    fn only_the_given_options_change() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = UserDir::open(temporary.path()).unwrap();
        for name in [DISK, "disk-a"] {
            Disk::default().publish(&dir.path(), name, &vec![0; 2 << 20], 0o600).unwrap();
        }
        let disks =
            |texts: &[&str]| texts.iter().map(|text| text.parse().unwrap()).collect::<Vec<DataDisk>>();
        let old =
            Spec { data_disks: disks(&["a=2M"]), networks: vec!["n".into()], protected: true, ..spec() };
        let apply = |change: Change| change.apply(old.clone(), &dir, 10.0);
        let none = Change::default;
        assert_eq!(apply(none()).unwrap(), (old.clone(), Vec::new()));
        assert_eq!(
            apply(Change { hours: Some(Some(2.0)), data_disks: disks(&["b=1M", "a=3M"]), ..none() })
                .unwrap()
                .0,
            Spec { hours: Some(12.0), data_disks: disks(&["a=3M", "b=1M"]), ..old.clone() }
        );
        let remove = || Change { remove_disks: vec!["a".into()], ..none() };
        assert_eq!(apply(Change { protected: Some(false), ..remove() }).unwrap().1, ["disk-a"]);
        for wrong in [
            remove(),
            Change { disk: Some(Size::mib(1)), ..none() },
            Change { data_disks: disks(&["a=1M"]), ..none() },
            Change { hours: Some(Some(-1.0)), ..none() },
            Change { cpus: Some(0), ..none() },
        ] {
            assert!(apply(wrong.clone()).is_err(), "{wrong:?}");
        }
    }
}
