//! Memory for file data on its way. Large buffers are used again: fresh ones come from the kernel page by page, which took a third of
//! the time of a 1 MiB write, and a fifteenth of that of a read.
//!
//! 1. A process keeps a bounded amount that nobody uses, and that of the sizes it used last (`what_was_used_last_is_kept`).

use std::collections::VecDeque;
use std::ops::{Deref, DerefMut, RangeInclusive};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Sizes that are used again, in bytes. The allocator is fast for smaller ones.
const REUSED: RangeInclusive<usize> = 32 << 10..=4 << 20;
/// Most that is kept, in bytes: what a mount reads ahead for one file.
const KEPT_BYTES: usize = 32 << 20;
/// And in buffers, which are looked through.
const KEPT: usize = 64;

fn spare() -> MutexGuard<'static, Spare> {
    static SPARE: Mutex<Spare> = Mutex::new(Spare::new());
    SPARE.lock().unwrap_or_else(PoisonError::into_inner)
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

/// Bytes whose memory serves somebody else when they are dropped.
#[derive(Debug, Default)]
pub struct Buffer {
    memory: Vec<u8>,
    len: usize,
}

impl Buffer {
    /// `len` bytes of whatever was in the memory: all are to be written before they are shown to anybody.
    pub fn any(len: usize) -> Self {
        let used = REUSED.contains(&len).then(|| spare().take(len));
        Self { memory: used.flatten().unwrap_or_else(|| vec![0; len]), len }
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

impl Drop for Buffer {
    fn drop(&mut self) {
        if REUSED.contains(&self.len) {
            let surplus = spare().keep(std::mem::take(&mut self.memory));
            drop(surplus);
        }
    }
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[..self.len]
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[..self.len]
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
        assert_eq!((spare.bytes, spare.buffers.len()), (KEPT_BYTES, 32));
        assert_eq!(spare.take(MIB + 1), None);
        assert_eq!(spare.take(MIB / 4), None, "it would hold much more than it needs");
        assert_eq!(spare.take(MIB - 1).map(|memory| memory[0]), Some(39));
        (0..KEPT).for_each(|_| drop(spare.keep(vec![0; MIB / 16])));
        assert_eq!((spare.bytes, spare.take(MIB)), (KEPT * MIB / 16, None));
    }

    #[test]
    fn zeros_are_zeros_in_memory_that_was_used() {
        Buffer::any(100_000).fill(7);
        assert_eq!(*Buffer::zeros(60_000), vec![0; 60_000]);
    }
}
