//! Blocking batches of reads or writes through io_uring. Only this file and `read_ring.rs` have `unsafe`.
//!
//! A call borrows an idle ring, submits its batch, waits for all completions and returns the ring. The calling threads
//! may block anyway, so a dedicated ring thread would only add two thread switches, or 20 to 25 us a call (see
//! docs/internals/chunk-store.md).
//!
//! 1. A call does not return while the kernel may still use its memory.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::RawFd;

use io_uring::{IoUring, Probe, opcode, types};
use parking_lot::{Mutex, MutexGuard};

/// The most operations in flight on one ring.
const ENTRIES: u32 = 128;
/// The most idle rings to keep.
const MAX_IDLE: usize = 8;

/// One read or write.
#[derive(Debug)]
pub enum Part<'a> {
    /// Fill this from an offset of a file.
    Read(RawFd, u64, &'a mut [u8]),
    /// Write this at an offset of a file.
    Write(RawFd, u64, &'a [u8]),
}

/// Rings that are not in use.
#[derive(Default)]
pub struct Rings {
    idle: Mutex<Vec<IoUring>>,
}

impl std::fmt::Debug for Rings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Rings").finish_non_exhaustive()
    }
}

impl Rings {
    /// Creates the first ring, which checks that io_uring is usable.
    ///
    /// # Errors
    /// `ENOSYS` without io_uring, `EPERM` if it is forbidden, or `Unsupported` if it lacks an operation, as before
    /// Linux 5.6.
    pub fn new() -> io::Result<Rings> {
        let (ring, mut probe) = (IoUring::new(ENTRIES)?, Probe::new());
        ring.submitter().register_probe(&mut probe)?;
        if !probe.is_supported(opcode::Read::CODE) || !probe.is_supported(opcode::Write::CODE) {
            return Err(io::Error::new(io::ErrorKind::Unsupported, "io_uring cannot read and write"));
        }
        Ok(Rings { idle: Mutex::new(vec![ring]) })
    }

    fn idle(&self) -> MutexGuard<'_, Vec<IoUring>> {
        self.idle.lock()
    }

    /// Runs all parts in any order, and calls `on_progress` whenever some complete. Returns the short transfers, each
    /// as its index and its byte count. Returns `None`, with nothing done, if there is no memory or descriptor for a
    /// ring.
    ///
    /// # Errors
    /// The first error of any part. The other parts may or may not have run.
    pub fn run(
        &self,
        parts: &mut [Part<'_>],
        on_progress: &dyn Fn(),
    ) -> Option<io::Result<Vec<(usize, usize)>>> {
        let taken = self.idle().pop();
        let mut ring = match taken {
            Some(ring) => ring,
            None => IoUring::new(ENTRIES).ok()?,
        };
        let done = run_on(&mut ring, parts, on_progress);
        let mut idle = self.idle();
        if idle.len() < MAX_IDLE {
            idle.push(ring);
        }
        Some(done)
    }
}

fn run_on(
    ring: &mut IoUring,
    parts: &mut [Part<'_>],
    on_progress: &dyn Fn(),
) -> io::Result<Vec<(usize, usize)>> {
    let (mut next, mut in_flight) = (0, 0);
    let mut short = Vec::new();
    let mut first_error = None;
    while next < parts.len() || in_flight > 0 {
        while next < parts.len() && in_flight < ENTRIES as usize && first_error.is_none() {
            let entry = match &mut parts[next] {
                Part::Read(fd, offset, bytes) => {
                    opcode::Read::new(types::Fd(*fd), bytes.as_mut_ptr(), bytes.len() as u32)
                        .offset(*offset)
                        .build()
                }
                Part::Write(fd, offset, bytes) => {
                    opcode::Write::new(types::Fd(*fd), bytes.as_ptr(), bytes.len() as u32)
                        .offset(*offset)
                        .build()
                }
            };
            // SAFETY: the memory is borrowed by `parts` for this whole call, and this function does
            // not return before `flying` is 0, that is, before the kernel has answered every entry
            // it was given. The files are open for as long: their owner lends them to the call.
            let pushed = unsafe { ring.submission().push(&entry.user_data(next as u64)) };
            if pushed.is_err() {
                break;
            }
            next += 1;
            in_flight += 1;
        }
        if in_flight == 0 {
            break;
        }
        // Wait for half of them. Each submission costs a virtual machine one exit, whatever its size.
        submit_and_wait(ring, if next < parts.len() { in_flight.div_ceil(2) } else { in_flight });
        on_progress();
        for entry in ring.completion() {
            in_flight -= 1;
            let part = entry.user_data() as usize;
            let len = match parts.get(part) {
                Some(Part::Read(_, _, bytes)) => bytes.len(),
                Some(Part::Write(_, _, bytes)) => bytes.len(),
                None => continue,
            };
            match bytes_done(entry.result()) {
                Ok(done) if done < len => short.push((part, done)),
                Ok(_) => {}
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
    }
    match first_error {
        Some(error) => Err(error),
        None => Ok(short),
    }
}

/// `EAGAIN` and `EINTR` say nothing about the disk. Such a part counts as not done, so the caller repeats it.
fn bytes_done(result: i32) -> io::Result<usize> {
    match usize::try_from(result) {
        Ok(done) => Ok(done),
        Err(_) if matches!(-result, EAGAIN | EINTR) => Ok(0),
        Err(_) => Err(io::Error::from_raw_os_error(-result)),
    }
}

/// Submits, and waits for at least `many` completions.
pub(super) fn submit_and_wait(ring: &mut IoUring, many: usize) {
    let mut attempts = 0u32;
    while let Err(error) = ring.submit_and_wait(many) {
        attempts += 1;
        match error.raw_os_error() {
            // Interrupted, or the kernel has no memory for it just now.
            Some(EINTR) => {}
            Some(EAGAIN | EBUSY) if attempts < 10_000 => std::thread::yield_now(),
            _ => {
                // The kernel may still hold entries that point into the caller's memory, so returning would be unsound.
                tracing::error!(%error, "io_uring failed; aborting");
                std::process::abort();
            }
        }
    }
}

const EINTR: i32 = 4;
const EAGAIN: i32 = 11;
const EBUSY: i32 = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_kernel_is_not_a_failed_disk() {
        const EIO: i32 = 5;
        let outcomes = [512, -EAGAIN, -EINTR, -EIO]
            .map(|result| bytes_done(result).map_err(|error| error.raw_os_error()));
        assert_eq!(outcomes, [Ok(512), Ok(0), Ok(0), Err(Some(EIO))]);
    }
}
