//! The daemon that runs on every node.
//!
//! At its start it updates `/etc/hosts` and the accounts, runs the group's post-boot script once for each boot, and
//! enables the queues that were disabled for a reboot. Then it follows changes and carries out requests.

mod accounts;
mod actions;
mod post_boot;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use files::Stop;
use files::rollback::Rollbacks;
use files::watch::{Changes, Interest, Watch};
use ha::presence::Presence;

use crate::exec::Exchange;
use crate::inventory::{Inventory, Node};
use crate::presence::Boot;
use crate::records::{self, Version};
use crate::users::local::{self, Hosts};
use crate::{Site, hold, hosts_file, users};

/// Where the installer notes the name of the image.
pub(crate) const IMAGE_FILE: &str = "etc/brickyard/image";
const BOOT_ID: &str = "proc/sys/kernel/random/boot_id";

/// The machine that the daemon manages.
#[derive(Debug, Clone)]
pub struct Machine {
    /// Its name in the cluster.
    pub host: String,
    /// Its root directory.
    pub sysroot: PathBuf,
    /// The program that stops its units, reboots it and powers it off.
    pub systemctl: PathBuf,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Dir {
    Nodes,
    Users,
    Commands,
}

/// A daemon that has done its work at the start.
#[derive(Debug)]
pub struct Daemon {
    site: Site,
    machine: Machine,
    stop: Stop,
    watch: Watch<Dir>,
    boot: Boot,
    /// Shows other processes that the daemon runs.
    lock: Option<File>,
    /// Shows the health check, which any user can run, that the daemon makes progress.
    entry: Option<Presence>,
    /// When the directories of nodes and users had last changed at the last successful sync.
    synced: Option<[SystemTime; 2]>,
    /// When the files of the host's users had last changed at the last sync.
    local_times: [Option<SystemTime>; 4],
    /// The rollbacks at the last announcement.
    rollbacks: Option<Rollbacks>,
}

fn modified(dir: &Path) -> Result<SystemTime> {
    dir.metadata()
        .and_then(|found| found.modified())
        .with_context(|| format!("cannot read {}", dir.display()))
}

impl Daemon {
    /// Prepares the machine for jobs.
    ///
    /// # Errors
    /// The filesystem fails.
    pub fn start(site: Site, machine: Machine, stop: Stop) -> Result<Daemon> {
        let mut watch = Watch::new(stop.clone());
        watch.add(&site.nodes(), Dir::Nodes, Interest::Everything);
        watch.add(&site.users(), Dir::Users, Interest::Everything);
        watch.add(&site.commands(), Dir::Commands, Interest::Arrivals);
        let line = |path| anyhow::Ok(records::text(&machine.sysroot.join(path))?.trim().to_owned());
        let (id, image) = (line(BOOT_ID)?, Some(line(IMAGE_FILE)?).filter(|name| !name.is_empty()));
        if Rollbacks::read(site.root())?.is_pending() {
            records::remove_if_lost(&site.boot(&machine.host))?;
        }
        let earlier = records::load::<Boot>(&site.boot(&machine.host))?.filter(|earlier| earlier.id == id);
        let boot =
            Boot { version: Version, id, image, protocol: Some(files::version::PROGRAM), ..Boot::default() };
        let mut daemon = Daemon {
            site,
            machine,
            stop,
            watch,
            boot,
            lock: None,
            entry: None,
            synced: None,
            local_times: [None; 4],
            rollbacks: None,
        };
        daemon.sync();
        // A restart of the daemon repeats only a script that has failed.
        if earlier.is_none_or(|earlier| earlier.post_boot_error.is_some()) {
            daemon.boot.post_boot_error = daemon.post_boot().err().map(|error| format!("{error:#}"));
        }
        if let Some(error) = &daemon.boot.post_boot_error {
            tracing::error!(error, "the post-boot script has failed");
        }
        daemon.announce()?;
        Ok(daemon)
    }

    /// Shows that the machine has booted. A rollback of the namespace takes that back, so it is repeated after each.
    fn announce(&mut self) -> Result<()> {
        let site = &self.site;
        let host = &self.machine.host;
        let rollbacks = Rollbacks::read(site.root())?;
        // The rebuild discards the commands that wait for the master.
        if self.boot.post_boot_error.is_none() && !rollbacks.is_pending() {
            hold::release_after_boot(site, host, &self.boot.id)?;
        }
        records::store(&site.boot(host), &self.boot)?;
        records::remove(&site.report(host))?;
        self.renew_lock()?;
        self.renew_entry()?;
        self.rollbacks = Some(rollbacks);
        Ok(())
    }

    fn post_boot(&self) -> Result<()> {
        let Some(node) = Node::load(&self.site, &self.machine.host)? else { return Ok(()) };
        post_boot::run(&self.site, &node, &self.machine.sysroot, &self.stop)
    }

    /// Takes the lock if it is free. It is free when the mount has lost it, or the previous boot's has run out.
    fn renew_lock(&mut self) -> Result<()> {
        self.lock = records::try_lock(&self.site.daemon_lock(&self.machine.host))?.or(self.lock.take());
        Ok(())
    }

