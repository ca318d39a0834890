//! Checks a restricted client's requests about files (`docs/admin/credentials.md`).
//!
//! A request names inodes and no user, so every inode in it is checked, whether or not the client looked it up.
//!
//! - **A directory.** An inode is reachable if one of its entries is below that directory. An inode without an entry
//!   counts as being in the directory where it was created. A file that the session has open stays reachable when it is
//!   moved out.
//! - **No root.** The client may still act as any other user. On an inode that root owns, it therefore has the rights
//!   that the mode and the ACL give to any other user. An inode is reachable only through directories that the client
//!   may search.
//! - **A snapshot.** The same rules apply to the tree as the snapshot shows it (`restrictions_apply_in_snapshots`).

use bytes::Bytes;
use wire::grant::GrantRequest;
use wire::id::Ino;
use wire::meta::load::{LoadReport, MAX_REPORTED_INODES, Workload};
use wire::meta::volume::{SnapshotQuery, SnapshotRef, VolumeRequest};
use wire::meta::{
    ACL_ACCESS, Access, AttrChanges, FLAGS_XATTR, FileKind, FsRequest, KernelCheck, LeaseRequest, Name,
    NewInode, QuotaOf, SeenEntry,
};
use wire::net::Restrictions;
use wire::status::{FsError, Status};
use wire::version::Added;

use crate::store::records::{BackLink, Entry, Inode};
use crate::store::volumes::visible;
use crate::store::{Read, keys};
use crate::tree::replicated::acl::Acl;
use crate::tree::replicated::view::View;
use crate::tree::replicated::{flags, queries, volumes};
use crate::txn::{TxnError, TxnResult, load};

/// The user and the group that replace root as the owner of a new inode.
const NOBODY: u32 = 65534;
/// A longer path is a directory cycle, which `check` finds.
const MAX_DEPTH: usize = 1 << 16;
const CAPABILITY_XATTR: &[u8] = b"security.capability";

const READ: u16 = 4;
const WRITE: u16 = 2;
const EXECUTE: u16 = 1;
const STICKY: u16 = 0o1000;
const SET_GID: u16 = 0o2000;
const SET_UID: u16 = 0o4000;

/// Checks the requests of one restricted client.
pub struct Guard<'a> {
    /// The namespace's state.
    pub state: &'a dyn Read,
    /// The restrictions of the client's credential.
    pub restrictions: Restrictions,
    /// Whether the client's session has an inode open.
    pub is_open: &'a dyn Fn(Ino) -> TxnResult<bool>,
    /// Whether the client's session holds the write lease of a file.
    pub has_write_lease: &'a dyn Fn(Ino) -> TxnResult<bool>,
}

fn allow(is_allowed: bool) -> TxnResult<()> {
    if is_allowed { Ok(()) } else { Err(Status::Denied.into()) }
}

/// Rejects an operation that needs root's privileges, with the error that a local filesystem gives.
fn unprivileged(is_unprivileged: bool) -> TxnResult<()> {
    if is_unprivileged { Ok(()) } else { Err(FsError::NotPermitted.into()) }
}

/// Rejects a file whose data a snapshot or a clone may share. Only the grant of the write lease gives it a layer of its own.
pub(super) fn require_unshared(state: &dyn Read, ino: Ino, inode: &Inode) -> TxnResult<()> {
    allow(!*inode.layered && volumes::of(state, ino)?.is_none())
}

/// Keeps the items that pass a check.
fn retain<T>(items: &mut Vec<T>, check: impl Fn(&T) -> TxnResult<()>) -> TxnResult<()> {
    for item in std::mem::take(items) {
        match check(&item) {
            Ok(()) => items.push(item),
            Err(TxnError::Status(_)) => {}
            Err(fail) => return Err(fail),
        }
    }
    Ok(())
}

/// Whether a request changes a file or a directory. A lock does not.
fn writes(request: &FsRequest) -> bool {
    use FsRequest as F;
    match request {
        F::Lock(_) | F::Unlock { .. } | F::DropLocks { .. } | F::ReturnLocks(_) => false,
        F::Lease(LeaseRequest::Open { access, .. }) => *access == Access::Write,
        F::Grant(request) => request.0.write,
        request => request.is_mutation(),
    }
}

