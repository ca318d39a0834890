//! The socket between the old process and its successor. All calls block.
//!
//! ```text
//! three lengths, each a u64 LE | JSON | attached bytes | one byte for each batch of descriptors
//! ```
//!
//! 1. A message arrives with all its attachments, or not at all (`descriptors_arrive_in_order`).
//! 2. The peer cannot delay a call past its deadline (`a_silent_or_dead_peer_is_an_error`).

use std::io::{IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::saved::{Attachments, HandoverError};

/// The most descriptors in one call. The kernel allows 253.
const BATCH: usize = 250;
/// The limit on each length of a message. It only keeps garbage from being taken for a length.
const MAX_BYTES: u64 = 1 << 32;

/// A time limit, and the event that it is for.
#[derive(Debug, Clone, Copy)]
pub(super) struct Deadline(pub(super) Instant, pub(super) &'static str);

#[derive(Debug)]
pub(super) struct Channel(pub(super) UnixStream);

fn time_left(deadline: Option<Deadline>) -> Result<Option<Duration>, HandoverError> {
    let left = |Deadline(at, awaited)| {
        let left = at.saturating_duration_since(Instant::now());
        if left.is_zero() { Err(HandoverError::Timeout(awaited)) } else { Ok(left) }
    };
    deadline.map(left).transpose()
}

/// The bytes that a call has moved. They are 0 if it has to be repeated.
fn progress(result: Result<usize, Errno>) -> Result<usize, HandoverError> {
    match result {
        Ok(0) | Err(Errno::PIPE | Errno::CONNRESET) => Err(HandoverError::Ended),
        Ok(bytes) => Ok(bytes),
        Err(Errno::INTR | Errno::AGAIN) => Ok(0),
        Err(error) => Err(std::io::Error::from(error).into()),
    }
}

impl Channel {
    pub(super) fn send(
        &self,
        message: &impl Serialize,
        deadline: Option<Deadline>,
    ) -> Result<(), HandoverError> {
        self.send_with(message, &Attachments::default(), deadline)
    }

    pub(super) fn send_with(
        &self,
        message: &impl Serialize,
        Attachments { bytes, descriptors }: &Attachments,
        deadline: Option<Deadline>,
    ) -> Result<(), HandoverError> {
        let json = serde_json::to_vec(message).map_err(HandoverError::invalid)?;
        let lengths = [json.len(), bytes.len(), descriptors.len()].map(|len| (len as u64).to_le_bytes());
        self.write(&[lengths.as_flattened(), &json].concat(), &[], deadline)?;
        self.write(bytes, &[], deadline)?;
        for batch in descriptors.chunks(BATCH) {
            self.write(&[0], &Vec::from_iter(batch.iter().map(AsFd::as_fd)), deadline)?;
        }
        Ok(())
    }

    /// With descriptors, `bytes` is one byte.
    fn write(
        &self,
        mut bytes: &[u8],
        descriptors: &[BorrowedFd<'_>],
        deadline: Option<Deadline>,
    ) -> Result<(), HandoverError> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(BATCH))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if !descriptors.is_empty() && !control.push(SendAncillaryMessage::ScmRights(descriptors)) {
            return Err(HandoverError::invalid("too many descriptors"));
        }
        while !bytes.is_empty() {
            self.0.set_write_timeout(time_left(deadline)?)?;
            bytes = &bytes
                [progress(sendmsg(&self.0, &[IoSlice::new(bytes)], &mut control, SendFlags::NOSIGNAL))?..];
        }
        Ok(())
    }

    pub(super) fn receive<T: DeserializeOwned>(
        &self,
        deadline: Option<Deadline>,
    ) -> Result<(T, Attachments), HandoverError> {
        let mut descriptors = Vec::new();
        let mut length = || {
            let mut field = [0; 8];
            self.read(&mut field, &mut descriptors, deadline)?;
            let length = Some(u64::from_le_bytes(field)).filter(|length| *length < MAX_BYTES);
            length.map(|length| length as usize).ok_or_else(|| HandoverError::invalid("it is too long"))
        };
        let (json, bytes, count) = (length()?, length()?, length()?);
        let mut parts = [json, bytes, count.div_ceil(BATCH)].map(|length| vec![0; length]);
        for part in &mut parts {
            self.read(part, &mut descriptors, deadline)?;
        }
        if descriptors.len() != count {
            return Err(HandoverError::invalid("descriptors are missing; raise the limit on open files"));
        }
        let [json, bytes, _] = parts;
        Ok((
            serde_json::from_slice(&json).map_err(HandoverError::invalid)?,
            Attachments { bytes, descriptors },
        ))
    }

    fn read(
        &self,
        buffer: &mut [u8],
        descriptors: &mut Vec<OwnedFd>,
        deadline: Option<Deadline>,
    ) -> Result<(), HandoverError> {
        let mut filled = 0;
        while filled < buffer.len() {
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(BATCH))];
            let mut control = RecvAncillaryBuffer::new(&mut space);
            self.0.set_read_timeout(time_left(deadline)?)?;
            let rest = &mut [IoSliceMut::new(&mut buffer[filled..])];
            let received = recvmsg(&self.0, rest, &mut control, RecvFlags::CMSG_CLOEXEC);
            filled += progress(received.map(|received| received.bytes))?;
            for message in control.drain() {
                if let RecvAncillaryMessage::ScmRights(batch) = message {
                    descriptors.extend(batch);
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::Write;

    use super::*;

    fn pair() -> (Channel, Channel) {
        let (one, other) = UnixStream::pair().unwrap();
        (Channel(one), Channel(other))
    }

    #[test]
    fn descriptors_arrive_in_order() {
        let (sender, receiver) = pair();
        let files = [tempfile::tempfile().unwrap(), tempfile::tempfile().unwrap()];
        let mut sent = Attachments { bytes: vec![7; 1 << 20], descriptors: Vec::new() };
        for index in 0..=BATCH {
            sent.add_descriptor(&files[usize::from(index % 3 == 1)]).unwrap();
        }
        let (text, received): (String, _) = std::thread::scope(|scope| {
            scope.spawn(|| sender.send_with(&"state", &sent, None).unwrap());
            receiver.receive(None).unwrap()
        });
        let inodes = |of: &Attachments| {
            Vec::from_iter(of.descriptors.iter().map(|fd| rustix::fs::fstat(fd).unwrap().st_ino))
        };
        assert!(text == "state" && received.bytes == sent.bytes);
        assert_eq!(inodes(&received), inodes(&sent));
    }

    #[test]
    fn a_silent_or_dead_peer_is_an_error() {
        let (channel, peer) = pair();
        let soon = || Some(Deadline(Instant::now() + Duration::from_millis(20), "it"));
        assert!(matches!(channel.receive::<String>(soon()), Err(HandoverError::Timeout("it"))));
        assert!(matches!(channel.send(&"x".repeat(4 << 20), soon()), Err(HandoverError::Timeout("it"))));
        (&peer.0).write_all(b"usage: another program").unwrap();
        assert!(matches!(channel.receive::<String>(None), Err(HandoverError::Invalid(_))));
        drop(peer);
        assert!(matches!(channel.send(&"x", None), Err(HandoverError::Ended)));
    }
}
