//! The threads that read the kernel's requests.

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

/// Handles requests. The request threads call it, so it must not block.
pub(in crate::mount) trait Handler: Send + Sync + 'static {
    /// Called after the handshake, before the first request. `maps_direct` means that the kernel can map a file that is
    /// open for direct I/O, and that it drops pages after a direct write. `forgets` is set if the kernel invalidates
    /// attributes reliably.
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
        // A thread without its own descriptor reads from the first one.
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

/// Reads requests until the mount ends.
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
