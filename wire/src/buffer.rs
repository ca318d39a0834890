//! Memory for file data on its way. Large buffers are used again: fresh ones come from the kernel page by page, which took a third of
//! the time of a 1 MiB write, and a fifteenth of that of a read.
//!
//! Those for the largest reads and writes come from an arena of huge pages while it has any. The kernel pins them in one step, and to a
//! disk they are one or two segments instead of 256, which is more than some take in one request.
//!
//! 1. A process keeps a bounded amount that nobody uses: its arena, and of other sizes those it used last (`what_was_used_last_is_kept`).
//! 2. Nobody waits for the arena, and no two have the same memory (`more_than_the_arena_has_can_be_had`).

use std::collections::VecDeque;
use std::ops::{Deref, DerefMut, RangeInclusive};
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};

use bytes::{Bytes, BytesMut};
use memmap2::{Advice, MmapMut};

use crate::chunk::{BLOCK_BYTES, MAX_IO_BYTES};

/// Sizes that are used again, in bytes. The allocator is fast for smaller ones.
const REUSED: RangeInclusive<usize> = 32 << 10..=4 << 20;
/// Most that is kept beside the arena, in bytes.
const KEPT_BYTES: usize = 16 << 20;
/// And in buffers, which are looked through.
const KEPT: usize = 64;

/// Of the arena, in bytes: what a mount reads ahead for one file, and half as much again. Only what was used takes memory.
const ARENA_BYTES: usize = 48 << 20;
/// Of each of its slots: the largest read, from the middle of a block on, and a block to align it by.
const SLOT_BYTES: usize = (MAX_IO_BYTES + 2 * BLOCK_BYTES) as usize;

/// The slots that nobody uses; the last is the next.
fn free_slots() -> MutexGuard<'static, Vec<&'static mut [u8]>> {
    static FREE: LazyLock<Mutex<Vec<&'static mut [u8]>>> = LazyLock::new(|| Mutex::new(arena()));
    FREE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Slots for the rest of the process's life. Without them, or without huge pages, it is only slower.
fn arena() -> Vec<&'static mut [u8]> {
    let mapped = MmapMut::map_anon(ARENA_BYTES).and_then(|map| map.advise(Advice::HugePage).map(|()| map));
    match mapped {
        Ok(map) => Box::leak(Box::new(map)).chunks_exact_mut(SLOT_BYTES).rev().collect(),
        Err(error) => {
            tracing::debug!(%error, "buffers have no huge pages");
            Vec::new()
        }
    }
}

fn spare() -> MutexGuard<'static, Spare> {
    static SPARE: Mutex<Spare> = Mutex::new(Spare::new());
    SPARE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// At least `len` bytes of whatever was in the memory.
fn heap(len: usize) -> Vec<u8> {
    let used = REUSED.contains(&len).then(|| spare().take(len));
    used.flatten().unwrap_or_else(|| vec![0; len])
}

/// As [`Buffer::any`], for bytes that are handed on in pieces while they are filled in. Joined again they make a [`Buffer`], without a copy.
pub(crate) fn divisible(len: usize) -> BytesMut {
    let mut bytes = BytesMut::from(Bytes::from(heap(len)));
    bytes.truncate(len);
    bytes
}

/// What nobody uses, the longest unused first.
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

    /// Returns what has to go for it, to be freed where nobody waits for that.
    fn keep(&mut self, memory: Vec<u8>) -> Vec<Vec<u8>> {
        self.bytes += memory.len();
        self.buffers.push_back(memory);
        let mut surplus = Vec::new();
        while self.bytes > KEPT_BYTES || self.buffers.len() > KEPT {
            surplus.extend(self.buffers.pop_front().inspect(|oldest| self.bytes -= oldest.len()));
        }
        surplus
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

/// Bytes whose memory serves somebody else when they are dropped.
#[derive(Debug, Default)]
pub struct Buffer {
    memory: Memory,
    len: usize,
}

impl Buffer {
    /// `len` bytes of whatever was in the memory: all are to be written before they are shown to anybody.
    pub fn any(len: usize) -> Self {
        let slot = (SLOT_BYTES / 2..=SLOT_BYTES).contains(&len).then(|| free_slots().pop());
        Self { memory: slot.flatten().map_or_else(|| Memory::Heap(heap(len)), Memory::Slot), len }
    }

    /// `len` zeros.
    pub fn zeros(len: usize) -> Self {
        let mut this = Self::any(len);
        if REUSED.contains(&len) {
            this.fill(0);
        }
        this
    }
}

impl From<BytesMut> for Buffer {
    fn from(bytes: BytesMut) -> Self {
        let (len, mut memory) = (bytes.len(), Vec::from(bytes));
        // What is kept is counted by its length.
        memory.resize(memory.capacity(), 0);
        Self { memory: Memory::Heap(memory), len }
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        match std::mem::take(&mut self.memory) {
            Memory::Slot(slot) => free_slots().push(slot),
            Memory::Heap(memory) if REUSED.contains(&self.len) => {
                let surplus = spare().keep(memory);
                drop(surplus);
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
    fn what_was_used_last_is_kept() {
        let mut spare = Spare::new();
        (0..40).for_each(|number| drop(spare.keep(vec![number; MIB])));
        assert_eq!((spare.bytes, spare.buffers.len()), (KEPT_BYTES, 16));
        assert_eq!(spare.take(MIB + 1), None);
        assert_eq!(spare.take(MIB / 4), None, "it would hold much more than it needs");
        assert_eq!(spare.take(MIB - 1).map(|memory| memory[0]), Some(39));
        (0..KEPT).for_each(|_| drop(spare.keep(vec![0; MIB / 16])));
        assert_eq!((spare.bytes, spare.take(MIB)), (KEPT * MIB / 16, None));
    }

    #[test]
    fn zeros_are_zeros_in_memory_that_was_used() {
        for (used, len) in [(100_000, 60_000), (MIB, 600_000)] {
            Buffer::any(used).fill(7);
            assert_eq!(*Buffer::zeros(len), vec![0; len]);
        }
    }

    /// Of a size that no other test asks for.
    #[test]
    fn what_was_divided_is_used_again_at_its_full_size() {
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
    fn more_than_the_arena_has_can_be_had() {
        let slots =
            |buffers: &[Buffer]| buffers.iter().filter(|b| matches!(b.memory, Memory::Slot(_))).count();
        let take_all = || {
            let mut buffers: Vec<_> = (0..2 * ARENA_BYTES / MIB).map(|_| Buffer::any(MIB)).collect();
            buffers.iter_mut().zip(0..).for_each(|(buffer, number)| buffer.fill(number));
            assert!(buffers.iter().zip(0..).all(|(buffer, number)| **buffer == vec![number; MIB]));
            slots(&buffers)
        };
        // Other tests of this process may hold a few.
        let least = arena().len() / 2;
        assert!(take_all() >= least && take_all() >= least, "slots come back");
    }
}
