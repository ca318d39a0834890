//! One io_uring ring for a disk's small reads. No thread waits for them, so hundreds can be in flight.
//!
//! The task that needs the bytes submits the read. Another task collects the completions when the runtime finds the ring
//! readable. The ring reports no errors: the caller repeats a failed read with a blocking call, which does.
//!
//! 1. The ring owns a buffer while the kernel may write to it, even if the caller has gone
//!    (`abandoned_read_keeps_its_buffer`).
//! 2. At most [`DEPTH`] transfers are in flight, so the completion queue never overflows
//!    (`ring_has_a_thousand_reads_in_flight`).
#![allow(unsafe_code)]

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use io_uring::{IoUring, opcode, types};
use parking_lot::Mutex;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;

use super::aligned::Aligned;
use super::uring::submit_and_wait;
use super::watchdog::{PendingIo, Watchdog};

/// The most transfers in flight. A fragmented read has several.
const DEPTH: u32 = 1024;
/// The size of the submission queue, which each read leaves empty. Before Linux 5.12 a ring counts as locked memory.
const SUBMISSIONS: u32 = 32;

/// One contiguous transfer from a file into a range of a buffer.
#[derive(Debug)]
pub struct Transfer {
    pub(super) file: Arc<File>,
    pub(super) offset: u64,
    pub(super) into: Range<usize>,
}

struct InFlight {
    buffer: Aligned,
    /// They keep the files open.
    transfers: Vec<Transfer>,
    completed: usize,
    /// The bytes that have not arrived.
    missing: usize,
    pending: PendingIo,
    done: oneshot::Sender<Aligned>,
}

struct State {
    ring: IoUring,
    reads: HashMap<u64, InFlight>,
    last_id: u64,
    /// The transfers in flight.
    transfers: usize,
}

impl Drop for State {
    fn drop(&mut self) {
        // Rule 1. Closing a ring does not wait for the disk.
        self.reads.drain().for_each(|(_, read)| std::mem::forget(read.buffer));
    }
}

impl State {
    fn submit(&mut self, read: InFlight) {
        self.last_id += 1;
        self.transfers += read.transfers.len();
        let InFlight { buffer, transfers, .. } = self.reads.entry(self.last_id).or_insert(read);
        let (start, len) = (buffer.as_mut_ptr(), buffer.len());
        for Transfer { file, offset, into } in transfers {
            assert!(into.start <= into.end && into.end <= len, "a transfer lies outside its buffer");
            let (file, to) = (types::Fd(file.as_raw_fd()), start.wrapping_add(into.start));
            let entry = opcode::Read::new(file, to, into.len() as u32).offset(*offset).build();
            let entry = entry.user_data(self.last_id);
            // SAFETY: the range lies within the buffer, whose memory does not move with its owner. `reads` keeps the
            // buffer and the file, and touches neither, until the last transfer has completed.
            while unsafe { self.ring.submission().push(&entry) }.is_err() {
                submit_and_wait(&mut self.ring, 0);
            }
        }
        while !self.ring.submission().is_empty() {
            submit_and_wait(&mut self.ring, 0);
        }
    }

    /// Takes the reads whose transfers have all completed.
    fn take_finished(&mut self) -> Vec<InFlight> {
        let mut finished = Vec::new();
        for entry in self.ring.completion() {
            self.transfers -= 1;
            let Some(read) = self.reads.get_mut(&entry.user_data()) else { continue };
            read.pending.mark_progress();
            read.missing -= usize::try_from(entry.result()).unwrap_or(0);
            read.completed += 1;
            if read.completed == read.transfers.len() {
                finished.extend(self.reads.remove(&entry.user_data()));
            }
        }
        finished
    }
}

/// The ring of one disk.
pub struct ReadRing {
    state: Arc<Mutex<State>>,
    watchdog: Watchdog,
    collector: AbortHandle,
}

impl std::fmt::Debug for ReadRing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReadRing").finish_non_exhaustive()
    }
}

impl Drop for ReadRing {
    fn drop(&mut self) {
        self.collector.abort();
    }
}

impl ReadRing {
    /// Creates a ring, and its task on the current runtime.
    pub(super) fn start(watchdog: Watchdog) -> io::Result<ReadRing> {
        let ring: IoUring = IoUring::builder().setup_cqsize(DEPTH).build(SUBMISSIONS)?;
        // SAFETY: `ring` keeps its descriptor open during the call.
        let copy = unsafe { BorrowedFd::borrow_raw(ring.as_raw_fd()) }.try_clone_to_owned()?;
        // SAFETY: an `OwnedFd` keeps one descriptor open for as long as it lives.
        let readiness = unsafe { AsyncFd::register_with_interest(copy, Interest::READABLE) }?;
        let state = Arc::new(Mutex::new(State { ring, reads: HashMap::new(), last_id: 0, transfers: 0 }));
        let collector = tokio::spawn(collect(state.clone(), readiness)).abort_handle();
        Ok(ReadRing { state, watchdog, collector })
    }

