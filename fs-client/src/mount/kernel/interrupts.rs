//! Tracks waiting requests, and the signals that their processes receive.
//!
//! As on a local filesystem, a handled signal does not interrupt a file operation. Programs do not expect `EINTR`
//! there, and some receive signals all the time. A process with a fatal signal must never wait. The kernel reports only
//! the first signal, so the mount polls a signalled process until its request is answered.
//!
//! 1. A killed process gets its reply at once, also while it closes its files. The operation continues, and its result
//!    is discarded (`a_killed_process_ends_during_an_outage`).
//! 2. An interruption may come before its request is known here (`an_interruption_may_come_first`).
//! 3. A wait that only a handover has interrupted gets no reply, and returns to the queue
//!    (`a_recalled_wait_is_queued_unless_it_was_signalled`).
//! 4. The mount cannot poll a process outside its PID namespace. Any signal ends such a wait after a while, if the request
//!    changes nothing (`a_signal_ends_the_long_wait_of_an_unseen_reader`).
//! 5. Over io_uring, the kernel reports no signal that comes before the request has an entry. The mount then checks each
//!    waiting process once (`tests`: `early_signal_ends_a_wait`).

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use rustix::io::Errno;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::reply::PendingRequest;
use crate::mount::process;

/// The pause between two polls of the signalled processes.
const PAUSE: Duration = Duration::from_millis(50);
/// A request that takes so long is waiting for an outage (rule 4).
const UNSEEN_WAITS_FOR: Duration = Duration::from_secs(5);
/// The number of parts of the table, each with its own lock.
const SHARDS: usize = 32;
/// The limit on each part's remembered interrupts for unknown requests. Most are for requests that were already answered.
const MOST_EARLY: usize = 32;
/// The fields of a status with the pending signals of the thread and of its process.
const PENDING: [&str; 2] = ["SigPnd:", "ShdPnd:"];
/// SIGKILL, as a set of signals.
const KILL: u64 = 1 << 8;
/// Signals that end no process by themselves: SIGCHLD, SIGCONT, SIGSTOP, SIGTSTP, SIGTTIN, SIGTTOU, SIGURG and SIGWINCH.
const HARMLESS: u64 = 1 << 16 | 1 << 17 | 1 << 18 | 1 << 19 | 1 << 20 | 1 << 21 | 1 << 22 | 1 << 27;

/// The waiting requests of a mount.
#[derive(Debug, Default)]
pub(in crate::mount) struct Interrupts {
    shards: [Mutex<State>; SHARDS],
    some: Notify,
    /// Rule 5 applies.
    may_be_lost: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    waiting: HashMap<u64, Waiting>,
    early: VecDeque<u64>,
}

#[derive(Debug)]
struct Waiting {
    /// The thread that waits.
    pid: u32,
    asked: Arc<PendingRequest>,
    signalled: Option<Instant>,
    /// The polls that are left until the check of rule 5. The first one can come at any moment.
    polls_until_check: u8,
    /// Set if any signal cancels the operation, which then sends the reply itself.
    cancel: Option<Arc<Notify>>,
    /// The request's bytes, if a handover may interrupt and repeat it.
    repeatable: Option<Vec<u8>>,
    /// A handover has interrupted it.
    is_recalled: bool,
}

impl Waiting {
    fn signal(&mut self) {
        self.signalled.get_or_insert_with(Instant::now);
        if let Some(cancel) = &self.cancel {
            cancel.notify_one();
        }
    }
}

