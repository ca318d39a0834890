//! What directories hold in all and users have, at any moment, and the limits of both.
//!
//! 1. After every command the sums are what counting anew gives: they follow from the inodes and places that it changed, so that no verb
//!    can forget them (`random_verbs_match_the_model`, whose checks count anew).
//! 2. What has several names counts once, where its newest one is, and where the newest that is left is when that goes
//!    (`what_has_several_names_counts_once`).
//! 3. A limit stops what would make more of something. It never stops what makes less, what stays below the same limit, nor reports of data
//!    that bricks have already (`a_limit_stops_what_makes_more`).
//!
//! Not here: how a mount keeps a file from growing ([`wire::meta::FileState::is_full`] tells it).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use wire::id::Ino;
use wire::meta::{FileKind, FsReply, FsRequest, Limits, Quota, QuotaOf, Usage};
use wire::status::{FsError, Status};

use crate::command::inconsistency::Flaw;
use crate::command::{Op, Outcome};
use crate::error::Error;
use crate::store::records::{Inode, Owned, Place, Tree, decode};
use crate::store::{Read, keys};
use crate::tree::replicated::retired;
use crate::txn::{Do, Fail, Former, Txn, load};

/// Directories that are followed upwards at most: more are a ring, which `check` finds.
pub(super) const MAX_DEPTH: usize = 1 << 16;
/// What a directory says that it is in while it is moved.
const NOWHERE: Ino = Ino(0);

/// Change of a sum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Delta {
    bytes: i64,
    files: i64,
    dirs: i64,
}

impl Delta {
    /// All of this, or less by all of it.
    pub(super) fn of(usage: &Usage, sign: i64) -> Delta {
        let signed = |n: u64| sign * i64::try_from(n).unwrap_or(i64::MAX);
        Delta { bytes: signed(usage.bytes), files: signed(usage.files), dirs: signed(usage.dirs) }
    }

    pub(super) fn and(self, other: Delta) -> Delta {
        Delta {
            bytes: self.bytes.saturating_add(other.bytes),
            files: self.files.saturating_add(other.files),
            dirs: self.dirs.saturating_add(other.dirs),
        }
    }

    pub(super) fn change(self, usage: &mut Usage) {
        usage.bytes = usage.bytes.saturating_add_signed(self.bytes);
        usage.files = usage.files.saturating_add_signed(self.files);
        usage.dirs = usage.dirs.saturating_add_signed(self.dirs);
    }
}

/// What of an inode counts, and where.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Counted {
    pub(super) is_dir: bool,
    pub(super) uid: u32,
    bytes: u64,
    /// The directory of its newest name.
    pub(super) parent: Option<Ino>,
}

impl Counted {
    pub(super) fn of(inode: &Inode, place: Option<Place>) -> Self {
        Self {
            is_dir: inode.kind == FileKind::Directory,
            uid: inode.uid,
            bytes: inode.allocated_bytes,
            parent: place.map(|place| place.parent),
        }
    }

    pub(super) fn usage(&self) -> Usage {
        Usage { bytes: self.bytes, files: u64::from(!self.is_dir), dirs: u64::from(self.is_dir) }
    }
}

/// What sums with limits were before the command at work.
#[derive(Default)]
struct Watched {
    trees: BTreeMap<Ino, Usage>,
    users: BTreeMap<u32, Usage>,
}

/// Has the sums follow what the command at work has changed, and refuses it where that is more than may be.
pub fn follow(txn: &mut Txn<'_>, op: &Op) -> Do<()> {
    if matches!(op, Op::Repair(Flaw::Usage)) {
        // It has counted them itself.
        return Ok(());
    }
    match (count(txn), op) {
        (Ok(watched), Op::Fs(request)) if may_be_refused(request) => refuse_too_much(txn, &watched),
        // What can't be read stops this command only, as the rest of a repair.
        (Err(Fail::Store(Error::Corrupt { .. })), Op::Repair(_)) => Err(Status::Malformed.into()),
        (counted, _) => counted.map(drop),
    }
}

/// What removes something, or gives it another name in its directory, may make directories of a trash, and is done all the same.
fn may_be_refused(request: &FsRequest) -> bool {
    match request {
        FsRequest::Lease(_)
        | FsRequest::ReportWrite { .. }
        | FsRequest::KeepContent { .. }
        | FsRequest::DropContent { .. }
        | FsRequest::Unlink { .. }
        | FsRequest::Rmdir { .. }
        // Somebody was told already that it is there.
        | FsRequest::Follow { .. }
        | FsRequest::FollowOnce { .. } => false,
        FsRequest::Rename { parent, new_parent, .. } => parent != new_parent,
        _ => true,
    }
}

