//! Replies to the kernel.

use std::any::Any;
use std::io::IoSlice;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use wire::meta::{Attr, FileKind, LockHeld, LockMode, StatFs};

use super::abi::{self, OpenFlags, Output};
use super::device::Device;
use super::gate::Held;
use super::interrupts::Interrupts;
use super::notifier::Notifier;
use super::request::Request;
use crate::mount::tally::{Meter, Tally};

/// A value that is dropped when the kernel has the reply.
pub(super) type Kept = Option<Box<dyn Any + Send + Sync>>;

/// A request that the kernel waits for. It gets exactly one reply.
#[derive(Debug)]
pub(super) struct PendingRequest {
    unique: u64,
    device: Arc<Device>,
    answered: AtomicBool,
    /// See [`Operation::changes_nothing`](super::Operation::changes_nothing).
    pub(super) changes_nothing: bool,
}

impl PendingRequest {
    /// Sends the reply, unless one was sent already. Returns whether it was delivered.
    fn send(&self, error: i32, parts: &[&[u8]], kept: Kept) -> bool {
        if self.answered.swap(true, Ordering::AcqRel) {
            return false;
        }
        let head = abi::reply_head(self.unique, error, parts.iter().map(|part| part.len()).sum());
        if let Some(queue) = &self.device.queue {
            // The kernel withdraws no request from an entry.
            queue.reply(self.unique, head, parts, kept);
            return true;
        }
        let mut slices = [IoSlice::new(&head), IoSlice::new(&[]), IoSlice::new(&[])];
        for (slice, part) in slices.iter_mut().skip(1).zip(parts) {
            *slice = IoSlice::new(part);
        }
        self.device.write(&slices[..=parts.len().min(2)])
    }

    pub(super) fn error(&self, errno: Errno) -> bool {
        self.send(-errno.raw_os_error(), &[], None)
    }

    /// Puts the request back into the gate's queue instead of answering it.
    pub(super) fn requeue(&self, bytes: Vec<u8>) {
        if !self.answered.swap(true, Ordering::AcqRel) {
            self.device.gate.queue(Held { device: self.device.number, bytes });
        }
    }
}

/// Names a request that a successor process is to answer.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::mount) struct SavedReply {
    pub(super) device: usize,
    pub(super) unique: u64,
}

/// Follows a request. It is dropped just before the reply.
pub(in crate::mount) trait Observer: std::fmt::Debug + Send + Sync {
    /// The kernel is about to get a reply without an error.
    fn succeeded(&mut self);
}

/// The pending reply to one request. Dropping it replies with `EIO`.
#[derive(Debug)]
pub(in crate::mount) struct Reply {
    asked: Arc<PendingRequest>,
    pid: u32,
    /// The table in which the request is registered as waiting.
    waits: Option<Arc<Interrupts>>,
    /// The bytes of a request that a handover may interrupt and repeat.
    pub(super) repeatable: Option<Vec<u8>>,
    observer: Option<Box<dyn Observer>>,
    meter: Option<Meter>,
    kept: Kept,
}

impl Reply {
    pub(super) fn new(unique: u64, pid: u32, device: &Arc<Device>) -> Reply {
        Reply::with_effect(unique, pid, device, false)
    }

    pub(super) fn of(request: &Request<'_>, device: &Arc<Device>) -> Reply {
        Reply::with_effect(request.unique, request.pid, device, request.operation.changes_nothing())
    }

    fn with_effect(unique: u64, pid: u32, device: &Arc<Device>, changes_nothing: bool) -> Reply {
        let asked = PendingRequest {
            unique,
            device: device.clone(),
            answered: AtomicBool::new(false),
            changes_nothing,
        };
        Reply {
            asked: Arc::new(asked),
            pid,
            waits: None,
            repeatable: None,
            observer: None,
            meter: None,
            kept: None,
        }
    }

    pub(in crate::mount) fn measured_by(mut self, meter: Option<Meter>) -> Reply {
        self.meter = meter;
        self
    }

    /// The tally for which the request counts.
    pub(in crate::mount) fn tally(&self) -> Option<&Arc<Tally>> {
        self.meter.as_ref().map(|meter| &meter.tally)
    }

