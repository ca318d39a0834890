//! Takes calls for the bricks of a process and hands them to their verbs.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};

use bytes::Bytes;
use tokio::time::timeout;
use wire::brick::{BrickCall, BrickProtocol, BrickReply, BrickRequest, Extent};
use wire::id::{BrickId, MapEpoch};
use wire::meta::BrickReport;
use wire::net::typed::Answered;
use wire::net::{Arriving, BoxFuture, CutShort, Peer, Role, TypedHandler};
use wire::status::Status;

use crate::background::scrub;
use crate::brick::Brick;
use crate::config::FEED_DEADLINE;
use crate::ops::feed::{self, Fed, Windows};
use crate::ops::{
    change, dropping, forward, inspect, look_back, mend, patch, read, relay, settle, survey, trim,
};

/// How a brick of this process is.
#[derive(Clone)]
pub enum Seat {
    /// Not open yet, or stopping: callers are to come again.
    Away,
    /// It answers.
    Open(Arc<Brick>),
    /// Its disk failed, and it was closed; the last it said of itself.
    Failed(BrickReport),
}

/// The bricks that answer at one endpoint.
pub struct Server {
    seats: RwLock<BTreeMap<BrickId, Seat>>,
    windows: Windows,
}

impl Server {
    /// A server of these bricks, with nobody there yet.
    pub fn new(bricks: impl IntoIterator<Item = BrickId>) -> Server {
        Server {
            seats: RwLock::new(bricks.into_iter().map(|brick| (brick, Seat::Away)).collect()),
            windows: Windows::default(),
        }
    }

    /// Calls to a brick are answered by this from now on.
    pub fn seat(&self, brick: BrickId, seat: Seat) {
        self.seats.write().unwrap_or_else(PoisonError::into_inner).insert(brick, seat);
    }

    /// Calls to a brick are answered as those to one that was never here.
    pub fn leave(&self, brick: BrickId) {
        self.seats.write().unwrap_or_else(PoisonError::into_inner).remove(&brick);
    }

    /// How each is.
    pub fn seats(&self) -> Vec<(BrickId, Seat)> {
        let seats = self.seats.read().unwrap_or_else(PoisonError::into_inner);
        seats.iter().map(|(brick, seat)| (*brick, seat.clone())).collect()
    }

    /// Those that are open.
    pub fn open(&self) -> Vec<Arc<Brick>> {
        let open = |(_, seat)| if let Seat::Open(brick) = seat { Some(brick) } else { None };
        self.seats().into_iter().filter_map(open).collect()
    }

    /// The brick that a call is for, if it answers and the caller may ask this.
    fn brick_for(&self, peer: &Peer, call: &BrickCall) -> Result<Arc<Brick>, Status> {
        let brick = match self.seats.read().unwrap_or_else(PoisonError::into_inner).get(&call.brick) {
            Some(Seat::Open(brick)) => brick.clone(),
            Some(Seat::Away) => return Err(Status::Busy),
            Some(Seat::Failed(_)) => return Err(Status::DiskFailed),
            None => return Err(Status::WrongMember),
        };
        let role = peer.identity.role;
        if !permitted(role, &call.request) {
            tracing::info!(brick = %brick.id, %role, from = peer.address, "refused a call of this role");
            return Err(Status::Forbidden);
        }
        Ok(brick)
    }
}

/// Whether a holder of this role may ask for this.
pub(crate) fn permitted(role: Role, request: &BrickRequest) -> bool {
    use BrickRequest as R;
    let anybody = matches!(role, Role::Client | Role::Admin | Role::Brick | Role::Namespace);
    match request {
        R::Read { .. }
        | R::Commit
        | R::Extents { .. }
        | R::List { .. }
        | R::ListFile { .. }
        | R::LookBack { .. }
        | R::Ping => anybody,
        // From a brick: one that hands on what a client asked, who was looked at there.
        R::Change { .. } => matches!(role, Role::Client | Role::Admin | Role::Brick),
        // What is handed on is looked at when it has been understood.
        R::Relay { .. } => matches!(role, Role::Client | Role::Admin),
        R::Forward { .. }
        | R::Feed { .. }
        | R::Patch { .. }
        | R::Drop { .. }
        | R::Spent { .. }
        | R::IsBuried { .. }
        | R::ReadCopy { .. }
        | R::ReadLeft { .. }
        | R::Pieces { .. }
        | R::Digests { .. }
        | R::Survey { .. }
        | R::Mend { .. }
        | R::Settled { .. } => role == Role::Brick,
        // From the administrator: whose copy counts is the head's to say all the same.
        R::Level { .. } => matches!(role, Role::Brick | Role::Admin),
        R::Trim { .. } | R::Files { .. } => matches!(role, Role::Namespace | Role::Admin),
        R::Scrub { .. } | R::Verify { .. } => matches!(role, Role::Admin | Role::Brick | Role::Namespace),
    }
}

