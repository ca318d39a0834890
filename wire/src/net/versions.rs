//! The protocol version of connections.
//!
//! 1. A caller offers its newest version. If the server speaks only an older one, the caller connects again with that
//!    (`programs_agree_on_their_newest_common_version`).
//! 2. Neither side accepts a version below the cluster version. When that rises, servers close older connections, and
//!    begin no further call of them (`raised_cluster_version_ends_old_connections`).
//! 3. A server below the cluster version counts as down, so its callers try another one
//!    (`server_below_the_cluster_version_counts_as_down`).

use std::sync::atomic::Ordering;

use tokio::time::timeout;

use crate::endpoint::Endpoint;
use crate::handshake::{HandshakeRejection, Service};
use crate::net::pool::Link;
use crate::net::{Context, Net, NetError};
use crate::version::OLDEST_VERSION;

impl Context {
    /// The version to offer after a failed attempt to connect, if the server speaks an older one that is still allowed.
    pub(crate) fn fall_back(&self, error: NetError) -> Result<u16, NetError> {
        match error {
            NetError::Refused { to, refusal: HandshakeRejection::OtherVersion { theirs }, explanation }
                if (OLDEST_VERSION..self.config.protocol_version).contains(&theirs) =>
            {
                // This comes before the comparison, so a concurrent rise either sees it or is seen.
                self.has_fallen_back.store(true, Ordering::SeqCst);
                if theirs < *self.cluster_version.borrow() {
                    return Err(NetError::Unreachable { to, detail: explanation });
                }
                Ok(theirs)
            }
            error => Err(error),
        }
    }
}

impl Net {
    /// The newest protocol version that this program speaks.
    pub fn protocol_version(&self) -> u16 {
        self.inner.context.config.protocol_version
    }

    /// The highest cluster version that this program has seen.
    pub fn cluster_version(&self) -> u16 {
        *self.inner.context.cluster_version.borrow()
    }

    /// Records the cluster version of a map. A lower one than before changes nothing.
    pub fn raise_cluster_version(&self, version: u16) {
        if version <= self.cluster_version() {
            return;
        }
        let context = &self.inner.context;
        context.cluster_version.send_modify(|known| *known = version.max(*known));
        if context.has_fallen_back.swap(false, Ordering::SeqCst) {
            self.disconnect();
        }
    }

    /// Connects to a server once, and returns the newest version that both programs speak.
    ///
    /// # Errors
    /// The server cannot be reached, or rejects this program.
    pub async fn common_version(&self, to: &Endpoint, service: Service) -> Result<u16, NetError> {
        let context = &self.inner.context;
        let limit = context.config.connect_timeout;
        match timeout(limit, Link::connect(context, to, service)).await {
            Ok(connected) => connected.map(|(_, version)| version),
            Err(_) => Err(NetError::no_answer(*to, limit)),
        }
    }
}
