//! The threads that listen to the kernel.

use std::io;
use std::sync::Arc;

use fuser::InitFlags;
use rustix::io::Errno;

use super::abi;
use super::attach::{Connection, InitOptions};
use super::device::Device;
use super::interrupts::Interrupts;
use super::notifier::Notifier;
use super::reply::Reply;
use super::request::{Malformed, Operation, Request};

/// Who answers. Called by the threads that listen: it must not wait for anything.
pub(in crate::mount) trait Handler: Send + Sync + 'static {
    /// The kernel has introduced itself, and asks from now on. `maps_direct`: what is open past its pages may be mapped into memory, and pages go
    /// when somebody writes past them. `forgets`: how to make it forget attributes, if that can be relied on.
    fn begin(&self, maps_direct: bool, forgets: Option<Notifier>);

    /// Answers a request, now or later.
    fn handle(&self, request: &Request<'_>, reply: Reply);
}

/// Answers requests on threads of its own until the mount ends. The last thread calls `done`.
///
/// # Errors
/// A thread cannot be started.
pub(in crate::mount) fn serve(
    connection: Connection,
    handler: Arc<impl Handler>,
    interrupts: &Arc<Interrupts>,
    done: impl FnOnce() + Send + 'static,
) -> io::Result<()> {
    let Connection { device, wanted, agreed, session } = connection;
    let first = Arc::new(device);
    let forgets = agreed.reliable_invalidation.then(|| Notifier(first.clone()));
    handler.begin(agreed.flags.contains(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP), forgets);
    let mut devices = vec![first.clone()];
    for _ in 1..wanted.threads {
        // Without an end of its own a thread listens at the first one.
        let device = first
            .another()
            .inspect_err(|error| tracing::debug!(%error, "could not clone the FUSE descriptor"));
        devices.push(device.map_or_else(|_| first.clone(), Arc::new));
    }
    let interrupts = interrupts.clone();
    let listen = move |device: &Arc<Device>| {
        if let Err(error) = listen(device, (wanted, agreed.flags), &*handler, &interrupts) {
            tracing::warn!(%error, "serving the mount ended with an error");
        }
    };
    std::thread::Builder::new().name("mount".to_owned()).spawn(move || {
        std::thread::scope(|scope| {
            for device in &devices[1..] {
                scope.spawn(|| listen(device));
            }
            listen(&first);
        });
        drop(session);
        done();
    })?;
    Ok(())
}

/// Listens until the mount is over.
fn listen(
    device: &Arc<Device>,
    (wanted, agreed): (InitOptions, InitFlags),
    handler: &impl Handler,
    interrupts: &Interrupts,
) -> io::Result<()> {
    let mut buffer = vec![0; wanted.max_write as usize + abi::MOST_ARGUMENTS];
    while let Some(len) = device.read(&mut buffer)? {
        match Request::parse(&buffer[..len], agreed) {
            // Neither takes an answer.
            Ok(Request { operation: Operation::Forget, .. }) => {}
            Ok(Request { operation: Operation::Interrupt { unique }, .. }) => interrupts.signalled(unique),
            Ok(request) => {
                let reply = Reply::new(request.unique, request.pid, device);
                handler.handle(&request, reply);
            }
            Err(Malformed::Body { unique, opcode }) => {
                tracing::warn!(opcode, len, "the kernel sent a request that is too short");
                Reply::new(unique, 0, device).error(Errno::INVAL);
            }
            Err(Malformed::Head) => tracing::warn!(len, "the kernel sent a malformed request"),
        }
    }
    Ok(())
}
