//! Lets a request wait for an I/O limit before its handler sees it.
//!
//! The request has had no effect and holds nothing of the mount. The kernel, however, may hold the lock of a page or an
//! inode for it. The wait therefore ends early:
//!
//! 1. when the process is killed or exits (`limit_holds_up_only_its_user`),
//! 2. while the mount waits for any lock of the kernel, as it does for a recall,
//! 3. at a handover, and
//! 4. for a read into the page cache, when another user or job opens the file (`limit_holds_up_only_its_user`).

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::{Instant, sleep_until};

use super::device::Device;
use super::interrupts::is_dying;
use super::request::Request;
use super::serve::Dispatcher;
use crate::mount::process;
use crate::mount::tally::Meter;

/// The first pause before a check whether a wait must end early. Each further one is twice as long.
const SHORTEST_PAUSE: Duration = Duration::from_millis(5);
const LONGEST_PAUSE: Duration = Duration::from_millis(50);

/// The wait of one request.
pub(in crate::mount) struct Delay {
    pub(in crate::mount) runtime: Handle,
    pub(in crate::mount) until: Instant,
    /// Whether the handler needs the wait to end now.
    pub(in crate::mount) must_end: Box<dyn Fn() -> bool + Send + Sync>,
    /// Counts the time of the wait.
    pub(in crate::mount) meter: Meter,
}

/// The kernel sends no signal to a process that is closing its files at its exit.
fn is_ending(thread: u32) -> bool {
    is_dying(thread) || process::has_code(thread) == Some(false)
}

impl Dispatcher {
    /// Dispatches a request later, if it has to wait. Returns whether it has to. The caller shares the gate.
    pub(super) fn delay(self: &Arc<Self>, device: &Arc<Device>, bytes: &[u8]) -> bool {
        if !self.handler.may_delay() {
            return false;
        }
        let Ok(request) = Request::parse(bytes, self.agreed.flags) else { return false };
        let Some(Delay { runtime, until, must_end, meter }) = self.handler.delay(&request) else {
            return false;
        };
        let thread = request.pid;
        let dispatcher = self.clone();
        let device = device.clone();
        let bytes = bytes.to_vec();
        device.gate.delayed.enter();
        runtime.spawn(async move {
            let gate = &device.gate;
            let mut pause = SHORTEST_PAUSE;
            while !is_ending(thread) {
                sleep_until(until.min(Instant::now() + pause)).await;
                if Instant::now() >= until || must_end() || gate.needs_all_requests() {
                    break;
                }
                pause = LONGEST_PAUSE.min(2 * pause);
            }
            meter.finish(None);
            let is_holding = gate.is_holding();
            dispatcher.dispatch(&device, &bytes, *is_holding);
            gate.delayed.leave();
        });
        true
    }
}