impl Guard<'_> {
    /// Rejects a request, or adjusts it: replaces root as the owner of a new inode, drops the forbidden files of a
    /// batch, and binds a removal to the entries that were checked.
    pub fn admit(&self, request: &mut FsRequest) -> TxnResult<()> {
        use FsRequest as F;
        if self.restrictions.read_only && writes(request) {
            return Err(FsError::ReadOnly.into());
        }
        match request {
            F::Lookup { parent, name } => self.lookup(*parent, name),
            F::GetAttr { ino } | F::LookupParent { ino } if self.leads_to_top(*ino)? => Ok(()),
            F::GetAttr { ino }
            | F::LookupParent { ino }
            | F::Readlink { ino }
            | F::ListXattr { ino }
            | F::ListLocks { ino }
            | F::StatFsAt { ino }
            | F::GetQuota(QuotaOf::Dir(ino))
            | F::ListTrashes { of: Some(ino) } => self.require_reachable(*ino),
            F::ReadDir { ino, .. } | F::Watch { dir: ino, .. } => self.require_listable(*ino),
            F::List(list) => self.require_listable(list.dir),
            F::EntryOf(dir) => self.require_listable(queries::place(self.state, dir.0)?.parent),
            F::JobFiles(request) => {
                allow(!self.restrictions.hides_files())?;
                self.require_listable(request.0.top)
            }
            F::ListDirs(dirs) => retain(&mut dirs.0, |dir| self.require_listable(*dir)),
            F::ReadInline { ino } => self.require(*ino, READ).map(drop),
            F::GetInline(files) => retain(files, |ino| self.require(*ino, READ).map(drop)),
            F::GetXattr { ino, name } => self.get_xattr(*ino, name),
            F::Grant(request) => self.grant(request.0),

            F::Create { parent, name, new, exclusive, access } => {
                if !*exclusive && let Some(entry) = self.entry(*parent, name)? {
                    self.open(entry.ino, *access)?;
                }
                self.create(*parent, new)
            }
            F::Mknod { parent, new, kind, .. } => {
                let is_device = matches!(kind, FileKind::BlockDevice | FileKind::CharDevice);
                unprivileged(!(self.restrictions.no_root && is_device))?;
                self.create(*parent, new)
            }
            F::Mkdir { parent, new, .. }
            | F::Symlink { parent, new, .. }
            | F::CreateUnnamed { parent, new } => self.create(*parent, new),
            F::Link { ino, parent, .. } => {
                self.require(*ino, READ | WRITE)?;
                self.require(*parent, WRITE | EXECUTE).map(drop)
            }
            F::Unlink { parent, name, checked } | F::Rmdir { parent, name, checked } => {
                self.bind(&mut checked.0, self.remove(*parent, name, false)?, SeenEntry::Absent);
                Ok(())
            }
            F::Rename { parent, name, new_parent, new_name, checked, .. } => {
                let moves = parent != new_parent;
                let source = self.remove(*parent, name, moves)?;
                self.bind(&mut checked.0, source, self.remove(*new_parent, new_name, moves)?);
                Ok(())
            }
            F::SetAttr { ino, changes, .. } => self.set_attr(*ino, changes),
            F::SetXattr { ino, name, .. } => {
                unprivileged(!(self.restrictions.no_root && name == CAPABILITY_XATTR))?;
                self.change_xattr(*ino, name)
            }
            F::RemoveXattr { ino, name, .. } => self.change_xattr(*ino, name),
            F::BreakLock { ino, .. } => self.require_owner(*ino),

            F::Lease(request) => self.lease(request),
            F::Volume(request) => self.volume(&mut request.0),
            F::InSnapshot(read) => {
                // The paths of other links could lead through directories that the client may not list.
                allow(
                    !(matches!(read.0.query, SnapshotQuery::Paths { .. }) && self.restrictions.hides_files()),
                )?;
                self.in_snapshot(read.0.snapshot, |guard| match read.0.as_live() {
                    // A mount checks its users against the permissions that the directories above the top had.
                    F::GetXattr { ino, name } if name == ACL_ACCESS && guard.leads_to_top(ino)? => Ok(()),
                    mut request => guard.admit(&mut request),
                })
            }
            F::Lock(lock) | F::TestLock(lock) | F::AwaitLock { lock, .. } => {
                self.require_any(lock.ino, READ | WRITE)
            }

            // These concern only the client's own session, or show no names.
            F::Unlock { .. }
            | F::DropLocks { .. }
            | F::ReturnLocks(_)
            | F::MayDropLocks { .. }
            | F::AwaitRecall { .. }
            | F::ReportOverload(_)
            | F::AwaitMoves(_)
            | F::StatFs
            | F::PoolSpace(_)
            | F::GetQuota(_) => Ok(()),
            F::ListQuotas | F::ListTrashes { of: None } => allow(self.restrictions.dir.is_none()),
            // The namespace sees delegated operations only after they have returned, which is too late to check them.
            F::TakeDelegation { .. }
            | F::TakeDelegations(_)
            | F::ReleaseDelegation { .. }
            | F::Deposit(_)
            | F::LegacyFlushDelegated { .. }
            | F::FlushDelegated { .. } => allow(false),
            // These could remove limits that the administrator has set.
            F::SetQuota { .. } | F::SetTrash { .. } => allow(false),
            F::Open { .. }
            | F::Close { .. }
            | F::CloseAll(_)
            | F::ReportWrite { .. }
            | F::StoreInline { .. }
            | F::BeginInlineMove { .. }
            | F::EndInlineMove { .. }
            | F::TakeAppendLease { .. }
            | F::ReleaseAppendLease { .. }
            | F::GetTruncations { .. }
            | F::RecordHole { .. } => Err(Status::Malformed.into()),
        }
    }

    /// Removes the files that the client may not open from its list of open files.
    pub fn admit_opens(&self, opens: &mut Vec<(Ino, Access)>) -> TxnResult<()> {
        retain(opens, |(ino, _)| self.require_any(*ino, READ | WRITE | EXECUTE))
    }

    /// Removes from a report what the client cannot speak for: jobs, VMs, root if it is barred, and unreachable inodes. A
    /// user could otherwise name any inode, and read its path on another mount.
    pub fn admit_load(&self, report: &mut LoadReport) -> TxnResult<()> {
        let user = |uid: u32| if uid == 0 && self.restrictions.no_root { NOBODY } else { uid };
        for (consumer, _) in &mut report.consumers {
            consumer.uid = user(consumer.uid);
            consumer.workload = Workload::Other;
        }
        report.inodes.truncate(MAX_REPORTED_INODES);
        report.inodes.iter_mut().for_each(|(used, _)| used.uid = user(used.uid));
        retain(&mut report.inodes, |(used, _)| self.require_reachable(used.ino))
    }

    /// Rejects an inode that the client cannot reach.
    pub fn require_reachable(&self, ino: Ino) -> TxnResult<()> {
        self.require(ino, 0).map(drop)
    }

    /// Rejects a directory whose entries the client may not see.
    pub fn require_listable(&self, dir: Ino) -> TxnResult<()> {
        self.require(dir, READ | EXECUTE).map(drop)
    }

    fn lease(&self, request: &mut LeaseRequest) -> TxnResult<()> {
        match request {
            LeaseRequest::Open { ino, access } => self.open(*ino, *access),
            LeaseRequest::Opens { opened, .. } => self.admit_opens(opened),
            LeaseRequest::Read { ino } | LeaseRequest::Layers(Added(ino)) => {
                self.require_any(*ino, READ | WRITE | EXECUTE)
            }
            LeaseRequest::CloneFile(Added(clone)) => {
                self.require(clone.to, WRITE)?;
                let may_read = |guard: &Guard<'_>| guard.require(clone.from, READ).map(drop);
                clone.snapshot.map_or_else(|| may_read(self), |snapshot| self.in_snapshot(snapshot, may_read))
            }
            LeaseRequest::ReportJob(_) => allow(false),
            LeaseRequest::RecallTree(top) => self.require_reachable(top.0),
            LeaseRequest::Acquire { ino, .. } | LeaseRequest::DropPages(Added(ino)) => {
                self.require(*ino, WRITE).map(drop)
            }
            // The grant proves that the client may write.
            LeaseRequest::Flush(flush) => match &mut flush.then {
                Some(then) => self.set_attr(flush.ino, &mut then.changes),
                None => Ok(()),
            },
            LeaseRequest::Release(_) | LeaseRequest::Glimpsed(_) => Ok(()),
        }
    }

    fn volume(&self, request: &mut VolumeRequest) -> TxnResult<()> {
        match request {
            // These could remove protection that the administrator has set up.
            VolumeRequest::Create { .. } | VolumeRequest::Remove { .. } | VolumeRequest::Schedule { .. } => {
                allow(false)
            }
            VolumeRequest::FreeName(Added((volume, _))) => self.require_owner(*volume),
            VolumeRequest::Take(new) => {
                if new.uid == 0 && !self.is_root_of(new.volume)? {
                    new.uid = NOBODY;
                }
                self.require_related(new.volume)
            }
            VolumeRequest::Delete(snapshot)
            | VolumeRequest::Hold(snapshot, _)
            | VolumeRequest::Release(snapshot, _) => {
                let is_of_root = visible(self.state, *snapshot)?.is_some_and(|info| info.uid == 0);
                unprivileged(!is_of_root || self.is_root_of(snapshot.volume)?)?;
                self.require_related(snapshot.volume)
            }
            VolumeRequest::Find { ino } => self.require_reachable(*ino),
            VolumeRequest::Unchanged(request) => self.require_reachable(request.0.dir),
            VolumeRequest::Snapshots { volume } => self.require_related(*volume),
            VolumeRequest::List { .. } | VolumeRequest::Diff(_) | VolumeRequest::Families(_) => {
                allow(!self.restrictions.hides_files())
            }
        }
    }

    /// Whether the client may act as root in the whole volume. Root's snapshots include the scheduled ones.
    fn is_root_of(&self, volume: Ino) -> TxnResult<bool> {
        Ok(!self.restrictions.no_root && !self.is_inside(volume)?)
    }

    /// Whether the client's directory lies below the root of this volume.
    fn is_inside(&self, volume: Ino) -> TxnResult<bool> {
        Ok(self.top() != volume && volumes::of(self.state, self.top())? == Some(volume))
    }

    /// Rejects a volume unless the client may search its root, or is confined to a part of it.
    fn require_related(&self, volume: Ino) -> TxnResult<()> {
        if self.is_inside(volume)? { Ok(()) } else { self.require(volume, EXECUTE).map(drop) }
    }

    /// Runs a check on the tree as a snapshot shows it. A snapshot has nothing above its volume's root.
    fn in_snapshot(
        &self,
        snapshot: SnapshotRef,
        check: impl FnOnce(&Guard<'_>) -> TxnResult<()>,
    ) -> TxnResult<()> {
        self.require_related(snapshot.volume)?;
        let top = if self.is_inside(snapshot.volume)? { self.top() } else { snapshot.volume };
        check(&Guard {
            state: &View::open(self.state, snapshot)?,
            restrictions: Restrictions { dir: Some(top), ..self.restrictions },
            is_open: &|_| Ok(false),
            has_write_lease: &|_| Ok(false),
        })
    }

    fn open(&self, ino: Ino, access: Access) -> TxnResult<()> {
        match access {
            Access::Read => self.require_any(ino, READ),
            Access::Write => self.require_any(ino, WRITE),
            Access::Execute => self.require_any(ino, EXECUTE),
        }
    }

    /// Checks a request for an access grant.
    fn grant(&self, GrantRequest { ino, write }: GrantRequest) -> TxnResult<()> {
        if !write {
            // A mount reads a program in order to execute it.
            return self.require_any(ino, READ | EXECUTE);
        }
        // The holder must be able to flush writes that have returned, whatever has happened to the mode since.
        if (self.has_write_lease)(ino)? {
            return Ok(());
        }
        let inode = self.require(ino, WRITE)?;
        require_unshared(self.state, ino, &inode)?;
        unprivileged(!flags::of(self.state, ino, &inode)?.immutable)
    }

    fn lookup(&self, parent: Ino, name: &Name) -> TxnResult<()> {
        if self.top() != parent && self.leads_to_top(parent)? {
            let Some(entry) = self.entry(parent, name)? else { return allow(false) };
            return allow(self.leads_to_top(entry.ino)?);
        }
        self.require(parent, EXECUTE).map(drop)
    }

    fn create(&self, parent: Ino, new: &mut NewInode) -> TxnResult<()> {
        let dir = self.require(parent, WRITE | EXECUTE)?;
        // A restricted client cannot speak for a job.
        *new.creator = None;
        if self.restrictions.no_root {
            for id in [&mut new.uid, &mut new.gid].into_iter().filter(|id| **id == 0) {
                *id = NOBODY;
            }
            if dir.gid == 0 && dir.mode & SET_GID != 0 {
                new.mode &= !SET_GID;
            }
        }
        Ok(())
    }

    /// Checks the removal or replacement of an entry. `moves` is set if its inode goes to another directory.
    /// Returns the entry that it has checked.
    fn remove(&self, parent: Ino, name: &Name, moves: bool) -> TxnResult<SeenEntry> {
        let dir = self.require(parent, WRITE | EXECUTE)?;
        let Some(entry) = self.entry(parent, name)? else { return Ok(SeenEntry::Absent) };
        let inode = self.inode(entry.ino)?;
        unprivileged(!(dir.mode & STICKY != 0 && self.is_root_owned(&dir) && self.is_root_owned(&inode)))?;
        allow(!(moves && inode.kind == FileKind::Directory) || self.rights(entry.ino, &inode)? & WRITE != 0)?;
        Ok(SeenEntry::Inode(entry.ino))
    }

    /// Binds a removal or rename to the entries that [`Self::remove`] has checked. If one of them changes before the
    /// request is applied, the state machine checks the new inode for a user other than root.
    fn bind(&self, checked: &mut Option<Box<KernelCheck>>, source: SeenEntry, target: SeenEntry) {
        if !self.restrictions.no_root {
            return;
        }
        let of_root = || Box::new(KernelCheck { uid: NOBODY, groups: Some(Vec::new()), source, target });
        let checked = checked.get_or_insert_with(of_root);
        if checked.uid == 0 {
            checked.uid = NOBODY;
        }
        checked.groups.iter_mut().for_each(|groups| groups.retain(|group| *group != 0));
        for (seen, admitted) in [(&mut checked.source, source), (&mut checked.target, target)] {
            if matches!(seen, SeenEntry::Inode(_)) && *seen != admitted {
                *seen = SeenEntry::Absent;
            }
        }
    }

    fn set_attr(&self, ino: Ino, changes: &mut AttrChanges) -> TxnResult<()> {
        let inode = self.require(ino, 0)?;
        if !self.restrictions.no_root {
            return Ok(());
        }
        unprivileged(changes.uid.is_none_or(|uid| uid == inode.uid))?;
        unprivileged(changes.gid.is_none_or(|gid| gid == inode.gid || (gid != 0 && inode.uid != 0)))?;
        if inode.uid == 0 {
            unprivileged(changes.mode.is_none())?;
            return allow(self.rights(ino, &inode)? & WRITE != 0);
        }
        if changes.gid.unwrap_or(inode.gid) == 0 && inode.kind != FileKind::Directory {
            changes.mode = changes.mode.map(|mode| mode & !SET_GID);
        }
        Ok(())
    }

    fn get_xattr(&self, ino: Ino, name: &[u8]) -> TxnResult<()> {
        self.require(ino, if name.starts_with(b"user.") { READ } else { 0 })?;
        let is_hidden = self.restrictions.no_root && name.starts_with(b"trusted.");
        if is_hidden { Err(FsError::NoAttribute.into()) } else { Ok(()) }
    }

    fn change_xattr(&self, ino: Ino, name: &[u8]) -> TxnResult<()> {
        unprivileged(!(self.restrictions.no_root && (name.starts_with(b"trusted.") || name == FLAGS_XATTR)))?;
        // The kernel removes the capabilities of a file on behalf of any user who writes to it.
        if name.starts_with(b"user.") || name == CAPABILITY_XATTR {
            self.require(ino, WRITE).map(drop)
        } else {
            self.require_owner(ino)
        }
    }

    /// Checks an operation that only the inode's owner may do.
    fn require_owner(&self, ino: Ino) -> TxnResult<()> {
        unprivileged(!self.is_root_owned(&self.require(ino, 0)?))
    }

    /// Returns the inode if it is reachable and the client has all of `rights` on it.
    fn require(&self, ino: Ino, rights: u16) -> TxnResult<Inode> {
        let inode = self.inode(ino)?;
        // An open directory would give access to what is made in it later.
        allow(
            self.is_reachable(ino, &inode)? || (inode.kind != FileKind::Directory && (self.is_open)(ino)?),
        )?;
        allow(self.rights(ino, &inode)? & rights == rights)?;
        Ok(inode)
    }

    fn require_any(&self, ino: Ino, rights: u16) -> TxnResult<()> {
        allow(self.rights(ino, &self.require(ino, 0)?)? & rights != 0)
    }

    fn is_root_owned(&self, inode: &Inode) -> bool {
        self.restrictions.no_root && inode.uid == 0
    }

    fn rights(&self, ino: Ino, inode: &Inode) -> TxnResult<u16> {
        let rights = if self.is_root_owned(inode) { self.rights_of_others(ino, inode)? } else { 7 };
        // A write would keep the bits that make a program run as root.
        let runs_as_root = inode.kind == FileKind::File
            && ((inode.uid == 0 && inode.mode & SET_UID != 0)
                || (inode.gid == 0 && inode.mode & SET_GID != 0));
        Ok(if self.restrictions.no_root && runs_as_root { rights & !WRITE } else { rights })
    }

    fn rights_of_others(&self, ino: Ino, inode: &Inode) -> TxnResult<u16> {
        if inode.xattrs > 0
            && let Some(value) = load::<Bytes>(self.state, &keys::xattr(ino, ACL_ACCESS))?
            && let Some(acl) = Acl::decode(&value)?
        {
            return Ok(acl.rights_without_root(inode.gid));
        }
        let group = if inode.gid == 0 { 0 } else { inode.mode >> 3 };
        Ok((group | inode.mode) & 7)
    }

    /// The highest directory that the client can reach.
    fn top(&self) -> Ino {
        self.restrictions.dir.unwrap_or(Ino::ROOT)
    }

    fn is_reachable(&self, ino: Ino, inode: &Inode) -> TxnResult<bool> {
        if ino == self.top() || (self.restrictions.dir.is_none() && !self.restrictions.no_root) {
            return Ok(true);
        }
        let newest = load::<BackLink>(self.state, &keys::back_link(ino))?;
        if self.can_enter(newest.map_or(inode.parent, |link| link.parent))? {
            return Ok(true);
        }
        for (key, _) in self.state.all(&keys::other_back_links(ino))? {
            if self.can_enter(Ino(keys::second(&key).unwrap_or_default()))? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether the client may search every directory from the top down to this one.
    fn can_enter(&self, mut dir: Ino) -> TxnResult<bool> {
        for _ in 0..MAX_DEPTH {
            let Some(inode) = load::<Inode>(self.state, &keys::inode(dir))? else { break };
            if self.rights(dir, &inode)? & EXECUTE == 0 {
                break;
            }
            if dir == self.top() || dir == Ino::ROOT {
                return Ok(dir == self.top());
            }
            dir = inode.parent;
        }
        Ok(false)
    }

    /// Whether an inode is on the path from the root to the top. A mount has to follow that path.
    fn leads_to_top(&self, ino: Ino) -> TxnResult<bool> {
        let mut dir = self.top();
        for _ in 0..MAX_DEPTH {
            if dir == ino || dir == Ino::ROOT {
                break;
            }
            dir = load::<Inode>(self.state, &keys::inode(dir))?.map_or(Ino::ROOT, |inode| inode.parent);
        }
        Ok(dir == ino)
    }

    fn inode(&self, ino: Ino) -> TxnResult<Inode> {
        Ok(load(self.state, &keys::inode(ino))?.ok_or(FsError::Stale)?)
    }

    fn entry(&self, parent: Ino, name: &Name) -> TxnResult<Option<Entry>> {
        Ok(load(self.state, &keys::entry(parent, name))?)
    }
}
