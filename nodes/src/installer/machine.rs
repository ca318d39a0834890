//! The hardware, as the initramfs sees it.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};

use crate::boot::protocol::Handover;
use crate::{program, records};

/// The list of disks must stay the same for this long, because controllers report their disks one by one.
const SETTLE: Duration = Duration::from_secs(1);

fn attribute(device: &Path, name: &str) -> Result<String> {
    Ok(records::text(&device.join(name))?.trim().to_owned())
}

fn fixed_disks() -> Result<Vec<PathBuf>> {
    let (all, mut disks) = (Path::new("/sys/block"), Vec::new());
    for name in records::names(all)? {
        let device = all.join(&name);
        let flags =
            [attribute(&device, "removable")?, attribute(&device, "ro")?, attribute(&device, "hidden")?];
        if device.join("device").exists()
            && !flags.contains(&"1".to_owned())
            && attribute(&device, "size")? != "0"
        {
            disks.push(Path::new("/dev").join(name));
        }
    }
    Ok(disks)
}

/// The disks that are neither removable nor read-only, in the order of their names.
pub fn disks() -> Result<Vec<PathBuf>> {
    loop {
        let before = fixed_disks()?;
        std::thread::sleep(SETTLE);
        if fixed_disks()? == before {
            return Ok(before);
        }
    }
}

pub fn reboot() -> Result<()> {
    program::run(Command::new("reboot").arg("-f")).map(drop)
}

fn ip(args: &[&str]) -> Result<()> {
    program::run(Command::new("ip").args(args)).map(drop)
}

/// The network card that the node has booted from, by its name.
#[derive(Debug)]
pub struct Card(String);

impl Card {
    pub fn bring_up(handover: &Handover) -> Result<Card> {
        let all = Path::new("/sys/class/net");
        let is_it =
            |name: &String| attribute(&all.join(name), "address").is_ok_and(|mac| mac == *handover.mac);
        let name = records::names(all)?.into_iter().find(is_it);
        let name = name
            .with_context(|| format!("the image has no driver or firmware for the card {}", handover.mac))?;
        ip(&["address", "flush", "dev", &name])?;
        ip(&["address", "add", &handover.address.to_string(), "dev", &name])?;
        ip(&["link", "set", &name, "up"]).map(|()| Card(name))
    }

    /// The installed system configures and renames the card itself.
    pub fn bring_down(self) -> Result<()> {
        ip(&["address", "flush", "dev", &self.0]).and_then(|()| ip(&["link", "set", &self.0, "down"]))
    }
}