impl Interrupts {
    /// The part of the table for a request. The kernel counts requests in steps of two.
    fn shard(&self, unique: u64) -> MutexGuard<'_, State> {
        self.shards[(unique / 2) as usize % SHARDS].lock()
    }

    /// Locks the parts one after the other.
    fn shards(&self) -> impl Iterator<Item = MutexGuard<'_, State>> {
        self.shards.iter().map(Mutex::lock)
    }

    /// Turns rule 5 on.
    pub(super) fn expect_losses(&self) {
        self.may_be_lost.store(true, Ordering::Relaxed);
    }

    /// Registers a waiting request. `cancel` is notified at any signal, for an operation that programs expect to be
    /// interruptible.
    pub(super) fn waits(
        &self,
        unique: u64,
        pid: u32,
        asked: Arc<PendingRequest>,
        cancel: Option<Arc<Notify>>,
    ) {
        let mut state = self.shard(unique);
        let early = state.early.iter().position(|other| *other == unique);
        let signalled = early.and_then(|at| state.early.remove(at)).is_some();
        let may_be_lost = self.may_be_lost.load(Ordering::Relaxed);
        let waiting = state.waiting.entry(unique).or_insert(Waiting {
            pid,
            asked,
            signalled: None,
            polls_until_check: if may_be_lost { 2 } else { 0 },
            cancel,
            repeatable: None,
            is_recalled: false,
        });
        if signalled {
            waiting.signal();
        }
        if signalled || may_be_lost {
            self.some.notify_one();
        }
    }

    /// Lets a handover interrupt and repeat a waiting request.
    pub(super) fn may_repeat(&self, unique: u64, bytes: Vec<u8>) {
        if let Some(waiting) = self.shard(unique).waiting.get_mut(&unique) {
            waiting.repeatable = Some(bytes);
        }
    }

    /// Interrupts all requests that can be repeated.
    pub(super) fn recall(&self) {
        for mut shard in self.shards() {
            for waiting in shard.waiting.values_mut().filter(|waiting| waiting.repeatable.is_some()) {
                waiting.is_recalled = true;
                waiting.cancel.iter().for_each(|cancel| cancel.notify_one());
            }
        }
    }

    /// Rule 3. Returns whether it has queued and unregistered the request.
    pub(super) fn requeue_if_recalled(&self, unique: u64) -> bool {
        let mut state = self.shard(unique);
        let is_recalled = state
            .waiting
            .get(&unique)
            .is_some_and(|waiting| waiting.is_recalled && waiting.signalled.is_none());
        if is_recalled
            && let Some(Waiting { asked, repeatable: Some(bytes), .. }) = state.waiting.remove(&unique)
        {
            asked.requeue(bytes);
        }
        is_recalled
    }

    /// Whether a recalled request has yet to end.
    pub(super) fn has_recalled(&self) -> bool {
        self.shards().any(|shard| shard.waiting.values().any(|waiting| waiting.is_recalled))
    }

    /// Whether no other request waits.
    pub(super) fn has_only(&self, unique: u64) -> bool {
        self.shards().all(|shard| shard.waiting.keys().all(|other| *other == unique))
    }

    /// The interrupts for unknown requests.
    pub(super) fn early(&self) -> Vec<u64> {
        self.shards().flat_map(|shard| shard.early.clone()).collect()
    }

    /// Unregisters an answered request.
    pub(super) fn over(&self, unique: u64) {
        self.shard(unique).waiting.remove(&unique);
    }

    /// The process that waits for a request was sent a signal.
    pub(super) fn signalled(&self, unique: u64) {
        let mut state = self.shard(unique);
        match state.waiting.get_mut(&unique) {
            Some(waiting) => waiting.signal(),
            None => {
                state.early.push_back(unique);
                if state.early.len() > MOST_EARLY {
                    state.early.pop_front();
                }
                return;
            }
        }
        self.some.notify_one();
    }

    /// Answers the requests of killed processes. Runs until it is dropped.
    pub(in crate::mount) async fn watch(self: Arc<Self>) {
        loop {
            self.some.notified().await;
            loop {
                let has_unchecked = self.find_unreported_signals();
                let has_signalled = self.answer_the_dying();
                // Over io_uring each new wait notifies, so the pause comes even if none is left.
                if has_unchecked || has_signalled || self.may_be_lost.load(Ordering::Relaxed) {
                    tokio::time::sleep(PAUSE).await;
                }
                if !has_unchecked && !has_signalled {
                    break;
                }
            }
        }
    }

    /// Rule 5. Returns whether any request has yet to be checked.
    fn find_unreported_signals(&self) -> bool {
        let mut due = Vec::new();
        let mut has_unchecked = false;
        for mut shard in self.shards() {
            for (unique, waiting) in
                shard.waiting.iter_mut().filter(|(_, waiting)| waiting.polls_until_check > 0)
            {
                waiting.polls_until_check -= 1;
                match waiting.polls_until_check {
                    0 => due.push((*unique, waiting.pid)),
                    _ => has_unchecked = true,
                }
            }
        }
        for (unique, pid) in due {
            if process::read(pid, "status").is_some_and(|status| says_interrupted(&status)) {
                self.signalled(unique);
            }
        }
        has_unchecked
    }

    /// Polls once. Returns whether any signalled process still waits.
    fn answer_the_dying(&self) -> bool {
        let mut signalled: Vec<(u32, Instant, Arc<PendingRequest>)> = Vec::new();
        for shard in self.shards() {
            let waiting = shard.waiting.values();
            signalled.extend(
                waiting.filter_map(|waiting| Some((waiting.pid, waiting.signalled?, waiting.asked.clone()))),
            );
        }
        let mut left = false;
        for (pid, since, asked) in signalled {
            if is_dying(pid) || (pid == 0 && asked.changes_nothing && since.elapsed() >= UNSEEN_WAITS_FOR) {
                asked.error(Errno::INTR);
            } else {
                left = true;
            }
        }
        left
    }
}

