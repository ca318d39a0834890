//! Passes each command to the concept that applies it.

use wire::id::SessionId;
use wire::meta::{BrickRefusal, FsReply, FsRequest, SessionClass};
use wire::status::Status;

use crate::auth::replicated::{credentials, tokens};
use crate::bricks::replicated::{desired_state, high_water, membership, truncations};
use crate::coherence::replicated::dedup::Telling;
use crate::coherence::replicated::{delegations, locks, sessions, write_leases};
use crate::command::{Caller, NewSession, Op, Outcome};
use crate::fsck::replicated;
use crate::machine::adoption;
use crate::reclaim::replicated::{garbage, orphans};
use crate::store::keys;
use crate::tree::replicated::{
    dirs, files, flags, inode_numbers, journal, rename, retired, trash, usage, xattrs,
};
use crate::txn::{Do, Txn};

pub(super) fn run(txn: &mut Txn<'_>, caller: Option<Caller>, op: &Op) -> Do<Outcome> {
    match op {
        Op::Fs(request) => {
            let session = caller.ok_or(Status::Malformed)?.session;
            mutate(txn, session, request).map(Outcome::Fs)
        }
        Op::OpenSession { client, host, mount, sharing } => {
            let (client, host, mount, sharing) = (*client, host.clone(), mount.clone(), *sharing);
            let new = NewSession { client, host, mount, sharing, class: SessionClass::Standard };
            sessions::open(txn, &new).map(Outcome::Session)
        }
        Op::BeginSession(new) => sessions::open(txn, new).map(Outcome::Session),
        Op::EndSession { session, clean } => sessions::end(txn, *session, *clean).map(|()| Outcome::Done),
        Op::LoseEstates(session) => delegations::lose(txn, *session).map(|()| Outcome::Done),
        Op::Reclaim(inos) => {
            for ino in inos {
                orphans::reclaim(txn, *ino)?;
            }
            Ok(Outcome::Done)
        }
        Op::CutsDone(acks) => truncations::cuts_done(txn, acks).map(|()| Outcome::Done),
        Op::CutsCounted { acks, freed } => {
            for (ino, bytes) in freed {
                truncations::count_freed(txn, *ino, *bytes)?;
            }
            truncations::cuts_done(txn, acks).map(|()| Outcome::Done)
        }
        Op::TrimsDone(acks) => truncations::done(txn, acks).map(|()| Outcome::Done),
        Op::AddBricks(bricks) => membership::add(txn, bricks).map(|()| Outcome::Done),
        Op::RegisterBrick { brick, stayed } => {
            membership::register(txn, brick, stayed).map(|()| Outcome::Done)
        }
        Op::BrickDead { brick, boot } => membership::dead(txn, &[(*brick, *boot)]).map(|()| Outcome::Done),
        Op::BricksDead(incarnations) => membership::dead(txn, incarnations).map(|()| Outcome::Done),
        Op::SyncDone { chain, epoch, brick } => {
            membership::sync_done(txn, *chain, *epoch, *brick).map(|()| Outcome::Done)
        }
        Op::MakeToken { token, now } => tokens::make(txn, token, *now).map(|()| Outcome::Done),
        Op::RedeemToken { hash, role, node, now } => {
            tokens::redeem(txn, *hash, *role, *node, *now).map(Outcome::Joined)
        }
        Op::ForgetTokens { now } => tokens::forget(txn, *now).map(|()| Outcome::Done),
        Op::Collect(chunks) => garbage::collect(txn, chunks).map(Outcome::Collected),
        Op::AddBrick(brick) => desired_state::add(txn, brick).map(Outcome::Added),
        Op::DrainBrick { brick, drain } => desired_state::drain(txn, *brick, *drain).map(brick_outcome),
        Op::RemoveBrick { brick, force } => desired_state::remove(txn, *brick, *force).map(brick_outcome),
        Op::Rebalance { on } => desired_state::rebalance(txn, *on).map(|()| Outcome::Done),
        Op::Configure(change) => desired_state::configure(txn, change).map(|()| Outcome::Done),
        Op::Move(steps) => desired_state::take_steps(txn, steps).map(Outcome::Moved),
        Op::ReplaceBrick { brick, store, lose_data } => {
            membership::replace(txn, *brick, *store, *lose_data).map(brick_outcome)
        }
        Op::Journal(change) => journal::configure(txn, change).map(Outcome::Journal),
        Op::CutOff(verdict) => {
            membership::cut_off(txn, *verdict);
            Ok(Outcome::Done)
        }
        Op::StepBack(brick) => {
            membership::step_back(txn, *brick);
            Ok(Outcome::Done)
        }
        Op::LayOut(chains) => membership::lay_out_by(txn, chains).map(|()| Outcome::Done),
        Op::AllowCompactTables => txn.put(keys::COMPACT_TABLES.to_vec(), &()).map(|()| Outcome::Done),
        Op::BeginOwnedSession { new, owner } => {
            credentials::open_session(txn, new, *owner).map(Outcome::Session)
        }
        Op::MakeRestrictedToken { token, restrictions, now } => {
            tokens::make(txn, token, *now)?;
            txn.put(keys::token_restrictions(&token.hash.0), restrictions).map(|()| Outcome::Done)
        }
        Op::NoteCredential(info) => credentials::note(txn, info).map(|()| Outcome::Done),
        Op::Revoke(node) => credentials::revoke(txn, *node).map(|()| Outcome::Done),
        Op::AdoptV4(map) => adoption::adopt(txn, &map.as_ref().clone().into()),
        Op::TakeBack(brick) => high_water::take_back(txn, *brick).map(brick_outcome),
        Op::Adopt(map) => adoption::adopt(txn, map),
        Op::NoteRecords(marks) => high_water::note(txn, marks).map(|()| Outcome::Done),
        Op::FreeLost => {
            inode_numbers::free_lost(txn);
            Ok(Outcome::Done)
        }
        Op::BeginReign(nonce) => {
            inode_numbers::skip(txn, *nonce)?;
            retired::drop_records(txn)?;
            txn.change_map().reign = *nonce;
            Ok(Outcome::Done)
        }
        Op::Repair(inconsistency) => replicated::mend(txn, inconsistency),
        Op::Discard { of, names } => trash::discard(txn, *of, names),
    }
}