    /// Counts the request, unless that has happened. See [`Meter::finish`].
    fn finish_meter(&mut self, outcome: Option<u64>) {
        if let Some(meter) = self.meter.take() {
            meter.finish(outcome);
        }
    }

    pub(in crate::mount) fn observed_by(mut self, observer: Box<dyn Observer>) -> Reply {
        self.observer = Some(observer);
        self
    }

    /// Drops a value only when the kernel has the reply. That can be later than the call that sends it.
    pub(in crate::mount) fn keeping(mut self, value: impl Any + Send + Sync) -> Reply {
        self.kept = Some(Box::new(value));
        self
    }

    pub(in crate::mount) fn save(&self) -> SavedReply {
        SavedReply { device: self.asked.device.number, unique: self.asked.unique }
    }

    /// Registers the request as waiting, so that a killed process does not wait for it.
    pub(in crate::mount) fn later(mut self, interrupts: &Arc<Interrupts>) -> Reply {
        interrupts.waits(self.asked.unique, self.pid, self.asked.clone(), None);
        self.waits = Some(interrupts.clone());
        self
    }

    /// Like [`Self::later`], for an interruptible operation. Any signal notifies the returned `Notify`.
    pub(in crate::mount) fn later_unless_interrupted(
        mut self,
        interrupts: &Arc<Interrupts>,
    ) -> (Reply, Arc<Notify>) {
        let cancel = Arc::new(Notify::new());
        interrupts.waits(self.asked.unique, self.pid, self.asked.clone(), Some(cancel.clone()));
        if let Some(bytes) = self.repeatable.take() {
            interrupts.may_repeat(self.asked.unique, bytes);
        }
        self.waits = Some(interrupts.clone());
        (self, cancel)
    }

    fn send(mut self, parts: &[&[u8]]) -> bool {
        self.finish_meter(Some(parts.iter().map(|part| part.len() as u64).sum()));
        // A killed process has had an error already.
        if let Some(mut observer) =
            self.observer.take().filter(|_| !self.asked.answered.load(Ordering::Acquire))
        {
            observer.succeeded();
        }
        self.asked.send(0, parts, self.kept.take())
    }

    fn give(self, output: &Output) -> bool {
        self.send(&[&output.0])
    }

    /// Replies that this kind of request is not implemented. The kernel then never sends one again.
    pub(in crate::mount) fn not_implemented(mut self) {
        self.observer = None;
        self.asked.error(Errno::NOSYS);
    }

    /// Replies with an error. The `ENOSYS` of a system call becomes `EIO`: see [`Reply::not_implemented`].
    pub(in crate::mount) fn error(mut self, mut errno: Errno) {
        self.observer = None;
        self.finish_meter(None);
        if errno == Errno::NOSYS {
            tracing::warn!(
                "a request has failed because this kernel lacks or forbids a system call of Linux 5.4"
            );
            errno = Errno::IO;
        }
        if errno == Errno::INTR {
            self.waits.take_if(|interrupts| interrupts.requeue_if_recalled(self.asked.unique));
        }
        self.asked.error(errno);
    }

    /// Replies with success and no data.
    pub(in crate::mount) fn ok(self) {
        self.send(&[]);
    }

    pub(in crate::mount) fn data(self, bytes: &[u8]) {
        self.send(&[bytes]);
    }

    /// Replies with data, and returns whether it was delivered. Later replies are not sent.
    pub(in crate::mount) fn try_data(&self, bytes: &[u8]) -> bool {
        self.asked.send(0, &[bytes], None)
    }

    /// To a poll: there is something to read, or the end.
    pub(in crate::mount) fn readable(self, ended: bool) {
        let end = if ended { abi::POLL_HANG_UP } else { 0 };
        self.count(abi::POLL_IN | abi::POLL_READ | end);
    }

    /// To a poll: there is nothing to read.
    pub(in crate::mount) fn not_readable(self) {
        self.count(0);
    }

    /// To a poll of a file that never blocks.
    pub(in crate::mount) fn always_ready(self) {
        self.count(abi::POLL_ANY);
    }

    /// Replies to a successful ioctl.
    pub(in crate::mount) fn ordered(self, data: &[u8]) {
        self.send(&[&[0; 16], data]);
    }

    /// The notifier that wakes pollers later.
    pub(in crate::mount) fn notifier(&self) -> Notifier {
        Notifier(self.asked.device.clone())
    }

