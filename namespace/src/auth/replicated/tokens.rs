//! Join tokens. An administrator creates a token, and a new machine redeems it for a credential.
//!
//! The state stores only a hash of the token's secret. Expiry is compared with the latest time that the state has seen,
//! so a clock that steps back revives no token.
//!
//! 1. A token is redeemed at most as often as it allows, and never after it expires (`token_is_limited_to_its_role_and_uses`,
//!    `expired_token_stays_expired`).
//! 2. Until a token expires, the same node can redeem it again at no cost, because the first reply may have been lost
//!    (`retry_does_not_use_a_token_twice`).
//! 3. A revoked token admits nobody, and neither do the tokens for the roles of its hosts
//!    (`revoked_host_token_admits_in_no_role`).

use wire::handshake::Role;
use wire::id::NodeId;
use wire::join::{JoinRejection, TokenHash};
use wire::meta::{Timestamp, TokenInfo, TokenPurpose};
use wire::status::Status;

use crate::command::NewToken;
use crate::config::{TOKEN_RETENTION_S, TOKENS};
use crate::error::Error;
use crate::store::records::{TokenRecord, decode};
use crate::store::{Read, keys};
use crate::txn::{Txn, TxnResult};

/// Advances the replicated clock to `now`, unless it is later already, and returns its time.
fn advance_clock(txn: &mut Txn<'_>, now: Timestamp) -> TxnResult<Timestamp> {
    let seen: Option<Timestamp> = txn.load(keys::CLOCK)?;
    match seen {
        Some(seen) if seen >= now => Ok(seen),
        _ => {
            txn.put(keys::CLOCK.to_vec(), &now)?;
            Ok(now)
        }
    }
}

fn add_seconds(time: Timestamp, seconds: i64) -> Timestamp {
    Timestamp { secs: time.secs.saturating_add(seconds), nanos: time.nanos }
}

/// Creates a token.
pub fn create(txn: &mut Txn<'_>, token: &NewToken, now: Timestamp) -> TxnResult<()> {
    let now = advance_clock(txn, now)?;
    sweep(txn, now)?;
    if token.uses == 0 || token.role == Role::Admin {
        return Err(Status::Malformed.into());
    }
    if txn.all(b"K")?.len() >= TOKENS {
        return Err(Status::Busy.into());
    }
    let mut expires = add_seconds(now, i64::from(token.ttl_s));
    if let TokenPurpose::RoleOfHost(host) = *token.purpose {
        // The host token may have been revoked since the host redeemed it.
        expires = txn.load::<TokenRecord>(&keys::token(host))?.map_or(now, |host| host.expires.min(expires));
    }
    let record = TokenRecord {
        role: token.role,
        expires,
        uses_left: token.uses,
        redeemed: Vec::new(),
        purpose: token.purpose,
    };
    txn.put(keys::token(token.hash), &record)
}

/// Makes a token expire, with the tokens for the roles of its hosts.
pub fn revoke(txn: &mut Txn<'_>, hash: TokenHash) -> TxnResult<()> {
    let now: Timestamp = txn.load(keys::CLOCK)?.unwrap_or_default();
    for (key, value) in txn.all(b"K")? {
        let token: TokenRecord = decode(&key, &value)?;
        if key == keys::token(hash) || *token.purpose == TokenPurpose::RoleOfHost(hash) {
            txn.put(key, &TokenRecord { expires: token.expires.min(now), ..token })?;
        }
    }
    Ok(())
}

/// The tokens that an administrator has made, and that are valid at `now`.
///
/// # Errors
/// The state cannot be read.
pub fn list(state: &dyn Read, now: Timestamp) -> Result<Vec<TokenInfo>, Error> {
    let mut tokens = Vec::new();
    for (key, value) in state.all(b"K")? {
        let TokenRecord { role, expires, uses_left, redeemed, purpose } = decode(&key, &value)?;
        if let Ok(hash) = key[1..].try_into().map(TokenHash)
            && expires > now
            && !matches!(*purpose, TokenPurpose::RoleOfHost(_))
        {
            let used = u32::try_from(redeemed.len()).unwrap_or(u32::MAX);
            tokens.push(TokenInfo {
                hash,
                role,
                purpose: *purpose,
                expires_s: expires.secs,
                used,
                uses_left,
            });
        }
    }
    Ok(tokens)
}

/// Redeems a token for a node. Returns the rejection, or `None` on success.
pub fn redeem(
    txn: &mut Txn<'_>,
    hash: TokenHash,
    role: Role,
    node: NodeId,
    now: Timestamp,
) -> TxnResult<Option<JoinRejection>> {
    let now = advance_clock(txn, now)?;
    let key = keys::token(hash);
    let Some(mut token) = txn.load::<TokenRecord>(&key)? else { return Ok(Some(JoinRejection::Unknown)) };
    if token.role != role {
        return Ok(Some(JoinRejection::OtherRole { theirs: token.role }));
    }
    if now >= token.expires {
        return Ok(Some(JoinRejection::Expired));
    }
    if token.redeemed.contains(&node) {
        return Ok(None);
    }
    if token.uses_left == 0 {
        return Ok(Some(JoinRejection::UsedUp));
    }
    token.uses_left -= 1;
    token.redeemed.push(node);
    txn.put(key, &token)?;
    Ok(None)
}

/// Advances the replicated clock, and deletes the tokens that expired long ago.
pub fn sweep(txn: &mut Txn<'_>, now: Timestamp) -> TxnResult<()> {
    let now = advance_clock(txn, now)?;
    for (key, value) in txn.all(b"K")? {
        let token: TokenRecord = decode(&key, &value)?;
        if now >= add_seconds(token.expires, TOKEN_RETENTION_S) {
            txn.delete(keys::token_restrictions(&key[1..]));
            txn.delete(key);
        }
    }
    Ok(())
}