impl TypedHandler<BrickProtocol> for Server {
    fn handle(
        self: Arc<Self>,
        peer: Arc<Peer>,
        call: BrickCall,
        payload: Bytes,
    ) -> BoxFuture<'static, Answered<BrickProtocol>> {
        let answer = self.handle_arriving(peer, call, payload.into());
        // What came whole is not cut short.
        Box::pin(async { answer.await.unwrap_or((Err(Status::Malformed), Bytes::new())) })
    }

    fn handle_arriving(
        self: Arc<Self>,
        peer: Arc<Peer>,
        call: BrickCall,
        mut payload: Arriving,
    ) -> BoxFuture<'static, Result<Answered<BrickProtocol>, CutShort>> {
        Box::pin(async move {
            let fed = match self.brick_for(&peer, &call) {
                // However slowly it comes, a brick that is to be closed is held no longer.
                Ok(brick) => timeout(FEED_DEADLINE, feed::lead(&brick, &self.windows, &call, &mut payload))
                    .await
                    .unwrap_or(None),
                Err(status) => return Ok((Err(status), Bytes::new())),
            };
            let payload = payload.whole().await?;
            let brick = match self.brick_for(&peer, &call) {
                Ok(brick) => brick,
                Err(status) => return Ok((Err(status), Bytes::new())),
            };
            Ok(match dispatch(&brick, peer.identity.role, call, payload, fed.as_ref()).await {
                Ok((reply, payload)) => (Ok(reply), payload),
                Err(status) => {
                    if status == Status::Busy {
                        brick.metrics.busy.add(1);
                    }
                    (Err(status), Bytes::new())
                }
            })
        })
    }
}

/// Does what the namespace asks with the answer to a heartbeat, as if it had called.
///
/// # Errors
/// As a status.
pub(crate) async fn run_errand(
    brick: &Brick,
    map: MapEpoch,
    request: BrickRequest,
) -> Result<BrickReply, Status> {
    if !permitted(Role::Namespace, &request) {
        return Err(Status::Forbidden);
    }
    let call = BrickCall { brick: brick.id, map, request };
    dispatch(brick, Role::Namespace, call, Bytes::new(), None).await.map(|(reply, _)| reply)
}

async fn dispatch(
    brick: &Brick,
    role: Role,
    call: BrickCall,
    payload: Bytes,
    fed: Option<&Fed>,
) -> Result<(BrickReply, Bytes), Status> {
    use BrickRequest as R;
    let map = call.map;
    let reply = match call.request {
        R::Read { chain, key, offset, len } => return read::read(brick, map, chain, key, offset, len).await,
        R::ReadCopy { chain, key, offset, len } => {
            return read::read_copy(brick, map, chain, key, offset, len).await;
        }
        R::ReadLeft { chain, key, offset, len } => {
            return read::read_left(brick, map, chain, key, Extent { offset, len }).await;
        }
        R::Change { chain, key, writer, answered_below, change } => {
            let call = change::Call { chain, key, writer, answered_below, change, fed };
            change::change(brick, map, call, payload).await
        }
        R::Commit => {
            brick.metrics.commits.add(1);
            brick.commit().await.map(|()| BrickReply::Committed { boot: brick.boot })
        }
        R::Extents { chain, key } => inspect::extents(brick, map, chain, key).await,
        R::Forward { chain, key, writer, base, to, change, fed } => {
            let call = forward::Call { chain, key, writer, base, to, change, fed };
            forward::forward(brick, map, call, payload).await
        }
        R::Feed { chain, feed, offset } => feed::follow(brick, chain, feed, offset, payload).await,
        R::Patch { chain, parts } => patch::patch(brick, map, chain, parts, payload).await,
        R::Settled { chain, keys, wait } => settle::settled(brick, map, chain, keys, wait).await,
        R::Level { chain, key, member } => settle::level(brick, map, chain, key, member).await,
        R::Pieces { chain, key } => inspect::pieces(brick, map, chain, key).await,
        R::Digests { chain, key, ranges, unit_bytes, salt } => {
            let digests = inspect::digests(brick, map, chain, key, ranges, unit_bytes, salt).await?;
            return Ok((BrickReply::Done, digests));
        }
        R::Drop { chain, key, version } => dropping::drop_chunk(brick, map, chain, key, version).await,
        R::Spent { chain, key, version } => dropping::spent(brick, map, chain, key, version).await,
        R::IsBuried { chain, key, version } => dropping::buried(brick, map, chain, key, version).await,
        R::Trim { cuts, order } => trim::trim(brick, map, order, &cuts).await,
        R::Survey { chain, after, spans, salt } => {
            survey::answer(brick, map, chain, after, spans, salt).await
        }
        R::List { chain, after, max } => {
            // What another member counts on must not be freed by an older map.
            if role == Role::Brick {
                brick.need_map(map).await?;
            }
            inspect::list(brick, chain, after, max).await
        }
        R::Files { after, max } => inspect::files(brick, after, max).await,
        R::ListFile { chain, ino, from, max } => inspect::list_file(brick, map, chain, ino, from, max).await,
        R::Scrub { begin } => Ok(scrub::asked(brick, begin)),
        R::Ping => return Ok((BrickReply::Done, payload)),
        R::Mend { chain, key, offset } => mend::mend(brick, map, chain, key, offset, payload).await,
        R::Verify { key } => inspect::verify(brick, key).await,
        R::LookBack { chain, look } => return look_back::look_back(brick, chain, look).await,
        R::Relay { to, request } => return relay::relay(brick, role, map, to, &request, payload).await,
    };
    reply.map(|reply| (reply, Bytes::new()))
}
