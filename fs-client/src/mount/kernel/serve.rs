//! The threads that read the kernel's requests.

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Instant;

use fuser::InitFlags;
use rustix::io::Errno;
use wire::fair::Requester;

use super::abi::{self, Input};
use super::attach::Connection;
use super::delay::Delay;
use super::device::{Device, Received};
use super::gate::{Gate, Held};
use super::init::Agreed;
use super::interrupts::Interrupts;
use super::notifier::Notifier;
use super::queue::{Queue, Ring};
use super::reply::Reply;
use super::request::{Malformed, Operation, Request};
use super::standby::Standby;

/// Handles requests. The request threads call it, so it must not block.
pub(in crate::mount) trait Handler: std::fmt::Debug + Send + Sync + 'static {
    /// Called after the handshake, before the first request. `maps_direct` means that the kernel can map a file that is
    /// open for direct I/O, and that it drops pages after a direct write. `invalidates` means that the kernel
    /// invalidates attributes reliably.
    fn begin(&self, kernel: Notifier, maps_direct: bool, invalidates: bool);

    /// Answers a request, now or later.
    fn handle(&self, request: &Request<'_>, reply: Reply);

    /// Whether [`Handler::delay`] can return a wait. This must be cheap.
    fn may_delay(&self) -> bool;

    /// Counts a new request against the I/O limits, and returns its wait if it has one.
    fn delay(&self, request: &Request<'_>) -> Option<Delay>;

    /// The kernel has dropped so many of the entries that it got for a node.
    fn forget(&self, node: u64, lookups: u64);

    /// Whether a request can wait for ever. A handover interrupts such a request and repeats it, so its handler uses
    /// [`Reply::later_unless_interrupted`], and has had no effect when it replies with `EINTR`.
    fn is_open_ended(&self, request: &Request<'_>) -> bool;

    /// Makes a new thread on this CPU send a request that has no effect and needs no server.
    fn call_from(&self, cpu: usize) -> io::Result<()>;
}

/// What the readers of a connection share.
#[derive(Debug)]
pub(super) struct Dispatcher {
    /// One for each reader, and at least one. Those of the queues follow.
    pub(super) devices: Vec<Arc<Device>>,
    pub(super) agreed: Agreed,
    pub(super) max_write: u32,
    pub(super) handler: Arc<dyn Handler>,
    pub(super) interrupts: Arc<Interrupts>,
}

/// The readers of a connection. They run until the mount ends, even if this is dropped.
#[derive(Debug)]
pub(in crate::mount) struct Server {
    pub(super) dispatcher: Arc<Dispatcher>,
    pub(super) threads: Vec<JoinHandle<()>>,
}

/// Calls a function when it is dropped.
struct OnDrop<F: FnOnce()>(Option<F>);

impl<F: FnOnce()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        if let Some(function) = self.0.take() {
            function();
        }
    }
}

/// Answers requests on threads of its own until the mount ends. The last thread calls `done`.
///
/// # Errors
/// A thread cannot be started.
pub(in crate::mount) fn serve(
    connection: Connection,
    handler: Arc<dyn Handler>,
    interrupts: Arc<Interrupts>,
    done: impl FnOnce() + Send + 'static,
) -> io::Result<Server> {
    let Connection { device, wanted, agreed, queues } = connection;
    let first = Arc::new(device);
    let mut devices = vec![first.clone()];
    for number in 1..wanted.threads {
        // A thread without its own descriptor reads from the first one.
        let device = first
            .another(number)
            .inspect_err(|error| tracing::debug!(%error, "could not clone the FUSE descriptor"));
        devices.push(device.map_or_else(|_| first.clone(), Arc::new));
    }
    let dispatcher = Dispatcher { devices, agreed, max_write: wanted.max_write, handler, interrupts };
    dispatcher.begin();
    dispatcher.start_threads(queues, done)
}

impl Dispatcher {
    pub(super) fn gate(&self) -> &Gate {
        &self.devices[0].gate
    }

    pub(super) fn notifier(&self) -> Notifier {
        Notifier(self.devices[0].clone())
    }

    pub(super) fn begin(&self) {
        let maps_direct = self.agreed.flags.contains(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP);
        self.handler.begin(self.notifier(), maps_direct, self.agreed.reliable_invalidation);
    }

