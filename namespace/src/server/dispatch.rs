//! Checks each request's access and this server's role, and passes the request to its concept.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use wire::id::{CallSeq, SessionId};
use wire::meta::{
    CheckRequest, ClusterReply, ClusterRequest, MetaCall, MetaProtocol, MetaReply, MetaRequest,
};
use wire::net::{BoxFuture, Peer, Restrictions, TypedHandler};
use wire::status::Status;

use crate::coherence::requests::dispatch::Numbered;
use crate::coherence::requests::sessions;
use crate::command::{NewSession, NewToken, Op};
use crate::server::namespace::Namespace;
use crate::server::rollback::is_served_after_rollback;

/// The handler of incoming requests. Its reference is weak because connections may outlive the server, whose directory
/// must be free once it has stopped.
pub(super) struct Dispatcher(pub(super) Weak<Namespace>);

impl TypedHandler<MetaProtocol> for Dispatcher {
    fn handle(
        self: Arc<Self>,
        peer: Arc<Peer>,
        request: MetaCall,
        payload: Bytes,
    ) -> BoxFuture<'static, (Result<MetaReply, Status>, Bytes)> {
        let namespace = self.0.upgrade();
        Box::pin(async move {
            let Some(namespace) = namespace else { return (Err(Status::Busy), Bytes::new()) };
            if matches!(request.request, MetaRequest::Peer) {
                return match namespace.servers.peer(peer.identity.role, &payload).await {
                    Ok(answer) => (Ok(MetaReply::Peer), answer),
                    Err(status) => (Err(status), Bytes::new()),
                };
            }
            namespace.serve(&peer, request, &payload).await
        })
    }
}

impl Namespace {
    /// Serves a request, and returns the reply with its payload.
    async fn serve(
        self: Arc<Self>,
        peer: &Arc<Peer>,
        mut call: MetaCall,
        mut payload: &[u8],
    ) -> (Result<MetaReply, Status>, Bytes) {
        if let Err(status) = self.auth.admit(peer, &mut call, &mut payload).await {
            return (Err(status), Bytes::new());
        }
        if let MetaRequest::LookBack(request) = &call.request {
            return (self.servers.look_back(request).map(MetaReply::Fs), Bytes::new());
        }
        if let MetaRequest::Fs(request) = call.request {
            if let Err(status) = self.check_serves_files() {
                return (Err(status), Bytes::new());
            }
            let caller =
                Numbered { session: call.session, seq: call.seq, answered_below: call.answered_below };
            let (reply, payload) = self.coherence.fs_under_lease(caller, request, payload).await;
            return (reply.map(MetaReply::Fs), payload);
        }
        (self.serve_cluster(peer, call).await, Bytes::new())
    }

    /// Checks that this server may serve filesystem requests now.
    fn check_serves_files(&self) -> Result<(), Status> {
        self.ctx.leads()?;
        if self.ctx.is_behind() { Err(Status::NamespaceBehind) } else { Ok(()) }
    }

    /// Serves every request that is not a filesystem request.
    async fn serve_cluster(self: Arc<Self>, peer: &Arc<Peer>, call: MetaCall) -> Result<MetaReply, Status> {
        if let MetaRequest::Cluster(ClusterRequest::Members) = call.request {
            // Every server replies with its own view, which matters most when there is no leader.
            return Ok(MetaReply::Cluster(ClusterReply::Members(self.ctx.members())));
        }
        if let MetaRequest::Cluster(ClusterRequest::Hears { map }) = call.request {
            return Ok(MetaReply::Cluster(self.servers.hears(map)));
        }
        if let MetaRequest::Check(request @ (CheckRequest::OwnSurvey | CheckRequest::Await(_))) = call.request
        {
            return self.fsck.check(request).await.map(MetaReply::Check);
        }
        self.ctx.leads()?;
        if self.ctx.is_behind() && !is_served_after_rollback(&call.request) {
            return Err(Status::NamespaceBehind);
        }
        match call.request {
            MetaRequest::Cluster(request) => {
                self.cluster(peer, call.session, call.seq, request).await.map(MetaReply::Cluster)
            }
            MetaRequest::Check(request) => self.fsck.check(request).await.map(MetaReply::Check),
            MetaRequest::Fs(_) | MetaRequest::LookBack(_) | MetaRequest::Peer => Err(Status::Malformed),
        }
    }