fn count(txn: &mut Txn<'_>) -> Do<Watched> {
    let mut watched = Watched::default();
    let mut users: BTreeMap<u32, Delta> = BTreeMap::new();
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
            let sum = users.entry(counted.uid).or_default();
            *sum = sum.and(delta);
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
                txn.put(keys::tree(ino), &Tree { parent, ..Tree::default() })?;
            }
            (Some(_), None) if is_dir => removed.push(ino),
            _ => {}
        }
        for (counted, sign) in [(before, -1), (now, 1)] {
            if let Some(counted) = counted
                && let Some(parent) = counted.parent
            {
                let sum = trees.entry(parent).or_default();
                *sum = sum.and(Delta::of(&counted.usage(), sign));
            }
        }
    }
    // Directories that are moved are taken out with all that was in them, then the rest changes, then they are put where they are now:
    // whatever the order, each sum changes by what it is to.
    for (ino, _) in &moved {
        take_out(txn, *ino, &mut watched)?;
    }
    for (dir, delta) in trees {
        add(txn, dir, delta, &mut watched)?;
    }
    for ino in removed {
        forget(txn, ino)?;
    }
    for (ino, to) in moved {
        put_in(txn, ino, to, &mut watched)?;
    }
    for (uid, delta) in users {
        if delta != Delta::default() {
            let key = keys::owned(uid);
            let mut owned: Owned = txn.load(&key)?.unwrap_or_default();
            watched.users.insert(uid, owned.usage);
            delta.change(&mut owned.usage);
            store_owned(txn, key, &owned)?;
        }
    }
    Ok(watched)
}

fn now(state: &dyn Read, ino: Ino) -> Result<Option<Counted>, Error> {
    let Some(inode) = load::<Inode>(state, &keys::inode(ino))? else { return Ok(None) };
    Ok(Some(Counted::of(&inode, load(state, &keys::place(ino))?)))
}

fn before(ino: Ino, former: &Former) -> Result<Option<Counted>, Error> {
    let Some(inode) = &former.inode else { return Ok(None) };
    let place = former.place.as_ref().map(|value| decode(&keys::place(ino), value)).transpose()?;
    Ok(Some(Counted::of(&decode(&keys::inode(ino), inode)?, place)))
}

/// A user who has nothing and no limits is not remembered.
fn store_owned(txn: &mut Txn<'_>, key: Vec<u8>, owned: &Owned) -> Do<()> {
    if *owned == Owned::default() {
        txn.delete(key);
        Ok(())
    } else {
        txn.put(key, owned)
    }
}

/// Adds to a directory and to all that it is in.
fn add(txn: &mut Txn<'_>, from: Ino, delta: Delta, watched: &mut Watched) -> Do<()> {
    if delta == Delta::default() {
        return Ok(());
    }
    let mut at = from;
    for _ in 0..MAX_DEPTH {
        let key = keys::tree(at);
        // What is missing is counted by the next `check`.
        let Some(mut tree) = txn.load::<Tree>(&key)? else { return Ok(()) };
        if tree.limits != Limits::NONE {
            watched.trees.entry(at).or_insert(tree.usage);
        }
        delta.change(&mut tree.usage);
        txn.put(key, &tree)?;
        if at == Ino::ROOT || tree.parent == NOWHERE {
            break;
        }
        at = tree.parent;
    }
    Ok(())
}

/// All that is in a directory, and itself.
fn whole(tree: &Tree) -> Usage {
    Usage { dirs: tree.usage.dirs.saturating_add(1), ..tree.usage }
}

fn take_out(txn: &mut Txn<'_>, ino: Ino, watched: &mut Watched) -> Do<()> {
    let key = keys::tree(ino);
    let Some(mut tree) = txn.load::<Tree>(&key)? else { return Ok(()) };
    let parent = std::mem::replace(&mut tree.parent, NOWHERE);
    txn.put(key, &tree)?;
    add(txn, parent, Delta::of(&whole(&tree), -1), watched)
}

fn put_in(txn: &mut Txn<'_>, ino: Ino, parent: Ino, watched: &mut Watched) -> Do<()> {
    let key = keys::tree(ino);
    let Some(mut tree) = txn.load::<Tree>(&key)? else { return Ok(()) };
    tree.parent = parent;
    txn.put(key, &tree)?;
    add(txn, parent, Delta::of(&whole(&tree), 1), watched)
}

