//! Admits new nodes to the cluster: creates and redeems join tokens.

use std::sync::{Arc, Weak};
use std::time::Instant;

use wire::handshake::Role;
use wire::join::{JoinAnswer, JoinRejection, JoinRequest, Replaced};
use wire::meta::{ClusterReply, Timestamp};
use wire::net::{BoxFuture, Endpoint, JoinHandler, Restrictions, forward_join};
use wire::status::Status;

use crate::auth::Auth;
use crate::bricks::chain::pools::loses_data;
use crate::command::{NewToken, Op, Outcome};
use crate::config::{MAX_TOKEN_TTL_S, MAX_TOKEN_USES};
use crate::store::keys;
use crate::txn::load;

impl Auth {
    /// The current time for the expiry of tokens. It never goes back.
    pub(crate) fn steady_now(&self) -> Timestamp {
        self.clock.lock().now(self.ctx.wall_now(), Instant::now())
    }

    /// Creates a join token.
    pub(crate) async fn create_token(
        &self,
        token: NewToken,
        restrictions: Restrictions,
    ) -> Result<ClusterReply, Status> {
        let NewToken { role, ttl_s, uses, .. } = token;
        if role == Role::Admin
            || !(1..=MAX_TOKEN_TTL_S).contains(&ttl_s)
            || !(1..=MAX_TOKEN_USES).contains(&uses)
        {
            return Err(Status::Malformed);
        }
        let now = self.steady_now();
        let op = match restrictions.any() {
            true => Op::CreateRestrictedToken { token, restrictions, now },
            false => Op::CreateToken { token, now },
        };
        self.ctx.propose(op).await?;
        tracing::info!(%role, ttl_s, uses, ?restrictions, "created a join token");
        Ok(ClusterReply::Done)
    }

    /// Answers a join request, and logs the result. A follower passes the request on to the leader.
    async fn admit_node(&self, request: JoinRequest, from: &str) -> JoinAnswer {
        let JoinRequest { role, key, host, .. } = &request;
        let Some(authority) = &self.ctx.config.authority else {
            return JoinAnswer::Refused(JoinRejection::Busy);
        };
        // A server that was followed has a term at least as high, so the request cannot travel in a circle.
        if let Err(Status::NotLeader(Some(Endpoint::Tls(leader)))) = self.ctx.check_leader() {
            tracing::info!(%role, host, from, %leader, "passing a join request on to the leader");
            return forward_join(leader, authority, &request).await.unwrap_or_else(|error| {
                tracing::info!(%error, "could not pass a join request on");
                JoinAnswer::Refused(JoinRejection::Busy)
            });
        }
        match self.certify(&request).await {
            Ok(certificate) => {
                tracing::info!(%role, node = %key.node(), host, from, "admitted a new node to the cluster");
                JoinAnswer::Granted { certificate, authority: authority.certificate_pem().to_owned() }
            }
            Err(rejection) => {
                tracing::info!(%role, host, from, %rejection, "rejected a join request");
                JoinAnswer::Refused(rejection)
            }
        }
    }

    /// The reason why a brick cannot be replaced, if there is one. The replacement itself checks this again.
    fn replacement_obstacle(&self, replaced: Replaced) -> Option<JoinRejection> {
        let (map, brick) = (self.ctx.map(), replaced.brick);
        match map.bricks.get(&brick) {
            None => Some(JoinRejection::NoBrick(brick)),
            Some(known) if known.alive => Some(JoinRejection::LivingBrick(brick)),
            Some(_) if replaced.lose_data => None,
            Some(_) => {
                let is_only = map.chains.values().any(|chain| loses_data(&map, chain, brick));
                is_only.then_some(JoinRejection::OnlyCopy(brick))
            }
        }
    }

    /// Redeems the request's token, and returns the certificate.
    async fn certify(&self, request: &JoinRequest) -> Result<String, JoinRejection> {
        let JoinRequest { role, ref key, ref host, replaces, .. } = *request;
        if role == Role::Admin || !key.is_well_formed() {
            return Err(JoinRejection::Malformed);
        }
        // Only the leader is sure to know every token. The node tries another server.
        if self.ctx.check_leader().is_err() || self.ctx.log.read_barrier().await.is_err() {
            return Err(JoinRejection::Busy);
        }
        let presented = self.presented_token(request)?;
        let hash = presented.hash;
        if let Some(replaced) = replaces {
            self.bricks.until_liveness_known(replaced.brick).await;
            if let Some(rejection) = self.replacement_obstacle(replaced) {
                return Err(rejection);
            }
        }
        // Read before the token is redeemed, because a sweep that deletes the token also deletes this record.
        let restrictions = match load(&*self.ctx.db, &keys::token_restrictions(&hash.0)) {
            Ok(restrictions) => restrictions.unwrap_or_default(),
            Err(error) => {
                self.ctx.store_failed(&error);
                return Err(JoinRejection::Busy);
            }
        };
        let redeem = Op::RedeemToken { hash, role, node: key.node(), now: self.steady_now() };
        match self.ctx.propose(redeem).await {
            Ok(Outcome::Joined(None)) => {}
            Ok(Outcome::Joined(Some(rejection))) => return Err(rejection),
            Ok(_) | Err(_) => return Err(JoinRejection::Busy),
        }
        self.create_role_tokens(&presented, request).await?;
        self.issue((role, key.node()), restrictions, key, host).await.map_err(|_| JoinRejection::Busy)
    }
}

/// Receives join requests from the transport. The reference is weak, so that it does not keep the service alive.
pub struct JoinEndpoint(pub Weak<Auth>);

impl JoinHandler for JoinEndpoint {
    fn join(self: Arc<Self>, request: JoinRequest, from: String) -> BoxFuture<'static, JoinAnswer> {
        let auth = self.0.upgrade();
        Box::pin(async move {
            match auth {
                Some(auth) => auth.admit_node(request, &from).await,
                None => JoinAnswer::Refused(JoinRejection::Busy),
            }
        })
    }
}
