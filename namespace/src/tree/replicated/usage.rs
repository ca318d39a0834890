//! The usage totals of directory trees and of users, and their quotas.
//!
//! 1. After every command, the totals equal a recount. They are derived from the inodes and back links that the command
//!    has changed, so no operation can forget to update them (`random_operations_match_the_model`, whose checks recount).
//! 2. A file with several links counts once, in the directory of its newest remaining link
//!    (`hard_linked_file_counts_once`).
//! 3. A quota rejects operations that increase usage. It never rejects a decrease, a move within the same quota, or the
//!    flush of data that the bricks already have (`directory_quota_stops_growth`).
//! 4. The ranges that `fallocate` has reserved count at once, until they are truncated or punched
//!    (`reservation_counts_against_the_quota`).
//! 5. An inode of a separate quota counts there, and not against its owner's own quota
//!    (`separate_quota_replaces_that_of_the_user`).
//! 6. A rollback has each file twice for a moment, so it checks the quotas itself before it begins. None stops that of root.
//!    Any other can use twice each limit, which bounds its abuse (`quota_lets_a_running_rollback_pass`).
//!
//! The client keeps a file from growing past a quota. [`wire::meta::FileState::is_full`] tells it when.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use wire::id::{Ino, SnapshotId};
use wire::meta::volume::{ROLLBACK_PREFIX, SnapshotRef, is_tag_of_undo};
use wire::meta::{
    FileKind, FsReply, FsRequest, LeaseRequest, Limits, Quota, QuotaOf, SeparateQuota, Storage, Usage,
};
use wire::status::FsError;
use wire::version::{Added, SAFE_ROLLBACKS};

use crate::command::inconsistency::Inconsistency;
use crate::command::{Op, Outcome};
use crate::error::Error;
use crate::store::records::{BackLink, Inode, Listed, TreeUsage, UserUsage, decode};
use crate::store::usage::{Account, Delta};
use crate::store::volumes::visible;
use crate::store::{Read, keys};
use crate::tree::replicated::{retired, volumes};
use crate::txn::{PriorRecords, Txn, TxnError, TxnResult, load};

/// The most directories that a walk to the root visits. A longer path is a directory cycle, which `check` finds.
pub(super) const MAX_DEPTH: usize = 1 << 16;
/// The parent of a directory's totals during a move.
const DETACHED: Ino = Ino(0);

/// An inode's contribution to the totals.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Counted {
    pub(super) is_dir: bool,
    pub(super) account: Account,
    bytes: u64,
    /// The directory of its newest entry.
    pub(super) parent: Option<Ino>,
}

impl Counted {
    pub(super) fn of(inode: &Inode, link: Option<BackLink>) -> Self {
        Self {
            is_dir: inode.kind == FileKind::Directory,
            account: inode.account(),
            bytes: inode.charged_bytes(),
            parent: link.map(|link| link.parent),
        }
    }

    pub(super) fn usage(&self) -> Usage {
        Usage { bytes: self.bytes, files: u64::from(!self.is_dir), dirs: u64::from(self.is_dir) }
    }
}

/// The totals before the current command: of the directories with quotas, and of the users, that it has changed.
#[derive(Default)]
struct TotalsBefore {
    trees: BTreeMap<Ino, Usage>,
    users: BTreeMap<Account, Usage>,
}

/// Updates the totals for the current command, and rejects the command if it exceeds a quota.
pub fn update(txn: &mut Txn<'_>, op: &Op) -> TxnResult<()> {
    if matches!(op, Op::Repair(Inconsistency::Usage | Inconsistency::EntryLink(_))) {
        // These repairs restore back links that the totals may still count.
        return Ok(());
    }
    match (apply_deltas(txn), op) {
        (Ok(totals_before), Op::Fs(request)) if is_subject_to_quota(request) => {
            match enforce_limits(txn, &totals_before, 1) {
                Err(TxnError::Status(status)) => match user_of_rollback(txn)? {
                    None => Err(status.into()),
                    Some(0) => Ok(()),
                    Some(_) => enforce_limits(txn, &totals_before, 2),
                },
                enforced => enforced,
            }
        }
        (counted, _) => counted.map(drop),
    }
}

