//! The degraded read-only mode, for a namespace without a leader, as when two of its three servers are lost.
//! A client has it only with [`ClientConfig::reads_stale`](crate::ClientConfig). Any other client waits for a leader.
//!
//! A remaining server cannot know whether the others are down or continue without it, so it never replies as a leader.
//! It serves stale reads through separate requests, and so do bricks that have lost the namespace. They return the
//! state as of their last contact with the others.
//!
//! ```text
//! has a leader ── no renewal for LEADERLESS_AFTER, and no server reports a leader ──> read-only
//!      ^                                                                                  │
//!      └─ a server reports a leader, a renewal or change succeeds, or a stale read fails ─┘
//! ```
//!
//! 1. The client makes no stale read while it can find a server that leads or has contact with a leader. It keeps
//!    searching for one.
//! 2. A change is rejected at once only if it has not been sent. One that was sent may still be applied, and waits as
//!    usual.
//! 3. The client keeps earlier writes and closes, and sends them when there is a leader again. It does the same for
//!    files opened meanwhile.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::Instant;
use wire::id::{CallSeq, MapEpoch};
use wire::map::ClusterMap;
use wire::meta::{
    Access, ClusterReply, ClusterRequest, Downtime, FileState, FsReply, FsRequest, LeaseRequest, MetaCall,
    MetaProtocol, MetaReply, MetaRequest,
};
use wire::net::{CallError, Endpoint};
use wire::status::{FsError, Status};

use super::Rpc;
use crate::error::Error;
use crate::metrics::add;

/// The client searches for a leader when the session has not been renewed for this long. It exceeds the renewal
/// interval.
const DOUBT_AFTER: Duration = Duration::from_secs(4);
/// How often.
const ASK_EVERY: Duration = Duration::from_secs(1);
/// Longest wait for their answers.
const PATIENCE: Duration = Duration::from_millis(1500);
/// The namespace counts as leaderless after this time without a renewal,
const LEADERLESS_AFTER: Duration = Duration::from_secs(20);
/// if no reply has indicated a leader for this long.
const ASKED_FOR: Duration = Duration::from_secs(5);

/// The server for stale reads, while there is no leader.
#[derive(Debug, Default)]
pub(crate) struct Leaderless(Mutex<Option<Endpoint>>);

impl Leaderless {
    pub(super) fn with(server: Option<Endpoint>) -> Leaderless {
        Leaderless(Mutex::new(server))
    }
}

/// A server that is partitioned from the others.
#[derive(Debug)]
struct Left {
    member: Endpoint,
    away: Downtime,
    /// The last entry of the log.
    has: u64,
    map: Option<Box<ClusterMap>>,
}

/// The quorum status according to one server, or to all of them.
#[derive(Debug)]
enum Said {
    /// There is or may be a leader.
    Led,
    /// There is no leader.
    Left(Left),
    /// Nothing.
    Nothing,
}

fn call(request: MetaRequest) -> MetaCall {
    MetaCall { session: None, seq: CallSeq(0), answered_below: CallSeq(0), request }
}

/// Whether a request only opens a file for reading or asks for its state.
pub(crate) fn reads_file(request: &FsRequest) -> bool {
    use LeaseRequest::{Open, Read};
    matches!(request, FsRequest::Lease(Read { .. } | Open { access: Access::Read | Access::Execute, .. }))
}

/// The reply to such a request, made from a stale read. Its versions are older than any that the client knows.
fn as_file(reply: FsReply) -> FsReply {
    let (attr, inline) = match reply {
        FsReply::InlineFile { attr, data: content, .. } => (attr, Some(content)),
        FsReply::Attr(attr) => (attr, None),
        other => return other,
    };
    FsReply::File(Box::new(FileState { inline, ..FileState::of(attr) }))
}

impl Rpc {
    /// Asks all servers whether there is a leader. Of the partitioned servers, it returns the most advanced one.
    async fn ask_who_leads(&self, map: MapEpoch) -> Said {
        let members = self.members.known().into_iter();
        let mut asked: JoinSet<Said> = members.map(|member| self.hears(member, map)).collect();
        let mut most = None;
        while let Some(said) = asked.join_next().await {
            match said {
                Ok(Said::Led) => return Said::Led,
                Ok(Said::Left(left)) if most.as_ref().is_none_or(|most: &Left| most.has < left.has) => {
                    most = Some(left);
                }
                Ok(Said::Left(_) | Said::Nothing) | Err(_) => {}
            }
        }
        most.map_or(Said::Nothing, Said::Left)
    }

    fn hears(&self, member: Endpoint, map: MapEpoch) -> impl Future<Output = Said> + Send + 'static {
        let net = self.net.clone();
        async move {
            let call = call(MetaRequest::Cluster(ClusterRequest::QuorumStatus { map }));
            let until = Instant::now() + PATIENCE;
            match net.request::<MetaProtocol>(&member, &call, Bytes::new(), until).await {
                Ok((
                    MetaReply::Cluster(ClusterReply::QuorumStatus {
                        partitioned: Some(away),
                        applied: has,
                        map,
                    }),
                    _,
                )) => has.map_or(Said::Nothing, |has| Said::Left(Left { member, away, has, map })),
                Ok(_) | Err(CallError::Status(_)) => Said::Led,
                Err(_) => Said::Nothing,
            }
        }
    }
}

