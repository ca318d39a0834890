//! Renews the [`Lease`] of a run that is not rerunnable, and shows its end to the mounts.
//!
//! 1. A lease begins before a moment at which the host was not marked as down, and the mailbox had the run after that
//!    (`a_lease_is_renewed_only_for_a_listed_run_on_a_host_that_is_up`). So it ends before the master gives up the run.
//! 2. It needs neither agent nor master, and a short run reads nothing for it.

use std::path::Path;

use files::clock::uptime;
use files::layout::{Layout, exists};
use files::watch::POLL;
use files::{At, Result};
use ha::failover::{FailoverFile, Lease};
use plan::RunKey;
use queue::mailbox::Mailbox;
use queue::message::DOWN;
use queue::paths::QueuePaths;

use crate::spool::Work;

/// A run's lease, and what its renewal needs.
#[derive(Debug)]
pub(super) struct Renewer {
    lease: Lease,
    /// Not pinned, because the run outlasts a restart of the mount.
    layout: Layout,
    host: String,
    key: RunKey,
    failover: FailoverFile,
    has_warned: bool,
}

impl Renewer {
    /// Puts the run under the lease that the agent has given it, if there is one.
    pub fn begin(work: &Work) -> Result<Option<Renewer>> {
        let Some(lease) = work.lease else { return Ok(None) };
        let layout = Layout::new(Path::new(&work.root));
        let host = work.host.clone();
        let mut renewer = Renewer {
            lease,
            layout,
            host,
            key: work.key,
            failover: FailoverFile::default(),
            has_warned: false,
        };
        renewer.set(lease)?;
        // The run may have waited in the spool.
        renewer.renew_if_due();
        Ok(Some(renewer))
    }

    pub fn is_due(&self) -> bool {
        uptime() >= self.lease.renew_at
    }

    /// Goes on in a thread, because the job's limits must hold while the mount hangs.
    pub fn run_in_background(mut self) {
        let renew = move || {
            loop {
                self.renew_if_due();
                std::thread::sleep(POLL);
            }
        };
        if let Err(error) = std::thread::Builder::new().name("lease".into()).spawn(renew) {
            eprintln!("shepherd: no thread to renew the run's lease: {error}");
        }
    }

    fn renew_if_due(&mut self) {
        if self.is_due()
            && let Err(error) = self.renew()
            && !std::mem::replace(&mut self.has_warned, true)
        {
            eprintln!("shepherd: trying again every second to renew the run's lease: {error}");
        }
    }

    fn renew(&mut self) -> Result<()> {
        self.next_lease()?.map_or(Ok(()), |lease| self.set(lease))
    }

    fn set(&mut self, lease: Lease) -> Result<()> {
        self.lease = lease;
        ha::label::set_deadline(lease.until).at("set the lease of a run in", self.layout.root())
    }

    fn next_lease(&mut self) -> Result<Option<Lease>> {
        self.failover.reload(&self.layout)?;
        let lease = self.failover.now.lease_from_now();
        let assign = self.layout.assign(&self.host);
        let is_wanted = !exists(&assign.join(DOWN))? && Mailbox::read(&assign)?.runs.contains_key(&self.key);
        Ok(is_wanted.then_some(lease))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use files::disk::Disk;
    use queue::mailbox::{Entry, State};

    use super::*;

    #[test]
    fn a_lease_is_renewed_only_for_a_listed_run_on_a_host_that_is_up() {
        let (_dir, layout) = crate::testing::cluster();
        let assign = layout.assign("n");
        std::fs::create_dir_all(&assign).unwrap();
        let key = "1.1.1".parse().unwrap();
        let failover = FailoverFile::default();
        let lease = failover.now.lease_from_now();
        let mut renewer = Renewer { lease, layout, host: "n".into(), key, failover, has_warned: false };
        assert_eq!(renewer.next_lease().unwrap(), None);
        let entry = Entry { state: State::Taken, orders: Default::default(), amendments: Default::default() };
        let mailbox = Mailbox { runs: [(key, entry)].into(), ..Mailbox::default() };
        mailbox.publish(&Disk::default(), &assign).unwrap();
        assert!(renewer.next_lease().unwrap().unwrap().until > lease.until);
        std::fs::write(assign.join(DOWN), "").unwrap();
        assert_eq!(renewer.next_lease().unwrap(), None);
    }
}
