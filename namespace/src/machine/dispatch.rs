//! Passes each command to the concept that applies it.

use wire::id::{BrickId, SessionId};
use wire::meta::{BrickRejection, FsReply, FsRequest, LeaseRequest, SessionClass};
use wire::status::Status;
use wire::version::Added;

use crate::auth::replicated::{credentials, tokens};
use crate::bricks::replicated::losses;
use crate::bricks::replicated::membership::AcceptedLoss;
use crate::bricks::replicated::{desired_state, devices, high_water, membership, truncations};
use crate::coherence::replicated::dedup::NumberedFlush;
use crate::coherence::replicated::{clones, delegations, locks, sessions, write_leases};
use crate::command::snapshots::LayerOp;
use crate::command::{Caller, NewSession, Op, Outcome};
use crate::fsck::replicated;
use crate::jobs::replicated::{conversions, log, rebuilds, table};
use crate::machine::{adoption, pools};
use crate::reclaim::replicated::{compaction, garbage, orphans};
use crate::snapshots;
use crate::store::keys;
use crate::tree::replicated::{
    dirs, files, flags, inode_numbers, journal, recheck, rename, retired, trash, usage, xattrs,
};
use crate::txn::{Txn, TxnResult};
use crate::upgrade::replicated::raise_version;

/// Changes a brick. If that takes its disk out of the cluster, it revokes the credential that lies on the disk.
fn with_revocation<T>(
    txn: &mut Txn<'_>,
    brick: BrickId,
    change: impl FnOnce(&mut Txn<'_>) -> TxnResult<T>,
) -> TxnResult<T> {
    let disk = |txn: &Txn<'_>| txn.map.bricks.get(&brick).map(|info| (info.store, info.node));
    let before = disk(txn);
    let result = change(txn)?;
    if let Some((store, node)) = before
        && disk(txn).is_none_or(|(now, _)| now != store)
    {
        credentials::revoke_of_disk(txn, node)?;
    }
    Ok(result)
}

pub(super) fn run(txn: &mut Txn<'_>, caller: Option<Caller>, op: &Op) -> TxnResult<Outcome> {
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
        Op::RevokeDelegations(session) => delegations::revoke(txn, *session).map(|()| Outcome::Done),
        Op::FlushDeposit(Added((session, deposit))) => {
            delegations::apply_deposit(txn, *session, deposit).map(|()| Outcome::Done)
        }
        Op::Reclaim(inos) => {
            for ino in inos {
                orphans::reclaim(txn, *ino)?;
            }
            Ok(Outcome::Done)
        }
        Op::LegacyTruncationsDone(acks) => {
            truncations::complete_truncations(txn, acks).map(|()| Outcome::Done)
        }
        Op::TruncationsDone { acks, freed } => {
            for (ino, bytes) in freed {
                truncations::count_freed(txn, *ino, *bytes)?;
            }
            truncations::complete_truncations(txn, acks).map(|()| Outcome::Done)
        }
        Op::PurgesDone(acks) => truncations::complete_purges(txn, acks).map(|()| Outcome::Done),
        Op::AddBricks(bricks) => membership::add(txn, bricks).map(|()| Outcome::Done),
        Op::RegisterBrick { brick, survivors: stayed } => {
            with_revocation(txn, brick.brick, |txn| membership::register(txn, brick, stayed))
                .map(|()| Outcome::Done)
        }
        Op::BrickDead { brick, boot } => {
            membership::declare_dead(txn, &[(*brick, *boot)]).map(|()| Outcome::Done)
        }
        Op::BricksDead(incarnations) => membership::declare_dead(txn, incarnations).map(|()| Outcome::Done),
        Op::SyncDone { chain, epoch, brick } => {
            membership::sync_done(txn, *chain, *epoch, *brick).map(|()| Outcome::Done)
        }
        Op::CreateToken { token, now } => tokens::create(txn, token, *now).map(|()| Outcome::Done),
        Op::RedeemToken { hash, role, node, now } => {
            tokens::redeem(txn, *hash, *role, *node, *now).map(Outcome::Joined)
        }
        Op::RevokeToken(hash) => tokens::revoke(txn, hash.0).map(|()| Outcome::Done),
        Op::ForgetTokens { now } => tokens::sweep(txn, *now).map(|()| Outcome::Done),
        Op::Collect(chunks) => garbage::collect(txn, chunks).map(Outcome::Collected),
        Op::AddBrick(brick) => desired_state::add(txn, brick).map(Outcome::Added),
        Op::DrainBrick { brick, drain, force } => {
            desired_state::drain(txn, *brick, *drain, **force).map(brick_outcome)
        }
        Op::RemoveBrick { brick, force } => {
            with_revocation(txn, *brick, |txn| desired_state::remove(txn, *brick, *force)).map(brick_outcome)
        }
        Op::ReportDevice(Added((brick, device))) => {
            devices::record(txn, *brick, device).map(|()| Outcome::Done)
        }
        Op::Rebalance { on } => desired_state::rebalance(txn, *on).map(|()| Outcome::Done),
        Op::Configure(change) => desired_state::configure(txn, change).map(|()| Outcome::Done),
        Op::Move(steps) => desired_state::apply_steps(txn, steps).map(Outcome::Moved),
        Op::ReplaceBrick { brick, store, lose_data, pools } => {
            let accepted = lose_data.then(|| AcceptedLoss { store: *store, pools: pools.clone() });
            membership::replace(txn, *brick, accepted).map(brick_outcome)
        }
        Op::ReportLoss(report) => losses::report(txn, report.0).map(|()| Outcome::Done),
        Op::Order(order) => desired_state::order(txn, &order.0).map(brick_outcome),
        Op::GrowPool(size) => membership::grow_to(txn, size.0).map(|()| Outcome::Done),
        Op::SaveGarbageCursor(cursor) => garbage::save_cursor(txn, &cursor.0).map(|()| Outcome::Done),
        Op::Journal(change) => journal::configure(txn, change).map(Outcome::Journal),
        Op::ResolvePartition(verdict) => {
            membership::resolve_partition(txn, *verdict);
            Ok(Outcome::Done)
        }
        Op::DemoteBrick(brick) => {
            membership::demote(txn, *brick);
            Ok(Outcome::Done)
        }
        Op::SetLayoutChains(chains) => membership::set_layout_chains(txn, chains).map(|()| Outcome::Done),
        Op::AllowCompactTables => txn.put(keys::COMPACT_TABLES.to_vec(), &()).map(|()| Outcome::Done),
        Op::BeginOwnedSession { new, owner } => {
            credentials::open_session(txn, new, *owner).map(Outcome::Session)
        }
        Op::CreateRestrictedToken { token, restrictions, now } => {
            tokens::create(txn, token, *now)?;
            txn.put(keys::token_restrictions(&token.hash.0), restrictions).map(|()| Outcome::Done)
        }
        Op::RecordCredential(info) => credentials::register(txn, info).map(|()| Outcome::Done),
        Op::Revoke(node) => credentials::revoke(txn, *node).map(|()| Outcome::Done),
        Op::RaiseVersion(version) => raise_version(txn, version.0).map(|()| Outcome::Done),
        Op::AdoptV4(map) => adoption::adopt(txn, &map.as_ref().clone().into()),
        Op::ForceAdmit(brick) => match high_water::force_admit(txn, *brick)? {
            None => rebuilds::refill_brick(txn, *brick).map(|()| Outcome::Done),
            rejection => Ok(brick_outcome(rejection)),
        },
        Op::Adopt(map) => adoption::adopt(txn, map),
        Op::RecordHighWater(marks) => high_water::store_marks(txn, marks).map(|()| Outcome::Done),
        Op::FreeLost => {
            inode_numbers::free_lost(txn);
            Ok(Outcome::Done)
        }
        Op::BeginTerm(nonce) => {
            inode_numbers::begin_term(txn, *nonce)?;
            retired::drop_records(txn)?;
            txn.change_map().reign = *nonce;
            Ok(Outcome::Done)
        }
        Op::Repair(inconsistency) => replicated::repair(txn, inconsistency),
        Op::Discard { of, names } => trash::discard(txn, *of, names),
        Op::Pools(op) => pools::apply(txn, &op.0),
        Op::Snapshots(op) => snapshots::replicated::maintain(txn, &op.0).map(Outcome::from),
        Op::Layers(Added(op)) => maintain_layers(txn, op).map(|()| Outcome::Done),
    }
}

