//! What a server and the hub send to each other.

use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::{Deserialize, Serialize};

/// The most data that the ranks of a step may exchange at once, and the most that PMI stores.
pub const DATA_BYTES_MAX: usize = 256 << 20;
/// The most content in one [`Message`].
const PIECE_BYTES_MAX: usize = 1 << 20;

/// Identifies a collective exchange. Exchanges of the same kind complete in the order of their start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fence {
    /// Of all ranks, in PMI-1 or PMI-2.
    Pmi,
    /// Of these ranks in PMIx, in ascending order. The empty list means all.
    Pmix(Vec<u32>),
}

/// The encoding has no names, and `srun` may be of another release than a server. So only append variants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Content {
    /// The first task of the host has started its MPI program of this number. A script may run several in turn.
    Started { program: u32 },
    /// The task is about to be reported as ended, and has finalized this many programs.
    Finished { rank: u32, programs: u32 },
    /// To the hub: the host's ranks have arrived with this data. From the hub: all have, and this is the data of all.
    Fence { fence: Fence, data: Vec<u8> },
    /// The host `asker` needs the PMIx data of a rank.
    Fetch { rank: u32, asker: usize },
    /// The answer to `Fetch`, with the status from libpmix.
    Fetched { rank: u32, asker: usize, status: i32, data: Vec<u8> },
    /// The step must end.
    Abort { code: i32, text: String },
}

/// A piece of what a server and the hub send to each other. It has under 1.5 MiB in JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    base64: Arc<str>,
    is_last: bool,
}

impl Content {
    #[expect(clippy::expect_used, reason = "postcard fails only at a sequence of unknown length")]
    pub fn messages(&self) -> Vec<Message> {
        let bytes = postcard::to_vec(self).expect("every length is known");
        let count = bytes.len().div_ceil(PIECE_BYTES_MAX);
        let message = |(piece, number): (&[u8], usize)| Message {
            base64: BASE64_STANDARD.encode(piece).into(),
            is_last: number == count,
        };
        bytes.chunks(PIECE_BYTES_MAX).zip(1..).map(message).collect()
    }
}

pub fn too_much_data() -> String {
    format!("the MPI program exchanges more than {} MiB through srun", DATA_BYTES_MAX >> 20)
}

/// Joins the messages of one sender.
#[derive(Debug, Default, Clone)]
pub struct Assembler(Vec<u8>);

impl Assembler {
    /// Returns the content with its last message.
    pub fn add(&mut self, message: &Message) -> Result<Option<Content>, String> {
        let damaged = |error: &dyn std::error::Error| format!("a message for MPI cannot be read: {error}");
        let mut bytes = std::mem::take(&mut self.0);
        BASE64_STANDARD.decode_vec(&*message.base64, &mut bytes).map_err(|error| damaged(&error))?;
        if bytes.len() > DATA_BYTES_MAX + PIECE_BYTES_MAX {
            return Err(too_much_data());
        }
        if !message.is_last {
            self.0 = bytes;
            return Ok(None);
        }
        postcard::from_bytes(&bytes).map(Some).map_err(|error| damaged(&error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_content_travels_in_small_messages() {
        let content = Content::Fence { fence: Fence::Pmi, data: vec![7; 2 * PIECE_BYTES_MAX] };
        let messages = content.messages();
        assert!(messages.iter().all(|message| message.base64.len() < 3 << 19));
        let mut assembler = Assembler::default();
        let results: Vec<_> = messages.iter().map(|message| assembler.add(message)).collect();
        assert!(results == [Ok(None), Ok(None), Ok(Some(content))]);
    }

    #[test]
    fn damaged_and_oversized_content_is_an_error() {
        for text in ["?", "/w==", ""] {
            let result = Assembler::default().add(&Message { base64: text.into(), is_last: true });
            assert!(result.is_err_and(|error| error.contains("cannot be read")), "{text}");
        }
        let mut full = Assembler(vec![0; DATA_BYTES_MAX + PIECE_BYTES_MAX]);
        assert_eq!(full.add(&Message { base64: "AAAA".into(), is_last: false }), Err(too_much_data()));
    }
}
