//! The memory through which one request of a [queue](super::queue) and its reply pass.
//!
//! The kernel remembers an entry by its address. A successor process can answer the request only if it maps the same
//! address, so entries lie far from everything else, and their layout is part of the handover's format.
//!
//! ```text
//! | unused | iovecs | fuse_uring_req_header | room to join the request's headers | payload |
//! ```
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::atomic::{AtomicUsize, Ordering};

use io_uring::opcode::UringCmd80;
use io_uring::squeue::Entry128;
use io_uring::types::Fd;

use super::abi::{IN_HEAD, Input, OUT_HEAD, Output};

const IOVECS: usize = 2048;
const HEADER: usize = 3072;
const HEADER_BYTES: usize = 288;
/// The header of the operation, such as `fuse_write_in`.
const OPERATION: usize = HEADER + 128;
const COMMIT_ID: usize = HEADER + 264;
const PAYLOAD_LEN: usize = HEADER + 272;
const PAYLOAD: usize = 4096;

const REGISTER: u32 = 1;
const COMMIT_AND_FETCH: u32 = 2;

/// Entries start at multiples of this, which suits every page size.
const ALIGNMENT: usize = 2 << 20;
/// An entry keeps the memory of a payload up to this size.
const SMALL_BYTES: usize = 16 << 10;

/// Linux places programs, heaps and libraries above or far below this address.
static NEXT_ADDRESS: AtomicUsize = AtomicUsize::new(3 << 44);

/// A private mapping. The kernel touches it only while its queue's thread is in `io_uring_enter`.
#[derive(Debug)]
pub(super) struct Entry {
    address: usize,
    len: usize,
    /// It has had a large payload since [`Entry::shrink`].
    is_large: bool,
}

impl Entry {
    /// Maps an entry with room for such a payload.
    pub(super) fn new(payload_bytes: u32) -> io::Result<Entry> {
        let stride = (PAYLOAD + payload_bytes as usize).next_multiple_of(ALIGNMENT);
        loop {
            match Entry::at(NEXT_ADDRESS.fetch_add(stride, Ordering::Relaxed), payload_bytes) {
                // It is a predecessor's.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                mapped => return mapped,
            }
        }
    }

    /// The same at an address that must be free.
    pub(super) fn at(address: usize, payload_bytes: u32) -> io::Result<Entry> {
        let len = PAYLOAD + payload_bytes as usize;
        let access = libc::PROT_READ | libc::PROT_WRITE;
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED_NOREPLACE;
        // SAFETY: the call replaces no mapping.
        let start =
            unsafe { libc::mmap(std::ptr::without_provenance_mut(address), len, access, flags, -1, 0) };
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        Ok(Entry { address: start.expose_provenance(), len, is_large: false })
    }

    pub(super) fn address(&self) -> usize {
        self.address
    }

    fn start(&self) -> *mut u8 {
        std::ptr::with_exposed_provenance_mut(self.address)
    }

    fn bytes(&mut self) -> &mut [u8] {
        // SAFETY: this value owns the mapping, and the kernel does not touch it while it is borrowed.
        unsafe { std::slice::from_raw_parts_mut(self.start(), self.len) }
    }

    fn put(&mut self, offset: usize, bytes: &[u8]) {
        self.bytes()[offset..][..bytes.len()].copy_from_slice(bytes);
    }

    /// The number of the request that has arrived, and its bytes as `/dev/fuse` would have them.
    pub(super) fn request(&mut self) -> Option<(u64, &[u8])> {
        let payload_len = Input(&self.bytes()[PAYLOAD_LEN..]).u32()? as usize;
        self.is_large |= payload_len > SMALL_BYTES;
        let bytes = self.bytes();
        let unique = Input(&bytes[COMMIT_ID..]).u64()?;
        let len = Input(&bytes[HEADER..]).u32()? as usize;
        let operation_len = len.checked_sub(IN_HEAD + payload_len).filter(|len| *len <= 128)?;
        let start = PAYLOAD - operation_len - IN_HEAD;
        bytes.copy_within(HEADER..HEADER + IN_HEAD, start);
        bytes.copy_within(OPERATION..OPERATION + operation_len, start + IN_HEAD);
        Some((unique, bytes.get(start..start + len)?))
    }