fn maintain_layers(txn: &mut Txn<'_>, op: &LayerOp) -> TxnResult<()> {
    match op {
        LayerOp::Compact(entries) => {
            entries.iter().try_for_each(|(ticket, layer)| compaction::compact(txn, *ticket, *layer))
        }
        LayerOp::Assign { reviewed, assigned } => {
            reviewed.iter().try_for_each(|key| table::review(txn, *key))?;
            assigned.iter().try_for_each(|(key, worker)| table::assign(txn, *key, *worker))
        }
        LayerOp::Place(placing) => conversions::apply(txn, placing),
        LayerOp::Refill(chain) => rebuilds::refill(txn, *chain),
        LayerOp::Logged { segment, previous, through } => log::logged(txn, *segment, *previous, *through),
        LayerOp::Replay { segment, replacements } => log::replay(txn, *segment, replacements),
    }
}

/// The outcome of an administrator's command about bricks.
fn brick_outcome(rejection: Option<BrickRejection>) -> Outcome {
    rejection.map_or(Outcome::Done, Outcome::Rejected)
}

/// Applies a filesystem mutation.
fn mutate(txn: &mut Txn<'_>, session: SessionId, request: &FsRequest) -> TxnResult<FsReply> {
    use FsRequest as F;
    flags::check(txn, request)?;
    recheck::check(txn, request)?;
    match request {
        F::SetAttr { ino, changes, .. } => files::set_attr(txn, session, *ino, changes),
        F::Create { parent, name, new, exclusive, access } => {
            files::create(txn, session, *parent, name, new, *exclusive, *access)
        }
        F::CreateUnnamed { parent, new } => files::create_unnamed(txn, session, *parent, new),
        F::Mkdir { parent, name, new } => dirs::mkdir(txn, *parent, name, new),
        F::Mknod { parent, name, new, kind, rdev } => dirs::mknod(txn, *parent, name, new, *kind, *rdev),
        F::Symlink { parent, name, target, new } => dirs::symlink(txn, *parent, name, target, new),
        F::Link { ino, parent, name, .. } => dirs::link(txn, session, *ino, *parent, name),
        F::Unlink { parent, name, .. } => dirs::unlink(txn, *parent, name),
        F::Rmdir { parent, name, .. } => dirs::rmdir(txn, *parent, name),
        F::Rename { parent, name, new_parent, new_name, mode, .. } => {
            rename::rename(txn, (*parent, name), (*new_parent, new_name), *mode)
        }
        F::SetXattr { ino, name, value, mode, .. } => xattrs::set(txn, session, *ino, name, value, *mode),
        F::RemoveXattr { ino, name, .. } => xattrs::remove(txn, *ino, name),
        F::Lease(LeaseRequest::CloneFile(clone)) => clones::apply(txn, session, &clone.0),
        F::Lease(LeaseRequest::ReportJob(report)) => table::report(txn, session, &report.0),
        F::Volume(request) => snapshots::replicated::apply(txn, &request.0).map(FsReply::from),
        F::Lease(request) => write_leases::apply(txn, session, request),
        F::Lock(request) => locks::lock(txn, session, request),
        F::Unlock { ino, kind, owner, range } => locks::unlock(txn, (session, *owner), *ino, *kind, *range),
        F::BreakLock { ino, generation } => locks::break_lock(txn, *ino, *generation),
        F::DropLocks { ino, handle } => locks::drop_handle(txn, session, *ino, *handle),
        F::ReturnLocks(returned) => locks::take_back(txn, session, &returned.0),
        F::SetQuota { of, limits } => usage::set(txn, *of, *limits),
        F::SetTrash { ino, rule } => trash::set(txn, *ino, *rule),
        F::TakeDelegation { dir, uid, reserve: numbers } => {
            delegations::grant(txn, session, *dir, *uid, *numbers)
        }
        F::TakeDelegations(dirs) => delegations::grant_many(txn, session, &dirs.0),
        F::ReleaseDelegation { dir } => Ok(delegations::release(txn, session, *dir)),
        F::LegacyFlushDelegated { steps, reserve: numbers } => {
            delegations::apply_flush(txn, session, None, steps, *numbers)
        }
        F::FlushDelegated { incarnation: life, first, steps, reserve: numbers } => {
            let flush = NumberedFlush::begin(txn, session, *life, *first)?;
            delegations::apply_flush(txn, session, Some(flush), steps, *numbers)
        }
        F::Open { .. }
        | F::Close { .. }
        | F::CloseAll(_)
        | F::ReportWrite { .. }
        | F::RecordHole { .. }
        | F::StoreInline { .. }
        | F::BeginInlineMove { .. }
        | F::EndInlineMove { .. } => retired::apply(txn, session, request),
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
        | F::PoolSpace(_)
        | F::GetQuota(_)
        | F::ListQuotas
        | F::ReadInline { .. }
        | F::GetTruncations { .. }
        | F::AwaitRecall { .. }
        | F::ReportOverload(_)
        | F::AwaitMoves(_)
        | F::EntryOf(_)
        | F::JobFiles(_)
        | F::Deposit(_)
        | F::TakeAppendLease { .. }
        | F::ReleaseAppendLease { .. }
        | F::List(_)
        | F::ListDirs(_)
        | F::GetInline(_)
        | F::Grant(_)
        | F::InSnapshot(_)
        | F::StatFsAt { .. } => Err(Status::Malformed.into()),
    }
}