    /// Replies with a directory entry, its node id, and the validity of the entry and of the attributes.
    pub(in crate::mount) fn entry(self, node: u64, name: Duration, valid: Duration, attr: &Attr) {
        self.give(Output::default().entry(node, name, valid, attr));
    }

    /// Replies that a name does not exist, and for how long the kernel may rely on that.
    pub(in crate::mount) fn absent(self, valid: Duration) {
        let mut output = Output::default();
        self.give(output.zeros(16).u64(valid.as_secs()).u64(0).u32(valid.subsec_nanos()).zeros(4 + 88));
    }

    pub(in crate::mount) fn attr(self, valid: Duration, attr: &Attr) {
        let mut output = Output::default();
        self.give(output.u64(valid.as_secs()).u32(valid.subsec_nanos()).u32(0).attr(attr));
    }

    pub(in crate::mount) fn statx(self, valid: Duration, attr: &Attr) {
        let mut output = Output::default();
        self.give(output.u64(valid.as_secs()).u32(valid.subsec_nanos()).u32(0).zeros(16).statx(attr));
    }

    /// Replies to an open, and returns whether the reply was delivered. The kernel never closes an undelivered handle.
    #[must_use]
    pub(in crate::mount) fn opened(self, handle: u64, flags: OpenFlags) -> bool {
        self.give(Output::default().u64(handle).u32(flags).u32(0))
    }

    /// Replies to a create, and returns whether the reply was delivered.
    #[must_use]
    pub(in crate::mount) fn created(self, attr: &Attr, handle: u64, flags: OpenFlags) -> bool {
        let uncached = Duration::ZERO;
        self.give(Output::default().entry(attr.ino.0, uncached, uncached, attr).u64(handle).u32(flags).u32(0))
    }

    /// Replies with a count of bytes: written, copied, or needed for a value.
    pub(in crate::mount) fn count(mut self, bytes: u32) {
        self.finish_meter(Some(bytes.into()));
        self.give(Output::default().u32(bytes).u32(0));
    }

    pub(in crate::mount) fn position(self, offset: u64) {
        self.give(Output::default().u64(offset));
    }

    /// Replies to `statfs`. `block` is the block size, and `name` is the maximum length of a name.
    pub(in crate::mount) fn statfs(self, space: &StatFs, block: u32, inodes_free: u64, name: u32) {
        let blocks = |bytes: u64| bytes / u64::from(block);
        let mut output = Output::default();
        // The two sums come from different calculations, and `df` prints their difference.
        let free = blocks(space.free_bytes.min(space.total_bytes));
        output.u64(blocks(space.total_bytes)).u64(free).u64(free);
        output.u64(space.inodes.saturating_add(inodes_free)).u64(inodes_free);
        self.give(output.u32(block).u32(name).u32(block).zeros(4 + 6 * 4));
    }

    /// Replies with the conflicting lock, if any. `pid` is its holder as local processes should see it.
    pub(in crate::mount) fn lock(self, held: Option<&LockHeld>, pid: u32) {
        let mut output = Output::default();
        match held {
            Some(LockHeld { range, mode, .. }) => {
                let mode = match mode {
                    LockMode::Shared => abi::LOCK_SHARED,
                    LockMode::Exclusive => abi::LOCK_EXCLUSIVE,
                };
                output.u64(range.start).u64(range.end.min(abi::LAST_BYTE)).u32(mode).u32(pid)
            }
            None => output.u64(0).u64(0).u32(abi::LOCK_NONE).u32(0),
        };
        self.give(&output);
    }

    pub(in crate::mount) fn listing(self, listing: &Listing) {
        self.give(&listing.output);
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        self.observer = None;
        self.finish_meter(None);
        self.asked.error(Errno::IO);
        if let Some(interrupts) = self.waits.take() {
            interrupts.over(self.asked.unique);
        }
    }
}

/// The size of a directory entry with its attributes, and that of a line of a listing without its name.
const ENTRY_BYTES: usize = 128;
const LINE_BYTES: usize = 24;

/// A part of a listing, limited by the size of the kernel's buffer.
#[derive(Debug)]
pub(in crate::mount) struct Listing {
    output: Output,
    most: usize,
    /// The offsets of the entries with attributes.
    entries: Vec<usize>,
}

