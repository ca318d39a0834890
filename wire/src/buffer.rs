//! Reusable buffers for file data. Fresh memory comes from the kernel page by page, which costs a third of the time
//! of a 1 MiB write and a fifteenth of the time of a read.
//!
//! Buffers for the largest reads and writes come from an arena of huge pages while it has free slots. The kernel pins
//! such a buffer in one step. A disk sees one or two segments instead of 256, which some disks cannot take in one
//! request.
//!
//! 1. A process retains a bounded amount of unused memory: its arena, and the most recently used buffers of other
//!    sizes (`most_recently_used_buffers_are_retained`).
//! 2. No caller waits for the arena, and no two buffers share memory
//!    (`allocation_continues_when_arena_is_exhausted`).

use std::collections::VecDeque;
use std::ops::{Deref, DerefMut, RangeInclusive};
use std::sync::LazyLock;

use bytes::{Bytes, BytesMut};
use memmap2::{Advice, MmapMut};
use parking_lot::{Mutex, MutexGuard};

use crate::chunk::{BLOCK_BYTES, MAX_IO_BYTES};

/// The sizes that are reused, in bytes. The allocator is fast for smaller ones.
const REUSED: RangeInclusive<usize> = 32 << 10..=4 << 20;
/// The limit on the total size of spare buffers outside the arena.
const MAX_SPARE_BYTES: usize = 16 << 20;
/// The limit on their number, because a lookup scans them.
const MAX_SPARE_BUFFERS: usize = 64;

/// One and a half times what a mount reads ahead for one file. Only pages that were used take memory.
const ARENA_BYTES: usize = 48 << 20;
/// A slot holds the largest read that starts in the middle of a block, plus a block for alignment.
const SLOT_BYTES: usize = (MAX_IO_BYTES + 2 * BLOCK_BYTES) as usize;

/// The unused slots. The last one is used next.
fn free_slots() -> MutexGuard<'static, Vec<&'static mut [u8]>> {
    static FREE: LazyLock<Mutex<Vec<&'static mut [u8]>>> = LazyLock::new(|| Mutex::new(arena()));
    FREE.lock()
}

/// Maps the arena for the lifetime of the process. A failure only costs speed.
fn arena() -> Vec<&'static mut [u8]> {
    let mapped = MmapMut::map_anon(ARENA_BYTES).and_then(|map| map.advise(Advice::HugePage).map(|()| map));
    match mapped {
        Ok(map) => Box::leak(Box::new(map))
            .as_chunks_mut::<SLOT_BYTES>()
            .0
            .iter_mut()
            .rev()
            .map(|slot| &mut slot[..])
            .collect(),
        Err(error) => {
            tracing::debug!(%error, "buffers have no huge pages");
            Vec::new()
        }
    }
}

fn spare() -> MutexGuard<'static, Spare> {
    static SPARE: Mutex<Spare> = Mutex::new(Spare::new());
    SPARE.lock()
}

/// At least `len` bytes with arbitrary content.
fn heap(len: usize) -> Vec<u8> {
    let used = REUSED.contains(&len).then(|| spare().take(len));
    used.flatten().unwrap_or_else(|| vec![0; len])
}

/// Like [`Buffer::unzeroed`], for data that is passed on in pieces while it arrives. The rejoined pieces convert to a
/// [`Buffer`] without a copy.
pub(crate) fn divisible(len: usize) -> BytesMut {
    let mut bytes = BytesMut::from(Bytes::from(heap(len)));
    bytes.truncate(len);
    bytes
}

/// Unused heap buffers, least recently used first.
#[derive(Debug)]
struct Spare {
    buffers: VecDeque<Vec<u8>>,
    bytes: usize,
}

impl Spare {
    const fn new() -> Self {
        Self { buffers: VecDeque::new(), bytes: 0 }
    }

    fn take(&mut self, len: usize) -> Option<Vec<u8>> {
        let at = self.buffers.iter().rposition(|memory| (len..=2 * len).contains(&memory.len()))?;
        self.buffers.remove(at).inspect(|memory| self.bytes -= memory.len())
    }

    /// Adds a buffer. Returns the evicted ones, so that the caller can free them outside the lock.
    fn keep(&mut self, memory: Vec<u8>) -> Vec<Vec<u8>> {
        self.bytes += memory.len();
        self.buffers.push_back(memory);
        let mut evicted = Vec::new();
        while self.bytes > MAX_SPARE_BYTES || self.buffers.len() > MAX_SPARE_BUFFERS {
            evicted.extend(self.buffers.pop_front().inspect(|oldest| self.bytes -= oldest.len()));
        }
        evicted
    }
}

