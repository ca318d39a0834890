//! Who is taken into the cluster: join tokens are made and redeemed.

use std::sync::{Arc, Weak};
use std::time::Instant;

use wire::handshake::Role;
use wire::join::{JoinAnswer, JoinRefusal, JoinRequest, PublicKey, Replaced, TokenHash};
use wire::meta::{ClusterReply, Timestamp};
use wire::net::{BoxFuture, Joiner, Restrictions};
use wire::status::Status;

use crate::auth::Auth;
use crate::bricks::chain::is_only_with_all;
use crate::command::{NewToken, Op, Outcome};
use crate::config::{TOKEN_TTL_MOST_S, TOKEN_USES_MOST};
use crate::store::{Read, keys};
use crate::sync::lock;
use crate::txn::load;

impl Auth {
    /// The present that tokens expire by.
    pub(crate) fn steady_now(&self) -> Timestamp {
        lock(&self.clock).now(self.ctx.wall_now(), Instant::now())
    }

    /// Makes a join token.
    pub(crate) async fn make_token(
        &self,
        token: NewToken,
        restrictions: Restrictions,
    ) -> Result<ClusterReply, Status> {
        let NewToken { role, ttl_s, uses, .. } = token;
        if role == Role::Admin
            || !(1..=TOKEN_TTL_MOST_S).contains(&ttl_s)
            || !(1..=TOKEN_USES_MOST).contains(&uses)
        {
            return Err(Status::Malformed);
        }
        let now = self.steady_now();
        let op = match restrictions.any() {
            true => Op::MakeRestrictedToken { token, restrictions, now },
            false => Op::MakeToken { token, now },
        };
        self.ctx.propose(op).await?;
        tracing::info!(%role, ttl_s, uses, ?restrictions, "made a join token");
        Ok(ClusterReply::Done)
    }

    /// Takes somebody in who has a token.
    async fn take_in(&self, request: JoinRequest, from: &str) -> JoinAnswer {
        let JoinRequest { secret, role, key, host, replaces } = request;
        let answer = self.certify(secret.hash(), role, (&key, &host), replaces).await;
        match &answer {
            JoinAnswer::Granted { .. } => {
                tracing::info!(%role, node = %key.node(), host, from, "took a new node into the cluster");
            }
            JoinAnswer::Refused(refusal) => {
                tracing::info!(%role, host, from, %refusal, "turned away somebody who wanted to join");
            }
        }
        answer
    }

    /// Why nobody can take the place of a brick. Judged again when somebody does.
    fn keeps_its_place(&self, replaced: Replaced) -> Option<JoinRefusal> {
        let (map, brick) = (self.ctx.map(), replaced.brick);
        match map.bricks.get(&brick) {
            None => Some(JoinRefusal::NoBrick(brick)),
            Some(known) if known.alive => Some(JoinRefusal::LivingBrick(brick)),
            Some(_) if replaced.lose_data => None,
            Some(_) => {
                let is_only = map.chains.values().any(|chain| is_only_with_all(chain, brick));
                is_only.then_some(JoinRefusal::OnlyCopy(brick))
            }
        }
    }

    async fn certify(
        &self,
        hash: TokenHash,
        role: Role,
        (key, host): (&PublicKey, &str),
        replaces: Option<Replaced>,
    ) -> JoinAnswer {
        let refused = JoinAnswer::Refused;
        let Some(authority) = &self.ctx.config.authority else { return refused(JoinRefusal::Busy) };
        if role == Role::Admin || !key.is_well_formed() {
            return refused(JoinRefusal::Malformed);
        }
        // Who does not lead knows no token for sure; another member may.
        if self.ctx.leads().is_err() || self.ctx.log.read_barrier().await.is_err() {
            return refused(JoinRefusal::Busy);
        }
        // Guessing costs those who guess a connection, and us no flush of the disk.
        match self.ctx.db.get(&keys::token(hash)) {
            Ok(Some(_)) => {}
            Ok(None) => return refused(JoinRefusal::Unknown),
            Err(error) => {
                self.ctx.failed(&error);
                return refused(JoinRefusal::Busy);
            }
        }
        if let Some(replaced) = replaces {
            self.bricks.until_heard_of(replaced.brick).await;
            if let Some(refusal) = self.keeps_its_place(replaced) {
                return refused(refusal);
            }
        }
        // Read before the token is redeemed: a token that is forgotten meanwhile takes this record with it.
        let restrictions = match load(&*self.ctx.db, &keys::token_restrictions(&hash.0)) {
            Ok(restrictions) => restrictions.unwrap_or_default(),
            Err(error) => {
                self.ctx.failed(&error);
                return refused(JoinRefusal::Busy);
            }
        };
        let redeem = Op::RedeemToken { hash, role, node: key.node(), now: self.steady_now() };
        match self.ctx.propose(redeem).await {
            Ok(Outcome::Joined(None)) => {}
            Ok(Outcome::Joined(Some(refusal))) => return refused(refusal),
            Ok(_) | Err(_) => return refused(JoinRefusal::Busy),
        }
        match self.issue((role, key.node()), restrictions, key, host).await {
            Ok(certificate) => {
                JoinAnswer::Granted { certificate, authority: authority.certificate_pem().to_owned() }
            }
            Err(_) => refused(JoinRefusal::Busy),
        }
    }
}

/// Where joiners come in; it does not own the service.
pub struct Doorway(pub Weak<Auth>);

impl Joiner for Doorway {
    fn join(self: Arc<Self>, request: JoinRequest, from: String) -> BoxFuture<'static, JoinAnswer> {
        let auth = self.0.upgrade();
        Box::pin(async move {
            match auth {
                Some(auth) => auth.take_in(request, &from).await,
                None => JoinAnswer::Refused(JoinRefusal::Busy),
            }
        })
    }
}