    /// Stores a reply. The kernel has asked for no more than fits.
    pub(super) fn set_reply(&mut self, head: &[u8; OUT_HEAD], parts: &[&[u8]]) {
        self.put(HEADER, head);
        let mut len = 0;
        for part in parts {
            self.put(PAYLOAD + len, part);
            len += part.len();
        }
        self.put(PAYLOAD_LEN, &(len as u32).to_ne_bytes());
        self.is_large |= len > SMALL_BYTES;
    }

    /// The command that adds a new entry to a CPU's queue.
    pub(super) fn register(&mut self, device: BorrowedFd<'_>, cpu: usize) -> Entry128 {
        let iovecs = [self.address + HEADER, HEADER_BYTES, self.address + PAYLOAD, self.len - PAYLOAD];
        self.put(IOVECS, iovecs.map(usize::to_ne_bytes).as_flattened());
        let iovecs = Some((self.address + IOVECS) as u64);
        self.finish(command(device, REGISTER, (cpu, 0)).addr(iovecs).len(2))
    }

    /// The command that delivers the reply, and makes the entry wait for the next request.
    pub(super) fn commit(&self, device: BorrowedFd<'_>, cpu: usize, unique: u64) -> Entry128 {
        self.finish(command(device, COMMIT_AND_FETCH, (cpu, unique)))
    }

    fn finish(&self, command: UringCmd80) -> Entry128 {
        command.build().user_data(self.address as u64)
    }

    pub(super) fn is_large(&self) -> bool {
        self.is_large
    }

    /// Frees the memory of an entry that holds neither a request nor a reply.
    pub(super) fn shrink(&mut self) {
        if std::mem::take(&mut self.is_large) {
            // SAFETY: this value owns the mapping, and nothing borrows it. After a failure it only keeps its memory.
            unsafe { libc::madvise(self.start().cast(), self.len, libc::MADV_DONTNEED) };
        }
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        // SAFETY: this value owns the mapping, and nothing borrows it.
        unsafe { libc::munmap(self.start().cast(), self.len) };
    }
}

fn command(device: BorrowedFd<'_>, code: u32, (cpu, unique): (usize, u64)) -> UringCmd80 {
    // `fuse_uring_cmd_req`: flags, the request, and the queue.
    let mut fields = Output::default();
    fields.u64(0).u64(unique).0.extend((cpu as u16).to_ne_bytes());
    let mut command = [0; 80];
    command[..fields.0.len()].copy_from_slice(&fields.0);
    UringCmd80::new(Fd(device.as_raw_fd()), code).cmd(command)
}

/// Adds a command to a ring's submissions, and submits the earlier ones if there is no room.
pub(super) fn push(ring: &mut io_uring::IoUring<Entry128>, command: &Entry128) -> io::Result<()> {
    // SAFETY: a command points only into an entry, and `queue` keeps that mapped until it completes or the thread ends.
    while unsafe { ring.submission().push(command) }.is_err() {
        ring.submit()?;
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn request_is_joined_from_its_three_parts() {
        for (operation, payload) in [(&b"header"[..], &b"data"[..]), (b"", b"name\0"), (&[7; 128], b"")] {
            let mut entry = Entry::new(4096).unwrap();
            let mut head = Output::default();
            head.u32((IN_HEAD + operation.len() + payload.len()) as u32).0.resize(IN_HEAD, 1);
            entry.put(HEADER, &head.0);
            entry.put(OPERATION, operation);
            entry.put(PAYLOAD, payload);
            entry.put(COMMIT_ID, &42_u64.to_ne_bytes());
            entry.put(PAYLOAD_LEN, &(payload.len() as u32).to_ne_bytes());
            assert_eq!(entry.request(), Some((42, &[&head.0, operation, payload].concat()[..])));
        }
    }

    #[test]
    fn address_is_taken_only_once() {
        let entry = Entry::new(4096).unwrap();
        let address = entry.address();
        assert_eq!(Entry::at(address, 4096).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        drop(entry);
        assert_eq!(Entry::at(address, 4096).unwrap().address(), address);
    }
}
