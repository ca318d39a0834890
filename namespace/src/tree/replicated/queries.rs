//! Queries of the tree: requests that change nothing.
//!
//! 1. A listing shows each entry that exists throughout it exactly once, whatever else is added or removed
//!    (`listing_returns_each_stable_name_once`).
//! 2. The path of an inode leads to that inode, through its newest entry (`paths_follow_renames_and_links`).

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use wire::id::{DirCookie, Ino};
use wire::meta::{
    Creator, DirEntry, FLAGS_XATTR, FileKind, FsReply, FsRequest, JOB_XATTR, List, MAX_DIR_ENTRIES,
    MAX_QUOTAS, Name, Page, PageStart, Place, QuotaOf,
};
use wire::status::{FsError, Status};
use wire::version::Added;

use crate::error::Error;
use crate::store::records::{BackLink, Entry, Inode, Listed, decode};
use crate::store::{Read, keys};
use crate::tree::replicated::xattrs::check_name;
use crate::tree::replicated::{inline_data, job_files, trash, usage};
use crate::txn::{TxnResult, load};

/// The most directories in a path.
const MAX_DEPTH: usize = 8192;
/// A longer path is cached only for an inode's parent. The paths of all its ancestors could take gigabytes.
const MAX_CACHED_PATH_BYTES: usize = 4096;

/// Answers a query of the tree, except `statfs`, which also needs the bricks' reports. For listings and paths, `state` must
/// not change meanwhile.
pub fn query(state: &dyn Read, request: &FsRequest) -> TxnResult<FsReply> {
    match request {
        FsRequest::Lookup { parent, name } => lookup(state, *parent, name),
        FsRequest::LookupParent { ino } => lookup_parent(state, *ino),
        FsRequest::GetAttr { ino } => Ok(FsReply::Attr(inode(state, *ino)?.attr(*ino))),
        FsRequest::Readlink { ino } => readlink(state, *ino),
        FsRequest::ReadDir { ino, after, max, with_attrs } => readdir(state, *ino, *after, *max, *with_attrs),
        FsRequest::List(list) => page(state, list),
        FsRequest::GetInline(files) => inline_data::get_many(state, files),
        FsRequest::GetXattr { ino, name } => get_xattr(state, *ino, name),
        FsRequest::ListXattr { ino } => list_xattr(state, *ino),

        FsRequest::GetQuota(of) => Ok(FsReply::Quotas(vec![usage::get(state, *of)?])),
        FsRequest::ListQuotas => list_quotas(state),
        FsRequest::ReadInline { ino } => inline_data::get(state, *ino),
        FsRequest::ListTrashes { of } => trash::list(state, *of),
        FsRequest::JobFiles(request) => Ok(FsReply::JobFiles(Added(job_files::page(state, request.0)?))),
        _ => Err(Status::Malformed.into()),
    }
}

fn inode(state: &dyn Read, ino: Ino) -> TxnResult<Inode> {
    load(state, &keys::inode(ino))?.ok_or_else(|| FsError::Stale.into())
}

fn dir(state: &dyn Read, ino: Ino) -> TxnResult<Inode> {
    let inode = inode(state, ino)?;
    if inode.kind == FileKind::Directory { Ok(inode) } else { Err(FsError::NotDirectory.into()) }
}

fn lookup(state: &dyn Read, parent: Ino, name: &Name) -> TxnResult<FsReply> {
    let Some(entry) = load::<Entry>(state, &keys::entry(parent, name))? else {
        dir(state, parent)?;
        return Err(FsError::NotFound.into());
    };
    // The entry may have been removed, and its inode freed, between the two reads.
    let inode: Inode = load(state, &keys::inode(entry.ino))?.ok_or(FsError::NotFound)?;
    Ok(FsReply::Attr(inode.attr(entry.ino)))
}

fn lookup_parent(state: &dyn Read, ino: Ino) -> TxnResult<FsReply> {
    let parent = dir(state, ino)?.parent;
    Ok(FsReply::Attr(inode(state, parent)?.attr(parent)))
}

fn readlink(state: &dyn Read, ino: Ino) -> TxnResult<FsReply> {
    let inode = inode(state, ino)?;
    match inode.kind {
        FileKind::Symlink => Ok(FsReply::Target(inode.target)),
        _ => Err(FsError::Invalid.into()),
    }
}

/// A part of a listing. `state` must not change meanwhile.
fn readdir(state: &dyn Read, ino: Ino, after: DirCookie, max: u32, attrs: bool) -> TxnResult<FsReply> {
    dir(state, ino)?;
    let (mut entries, end) = entries_after(state, ino, after, max)?;
    if attrs {
        for entry in &mut entries {
            entry.attr = load::<Inode>(state, &keys::inode(entry.ino))?.map(|i| i.attr(entry.ino));
        }
    }
    Ok(FsReply::Entries { entries, end })
}

/// A page of a listing, without the attributes of its entries. `state` must not change meanwhile.
fn page(state: &dyn Read, list: &List) -> TxnResult<FsReply> {
    let inode = dir(state, list.dir)?;
    let after = match &list.start {
        PageStart::After(cookie) => *cookie,
        PageStart::Near(_) if inode.size <= u64::from(list.max.min(MAX_DIR_ENTRIES)) => DirCookie(0),
        PageStart::Near(name) => match load::<Entry>(state, &keys::entry(list.dir, name))? {
            Some(entry) => DirCookie(entry.cookie.0.saturating_sub(1)),
            None => inode.next_cookie,
        },
    };
    let (entries, end) = entries_after(state, list.dir, after, list.max)?;
    Ok(FsReply::Page(Box::new(Page { dir: inode.attr(list.dir), parent: inode.parent, after, entries, end })))
}

