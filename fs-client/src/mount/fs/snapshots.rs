//! Requests about `.snapshots` and everything below it (`docs/internals/snapshot-mounts.md`).
//!
//! A snapshot never changes, so the kernel caches its names, attributes and pages without a loan. Only the names of the
//! snapshots themselves are looked up each time.
//!
//! 1. No request changes a snapshot (`tests`: `nobody_changes_a_snapshot`).
//! 2. The kernel checks the owners, modes and ACLs that the snapshot has (`snapshot_has_the_permissions_of_its_time`).
//! 3. No program gains privileges from a file that only a snapshot still has. Only the raw view, which is root's, shows
//!    set-ID bits, capabilities and the permissions of devices (`snapshot_grants_no_privileges`).

use std::time::Duration;

use rustix::io::Errno;
use wire::id::Ino;
use wire::meta::{Attr, FileKind, LockMode};
use wire::status::FsError;

use super::{Adapter, answer_data};
use crate::client::{CAPABILITIES, Client, OpenOptions, Reader, SnapshotDir, Style, is_virtual};
use crate::error::Error;
use crate::mount::convert::{self, answer_xattr, errno, name};
use crate::mount::kernel::{Listing, OPEN_KEEP_CACHE, OPEN_NO_FLUSH, Operation, Reply, Request};
use crate::mount::volume::MARKER;

/// How long the kernel may cache what never changes.
const CACHED_FOR: Duration = Duration::from_secs(3600);
const SET_ID_BITS: u16 = 0o6000;
const PERMISSION_BITS: u16 = 0o777;

/// Rule 3.
pub(super) fn hides_privileges(client: &Client, ino: Ino) -> bool {
    is_virtual(ino) && client.origin(ino).is_none_or(|origin| !origin.view.is_raw())
}

/// The `st_ino` of an inode. In the ordinary view it differs from the live one, or `cp` would see one file in both.
pub(super) fn shown_number(client: &Client, ino: Ino) -> Ino {
    client.origin(ino).filter(|origin| origin.view.is_raw()).map_or(ino, |origin| origin.ino)
}

/// The attributes that programs see.
fn shown(client: &Client, attr: Attr) -> Attr {
    let privileges = match attr.kind {
        FileKind::File => SET_ID_BITS,
        // The kernel opens the device without a request. It ignores an ACL if the group bits are clear.
        FileKind::BlockDevice | FileKind::CharDevice => PERMISSION_BITS,
        _ => 0,
    };
    let hidden = if hides_privileges(client, attr.ino) { privileges } else { 0 };
    Attr { ino: shown_number(client, attr.ino), mode: attr.mode & !hidden, ..attr }
}

/// How long the kernel may cache the entries of a directory.
fn names_cached_for(dir: Ino) -> Duration {
    if is_virtual(dir) && SnapshotDir::of(dir).is_none() { CACHED_FOR } else { Duration::ZERO }
}

/// Replies with an entry that names a virtual inode.
pub(super) fn reply_entry(client: &Client, reply: Reply, dir: Ino, attr: Attr) {
    reply.entry(attr.ino.0, names_cached_for(dir), CACHED_FOR, &shown(client, attr));
}

/// Whether the handler for live inodes also serves a request about this virtual one. Each of them only reads, or fails in
/// the library if it would change the inode.
pub(super) fn is_served_as_live(ino: Ino, operation: &Operation<'_>) -> bool {
    use Operation as O;
    match operation {
        O::GetXattr { name, .. } if *name == MARKER => SnapshotDir::of(ino).is_none(),
        O::GetXattr { name, .. } => *name != CAPABILITIES,
        O::ListXattr { .. }
        | O::ReadLink
        | O::StatFs
        | O::IoCtl { .. }
        | O::OpenDir
        | O::ReleaseDir { .. } => true,
        // The node of a copy is its source.
        O::Release { .. } | O::LSeek { .. } | O::CopyRange { .. } | O::Poll { .. } => true,
        O::SyncFs | O::Destroy | O::Unknown(_) => true,
        _ => false,
    }
}

