//! Requests about the [control file](crate::mount::volume::control) of a directory.

use std::sync::Arc;

use parking_lot::Mutex;
use rustix::io::Errno;
use wire::id::Ino;

use super::Adapter;
use crate::mount::convert::open_options;
use crate::mount::kernel::{self, Operation, Reply, Request};
use crate::mount::lookups::Caller;
use crate::mount::volume::control::{CACHED_FOR, attr_of, run};
use crate::mount::volume::{Call, ControlHandle};

impl Adapter {
    /// A request about the control file of a directory.
    pub(super) fn control(&self, dir: Ino, request: &Request<'_>, reply: Reply) {
        use Operation as O;
        match request.operation {
            O::GetAttr { .. } => reply.attr(CACHED_FOR, &attr_of(dir)),
            O::StatX => reply.statx(CACHED_FOR, &attr_of(dir)),
            O::Open { flags } => {
                let control =
                    ControlHandle { may_change: open_options(flags).write, outcome: Mutex::default() };
                let handle = self.controls.insert(Arc::new(control));
                if !reply.opened(handle, kernel::OPEN_DIRECT | kernel::OPEN_NO_FLUSH) {
                    self.controls.remove(handle);
                }
            }
            O::IoCtl { handle, command: kernel::VOLUME_CALL, data, .. } => {
                self.call_control((dir, handle), Caller::of(request), data, reply);
            }
            O::IoCtl { .. } => reply.error(Errno::NOTTY),
            O::Read { handle, offset, size, .. } => match self.controls.get(handle) {
                Some(control) => reply.data(&control.read(offset, size)),
                None => reply.error(Errno::BADF),
            },
            O::Flush { .. } => reply.ok(),
            O::Release { handle } => {
                self.controls.remove(handle);
                reply.ok();
            }
            O::GetXattr { .. } => reply.error(Errno::NODATA),
            _ => reply.error(Errno::OPNOTSUPP),
        }
    }

    fn call_control(&self, (dir, handle): (Ino, u64), caller: Caller, argument: &[u8], reply: Reply) {
        let Some(control) = self.controls.get(handle) else { return reply.error(Errno::BADF) };
        let Some(call) = Call::of_argument(argument) else { return reply.error(Errno::NOTTY) };
        // The kernel has checked the way to this directory only.
        if matches!(&call, Call::Volume(request) if request.inode().is_some_and(|ino| ino != dir)) {
            return reply.error(Errno::INVAL);
        }
        // The kernel refuses a handle for writing on a read-only mount.
        if call.is_change() && !control.may_change {
            return reply.error(Errno::BADF);
        }
        self.spawn(reply, |client, reply| async move {
            let outcome = Box::pin(run(&client, caller, dir, call)).await;
            match wire::codec::encode(&outcome) {
                Ok(encoded) => {
                    *control.outcome.lock() = encoded.into();
                    reply.ordered(&[]);
                }
                Err(error) => {
                    tracing::warn!(%error, "could not encode the reply to a request about volumes");
                    reply.error(Errno::IO);
                }
            }
        });
    }
}
