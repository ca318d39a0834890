//! Makes the directory of a new VM, with the user's rights.
//!
//! ```text
//! vms/NAME/                     0700. Its owner is the VM's.
//!   vm.toml                     see `spec`
//!   disk, kernel, initrd        clones of the image's files
//!   cd-N.iso                    clones of the CDs
//!   uefi-code, uefi-vars        see `qemu::firmware`
//!   user-data, authorized_keys, ssh_host_ed25519_key, seed.img      see `seed`
//!   disk-NAME                   see `disks`
//!   snapshots/, rollback/, lock see `snapshot`
//!   console.log, streams/       see `session`
//!   login_key                   in a lab: the student's key
//!   members.sh, on-change, members.applied                          see `cluster`
//! ```

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use files::layout::{Layout, exists};
use files::names::check_label;
use files::staging::{self, Staging};
use files::{At, Result, refuse, text_file, users};
use plan::config::machines::DEFAULT_MEMORY;
use plan::config::networks;
use plan::config::size::Size;
use serde::{Deserialize, Serialize};

use super::Client;
use crate::image::{Cd, DISK, Description, Image};
use crate::paths::VmPaths;
use crate::seed::{AUTHORIZED_KEYS, HOST_KEY, ON_CHANGE, USER_DATA};
use crate::spec::{self, Spec, Template};

pub(crate) const LOGIN_KEY: &str = "login_key";
const USER_DATA_MAX: usize = 64 << 10;

/// Everything that a new VM is made from.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Blueprint {
    /// The VM's name.
    pub name: String,
    /// The text for cloud-init.
    pub user_data: String,
    pub(crate) authorized_keys: String,
    pub(crate) on_change: Option<String>,
    /// The ISO files for its last CD drives.
    #[serde(skip)]
    cds: Vec<PathBuf>,
    /// The content of its `vm.toml`.
    pub spec: Spec,
}

/// The public keys in a file.
fn keys_in(path: &Path) -> Result<String> {
    let is_key = |line: &&str| ["ssh-", "ecdsa-", "sk-"].iter().any(|kind| line.starts_with(kind));
    Ok(text_file::read(path)?.lines().map(str::trim).filter(is_key).map(|key| format!("{key}\n")).collect())
}

fn authorized_keys(given: Option<&[PathBuf]>) -> Result<String> {
    let Some(paths) = given else {
        let home = std::env::var_os("HOME").map_or_else(|| users::me().map(|me| me.home.into()), Ok)?;
        let usual = ["authorized_keys", "id_ed25519.pub", "id_ecdsa.pub", "id_rsa.pub"];
        let paths = usual.map(|name| Path::new(&home).join(".ssh").join(name));
        return paths.iter().filter(|path| File::open(path).is_ok()).map(|path| keys_in(path)).collect();
    };
    let read = |path: &PathBuf| match keys_in(path)? {
        keys if keys.is_empty() => {
            Err(text_file::refuse(path, None, "it has no public SSH key; give the .pub file"))
        }
        keys => Ok(keys),
    };
    paths.iter().map(read).collect()
}

fn user_data(path: &Path) -> Result<String> {
    let text = text_file::read(path)?.replace("\r\n", "\n");
    if text.len() > USER_DATA_MAX {
        return Err(text_file::refuse(path, None, "user data may have at most 64 KiB"));
    }
    if !["#", "Content-Type:", "MIME-Version:"].iter().any(|start| text.starts_with(start)) {
        return Err(text_file::refuse(path, Some(1), "user data has to begin with #cloud-config or #!"));
    }
    Ok(text)
}

/// Makes a key pair in a staged directory, and returns the public key.
pub(super) fn make_key(staging: &Staging, name: &str, comment: &str) -> Result<String> {
    let (path, public) = (staging.path().join(name), staging.path().join(format!("{name}.pub")));
    let mut command = Command::new("ssh-keygen");
    command.args(["-q", "-t", "ed25519", "-N", "", "-C", comment, "-f"]).arg(&path).stdin(Stdio::null());
    let output = command.output().at("run OpenSSH's", Path::new("ssh-keygen"))?;
    if !output.status.success() {
        return refuse(format!("ssh-keygen has failed: {}", String::from_utf8_lossy(&output.stderr).trim()));
    }
    [&path, &public]
        .into_iter()
        .try_for_each(|path| File::open(path).and_then(|key| key.sync_all()).at("sync", path))?;
    text_file::read(&public)
}

/// The keys of a new `vm.toml` that follow from the image and the CDs.
fn media(root: &Path, name: &str, template: &Template, cds: &[PathBuf]) -> Result<Spec> {
    let image = template.image.as_deref().map(|image| Image::find(root, image)).transpose()?;
    let of_cds = cds.iter().map(|path| Cd::examine(path)).collect::<Result<Vec<_>>>()?;
    let drives = cds.len() + usize::from(image.as_ref().is_some_and(|image| image.description.iso));
    let cdroms = (1..=drives).map(|number| format!("cd-{number}.iso")).collect();
    match (image.as_ref().map(|image| &image.description).filter(|about| !about.iso), template.disk) {
        (None, _) if drives == 0 => return refuse(format!("{name} needs an image")),
        (None, None) => {
            return refuse(format!("{name} boots from a CD, and needs an empty disk: give --disk SIZE"));
        }
        (Some(about), Some(size)) if size.bytes() < about.virtual_size => {
            let image = image.as_ref().map_or("", |image| &image.name);
            return refuse(format!(
                "the disk of {image} has {} bytes, and it cannot shrink",
                about.virtual_size
            ));
        }
        _ => {}
    }
    let Some(image) = image else {
        return Ok(Spec { firmware: of_cds.first().copied().unwrap_or_default(), cdroms, ..Spec::default() });
    };
    let (image_identity, Image { name: image, description, .. }) = (image.identity(), image);
    let Description { format, append, firmware, .. } = description;
    Ok(Spec { image, image_identity, format, append, firmware, cdroms, ..Spec::default() })
}

