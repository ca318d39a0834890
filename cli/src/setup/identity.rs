//! The record by which a host recognises itself, and from which each of its roles takes its address.
//!
//! It has four marks: the machine ID, the MAC address, the name and the IP address. An ordinary event changes one or two of
//! them. A copy of the system disk on another machine keeps at most one (`a_clone_keeps_at_most_one_mark`).

use std::fs::{self, Permissions};
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::Result;
use nodes::network::{self, Card};
use nodes::values::Mac;
use serde::{Deserialize, Serialize};

use crate::dirs::{self, Kind};

pub(super) const FILE: &str = "/etc/brickyard/host.json";
const KIND: Kind = Kind { magic: "brickyard host", format: 1, advice: "remove it, and run `brickyard join`" };

/// A host as it was at its last `setup` or `join`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    machine_id: Option<String>,
    /// Of the interface that has the address.
    pub(super) mac: Option<Mac>,
    pub(super) name: String,
    pub(super) address: IpAddr,
}

impl Identity {
    pub(super) fn read() -> Result<Option<Identity>> {
        dirs::read(Path::new(FILE), KIND)
    }

    /// This host as it is now, at one of its addresses.
    pub(super) fn at(address: IpAddr) -> Result<Identity> {
        let mac =
            network::cards()?.into_iter().find(|card| card.address == address).and_then(|card| card.mac);
        Ok(Identity { machine_id: dirs::machine_id(), mac, name: files::names::hostname(), address })
    }

    /// Saves it for all users to read.
    pub(super) fn save(&self) -> Result<()> {
        dirs::write(Path::new(FILE), KIND, self)?;
        Ok(fs::set_permissions(FILE, Permissions::from_mode(0o644))?)
    }

    /// Whether the record has come here with a copy of another host's system disk.
    pub(super) fn is_of_another_host(&self) -> Result<bool> {
        Ok(!self.describes(dirs::machine_id().as_deref(), &files::names::hostname(), &network::cards()?))
    }

    fn describes(&self, machine_id: Option<&str>, name: &str, cards: &[Card]) -> bool {
        let marks = [
            self.machine_id.as_deref() == machine_id,
            self.mac.is_none() || cards.iter().any(|card| card.mac == self.mac),
            self.name == name,
            cards.iter().any(|card| card.address == self.address),
        ];
        marks.into_iter().filter(|is_kept| *is_kept).count() >= 2
    }
}

/// The address that `setup` or `join` has recorded, if this host still has it.
///
/// # Errors
/// The record is damaged, or the interfaces cannot be listed.
pub fn address() -> Result<Option<IpAddr>> {
    let Some(Identity { address, .. }) = Identity::read()? else { return Ok(None) };
    Ok(network::cards()?.iter().any(|card| card.address == address).then_some(address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clone_keeps_at_most_one_mark() -> Result<()> {
        let mac = |byte: u8| format!("02:00:00:00:00:{byte:02x}").parse::<Mac>();
        let recorded = Identity {
            machine_id: Some("one".to_owned()),
            mac: Some(mac(1)?),
            name: "n1".to_owned(),
            address: [10, 0, 0, 1].into(),
        };
        for (event, machine_id, card, name, address, is_same) in [
            ("a new name and subnet", "one", 1, "n2", 2, true),
            ("a new card and lease", "one", 2, "n1", 2, true),
            ("a new board", "two", 2, "n1", 1, true),
            ("a clone", "two", 2, "n2", 2, false),
            ("a clone that has kept the machine ID", "one", 2, "n2", 2, false),
            ("a clone that has kept the name", "two", 2, "n1", 2, false),
        ] {
            let card =
                Card { name: "eth0".to_owned(), address: [10, 0, 0, address].into(), mac: Some(mac(card)?) };
            assert_eq!(recorded.describes(Some(machine_id), name, &[card]), is_same, "{event}");
        }
        Ok(())
    }
}
