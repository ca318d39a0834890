//! FUSE over io_uring. The kernel has a queue for each CPU, and a thread on that CPU serves it, so a request wakes no
//! other CPU. `FORGET`, interrupts and notifications stay on `/dev/fuse`.
//!
//! 1. Only the queue's thread delivers a reply. The kernel would hand the entry's next request to any other thread that did.
//! 2. A request that waits keeps its [entry], so the queue grows whenever none is free
//!    (`tests`: `waiting_requests_hold_up_no_other`).
//! 3. The thread parks only when no entry is free. A request would be lost in a free entry of a process that exits
//!    (`tests`: `programs_notice_no_handover_with_io_uring`).
//! 4. The connection ends with the process, even if one of its threads waits for a reply (`tests`: `killed_mount_ends`).

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use io_uring::opcode::PollAdd;
use io_uring::squeue::Entry128;
use io_uring::types::{Fd, SubmitArgs, Timespec};
use io_uring::{IoUring, cqueue};
use parking_lot::Mutex;
use rustix::event::{EventfdFlags, eventfd};
use rustix::io::Errno;

use super::abi::OUT_HEAD;
use super::cpus;
use super::device::Device;
use super::entry::{self, Entry};
use super::reply::Kept;
use super::serve::Dispatcher;

/// The entries of a queue of a new mount.
const FIRST_ENTRIES: usize = 4;
/// The commands in one system call.
const SUBMISSIONS: u32 = 64;
/// Free entries give their memory back after this time.
const SHRINK_AFTER: Duration = Duration::from_secs(1);
/// The user data of the poll for replies. That of an entry's command is its address.
const WAKE: u64 = 0;

/// The part of a queue that other threads use.
#[derive(Debug)]
pub(super) struct Queue {
    pub(super) cpu: usize,
    wake: OwnedFd,
    requests: Mutex<Requests>,
    /// The number of its entries, in any state.
    entries: AtomicUsize,
    /// Its CPU was offline when the threads were asked to park.
    is_offline: AtomicBool,
}

#[derive(Debug, Default)]
struct Requests {
    /// By the number of the request. The one that is being dispatched is missing.
    unanswered: HashMap<u64, Entry>,
    /// The reply to that one.
    early: Option<([u8; OUT_HEAD], Vec<u8>, Kept)>,
    answered: Vec<(u64, Entry, Kept)>,
    /// The thread waits for the kernel, and nobody has woken it.
    is_asleep: bool,
}

/// The part that only the queue's thread uses.
pub(super) struct Ring {
    uring: IoUring<Entry128>,
    /// A ring on which nothing happens. The kernel cancels the commands of an exiting thread only if one of them
    /// refers to a ring, so the queue polls it (rule 4).
    idle: Arc<IoUring>,
    /// The entries that the kernel does not know yet.
    new: Vec<Entry>,
    /// The entries that wait for a request, by address.
    free: HashMap<u64, Entry>,
    shrink_at: Option<Instant>,
}

/// Prepares the queues of a new mount. Once the kernel has agreed to them, it holds all requests until each has an entry.
///
/// # Errors
/// This process cannot use io_uring, or not on every CPU.
pub(super) fn create(payload_bytes: u32) -> io::Result<Vec<(Queue, Ring)>> {
    let mut queues = restore(&vec![Vec::new(); cpus::count()?], payload_bytes)?;
    for (_, ring) in &mut queues {
        ring.new = (0..FIRST_ENTRIES).map(|_| Entry::new(payload_bytes)).collect::<io::Result<_>>()?;
    }
    Ok(queues)
}