/// The user who runs the rollback that has named an entry of the current command, if one has (invariant 6).
fn user_of_rollback(txn: &Txn<'_>) -> TxnResult<Option<u32>> {
    if txn.map.version() < SAFE_ROLLBACKS {
        return Ok(None);
    }
    for ino in txn.touched()?.into_keys() {
        let Some(link) = txn.load::<BackLink>(&keys::back_link(ino))? else { continue };
        let Some(listed) = txn.load::<Listed>(&keys::listed(link.parent, link.cookie))? else { continue };
        let Some(rest) = listed.name.as_bytes().strip_prefix(ROLLBACK_PREFIX.as_bytes()) else { continue };
        let number = String::from_utf8_lossy(rest).split('-').next().and_then(|number| number.parse().ok());
        if let Some((id, volume)) = number.map(SnapshotId).zip(volumes::of(txn, link.parent)?)
            && let Some(start) = visible(txn, SnapshotRef { volume, id })?
            && start.holds.iter().any(is_tag_of_undo)
        {
            return Ok(Some(start.uid));
        }
    }
    Ok(None)
}

/// A removal, or a rename within a directory, may create directories in a trash. It is allowed all the same.
fn is_subject_to_quota(request: &FsRequest) -> bool {
    match request {
        FsRequest::Lease(LeaseRequest::Flush(flush)) => {
            matches!(flush.storage, Some(Storage::Reserve(change)) if change.0.reserves)
        }
        FsRequest::Lease(LeaseRequest::CloneFile(_)) => true,
        FsRequest::Lease(_)
        | FsRequest::ReportWrite { .. }
        | FsRequest::StoreInline { .. }
        | FsRequest::EndInlineMove { .. }
        | FsRequest::Unlink { .. }
        | FsRequest::Rmdir { .. }
        // The client has already reported these operations to programs as successful.
        | FsRequest::LegacyFlushDelegated { .. }
        | FsRequest::FlushDelegated { .. } => false,
        FsRequest::Rename { parent, new_parent, .. } => parent != new_parent,
        _ => true,
    }
}

fn apply_deltas(txn: &mut Txn<'_>) -> TxnResult<TotalsBefore> {
    let mut totals_before = TotalsBefore::default();
    let mut users: BTreeMap<Account, Delta> = BTreeMap::new();
    let mut trees: BTreeMap<Ino, Delta> = BTreeMap::new();
    let mut moved: Vec<(Ino, Ino)> = Vec::new();
    let mut removed: Vec<Ino> = Vec::new();
    for (ino, former) in txn.touched()? {
        let (before, now) = (before(ino, &former)?, now(txn, ino)?);
        if before == now {
            continue;
        }
        for (counted, sign) in [(before, -1), (now, 1)] {
            let Some(counted) = counted else { continue };
            let delta = Delta::of(&counted.usage(), sign);
            let sum = users.entry(counted.account).or_default();
            *sum = sum.plus(delta);
        }
        let is_dir = before.or(now).is_some_and(|counted| counted.is_dir);
        match (before.and_then(|was| was.parent), now.and_then(|is| is.parent)) {
            (Some(from), Some(to)) if is_dir => {
                if from != to {
                    moved.push((ino, to));
                }
                continue;
            }
            (None, Some(parent)) if is_dir => {
                txn.put(keys::tree_usage(ino), &TreeUsage { parent, ..TreeUsage::default() })?;
            }
            (Some(_), None) if is_dir => removed.push(ino),
            _ => {}
        }
        for (counted, sign) in [(before, -1), (now, 1)] {
            if let Some(counted) = counted
                && let Some(parent) = counted.parent
            {
                let sum = trees.entry(parent).or_default();
                *sum = sum.plus(Delta::of(&counted.usage(), sign));
            }
        }
    }
    // Moved directories are detached with their old totals before the other changes, and attached afterwards. Every
    // total is then right, whatever the order of the changes.
    for (ino, _) in &moved {
        detach(txn, *ino, &mut totals_before)?;
    }
    for (dir, delta) in trees {
        add(txn, dir, delta, &mut totals_before)?;
    }
    for ino in removed {
        forget(txn, ino)?;
    }
    for (ino, to) in moved {
        attach(txn, ino, to, &mut totals_before)?;
    }
    for (account, delta) in users {
        if delta != Delta::default() {
            let key = account.key();
            let mut user: UserUsage = txn.load(&key)?.unwrap_or_default();
            totals_before.users.insert(account, user.usage);
            delta.apply_to(&mut user.usage);
            store_user(txn, key, &user)?;
        }
    }
    Ok(totals_before)
}