/// Up to `max` entries of a directory, and whether they are the last ones.
fn entries_after(state: &dyn Read, ino: Ino, after: DirCookie, max: u32) -> TxnResult<(Vec<DirEntry>, bool)> {
    let max = max.clamp(1, MAX_DIR_ENTRIES) as usize;
    let mut entries: Vec<DirEntry> = Vec::new();
    let mut end = true;
    let Some(next) = after.0.checked_add(1) else { return Ok((entries, end)) };
    let from = keys::listed(ino, DirCookie(next));
    state.scan(&from, &keys::after(&keys::listing(ino)), &mut |key, value| {
        if entries.len() == max {
            end = false;
            return Ok(ControlFlow::Break(()));
        }
        let listed: Listed = decode(key, value)?;
        let cookie = DirCookie(keys::second(key).unwrap_or_default());
        entries.push(DirEntry { name: listed.name, ino: listed.ino, kind: listed.kind, cookie, attr: None });
        Ok(ControlFlow::Continue(()))
    })?;
    Ok((entries, end))
}

/// The newest entry of an inode, which for a directory is its only one. `state` must not change meanwhile.
///
/// # Errors
/// [`FsError::Stale`] if the inode has no entry.
pub fn place(state: &dyn Read, ino: Ino) -> TxnResult<Place> {
    let link = load::<BackLink>(state, &keys::back_link(ino))?.ok_or(FsError::Stale)?;
    let listed = load::<Listed>(state, &keys::listed(link.parent, link.cookie))?;
    let listed = listed.filter(|listed| listed.ino == ino).ok_or(FsError::Stale)?;
    Ok(Place { parent: link.parent, name: listed.name })
}

/// The path of an inode from the root, through its newest entry. `None` if it has no entry or the path is unknown.
/// `dirs` caches the paths of directories between calls, so `state` must not change meanwhile.
///
/// # Errors
/// The state cannot be read.
pub fn path(
    state: &dyn Read,
    ino: Ino,
    dirs: &mut BTreeMap<Ino, Option<Vec<u8>>>,
) -> Result<Option<Vec<u8>>, Error> {
    // Walks up to a directory whose path is known, and collects the names below it.
    let mut below: Vec<(Ino, Vec<u8>)> = Vec::new();
    let mut at = ino;
    let mut found = loop {
        if let Some(known) = dirs.get(&at) {
            break known.clone();
        }
        if at == Ino::ROOT {
            break Some(Vec::new());
        }
        let Some(link) = load::<BackLink>(state, &keys::back_link(at))? else { break None };
        let listed = load::<Listed>(state, &keys::listed(link.parent, link.cookie))?;
        let Some(listed) = listed.filter(|listed| listed.ino == at) else { break None };
        below.push((at, listed.name.as_bytes().to_vec()));
        if below.len() > MAX_DEPTH {
            break None;
        }
        at = link.parent;
    };
    while let Some((here, name)) = below.pop() {
        if let Some(path) = &mut found {
            path.push(b'/');
            path.extend_from_slice(&name);
        }
        let is_short = found.as_ref().is_none_or(|path| path.len() <= MAX_CACHED_PATH_BYTES);
        if here != ino && (is_short || below.len() == 1) {
            dirs.insert(here, found.clone());
        }
    }
    Ok(found)
}

fn get_xattr(state: &dyn Read, ino: Ino, name: &[u8]) -> TxnResult<FsReply> {
    check_name(name)?;
    if name == JOB_XATTR {
        let Creator { job, task } = inode(state, ino)?.creator.ok_or(FsError::NoAttribute)?;
        return Ok(FsReply::Value(format!("{job}.{task}").into()));
    }
    match load::<Bytes>(state, &keys::xattr(ino, name))? {
        Some(value) => Ok(FsReply::Value(value)),
        None => {
            inode(state, ino)?;
            Err(FsError::NoAttribute.into())
        }
    }
}

/// All quotas, with the paths of their directories. `state` must not change meanwhile.
fn list_quotas(state: &dyn Read) -> TxnResult<FsReply> {
    let mut quotas = usage::list(state, MAX_QUOTAS)?;
    let mut dirs = BTreeMap::new();
    for quota in &mut quotas {
        if let QuotaOf::Dir(ino) = quota.of {
            quota.path = path(state, ino, &mut dirs)?.map(Bytes::from);
        }
    }
    Ok(FsReply::Quotas(quotas))
}

fn list_xattr(state: &dyn Read, ino: Ino) -> TxnResult<FsReply> {
    if inode(state, ino)?.xattrs == 0 {
        return Ok(FsReply::Names(Vec::new()));
    }
    let prefix = keys::xattr(ino, &[]);
    let mut names = Vec::new();
    state.scan(&prefix, &keys::after(&prefix), &mut |key, _| {
        if keys::rest(key) != FLAGS_XATTR {
            names.push(Bytes::copy_from_slice(keys::rest(key)));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(FsReply::Names(names))
}