#[derive(Debug)]
enum Memory {
    Heap(Vec<u8>),
    Slot(&'static mut [u8]),
}

impl Default for Memory {
    fn default() -> Self {
        Memory::Heap(Vec::new())
    }
}

/// A byte buffer whose memory is reused after it is dropped.
#[derive(Debug, Default)]
pub struct Buffer {
    memory: Memory,
    len: usize,
}

impl Buffer {
    /// `len` bytes that may hold old data. The caller must overwrite all of them before it exposes them.
    pub fn unzeroed(len: usize) -> Self {
        let slot = (SLOT_BYTES / 2..=SLOT_BYTES).contains(&len).then(|| free_slots().pop());
        Self { memory: slot.flatten().map_or_else(|| Memory::Heap(heap(len)), Memory::Slot), len }
    }

    /// `len` zeros.
    pub fn zeros(len: usize) -> Self {
        let mut this = Self::unzeroed(len);
        if REUSED.contains(&len) {
            this.fill(0);
        }
        this
    }
}

impl From<BytesMut> for Buffer {
    fn from(bytes: BytesMut) -> Self {
        let (len, mut memory) = (bytes.len(), Vec::from(bytes));
        // `Spare` accounts for a buffer by its length.
        memory.resize(memory.capacity(), 0);
        Self { memory: Memory::Heap(memory), len }
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        match std::mem::take(&mut self.memory) {
            Memory::Slot(slot) => free_slots().push(slot),
            Memory::Heap(memory) if REUSED.contains(&self.len) => {
                let evicted = spare().keep(memory);
                drop(evicted);
            }
            Memory::Heap(_) => {}
        }
    }
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match &self.memory {
            Memory::Heap(memory) => &memory[..self.len],
            Memory::Slot(slot) => &slot[..self.len],
        }
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        match &mut self.memory {
            Memory::Heap(memory) => &mut memory[..self.len],
            Memory::Slot(slot) => &mut slot[..self.len],
        }
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn most_recently_used_buffers_are_retained() {
        let mut spare = Spare::new();
        (0..40).for_each(|number| drop(spare.keep(vec![number; MIB])));
        assert_eq!((spare.bytes, spare.buffers.len()), (MAX_SPARE_BYTES, 16));
        assert_eq!(spare.take(MIB + 1), None);
        assert_eq!(spare.take(MIB / 4), None, "a much larger buffer is not used");
        assert_eq!(spare.take(MIB - 1).map(|memory| memory[0]), Some(39));
        (0..MAX_SPARE_BUFFERS).for_each(|_| drop(spare.keep(vec![0; MIB / 16])));
        assert_eq!((spare.bytes, spare.take(MIB)), (MAX_SPARE_BUFFERS * MIB / 16, None));
    }

    #[test]
    fn zeros_clears_reused_memory() {
        for (used, len) in [(100_000, 60_000), (MIB, 600_000)] {
            Buffer::unzeroed(used).fill(7);
            assert_eq!(*Buffer::zeros(len), vec![0; len]);
        }
    }

    /// No other test uses this size.
    #[test]
    fn rejoined_buffer_is_reused_at_full_size() {
        let mut rest = divisible(4 * MIB);
        let address = rest.as_ptr();
        for len in [3 * MIB, 4 * MIB] {
            let mut whole = rest.split_to(MIB);
            whole.unsplit(rest);
            drop(Buffer::from(whole));
            rest = divisible(len);
            assert_eq!((rest.as_ptr(), rest.len(), rest.capacity()), (address, len, 4 * MIB));
        }
    }

    #[test]
    fn allocation_continues_when_arena_is_exhausted() {
        let slots =
            |buffers: &[Buffer]| buffers.iter().filter(|b| matches!(b.memory, Memory::Slot(_))).count();
        let take_all = || {
            let mut buffers: Vec<_> = (0..2 * ARENA_BYTES / MIB).map(|_| Buffer::unzeroed(MIB)).collect();
            buffers.iter_mut().zip(0..).for_each(|(buffer, number)| buffer.fill(number));
            assert!(buffers.iter().zip(0..).all(|(buffer, number)| **buffer == vec![number; MIB]));
            slots(&buffers)
        };
        // Other tests of this process may hold a few.
        let least = arena().len() / 2;
        assert!(take_all() >= least && take_all() >= least, "slots are reused");
    }
}
