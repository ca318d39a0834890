//! The records of TLS 1.3 (RFC 8446, section 5) once the handshake is done, as the kernel's TLS takes them over where there is one.
//!
//! rustls shakes hands and judges certificates, AWS-LC has the ciphers; here records are only cut and numbered. They are encrypted out of the
//! sender's memory and decrypted into the receiver's, many to a system call. Why: `docs/internals/network.md`.
//!
//! 1. What is on the wire is TLS 1.3: rustls at the other end can't tell (`rustls_understands_and_is_understood`).
//! 2. No byte is handed out of a record that is not the next one the peer has sealed, and none after such a record
//!    (`mangled_records_give_no_wrong_byte`).
//! 3. A key seals under each number once, and is replaced long before it is worn out (`keys_are_replaced_in_time`).
//! 4. A connection that rests holds no memory for records (`who_rests_holds_no_buffer`).

mod handover;
mod keys;
mod open;
mod seal;
#[cfg(test)]
mod tests;

pub(crate) use handover::{ByRecord, Secrets, take_over};
pub(crate) use open::Opener;
pub(crate) use seal::Sealer;

/// Type, version, and the length of the rest.
const HEAD_BYTES: usize = 5;
/// Most content of a record.
const CONTENT_BYTES: usize = 16 << 10;
/// Of both ciphers.
const TAG_BYTES: usize = 16;
/// What follows the content: its type, and the tag.
const TAIL_BYTES: usize = 1 + TAG_BYTES;
/// Of a full record.
const RECORD_BYTES: usize = HEAD_BYTES + CONTENT_BYTES + TAIL_BYTES;
/// For one system call: as many full records as fit into four of the kernel's largest packets.
const BUFFER_BYTES: usize = 15 * RECORD_BYTES;

/// Types of content.
const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;
const DATA: u8 = 23;

/// The alert that ends a stream in good order.
const CLOSE_NOTIFY: [u8; 2] = [1, 0];
/// The message after which records are sealed with the next key,
const KEY_UPDATE: [u8; 5] = [24, 0, 0, 1, 0];
/// and the one that asks the same of the other end.
const KEY_UPDATE_REQUESTED: [u8; 5] = [24, 0, 0, 1, 1];

/// How many bytes follow a head.
fn length_of(head: &[u8; HEAD_BYTES]) -> usize {
    u16::from_be_bytes([head[3], head[4]]).into()
}

/// The head of so many sealed bytes, which are fewer than 64 Ki.
fn head_of(length: usize) -> [u8; HEAD_BYTES] {
    let [high, low] = (length as u16).to_be_bytes();
    [DATA, 3, 3, high, low]
}

fn invalid(why: &str) -> std::io::Error {
    std::io::Error::new(std::io::ErrorKind::InvalidData, format!("TLS: {why}"))
}
