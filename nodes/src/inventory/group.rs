//! What the nodes of a group have in common.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

use crate::records::Format;
use crate::values::{ImageName, KernelOptions, Label};
use crate::{Site, image, records};

/// The settings of a group. A group without a file has the defaults.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Group {
    version: Format,
    /// The system image. Nodes without one boot from their disks.
    pub image: Option<ImageName>,
    /// The size of the system partition on a new disk, in MiB.
    pub system_mib: u32,
    /// The size of the swap partition on a new disk, in MiB. It may be 0.
    pub swap_mib: u32,
    /// Further options for the kernel.
    pub kernel_options: Option<KernelOptions>,
    /// A shell command that switches a node on, in place of Wake-on-LAN.
    pub power_on: Option<String>,
    /// A shell command that cuts a node's power.
    pub power_off: Option<String>,
    /// The disk class that the new brick of a disk server gets.
    pub disk_class: Option<Label>,
}

impl Default for Group {
    fn default() -> Self {
        Group {
            version: Format::First,
            image: None,
            system_mib: 16 << 10,
            swap_mib: 4 << 10,
            kernel_options: None,
            power_on: None,
            power_off: None,
            disk_class: None,
        }
    }
}

impl Group {
    /// # Errors
    /// The file is wrong or cannot be read.
    pub fn load(site: &Site, name: &Label) -> Result<Group> {
        Ok(records::load_saved(&site.group(name))?.unwrap_or_default())
    }

    /// Changes a group's settings. An image without a version becomes its newest version.
    ///
    /// # Errors
    /// The image is not a system image or does not fit, or the file cannot be written.
    pub fn change(site: &Site, name: &Label, edit: impl FnOnce(&mut Group)) -> Result<()> {
        let _lock = site.lock_for_change()?;
        let mut group = Group::load(site, name)?;
        let before = group.image.clone();
        edit(&mut group);
        group.version = Format::lowest(group.disk_class.is_some());
        if let Some(name) = &mut group.image {
            let image = image::find(site, name)?;
            let mib = image.description.disk.size.div_ceil(1 << 20);
            ensure!(
                mib <= group.system_mib.into(),
                "{} needs a system partition of {mib} MiB or more",
                image.name
            );
            *name = image.name.parse()?;
            if before.as_ref() != Some(name) {
                image::check_accepted(site, name)?;
            }
        }
        records::store_saved(&site.group(name), &group)
    }

    /// The group's post-boot script, if it has one.
    #[must_use]
    pub fn post_boot(site: &Site, name: &Label) -> Option<PathBuf> {
        Some(site.post_boot(name)).filter(|path| path.exists())
    }

    /// Makes a copy of a script the group's post-boot script. `None` removes it.
    ///
    /// # Errors
    /// The script cannot be read, or is not one that the kernel can start.
    pub fn set_post_boot(site: &Site, name: &Label, script: Option<&Path>) -> Result<()> {
        let Some(script) = script else { return records::remove(&site.post_boot(name)) };
        let text = files::text_file::read(script)?.replace("\r\n", "\n");
        ensure!(text.starts_with("#!"), "{} must begin with a line such as #!/bin/sh", script.display());
        files::publish(&site.post_boot(name), text.as_bytes(), 0o700)?;
        files::saved::mark(&site.post_boot(name), text.as_bytes());
        Ok(())
    }
}
