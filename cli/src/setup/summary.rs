//! The last lines of `setup` and `join`: what the cluster survives, and the next step.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::invitation::Invitation;
use super::plan::{NAMESPACE_SERVERS, TOKEN_LIFETIME};
use super::present::{ADMIN_CREDENTIAL, CLIENT_CREDENTIAL};
use crate::connect::connection::{self, Admin};
use crate::term::show::counted;

/// The longest wait for the leader to notice the second disk.
const SECOND_COPY_WAIT_LIMIT: Duration = Duration::from_secs(10);
const POLL_PERIOD: Duration = Duration::from_millis(200);

/// The cluster's redundancy.
pub struct Storage {
    namespace_servers: usize,
    /// What is wrong with those, with the remedies.
    notes: Vec<String>,
    pub hosts_with_bricks: usize,
    /// Of the pool `default`.
    copies: u8,
    /// Whether that pool is about to get its second copy, or will with another disk.
    awaits_second_disk: bool,
    /// Whether the administrator has accepted a lack of redundancy.
    pub accepts_risk: bool,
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
            notes: health::servers::notes(&status.servers),
            hosts_with_bricks: hosts.len(),
            copies: status.map.replicas,
            awaits_second_disk: *status.desired.awaits_second_disk,
            accepts_risk: status
                .desired
                .accepted
                .iter()
                .any(|finding| finding.starts_with(<&str>::from(health::Kind::NoRedundancy))),
        })
    }

    /// Prints it, with what is wrong with the namespace servers.
    pub fn print(&self) {
        println!(
            "\nThe cluster has {}, and keeps {} of the data on {}.",
            counted(self.namespace_servers, "namespace server", "namespace servers"),
            counted(self.copies, "copy", "copies"),
            counted(self.hosts_with_bricks, "host", "hosts"),
        );
        if self.awaits_second_disk {
            println!("The data gets a second copy as soon as the cluster has a second disk.");
        } else if self.copies == 1 && self.hosts_with_bricks > 1 {
            println!(
                "For a second copy, run on a host with a namespace server: brickyard pool set default --copies 2"
            );
        }
        self.notes.iter().for_each(|note| println!("Warning: {note}"));
    }
}

/// Prints the state of the cluster. The first host also prints a token while servers are missing.
pub fn print(is_first: bool) -> Result<()> {
    let can_administer = Path::new(ADMIN_CREDENTIAL).exists();
    let read = || Storage::read(if can_administer { ADMIN_CREDENTIAL } else { CLIENT_CREDENTIAL });
    let mut storage = read()?;
    let start = Instant::now();
    while storage.awaits_second_disk
        && storage.hosts_with_bricks > 1
        && start.elapsed() < SECOND_COPY_WAIT_LIMIT
    {
        std::thread::sleep(POLL_PERIOD);
        storage = read()?;
    }
    storage.print();
    let missing = NAMESPACE_SERVERS.saturating_sub(storage.namespace_servers);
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