fn now(state: &dyn Read, ino: Ino) -> Result<Option<Counted>, Error> {
    let Some(inode) = load::<Inode>(state, &keys::inode(ino))? else { return Ok(None) };
    Ok(Some(Counted::of(&inode, load(state, &keys::back_link(ino))?)))
}

fn before(ino: Ino, former: &PriorRecords) -> Result<Option<Counted>, Error> {
    let Some(inode) = &former.inode else { return Ok(None) };
    let link = former.back_link.as_ref().map(|value| decode(&keys::back_link(ino), value)).transpose()?;
    Ok(Some(Counted::of(&decode(&keys::inode(ino), inode)?, link)))
}

/// A user without usage and without a quota has no record.
pub(super) fn store_user(txn: &mut Txn<'_>, key: Vec<u8>, user: &UserUsage) -> TxnResult<()> {
    if *user == UserUsage::default() {
        txn.delete(key);
        Ok(())
    } else {
        txn.put(key, user)
    }
}

/// Adds to the totals of a directory and of all its ancestors.
fn add(txn: &mut Txn<'_>, from: Ino, delta: Delta, totals_before: &mut TotalsBefore) -> TxnResult<()> {
    if delta == Delta::default() {
        return Ok(());
    }
    let mut at = from;
    for _ in 0..MAX_DEPTH {
        let key = keys::tree_usage(at);
        // The next `check` recounts a missing record.
        let Some(mut tree) = txn.load::<TreeUsage>(&key)? else { return Ok(()) };
        if tree.limits != Limits::NONE {
            totals_before.trees.entry(at).or_insert(tree.usage);
        }
        delta.apply_to(&mut tree.usage);
        txn.put(key, &tree)?;
        if at == Ino::ROOT || tree.parent == DETACHED {
            break;
        }
        at = tree.parent;
    }
    Ok(())
}

/// The usage of a directory's contents, plus the directory itself.
fn usage_with_self(tree: &TreeUsage) -> Usage {
    Usage { dirs: tree.usage.dirs.saturating_add(1), ..tree.usage }
}

fn detach(txn: &mut Txn<'_>, ino: Ino, totals_before: &mut TotalsBefore) -> TxnResult<()> {
    let key = keys::tree_usage(ino);
    let Some(mut tree) = txn.load::<TreeUsage>(&key)? else { return Ok(()) };
    let parent = std::mem::replace(&mut tree.parent, DETACHED);
    txn.put(key, &tree)?;
    add(txn, parent, Delta::of(&usage_with_self(&tree), -1), totals_before)
}

fn attach(txn: &mut Txn<'_>, ino: Ino, parent: Ino, totals_before: &mut TotalsBefore) -> TxnResult<()> {
    let key = keys::tree_usage(ino);
    let Some(mut tree) = txn.load::<TreeUsage>(&key)? else { return Ok(()) };
    tree.parent = parent;
    txn.put(key, &tree)?;
    add(txn, parent, Delta::of(&usage_with_self(&tree), 1), totals_before)
}

