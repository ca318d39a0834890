//! What all layers need to save their state for a successor process (`docs/internals/handover.md`).
//!
//! Each function that saves a struct destructures it, so a new field fails to compile until it is saved or named as not
//! needed. A saved type rejects unknown fields. After a release, a change of any of them needs a new format number.

use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::error::Error;

/// Why a mount's process was not replaced.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HandoverError {
    /// The mount is in a state that cannot be handed over.
    #[error("{0}; try again when `brickyard status` shows a healthy cluster")]
    Unhealthy(&'static str),
    /// A step has exceeded its time limit.
    #[error("timed out waiting for {0}")]
    Timeout(&'static str),
    /// A request to the cluster has failed.
    #[error(transparent)]
    Client(#[from] Error),
    /// The other process has closed its socket.
    #[error("the other process has ended")]
    Ended,
    /// The successor has reported this reason.
    #[error("the new program has failed: {0}")]
    Successor(String),
    /// The two processes cannot work together.
    #[error("{0}; unmount and mount again")]
    Incompatible(&'static str),
    /// A message or the state is invalid.
    #[error("invalid handover message: {0}")]
    Invalid(String),
    /// The threads that occupy the entries of a queue of FUSE over io_uring cannot be started.
    #[error(
        "cannot start {threads} threads: {source}; raise the limit on processes, or unmount and mount again"
    )]
    Threads {
        /// The number of free entries.
        threads: usize,
        /// The cause.
        source: std::io::Error,
    },
    /// A system call has failed.
    #[error(transparent)]
    System(#[from] std::io::Error),
}

impl HandoverError {
    pub(crate) fn invalid(detail: impl ToString) -> Self {
        HandoverError::Invalid(detail.to_string())
    }
}

/// The start and the end of some bytes in the [`Attachments`].
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Span(usize, usize);

/// The index of a descriptor in the [`Attachments`].
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Slot(usize);

/// The bytes and descriptors that follow a JSON message.
#[derive(Debug, Default)]
pub(crate) struct Attachments {
    pub(crate) bytes: Vec<u8>,
    pub(crate) descriptors: Vec<OwnedFd>,
}

impl Attachments {
    pub(crate) fn add(&mut self, bytes: &[u8]) -> Span {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(bytes);
        Span(start, self.bytes.len())
    }

    pub(crate) fn get(&self, Span(start, end): Span) -> Result<&[u8], HandoverError> {
        self.bytes.get(start..end).ok_or_else(|| HandoverError::invalid("bytes are missing"))
    }

    /// Adds a value of the protocol, in the encoding that every program of the cluster reads.
    pub(crate) fn encode(&mut self, value: &impl Serialize) -> Result<Span, HandoverError> {
        Ok(self.add(&wire::codec::encode(value).map_err(HandoverError::invalid)?))
    }

    pub(crate) fn decode<T: DeserializeOwned>(&self, span: Span) -> Result<T, HandoverError> {
        wire::codec::decode(self.get(span)?).map_err(HandoverError::invalid)
    }

    pub(crate) fn add_descriptor(&mut self, descriptor: impl AsFd) -> Result<Slot, HandoverError> {
        self.descriptors.push(descriptor.as_fd().try_clone_to_owned()?);
        Ok(Slot(self.descriptors.len() - 1))
    }

    pub(crate) fn descriptor(&self, Slot(index): Slot) -> Result<OwnedFd, HandoverError> {
        Ok(entry(&self.descriptors, index)?.try_clone()?)
    }
}

/// The entry of a table that the state refers to.
pub(crate) fn entry<T>(table: &[T], index: usize) -> Result<&T, HandoverError> {
    table.get(index).ok_or_else(|| HandoverError::invalid("an index is out of range"))
}

/// The time since the machine booted. Unlike an `Instant`, it means the same in both processes.
pub(crate) fn boot_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default()
}