impl Listing {
    pub(in crate::mount) fn new(most: u32) -> Listing {
        Listing {
            output: Output(Vec::with_capacity(most as usize)),
            most: most as usize,
            entries: Vec::new(),
        }
    }

    /// Adds an entry. Returns `true` if it did not fit.
    pub(in crate::mount) fn add(&mut self, ino: u64, position: u64, kind: FileKind, name: &[u8]) -> bool {
        self.fill(|output| {
            output.line(ino, position, kind, name);
        })
    }

    /// Adds a line with an entry. Returns `true` if it did not fit, and does not call `known` then. That function gives
    /// the attributes, if any, with the validity of the name and of the attributes.
    pub(in crate::mount) fn add_with(
        &mut self,
        (ino, position): (u64, u64),
        (kind, name): (FileKind, &[u8]),
        known: impl FnOnce() -> Option<(Attr, (Duration, Duration))>,
    ) -> bool {
        self.add_with_node(ino, (ino, position), (kind, name), known)
    }

    /// The same for an inode whose node id is not the number that programs see.
    pub(in crate::mount) fn add_with_node(
        &mut self,
        node: u64,
        (ino, position): (u64, u64),
        (kind, name): (FileKind, &[u8]),
        known: impl FnOnce() -> Option<(Attr, (Duration, Duration))>,
    ) -> bool {
        let at = self.output.0.len();
        if at + ENTRY_BYTES + (LINE_BYTES + name.len()).next_multiple_of(8) > self.most {
            return true;
        }
        match known() {
            Some((attr, valid)) => {
                self.entries.push(at);
                self.output.entry(node, valid.0, valid.1, &attr)
            }
            None => self.output.zeros(ENTRY_BYTES),
        };
        self.output.line(ino, position, kind, name);
        false
    }

    /// The kernel may cache none of the entries.
    pub(in crate::mount) fn expire(&mut self) {
        self.entries.iter().for_each(|at| self.output.0[at + 16..at + 40].fill(0));
    }