/// Deletes the totals of a removed directory, which was empty.
pub(super) fn forget(txn: &mut Txn<'_>, ino: Ino) -> TxnResult<()> {
    let key = keys::tree_usage(ino);
    if txn.load::<TreeUsage>(&key)?.is_some_and(|tree| tree.limits != Limits::NONE) {
        set_limited(txn, ino, false)?;
    }
    txn.delete(key);
    Ok(())
}

/// Updates the index of the directories that have quotas.
fn set_limited(txn: &mut Txn<'_>, ino: Ino, has_limits: bool) -> TxnResult<()> {
    let mut limited: BTreeSet<Ino> = txn.load(keys::LIMITED)?.unwrap_or_default();
    let changed = if has_limits { limited.insert(ino) } else { limited.remove(&ino) };
    if changed { txn.put(keys::LIMITED.to_vec(), &limited) } else { Ok(()) }
}

/// Whether usage has grown and is over a limit. A byte limit that is reached also forbids new inodes.
fn exceeds_limit(before: &Usage, now: &Usage, limits: &Limits) -> bool {
    let more_files = now.inodes() > before.inodes();
    let too_many = limits.files.is_some_and(|max| now.inodes() > max);
    let too_large = limits.bytes.is_some_and(|max| now.bytes > max);
    (more_files && (too_many || limits.is_reached(now))) || (now.bytes > before.bytes && too_large)
}

/// Rejects a command that has raised a usage above `factor` times its limit.
fn enforce_limits(txn: &Txn<'_>, totals_before: &TotalsBefore, factor: u64) -> TxnResult<()> {
    let scale = |limit: Option<u64>| limit.map(|limit| limit.saturating_mul(factor));
    let scaled = |limits: Limits| Limits { bytes: scale(limits.bytes), files: scale(limits.files) };
    for (ino, before) in &totals_before.trees {
        let tree: Option<TreeUsage> = txn.load(&keys::tree_usage(*ino))?;
        if tree.is_some_and(|tree| exceeds_limit(before, &tree.usage, &scaled(tree.limits))) {
            return Err(FsError::QuotaExceeded.into());
        }
    }
    for (account, before) in &totals_before.users {
        let user = in_force(txn, *account)?;
        let grows = user.usage.inodes() > before.inodes() || user.usage.bytes > before.bytes;
        if grows && exceeds_limit(before, &user.usage, &scaled(user.limits)) {
            return Err(FsError::QuotaExceeded.into());
        }
    }
    Ok(())
}

/// The usage of an account, with its own limits or else the default ones of its quota. Root has none.
fn in_force(state: &dyn Read, account: Account) -> Result<UserUsage, Error> {
    let mut user: UserUsage = load(state, &account.key())?.unwrap_or_default();
    if account.uid == 0 {
        user.limits = Limits::NONE;
    } else if user.limits == Limits::NONE {
        user.limits =
            load::<UserUsage>(state, &keys::default_quota(account.quota))?.unwrap_or_default().limits;
    }
    Ok(user)
}

/// The usage and limits of a user in the quota that counts an inode, or the new inodes of a directory.
fn in_force_at(state: &dyn Read, ino: Ino, uid: u32) -> Result<UserUsage, Error> {
    let quota = load::<Inode>(state, &keys::inode(ino))?.map_or(0, |inode| *inode.quota);
    in_force(state, Account { quota, uid })
}

/// Whether one of the quotas that apply to a file is used up.
///
/// # Errors
/// The state cannot be read.
pub fn is_full(state: &dyn Read, ino: Ino, uid: u32) -> Result<bool, Error> {
    let user = in_force_at(state, ino, uid)?;
    if user.limits.is_reached(&user.usage) {
        return Ok(true);
    }
    let mut is_full = false;
    limits_above(state, ino, &mut |tree| is_full |= tree.limits.is_reached(&tree.usage))?;
    Ok(is_full)
}

