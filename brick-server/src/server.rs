//! Accepts requests for the bricks of one process, checks the caller's rights and passes them to their brick.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;
use tokio::time::timeout;
use wire::brick::{BrickCall, BrickProtocol};
use wire::id::BrickId;
use wire::meta::BrickReport;
use wire::net::typed::Answered;
use wire::net::{Arriving, BoxFuture, CutShort, Peer, TypedHandler};
use wire::status::{FsError, Status};

use crate::brick::Brick;
use crate::cluster::grants::{self, Admission};
use crate::cluster::roles::{only_reads, permitted};
use crate::config::PIPELINE_DEADLINE;
use crate::write::pipeline::{self, Windows};

/// The state of one brick of this process.
#[derive(Clone)]
pub enum BrickState {
    /// The brick is not open yet, or is stopping. Callers retry.
    Down,
    /// It answers.
    Open(Arc<Brick>),
    /// The brick was closed after its disk failed. This is its last report.
    Failed(BrickReport),
}

/// The bricks that answer at one endpoint.
pub struct Server {
    states: RwLock<BTreeMap<BrickId, BrickState>>,
    windows: Windows,
}

impl Server {
    /// A server whose bricks are all down.
    pub fn new(bricks: impl IntoIterator<Item = BrickId>) -> Server {
        Server {
            states: RwLock::new(bricks.into_iter().map(|brick| (brick, BrickState::Down)).collect()),
            windows: Windows::default(),
        }
    }

    /// Sets how requests to a brick are answered.
    pub fn set_state(&self, brick: BrickId, state: BrickState) {
        self.states.write().insert(brick, state);
    }

    /// Forgets a brick. Requests to it get [`Status::WrongMember`].
    pub fn leave(&self, brick: BrickId) {
        self.states.write().remove(&brick);
    }

    /// How each is.
    pub fn states(&self) -> Vec<(BrickId, BrickState)> {
        let states = self.states.read();
        states.iter().map(|(brick, state)| (*brick, state.clone())).collect()
    }

    /// Those that are open.
    pub fn open(&self) -> Vec<Arc<Brick>> {
        let open = |(_, state)| if let BrickState::Open(brick) = state { Some(brick) } else { None };
        self.states().into_iter().filter_map(open).collect()
    }

    /// The brick that a call is for, if it answers and the caller may ask this.
    async fn brick_for(&self, peer: &Peer, call: &BrickCall) -> Result<(Arc<Brick>, Admission), Status> {
        let brick = match self.states.read().get(&call.brick) {
            Some(BrickState::Open(brick)) => brick.clone(),
            Some(BrickState::Down) => return Err(Status::Busy),
            Some(BrickState::Failed(_)) => return Err(Status::DiskFailed),
            None => return Err(Status::WrongMember),
        };
        if brick.cluster.has_revoked(&peer.identity) {
            return Err(Status::Revoked);
        }
        if peer.restrictions.read_only && !only_reads(&call.request) {
            return Err(FsError::ReadOnly.into());
        }
        let role = peer.identity.role;
        if !permitted(role, &call.request) {
            tracing::info!(brick = %call.brick, %role, from = peer.address, "rejected a request that this role may not send");
            return Err(Status::Forbidden);
        }
        let admission = grants::admit(&brick.cluster, peer, call).await?;
        Ok((brick, admission))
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
        // A complete payload cannot be cut short.
        Box::pin(async { answer.await.unwrap_or((Err(Status::Malformed), Bytes::new())) })
    }

    fn handle_arriving(
        self: Arc<Self>,
        peer: Arc<Peer>,
        call: BrickCall,
        mut payload: Arriving,
    ) -> BoxFuture<'static, Result<Answered<BrickProtocol>, CutShort>> {
        Box::pin(async move {
            // A client that is slow to send its payload must not delay a revocation.
            let fed = match self.brick_for(&peer, &call).await.map(|(brick, _)| brick) {
                // The deadline keeps a slow client from holding a brick that is closing.
                Ok(brick) => timeout(
                    PIPELINE_DEADLINE,
                    pipeline::send_ahead(&brick.writes, &self.windows, &call, &mut payload),
                )
                .await
                .unwrap_or(None),
                Err(status) => return Ok((Err(status), Bytes::new())),
            };
            let payload = payload.whole().await?;
            let (brick, admission) = match self.brick_for(&peer, &call).await {
                Ok(admitted) => admitted,
                Err(status) => return Ok((Err(status), Bytes::new())),
            };
            Ok(match brick.dispatch((peer.identity.role, &admission), call, payload, fed.as_ref()).await {
                Ok((mut reply, payload)) => {
                    grants::redact(&peer, &mut reply);
                    (Ok(reply), payload)
                }
                Err(status) => {
                    if matches!(status, Status::Busy | Status::Overloaded(_)) {
                        brick.metrics.busy.add(1);
                    }
                    (Err(status), Bytes::new())
                }
            })
        })
    }
}