    /// Starts a reader for each device, and a thread for each of these queues.
    pub(super) fn start_threads(
        mut self,
        queues: Vec<(Queue, Ring)>,
        done: impl FnOnce() + Send + 'static,
    ) -> io::Result<Server> {
        let mut rings = Vec::from_iter(self.devices.iter().map(|_| None));
        for (queue, ring) in queues {
            self.devices.push(Arc::new(self.devices[0].with_queue(self.devices.len(), queue)));
            rings.push(Some(ring));
            self.interrupts.expect_losses();
        }
        let dispatcher = Arc::new(self);
        // The mutex only makes it `Sync`.
        let done = Arc::new(parking_lot::Mutex::new(OnDrop(Some(done))));
        let standby = Arc::new(Standby::new());
        let start = |(number, ring): (usize, Option<Ring>)| {
            let standby = standby.clone();
            let dispatcher = dispatcher.clone();
            let device = dispatcher.devices[number].clone();
            let done = done.clone();
            device.gate.add_reader();
            let name = if ring.is_some() { "mount-queue" } else { "mount" };
            std::thread::Builder::new().name(name.to_owned()).spawn(move || {
                let (_done, _counted) = (done, OnDrop(Some(|| device.gate.remove_reader())));
                let _others = OnDrop(Some(|| standby.end()));
                let served = match device.queue.as_ref().zip(ring) {
                    Some((queue, ring)) => dispatcher.serve_queue(&device, queue, ring),
                    None => dispatcher.listen(&device, (&standby, number)),
                };
                if let Err(error) = served {
                    tracing::warn!(%error, "serving the mount ended with an error");
                }
            })
        };
        let threads = rings.into_iter().enumerate().map(start).collect::<io::Result<_>>()?;
        Ok(Server { dispatcher, threads })
    }

    pub(super) fn queues(&self) -> impl Iterator<Item = &Queue> {
        self.devices.iter().filter_map(|device| device.queue.as_ref())
    }

    /// Reads requests until the mount ends.
    fn listen(
        self: &Arc<Self>,
        device: &Arc<Device>,
        (standby, number): (&Standby, usize),
    ) -> io::Result<()> {
        let mut buffer = vec![0; self.max_write as usize + abi::MOST_ARGUMENTS];
        loop {
            if standby.is_surplus(number, Instant::now) {
                device.gate.remove_reader();
                standby.stand_by();
                device.gate.add_reader();
            }
            device.gate.park_if_asked();
            match standby.wait_in(|| device.read(&mut buffer))? {
                Received::Request(len) => {
                    standby.took_request();
                    self.receive(device, &buffer[..len]);
                }
                Received::Nothing => {}
                Received::End => return Ok(()),
            }
        }
    }

    /// Starts, delays or holds a new request.
    pub(super) fn receive(self: &Arc<Self>, device: &Arc<Device>, bytes: &[u8]) {
        let is_holding = device.gate.is_holding();
        if *is_holding || !self.delay(device, bytes) {
            self.dispatch(device, bytes, *is_holding);
        }
    }

    /// Starts requests that the gate has held.
    pub(super) fn start_held(&self, requests: Vec<Held>) {
        for Held { device, bytes } in requests {
            self.dispatch(&self.devices[device], &bytes, false);
        }
    }

    pub(super) fn dispatch(&self, device: &Arc<Device>, bytes: &[u8], is_holding: bool) {
        let hold = || device.gate.queue(Held { device: device.number, bytes: bytes.to_vec() });
        match Request::parse(bytes, self.agreed.flags) {
            // These three take no answer.
            Ok(Request { node, operation: Operation::Forget { lookups }, .. }) => {
                self.handler.forget(node, lookups)
            }
            Ok(Request { operation: Operation::BatchForget { pairs }, .. }) => {
                let mut pairs = Input(pairs);
                while let (Some(node), Some(lookups)) = (pairs.u64(), pairs.u64()) {
                    self.handler.forget(node, lookups);
                }
            }
            Ok(Request { operation: Operation::Interrupt { unique }, .. }) => {
                self.interrupts.signalled(unique);
                if is_holding {
                    // Its request may be in the queue.
                    hold();
                }
            }
            Ok(_) if is_holding => hold(),
            Ok(request) => {
                let mut reply = Reply::of(&request, device);
                reply.repeatable = self.handler.is_open_ended(&request).then(|| bytes.to_vec());
                Requester::User(request.uid).run(|| self.handler.handle(&request, reply));
            }
            Err(Malformed::Body { unique, opcode }) => {
                tracing::warn!(opcode, len = bytes.len(), "the kernel sent a request that is too short");
                Reply::new(unique, 0, device).error(Errno::INVAL);
            }
            Err(Malformed::Head) => tracing::warn!(len = bytes.len(), "the kernel sent a malformed request"),
        }
    }
}
