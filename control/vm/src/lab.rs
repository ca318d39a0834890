//! Labs: one isolated VM for each student. A lab is the set of a user's VMs that carry its name.

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use files::disk::Disk;
use files::names::check_label;
use files::{At, Result, refuse};
use plan::config::networks;
use plan::config::settings::InForce;
use serde::Serialize;

use crate::Client;
use crate::client::check_count;
use crate::client::create::{Blueprint, LOGIN_KEY};
use crate::image::DISK;
use crate::paths::VmPaths;
use crate::spec::{Spec, Template};

/// What one student needs to log in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Seat {
    /// The VM's name.
    pub vm: String,
    /// Its address on its first network.
    pub address: String,
    /// The account.
    pub user: &'static str,
    /// The private key for that account.
    pub key_file: PathBuf,
    /// The VM's public host key.
    pub host_key: String,
}

fn members(client: &Client, lab: &str) -> Result<Vec<String>> {
    match client.own_vms(|spec| spec.lab.as_deref() == Some(lab))? {
        names if names.is_empty() => refuse(format!("you have no lab called {lab}")),
        names => Ok(names),
    }
}

/// Makes and starts the VMs `NAME-01`, `NAME-02` and so on.
///
/// # Errors
/// A network is not isolated, or a VM cannot be made or started. None is left then.
pub fn create(client: &Client, name: &str, template: Template, is_patient: bool) -> Result<Vec<Seat>> {
    check_label("lab", name)?;
    let template =
        template.or(Template { networks: Some(vec![networks::LAB.into()]), ..Template::default() });
    let (mut first, count) =
        (Blueprint::new(client, name, &template)?, check_count(template.count.unwrap_or(0))?);
    let config = InForce::load(client.layout())?.settings.machines;
    if let Some(open) =
        first.spec.networks.iter().filter_map(|name| config.network(name)).find(|network| !network.isolated)
    {
        return refuse(format!("a lab needs isolated networks, and {} is not one", open.name));
    }
    first.check_no_cd("lab")?;
    first.spec.lab = Some(name.to_owned());
    let width = count.to_string().len().max(2);
    let names = (1..=count).map(|number| format!("{name}-{number:0width$}"));
    client.launch(&names.map(|name| first.called(name.clone(), name)).collect::<Vec<_>>(), is_patient)?;
    seats(client, name)
}

/// The seats of a lab.
///
/// # Errors
/// The caller has no such lab.
pub fn seats(client: &Client, lab: &str) -> Result<Vec<Seat>> {
    let vms = client.layout().vms();
    let vms = std::path::absolute(&vms).at("find", &vms)?;
    let seat = |vm: crate::Status| Seat {
        address: vm.interfaces.first().map(|card| card.shown_address()).unwrap_or_default(),
        user: "root",
        key_file: vms.join(&vm.name).join(LOGIN_KEY),
        host_key: vm.host_key.unwrap_or_default(),
        vm: vm.name,
    };
    Ok(client.statuses(&members(client, lab)?)?.into_iter().map(seat).collect())
}

/// Gives VMs of a lab a fresh clone of the image and starts them. They keep their addresses and keys.
///
/// # Errors
/// One of `only` is not in the lab or is protected, or the image is gone. An empty `only` means all.
pub fn reset(client: &Client, lab: &str, only: &[String]) -> Result<Vec<String>> {
    let mut names = members(client, lab)?;
    if let Some(stranger) = only.iter().find(|name| !names.contains(name)) {
        return refuse(format!("{stranger} is not a VM of the lab {lab}"));
    }
    names.retain(|name| only.is_empty() || only.contains(name));
    names.iter().try_for_each(|name| client.check_unprotected(name))?;
    // All clones exist before any VM is stopped.
    let (disk, fresh) = (Disk::default(), format!("{DISK}.new"));
    for name in &names {
        let dir = client.directory(name)?;
        let (spec, path) = (Spec::read(&dir)?, dir.path().join(&fresh));
        let image = spec.find_image(client.layout().root())?;
        disk.remove(&path)?;
        let mut file =
            File::options().write(true).create_new(true).mode(0o600).open(&path).at("create", &path)?;
        image.clone_file(DISK, &mut file)?;
        file.sync_all().at("sync", &path)?;
    }
    client.stop(&names, true)?;
    for name in &names {
        let dir = client.directory(name)?;
        let _lock = crate::snapshot::lock(&dir)?;
        // The next start makes them again.
        Spec::read(&dir)?
            .data_disks
            .iter()
            .try_for_each(|data| disk.remove(&dir.path().join(data.file())))?;
        disk.rename(&dir.path().join(&fresh), &dir.path().join(DISK))?;
        disk.sync_dir(&dir.path())?;
    }
    client.start(&names, false).map(|()| names)
}

/// Deletes all VMs of a lab, and returns their names.
///
/// # Errors
/// The caller has no such lab.
pub fn delete(client: &Client, lab: &str) -> Result<Vec<String>> {
    let names = members(client, lab)?;
    client.delete(&names).map(|()| names)
}