/// A directory is no more: it was empty.
fn forget(txn: &mut Txn<'_>, ino: Ino) -> Do<()> {
    let key = keys::tree(ino);
    if txn.load::<Tree>(&key)?.is_some_and(|tree| tree.limits != Limits::NONE) {
        limit(txn, ino, false)?;
    }
    txn.delete(key);
    Ok(())
}

/// Remembers which directories have limits, for who asks for all.
fn limit(txn: &mut Txn<'_>, ino: Ino, has_limits: bool) -> Do<()> {
    let mut limited: BTreeSet<Ino> = txn.load(keys::LIMITED)?.unwrap_or_default();
    let changed = if has_limits { limited.insert(ino) } else { limited.remove(&ino) };
    if changed { txn.put(keys::LIMITED.to_vec(), &limited) } else { Ok(()) }
}

/// Whether there is more than there was, and that more than there may be.
fn is_too_much(before: &Usage, now: &Usage, limits: &Limits) -> bool {
    let more_files = now.inodes() > before.inodes();
    let too_many = limits.files.is_some_and(|most| now.inodes() > most);
    let too_large = limits.bytes.is_some_and(|most| now.bytes > most);
    (more_files && (too_many || limits.is_reached(now))) || (now.bytes > before.bytes && too_large)
}

fn refuse_too_much(txn: &Txn<'_>, watched: &Watched) -> Do<()> {
    for (ino, before) in &watched.trees {
        let tree: Option<Tree> = txn.load(&keys::tree(*ino))?;
        if tree.is_some_and(|tree| is_too_much(before, &tree.usage, &tree.limits)) {
            return Err(FsError::QuotaExceeded.into());
        }
    }
    for (uid, before) in &watched.users {
        let owned: Owned = txn.load(&keys::owned(*uid))?.unwrap_or_default();
        let grows = owned.usage.inodes() > before.inodes() || owned.usage.bytes > before.bytes;
        if grows && is_too_much(before, &owned.usage, &limits_of(txn, *uid, &owned)?) {
            return Err(FsError::QuotaExceeded.into());
        }
    }
    Ok(())
}

/// The limits that a user has: his own, or those of everybody. Root has none.
fn limits_of(state: &dyn Read, uid: u32, owned: &Owned) -> Result<Limits, Error> {
    if uid == 0 {
        return Ok(Limits::NONE);
    }
    if owned.limits != Limits::NONE {
        return Ok(owned.limits);
    }
    Ok(load::<Owned>(state, &keys::each_user())?.unwrap_or_default().limits)
}

/// Whether a quota that a file counts for is used up.
///
/// # Errors
/// The state cannot be read.
pub fn is_full(state: &dyn Read, ino: Ino, uid: u32) -> Result<bool, Error> {
    let owned: Owned = load(state, &keys::owned(uid))?.unwrap_or_default();
    if limits_of(state, uid, &owned)?.is_reached(&owned.usage) {
        return Ok(true);
    }
    let mut is_full = false;
    limits_above(state, ino, &mut |tree| is_full |= tree.limits.is_reached(&tree.usage))?;
    Ok(is_full)
}

/// Whether one of these users, or what is made in one of these directories, is so near a limit that it has to be looked at each time: `unseen` more
/// inodes may be made before anybody looks.
pub fn is_scarce(
    state: &dyn Read,
    dirs: &BTreeSet<Ino>,
    users: &BTreeSet<u32>,
    unseen: u64,
) -> Result<bool, Error> {
    let is_near = |limits: &Limits, usage: &Usage| {
        let is_near = |most: u64| most.saturating_sub(usage.inodes()) < unseen;
        limits.is_reached(usage) || limits.files.is_some_and(is_near)
    };
    let mut is_scarce = false;
    for uid in users {
        let owned: Owned = load(state, &keys::owned(*uid))?.unwrap_or_default();
        is_scarce |= is_near(&limits_of(state, *uid, &owned)?, &owned.usage);
    }
    for dir in dirs {
        limits_above(state, *dir, &mut |tree| is_scarce |= is_near(&tree.limits, &tree.usage))?;
    }
    Ok(is_scarce)
}