/// The outcome of an administrator's command about bricks.
fn brick_outcome(rejection: Option<BrickRefusal>) -> Outcome {
    rejection.map_or(Outcome::Done, Outcome::Refused)
}

/// Applies a filesystem mutation.
fn mutate(txn: &mut Txn<'_>, session: SessionId, request: &FsRequest) -> Do<FsReply> {
    use FsRequest as F;
    flags::check(txn, request)?;
    match request {
        F::SetAttr { ino, changes } => files::set_attr(txn, session, *ino, changes),
        F::Create { parent, name, new, exclusive, access } => {
            files::create(txn, session, *parent, name, new, *exclusive, *access)
        }
        F::CreateUnnamed { parent, new } => files::create_unnamed(txn, session, *parent, new),
        F::Mkdir { parent, name, new } => dirs::mkdir(txn, *parent, name, new),
        F::Mknod { parent, name, new, kind, rdev } => dirs::mknod(txn, *parent, name, new, *kind, *rdev),
        F::Symlink { parent, name, target, new } => dirs::symlink(txn, *parent, name, target, new),
        F::Link { ino, parent, name } => dirs::link(txn, session, *ino, *parent, name),
        F::Unlink { parent, name } => dirs::unlink(txn, *parent, name),
        F::Rmdir { parent, name } => dirs::rmdir(txn, *parent, name),
        F::Rename { parent, name, new_parent, new_name, mode } => {
            rename::rename(txn, (*parent, name), (*new_parent, new_name), *mode)
        }
        F::SetXattr { ino, name, value, mode } => xattrs::set(txn, session, *ino, name, value, *mode),
        F::RemoveXattr { ino, name } => xattrs::remove(txn, *ino, name),
        F::Lease(request) => write_leases::apply(txn, session, request),
        F::Lock(request) => locks::lock(txn, session, request),
        F::Unlock { ino, kind, owner, range } => locks::unlock(txn, (session, *owner), *ino, *kind, *range),
        F::BreakLock { ino, generation } => locks::break_lock(txn, *ino, *generation),
        F::DropLocks { ino, handle } => locks::drop_handle(txn, session, *ino, *handle),
        F::SetQuota { of, limits } => usage::set(txn, *of, *limits),
        F::SetTrash { ino, rule } => trash::set(txn, *ino, *rule),
        F::TakeEstate { dir, uid, numbers } => delegations::take(txn, session, *dir, *uid, *numbers),
        F::GiveEstate { dir } => Ok(delegations::give(txn, session, *dir)),
        F::Follow { steps, numbers } => delegations::follow(txn, session, None, steps, *numbers),
        F::FollowOnce { life, first, steps, numbers } => {
            let flush = Telling::begin(txn, session, *life, *first)?;
            delegations::follow(txn, session, Some(flush), steps, *numbers)
        }
        F::Open { .. }
        | F::Close { .. }
        | F::CloseAll(_)
        | F::ReportWrite { .. }
        | F::NoteHole { .. }
        | F::KeepContent { .. }
        | F::TakeContent { .. }
        | F::DropContent { .. } => retired::apply(txn, session, request),
        F::TestLock(_)
        | F::AwaitLock { .. }
        | F::MayDropLocks { .. }
        | F::ListLocks { .. }
        | F::Watch { .. }
        | F::ListTrashes { .. }
        | F::Lookup { .. }
        | F::LookupParent { .. }
        | F::GetAttr { .. }
        | F::Readlink { .. }
        | F::ReadDir { .. }
        | F::GetXattr { .. }
        | F::ListXattr { .. }
        | F::StatFs
        | F::GetQuota(_)
        | F::ListQuotas
        | F::GetContent { .. }
        | F::GetCuts { .. }
        | F::AwaitRecall { .. }
        | F::TakeEnd { .. }
        | F::GiveEnd { .. }
        | F::List(_)
        | F::GetInline(_)
        | F::Room { .. } => Err(Status::Malformed.into()),
    }
}