    /// The transfers that the kernel has, or whose completions are not collected yet.
    pub fn in_flight(&self) -> usize {
        self.state.lock().transfers
    }

    /// Fills ranges of a buffer. Returns `None` if the ring is full, or if a transfer fails or is short.
    pub(crate) async fn read(&self, buffer: Aligned, transfers: Vec<Transfer>) -> Option<Aligned> {
        if transfers.is_empty() {
            return Some(buffer);
        }
        let (done, filled) = oneshot::channel();
        {
            let mut state = self.state.lock();
            if state.transfers + transfers.len() > DEPTH as usize {
                return None;
            }
            let missing = transfers.iter().map(|transfer| transfer.into.len()).sum();
            let pending = self.watchdog.ring_read().measured(transfers.len());
            state.submit(InFlight { buffer, transfers, completed: 0, missing, pending, done });
        }
        filled.await.ok()
    }
}

/// Passes the buffers of complete reads to their callers, until the runtime stops.
async fn collect(state: Arc<Mutex<State>>, readiness: AsyncFd<OwnedFd>) {
    while let Ok(mut ready) = readiness.readable().await {
        ready.clear_ready();
        let finished = state.lock().take_finished();
        for read in finished.into_iter().filter(|read| read.missing == 0) {
            // The caller may have gone.
            let _ = read.done.send(read.buffer);
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::{PipeWriter, Write};
    use std::pin::Pin;
    use std::task::{Context, Waker};

    use super::*;

    /// A read of an empty pipe stays in the kernel until the test writes.
    fn ring_and_pipe() -> Option<(ReadRing, Arc<File>, PipeWriter)> {
        let ring = ReadRing::start(Watchdog::default());
        let ring = ring.inspect_err(|error| eprintln!("not tried without io_uring: {error}")).ok()?;
        let (reader, writer) = io::pipe().unwrap();
        Some((ring, Arc::new(File::from(OwnedFd::from(reader))), writer))
    }

    fn submitted<'a>(
        ring: &'a ReadRing,
        file: &Arc<File>,
        len: usize,
    ) -> Pin<Box<impl Future<Output = Option<Aligned>> + use<'a>>> {
        let transfer = Transfer { file: file.clone(), offset: 0, into: 0..len };
        let mut read = Box::pin(ring.read(Aligned::zeros(len), vec![transfer]));
        assert!(read.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        read
    }

    #[tokio::test]
    async fn ring_has_a_thousand_reads_in_flight() {
        let Some((ring, pipe, mut writer)) = ring_and_pipe() else { return };
        let reads: Vec<_> = (0..DEPTH).map(|_| submitted(&ring, &pipe, 1)).collect();
        tokio::task::yield_now().await;
        assert_eq!(ring.in_flight(), DEPTH as usize);
        let one_more = Transfer { file: pipe.clone(), offset: 0, into: 0..1 };
        assert!(ring.read(Aligned::zeros(1), vec![one_more]).await.is_none());
        writer.write_all(&[7; DEPTH as usize]).unwrap();
        for read in reads {
            assert_eq!(*read.await.unwrap(), [7]);
        }
        assert_eq!(ring.in_flight(), 0);
    }

    #[tokio::test]
    async fn abandoned_read_keeps_its_buffer() {
        let Some((ring, pipe, mut writer)) = ring_and_pipe() else { return };
        drop(submitted(&ring, &pipe, 1));
        assert_eq!(ring.state.lock().reads.len(), 1);
        writer.write_all(&[7]).unwrap();
        while !ring.state.lock().reads.is_empty() {
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn short_or_failed_read_gives_no_bytes() {
        let Some((ring, pipe, mut writer)) = ring_and_pipe() else { return };
        let short = submitted(&ring, &pipe, 2);
        writer.write_all(&[7]).unwrap();
        assert!(short.await.is_none());
        let unreadable = Arc::new(File::from(OwnedFd::from(writer)));
        assert!(submitted(&ring, &unreadable, 1).await.is_none());
    }

    /// Lookups in the index go on while the data files hang.
    #[tokio::test]
    async fn other_reads_do_not_hide_a_stalled_ring() {
        let Some((ring, pipe, _writer)) = ring_and_pipe() else { return };
        let _hangs = submitted(&ring, &pipe, 1);
        let a_while = std::time::Duration::from_millis(20);
        tokio::time::sleep(2 * a_while).await;
        drop(ring.watchdog.read());
        assert!(ring.watchdog.stalled_for() >= a_while);
    }
}
