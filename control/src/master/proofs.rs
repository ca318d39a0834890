//! Makes the proof of a request's sender compulsory once the cluster version allows it.
//!
//! 1. Below that version, the commands of release 0.2.0 keep working.
//! 2. A request that waits when the version rises is still taken (`proofs_are_required_after_the_finalization`).
//! 3. The finalization shuts out masters of 0.2.0, which check no proofs, even if no master runs
//!    (`old_masters_are_shut_out_only_under_the_lock`).

use std::path::Path;
use std::time::{Duration, Instant};

use files::disk::Disk;
use files::layout::Layout;
use files::{Result, version};
use ha::attributes::Reach;
use ha::held::Terms;
use queue::claims;

use super::Master;
use super::process::{LOCK_POLL, contender};

/// The longest wait for the earlier requests. A flood of new ones must not keep proofs optional.
const DRAIN_MAX: Duration = Duration::from_secs(600);
/// A master may break the lock of a finalization that has been silent for this long.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// How far this master has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Proofs {
    /// It has not seen the version yet.
    Optional,
    /// It takes the requests that were waiting at that time.
    Draining {
        since: Instant,
    },
    Required,
}

impl Master {
    /// Takes the next step. The round's decisions must be durable.
    pub(super) fn follow_cluster_version(&mut self, now: Instant) -> Result<()> {
        match self.proofs {
            Proofs::Optional if version::allows(self.layout.root(), version::PROOFS)? => {
                claims::raise_format(&self.disk, &self.layout)?;
                // The files may have settings that were refused so far.
                self.read_settings()?;
                if self.layout.requires_proofs()? {
                    self.proofs = Proofs::Required;
                } else {
                    self.incoming.begin_listing()?;
                    self.vms.requests.begin_listing()?;
                    self.proofs = Proofs::Draining { since: now };
                }
            }
            Proofs::Draining { since }
                if !(self.incoming.has_more() || self.vms.requests.has_more())
                    || now >= since + DRAIN_MAX =>
            {
                self.layout.require_proofs()?;
                tracing::info!("the upgrade is finalized, so every request now needs a proof of its sender");
                self.proofs = Proofs::Required;
            }
            Proofs::Optional | Proofs::Draining { .. } | Proofs::Required => {}
        }
        Ok(())
    }
}

/// Raises the format of `jobs/first-id` after a finalization, or waits for the active master to do so. Returns `false` if
/// the old format is still there after `within`.
///
/// # Errors
/// The control directory cannot be read or written.
pub fn shut_out_old_masters(root: &Path, within: Duration) -> Result<bool> {
    let (layout, begun) = (Layout::new(root), Instant::now());
    // The masters could not open a lock file that another user has created.
    let may_lock = rustix::process::geteuid().as_raw() == layout.administrator()?;
    loop {
        if may_lock && !claims::is_format_raised(&layout)? && version::allows(root, version::PROOFS)? {
            let held = contender(&layout)?.try_take(Terms::with_heartbeat(Reach::Process, LOCK_TIMEOUT))?;
            if held.is_some() {
                claims::raise_format(&Disk::default(), &layout)?;
            }
        }
        let is_raised = claims::is_format_raised(&layout)?;
        if is_raised || begun.elapsed() >= within {
            return Ok(is_raised);
        }
        std::thread::sleep(LOCK_POLL);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::testing::cluster;

    #[test]
    fn old_masters_are_shut_out_only_under_the_lock() {
        let (_dir, layout) = cluster();
        let shut_out = || shut_out_old_masters(layout.root(), Duration::ZERO).unwrap();
        version::simulate(layout.root(), 3).unwrap();
        claims::set_first_id(&Disk::default(), &layout, 7).unwrap();
        assert!(!shut_out());

        version::simulate(layout.root(), 4).unwrap();
        let terms = Terms::without_heartbeat(Reach::Process);
        let held = contender(&layout).unwrap().try_take(terms).unwrap().unwrap();
        assert!(!shut_out());
        drop(held);
        assert!(shut_out());
        assert_eq!(claims::first_id(&layout).unwrap(), 7);
    }
}