    async fn cluster(
        self: &Arc<Self>,
        peer: &Arc<Peer>,
        session: Option<SessionId>,
        seq: CallSeq,
        request: ClusterRequest,
    ) -> Result<ClusterReply, Status> {
        use ClusterRequest as C;
        if matches!(
            request,
            C::Renew { .. }
                | C::GetMap { .. }
                | C::NextMap { .. }
                | C::ComeUp { .. }
                | C::Heartbeat { .. }
                | C::Saw { .. }
                | C::Adopt { .. }
                | C::Status
        ) {
            // These are served from memory, and only the current leader's memory is valid. The barrier also proves
            // that this server led after a brick sent its request. Any later leader therefore waits longer before
            // it declares that brick dead than the brick serves on this reply.
            self.ctx.log.read_barrier().await?;
        }
        match request {
            C::OpenSession { client, host, mount, sharing, class, attempt } => {
                let new = NewSession { client, host, mount, sharing, class };
                sessions::validate(&new)?;
                self.auth.note_caller(peer, &new.host).await;
                self.coherence.open_session(peer, new, attempt).await
            }
            C::Renew { map, open } => self.coherence.renew(self.coherence.session(session)?, seq, map, open),
            C::CloseSession => self.coherence.close_session(session.ok_or(Status::Malformed)?).await,
            C::GetMap { after, wait_ms } => self.coherence.get_map(session, after, wait_ms).await,
            C::ComeUp { brick, lives, saw, records } => {
                let host = brick.host.clone();
                let reply = self.bricks.come_up(brick, &lives, saw, records).await?;
                self.auth.note_caller(peer, &host).await;
                Ok(reply)
            }
            C::NextMap { brick, saw, wait_ms } => self.bricks.next_map(brick, saw, wait_ms).await,
            C::Saw { map, .. } => self.bricks.tells(*map),
            C::Adopt { without } => self.adopt(&without).await,
            C::FreeLost => self.ctx.order(Op::FreeLost).await,
            C::EndSession(session) => self.coherence.end_session(session).await,
            C::TakeBack(brick) => self.ctx.order(Op::TakeBack(brick)).await,
            C::Heartbeat { brick, boot, map, mark, report } => {
                let connection = Arc::downgrade(peer);
                self.bricks.heartbeat(brick, boot, (map, mark), report, connection).await
            }
            C::SyncDone { chain, epoch, brick } => self.bricks.sync_done(chain, epoch, brick).await,
            C::Status => self.status(),
            C::LockWaiters => self.coherence.lock_waiters().await,
            C::AddBricks(bricks) => self.bricks.add_bricks(bricks).await,
            C::MakeToken { hash, role, ttl_s, uses } => {
                self.auth.make_token(NewToken { hash, role, ttl_s, uses }, Restrictions::default()).await
            }
            C::Credentials(request) => self.auth.credentials(peer, request).await,
            C::ReadJournal(after) => self.tree.read_journal(after).await,
            C::AddBrick(brick) => self.ctx.order(Op::AddBrick(brick)).await,
            C::Carried { number, answer } => self.bricks.carried(number, answer).await,
            C::Farewell { brick, boot } => self.bricks.farewell(brick, boot).await,
            C::ReplaceBrick { brick, store, lose_data } => {
                self.ctx.order(Op::ReplaceBrick { brick, store, lose_data }).await
            }
            C::Suspect { brick, boot } => Ok(self.bricks.suspect(brick, boot)),
            C::DrainBrick { brick, drain } => self.ctx.order(Op::DrainBrick { brick, drain }).await,
            C::RemoveBrick { brick, force } => self.bricks.remove_brick(brick, force).await,
            C::Rebalance { on } => self.ctx.order(Op::Rebalance { on }).await,
            C::Configure(change) => self.ctx.order(Op::Configure(change)).await,
            C::Journal(change) => self.tree.journal(change).await,
            C::Members => Ok(ClusterReply::Members(self.ctx.members())),
            C::Hears { map } => Ok(self.servers.hears(map)),
            C::AddMember { id, endpoint } => self.servers.add_member(id, endpoint).await,
            C::RemoveMember { id } => self.servers.remove_member(id).await,
            C::Lead { id } => self.servers.have_lead(id).await,
            C::Authority => self.auth.authority(),
            C::Paths(inodes) => {
                let paths = self.tree.paths(inodes).await;
                self.coherence.until_forgotten(&[]).await;
                paths
            }
            C::Holdings { brick, boot, bytes } => Ok(self.bricks.holdings(brick, boot, bytes)),
            C::Unreachable { by, brick } => Ok(self.bricks.unreachable(by, brick).await),
        }
    }
}