/// Refuses a name that a VM has.
pub(super) fn check_name(layout: &Layout, name: &str) -> Result<()> {
    check_label("VM", name)?;
    if exists(&layout.vms().join(name))? { Err(staging::taken("VM", name)) } else { Ok(()) }
}

impl Blueprint {
    /// Reads the files that a template names, and fills in the defaults.
    pub fn new(client: &Client, name: &str, template: &Template) -> Result<Blueprint> {
        check_label("VM", name)?;
        if template.count.is_some_and(|count| count > 1)
            && template.addresses.as_ref().is_some_and(|all| !all.is_empty())
        {
            return refuse("several VMs cannot have the same chosen address".into());
        }
        let cds = template.cdroms.clone().unwrap_or_default();
        let media = media(client.layout().root(), name, template, &cds)?;
        let networks = match &template.networks {
            Some(names) if *names == [networks::NONE] => Vec::new(),
            Some(names) => names.clone(),
            None if client.has_networks()? => vec![networks::DEFAULT.into()],
            None => Vec::new(),
        };
        let spec = Spec {
            version: crate::spec::VERSION,
            hostname: name.to_owned(),
            cpus: template.cpus.unwrap_or(1),
            memory: template.memory.unwrap_or(DEFAULT_MEMORY),
            disk: template.disk,
            data_disks: template.data_disks.clone().unwrap_or_default(),
            protected: template.protected.unwrap_or(false),
            addresses: template.addresses.clone().unwrap_or_default(),
            hours: template.hours,
            networks,
            host: template.host.clone(),
            requires: template.requires.clone().unwrap_or_default(),
            placement: template.placement,
            ha: template.ha.unwrap_or(false),
            autostart: template.autostart.unwrap_or(false),
            cpu: template.cpu.clone(),
            firmware: template.firmware.unwrap_or(media.firmware),
            display: template.display.unwrap_or(true),
            ..media
        };
        spec.check()?;
        Ok(Blueprint {
            name: name.to_owned(),
            user_data: template.user_data.as_deref().map(user_data).transpose()?.unwrap_or_default(),
            authorized_keys: authorized_keys(template.ssh_keys.as_deref())?,
            on_change: template.on_change.clone(),
            cds,
            spec,
        })
    }

    /// The same under another name.
    pub(crate) fn called(&self, name: String, hostname: String) -> Blueprint {
        Blueprint { name, spec: Spec { hostname, ..self.spec.clone() }, ..self.clone() }
    }

    /// Refuses a CD for the members of a `group`, which are made again from their image alone.
    pub(crate) fn check_no_cd(&self, group: &str) -> Result<()> {
        match self.spec.cdroms.is_empty() {
            true => Ok(()),
            false => refuse(format!(
                "a {group} cannot boot from a CD: install one VM, and use `brickyard image save`"
            )),
        }
    }

    /// Clones the image and the CDs. A VM without the image of a disk gets an empty one.
    fn add_media(&self, root: &Path, staging: &Staging) -> Result<()> {
        let add = |name: &str, fill: &dyn Fn(&mut File) -> Result<()>| {
            let mut file = staging.create(name, 0o600)?;
            fill(&mut file).and_then(|()| file.sync_all().at("sync", &staging.path().join(name)))
        };
        let image = (!self.spec.image.is_empty()).then(|| self.spec.find_image(root)).transpose()?;
        match image.as_ref().filter(|image| !image.description.iso) {
            Some(image) => {
                image.files().try_for_each(|name| add(name, &|file| image.clone_file(name, file)))?
            }
            None => {
                let bytes = self.spec.disk.map_or(0, Size::bytes);
                add(DISK, &|file| file.set_len(bytes).at("make a disk in", staging.path()))?
            }
        }
        let mut drives = self.spec.cdroms.iter();
        for (image, name) in image.iter().filter(|image| image.description.iso).zip(&mut drives) {
            add(name, &|file| image.clone_file(DISK, file))?;
        }
        self.cds.iter().zip(drives).try_for_each(|(path, name)| {
            add(name, &|file| {
                File::open(path).and_then(|mut cd| std::io::copy(&mut cd, file)).map(drop).at("clone", path)
            })
        })
    }

    /// Makes the VM's directory.
    pub(super) fn build(&self, layout: &Layout) -> Result<()> {
        let staging = Staging::new(&layout.vms())?;
        self.add_media(layout.root(), &staging)?;
        let mut keys = self.authorized_keys.clone();
        if !self.spec.networks.is_empty() {
            make_key(&staging, HOST_KEY, "")?;
        }
        if self.spec.lab.is_some() {
            keys += &make_key(&staging, LOGIN_KEY, &self.name)?;
        }
        let (spec, on_change) = (self.spec.to_toml()?, self.on_change.as_deref().unwrap_or_default());
        let texts = [
            (spec::FILE, &spec[..]),
            (USER_DATA, &self.user_data),
            (AUTHORIZED_KEYS, &keys),
            (ON_CHANGE, on_change),
        ];
        for (name, text) in texts.into_iter().filter(|(_, text)| !text.is_empty()) {
            staging.write(name, text.as_bytes(), 0o600)?;
        }
        staging.publish("VM", &self.name, 0o700)
    }
}