/// Whether any quota limits the bytes of a file.
///
/// # Errors
/// The state cannot be read.
pub fn has_byte_quota(state: &dyn Read, ino: Ino, uid: u32) -> Result<bool, Error> {
    Ok(in_force_at(state, ino, uid)?.limits.bytes.is_some() || tightest_byte_quota(state, ino)?.is_some())
}

/// Whether a quota of these users or directories is so nearly used up that every create has to be checked. Clients can
/// create `unflushed` more inodes before the namespace sees them.
pub fn is_near_quota(
    state: &dyn Read,
    dirs: &BTreeSet<Ino>,
    users: &BTreeSet<u32>,
    unflushed: u64,
) -> Result<bool, Error> {
    let is_near = |limits: &Limits, usage: &Usage| {
        let is_near = |max: u64| max.saturating_sub(usage.inodes()) < unflushed;
        limits.is_reached(usage) || limits.files.is_some_and(is_near)
    };
    let mut is_near_quota = false;
    for dir in dirs {
        for uid in users {
            let user = in_force_at(state, *dir, *uid)?;
            is_near_quota |= is_near(&user.limits, &user.usage);
        }
        limits_above(state, *dir, &mut |tree| is_near_quota |= is_near(&tree.limits, &tree.usage))?;
    }
    Ok(is_near_quota)
}