/// Whether there are limits for users.
pub fn limits_users(state: &dyn Read) -> Result<bool, Error> {
    let mut any = false;
    state.scan(b"Z", &keys::after(b"Z"), &mut |key, value| {
        any = decode::<Owned>(key, value)?.limits != Limits::NONE;
        Ok(if any { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok(any)
}

/// Shows the directories with limits that an inode is in, or is.
fn limits_above(state: &dyn Read, ino: Ino, see: &mut dyn FnMut(&Tree)) -> Result<(), Error> {
    if load::<BTreeSet<Ino>>(state, keys::LIMITED)?.is_none_or(|limited| limited.is_empty()) {
        return Ok(());
    }
    let mut at = match state.get(&keys::tree(ino))? {
        Some(_) => ino,
        None => match load::<Place>(state, &keys::place(ino))? {
            Some(place) => place.parent,
            None => return Ok(()),
        },
    };
    for _ in 0..MAX_DEPTH {
        let Some(tree) = load::<Tree>(state, &keys::tree(at))? else { break };
        if tree.limits != Limits::NONE {
            see(&tree);
        }
        if at == Ino::ROOT {
            break;
        }
        at = tree.parent;
    }
    Ok(())
}

/// Tells who writes to a file that nothing more is to be stored in it, where that is so.
pub fn tell(txn: &Txn<'_>, op: &Op, outcome: Outcome) -> Do<Outcome> {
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

/// Sets what may be used.
pub fn set(txn: &mut Txn<'_>, of: QuotaOf, limits: Limits) -> Do<FsReply> {
    match of {
        QuotaOf::Dir(ino) => {
            txn.live_dir(ino)?;
            let key = keys::tree(ino);
            let tree: Tree = txn.load(&key)?.ok_or(FsError::Stale)?;
            txn.put(key, &Tree { limits, ..tree })?;
            limit(txn, ino, limits != Limits::NONE)?;
        }
        // Nothing limits root, which is to be able to make room.
        QuotaOf::User(0) => return Err(FsError::Invalid.into()),
        QuotaOf::User(_) | QuotaOf::EachUser => {
            let key = key_of(of);
            let owned: Owned = txn.load(&key)?.unwrap_or_default();
            store_owned(txn, key, &Owned { limits, ..owned })?;
        }
    }
    Ok(FsReply::Done)
}

fn key_of(of: QuotaOf) -> Vec<u8> {
    match of {
        QuotaOf::Dir(ino) => keys::tree(ino),
        QuotaOf::User(uid) => keys::owned(uid),
        QuotaOf::EachUser => keys::each_user(),
    }
}

/// What is used and may be. Of a user without limits of his own those of everybody are told.
pub fn get(state: &dyn Read, of: QuotaOf) -> Do<Quota> {
    let (usage, limits) = match of {
        QuotaOf::Dir(ino) => {
            let tree: Option<Tree> = load(state, &keys::tree(ino))?;
            let Some(tree) = tree else {
                let inode: Inode = load(state, &keys::inode(ino))?.ok_or(FsError::Stale)?;
                // One that was removed and is open somewhere has nothing.
                let is_dir = inode.kind == FileKind::Directory;
                return Err(if is_dir { FsError::NotFound } else { FsError::NotDirectory }.into());
            };
            (tree.usage, tree.limits)
        }
        QuotaOf::User(uid) => {
            let owned: Owned = load(state, &keys::owned(uid))?.unwrap_or_default();
            (owned.usage, limits_of(state, uid, &owned)?)
        }
        QuotaOf::EachUser => {
            let owned: Owned = load(state, &keys::each_user())?.unwrap_or_default();
            (owned.usage, owned.limits)
        }
    };
    Ok(Quota { of, path: None, usage, limits })
}

/// Directories with limits, then users who have something or have limits; `most` at most.
pub fn list(state: &dyn Read, most: usize) -> Do<Vec<Quota>> {
    let mut quotas = Vec::new();
    let limited: BTreeSet<Ino> = load(state, keys::LIMITED)?.unwrap_or_default();
    for ino in limited.into_iter().take(most) {
        quotas.push(get(state, QuotaOf::Dir(ino))?);
    }
    state.scan(b"Z", &keys::after(b"Z"), &mut |key, value| {
        if quotas.len() >= most {
            return Ok(ControlFlow::Break(()));
        }
        let owned: Owned = decode(key, value)?;
        let of = match keys::first(key).map(u32::try_from) {
            Some(Ok(uid)) => QuotaOf::User(uid),
            _ => QuotaOf::EachUser,
        };
        quotas.push(Quota { of, path: None, usage: owned.usage, limits: owned.limits });
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(quotas)
}

/// Of the directories that an inode is in the limit of bytes with the least room left: what may be used, and what is left.
///
/// # Errors
/// If the state can't be read.
pub fn room(state: &dyn Read, ino: Ino) -> Result<Option<(u64, u64)>, Error> {
    let mut least: Option<(u64, u64)> = None;
    limits_above(state, ino, &mut |tree| {
        if let Some(most) = tree.limits.bytes {
            let left = most.saturating_sub(tree.usage.bytes);
            if least.is_none_or(|(_, known)| left < known) {
                least = Some((most, left));
            }
        }
    })?;
    Ok(least)
}