    /// After a failure, the next call enters again.
    fn renew_entry(&mut self) -> Result<()> {
        let mut entry = self.entry.take().map_or_else(|| self.site.enter_daemon(&self.machine.host), Ok)?;
        entry.renew()?;
        entry.touch()?;
        self.entry = Some(entry);
        Ok(())
    }

    fn update_hosts(&self) -> Result<()> {
        let path = self.machine.sysroot.join("etc/hosts");
        let old = records::text(&path)?;
        let new = hosts_file::merge(&old, &Inventory::load(&self.site)?.nodes);
        if new == old { Ok(()) } else { Ok(files::access::replace(&path, new.as_bytes(), 0o644)?) }
    }

    fn times(&self) -> Result<[SystemTime; 2]> {
        Ok([modified(&self.site.nodes())?, modified(&self.site.users())?])
    }

    fn local_times(&self) -> [Option<SystemTime>; 4] {
        local::FILES.map(|file| modified(&self.machine.sysroot.join(file)).ok())
    }

    /// Notes the host's own users for `user add`, and marks the host for the health check if they clash with an account.
    fn report_users(&mut self) -> Result<()> {
        let accounts = users::list(&self.site)?;
        let mut own = Hosts::only(&self.machine.host, &self.machine.sysroot, &accounts)?;
        let has_clash = own.admit(&accounts).is_err();
        self.boot.local_ids = own.0.pop().map(|(_, ids)| ids);
        self.site.mark_clash(&self.machine.host, has_clash)
    }

    /// Updates `/etc/hosts` and the accounts. A failure is kept for `node list`, and the next scan tries again.
    fn sync(&mut self) {
        self.local_times = self.local_times();
        let outcome = self.times().and_then(|times| {
            let note = self.update_hosts().and(accounts::sync(&self.site, &self.machine.sysroot));
            let reported = self.report_users();
            note.and_then(|note| reported.map(|()| (times, note)))
        });
        let (synced, error) = match outcome {
            // A save in place does not change the times of the directories.
            Ok((times, note)) => ((!files::saved::is_awaited()).then_some(times), note),
            Err(error) => (None, Some(format!("{error:#}"))),
        };
        if let Some(error) = error.as_ref().filter(|error| Some(*error) != self.boot.sync_error.as_ref()) {
            tracing::warn!(error, "cannot update the accounts or /etc/hosts");
        }
        (self.synced, self.boot.sync_error) = (synced, error);
    }

    fn handle(&mut self, changes: &Changes<Dir>) -> Result<()> {
        if changes.scan && self.rollbacks != Some(Rollbacks::read(self.site.root())?) {
            self.announce()?;
        }
        if changes.scan || self.lock.is_none() {
            self.renew_lock()?;
        }
        if changes.scan {
            self.renew_entry()?;
        }
        if changes.touches(&Dir::Commands) {
            for name in records::names(&self.site.commands())? {
                actions::begin(Exchange(self.site.commands().join(name)), &self.machine)?;
            }
        }
        let is_reported = [Dir::Nodes, Dir::Users].iter().any(|dir| changes.names.contains_key(dir));
        let has_new_users = self.local_times != self.local_times();
        if is_reported || has_new_users || (changes.scan && self.synced != Some(self.times()?)) {
            let before = self.boot.clone();
            self.sync();
            if self.boot != before {
                records::store(&self.site.boot(&self.machine.host), &self.boot)?;
            }
        }
        Ok(())
    }

    /// Serves until the stop token is set. It outlasts failures of the mount.
    pub fn run(mut self) {
        let (mut changes, mut last_error) = (Changes { scan: true, ..Changes::default() }, None);
        while !self.stop.is_set() {
            let error = self.handle(&changes).err().map(|error| format!("{error:#}"));
            if let Some(error) = error.as_ref().filter(|error| Some(*error) != last_error.as_ref()) {
                tracing::warn!(error, "cannot use the control directory");
            }
            changes = self.watch.wait(Duration::from_secs(1), &[]);
            changes.scan |= error.is_some();
            last_error = error;
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use files::layout::Layout;

    use super::*;
    use crate::users::tests::{account, store};

    #[test]
    fn a_clash_that_arises_later_is_reported_until_it_is_mended() {
        let ((_dir, site), root) = (crate::site::tests::site(), tempfile::tempdir().unwrap());
        std::fs::create_dir(root.path().join("etc")).unwrap();
        let ann = [account("by-ann", 52001)];
        store(&site, &ann[0]);
        let passwd = root.path().join("etc/passwd");
        let own = "by-ann:x:52001:100::/home/by-ann:/bin/sh\n";
        std::fs::write(&passwd, own).unwrap();
        let machine =
            Machine { host: "n1".into(), sysroot: root.path().to_owned(), systemctl: "false".into() };
        let mut daemon = Daemon::start(site.clone(), machine, Stop::new()).unwrap();
        for (more, clashes) in [("bob:x:52001:100::/:/bin/sh\n", 1), ("", 0)] {
            std::fs::write(&passwd, format!("{own}{more}")).unwrap();
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(clashes as u64);
            File::open(&passwd).unwrap().set_modified(time).unwrap();
            daemon.handle(&Changes::default()).unwrap();
            assert_eq!(Hosts::reported(&site).unwrap().clashes(&ann).len(), clashes);
            assert_eq!(records::names(&Layout::new(site.root()).clashes()).unwrap().len(), clashes);
        }
    }
}
