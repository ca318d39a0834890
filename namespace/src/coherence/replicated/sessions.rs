//! Opens and ends sessions. The end of a session releases everything that it holds.

use crate::gates::{LAYERS, ORDERED_DATA};
use wire::id::{Ino, SessionId};
use wire::meta::{SessionClass, Sharing, WORKER_MOUNT};
use wire::status::Status;

use crate::bricks::replicated::truncations::Targets;
use crate::coherence::replicated::{dedup, delegations, locks, write_leases};
use crate::command::NewSession;
use crate::error::Error;
use crate::store::records::{Inode, Session, decode};
use crate::store::{Read, keys};
use crate::tree::replicated::{files, inline_data, inode_numbers};
use crate::txn::{Txn, TxnResult, load};

/// Opens a session, and evicts the earlier one of the same client. The session of an exclusive mount cannot coexist
/// with any other, except the workers of brick servers. They change nothing that a mount caches.
pub fn open(txn: &mut Txn<'_>, new: &NewSession) -> TxnResult<SessionId> {
    let NewSession { client, host, mount, sharing, class } = new;
    let mut earlier = None;
    let (mut others, version) = (false, txn.map.version());
    let is_worker = |mount: &str| version >= LAYERS && mount == WORKER_MOUNT;
    for (key, value) in txn.all(b"S")? {
        let other: Session = decode(&key, &value)?;
        if other.client == *client {
            earlier = keys::first(&key).map(SessionId);
        } else {
            others |= !is_worker(&other.mount) && !is_worker(mount);
        }
    }
    let sole = txn.load::<SessionId>(keys::EXCLUSIVE_SESSION)?;
    if others && (*sharing == Sharing::Sole || sole.is_some_and(|sole| earlier != Some(sole))) {
        return Err(Status::NotAlone.into());
    }
    if let Some(session) = earlier {
        end(txn, session, false)?;
    }
    let session = SessionId(txn.counters.next_session);
    txn.counters.next_session += 1;
    let record = Session { client: *client, host: host.clone(), mount: mount.clone(), since: txn.at };
    txn.put(keys::session(session), &record)?;
    if *class != SessionClass::Standard {
        txn.put(keys::class(session), class)?;
    }
    if *sharing == Sharing::Sole {
        txn.put(keys::EXCLUSIVE_SESSION.to_vec(), &session)?;
    }
    txn.effects.begun.push((session, *class));
    Ok(session)
}

/// The class of a session.
///
/// # Errors
/// The state cannot be read.
pub fn class(state: &(impl Read + ?Sized), session: SessionId) -> Result<SessionClass, Error> {
    Ok(load(state, &keys::class(session))?.unwrap_or_default())
}

/// Ends a session and blocks it. The client may have written more than it has flushed, and unless the end is `clean` it
/// may still be writing. The files that it was writing are therefore truncated to their known sizes.
pub fn end(txn: &mut Txn<'_>, session: SessionId, clean: bool) -> TxnResult<()> {
    let Some(record) = txn.load::<Session>(&keys::session(session))? else { return Ok(()) };
    if clean {
        dedup::forget(txn, record.client);
    }
    release_all(txn, session, clean)
}

/// Releases the leftovers of a session that has no record, as an eviction does. Returns whether there were any.
pub fn release_leftovers(txn: &mut Txn<'_>, session: SessionId) -> TxnResult<bool> {
    // A session number that is not allocated yet must not be blocked, or its future session could do nothing.
    if txn.get(&keys::session(session))?.is_some() || session.0 >= txn.counters.next_session {
        return Ok(false);
    }
    let has_any = txn.get(&keys::answered(session))?.is_some()
        || txn.any(&keys::answers(session))?
        || txn.any(&keys::held_by(session))?
        || txn.any(&keys::recalled_of(session))?
        || txn.delegations.values().any(|holder| *holder == session)
        || !written_by(txn, session)?.is_empty();
    if !has_any {
        return Ok(false);
    }
    for (key, _) in txn.all(&keys::answers(session))? {
        txn.delete(key);
    }
    txn.delete(keys::answered(session));
    release_all(txn, session, false)?;
    for (key, _) in txn.all(&keys::recalled_of(session))? {
        txn.delete(key);
    }
    Ok(true)
}

fn release_all(txn: &mut Txn<'_>, session: SessionId, clean: bool) -> TxnResult<()> {
    txn.delete(keys::session(session));
    txn.delete(keys::class(session));
    txn.delete(keys::owner(session));
    txn.delete(keys::revoked_delegations(session));
    if txn.load::<SessionId>(keys::EXCLUSIVE_SESSION)? == Some(session) {
        txn.delete(keys::EXCLUSIVE_SESSION.to_vec());
    }
    txn.effects.ended.push(session);
    locks::drop_session(txn, session)?;
    delegations::end(txn, session)?;
    if clean {
        inode_numbers::drop_reservations(txn, session)?;
    }
    for ino in written_by(txn, session)? {
        // A client releases the leases of its flushed files before it ends. It has discarded writes to the others.
        if clean && txn.map.version() < ORDERED_DATA {
            files::close_for_write(txn, session, ino)?;
            continue;
        }
        txn.delete(keys::writer(ino, session));
        let Some(mut inode) = txn.load::<Inode>(&keys::inode(ino))? else { continue };
        if inode.is_inline() {
            inline_data::abandon_move(txn, session, ino)?;
            continue;
        }
        write_leases::note_lost_holder(txn, ino, &mut inode)?;
        if txn.any(&keys::writers(ino))? {
            inode.dirty_tail = true;
            txn.put_inode(ino, &inode)?;
        } else {
            txn.delete(keys::legacy_truncation(ino));
            files::truncate_tail(txn, ino, &mut inode, Targets::AllBricks)?;
        }
    }
    // A cleanly ended session is blocked too. It has no requests in flight, and this keeps the ranges few.
    let map = txn.change_map();
    map.blocked.insert(session, map.epoch);
    Ok(())
}

fn written_by(txn: &Txn<'_>, session: SessionId) -> Result<Vec<Ino>, Error> {
    let mut inos = Vec::new();
    txn.scan(keys::WRITERS, &keys::after(keys::WRITERS), &mut |key, _| {
        if keys::second(key) == Some(session.0)
            && let Some(ino) = keys::first(key)
        {
            inos.push(Ino(ino));
        }
        Ok(std::ops::ControlFlow::Continue(()))
    })?;
    Ok(inos)
}
