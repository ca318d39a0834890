//! What the heartbeat reports of the disk. A report never waits for the disk's queue.
//!
//! 1. The free space is measured on a disk thread. A report that does not get the result soon has the previous one
//!    (`report_does_not_wait_for_busy_threads`).
//! 2. A disk that seems slow is read from time to time, because it gets no new files and might never be measured again.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use store::Usage;
use store::disk::ServiceTime;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use wire::chunk::{BLOCK_BYTES, ChunkKey};
use wire::meta::load::DiskActivity;
use wire::status::Status;
use wire::timing::SLOW_DISK_ABOVE;

use super::{Cost, Disk};

/// How long a report waits for the measurement of the free space.
const MEASURE_WAIT: Duration = Duration::from_millis(100);
/// The service time is the mean of at least this many requests.
const SAMPLE_REQUESTS: u64 = 8;
/// The activity is the mean over at least this time.
const ACTIVITY_OVER: Duration = Duration::from_secs(1);
/// The pause between two reads of a slow disk.
const PROBE_EVERY: Duration = Duration::from_secs(1);
/// Those reads are this many chunks apart, so that each needs a seek.
const PROBE_STRIDE: usize = 97;

/// The state of a disk.
#[derive(Debug, Clone, Copy, Default)]
pub struct Reading {
    pub usage: Usage,
    /// The recent mean, or zero if it is unknown.
    pub service_time: Duration,
    /// How long jobs have waited while neither a job nor a request to the disk has ended.
    pub threads_stuck_for: Duration,
    pub activity: DiskActivity,
}

struct State {
    reading: Reading,
    /// The totals at the end of the last sample.
    sampled: ServiceTime,
    /// The count of ended jobs and requests.
    progress: u64,
    /// When that count last grew, or no job waited.
    progressed: Instant,
    /// When the present measurement of the activity began.
    activity_since: Instant,
    /// The totals at that time.
    activity_base: ServiceTime,
}

impl State {
    fn measure_activity(&mut self, total: ServiceTime) {
        let elapsed = self.activity_since.elapsed();
        if elapsed < ACTIVITY_OVER {
            return;
        }
        let base = std::mem::replace(&mut self.activity_base, total);
        self.activity_since = Instant::now();
        let busy = total.busy.saturating_sub(base.busy).min(elapsed);
        let requests = total.requests.saturating_sub(base.requests);
        self.reading.activity = DiskActivity {
            busy_percent: (100.0 * busy.div_duration_f64(elapsed)).round() as u8,
            requests: (requests as f64 / elapsed.as_secs_f64()).round() as u32,
        };
    }
}

/// Measures one disk.
pub struct Gauges {
    disk: Arc<Disk>,
    state: Mutex<State>,
    is_measuring: AtomicBool,
}

impl Gauges {
    /// Takes the first measurement. Blocks on the disk.
    pub fn new(disk: Arc<Disk>) -> Gauges {
        let reading = Reading { usage: disk.store.usage(), ..Reading::default() };
        let sampled = disk.store.service_time();
        let now = Instant::now();
        let state = State {
            reading,
            sampled,
            progress: 0,
            progressed: now,
            activity_since: now,
            activity_base: sampled,
        };
        Gauges { disk, state: Mutex::new(state), is_measuring: AtomicBool::new(false) }
    }

    /// Measures the free space, and fails the store if its directory has gone (invariant 1).
    pub async fn refresh(self: &Arc<Self>) {
        if self.is_measuring.swap(true, Ordering::AcqRel) {
            return;
        }
        let gauges = self.clone();
        let measuring = self.disk.pool.run_as(Cost::Urgent, move || {
            let Disk { store, .. } = &*gauges.disk;
            if store.failure().is_none()
                && let Some(trouble) = gauges.disk.directory_trouble()
            {
                store.fail(trouble);
            }
            gauges.measure_space();
            gauges.is_measuring.store(false, Ordering::Release);
        });
        if let Ok(Err(error)) = timeout(MEASURE_WAIT, measuring).await {
            tracing::debug!(?error, "could not measure the free space");
            self.is_measuring.store(false, Ordering::Release);
        }
    }

    /// Measures the free space on this thread. Blocks on the disk.
    pub fn measure_space(&self) {
        let usage = self.disk.store.usage();
        self.state.lock().reading.usage = usage;
    }

    /// The current state. It does not block.
    pub fn read(&self) -> Reading {
        let total = self.disk.store.service_time();
        let backlog = self.disk.pool.backlog();
        let mut state = self.state.lock();
        state.measure_activity(total);
        let requests = total.requests.saturating_sub(state.sampled.requests);
        if requests >= SAMPLE_REQUESTS {
            let mean = total.busy.saturating_sub(state.sampled.busy).div_f64(requests as f64);
            let before = state.reading.service_time;
            state.reading.service_time = if before.is_zero() { mean } else { (before + mean) / 2 };
            state.sampled = total;
        }
        let progress = total.requests + backlog.completed;
        if std::mem::replace(&mut state.progress, progress) != progress || backlog.wait.is_zero() {
            state.progressed = Instant::now();
        }
        Reading { threads_stuck_for: state.progressed.elapsed(), ..state.reading }
    }
}

/// Keeps a slow disk measured until `stop` (invariant 2).
pub async fn probe_while_slow(gauges: Arc<Gauges>, mut stop: watch::Receiver<bool>) {
    let probing = async {
        let mut after = None;
        loop {
            sleep(PROBE_EVERY).await;
            if gauges.read().service_time > SLOW_DISK_ABOVE {
                after = probe(&gauges.disk, after).await.unwrap_or_else(|status| {
                    tracing::debug!(%status, "could not probe a slow disk");
                    None
                });
            }
        }
    };
    tokio::select! {
        biased;
        _ = stop.wait_for(|stop| *stop) => {}
        () = probing => {}
    }
}

/// Reads a block of the first and of the last chunk of a page. Returns where the next page begins.
async fn probe(disk: &Disk, after: Option<ChunkKey>) -> Result<Option<ChunkKey>, Status> {
    disk.run(move |store| {
        let (page, is_last) = store.list(None, after, PROBE_STRIDE)?;
        for (key, _) in page.first().into_iter().chain(page.last()) {
            store.read_lossy(*key, 0, BLOCK_BYTES)?;
        }
        Ok(page.last().filter(|_| !is_last).map(|(key, _)| *key))
    })
    .await
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use store::Io;

    use super::*;
    use crate::disk::reads::tests::{filled, is_pending};

    #[tokio::test]
    async fn report_does_not_wait_for_busy_threads() {
        let (_dir, disk) = filled(Io::Threads);
        let gauges = Arc::new(Gauges::new(Arc::new(disk)));
        let threads = Arc::new(tokio::sync::RwLock::new(()));
        let busy = threads.write().await;
        for threads in std::iter::repeat_n(threads.clone(), 100) {
            assert!(is_pending(&mut Box::pin(gauges.disk.pool.run(move || drop(threads.blocking_read())))));
        }
        while gauges.read().threads_stuck_for < MEASURE_WAIT {
            gauges.refresh().await;
            tokio::task::yield_now().await;
        }
        assert_eq!(gauges.read().usage.chunks, 1);
        drop(busy);
        gauges.disk.pool.run(|| {}).await.unwrap();
        assert!(gauges.disk.pool.backlog().completed >= 100);
    }
}
