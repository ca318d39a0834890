//! The register of credentials, and their revocation.
//!
//! The revoked nodes are in the cluster map, so every brick learns of them as it learns of a dead brick.

use std::ops::ControlFlow;

use wire::id::{NodeId, SessionId};
use wire::map::MAX_REVOKED;
use wire::meta::{CredentialInfo, MAX_CREDENTIALS};
use wire::status::Status;

use crate::coherence::replicated::sessions;
use crate::command::NewSession;
use crate::error::Error;
use crate::store::records::decode;
use crate::store::{Read, keys};
use crate::txn::{Txn, TxnResult};

/// Registers a credential. For a known credential it records only a later expiry, and the host if that was unknown.
pub fn register(txn: &mut Txn<'_>, info: &CredentialInfo) -> TxnResult<()> {
    let key = keys::credential(info.node);
    let mut record = txn.load(&key)?.unwrap_or_else(|| info.clone());
    record.expires_s = record.expires_s.max(info.expires_s);
    if record.host.is_empty() {
        record.host.clone_from(&info.host);
    }
    txn.put(key, &record)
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
    for (key, value) in txn.all(keys::OWNERS)? {
        if decode::<NodeId>(&key, &value)? == node {
            sessions::end(txn, SessionId(keys::first(&key).unwrap_or_default()), false)?;
        }
    }
    Ok(())
}
