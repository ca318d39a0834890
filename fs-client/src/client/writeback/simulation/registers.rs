//! The model: one register for each byte of the file, and one for its size.

use std::ops::Range;

use super::{BYTES, CLIENTS};

/// A value that a byte may have.
#[derive(Debug, Clone, Copy)]
struct Value {
    byte: u8,
    /// The client that wrote it, and the number of the write. `None` once it is synced or discarded.
    pending: Option<(usize, u64)>,
    /// Its writer has lost its session, so a reader may see an older value.
    is_in_doubt: bool,
}

const ZERO: Value = Value { byte: 0, pending: None, is_in_doubt: false };

pub(super) struct Registers {
    /// For each byte, the last synced value and the later ones.
    bytes: Vec<Vec<Value>>,
    /// `None` while it is in doubt.
    size: Option<u64>,
    /// The size when each client lost its session.
    suspended: [Option<u64>; CLIENTS],
    pub(super) writes: u64,
}

impl Registers {
    pub(super) fn new() -> Self {
        Self { bytes: vec![vec![ZERO]; BYTES], size: Some(0), suspended: [None; CLIENTS], writes: 0 }
    }

    /// A write or a punch has returned.
    pub(super) fn write(&mut self, client: usize, range: Range<usize>, byte: u8) {
        self.writes += 1;
        self.size = self.size.map(|size| size.max(range.end as u64));
        let value = Value { byte, pending: Some((client, self.writes)), is_in_doubt: false };
        self.bytes[range].iter_mut().for_each(|values| values.push(value));
    }

    pub(super) fn truncate(&mut self, size: u64) {
        self.size = Some(size);
        self.bytes[size as usize..].fill(vec![ZERO]);
    }

    /// A sync has confirmed a client's writes up to this one.
    pub(super) fn synced(&mut self, client: usize, write: u64) {
        let is_synced =
            |value: &Value| value.pending.is_some_and(|(by, number)| by == client && number <= write);
        for values in &mut self.bytes {
            if let Some(last) = values.iter().rposition(is_synced) {
                values.drain(..last);
                values[0].pending = None;
            }
        }
    }

    fn pending_of(&mut self, client: usize) -> impl Iterator<Item = &mut Value> {
        self.bytes.iter_mut().flatten().filter(move |value| value.pending.is_some_and(|(by, _)| by == client))
    }

    /// A holder of the lease has lost its session.
    pub(super) fn evicted(&mut self, client: usize) {
        self.pending_of(client).for_each(|value| value.is_in_doubt = true);
        self.suspended[client] = self.size.take();
    }

    /// It has resumed its lease, so all its writes have to be there again.
    pub(super) fn resumed(&mut self, client: usize) {
        self.pending_of(client).for_each(|value| value.is_in_doubt = false);
        self.size = self.size.or(self.suspended[client].take());
    }

    /// The client has discarded its writes, and reports an error.
    pub(super) fn discarded(&mut self, client: usize) {
        self.pending_of(client).for_each(|value| (value.pending, value.is_in_doubt) = (None, true));
    }

    /// A new exclusive holder has seen the size, which is fixed from then on.
    pub(super) fn settle_size(&mut self, size: u64) {
        self.check_size(size);
        (self.size, self.suspended) = (Some(size), [None; CLIENTS]);
    }

    /// A shared holder has discarded writes.
    pub(super) fn doubt_size(&mut self) {
        self.size = None;
    }

    /// The namespace has stored the size and mtime of a client's writes up to this one. The disk must have them.
    pub(super) fn check_durable(&self, (client, write): (usize, u64), disk: &[u8]) {
        let is_covered =
            |value: &Value| value.pending.is_some_and(|(by, number)| by == client && number <= write);
        for (at, (values, byte)) in self.bytes.iter().zip(disk).enumerate() {
            let Some(last) = values.iter().rposition(is_covered) else { continue };
            let is_durable = values[last..].iter().any(|value| value.byte == *byte);
            assert!(is_durable, "byte {at} is flushed, but the disk has {byte}, not one of {values:?}");
        }
    }

    pub(super) fn check_size(&self, size: u64) {
        assert_eq!(size, self.size.unwrap_or(size), "the size is wrong");
    }

    pub(super) fn check(&self, content: &[u8]) {
        self.check_size(content.len() as u64);
        for (at, values) in self.bytes.iter().enumerate() {
            let certain = values.iter().rposition(|value| !value.is_in_doubt).unwrap_or(0);
            let byte = content.get(at).copied().unwrap_or(0);
            assert!(
                values[certain..].iter().any(|value| value.byte == byte),
                "byte {at} is {byte}, not one of {values:?}"
            );
        }
    }
}
