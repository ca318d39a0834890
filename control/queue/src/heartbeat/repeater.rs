//! The thread that repeats an agent's last heartbeat while the agent's own thread is late.
//!
//! 1. It writes only when a heartbeat is overdue, and stops when the agent's work is stuck
//!    (`late_heartbeat_is_repeated_until_the_work_is_stuck`).
//! 2. It sets only the attribute, so it never waits for a brick (`large_status_is_repeated_without_file_data`).

use std::sync::Arc;
use std::time::{Duration, Instant};

use files::layout::Layout;
use files::progress::Progress;
use files::watch::POLL;
use files::{At, Result, Stop, WarnOnce, disk, sealed};
use ha::background::Background;
use ha::stall::StallDetector;
use parking_lot::Mutex;
use rustix::fs::XattrFlags;

use super::{ATTRIBUTE, ATTRIBUTE_MAX};
use crate::message::{HOST, HostStatus};

/// A repetition adds this to the heartbeat's number. The agent adds 1, so its next number is a change too.
const BEAT_STEP: u64 = 1 << 32;

/// The last heartbeat of either thread.
#[derive(Debug)]
struct Last {
    status: HostStatus,
    at: Instant,
    /// The longest regular time between two heartbeats.
    period: Duration,
}

impl Last {
    fn overdue_at(&self) -> Instant {
        self.at + self.period + self.period / 4
    }
}

/// Dropping it ends the thread, and waits for that.
#[derive(Debug)]
pub struct Repeater {
    last: Arc<Mutex<Last>>,
    _thread: Background,
}

impl Repeater {
    /// Starts the thread. It repeats `status` until [`Repeater::note`] gives it another.
    ///
    /// # Errors
    /// The process can have no more threads.
    pub fn start(
        layout: &Layout,
        status: HostStatus,
        period: Duration,
        progress: Progress,
    ) -> Result<Repeater> {
        let worker = Worker::new(layout, Last { status, at: Instant::now(), period }, progress);
        let last = worker.last.clone();
        let thread = Background::start("heartbeat", move |done| worker.run(done));
        Ok(Repeater { last, _thread: thread.at("start a thread for", layout.root())? })
    }

    /// Notes a heartbeat that the agent has just written.
    pub fn note(&self, status: HostStatus) {
        let mut last = self.last.lock();
        last.status = status;
        last.at = Instant::now();
    }

    /// Sets the longest regular time between two heartbeats.
    pub fn set_period(&self, period: Duration) {
        self.last.lock().period = period;
    }
}

struct Worker {
    layout: Layout,
    last: Arc<Mutex<Last>>,
    stall: StallDetector,
}

impl Worker {
    fn new(layout: &Layout, last: Last, progress: Progress) -> Worker {
        let last = Arc::new(Mutex::new(last));
        Worker { layout: layout.clone(), last, stall: StallDetector::new(progress, POLL) }
    }

    fn run(mut self, done: &Stop) {
        let mut warn_once = WarnOnce::default();
        loop {
            let pause = self.last.lock().overdue_at().saturating_duration_since(Instant::now());
            if done.wait(pause.min(POLL)) {
                return;
            }
            if let Err(error) = self.step(Instant::now()) {
                warn_once.warn("a late heartbeat was not repeated", &error);
            }
        }
    }

    fn step(&mut self, now: Instant) -> Result<()> {
        let is_stuck = self.stall.is_stuck(now);
        let status = {
            let mut last = self.last.lock();
            if now < last.overdue_at() {
                return Ok(());
            }
            last.at = now;
            last.status.beat = last.status.beat.wrapping_add(BEAT_STEP);
            last.status.clone()
        };
        if is_stuck {
            return Ok(());
        }
        self.write(status)
    }

    fn write(&self, mut status: HostStatus) -> Result<()> {
        let mut bytes = sealed::seal_json(HOST, &status)?;
        if bytes.len() > ATTRIBUTE_MAX {
            status.metrics = Default::default();
            status.details = Default::default();
            bytes = sealed::seal_json(HOST, &status)?;
        }
        let path = self.layout.status().join(&status.host);
        let written = rustix::fs::lsetxattr(&path, ATTRIBUTE, &bytes, XattrFlags::empty());
        // The master does not know a host without a file, so it awaits no heartbeat of it.
        disk::optional(written.at("write the heartbeat of", &path)).map(drop)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use files::disk::Disk;
    use ha::stall::STUCK_AFTER;

    use super::*;
    use crate::heartbeat::{Writer, read};
    use crate::testing::cluster;

    /// The worker of an agent that has just written a heartbeat. The next one is overdue after 10 s.
    fn worker_after(layout: &Layout, status: HostStatus, progress: &Progress) -> Worker {
        Writer::default().write(&Disk::default(), layout, &status).unwrap();
        let last = Last { status, at: Instant::now(), period: Duration::from_secs(8) };
        Worker::new(layout, last, progress.clone())
    }

    fn status() -> HostStatus {
        HostStatus { host: "n".into(), slots: 4, ..HostStatus::default() }
    }

    /// Lets so many seconds pass. Returns how often a reader has seen the heartbeat change.
    fn changes_in(worker: &mut Worker, now: &mut Instant, seconds: u64) -> u64 {
        let beat = |worker: &Worker| read(&worker.layout, "n").unwrap().unwrap().beat;
        let mut changes = 0;
        for _ in 0..seconds {
            let before = beat(worker);
            *now += POLL;
            worker.step(*now).unwrap();
            changes += u64::from(beat(worker) != before);
        }
        changes
    }

    #[test]
    fn late_heartbeat_is_repeated_until_the_work_is_stuck() {
        let (_dir, layout) = cluster();
        let progress = Progress::default();
        let mut worker = worker_after(&layout, status(), &progress);
        let mut now = worker.last.lock().at;
        let limit_s = STUCK_AFTER.as_secs();
        assert_eq!(changes_in(&mut worker, &mut now, 9), 0);
        assert_eq!(changes_in(&mut worker, &mut now, limit_s - 9), limit_s / 10);
        assert_eq!(changes_in(&mut worker, &mut now, 30), 0);
        progress.note();
        assert_eq!(changes_in(&mut worker, &mut now, 30), 3);
    }

    #[test]
    fn large_status_is_repeated_without_file_data() {
        let (_dir, layout) = cluster();
        let mut large = status();
        large.details.fullest = Some("x".repeat(ATTRIBUTE_MAX));
        let mut worker = worker_after(&layout, large.clone(), &Progress::default());
        let mut now = worker.last.lock().at;
        assert_eq!(changes_in(&mut worker, &mut now, 10), 1);
        assert_eq!(read(&layout, "n").unwrap(), Some(HostStatus { beat: BEAT_STEP, ..status() }));
        assert_eq!(sealed::read_json::<HostStatus>(HOST, &layout.status().join("n")).unwrap(), Some(large));
    }
}