/// Whether any user has a quota, apart from the separate ones.
pub fn has_user_quotas(state: &dyn Read) -> Result<bool, Error> {
    let mut any = false;
    state.scan(b"Z", &keys::after(b"Z"), &mut |key, value| {
        any = subject_of(key).is_some() && decode::<UserUsage>(key, value)?.limits != Limits::NONE;
        Ok(if any { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok(any)
}

/// Visits the totals of each directory with a quota, from the inode itself up to the root.
fn limits_above(state: &dyn Read, ino: Ino, visit: &mut dyn FnMut(&TreeUsage)) -> Result<(), Error> {
    if load::<BTreeSet<Ino>>(state, keys::LIMITED)?.is_none_or(|limited| limited.is_empty()) {
        return Ok(());
    }
    let mut at = match state.get(&keys::tree_usage(ino))? {
        Some(_) => ino,
        None => match load::<BackLink>(state, &keys::back_link(ino))? {
            Some(link) => link.parent,
            None => return Ok(()),
        },
    };
    for _ in 0..MAX_DEPTH {
        let Some(tree) = load::<TreeUsage>(state, &keys::tree_usage(at))? else { break };
        if tree.limits != Limits::NONE {
            visit(&tree);
        }
        if at == Ino::ROOT {
            break;
        }
        at = tree.parent;
    }
    Ok(())
}

/// Marks the reply to a writer if a quota of its file is used up.
pub fn mark_if_full(txn: &Txn<'_>, op: &Op, outcome: Outcome) -> TxnResult<Outcome> {
    Ok(match (op, outcome) {
        (_, Outcome::Fs(FsReply::File(mut file))) => {
            file.is_full = is_full(txn, file.attr.ino, file.attr.uid)?;
            Outcome::Fs(FsReply::File(file))
        }
        (Op::Fs(request), Outcome::Fs(FsReply::Attr(attr)))
            if retired::reports_quota(request) && is_full(txn, attr.ino, attr.uid)? =>
        {
            Outcome::Fs(FsReply::Full(attr))
        }
        (_, outcome) => outcome,
    })
}

/// Sets a quota.
pub fn set(txn: &mut Txn<'_>, of: QuotaOf, limits: Limits) -> TxnResult<FsReply> {
    match of {
        QuotaOf::Dir(ino) => {
            txn.live_dir(ino)?;
            let key = keys::tree_usage(ino);
            let tree: TreeUsage = txn.load(&key)?.ok_or(FsError::Stale)?;
            txn.put(key, &TreeUsage { limits, ..tree })?;
            set_limited(txn, ino, limits != Limits::NONE)?;
        }
        // Root has no quota, so that it can always free space.
        QuotaOf::User(0) => return Err(FsError::Invalid.into()),
        QuotaOf::User(uid) => set_user_limits(txn, keys::user_usage(uid), limits)?,
        QuotaOf::EachUser => set_user_limits(txn, keys::default_quota(0), limits)?,
        QuotaOf::Separate(Added(SeparateQuota { number: 0, .. })) => return Err(FsError::Invalid.into()),
        QuotaOf::Separate(Added(SeparateQuota { dir, number })) => {
            let inode = txn.live_dir(dir)?;
            txn.put_inode(dir, &Inode { quota: number.into(), ..inode })?;
            set_user_limits(txn, keys::default_quota(number), limits)?;
        }
    }
    Ok(FsReply::Done)
}

fn set_user_limits(txn: &mut Txn<'_>, key: Vec<u8>, limits: Limits) -> TxnResult<()> {
    let user: UserUsage = txn.load(&key)?.unwrap_or_default();
    store_user(txn, key, &UserUsage { limits, ..user })
}

/// Whom a record of users' usage is about. `None` if it belongs to a separate quota.
fn subject_of(key: &[u8]) -> Option<QuotaOf> {
    if key == keys::default_quota(0) {
        return Some(QuotaOf::EachUser);
    }
    u32::try_from(keys::first(key)?).ok().map(QuotaOf::User)
}

/// The usage and limits of a directory or user. A user without limits of their own has the default limits.
pub fn get(state: &dyn Read, of: QuotaOf) -> TxnResult<Quota> {
    let (usage, limits) = match of {
        QuotaOf::Dir(ino) => {
            let tree: Option<TreeUsage> = load(state, &keys::tree_usage(ino))?;
            let Some(tree) = tree else {
                let inode: Inode = load(state, &keys::inode(ino))?.ok_or(FsError::Stale)?;
                // A directory that is removed but still open has no totals.
                let is_dir = inode.kind == FileKind::Directory;
                return Err(if is_dir { FsError::NotFound } else { FsError::NotDirectory }.into());
            };
            (tree.usage, tree.limits)
        }
        QuotaOf::User(uid) => {
            let user = in_force(state, Account::own(uid))?;
            (user.usage, user.limits)
        }
        QuotaOf::EachUser => {
            let user: UserUsage = load(state, &keys::default_quota(0))?.unwrap_or_default();
            (user.usage, user.limits)
        }
        QuotaOf::Separate(_) => return Err(FsError::Invalid.into()),
    };
    Ok(Quota { of, path: None, usage, limits })
}

/// At most `max` quotas: first the directories with limits, then the users with usage or limits.
pub fn list(state: &dyn Read, max: usize) -> TxnResult<Vec<Quota>> {
    let mut quotas = Vec::new();
    let limited: BTreeSet<Ino> = load(state, keys::LIMITED)?.unwrap_or_default();
    for ino in limited.into_iter().take(max) {
        quotas.push(get(state, QuotaOf::Dir(ino))?);
    }
    state.scan(b"Z", &keys::after(b"Z"), &mut |key, value| {
        if quotas.len() >= max {
            return Ok(ControlFlow::Break(()));
        }
        let user: UserUsage = decode(key, value)?;
        quotas.extend(subject_of(key).map(|of| Quota {
            of,
            path: None,
            usage: user.usage,
            limits: user.limits,
        }));
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(quotas)
}

/// The limit and the remaining bytes of the directory quota that leaves an inode the least free space.
///
/// # Errors
/// The state cannot be read.
pub fn tightest_byte_quota(state: &dyn Read, ino: Ino) -> Result<Option<(u64, u64)>, Error> {
    let mut least: Option<(u64, u64)> = None;
    limits_above(state, ino, &mut |tree| {
        if let Some(max) = tree.limits.bytes {
            let left = max.saturating_sub(tree.usage.bytes);
            if least.is_none_or(|(_, known)| left < known) {
                least = Some((max, left));
            }
        }
    })?;
    Ok(least)
}
