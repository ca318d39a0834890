//! The firmware and the network cards, as the initramfs sees them.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use crate::boot::protocol::Handover;
use crate::{program, records};

/// The name and the MAC address of each card.
pub fn cards() -> Result<Vec<(String, String)>> {
    let all = Path::new("/sys/class/net");
    // The directory also has entries that are no cards.
    let card = |name: String| {
        let address = records::text(&all.join(&name).join("address")).ok()?;
        Some((name, address.trim().to_owned()))
    };
    Ok(records::names(all)?.into_iter().filter_map(card).collect())
}

pub fn is_uefi() -> bool {
    Path::new("/sys/firmware/efi").exists()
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
        let (name, _) = cards()?
            .into_iter()
            .find(|(_, mac)| *mac == *handover.mac)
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
