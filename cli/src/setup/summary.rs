//! The last lines of `setup` and `join`: what the cluster survives, and the next step.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::Result;

use super::invitation::Invitation;
use super::plan::{NAMESPACE_SERVERS, TOKEN_LIFETIME};
use super::present::{ADMIN_CREDENTIAL, CLIENT_CREDENTIAL};
use crate::connect::connection::{self, Admin};
use crate::connect::quorum;
use crate::term::show::counted;

/// The cluster's redundancy.
pub struct Storage {
    namespace_servers: usize,
    /// What is wrong with those, with the remedies.
    notes: Vec<String>,
    pub hosts_with_bricks: usize,
    /// Of the pool `default`.
    copies: u8,
}

impl Storage {
    /// Asks the cluster, with the credential in `file`.
    pub fn read(file: &str) -> Result<Storage> {
        let credential = connection::credential(Path::new(file))?;
        let status =
            connection::runtime()?.block_on(async { Admin::new(&credential, None)?.status().await })?;
        let hosts: BTreeSet<_> = status.map.bricks.values().map(|brick| &brick.host).collect();
        Ok(Storage {
            namespace_servers: status.servers.len(),
            notes: quorum::notes(&status.servers),
            hosts_with_bricks: hosts.len(),
            copies: status.map.replicas,
        })
    }

    /// Whether the data has one copy, and another host could hold a second.
    pub fn lacks_copy(&self) -> bool {
        self.copies == 1 && self.hosts_with_bricks > 1
    }
}

/// Prints the state of the cluster. The first host also prints a token while servers are missing.
pub fn print(is_first: bool) -> Result<()> {
    let can_administer = Path::new(ADMIN_CREDENTIAL).exists();
    let storage = Storage::read(if can_administer { ADMIN_CREDENTIAL } else { CLIENT_CREDENTIAL })?;
    println!(
        "\nThe cluster has {}, and keeps {} of the data on {}.",
        counted(storage.namespace_servers, "namespace server", "namespace servers"),
        counted(storage.copies, "copy", "copies"),
        counted(storage.hosts_with_bricks, "host", "hosts"),
    );
    if storage.lacks_copy() {
        println!(
            "For a second copy, run on a host with a namespace server: brickyard pool set default --copies 2"
        );
    }
    let missing = NAMESPACE_SERVERS.saturating_sub(storage.namespace_servers);
    storage.notes.iter().for_each(|note| println!("Warning: {note}"));
    if missing == 0 && storage.copies > 1 && storage.notes.is_empty() {
        println!("It survives the loss of one host once `brickyard status` on a server says healthy.");
    }
    if missing > 0 && is_first {
        let invitation =
            Invitation::create(Path::new(ADMIN_CREDENTIAL), missing.try_into()?, TOKEN_LIFETIME, true)?;
        let servers = counted(missing, "more server", "more servers");
        println!("Next, run this on {servers} within an hour:");
        println!("  brickyard join - --disk DEVICE --format");
        println!("It asks for this token. Keep it secret.");
        println!("  {invitation}");
    } else if missing > 0 {
        println!(
            "It takes three to survive the loss of one. Next, run `brickyard join` on a host with a disk, with a \
             token from `brickyard token host`."
        );
    } else {
        println!("To add a user: brickyard user add NAME --ssh-key FILE");
    }
    if storage.hosts_with_bricks == 0 {
        println!("Then run `brickyard setup` here again, for the mount and the scheduler.");
    }
    Ok(())
}