/// Prepares queues with the unanswered requests that [`Queue::save`] has returned for each CPU.
///
/// # Errors
/// This process cannot use io_uring, or has something else at the address of an entry.
pub(super) fn restore(saved: &[Vec<(u64, usize)>], payload_bytes: u32) -> io::Result<Vec<(Queue, Ring)>> {
    let mut queues = Vec::<(Queue, Ring)>::new();
    for (cpu, requests) in saved.iter().enumerate() {
        let entries =
            requests.iter().map(|&(unique, address)| Ok((unique, Entry::at(address, payload_bytes)?)));
        let unanswered = entries.collect::<io::Result<_>>()?;
        let queue = Queue {
            cpu,
            wake: eventfd(0, EventfdFlags::CLOEXEC)?,
            requests: Mutex::new(Requests { unanswered, ..Requests::default() }),
            entries: requests.len().into(),
            is_offline: false.into(),
        };
        // The thread that enables the ring becomes its only user.
        let mut builder = IoUring::builder();
        builder.dontfork().setup_r_disabled().setup_single_issuer().setup_defer_taskrun().setup_submit_all();
        let idle = match queues.first() {
            Some((_, first)) => first.idle.clone(),
            None => Arc::new(IoUring::new(1)?),
        };
        let uring = builder.build(SUBMISSIONS)?;
        queues.push((queue, Ring { uring, idle, new: Vec::new(), free: HashMap::new(), shrink_at: None }));
    }
    Ok(queues)
}

impl Queue {
    /// Passes a reply to the queue's thread, which drops `kept` after the delivery.
    pub(super) fn reply(&self, unique: u64, head: [u8; OUT_HEAD], parts: &[&[u8]], kept: Kept) {
        let mut requests = self.requests.lock();
        let Some(mut entry) = requests.unanswered.remove(&unique) else {
            requests.early = Some((head, parts.concat(), kept));
            return;
        };
        drop(requests);
        entry.set_reply(&head, parts);
        let mut requests = self.requests.lock();
        requests.answered.push((unique, entry, kept));
        let is_asleep = std::mem::take(&mut requests.is_asleep);
        drop(requests);
        if is_asleep && let Err(error) = rustix::io::write(&self.wake, &1_u64.to_ne_bytes()) {
            tracing::warn!(%error, cpu = self.cpu, "could not wake the thread of a queue");
        }
    }

    /// The number of requests that its CPU must send before the thread can park. No handler may be running.
    pub(super) fn prepare_to_park(&self) -> usize {
        let is_offline = !cpus::is_online(self.cpu);
        self.is_offline.store(is_offline, Ordering::Relaxed);
        // The thread may be adding one more.
        let entries = self.entries.load(Ordering::Relaxed) + 1;
        if is_offline { 0 } else { entries - self.requests.lock().unanswered.len() }
    }

    /// The unanswered requests, each with the address of its entry. The thread must be parked.
    pub(super) fn save(&self) -> Vec<(u64, usize)> {
        self.requests.lock().unanswered.iter().map(|(unique, entry)| (*unique, entry.address())).collect()
    }
}

impl Ring {
    fn poll_for_replies(&mut self, queue: &Queue) -> io::Result<()> {
        let poll = PollAdd::new(Fd(queue.wake.as_raw_fd()), libc::POLLIN as u32).multi(true);
        entry::push(&mut self.uring, &poll.build().user_data(WAKE).into())
    }

    fn offer(&mut self, entry: Entry, command: &Entry128) -> io::Result<()> {
        if entry.is_large() {
            self.shrink_at.get_or_insert_with(|| Instant::now() + SHRINK_AFTER);
        }
        self.free.insert(entry.address() as u64, entry);
        entry::push(&mut self.uring, command)
    }

    fn register_new(&mut self, device: &Device, queue: &Queue) -> io::Result<()> {
        while let Some(mut entry) = self.new.pop() {
            queue.entries.fetch_add(1, Ordering::Relaxed);
            let command = entry.register(device.as_fd(), queue.cpu);
            self.offer(entry, &command)?;
        }
        self.uring.submit().map(drop)
    }

    /// Delivers the replies so far. Those that keep nothing wait for the next system call.
    fn commit(&mut self, device: &Device, queue: &Queue) -> io::Result<()> {
        let answered = std::mem::take(&mut queue.requests.lock().answered);
        let mut all_kept = Vec::new();
        for (unique, entry, kept) in answered {
            let command = entry.commit(device.as_fd(), queue.cpu, unique);
            self.offer(entry, &command)?;
            all_kept.extend(kept);
        }
        if !all_kept.is_empty() {
            self.uring.submit()?;
        }
        Ok(())
    }

