//! Admits a host that presents a [host token](wire::host_token), by creating the tokens for its roles.
//!
//! The state holds a host token like any other token. Its hash decides what it admits.
//!
//! 1. The tokens for the roles expire with the host token (`expired_host_token_admits_in_no_role`).
//! 2. A repeated request creates only the tokens that are missing (`host_takes_one_use_for_all_roles`).

use wire::handshake::Role;
use wire::host_token::HOST_ROLE;
use wire::join::{JoinRejection, JoinRequest, TokenHash};
use wire::meta::TokenPurpose;
use wire::version::TOKEN_REVOCATION;

use crate::auth::Auth;
use crate::command::{NewToken, Op};
use crate::store::keys;
use crate::store::records::TokenRecord;
use crate::txn::load;

/// The most brick servers that a host can create with one host token. It may run one for each disk.
const MAX_BRICK_SERVERS: u32 = 256;

/// The token that a join request presents.
pub(super) struct Presented {
    pub hash: TokenHash,
    record: TokenRecord,
    /// The roles of a host token. An ordinary token has none.
    host_roles: &'static [Role],
}

impl Auth {
    fn stored_token(&self, hash: TokenHash) -> Result<Option<TokenRecord>, JoinRejection> {
        load(&*self.ctx.db, &keys::token(hash)).map_err(|error| {
            self.ctx.store_failed(&error);
            JoinRejection::Busy
        })
    }

    /// Finds the token of a request. It proposes nothing, so that guessing tokens causes no disk flush.
    pub(super) fn presented_token(&self, request: &JoinRequest) -> Result<Presented, JoinRejection> {
        let mut candidates: Vec<(TokenHash, &[Role])> = vec![(request.secret.hash(), &[])];
        if request.role == HOST_ROLE {
            candidates.push((request.secret.host_hash(false), &[Role::Client, Role::Brick]));
            candidates.push((request.secret.host_hash(true), &[Role::Client, Role::Brick, Role::Namespace]));
        }
        for (hash, host_roles) in candidates {
            if let Some(record) = self.stored_token(hash)? {
                return Ok(Presented { hash, record, host_roles });
            }
        }
        Err(JoinRejection::Unknown)
    }

    /// Creates the tokens for the roles of a host that has just redeemed `presented`.
    pub(super) async fn create_role_tokens(
        &self,
        presented: &Presented,
        request: &JoinRequest,
    ) -> Result<(), JoinRejection> {
        for &role in presented.host_roles {
            let hash = request.secret.for_role(&request.key, role).hash();
            if self.stored_token(hash)?.is_some() {
                continue;
            }
            let now = self.steady_now();
            let expires = presented.record.expires;
            let whole_seconds = expires.secs - now.secs - i64::from(expires.nanos < now.nanos);
            let ttl_s = u32::try_from(whole_seconds).map_err(|_| JoinRejection::Expired)?;
            let uses = if role == Role::Brick { MAX_BRICK_SERVERS } else { 1 };
            let purpose = match self.ctx.map().version() {
                TOKEN_REVOCATION.. => TokenPurpose::RoleOfHost(presented.hash).into(),
                _ => Default::default(),
            };
            let create = Op::CreateToken { token: NewToken { hash, role, ttl_s, uses, purpose }, now };
            self.ctx.propose(create).await.map_err(|_| JoinRejection::Busy)?;
        }
        Ok(())
    }
}
