//! The sending half of a TLS connection, for both ends.
//!
//! A sender writes a small frame itself if the connection is idle, which saves waking the writer task. Other frames
//! queue for that task, which sends them in batches. It runs beside the task that reads, so two cores share the
//! encryption.
//!
//! 1. Frames are written in the order in which [`Outbox::send`] accepted them, whoever writes them
//!    (`frames_keep_their_order_on_both_paths`).
//! 2. A frame that was begun is completed, even if the socket is full and its sender has gone (the same test).
//! 3. The socket closes with the writer task, whatever outboxes remain (`socket_closes_with_writer`).
//! 4. Header and payload reach the transport separately, without being concatenated.

use std::io;
use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::io::AsyncWrite;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, OwnedMutexGuard, mpsc};
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;

use crate::eager;
use crate::frame::{Frame, FrameKind, HEAD_BYTES, Head};
use crate::net::records::Sealer;
use crate::net::serving::Work;
use crate::net::stream::Liveness;
use crate::net::{BULK_BYTES, NetConfig};

/// The most frames in one write to the transport. Batching lets small frames share a TLS record.
const BATCH_FRAMES: usize = 16;
/// A connection with more calls in progress is busy, and a batch saves more than a thread switch costs. The number leaves
/// room for a mount's long polls.
const FEW_CALLS: usize = 3;

/// The state of a queued request, shared by its caller and the writer. Once the writer has begun it, the service may
/// receive it. Once the caller has withdrawn it, it is never written.
#[derive(Default)]
pub(crate) struct Stage(AtomicU8);

const QUEUED: u8 = 0;
const WRITING: u8 = 1;
const WITHDRAWN: u8 = 2;

impl Stage {
    fn advance(&self, to: u8) -> bool {
        self.0.compare_exchange(QUEUED, to, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }

    /// Withdraws the request if it is still queued. Returns whether it will certainly never be sent.
    pub(crate) fn withdraw(&self) -> bool {
        self.advance(WITHDRAWN) || self.0.load(Ordering::Acquire) == WITHDRAWN
    }
}

/// A frame that waits to be written.
pub(crate) struct Outgoing {
    pub(crate) kind: FrameKind,
    pub(crate) call: u64,
    pub(crate) frame: Frame,
    /// For requests.
    pub(crate) stage: Option<Arc<Stage>>,
    /// For replies: the call counts as running until its reply was written.
    pub(crate) _work: Option<Work>,
}

impl Outgoing {
    fn plain(kind: FrameKind, call: u64, frame: Frame) -> Outgoing {
        Outgoing { kind, call, frame, stage: None, _work: None }
    }
}

/// The socket, for the one that holds its lock.
struct Writer<W> {
    sealer: Sealer<W>,
    alive: Arc<Liveness>,
    /// Whether a frame was written at or since the last tick.
    has_written: bool,
    /// The error of a sender's own write. The writer task ends with it.
    failure: Option<io::Error>,
}

impl<W: AsyncWrite + Unpin> Writer<W> {
    /// Writes the frames that were not withdrawn, and empties the batch.
    async fn write(&mut self, batch: &mut Vec<Outgoing>) -> io::Result<()> {
        self.failure.take().map_or(Ok(()), Err)?;
        batch.retain(|item| item.stage.as_ref().is_none_or(|stage| stage.advance(WRITING)));
        self.has_written |= !batch.is_empty();
        let heads: Vec<[u8; HEAD_BYTES]> =
            batch.iter().map(|item| Head::of(item.kind, item.call, &item.frame).encode()).collect();
        let frames = batch.iter().map(|item| &item.frame).zip(&heads);
        let parts: Vec<&[u8]> =
            frames.flat_map(|(frame, head)| [head, &*frame.header, &*frame.payload]).collect();
        let alive = &self.alive;
        alive.write_begins();
        self.sealer.write(&parts, || alive.write_begins()).await?;
        alive.write_ended();
        batch.clear();
        Ok(())
    }
}

/// Accepts the frames of one connection. The writer task closes the stream when the outbox is dropped.
pub(crate) struct Outbox<W> {
    queue: mpsc::Sender<Outgoing>,
    /// The frames that were queued, and for which the writer task has not locked the socket yet.
    queued: Arc<AtomicUsize>,
    writer: Weak<Mutex<Writer<W>>>,
    /// The connection's calls in progress. The owner counts them.
    pub(crate) calls: AtomicUsize,
}

/// The writer task. Dropping this ends it.
pub(crate) struct WriterTask(JoinHandle<io::Result<()>>);

impl WriterTask {
    /// Waits until the task has ended, and returns the reason.
    pub(crate) async fn ended(&mut self) -> String {
        match (&mut self.0).await {
            Ok(Ok(())) => "it is no longer needed".to_owned(),
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        }
    }
}

impl Drop for WriterTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The connection has ended.
#[derive(Debug)]
pub(crate) struct Ended;

impl<W: AsyncWrite + Unpin + Send + 'static> Outbox<W> {
    /// Starts the writer task.
    pub(crate) fn open(sealer: Sealer<W>, alive: Arc<Liveness>, config: &NetConfig) -> (Self, WriterTask) {
        let (queue, frames) = mpsc::channel(config.queue_frames.max(1));
        let writer = Arc::new(Mutex::new(Writer { sealer, alive, has_written: true, failure: None }));
        let queued = Arc::<AtomicUsize>::default();
        let outbox =
            Outbox { queue, queued: queued.clone(), writer: Arc::downgrade(&writer), calls: 0.into() };
        (outbox, WriterTask(tokio::spawn(write_queued(writer, frames, queued, config.keepalive))))
    }