/// Whether a thread is about to end, whatever it does.
pub(super) fn is_dying(pid: u32) -> bool {
    if pid == 0 {
        return false;
    }
    process::read(pid, "status").is_some_and(|status| says_dying(&status))
}

/// Decides [`is_dying`] from the thread's status in `/proc`. The kernel adds SIGKILL to a fatal signal, and removes it
/// before it closes the files. Only the original signal is pending then.
fn says_dying(status: &str) -> bool {
    // A debugger may suppress all other signals. Its pid is decimal, but only the comparison with 0 matters.
    let is_traced = union_of(status, &["TracerPid:"]) != 0;
    let ends =
        if is_traced { KILL } else { !HARMLESS & !union_of(status, &["SigBlk:", "SigIgn:", "SigCgt:"]) };
    union_of(status, &PENDING) & ends != 0
}

/// Whether a signal has reached a thread that waits for a reply. Its further wait is uninterruptible.
fn says_interrupted(status: &str) -> bool {
    status.contains("\nState:\tD") && union_of(status, &PENDING) & !union_of(status, &["SigBlk:"]) != 0
}

/// The bits of some hexadecimal fields of a status.
fn union_of(status: &str, names: &[&str]) -> u64 {
    let field = |name: &&str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name))?;
        u64::from_str_radix(line.trim(), 16).ok()
    };
    names.iter().filter_map(field).fold(0, |all, set| all | set)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::super::reply::tests::asked;
    use super::*;

    /// Whether `cancel` has been notified.
    fn futures_are_ready(cancel: &Notify) -> bool {
        let mut notified = std::pin::pin!(cancel.notified());
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        notified.as_mut().poll(&mut context).is_ready()
    }

    #[test]
    fn a_recalled_wait_is_queued_unless_it_was_signalled() {
        use std::io::Read;

        use super::super::device::Device;
        use super::super::reply::Reply;

        for is_signalled in [false, true] {
            let ((mut kernel, writer), interrupts) = (std::io::pipe().unwrap(), Arc::<Interrupts>::default());
            let device = Arc::new(Device::of(writer.into()));
            let mut reply = Reply::new(2, 0, &device);
            reply.repeatable = Some(b"request".to_vec());
            let (reply, cancel) = reply.later_unless_interrupted(&interrupts);
            interrupts.recall();
            assert!(futures_are_ready(&cancel) && interrupts.has_recalled());
            if is_signalled {
                interrupts.signalled(2);
            }
            reply.error(Errno::INTR);
            assert!(interrupts.has_only(0));
            assert_eq!(device.gate.queued().len(), usize::from(!is_signalled));
            drop(device);
            assert_eq!(kernel.read_to_end(&mut Vec::new()).unwrap() > 0, is_signalled);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_signal_ends_the_long_wait_of_an_unseen_reader() {
        for (pid, changes_nothing, ends) in
            [(0, true, true), (0, false, false), (std::process::id(), true, false)]
        {
            let interrupts = Interrupts::default();
            let (asked, _kernel) = asked(changes_nothing);
            interrupts.waits(2, pid, asked, None);
            tokio::time::advance(UNSEEN_WAITS_FOR).await;
            interrupts.signalled(2);
            assert!(interrupts.answer_the_dying());
            tokio::time::advance(UNSEEN_WAITS_FOR).await;
            assert_eq!(interrupts.answer_the_dying(), !ends);
        }
    }

    /// Neither this process nor an unused pid is dying.
    #[test]
    fn the_living_are_not_dying() {
        assert!(!is_dying(std::process::id()));
        assert!(!is_dying(0) && !is_dying(u32::MAX));
    }

    /// Only a fatal signal counts, and none that the process handles, ignores or blocks.
    #[test]
    fn the_dying_have_a_signal_that_ends_them() {
        const TERM: u64 = 1 << 14;
        const WINDOW_CHANGED: u64 = 1 << 27;
        let status = |tracer: u32, thread: u64, process: u64, sets: [u64; 3]| {
            let [blocked, ignored, caught] = sets;
            format!(
                "Name:\tdd\nTracerPid:\t{tracer}\nSigPnd:\t{thread:016x}\nShdPnd:\t{process:016x}\n\
                 SigBlk:\t{blocked:016x}\nSigIgn:\t{ignored:016x}\nSigCgt:\t{caught:016x}\n"
            )
        };
        for (tracer, thread, process, sets, dies) in [
            (0, 0, 0, [0; 3], false),
            (0, KILL, 0, [0; 3], true),
            (0, 0, TERM, [0; 3], true),
            (0, 0, TERM, [TERM, 0, 0], false),
            (0, 0, TERM, [0, TERM, 0], false),
            (0, TERM, 0, [0, 0, TERM], false),
            (0, 0, TERM | KILL, [0, 0, TERM], true),
            (0, 0, WINDOW_CHANGED, [0; 3], false),
            (977, 0, TERM, [0; 3], false),
            (977, 0, KILL, [0; 3], true),
        ] {
            let status = status(tracer, thread, process, sets);
            assert_eq!(says_dying(&status), dies, "{status}");
        }
        assert!(!says_dying(""));
    }

    /// The newest interrupts that arrive before their requests are remembered.
    #[test]
    fn an_interruption_may_come_first() {
        let interrupts = Interrupts::default();
        let last = (SHARDS * MOST_EARLY) as u64;
        for unique in 0..=last {
            interrupts.signalled(unique * 2);
        }
        let (asked, _other) = asked(false);
        for (unique, signalled) in [(0, false), (2, true), (2 * last, true), (4 * last, false)] {
            let cancel = Arc::new(Notify::new());
            interrupts.waits(unique, std::process::id(), asked.clone(), Some(cancel.clone()));
            assert_eq!(futures_are_ready(&cancel), signalled, "{unique}");
            assert_eq!(interrupts.shard(unique).waiting[&unique].signalled.is_some(), signalled, "{unique}");
        }
        assert!(interrupts.answer_the_dying());
        for unique in [0, 2, 2 * last, 4 * last] {
            interrupts.over(unique);
        }
        assert!(!interrupts.answer_the_dying());
        assert!(interrupts.shards().all(|shard| shard.waiting.is_empty()));
    }
}
