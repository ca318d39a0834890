//! Serves the requests about volumes, and the queries of snapshots. None of them grants a read lease.

use tokio::time::Instant;
use tracing::warn;
use wire::meta::volume::{SnapshotStatus, VolumeRequest};
use wire::meta::{FsReply, FsRequest};
use wire::status::Status;
use wire::version::Added;

use crate::coherence::requests::dispatch::RequestHeader;
use crate::command::{Caller, Op, Outcome};
use crate::context::Context;
use crate::error::Error;
use crate::snapshots::Snapshots;
use crate::snapshots::loops::schedules::take_due;
use crate::snapshots::replicated::schedules::suspends;
use crate::snapshots::replicated::{queries, space};
use crate::txn::TxnResult;

fn query(ctx: &Context, request: &FsRequest) -> TxnResult<FsReply> {
    ctx.db.with_snapshot(|state| match request {
        FsRequest::Volume(request) => {
            queries::query(state, &request.0, ctx.read_clock().time).map(FsReply::from)
        }
        FsRequest::InSnapshot(read) => queries::read(state, &read.0),
        _ => Err(Status::Malformed.into()),
    })
}

impl Snapshots {
    /// Serves a [`FsRequest::Volume`] or a [`FsRequest::InSnapshot`] as the leader.
    pub(crate) async fn serve(&self, header: RequestHeader, request: FsRequest) -> Result<FsReply, Status> {
        let request = match request {
            FsRequest::Volume(Added(request)) if request.is_mutation() => {
                return self.mutate(header, request).await;
            }
            request => request,
        };
        // Tools may query without a session. A session that the request names must exist.
        header.session.map(|session| self.coherence.session(Some(session))).transpose()?;
        self.ctx.log.read_lease().await?;
        self.ctx.metrics.read();
        // A listing or a diff searches the history thousands of times.
        self.ctx.read_blocking(move |ctx| Ok(ctx.to_status(query(ctx, &request)))).await?
    }

    /// Answers a query from this server's state, whether or not it is the leader.
    pub(crate) fn query_local(&self, request: &FsRequest) -> Result<FsReply, Status> {
        self.ctx.to_status(query(&self.ctx, request))
    }

    async fn mutate(&self, header: RequestHeader, request: Box<VolumeRequest>) -> Result<FsReply, Status> {
        let session = self.coherence.session(header.session)?;
        let caller = Caller { session, seq: header.seq, answered_below: header.answered_below };
        let op = Op::Fs(FsRequest::Volume(Added(request.clone())));
        let outcome = match *request {
            VolumeRequest::Take(new) => {
                self.coherence.propose_when_quiet(new.volume, Some(caller), op).await?
            }
            VolumeRequest::Create { .. } | VolumeRequest::Remove { .. } => {
                let outcome = self.ctx.propose_for(caller, op).await?;
                // Other mounts may have cached that the directory is, or is not, a volume.
                self.coherence.until_all_recalled().await;
                outcome
            }
            VolumeRequest::Release(snapshot, tag) if suspends(&tag) => {
                let outcome = self.ctx.propose_for(caller, op).await?;
                // The schedule's loop would miss the moment between two runs of a busy mirror.
                if let Err(reason) = take_due(self, snapshot.volume).await {
                    warn!(volume = %snapshot.volume, %reason, "could not take a scheduled snapshot after a mirror's run");
                }
                outcome
            }
            _ => self.ctx.propose_for(caller, op).await?,
        };
        match outcome {
            Outcome::Fs(reply) => Ok(reply),
            _ => Err(Status::Malformed),
        }
    }

    /// The part of the cluster's status.
    pub(crate) fn status(&self) -> Result<SnapshotStatus, Error> {
        let workers = self.coherence.sessions().workers(Instant::now()).len() as u64;
        let returning = Some(space::returning(&*self.ctx.db)?).into();
        Ok(SnapshotStatus {
            workers,
            returning,
            ..queries::status(&*self.ctx.db, self.ctx.read_clock().time)?
        })
    }
}
