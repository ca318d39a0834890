//! Reading while nobody leads the namespace, as when two of its three members are lost.
//!
//! A member that is left can't know whether the others are gone, or go on without it, and answers nobody as if it led. It can be asked for what it has,
//! by calls of their own, and so can bricks that have lost the namespace. All of that is as of when they heard the others last.
//!
//! ```text
//! somebody leads ── not heard for LEADERLESS_AFTER, and all members asked again and again ──> files are only read
//!        ^                                                                                          │
//!        └──────────── any member leads or hears who does, a renewal, a refusal to look back ───────┘
//! ```
//!
//! 1. Nobody is asked for what was while any member can be found that leads, or hears who does. It is looked for one all the time.
//! 2. What would change something is refused at once only if it was not sent before: what was may be done yet, and waits as always.
//! 3. What programs have written and closed before is kept, and told when somebody leads; so is what they have opened meanwhile.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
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
use crate::locked;
use crate::metrics::add;

/// Members are asked who leads when the session was not renewed for so long: longer than renewals are apart.
const DOUBT_AFTER: Duration = Duration::from_secs(4);
/// How often.
const ASK_EVERY: Duration = Duration::from_secs(1);
/// Longest wait for their answers.
const PATIENCE: Duration = Duration::from_millis(1500);
/// After so long without a renewal nobody leads,
const LEADERLESS_AFTER: Duration = Duration::from_secs(20);
/// if for so long no answer has said otherwise.
const ASKED_FOR: Duration = Duration::from_secs(5);

/// Whom to ask for what was, while nobody leads.
#[derive(Debug, Default)]
pub(crate) struct Leaderless(Mutex<Option<Endpoint>>);

/// A member that is cut off from the others.
#[derive(Debug)]
struct Left {
    member: Endpoint,
    away: Downtime,
    /// The last entry of the log.
    has: u64,
    map: Option<Box<ClusterMap>>,
}

/// What a member says, or all of them.
#[derive(Debug)]
enum Said {
    /// Somebody leads, or may.
    Led,
    /// Nobody does.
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
    /// Asks all members whether anybody leads; of those that are cut off the one that has most is told of.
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
    /// Whether nobody leads the namespace, and files are only read.
    pub(crate) fn is_leaderless(&self) -> bool {
        locked(&self.leaderless.0).is_some()
    }

    /// Whether a program may change something now.
    ///
    /// # Errors
    /// [`FsError::ReadOnly`] while nobody leads.
    pub(crate) fn may_change(&self) -> Result<(), Error> {
        if self.is_leaderless() { Err(FsError::ReadOnly.into()) } else { Ok(()) }
    }

    /// The same for a request that was not sent yet. Requests that complete earlier operations wait for a leader.
    pub(crate) fn may_ask(&self, request: &FsRequest) -> Result<(), Error> {
        use FsRequest as F;
        match request {
            F::Lock(_) | F::TestLock(_) if self.is_leaderless() => Err(FsError::NoLocks.into()),
            F::Lease(_) | F::Unlock { .. } | F::DropLocks { .. } | F::SetAttr { .. } => Ok(()),
            F::FlushDelegated { .. } | F::ReleaseDelegation { .. } => Ok(()),
            request if request.is_mutation() => self.may_change(),
            _ => Ok(()),
        }
    }

    /// What was, if nobody leads and a member is left that says it; nothing where whoever leads is to be asked.
    pub(super) async fn look_back(
        &self,
        request: &FsRequest,
        deadline: Instant,
    ) -> Option<Result<FsReply, Error>> {
        let member = (*locked(&self.leaderless.0))?;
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
            Err(CallError::Status(Status::Fs(rule))) => Some(Err(rule.into())),
            Err(error) => {
                // It hears others, or is gone, too.
                tracing::info!(%member, %error, "the namespace server no longer serves stale reads");
                locked(&self.leaderless.0).take_if(|asked| *asked == member);
                None
            }
        }
    }

    /// Somebody leads.
    pub(super) fn is_led(&self) {
        if locked(&self.leaderless.0).take().is_some() {
            tracing::info!(
                "the namespace has a leader or is electing one; files are writable again as soon as it answers"
            );
        }
    }

    fn read_by(&self, left: Left) {
        if let Some(map) = left.map {
            self.session.absorb_map(*map);
        }
        let mut asked = locked(&self.leaderless.0);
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

    /// Looks for somebody who leads whenever the session is not renewed, until the client stops.
    pub(crate) async fn keep_looking_for_leaders(self: Arc<Self>) {
        // Since when nobody was found.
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
