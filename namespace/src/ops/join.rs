//! Who is taken into the cluster: join tokens are made and redeemed.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use tokio::time::timeout;
use wire::handshake::Role;
use wire::id::BrickId;
use wire::join::{JoinAnswer, JoinRefusal, JoinRequest, PublicKey, Replaced, TokenHash};
use wire::meta::{ClusterReply, Timestamp};
use wire::net::{BoxFuture, Joiner, Restrictions};
use wire::status::Status;

use crate::chain::is_only_with_all;
use crate::config::{TOKEN_TTL_MOST_S, TOKEN_USES_MOST};
use crate::machine::command::{Op, Outcome};
use crate::machine::tokens::NewToken;
use crate::machine::txn::load;
use crate::namespace::{Namespace, lock};
use crate::store::{Read, keys};

/// Pause between two looks whether a brick that is awaited is there.
const LOOK_AGAIN: Duration = Duration::from_millis(250);

impl Namespace {
    /// The present by the machine's clock.
    pub fn wall_now(&self) -> Timestamp {
        let mut wall = Timestamp::now();
        wall.secs = wall.secs.saturating_add(self.config.clock_offset_s);
        wall
    }

    /// The present that tokens expire by.
    pub fn steady_now(&self) -> Timestamp {
        lock(&self.watchers.clock).now(self.wall_now(), Instant::now())
    }

    /// Makes a join token.
    pub async fn make_token(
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
        self.propose(op).await?;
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

    /// Returns when it is known whether a brick lives: just after a start it is counted among the living until it is heard or missed.
    async fn until_heard_of(&self, brick: BrickId) {
        let until = Instant::now() + self.config.brick_grace + self.config.brick_dead_after;
        let mut heard = self.watchers.heard.subscribe();
        while Instant::now() < until
            && lock(&self.watchers.bricks).unheard(&self.map()).contains(&brick)
            && !matches!(timeout(LOOK_AGAIN, heard.changed()).await, Ok(Err(_)))
        {}
    }

    /// Why nobody can take the place of a brick. Judged again when somebody does.
    fn keeps_its_place(&self, replaced: Replaced) -> Option<JoinRefusal> {
        let (map, brick) = (self.map(), replaced.brick);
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
        let Some(authority) = &self.config.authority else { return refused(JoinRefusal::Busy) };
        if role == Role::Admin || !key.is_well_formed() {
            return refused(JoinRefusal::Malformed);
        }
        // Who does not lead knows no token for sure; another member may.
        if self.leads().is_err() || self.log.read_barrier().await.is_err() {
            return refused(JoinRefusal::Busy);
        }
        // Guessing costs those who guess a connection, and us no flush of the disk.
        match self.db.get(&keys::token(hash)) {
            Ok(Some(_)) => {}
            Ok(None) => return refused(JoinRefusal::Unknown),
            Err(error) => {
                self.failed(&error);
                return refused(JoinRefusal::Busy);
            }
        }
        if let Some(replaced) = replaces {
            self.until_heard_of(replaced.brick).await;
            if let Some(refusal) = self.keeps_its_place(replaced) {
                return refused(refusal);
            }
        }
        // Read before the token is redeemed: a token that is forgotten meanwhile takes this record with it.
        let restrictions = match load(&*self.db, &keys::token_restrictions(&hash.0)) {
            Ok(restrictions) => restrictions.unwrap_or_default(),
            Err(error) => {
                self.failed(&error);
                return refused(JoinRefusal::Busy);
            }
        };
        let redeem = Op::RedeemToken { hash, role, node: key.node(), now: self.steady_now() };
        match self.propose(redeem).await {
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
pub struct Doorway(pub Weak<Namespace>);

impl Joiner for Doorway {
    fn join(self: Arc<Self>, request: JoinRequest, from: String) -> BoxFuture<'static, JoinAnswer> {
        let namespace = self.0.upgrade();
        Box::pin(async move {
            match namespace {
                Some(namespace) => namespace.take_in(request, &from).await,
                None => JoinAnswer::Refused(JoinRefusal::Busy),
            }
        })
    }
}
