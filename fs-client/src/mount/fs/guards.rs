//! The guards that a request depends on, and the requests that query a guard.

use std::sync::Arc;

use rustix::fs::OFlags;
use rustix::io::Errno;
use wire::id::Ino;

use super::Adapter;
use crate::client::guards::Guard;
use crate::mount::convert::answer_xattr;
use crate::mount::kernel::{Operation, Reply, Request};
use crate::mount::locks::guards::GUARD;

/// Whether a request changes the filesystem or confirms changes, and the handle that it uses for that.
fn is_change(operation: &Operation<'_>) -> (bool, Option<u64>) {
    use Operation as O;
    match *operation {
        O::Write { handle, .. } | O::FAllocate { handle, .. } | O::CopyRange { to: handle, .. } => {
            (true, Some(handle))
        }
        O::Fsync { handle } => (true, Some(handle)),
        O::SetAttr(set) => (true, set.handle),
        O::Open { flags } => (OFlags::from_bits_retain(flags) & OFlags::RWMODE != OFlags::RDONLY, None),
        O::Create { .. } | O::TmpFile { .. } | O::MkNod { .. } | O::MkDir { .. } | O::Symlink { .. } => {
            (true, None)
        }
        O::Link { .. } | O::Unlink { .. } | O::RmDir { .. } | O::Rename { .. } | O::FsyncDir { .. } => {
            (true, None)
        }
        O::SetXattr { name, .. } | O::RemoveXattr { name } => (name != GUARD, None),
        _ => (false, None),
    }
}

impl Adapter {
    /// The guards that a request depends on: those of its process, and those of the process that opened its file.
    pub(super) fn guards_of(&self, request: &Request<'_>) -> Vec<Arc<Guard>> {
        let (true, handle) = is_change(&request.operation) else { return Vec::new() };
        let mut guards =
            handle.and_then(|handle| self.files.get(handle)).map_or_else(Vec::new, |f| f.guards().to_vec());
        for of_process in self.process_trees.guards_of(request).into_iter().chain(self.load.guard_of(request))
        {
            if !guards.iter().any(|guard| Arc::ptr_eq(guard, &of_process)) {
                guards.push(of_process);
            }
        }
        guards
    }

    pub(super) fn query_guard(
        &self,
        ino: Ino,
        request: &Request<'_>,
        attribute: &[u8],
        size: u32,
        reply: Reply,
    ) {
        let mut guards = self.process_trees.guards_of(request).into_iter();
        let Some(guard) = guards.rfind(|guard| guard.ino() == ino) else { return reply.error(Errno::NODATA) };
        if attribute == GUARD {
            return self.spawn(reply, |client, reply| async move {
                let left = client.guaranteed_for(&guard).await;
                answer_xattr(reply, size, left.map(|left| left.as_millis().to_string().into()));
            });
        }
        let mut ending = self.ending.subscribe();
        let (reply, interrupted) = reply.later_unless_interrupted(self.interrupts());
        self.client.runtime().spawn(async move {
            reply.error(tokio::select! {
                () = guard.until_ended() => Errno::IO,
                () = interrupted.notified() => Errno::INTR,
                _ = ending.wait_for(|ending| *ending) => Errno::NOTCONN,
            });
        });
    }
}
