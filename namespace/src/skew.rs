//! Finds the machines whose system clocks are off. Mounts report their offsets from the leader, and the leader measures
//! those of the other namespace servers.
//!
//! 1. The reference is the median of all machines, so a leader with a wrong clock is named itself
//!    (`the_minority_is_named`).

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use wire::id::{CallSeq, SessionId};
use wire::meta::{
    ClockSkew, ClusterReply, ClusterRequest, MetaCall, MetaProtocol, MetaReply, MetaRequest, SessionStatus,
    Timestamp,
};
use wire::net::Endpoint;
use wire::status::Status;
use wire::version::Added;

use crate::coherence::Coherence;
use crate::context::Context;
use crate::context::stop::{Stop, stopped};

/// A smaller offset is not reported.
const TOLERANCE_MS: u64 = 1000;
/// The pause between two measurements of the other servers, and the timeout of one.
const INTERVAL: Duration = Duration::from_secs(5);

/// The offset of each machine's clock from the leader's, in milliseconds.
pub(crate) struct Skew {
    ctx: Arc<Context>,
    coherence: Arc<Coherence>,
    sessions: Mutex<HashMap<SessionId, i64>>,
    servers: Mutex<Vec<(Endpoint, i64)>>,
}

impl Skew {
    pub(crate) fn new(ctx: Arc<Context>, coherence: Arc<Coherence>) -> Self {
        Self { ctx, coherence, sessions: Mutex::default(), servers: Mutex::default() }
    }

    /// Forgets the offsets of an earlier term.
    pub(crate) fn reset(&self) {
        self.sessions.lock().clear();
        self.servers.lock().clear();
    }

    /// Reads this server's clocks, and records the offset that a mount reports.
    pub(crate) fn serve(
        &self,
        session: Option<SessionId>,
        offset_ms: Option<i64>,
    ) -> Result<ClusterReply, Status> {
        if session.is_some() {
            self.ctx.check_leader()?;
            self.record(self.coherence.session(session)?, offset_ms);
        }
        Ok(ClusterReply::Clock(Added(self.ctx.read_clock())))
    }

    /// Records the offset that a mount reports.
    pub(crate) fn record(&self, session: SessionId, offset_ms: Option<i64>) {
        self.sessions.lock().extend(offset_ms.map(|offset| (session, offset)));
    }

    /// The machines whose clocks are off.
    pub(crate) fn machines(&self, sessions: &[SessionStatus]) -> Vec<ClockSkew> {
        let mut offsets = BTreeMap::new();
        let reported = self.sessions.lock();
        for status in sessions.iter().filter(|status| status.is_alive) {
            offsets.extend(reported.get(&status.session).map(|offset| (status.host.clone(), *offset)));
        }
        let name =
            |server: &Endpoint| server.address().map_or(server.to_string(), |address| address.to_string());
        offsets.extend(self.servers.lock().iter().map(|(server, offset)| (name(server), *offset)));
        outliers(offsets)
    }

    /// Measures the other servers and forgets ended sessions, while this server leads.
    pub(crate) async fn run(self: Arc<Self>, mut stop: Stop) {
        let rounds = async {
            loop {
                let servers = self.ctx.servers();
                let (own, others): (Vec<_>, Vec<_>) = servers.into_iter().partition(|server| server.leads);
                let measured = join_all(others.iter().map(|server| self.measure(server.endpoint))).await;
                let own = own.iter().map(|server| (server.endpoint, 0));
                *self.servers.lock() = own.chain(measured.into_iter().flatten()).collect();
                self.sessions.lock().retain(|session, _| self.coherence.session(Some(*session)).is_ok());
                sleep(INTERVAL).await;
            }
        };
        tokio::select! {
            () = rounds => {}
            () = stopped(&mut stop) => {}
        }
    }

    /// The offset of a server. One that does not answer has none, and the status shows it as down.
    async fn measure(&self, server: Endpoint) -> Option<(Endpoint, i64)> {
        let request = MetaRequest::Cluster(ClusterRequest::Clock(Added(None)));
        let call = MetaCall { session: None, seq: CallSeq(0), answered_below: CallSeq(0), request };
        let (asked, deadline) = (Timestamp::now(), Instant::now() + INTERVAL);
        match self.ctx.net.request::<MetaProtocol>(&server, &call, Bytes::new(), deadline).await {
            Ok((MetaReply::Cluster(ClusterReply::Clock(Added(reading))), _)) => {
                Some((server, -reading.offset_ms(asked, Timestamp::now())))
            }
            _ => None,
        }
    }
}

/// The machines that differ from the median. Of two medians, the one closer to the leader's clock counts.
fn outliers(offsets: BTreeMap<String, i64>) -> Vec<ClockSkew> {
    let mut sorted: Vec<i64> = offsets.values().copied().collect();
    sorted.sort_unstable();
    let middle = [sorted.len().saturating_sub(1) / 2, sorted.len() / 2];
    let medians = middle.into_iter().filter_map(|at| sorted.get(at).copied());
    let median = medians.min_by_key(|offset| offset.unsigned_abs()).unwrap_or(0);
    let skew =
        |(machine, offset): (String, i64)| ClockSkew { machine, offset_ms: offset.saturating_sub(median) };
    offsets.into_iter().map(skew).filter(|skew| skew.offset_ms.unsigned_abs() >= TOLERANCE_MS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_minority_is_named() {
        let named = |offsets: &[(&str, i64)]| {
            let found =
                outliers(offsets.iter().map(|(name, offset)| ((*name).to_owned(), *offset)).collect());
            found.iter().map(|skew| format!("{} {}", skew.machine, skew.offset_ms)).collect::<Vec<_>>()
        };
        assert!(named(&[]).is_empty() && named(&[("leader", 0), ("a", 999), ("b", -999)]).is_empty());
        assert_eq!(named(&[("leader", 0), ("a", -5000)]), ["a -5000"]);
        assert_eq!(named(&[("leader", 0), ("a", 5000)]), ["a 5000"]);
        assert_eq!(named(&[("leader", 0), ("a", -5000), ("b", -5010)]), ["leader 5000"]);
    }
}
