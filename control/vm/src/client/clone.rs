//! `vm clone`: a new VM with the settings and the disks of another. The two share their blocks.
//!
//! 1. The clone has its own name, addresses and SSH host key, and its guest sees a new instance.

use std::fs::File;
use std::io;
use std::path::Path;

use files::staging::Staging;
use files::user_dir::UserDir;
use files::{At, Result, disk, refuse};

use super::Client;
use super::create::{check_name, make_key};
use crate::image::{INITRD, KERNEL, Progress, UEFI_CODE};
use crate::messages::Action;
use crate::paths::VmPaths;
use crate::seed::{AUTHORIZED_KEYS, HOST_KEY, USER_DATA};
use crate::spec::{self, Spec};
use crate::{disks, snapshot};

/// The files of a VM that no guest writes to.
fn fixed_files(dir: &UserDir, spec: &Spec) -> Result<Vec<(String, File)>> {
    let names = [KERNEL, INITRD, UEFI_CODE, USER_DATA, AUTHORIZED_KEYS]
        .into_iter()
        .chain(spec.cdroms.iter().map(|cd| &**cd));
    let open = |name: &str| Ok(disk::optional(dir.file(name))?.map(|file| (name.to_owned(), file)));
    names.filter_map(|name| open(name).transpose()).collect()
}

fn add_clone(staging: &Staging, name: &str, from: &File, progress: &mut Progress<'_>) -> Result<()> {
    let to = staging.create(name, 0o600)?;
    let mut clone = || {
        let total = from.metadata()?.len();
        let step = |done| if progress(done, total) { Ok(()) } else { Err(io::Error::other("interrupted")) };
        disks::clone_file(from, &to, step)?;
        to.sync_all()
    };
    clone().at("clone", Path::new(name))
}

impl Client {
    /// Makes a stopped VM of the caller from a VM's disks, or from those of one of its snapshots. A guest that runs is paused
    /// meanwhile.
    ///
    /// # Errors
    /// The VM is another user's, the name is taken, the master refuses the clone, or `progress` interrupts.
    pub fn clone_vm(
        &self,
        vm: &str,
        snapshot: Option<&str>,
        name: &str,
        progress: &mut Progress<'_>,
    ) -> Result<()> {
        check_name(&self.layout, name)?;
        let before = self.last_run(vm)?;
        let frozen = if snapshot.is_none() { self.frozen_disks(vm, progress)? } else { Vec::new() };
        let is_live = snapshot.is_none() && frozen.is_empty();
        let (spec, files) = self.as_owner(vm, |dir| {
            let spec = Spec::read(dir)?;
            let _lock = snapshot::lock(dir)?;
            let mut files = match snapshot {
                Some(snapshot) => disks::open_all(&snapshot::open(dir, snapshot)?)?,
                None if is_live => disks::open_all(dir)?,
                None => frozen,
            };
            files.extend(fixed_files(dir, &spec)?);
            Ok((spec, files))
        })?;
        let hostname = name.to_owned();
        let spec =
            Spec { hostname, addresses: Vec::new(), protected: false, lab: None, cluster: None, ..spec };
        let staging = Staging::new(&self.layout.vms())?;
        files.iter().try_for_each(|(name, from)| add_clone(&staging, name, from, progress))?;
        if is_live && (before.is_none() || self.last_run(vm)? != before) {
            return refuse(format!("the VM {vm} was started or stopped while it was cloned"));
        }
        if !spec.networks.is_empty() {
            make_key(&staging, HOST_KEY, "")?;
        }
        staging.write(spec::FILE, spec.to_toml()?.as_bytes(), 0o600)?;
        staging.publish("VM", name, 0o700)?;
        let names = [name.to_owned()];
        self.ask(&names, &Action::Define).or_else(|error| self.discard(&names).and(Err(error)))
    }
}
