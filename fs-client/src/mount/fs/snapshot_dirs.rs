//! Requests about the entries of `.snapshots`, `.snapshots/.raw` and `.snapshots/.times`. The kernel caches none of
//! them, so each path through one is checked for its own user.
//!
//! 1. A user finds a directory in a snapshot only if the user could search all directories that were above it
//!    (`tests`: `snapshot_of_a_directory_needs_the_rights_of_its_ancestors`).
//! 2. A mount of a directory in a volume shows only what was then at or below that directory (`tests`:
//!    `mount_of_a_subdirectory_shows_only_its_own_past`).
//! 3. Below a volume's root, only the name of a job takes a snapshot, and no call deletes one (`tests`:
//!    `the_name_is_reserved_until_a_volume_frees_it`).

use futures_util::future::try_join_all;
use rustix::io::Errno;
use wire::id::Ino;
use wire::meta::{Attr, FileKind, Name};
use wire::status::FsError;

use super::snapshots::{reply_entry, shown_number};
use super::{Adapter, answer_errno};
use crate::client::{Client, MAX_PARALLEL_SNAPSHOTS, SnapshotDir};
use crate::error::Error;
use crate::mount::convert::{errno, name};
use crate::mount::kernel::{Listing, Operation, Reply, Request};
use crate::mount::lookups::Caller;
use crate::mount::permissions::recheck::may_search;
use crate::mount::volume::{JOB_PREFIX, User};

/// A caller on a mount.
#[derive(Debug, Clone, Copy)]
struct Visitor {
    caller: Caller,
    mount_root: Ino,
}

impl Visitor {
    /// Rules 1 and 2 for the inode of an entry in a snapshot directory.
    async fn may_see(self, client: &Client, ino: Ino) -> Result<bool, Error> {
        let Some(origin) = client.origin(ino) else { return Ok(SnapshotDir::of(ino).is_some()) };
        if !origin.view.is_nested() {
            return Ok(true);
        }
        let Some(ancestors) = client.ancestors(origin.view).await? else { return Ok(false) };
        if !ancestors.iter().all(|dir| may_search(self.caller, &dir.attr, &dir.acl)) {
            return Ok(false);
        }
        let was_inside = [Ino::ROOT, origin.view.top].contains(&self.mount_root)
            || ancestors.iter().any(|dir| dir.attr.ino == self.mount_root);
        // A mount whose root is in no volume has the whole volume.
        Ok(was_inside || client.find_volume(self.mount_root).await?.is_none())
    }

    async fn may_list(self, client: &Client, line: &Line) -> Result<bool, Error> {
        if line.is_snapshot { self.may_see(client, line.ino).await } else { Ok(true) }
    }

    /// The error does not tell a forbidden directory from a missing one.
    async fn look_up(self, client: &Client, dir: SnapshotDir, entry: Name) -> Result<Attr, Error> {
        let attr = client.lookup(dir.ino(), entry).await?;
        if self.may_see(client, attr.ino).await? { Ok(attr) } else { Err(FsError::NotFound.into()) }
    }

    async fn reply_lookup(self, client: &Client, dir: SnapshotDir, entry: Name, reply: Reply) {
        match self.look_up(client, dir, entry).await {
            Ok(attr) => reply_entry(client, reply, dir.ino(), attr),
            Err(error) => reply.error(error.errno_of_name()),
        }
    }

