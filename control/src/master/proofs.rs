//! Makes the proof of a request's sender compulsory once the cluster version allows it.
//!
//! 1. Below that version, the commands of release 0.2.0 keep working.
//! 2. A request that waits when the version rises is still taken (`proofs_are_required_after_the_finalization`).

use std::time::{Duration, Instant};

use files::{Result, version};
use queue::claims;

use super::Master;

/// The longest wait for the earlier requests. A flood of new ones must not keep proofs optional.
const DRAIN_MAX: Duration = Duration::from_secs(600);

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
