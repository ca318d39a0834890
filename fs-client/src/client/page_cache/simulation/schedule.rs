//! The seed's choices, the delays, the tasks and the trace of one run.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::{JoinError, JoinHandle, yield_now};
use tokio::time::{Instant, sleep, timeout};
use wire::fuzz::Random;

use crate::timing::SIZE_CHECKED_WITHIN;

/// The longest delay of a step about which the mount assumes nothing.
const LONGEST_DELAY: Duration = SIZE_CHECKED_WITHIN.saturating_mul(4);
/// At most two readers wake, one after the other, between a reply and a check of the size.
const LONGEST_READER_DELAY: Duration = Duration::from_millis(SIZE_CHECKED_WITHIN.as_millis() as u64 / 3);

/// A run with more events is in a loop. Virtual time may stand still there.
const MOST_EVENTS: usize = 100_000;

tokio::task_local! {
    /// The number of a task, for the trace.
    static TASK: usize;
}

/// What a thread does next. The seed can delay each step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Request,
    Reply,
    /// The reply to a `READ` that lies past the end of the file.
    EmptyReply,
    Network,
    FetchData,
    ApplyAttributes,
    ApplyChange,
    ClearPages,
    /// A program's thread has lowered the size of an open file. The mount prevents that.
    ClearPagesInProgram,
    DropPages,
    AddPages,
    CollectPages,
    WakeReader,
    CopyPages,
    OwnThread,
}

#[derive(Debug, Default)]
pub(super) struct Trace {
    pub(super) counts: BTreeMap<&'static str, u64>,
    /// Present if the run is traced.
    pub(super) lines: Option<Vec<String>>,
}

#[derive(Debug)]
pub(super) struct Schedule {
    random: Mutex<Random>,
    /// A bit for each kind of step that is often slow in this run. A race needs a few slow steps among quick ones.
    slow_steps: u64,
    /// Notified when a long delay begins.
    delayed: Notify,
    begun: Instant,
    events: AtomicUsize,
    tasks: Mutex<Vec<Option<JoinHandle<()>>>>,
    pub(super) trace: Mutex<Trace>,
}

impl Schedule {
    pub(super) fn new(seed: u64, trace: Trace) -> Self {
        let mut random = Random(seed);
        Self {
            slow_steps: random.bits() & random.bits(),
            random: Mutex::new(random),
            delayed: Notify::new(),
            begun: Instant::now(),
            events: AtomicUsize::new(0),
            tasks: Mutex::default(),
            trace: Mutex::new(trace),
        }
    }

    pub(super) fn below(&self, limit: usize) -> usize {
        self.random.lock().index(limit)
    }

    pub(super) fn one_in(&self, odds: usize) -> bool {
        self.below(odds) == 0
    }

    pub(super) async fn before(&self, step: Step) {
        let is_slow = self.slow_steps & (1 << step as u32) != 0;
        // Few runs would reach these steps and delay them too.
        let is_rare = matches!(step, Step::EmptyReply | Step::ClearPagesInProgram);
        if is_rare || self.one_in(if is_slow { 2 } else { 64 }) {
            let longest = if step == Step::WakeReader { LONGEST_READER_DELAY } else { LONGEST_DELAY };
            let limit = longest.as_millis() as usize >> self.below(6);
            self.delayed.notify_waiters();
            sleep(Duration::from_millis(self.below(limit) as u64)).await;
        } else if self.one_in(8) {
            sleep(Duration::from_millis(1)).await;
        } else if self.one_in(2) {
            yield_now().await;
        }
    }

    /// Often lets a call begin while another thread is delayed. A quick program would otherwise end before any race.
    pub(super) async fn before_call(&self) {
        if self.one_in(2) {
            // The call begins anyway if all other threads wait here.
            let _ = timeout(LONGEST_DELAY, self.delayed.notified()).await;
        }
    }

    pub(super) fn note(&self, event: &'static str, detail: impl Debug) {
        let events = self.events.fetch_add(1, Ordering::Relaxed);
        assert!(events < MOST_EVENTS, "a call loops at {event:?}");
        let mut trace = self.trace.lock();
        *trace.counts.entry(event).or_default() += 1;
        if let Some(lines) = &mut trace.lines {
            let task = TASK.try_with(|task| format!("task {task}")).unwrap_or("the mount".to_owned());
            lines.push(format!("{:>6} ms, {task}: {event} {detail:?}", self.begun.elapsed().as_millis()));
        }
    }

    pub(super) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.tasks.lock();
        let task = tokio::spawn(TASK.scope(tasks.len(), work));
        tasks.push(Some(task));
    }

    /// Waits for all tasks, or for the first that has panicked.
    pub(super) async fn join(&self) -> Result<(), JoinError> {
        for index in 0.. {
            let Some(task) = self.tasks.lock().get_mut(index).and_then(Option::take) else { break };
            task.await?;
        }
        Ok(())
    }
}
