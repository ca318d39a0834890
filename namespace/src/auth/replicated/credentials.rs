//! The register of credentials, and their revocation.
//!
//! The revoked nodes are in the cluster map, so every brick learns of them as it learns of a dead brick.

use std::ops::ControlFlow;

use wire::id::{NodeId, SessionId};
use wire::map::MAX_REVOKED;
use wire::meta::{CredentialInfo, MAX_CREDENTIALS};
use wire::net::Role;
use wire::status::Status;
use wire::version::HOST_EVENTS;

use crate::coherence::replicated::sessions;
use crate::command::NewSession;
use crate::error::Error;
use crate::store::records::{Session, decode};
use crate::store::{Read, keys};
use crate::txn::{Txn, TxnResult};

/// Registers a credential. For a known credential it records only a later expiry, and a host.
pub fn register(txn: &mut Txn<'_>, info: &CredentialInfo) -> TxnResult<()> {
    let key = keys::credential(info.node);
    let mut record: CredentialInfo = txn.load(&key)?.unwrap_or_else(|| info.clone());
    record.expires_s = record.expires_s.max(info.expires_s);
    if record.host.is_empty() || (txn.map.version() >= HOST_EVENTS && !info.host.is_empty()) {
        let former = std::mem::replace(&mut record.host, info.host.clone());
        if record.role == Role::Client && !former.is_empty() && former != record.host {
            follow_rename(txn, &former, &record)?;
        }
    }
    txn.put(key, &record)
}

/// Gives a host's new name to the records that cannot report it: the sessions of its mounts, and its key for tokens.
fn follow_rename(txn: &mut Txn<'_>, former: &str, client: &CredentialInfo) -> TxnResult<()> {
    for session in sessions_of(txn, client.node)? {
        let key = keys::session(session);
        if let Some(record) = txn.load::<Session>(&key)?.filter(|record| record.host == former) {
            txn.put(key, &Session { host: client.host.clone(), ..record })?;
        }
    }
    for (key, value) in txn.all(keys::CREDENTIALS)? {
        let known: CredentialInfo = decode(&key, &value)?;
        if known.role == Role::Agent && known.host == former {
            txn.put(key, &CredentialInfo { host: client.host.clone(), ..known })?;
        }
    }
    Ok(())
}

/// The sessions that a credential has opened.
fn sessions_of(txn: &mut Txn<'_>, node: NodeId) -> TxnResult<Vec<SessionId>> {
    let mut sessions = Vec::new();
    for (key, value) in txn.all(keys::OWNERS)? {
        if decode::<NodeId>(&key, &value)? == node {
            sessions.push(SessionId(keys::first(&key).unwrap_or_default()));
        }
    }
    Ok(sessions)
}

/// The page of credentials that starts after the node `after`.
///
/// # Errors
/// The state cannot be read.
pub fn list(state: &dyn Read, after: Option<NodeId>) -> Result<Vec<CredentialInfo>, Error> {
    let from = after.map_or(keys::CREDENTIALS.to_vec(), |node| keys::after(&keys::credential(node)));
    let mut page = Vec::new();
    state.scan(&from, &keys::after(keys::CREDENTIALS), &mut |key, value| {
        page.push(decode(key, value)?);
        Ok(if page.len() < MAX_CREDENTIALS { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    Ok(page)
}

/// Opens a session that ends when its owner's credential is revoked.
pub fn open_session(txn: &mut Txn<'_>, new: &NewSession, owner: NodeId) -> TxnResult<SessionId> {
    if txn.map.revoked.contains(&owner) {
        return Err(Status::Revoked.into());
    }
    let session = sessions::open(txn, new)?;
    txn.put(keys::owner(session), &owner)?;
    Ok(session)
}

/// Revokes a node's credential, which need not be in the register, and ends its sessions.
pub fn revoke(txn: &mut Txn<'_>, node: NodeId) -> TxnResult<()> {
    if txn.map.revoked.contains(&node) {
        return Ok(());
    }
    if txn.map.revoked.len() >= MAX_REVOKED {
        return Err(Status::Malformed.into());
    }
    txn.change_map().revoked.insert(node);
    for session in sessions_of(txn, node)? {
        sessions::end(txn, session, false)?;
    }
    Ok(())
}

/// Revokes the credential on a disk that has left the map, unless another brick has it too.
pub fn revoke_of_disk(txn: &mut Txn<'_>, node: NodeId) -> TxnResult<()> {
    if txn.map.version() < HOST_EVENTS || txn.map.revoked.len() >= MAX_REVOKED {
        return Ok(());
    }
    let is_of_brick =
        txn.load::<CredentialInfo>(&keys::credential(node))?.is_some_and(|info| info.role == Role::Brick);
    if is_of_brick && txn.map.bricks.values().all(|brick| brick.node != node) {
        revoke(txn, node)
    } else {
        Ok(())
    }
}