    /// Submits the commands, and waits for a request, a reply or a signal.
    fn wait(&mut self, queue: &Queue) -> io::Result<()> {
        let mut requests = queue.requests.lock();
        requests.is_asleep = requests.answered.is_empty();
        let wanted = usize::from(requests.is_asleep);
        drop(requests);
        let waited = match self.shrink_at {
            Some(at) => {
                let timeout = Timespec::from(at.saturating_duration_since(Instant::now()));
                self.uring.submitter().submit_with_args(wanted, &SubmitArgs::new().timespec(&timeout))
            }
            None => self.uring.submit_and_wait(wanted),
        };
        queue.requests.lock().is_asleep = false;
        match waited.as_ref().map_err(Errno::from_io_error) {
            // Only then is it certain that no free entry holds a reply or a request.
            Err(Some(Errno::TIME)) if self.uring.completion().is_empty() => {
                self.shrink_at = None;
                self.free.values_mut().for_each(Entry::shrink);
                Ok(())
            }
            Ok(_) | Err(Some(Errno::INTR | Errno::TIME | Errno::BUSY)) => Ok(()),
            Err(_) => waited.map(drop),
        }
    }
}

impl Dispatcher {
    /// Serves a queue until the mount ends.
    pub(super) fn serve_queue(
        self: &Arc<Self>,
        device: &Arc<Device>,
        queue: &Queue,
        mut ring: Ring,
    ) -> io::Result<()> {
        if let Err(error) = cpus::pin(queue.cpu) {
            tracing::debug!(%error, cpu = queue.cpu, "the thread of a queue runs on any CPU");
        }
        ring.uring.submitter().register_enable_rings()?;
        let guard = PollAdd::new(Fd(ring.idle.as_raw_fd()), libc::POLLIN as u32);
        entry::push(&mut ring.uring, &guard.build().user_data(u64::MAX).into())?;
        ring.poll_for_replies(queue)?;
        ring.register_new(device, queue)?;
        loop {
            ring.commit(device, queue)?;
            if !device.gate.is_parking() {
                if ring.free.is_empty() {
                    self.grow(device, queue, &mut ring)?;
                }
            } else if ring.free.is_empty() || queue.is_offline.load(Ordering::Relaxed) {
                device.gate.park_if_asked();
                continue;
            }
            ring.wait(queue)?;
            while let Some(completion) = { ring.uring.completion().next() } {
                match (ring.free.remove(&completion.user_data()), -completion.result()) {
                    (Some(entry), 0) => self.start_request(device, queue, entry)?,
                    (Some(_), libc::ENOTCONN | libc::ECONNABORTED) => return Ok(()),
                    (Some(_), error) => return Err(io::Error::from_raw_os_error(error)),
                    (None, _) if !cqueue::more(completion.flags()) => ring.poll_for_replies(queue)?,
                    (None, _) => {}
                }
            }
        }
    }

    /// Rule 2. The kernel gives a queued request only to an entry that has delivered a reply, so the mount sends itself one.
    fn grow(&self, device: &Device, queue: &Queue, ring: &mut Ring) -> io::Result<()> {
        let added = Entry::new(self.max_write).map(|entry| ring.new.push(entry));
        ring.register_new(device, queue)?;
        if let Err(error) = added.and_then(|()| self.handler.call_from(queue.cpu)) {
            tracing::warn!(%error, cpu = queue.cpu, "a request may have to wait for the end of another");
        }
        Ok(())
    }

    fn start_request(
        self: &Arc<Self>,
        device: &Arc<Device>,
        queue: &Queue,
        mut entry: Entry,
    ) -> io::Result<()> {
        let (unique, bytes) = entry.request().ok_or_else(|| io::Error::other("a malformed request"))?;
        self.receive(device, bytes);
        let mut requests = queue.requests.lock();
        match requests.early.take() {
            Some((head, data, kept)) => {
                entry.set_reply(&head, &[&data]);
                requests.answered.push((unique, entry, kept));
            }
            None => drop(requests.unanswered.insert(unique, entry)),
        }
        Ok(())
    }
}