impl Rpc {
    /// Whether the namespace has no leader, so that the client is read-only.
    pub(crate) fn is_leaderless(&self) -> bool {
        self.leaderless.0.lock().is_some()
    }

    /// Whether a program may change something now.
    ///
    /// # Errors
    /// [`FsError::ReadOnly`] while there is no leader.
    pub(crate) fn may_change(&self) -> Result<(), Error> {
        if self.is_leaderless() { Err(FsError::ReadOnly.into()) } else { Ok(()) }
    }

    /// The same for a request that was not sent yet. Requests that complete earlier operations wait for a leader.
    pub(crate) fn may_ask(&self, request: &FsRequest) -> Result<(), Error> {
        use FsRequest as F;
        match request {
            F::Lock(_) | F::TestLock(_) if self.is_leaderless() => Err(FsError::NoLocks.into()),
            F::Lease(_) | F::Unlock { .. } | F::DropLocks { .. } | F::SetAttr { .. } => Ok(()),
            F::FlushDelegated { .. } | F::ReleaseDelegation { .. } | F::ReturnLocks(_) => Ok(()),
            request if request.is_mutation() => self.may_change(),
            _ => Ok(()),
        }
    }

    /// Makes a stale read, if there is no leader and a remaining server replies. Otherwise the request must go to the
    /// leader.
    pub(super) async fn look_back(
        &self,
        request: &FsRequest,
        deadline: Instant,
    ) -> Option<Result<FsReply, Error>> {
        let member = (*self.leaderless.0.lock())?;
        let wants_file = reads_file(request);
        let request = match request.inode() {
            Some(ino) if wants_file => FsRequest::ReadInline { ino },
            _ if request.allows_stale_read() => request.clone(),
            _ => return None,
        };
        add(&self.metrics.meta_calls, 1);
        let until = deadline.min(Instant::now() + self.config.attempt_timeout);
        let call = call(MetaRequest::StaleRead(request));
        match self.net.request::<MetaProtocol>(&member, &call, Bytes::new(), until).await {
            Ok((MetaReply::Fs(reply), _)) => Some(Ok(if wants_file { as_file(reply) } else { reply })),
            Ok(_) => Some(Err(Error::unexpected("the namespace", "a filesystem reply"))),
            Err(error @ CallError::Status(Status::Fs(_) | Status::Denied)) => {
                Some(Err(Error::of_call("the namespace", error)))
            }
            Err(error) => {
                // The server has contact with others again, or is down too.
                tracing::info!(%member, %error, "the namespace server no longer serves stale reads");
                self.leaderless.0.lock().take_if(|asked| *asked == member);
                None
            }
        }
    }

    /// Leaves the read-only mode, because there is a leader.
    pub(super) fn is_led(&self) {
        if self.leaderless.0.lock().take().is_some() {
            tracing::info!(
                "the namespace has a leader or is electing one; files are writable again as soon as it answers"
            );
        }
    }

    fn read_by(&self, left: Left) {
        if let Some(map) = left.map {
            self.session.absorb_map(*map);
        }
        let mut asked = self.leaderless.0.lock();
        if asked.is_none() {
            *asked = Some(left.member);
            let (at, seconds) = (left.member, left.away.ms / 1000);
            let longer = if left.away.at_least { " or longer" } else { "" };
            tracing::warn!(
                "READ-ONLY: most namespace servers are unreachable: nothing can be changed, and reads come from the \
                 server at {at}, which last had contact with the others {seconds} s{longer} ago; start the others \
                 again; `brickyard namespace list` shows which are down, and what to do if they are lost"
            );
        }
    }

    /// Resolves the servers' names whenever the session is not renewed, until the client stops.
    pub(crate) async fn keep_resolving(
        self: Arc<Self>,
        resolve: Arc<dyn Fn() -> Vec<Endpoint> + Send + Sync>,
    ) {
        while self.sleep_unless_stopping(DOUBT_AFTER).await {
            if self.session.unheard_for() < DOUBT_AFTER {
                continue;
            }
            let resolve = resolve.clone();
            tokio::select! {
                found = tokio::task::spawn_blocking(move || resolve()) => match found {
                    Ok(found) if !found.is_empty() => self.members.replace_configured(found),
                    found => tracing::debug!(?found, "no host name of a namespace server resolves"),
                },
                () = self.stopped() => return,
            }
        }
    }

    /// Searches for a leader whenever the session is not renewed, until the client stops.
    pub(crate) async fn keep_looking_for_leaders(self: Arc<Self>) {
        // Since when no leader has been found.
        let mut since: Option<Instant> = None;
        while self.sleep_unless_stopping(ASK_EVERY).await {
            let is_in_doubt = self.session.unheard_for() >= DOUBT_AFTER && self.members.count() > 1;
            let said = if is_in_doubt { self.ask_who_leads(self.map().epoch).await } else { Said::Led };
            if matches!(said, Said::Led) {
                since = None;
                self.is_led();
                continue;
            }
            if matches!(said, Said::Nothing) {
                // Where all start again the first one that answers is not the last one that is left.
                since = None;
                continue;
            }
            let asked_for = since.get_or_insert_with(Instant::now).elapsed();
            if let Said::Left(left) = said
                && asked_for >= ASKED_FOR
                && self.session.unheard_for() >= LEADERLESS_AFTER
            {
                self.read_by(left);
            }
        }
    }
}