    fn fill(&mut self, add: impl FnOnce(&mut Output)) -> bool {
        let before = self.output.0.len();
        add(&mut self.output);
        let full = self.output.0.len() > self.most;
        if full {
            self.output.0.truncate(before);
        }
        full
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(super) mod tests {
    use super::abi::OUT_HEAD;
    use std::io::{PipeReader, Read};

    use wire::id::{Ino, LockGeneration, LockHandle, LockOwner, SessionId};
    use wire::layout::FileLayout;
    use wire::meta::{LockRange, Timestamp};

    use super::*;

    fn device() -> (Arc<Device>, PipeReader) {
        let (reader, writer) = std::io::pipe().unwrap();
        (Arc::new(Device::of(writer.into())), reader)
    }

    /// A pending request, and the pipe that receives its reply.
    pub(in super::super) fn asked(changes_nothing: bool) -> (Arc<PendingRequest>, PipeReader) {
        let (device, reader) = device();
        (
            Arc::new(PendingRequest { unique: 2, device, answered: AtomicBool::new(false), changes_nothing }),
            reader,
        )
    }

    /// The reply as the kernel receives it: the error, and the bytes after the header.
    fn heard(answer: impl FnOnce(Reply)) -> (i32, Vec<u8>) {
        let (device, mut reader) = device();
        answer(Reply::new(0x1122, 1, &device));
        drop(device);
        let mut bytes = Vec::new();
        reader.read_to_end(&mut bytes).unwrap();
        let number = |at: usize| i32::from_ne_bytes(bytes[at..at + 4].try_into().unwrap());
        assert_eq!((number(0) as usize, number(8), number(12)), (bytes.len(), 0x1122, 0));
        (number(4), bytes.split_off(OUT_HEAD))
    }

    fn attr() -> Attr {
        let time = |secs| Timestamp { secs, nanos: secs.unsigned_abs() as u32 };
        Attr {
            ino: Ino(7),
            kind: FileKind::CharDevice,
            mode: 0o4755,
            nlink: 3,
            uid: 10,
            gid: 20,
            rdev: 0x1_0203,
            size: 1000,
            allocated_bytes: 4096,
            atime: time(-1),
            mtime: time(2),
            ctime: time(3),
            btime: time(4),
            layout: FileLayout::default(),
            xattrs: 0,
            kept: false,
            layered: false.into(),
            is_volume: false.into(),
            data: Default::default(),
            known_holes: Default::default(),
            written: Default::default(),
            changes: Default::default(),
        }
    }

    fn words(bytes: &[u8]) -> Vec<u32> {
        bytes.chunks(4).map(|word| u32::from_ne_bytes(word.try_into().unwrap())).collect()
    }

    /// A dropped reply becomes an error, and no request gets two replies.
    #[test]
    fn what_is_forgotten_is_answered() {
        assert_eq!(heard(drop), (-Errno::IO.raw_os_error(), vec![]));
        assert_eq!(heard(|reply| reply.error(Errno::NOENT)), (-Errno::NOENT.raw_os_error(), vec![]));
        assert_eq!(heard(|reply| reply.data(b"bytes")), (0, b"bytes".to_vec()));
        let (asked, mut reader) = asked(false);
        assert!(asked.error(Errno::INTR) && !asked.error(Errno::IO));
        drop(asked);
        let mut bytes = Vec::new();
        reader.read_to_end(&mut bytes).unwrap();
        assert_eq!(bytes.len(), OUT_HEAD);
    }

    #[test]
    fn a_missing_system_call_disables_no_kind_of_request() {
        assert_eq!(heard(|reply| reply.error(Errno::NOSYS)).0, -Errno::IO.raw_os_error());
        assert_eq!(heard(Reply::not_implemented).0, -Errno::NOSYS.raw_os_error());
    }

    /// A waiting request stays registered until its reply.
    #[test]
    fn who_waits_is_known_until_the_answer() {
        let interrupts = Arc::<Interrupts>::default();
        let waits = heard(|reply| {
            let reply = reply.later(&interrupts);
            assert!(format!("{interrupts:?}").contains("4386: Waiting"), "{interrupts:?}");
            reply.ok();
        });
        assert_eq!(waits, (0, vec![]));
        assert!(!format!("{interrupts:?}").contains("Waiting {"), "{interrupts:?}");
    }

    /// The bytes of every answer, as the kernel's header has them.
    #[cfg(target_endian = "little")]
    #[test]
    fn answers_are_golden() {
        let second = Duration::new(1, 5);
        let attr_words = [
            7,
            0,
            1000,
            0,
            8,
            0,
            u32::MAX,
            u32::MAX,
            2,
            0,
            3,
            0,
            1,
            2,
            3,
            0o02_4755,
            3,
            10,
            20,
            0x1_0203,
            128 << 10,
            0,
        ];
        let entry = [&[9, 0, 0, 0, 1, 0, 2, 0, 5, 6][..], &attr_words].concat();
        let (name, valid) = (second, Duration::new(2, 6));
        assert_eq!(words(&heard(|reply| reply.entry(9, name, valid, &attr())).1), entry);
        let absent = [&[0, 0, 0, 0, 1, 0, 0, 0, 5][..], &[0; 23]].concat();
        assert_eq!(words(&heard(|reply| reply.absent(second)).1), absent);
        let given = words(&heard(|reply| reply.attr(second, &attr())).1);
        assert_eq!(given, [&[1, 0, 5, 0][..], &attr_words].concat());
        let created = heard(|reply| assert!(reply.created(&attr(), 5, OPEN)));
        let uncached = words(&heard(|reply| reply.entry(7, Duration::ZERO, Duration::ZERO, &attr())).1);
        assert_eq!(words(&created.1), [&uncached[..], &[5, 0, 1, 0]].concat());
        assert_eq!(words(&heard(|reply| assert!(reply.opened(5, OPEN))).1), [5, 0, 1, 0]);
        assert_eq!(words(&heard(|reply| reply.count(5)).1), [5, 0]);
        assert_eq!(words(&heard(|reply| reply.position(1 << 32)).1), [0, 1]);
        assert_eq!(words(&heard(|reply| assert!(reply.try_data(b"data"))).1), words(b"data"));
        assert_eq!(words(&heard(|reply| reply.readable(false)).1), [0x41, 0]);
        assert_eq!(words(&heard(|reply| reply.readable(true)).1), [0x51, 0]);
        assert_eq!(words(&heard(Reply::not_readable).1), [0, 0]);
        assert_eq!(words(&heard(Reply::always_ready).1), [0x145, 0]);
        assert_eq!(words(&heard(|reply| reply.ordered(&7u64.to_ne_bytes())).1), [0, 0, 0, 0, 7, 0]);
        let (device, mut reader) = device();
        Notifier(device.clone()).wake(5);
        Notifier(device).forget_attributes(7);
        let mut told = Vec::new();
        reader.read_to_end(&mut told).unwrap();
        assert_eq!(words(&told[..24]), [24, 1, 0, 0, 5, 0]);
        assert_eq!(words(&told[24..]), [40, 2, 0, 0, 7, 0, u32::MAX, u32::MAX, 0, 0]);
        let held = |mode, end| LockHeld {
            session: SessionId(1),
            owner: LockOwner(2),
            handle: LockHandle(3),
            range: LockRange { start: 5, end },
            mode,
            pid: 4,
            generation: LockGeneration(6),
            since: Timestamp::default(),
        };
        let given = words(&heard(|reply| reply.lock(Some(&held(LockMode::Shared, 9)), 7)).1);
        assert_eq!(given, [5, 0, 9, 0, 0, 7]);
        let given = words(&heard(|reply| reply.lock(Some(&held(LockMode::Exclusive, u64::MAX)), 7)).1);
        assert_eq!(given, [5, 0, u32::MAX, u32::MAX >> 1, 1, 7]);
        assert_eq!(words(&heard(|reply| reply.lock(None, 7)).1), [0, 0, 0, 0, 2, 0]);
        let space = StatFs { total_bytes: 8192, free_bytes: 4096, inodes: 3 };
        let given = words(&heard(|reply| reply.statfs(&space, 4096, 4, 255)).1);
        assert_eq!(given, [&[2, 0, 1, 0, 1, 0, 7, 0, 4, 0, 4096, 255, 4096][..], &[0; 7]].concat());
        let given = words(&heard(|reply| reply.statx(second, &attr())).1);
        let time = |secs: u32| [secs, 0, secs, 0];
        let times = [[u32::MAX, u32::MAX, 1, 0], time(4), time(3), time(2)].concat();
        let expected = [
            &[
                1,
                0,
                5,
                0,
                0,
                0,
                0,
                0,
                0xfff,
                128 << 10,
                0,
                0,
                3,
                10,
                20,
                0o02_4755,
                7,
                0,
                1000,
                0,
                8,
                0,
                0,
                0,
            ][..],
            &times,
            &[0x102, 3, 0, 0],
            &[0; 28],
        ];
        assert_eq!(given, expected.concat());
    }

    const OPEN: OpenFlags = 1;

    /// Lines fill a part of a listing up to its size and no further.
    #[cfg(target_endian = "little")]
    #[test]
    fn listings_are_golden() {
        let mut listing = Listing::new(40 + 24 + 8 + 20);
        assert!(!listing.add(7, 9, FileKind::Directory, b"twelve_chars"));
        assert!(!listing.add(8, 10, FileKind::File, b"12345678"));
        assert!(listing.add(9, 11, FileKind::File, b""));
        let bytes = heard(|reply| reply.listing(&listing)).1;
        assert_eq!(words(&bytes[..24]), [7, 0, 9, 0, 12, 4]);
        assert_eq!(&bytes[24..40], b"twelve_chars\0\0\0\0");
        assert_eq!(words(&bytes[40..64]), [8, 0, 10, 0, 8, 8]);
        assert_eq!(&bytes[64..], b"12345678");
        let mut listing = Listing::new(1000);
        let line = ((7, 9), (FileKind::File, &b"x"[..]));
        assert!(!listing.add_with(line.0, line.1, || Some((attr(), (Duration::MAX, Duration::MAX)))));
        assert!(!listing.add_with(line.0, line.1, || None));
        assert!(Listing::new(159).add_with(line.0, line.1, || panic!("an entry that is not sent is lent")));
        listing.expire();
        let bytes = heard(|reply| reply.listing(&listing)).1;
        assert_eq!(bytes.len(), 2 * (128 + 24 + 8));
        assert_eq!(words(&bytes[..44]), [7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 7]);
        assert!(bytes[160..288].iter().all(|byte| *byte == 0));
        assert_eq!(bytes[128..160], bytes[288..]);
    }
}