    pub(crate) fn is_open(&self) -> bool {
        !self.queue.is_closed()
    }

    /// Writes or queues a frame. It waits while the queue is full.
    pub(crate) async fn send(&self, item: Outgoing) -> Result<(), Ended> {
        if item.frame.len() < BULK_BYTES
            && let Some(mut writer) = self.lock_if_idle()
        {
            let queue = self.queue.clone();
            eager::start(&Handle::current(), async move {
                let mut batch = vec![item];
                writer.failure = tokio::select! {
                    biased;
                    written = writer.write(&mut batch) => written.err(),
                    () = queue.closed() => Some(io::ErrorKind::ConnectionAborted.into()),
                };
            });
            return Ok(());
        }
        let place = self.queue.reserve().await.map_err(|_| Ended)?;
        self.queued.fetch_add(1, Ordering::SeqCst);
        place.send(item);
        Ok(())
    }

    fn lock_if_idle(&self) -> Option<OwnedMutexGuard<Writer<W>>> {
        if self.calls.load(Ordering::Relaxed) > FEW_CALLS || self.queued.load(Ordering::SeqCst) > 0 {
            return None;
        }
        self.writer.upgrade()?.try_lock_owned().ok().filter(|writer| writer.failure.is_none())
    }
}

/// A timer that fires together with those of all other connections, so that one wake-up of the process serves them all.
fn common_ticks(period: Duration) -> tokio::time::Interval {
    use tokio::time::Instant;
    static ORIGIN: std::sync::LazyLock<Instant> = std::sync::LazyLock::new(Instant::now);
    let (period, now) = (period.max(Duration::from_millis(1)), Instant::now());
    let past = now.saturating_duration_since(*ORIGIN).as_nanos() % period.as_nanos();
    let mut ticks = tokio::time::interval_at(now + period - Duration::from_nanos(past as u64), period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

/// Writes the queued frames until all senders are dropped. It sends a keepalive after a whole period of `keepalive` without
/// a frame, so no pause is longer than two periods.
async fn write_queued<W: AsyncWrite + Unpin>(
    writer: Arc<Mutex<Writer<W>>>,
    mut frames: mpsc::Receiver<Outgoing>,
    queued: Arc<AtomicUsize>,
    keepalive: Duration,
) -> io::Result<()> {
    let mut tick = common_ticks(keepalive);
    let mut batch: Vec<Outgoing> = Vec::with_capacity(BATCH_FRAMES);
    loop {
        let (received, has_stalled) = tokio::select! {
            biased;
            received = frames.recv_many(&mut batch, BATCH_FRAMES) => (Some(received), false),
            due = tick.tick() => (None, due.elapsed() >= keepalive),
        };
        let mut writer = writer.lock().await;
        match received {
            Some(0) => {
                writer.failure.take().map_or(Ok(()), Err)?;
                return writer.sealer.close().await;
            }
            Some(count) => _ = queued.fetch_sub(count, Ordering::SeqCst),
            None if std::mem::take(&mut writer.has_written) && !has_stalled => continue,
            None => batch.push(Outgoing::plain(FrameKind::Alive, 0, Frame::default())),
        }
        if let Err(error) = writer.write(&mut batch).await {
            // A sender must not write after a broken record.
            writer.failure = Some(error.kind().into());
            return Err(error);
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::net::records::tests::joined;
    use crate::net::stream::{read_body, read_head};

    fn numbered(call: u64, bytes: usize) -> Outgoing {
        Outgoing::plain(FrameKind::Request, call, Frame::default().with_payload(vec![call as u8; bytes]))
    }

    /// The pipe is smaller than most frames. Pauses of the sender leave the connection idle from time to time.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn frames_keep_their_order_on_both_paths() {
        let ((sealer, mut opener), alive) = (joined(3000).await, Arc::new(Liveness::new()));
        let (outbox, _writer) = Outbox::open(sealer, alive.clone(), &NetConfig::default());
        let bytes_of = |call: u64| [10, 4096, 10, BULK_BYTES, 10, 20_000, 0][call as usize % 7];
        let (note_arrival, mut arrived) = tokio::sync::watch::channel(0);
        let sender = tokio::spawn(async move {
            for call in 1..=300 {
                outbox.send(numbered(call, bytes_of(call))).await.unwrap();
                if call % 5 == 0 {
                    arrived.wait_for(|last| *last == call).await.unwrap();
                }
            }
        });
        let mut last = 0;
        while let Some(head) = read_head(&mut opener, &alive).await.unwrap() {
            let frame = read_body(&mut opener, &head, &alive).await.unwrap();
            if head.kind != FrameKind::Alive {
                last += 1;
                assert_eq!((head.call, frame), (last, numbered(last, bytes_of(last)).frame));
                note_arrival.send_replace(last);
            }
        }
        assert_eq!(last, 300);
        sender.await.unwrap();
    }

    /// The runtime has one thread, so the writer task has not run when `send` returns.
    #[tokio::test]
    async fn only_a_small_frame_on_an_idle_connection_is_written_by_its_sender() {
        for (calls, bytes, is_written) in
            [(1, 4096, true), (FEW_CALLS + 1, 4096, false), (1, BULK_BYTES, false)]
        {
            let (sealer, _opener) = joined(1 << 20).await;
            let (outbox, _writer) = Outbox::open(sealer, Arc::new(Liveness::new()), &NetConfig::default());
            outbox.calls.store(calls, Ordering::Relaxed);
            let stage = Arc::<Stage>::default();
            outbox.send(Outgoing { stage: Some(stage.clone()), ..numbered(1, bytes) }).await.unwrap();
            assert_eq!(stage.withdraw(), !is_written, "{calls} calls, {bytes} bytes");
        }
    }

    /// A sender's own write is stuck in the full pipe when the task ends.
    #[tokio::test]
    async fn socket_closes_with_writer() {
        let (sealer, _opener) = joined(3000).await;
        let (outbox, writer) = Outbox::open(sealer, Arc::new(Liveness::new()), &NetConfig::default());
        outbox.send(numbered(1, 20_000)).await.unwrap();
        drop(writer);
        while outbox.writer.strong_count() > 0 {
            tokio::task::yield_now().await;
        }
        assert!(outbox.send(numbered(2, 0)).await.is_err());
    }
}