impl Adapter {
    /// Any other request about a virtual inode.
    pub(super) fn dispatch_virtual(&self, ino: Ino, request: &Request<'_>, reply: Reply) {
        use Operation as O;
        match (request.operation, SnapshotDir::of(ino)) {
            // Only file handles are looked up so, and no virtual number outlives its mount.
            (O::Lookup { name: b"." | b".." }, _) => reply.error(Errno::STALE),
            (O::Lookup { name }, Some(dir)) => self.look_up_snapshot(request, dir, name, reply),
            (O::Lookup { name }, None) => self.look_up_virtual(ino, name, reply),
            (O::GetAttr { .. }, _) => self.stat_virtual(ino, Reply::attr, reply),
            (O::StatX, _) => self.stat_virtual(ino, Reply::statx, reply),
            (O::GetXattr { name, size }, _) => self.getxattr_virtual((ino, request), name, size, reply),
            (O::Open { flags }, _) => self.open_virtual(ino, convert::open_options(flags), reply),
            (O::Read { handle, offset, size, .. }, _) => {
                self.read_virtual(handle, offset, size as usize, reply)
            }
            (O::ReadDir { handle, offset, size } | O::ReadDirPlus { handle, offset, size }, Some(_)) => {
                self.list_snapshots(request, handle, offset, size, reply)
            }
            (O::ReadDir { handle, offset, size }, None) => {
                self.list_virtual(handle, offset, size, false, reply)
            }
            (O::ReadDirPlus { handle, offset, size }, None) => {
                self.list_virtual(handle, offset, size, true, reply)
            }
            (O::Flush { .. } | O::Fsync { .. } | O::FsyncDir { .. }, _) => reply.ok(),
            // No exclusive lock is granted, so no shared one has a conflict.
            (O::SetLock { lock, .. }, _) if lock.mode == Some(LockMode::Exclusive) => {
                reply.error(Errno::NOLCK)
            }
            (O::SetLock { .. }, _) => reply.ok(),
            (O::GetLock(_), _) => reply.lock(None, 0),
            (O::MkDir { name, .. }, Some(dir)) if dir.style == Style::Names => {
                self.take_snapshot(request, dir, name, reply)
            }
            (O::RmDir { name }, Some(dir)) if dir.style == Style::Names => {
                self.delete_snapshot(request.uid, dir, name, reply)
            }
            (O::RemoveXattr { name: MARKER }, Some(dir)) => self.free_name(request.uid, dir, reply),
            (O::Rename { new_parent, .. }, _) if !is_virtual(self.ino(new_parent)) => {
                reply.error(Errno::XDEV)
            }
            // Rule 1.
            _ => reply.error(Errno::ROFS),
        }
    }

    fn look_up_virtual(&self, dir: Ino, entry: &[u8], reply: Reply) {
        let entry = or_reply!(reply, name(entry));
        self.spawn(reply, |client, reply| async move {
            match client.lookup(dir, entry).await {
                Ok(attr) => reply_entry(&client, reply, dir, attr),
                Err(Error::Fs(FsError::NotFound)) => reply.absent(CACHED_FOR),
                Err(error) => reply.error(error.errno_of_name()),
            }
        });
    }

    fn stat_virtual(&self, ino: Ino, answer: fn(Reply, Duration, &Attr), reply: Reply) {
        if let Some(attr) = self.client.known_inode(ino) {
            return answer(reply, CACHED_FOR, &shown(&self.client, attr));
        }
        self.spawn(reply, |client, reply| async move {
            let attr = or_reply!(reply, client.getattr(ino).await);
            answer(reply, CACHED_FOR, &shown(&client, attr));
        });
    }

    /// The marker of a snapshot directory, or capabilities.
    fn getxattr_virtual(
        &self,
        (ino, request): (Ino, &Request<'_>),
        attribute: &[u8],
        size: u32,
        reply: Reply,
    ) {
        match SnapshotDir::of(ino) {
            Some(dir) if attribute == MARKER => self.spawn(reply, |client, reply| async move {
                let volume = or_reply!(reply, client.listed_volume(dir).await);
                answer_xattr(reply, size, Ok(volume.to_string().into()));
            }),
            _ if hides_privileges(&self.client, ino) => reply.error(Errno::NODATA),
            _ => self.getxattr((ino, request.uid, request.pid), attribute, size, reply),
        }
    }

    fn open_virtual(&self, ino: Ino, options: OpenOptions, reply: Reply) {
        if options.write || options.truncate {
            return reply.error(Errno::ROFS);
        }
        let files = self.files.clone();
        self.spawn(reply, |client, reply| async move {
            let file = or_reply!(reply, client.open(ino, options).await);
            let handle = files.insert(file.clone());
            if !reply.opened(handle, OPEN_KEEP_CACHE | OPEN_NO_FLUSH) {
                files.remove(handle);
                client.try_release(&file);
            }
        });
    }

    fn read_virtual(&self, handle: u64, offset: u64, len: usize, reply: Reply) {
        let file = or_bad_handle!(reply, self.files.get(handle));
        if let Some(bytes) = self.client.try_read_for(Reader::Plain, &file, offset, len) {
            return reply.data(&bytes);
        }
        self.spawn(reply, |client, reply| async move {
            answer_data(reply, client.read_at(&file, offset, len).await);
        });
    }

    fn list_virtual(&self, handle: u64, offset: u64, size: u32, with_attrs: bool, reply: Reply) {
        let dir = or_bad_handle!(reply, self.dirs.get(handle));
        self.spawn(reply, |client, reply| async move {
            let mut listing = Listing::new(size);
            let listed = dir.list(&client, offset, |line| {
                let (number, kind) = (shown_number(&client, line.ino), line.kind());
                if !with_attrs {
                    return listing.add(number.0, line.position, kind, line.name);
                }
                let known =
                    || Some((shown(&client, client.known_inode(line.entry?.ino)?), (CACHED_FOR, CACHED_FOR)));
                listing.add_with_node(line.ino.0, (number.0, line.position), (kind, line.name), known)
            });
            or_reply!(reply, listed.await);
            reply.listing(&listing);
        });
    }
}
