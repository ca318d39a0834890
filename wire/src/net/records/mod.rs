//! The record layer of TLS 1.3 (RFC 8446, section 5). It takes over after the handshake, as kernel TLS does.
//!
//! rustls performs the handshake and verifies certificates, and AWS-LC provides the ciphers. This module only frames
//! and numbers records. It encrypts from the sender's memory and decrypts into the receiver's, with many records per
//! system call. `docs/internals/network.md` gives the reasons.
//!
//! 1. The bytes on the wire are standard TLS 1.3 (`interoperates_with_rustls`).
//! 2. The reader returns data only from the peer's next authentic record, and nothing after an invalid record
//!    (`mangled_records_give_no_wrong_byte`).
//! 3. The writer uses each sequence number once per key, and replaces the key long before its limit
//!    (`keys_are_replaced_in_time`).
//! 4. An idle connection holds no record buffer (`idle_connection_holds_no_buffer`).

mod handover;
mod keys;
mod open;
mod seal;
#[cfg(test)]
pub(crate) mod tests;

pub(crate) use handover::{ByRecord, Secrets, take_over};
pub(crate) use open::Opener;
pub(crate) use seal::Sealer;

/// A record's head: type, version, and the length of the rest.
const HEAD_BYTES: usize = 5;
/// The longest content of a record.
const CONTENT_BYTES: usize = 16 << 10;
/// The tag length of both ciphers.
const TAG_BYTES: usize = 16;
/// The bytes after the content: its type and the tag.
const TAIL_BYTES: usize = 1 + TAG_BYTES;
/// The size of a full record.
const RECORD_BYTES: usize = HEAD_BYTES + CONTENT_BYTES + TAIL_BYTES;
/// The size of one system call: as many full records as fit into four of the kernel's largest packets.
const BUFFER_BYTES: usize = 15 * RECORD_BYTES;

/// Content types.
const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;
const DATA: u8 = 23;

/// The alert that ends a stream normally.
const CLOSE_NOTIFY: [u8; 2] = [1, 0];
/// The message after which the sender uses its next key.
const KEY_UPDATE: [u8; 5] = [24, 0, 0, 1, 0];
/// The same message, which also asks the peer to update its key.
const KEY_UPDATE_REQUESTED: [u8; 5] = [24, 0, 0, 1, 1];

/// The number of bytes that follow a head.
fn length_of(head: &[u8; HEAD_BYTES]) -> usize {
    u16::from_be_bytes([head[3], head[4]]).into()
}

/// The head of a record with `length` encrypted bytes, which must be below 65,536.
fn head_of(length: usize) -> [u8; HEAD_BYTES] {
    let [high, low] = (length as u16).to_be_bytes();
    [DATA, 3, 3, high, low]
}

fn invalid(why: &str) -> std::io::Error {
    std::io::Error::new(std::io::ErrorKind::InvalidData, format!("TLS: {why}"))
}
