//! Answers the calls that the mount makes on itself ([`kernel::KernelPages`]).
//!
//! The root has a private directory, in which each open file appears under its inode number. No stored name is as long
//! as that directory's. The kernel caches its entry, so a lookup in it needs no lock that a program can hold.
//!
//! A directory that has left the mount's tree is [parked] in it.
//!
//! The empty directory above a [bound root](mod@crate::mount::root) is private too.
//!
//! 1. Only the mount's own threads find anything in it (`tests`: `programs_find_nothing_in_the_private_directory`).

use std::time::Duration;

use rustix::io::Errno;
use wire::id::Ino;
use wire::meta::{Attr, FileKind};

use super::Adapter;
use crate::client::{Kernel, blank_attr};
use crate::mount::convert::{self, errno};
use crate::mount::kernel::{self, Operation, PRIVATE_NODE, Reply, Request};
use crate::mount::lent::parked;
use crate::mount::root::{BOUND_NAME, CONNECTION_NODE};

const CACHED_FOR: Duration = Duration::from_secs(365 * 24 * 3600);

fn directory() -> Attr {
    let (uid, gid) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
    Attr { kind: FileKind::Directory, mode: 0o100, nlink: 2, uid, gid, ..blank_attr(Ino(PRIVATE_NODE)) }
}

impl Adapter {
    pub(super) fn is_private(&self, request: &Request<'_>) -> bool {
        let may_be_own = match request.operation {
            Operation::Lookup { name } => {
                name == b"." || (request.node == self.root.node() && name == kernel::PRIVATE_NAME)
            }
            Operation::RemoveXattr { .. } => true,
            _ => false,
        };
        request.node == PRIVATE_NODE
            || self.is_above_root(request.node)
            || (may_be_own && self.kernel.is_own_thread(request.pid))
    }

    fn is_above_root(&self, node: u64) -> bool {
        self.root.is_bound && node == CONNECTION_NODE
    }

    pub(super) fn answer_private(&self, request: &Request<'_>, reply: Reply) {
        match request.operation {
            Operation::GetAttr { .. } => reply.attr(CACHED_FOR, &directory()),
            Operation::Lookup { name }
                if self.is_above_root(request.node) && name == BOUND_NAME.as_bytes() =>
            {
                // The kernel requests the attributes before it uses them, as it does for the root of a connection.
                let unknown = Attr { kind: FileKind::Directory, nlink: 2, ..blank_attr(self.root.ino) };
                reply.entry(self.root.node(), CACHED_FOR, Duration::ZERO, &unknown)
            }
            // Rule 1.
            _ if !self.kernel.is_own_thread(request.pid) => reply.error(Errno::ACCESS),
            // The thread has opened a file handle, and the kernel does not have its inode.
            Operation::Lookup { name: b"." } => reply.error(Errno::NOENT),
            Operation::Lookup { .. } if request.node == self.root.node() => {
                reply.entry(PRIVATE_NODE, CACHED_FOR, CACHED_FOR, &directory())
            }
            Operation::Lookup { name } if let Some(dir) = parked(name) => {
                // The kernel has the directory's attributes, and is to ignore these.
                self.kernel.void_replies(dir);
                self.lent.count_lookup(dir);
                reply.entry(dir.0, Duration::ZERO, Duration::ZERO, &Attr { ino: dir, ..directory() });
            }
            Operation::Lookup { name } => {
                let ino = Ino(String::from_utf8_lossy(name).parse().unwrap_or(PRIVATE_NODE));
                let Some(file) = self.pages.get(ino) else { return reply.error(Errno::NOENT) };
                self.lent.count_lookup(ino);
                self.lent.link(ino, Ino(PRIVATE_NODE), &or_reply!(reply, convert::name(name)));
                reply.entry(ino.0, Duration::ZERO, Duration::ZERO, &file.void_lookup());
            }
            // `removexattr` holds the file's lock, and keeps it until an update of the size has ended.
            _ => {
                self.client.end_append(Ino(request.node));
                let Some(file) = self.pages.get(Ino(request.node)) else {
                    return reply.error(Errno::OPNOTSUPP);
                };
                file.changes_have_ended();
                self.spawn(reply, |_, reply| async move {
                    file.until_updated().await;
                    reply.error(Errno::OPNOTSUPP);
                });
            }
        }
    }
}
