//! `brickyard node group`.

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use files::units;
use nodes::inventory::Group;
use nodes::values::{ImageName, KernelOptions, Label};
use serde_json::json;

use super::{OrNone, inventory, set, site, text};
use crate::connect::control_directory::ControlOptions;
use crate::term::show::{counted, print_fields};

#[derive(Debug, Args)]
pub struct Options {
    name: Label,
    #[command(flatten)]
    changes: Option<Changes>,
}

#[derive(Debug, Args)]
struct Changes {
    /// The system image that its nodes get at their next network boot, or none; without its version, the newest now
    #[arg(long)]
    image: Option<OrNone<ImageName>>,
    /// A script that each node runs as root after each boot, before it takes jobs; or none
    #[arg(long, value_name = "FILE")]
    post_boot: Option<OrNone<PathBuf>>,
    /// The system partition of a new disk [default: 16G]
    #[arg(long, value_name = "SIZE", value_parser = mebibytes)]
    system_size: Option<u32>,
    /// The swap partition of a new disk, or 0 [default: 4G]
    #[arg(long, value_name = "SIZE", value_parser = mebibytes)]
    swap_size: Option<u32>,
    /// Options for the kernel, or none [default: quiet]
    #[arg(long, value_name = "TEXT")]
    kernel_options: Option<OrNone<KernelOptions>>,
    /// A shell command that switches $BRICKYARD_NODE on through $BRICKYARD_BMC; or none, for Wake-on-LAN
    #[arg(long, value_name = "COMMAND")]
    power_on: Option<OrNone<String>>,
    /// A shell command that cuts a node's power, or none
    #[arg(long, value_name = "COMMAND")]
    power_off: Option<OrNone<String>>,
    /// The disk class of the bricks that its disk servers create from now on, such as ssd or hdd; or none
    #[arg(long, value_name = "CLASS", value_parser = disk_class)]
    disk_class: Option<OrNone<Label>>,
}

fn mebibytes(text: &str) -> Result<u32, String> {
    match units::parse_size(text)? {
        1..1_048_576 => Err("give a size with its unit, such as 16G".to_owned()),
        size => u32::try_from(size >> 20).map_err(|_| "it is too large".to_owned()),
    }
}

fn disk_class(text: &str) -> Result<OrNone<Label>> {
    crate::admin::pools::disk_class(text)
        .map_err(anyhow::Error::msg)?
        .0
        .map(|name| name.parse())
        .transpose()
        .map(OrNone)
}

impl Changes {
    fn apply(&self, group: &mut Group) {
        set(&mut group.image, &self.image);
        set(&mut group.kernel_options, &self.kernel_options);
        set(&mut group.power_on, &self.power_on);
        set(&mut group.power_off, &self.power_off);
        set(&mut group.disk_class, &self.disk_class);
        group.system_mib = self.system_size.unwrap_or(group.system_mib);
        group.swap_mib = self.swap_size.unwrap_or(group.swap_mib);
    }
}

pub fn run(control: &ControlOptions, Options { name, changes }: &Options) -> Result<()> {
    let site = site(control)?;
    if let Some(changes) = changes {
        Group::change(&site, name, |group| changes.apply(group))?;
        if let Some(OrNone(script)) = &changes.post_boot {
            Group::set_post_boot(&site, name, script.as_deref())?;
        }
    }
    let (group, script) = (Group::load(&site, name)?, Group::post_boot(&site, name));
    let nodes = inventory::load(&site)?.nodes.iter().filter(|node| node.group == *name).count();
    let size = |mib: u32| Some(units::size(u64::from(mib) << 20));
    control.print(&json!({ "name": name, "nodes": nodes, "post_boot": script, "settings": group }), |_| {
        print_fields([
            ("group", Some(format!("{name}, {}", counted(nodes, "node", "nodes")))),
            ("image", text(Some(group.image.as_deref().unwrap_or("none")))),
            ("system", size(group.system_mib)),
            ("swap", size(group.swap_mib)),
            ("kernel", text(group.kernel_options.as_ref())),
            ("script", text(script.as_ref().map(|path| path.display()))),
            ("disks", text(group.disk_class.as_ref())),
            ("on", group.power_on.clone()),
            ("off", group.power_off.clone()),
        ]);
    })
}