    /// Adds the lines that the caller may see to a listing, until that is full.
    async fn fill(
        self,
        client: &Client,
        listing: &mut Listing,
        lines: &[Line],
        is_plus: bool,
    ) -> Result<(), Error> {
        for batch in lines.chunks(MAX_PARALLEL_SNAPSHOTS) {
            let checks: Vec<_> = batch.iter().map(|line| self.may_list(client, line)).collect();
            let are_shown = try_join_all(checks).await?;
            for (line, is_shown) in batch.iter().zip(are_shown) {
                if is_shown && line.add_to(client, listing, is_plus) {
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}

/// A line of the listing of a snapshot directory.
#[derive(Debug)]
struct Line {
    ino: Ino,
    position: u64,
    name: Vec<u8>,
    /// It is neither `.` nor `..`.
    is_snapshot: bool,
}

impl Line {
    /// Returns `true` if it did not fit. It has no attributes, because the kernel would cache its entry with them.
    fn add_to(&self, client: &Client, listing: &mut Listing, is_plus: bool) -> bool {
        let number = shown_number(client, self.ino).0;
        if is_plus {
            listing.add_with((number, self.position), (FileKind::Directory, self.name.as_slice()), || None)
        } else {
            listing.add(number, self.position, FileKind::Directory, &self.name)
        }
    }
}

impl Adapter {
    fn visitor(&self, request: &Request<'_>) -> Visitor {
        Visitor { caller: Caller::of(request), mount_root: self.root.ino }
    }

    pub(super) fn look_up_snapshot(
        &self,
        request: &Request<'_>,
        dir: SnapshotDir,
        entry: &[u8],
        reply: Reply,
    ) {
        let entry = or_reply!(reply, name(entry));
        let visitor = self.visitor(request);
        self.spawn(
            reply,
            |client, reply| async move { visitor.reply_lookup(&client, dir, entry, reply).await },
        );
    }

    pub(super) fn list_snapshots(
        &self,
        request: &Request<'_>,
        handle: u64,
        offset: u64,
        size: u32,
        reply: Reply,
    ) {
        let dir = or_bad_handle!(reply, self.dirs.get(handle));
        let visitor = self.visitor(request);
        let is_plus = matches!(request.operation, Operation::ReadDirPlus { .. });
        self.spawn(reply, |client, reply| async move {
            let mut lines = Vec::new();
            // One page has all snapshots of a volume.
            let listed = dir.list(&client, offset, |line| {
                let is_snapshot = line.entry.is_some();
                lines.push(Line {
                    ino: line.ino,
                    position: line.position,
                    name: line.name.to_vec(),
                    is_snapshot,
                });
                false
            });
            or_reply!(reply, listed.await);
            let mut listing = Listing::new(size);
            or_reply!(reply, visitor.fill(&client, &mut listing, &lines, is_plus).await);
            reply.listing(&listing);
        });
    }

    /// Rule 3.
    pub(super) fn take_snapshot(&self, request: &Request<'_>, dir: SnapshotDir, entry: &[u8], reply: Reply) {
        let is_for_job = entry.starts_with(JOB_PREFIX.as_bytes());
        let entry = or_reply!(reply, name(entry));
        let visitor = self.visitor(request);
        self.spawn(reply, |client, reply| async move {
            let volume = or_reply!(reply, client.listed_volume(dir).await);
            if volume != dir.live && !is_for_job {
                // A plain `mkdir` must fail, or its user would believe in a new snapshot.
                return reply.error(Errno::ROFS);
            }
            let user = User { client: &client, uid: visitor.caller.uid };
            match user.take(volume, entry.clone()).await {
                Ok(()) => visitor.reply_lookup(&client, dir, entry, reply).await,
                Err(error) => reply.error(error.errno()),
            }
        });
    }

    /// Makes way for a stored entry with the name of a snapshot directory. A volume's root can have none.
    pub(super) fn free_name(&self, uid: u32, dir: SnapshotDir, reply: Reply) {
        self.spawn(reply, |client, reply| async move {
            let volume = or_reply!(reply, client.listed_volume(dir).await);
            if volume == dir.live {
                return reply.error(Errno::ROFS);
            }
            answer_errno(
                reply,
                User { client: &client, uid }.free_name(volume).await.map_err(|error| error.errno()),
            );
        });
    }

    /// Rule 3.
    pub(super) fn delete_snapshot(&self, uid: u32, dir: SnapshotDir, entry: &[u8], reply: Reply) {
        let entry = or_reply!(reply, name(entry));
        self.spawn(reply, |client, reply| async move {
            let volume = or_reply!(reply, client.listed_volume(dir).await);
            if volume != dir.live {
                return reply.error(Errno::ROFS);
            }
            let deleted = User { client: &client, uid }.delete(volume, &entry).await;
            answer_errno(reply, deleted.map_err(|error| error.errno()));
        });
    }
}
