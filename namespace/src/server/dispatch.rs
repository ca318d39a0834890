//! Checks each request's access and this server's role, and passes the request to its concept.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use wire::id::{CallSeq, SessionId};
use wire::meta::{
    CheckRequest, ClusterReply, ClusterRequest, FsReply, FsRequest, LeaseRequest, MetaCall, MetaProtocol,
    MetaReply, MetaRequest, RenewalNews,
};
use wire::net::{BoxFuture, Peer, Restrictions, TypedHandler};
use wire::status::{FsError, Status};
use wire::version::Added;

use crate::auth::WantedGrant;
use crate::coherence::requests::dispatch::RequestHeader;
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
        if let MetaRequest::StaleRead(request) = &call.request {
            let reply = self.servers.stale_read(request, || match (WantedGrant::of(request), request) {
                (Some(wanted), _) => self.auth.stale_grant(peer, wanted),
                (_, FsRequest::Volume(_) | FsRequest::InSnapshot(_)) => self.snapshots.query_local(request),
                _ => self.coherence.query_local(request),
            });
            return (reply.map(MetaReply::Fs), Bytes::new());
        }
        if let MetaRequest::Fs(request) = call.request {
            if let Err(status) = self.check_serves_files() {
                return (Err(status), Bytes::new());
            }
            if self.ctx.is_out_of_space() && request.adds_to_state() {
                return (Err(FsError::NoSpace.into()), Bytes::new());
            }
            if let Some(wanted) = WantedGrant::of(&request) {
                return (self.auth.grant(peer, call.session, wanted).await.map(MetaReply::Fs), Bytes::new());
            }
            let caller =
                RequestHeader { session: call.session, seq: call.seq, answered_below: call.answered_below };
            if matches!(request, FsRequest::Volume(_) | FsRequest::InSnapshot(_)) {
                return (self.snapshots.serve(caller, request).await.map(MetaReply::Fs), Bytes::new());
            }
            if let FsRequest::Lease(LeaseRequest::ReportJob(Added(report))) = request {
                return (self.jobs.report(caller, report).await.map(MetaReply::Fs), Bytes::new());
            }
            let (mut reply, payload) = self.coherence.fs_under_lease(caller, request, payload).await;
            if let Ok(FsReply::Recalled { entries, .. }) = &mut reply {
                self.auth.hide_names(peer, call.session, entries);
            }
            return (reply.map(MetaReply::Fs), payload);
        }
        (self.serve_cluster(peer, call).await, Bytes::new())
    }

    /// Checks that this server may serve filesystem requests now.
    fn check_serves_files(&self) -> Result<(), Status> {
        self.ctx.check_leader()?;
        if self.ctx.is_rolled_back() { Err(Status::NamespaceBehind) } else { Ok(()) }
    }

    /// Serves every request that is not a filesystem request.
    async fn serve_cluster(self: Arc<Self>, peer: &Arc<Peer>, call: MetaCall) -> Result<MetaReply, Status> {
        if let MetaRequest::Cluster(ClusterRequest::Servers) = call.request {
            // Every server replies with its own view, which matters most when there is no leader.
            return Ok(MetaReply::Cluster(ClusterReply::Servers(self.ctx.servers())));
        }
        if let MetaRequest::Cluster(ClusterRequest::QuorumStatus { map }) = call.request {
            return Ok(MetaReply::Cluster(self.servers.quorum_status(map)));
        }
        if let MetaRequest::Check(request @ (CheckRequest::ScanLocal | CheckRequest::Await(_))) = call.request
        {
            return self.fsck.check(request).await.map(MetaReply::Check);
        }
        // The handlers of these two know when they need the leader.
        if !matches!(call.request, MetaRequest::Cluster(ClusterRequest::Backup(_) | ClusterRequest::Clock(_)))
        {
            self.ctx.check_leader()?;
            if self.ctx.is_rolled_back() && !is_served_after_rollback(&call.request) {
                return Err(Status::NamespaceBehind);
            }
        }
        match call.request {
            MetaRequest::Cluster(request) => {
                self.cluster(peer, call.session, call.seq, request).await.map(MetaReply::Cluster)
            }
            MetaRequest::Check(request) => self.fsck.check(request).await.map(MetaReply::Check),
            MetaRequest::Fs(_) | MetaRequest::StaleRead(_) | MetaRequest::Peer => Err(Status::Malformed),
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
        // These are served from memory, and only the current leader's memory is valid. Both checks also prove that this
        // server led after a brick sent its request. Any later leader therefore waits longer before it declares that
        // brick dead than the brick serves on this reply.
        if matches!(request, C::Register { .. } | C::ReportMap { .. } | C::Adopt { .. } | C::Status) {
            self.ctx.log.read_barrier().await?;
        } else if matches!(
            request,
            C::Heartbeat { .. } | C::NextMap { .. } | C::Renew { .. } | C::GetMap { .. }
        ) {
            // A barrier waits for the state machine's backlog. The leader's lease does not.
            self.ctx.log.read_lease().await?;
        }
        match request {
            C::OpenSession { client, host, mount, sharing, class, attempt } => {
                let new = NewSession { client, host, mount, sharing, class };
                sessions::validate(&new)?;
                self.auth.register_caller(peer, &new.host).await;
                let reply = self.coherence.open_session(peer, new, attempt).await?;
                if let ClusterReply::Session(grant) = &reply {
                    self.upgrade.record_session(grant.session, peer);
                }
                Ok(reply)
            }
            C::Renew { map, open, query } => {
                let session = self.coherence.session(session)?;
                self.upgrade.record_session(session, peer);
                let news = query.0.map(|query| {
                    self.skew.record(session, query.clock_offset_ms);
                    RenewalNews { clock: self.ctx.read_clock(), servers: self.ctx.servers() }
                });
                self.coherence.renew(session, seq, map, open, news)
            }
            C::CloseSession => self.coherence.close_session(session.ok_or(Status::Malformed)?).await,
            C::GetMap { after, wait_ms } => {
                match session.filter(|_| !peer.restrictions.any()) {
                    Some(session) if peer.identity.role == wire::net::Role::Brick => {
                        self.jobs.add_copy_worker(session);
                    }
                    Some(session) => self.coherence.sessions().add_worker(session),
                    None => {}
                }
                self.coherence.get_map(session, after, wait_ms).await
            }
            C::Register { brick, incarnations: lives, seen: saw, records } => {
                let (id, host) = (brick.brick, brick.host.clone());
                let reply = self.bricks.register(brick, &lives, saw, records).await?;
                self.upgrade.record_brick(id, peer);
                self.auth.register_caller(peer, &host).await;
                Ok(reply)
            }
            C::NextMap { brick, seen: saw, wait_ms } => self.bricks.next_map(brick, saw, wait_ms).await,
            C::ReportMap { map, .. } => self.bricks.report_map(*map),
            C::Adopt { without, lose_data } => self.adopt(&without, *lose_data).await,
            C::FreeLost => self.ctx.propose_admin(Op::FreeLost).await,
            C::EndSession(session) => self.coherence.end_session(session).await,
            C::ForceAdmit(brick) => self.ctx.propose_admin(Op::ForceAdmit(brick)).await,
            C::Heartbeat { brick, boot, map, fingerprint: mark, report } => {
                let connection = Arc::downgrade(peer);
                let reply = self.bricks.heartbeat(brick, boot, (map, mark), report, connection).await?;
                self.upgrade.record_brick(brick, peer);
                Ok(reply)
            }
            C::SyncDone { chain, epoch, brick } => self.bricks.sync_done(chain, epoch, brick).await,
            C::Status => self.status(),
            C::LockWaiters => self.coherence.lock_waiters().await,
            C::AddBricks(bricks) => self.bricks.add_bricks(bricks).await,
            C::MakeToken { hash, role, ttl_s, uses, purpose } => {
                self.auth
                    .create_token(NewToken { hash, role, ttl_s, uses, purpose }, Restrictions::default())
                    .await
            }
            C::Credentials(request) => self.auth.credentials(peer, request).await,
            C::ReadJournal(after) => self.tree.read_journal(after).await,
            C::AddBrick(brick) => self.ctx.propose_admin(Op::AddBrick(brick)).await,
            C::PiggybackedReply { number, answer } => self.bricks.piggybacked_reply(number, answer).await,
            C::BrickStopping { brick, boot } => self.bricks.brick_stopping(brick, boot).await,
            C::ReplaceBrick { brick, store, lose_data, pools } => {
                self.ctx.propose_admin(Op::ReplaceBrick { brick, store, lose_data, pools }).await
            }
            C::ReportDevice(report) => self.ctx.propose_admin(Op::ReportDevice(report)).await,
            C::ReportLoss(report) => self.bricks.report_loss(report.0).await,
            C::Suspect { brick, boot } => Ok(self.bricks.suspect(brick, boot)),
            C::DrainBrick { brick, drain, force } => {
                self.ctx.propose_admin(Op::DrainBrick { brick, drain, force }).await
            }
            C::RemoveBrick { brick, force } => self.bricks.remove_brick(brick, force).await,
            C::Rebalance { on } => self.bricks.rebalance(on).await,
            C::Order(order) => self.ctx.propose_admin(Op::Order(order)).await,
            C::Configure(change) => self.ctx.propose_admin(Op::Configure(change)).await,
            C::Pools(request) => Ok(ClusterReply::Pools(Added(self.pools(peer, request.0).await?))),
            C::Journal(change) => self.tree.journal(change).await,
            C::Servers => Ok(ClusterReply::Servers(self.ctx.servers())),
            C::QuorumStatus { map } => Ok(self.servers.quorum_status(map)),
            C::AddServer { id, endpoint } => self.servers.add_server(id, endpoint).await,
            C::TakeTurn(_) => Ok(self.servers.take_turn(peer.identity.node)),
            C::RemoveServer { id } => self.servers.remove_server(id).await,
            C::TransferLeadership { id } => self.servers.transfer_leadership(id).await,
            C::Upgrade(request) => self.upgrade.serve(request.0).await,
            C::Backup(request) => Ok(ClusterReply::Backup(Added(self.exports.serve(request.0).await?))),
            C::Clock(offset_ms) => self.skew.serve(session, offset_ms.0),
            C::Load(request) => self.load.serve(peer, session, request.0).await,
            C::GrantStatus(_) => self.auth.grant_status().await,
            C::Authority => self.auth.authority(),
            C::Paths(inodes) => {
                let paths = self.tree.paths(inodes).await;
                self.coherence.until_all_recalled().await;
                paths
            }
            C::LayeredFiles(numbers) => self.tree.layered_files(numbers.0).await,
            C::ScanTree(scan) => self.jobs.scan_tree(scan.0).await,
            C::RefillChain(chain) => self.jobs.refill(chain.0).await,
            C::Holdings { brick, boot, bytes } => Ok(self.bricks.holdings(brick, boot, bytes)),
            C::Unreachable { by, brick } => Ok(self.bricks.unreachable(by, brick).await),
        }
    }
}
