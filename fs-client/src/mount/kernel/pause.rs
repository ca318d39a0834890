//! Pauses and resumes a connection, and passes it to a successor process.
//!
//! 1. Each request that was read is answered, or is in the gate's queue with its device. It is never both (`tests`:
//!    `programs_notice_no_handover`).

use std::sync::Arc;
use std::time::{Duration, Instant};

use fuser::InitFlags;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

use super::device::{self, Device};
use super::gate::{Gate, Held};
use super::init::{Agreed, InitOptions};
use super::interrupts::Interrupts;
use super::notifier::Notifier;
use super::queue::{self, Queue};
use super::reply::{Reply, SavedReply};
use super::request::Request;
use super::serve::{Dispatcher, Handler, Server};
use crate::saved::{Attachments, HandoverError, Slot, Span, entry};

/// The pause between two signals to the readers. A signal is lost if it arrives just before a read.
const SIGNAL_PERIOD: Duration = Duration::from_millis(1);
/// The pause between two checks for interrupted waits that have ended late.
const LATE_PERIOD: Duration = Duration::from_millis(10);

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::mount) struct SavedConnection {
    devices: Vec<Slot>,
    flags: u64,
    reliable_invalidation: bool,
    max_write: u32,
    /// The queued requests, each with the number of its device.
    requests: Vec<(usize, Span)>,
    /// The interrupts that have overtaken their requests.
    interrupts: Vec<u64>,
    /// For each CPU, the result of [`Queue::save`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    queues: Vec<Vec<(u64, usize)>>,
}

impl Server {
    pub(in crate::mount) fn notifier(&self) -> Notifier {
        self.dispatcher.notifier()
    }

    /// Whether the mount uses FUSE over io_uring.
    pub(in crate::mount) fn has_queues(&self) -> bool {
        self.dispatcher.queues().next().is_some()
    }

    /// Queues all new requests, and those that could wait for ever.
    pub(in crate::mount) fn hold(&self) {
        self.dispatcher.gate().hold();
        self.dispatcher.interrupts.recall();
    }

    /// Starts some of the queued requests.
    pub(in crate::mount) fn admit(&self, which: impl Fn(&Request<'_>) -> bool) {
        let flags = self.dispatcher.agreed.flags;
        let is_meant = |held: &Held| Request::parse(&held.bytes, flags).is_ok_and(|request| which(&request));
        self.dispatcher.start_held(self.dispatcher.gate().take(is_meant));
    }

    /// Whether a notification may be waiting for a page.
    pub(in crate::mount) fn is_invalidating(&self) -> bool {
        self.dispatcher.gate().is_invalidating()
    }

    /// Whether no request but this one is being handled.
    pub(in crate::mount) fn handles_only(&self, request: SavedReply) -> bool {
        // In this order, because a delayed request stops counting only after its handler has registered it.
        self.dispatcher.gate().delayed.is_zero() && self.dispatcher.interrupts.has_only(request.unique)
    }

    /// Blocks further notifications that can wait for a page. Returns false, and does nothing, while one runs.
    pub(in crate::mount) fn seal(&self) -> bool {
        self.dispatcher.gate().seal()
    }

    /// Stops the readers. Later requests stay in the kernel. Blocks.
    pub(in crate::mount) fn park(&self, deadline: Instant) -> Result<(), HandoverError> {
        let gate = self.dispatcher.gate();
        gate.set_parking(true);
        for queue in self.dispatcher.queues() {
            let threads = queue.prepare_to_park();
            (0..threads)
                .try_for_each(|_| self.dispatcher.handler.call_from(queue.cpu))
                .map_err(|source| HandoverError::Threads { threads, source })?;
        }
        while Instant::now() < deadline {
            device::interrupt_reads(&self.threads)?;
            if gate.are_parked_within(SIGNAL_PERIOD) {
                return Ok(());
            }
        }
        Err(HandoverError::Timeout("the threads that read the kernel's requests"))
    }

    /// Starts the queued requests, and serves as usual.
    pub(in crate::mount) fn resume(&self, runtime: &Handle) {
        let dispatcher = self.dispatcher.clone();
        // Read first: a wait that ends after this is found by the task.
        let mut are_more = dispatcher.interrupts.has_recalled();
        dispatcher.gate().open();
        dispatcher.start_held(dispatcher.gate().take(|_| true));
        dispatcher.gate().set_parking(false);
        runtime.spawn(async move {
            while are_more {
                tokio::time::sleep(LATE_PERIOD).await;
                are_more = dispatcher.interrupts.has_recalled();
                let is_holding = dispatcher.gate().is_holding();
                if *is_holding {
                    return;
                }
                dispatcher.start_held(dispatcher.gate().take(|_| true));
            }
        });
    }

    /// The readers must be parked.
    pub(in crate::mount) fn save(
        &self,
        attachments: &mut Attachments,
    ) -> Result<SavedConnection, HandoverError> {
        let Dispatcher {
            devices,
            agreed: Agreed { flags, reliable_invalidation },
            max_write,
            interrupts,
            handler: _,
        } = &*self.dispatcher;
        let queued = self.dispatcher.gate().queued();
        Ok(SavedConnection {
            devices: devices
                .iter()
                .filter(|device| device.queue.is_none())
                .map(|device| attachments.add_descriptor(device))
                .collect::<Result<_, _>>()?,
            flags: flags.bits(),
            reliable_invalidation: *reliable_invalidation,
            max_write: *max_write,
            requests: queued.iter().map(|held| (held.device, attachments.add(&held.bytes))).collect(),
            interrupts: interrupts.early(),
            queues: self.dispatcher.queues().map(Queue::save).collect(),
        })
    }

    /// Builds the successor's server. It touches the connection only after [`Server::take_over`].
    pub(in crate::mount) fn restore(
        (saved, attachments): (&SavedConnection, &Attachments),
        wanted: InitOptions,
        (handler, interrupts): (Arc<dyn Handler>, Arc<Interrupts>),
        done: impl FnOnce() + Send + 'static,
    ) -> Result<Server, HandoverError> {
        let flags = InitFlags::from_bits_retain(saved.flags);
        if !wanted.flags().contains(flags) || wanted.max_write != saved.max_write {
            return Err(HandoverError::Incompatible("it needs other FUSE features than this mount has"));
        }
        let gate = Arc::<Gate>::default();
        gate.hold();
        gate.set_parking(true);
        let mut devices = Vec::new();
        for (number, slot) in saved.devices.iter().enumerate() {
            devices.push(Arc::new(Device::behind(gate.clone(), number, attachments.descriptor(*slot)?)));
        }
        entry(&devices, 0)?;
        let queues = queue::restore(&saved.queues, saved.max_write)?;
        saved.interrupts.iter().for_each(|unique| interrupts.signalled(*unique));
        let agreed = Agreed { flags, reliable_invalidation: saved.reliable_invalidation };
        let dispatcher = Dispatcher { devices, agreed, max_write: saved.max_write, handler, interrupts };
        let server = dispatcher.start_threads(queues, done)?;
        for (device, span) in &saved.requests {
            let device = entry(&server.dispatcher.devices, *device)?.number;
            gate.queue(Held { device, bytes: attachments.get(*span)?.to_vec() });
        }
        Ok(server)
    }

    /// Prepares the first [`Server::resume`]. Returns the reply to a request that the predecessor has left open.
    pub(in crate::mount) fn take_over(&self, open: SavedReply) -> Option<Reply> {
        self.dispatcher.begin();
        self.dispatcher.devices.get(open.device).map(|device| Reply::new(open.unique, 0, device))
    }
}
