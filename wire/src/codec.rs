//! Encodes messages, log entries and records in the lowest protocol version that holds them.
//!
//! ```text
//! version 3:  postcard
//! later:      ten bytes 0xFF | version u16 LE | postcard
//! ```
//!
//! No message of version 3 begins with that marker, because each begins with a tag or a varint, and the marker is
//! neither. A stored record has a format number already. It uses [`encode_body`], and puts the version there.
//!
//! 1. The bytes depend only on the value. A value whose new fields are all defaults has the bytes of version 3
//!    (`default_fields_keep_the_old_bytes`).
//! 2. No encoder drops a field. Plain postcard fails on a value that needs a later version
//!    (`plain_postcard_drops_no_field`).
//! 3. A decoder rejects a version that this program does not speak (`later_version_is_rejected`).

use std::convert::Infallible;

use postcard::{DeserializerError, SerializerError, UnexpectedEnd};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use crate::version::context::in_version;
use crate::version::context::take_required;
use crate::version::{FORMAT_BASE, PROTOCOL_VERSION};

const MARKER: [u8; 10] = [0xFF; 10];

type EncodeError = SerializerError<Infallible, Infallible>;

/// Why a value cannot be encoded or decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    /// The bytes are not a value of the type.
    #[error(transparent)]
    Invalid(#[from] DeserializerError<UnexpectedEnd, Infallible>),
    /// The value cannot be encoded.
    #[error(transparent)]
    Unencodable(#[from] EncodeError),
    /// Bytes follow the value.
    #[error("{0} trailing bytes")]
    Trailing(usize),
    /// A later release has written the bytes.
    #[error("it has protocol version {0}, and this program speaks {PROTOCOL_VERSION}; use the newer program")]
    Newer(u16),
}

/// Repeats `attempt` in the version that a field asks for, until it ends for another reason.
fn in_lowest_version<R>(
    mut attempt: impl FnMut(u16) -> Result<R, EncodeError>,
) -> Result<(R, u16), CodecError> {
    let mut version = FORMAT_BASE;
    loop {
        match in_version(version, || attempt(version)) {
            Ok(encoded) => return Ok((encoded, version)),
            Err(error) => match take_required() {
                required if required > version => version = required,
                _ => return Err(error.into()),
            },
        }
    }
}

/// Encodes a message or a log entry.
///
/// # Errors
/// The value's `Serialize` fails.
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Result<Vec<u8>, CodecError> {
    let head = |version: u16| match version {
        FORMAT_BASE => Vec::new(),
        later => [&MARKER[..], &later.to_le_bytes()].concat(),
    };
    encode_body(value, head).map(|(bytes, _)| bytes)
}

/// Encodes a value without the marker, after the bytes that `head` makes for its version. Returns the version too.
///
/// # Errors
/// The value's `Serialize` fails.
pub fn encode_body<T: Serialize + ?Sized>(
    value: &T,
    head: impl Fn(u16) -> Vec<u8>,
) -> Result<(Vec<u8>, u16), CodecError> {
    in_lowest_version(|version| {
        let mut bytes = head(version);
        postcard::to_extend(value, &mut bytes).map(|()| bytes)
    })
}

/// The lowest version that holds a value.
///
/// # Errors
/// The value's `Serialize` fails.
pub fn version_of<T: Serialize + ?Sized>(value: &T) -> Result<u16, CodecError> {
    in_lowest_version(|_| postcard::serialized_size(value)).map(|(_, version)| version)
}

/// Splits the result of [`encode`] into its version and its body.
pub fn split(bytes: &[u8]) -> (u16, &[u8]) {
    match bytes.strip_prefix(&MARKER).and_then(<[u8]>::split_first_chunk) {
        Some((version, body)) => (u16::from_le_bytes(*version), body),
        None => (FORMAT_BASE, bytes),
    }
}

/// Decodes the result of [`encode`].
///
/// # Errors
/// The bytes are invalid, have a later version, or continue after the value.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    let (version, body) = split(bytes);
    decode_body(version, body)
}

/// Decodes the result of [`encode_body`], without its head.
///
/// # Errors
/// The bytes are invalid, have a later version, or continue after the value.
pub fn decode_body<T: DeserializeOwned>(version: u16, body: &[u8]) -> Result<T, CodecError> {
    match take_body(version, body)? {
        (value, []) => Ok(value),
        (_, rest) => Err(CodecError::Trailing(rest.len())),
    }
}

/// Like [`decode_body`], but returns the bytes that follow the value.
///
/// # Errors
/// The bytes are invalid, or have a later version.
pub fn take_body<T: DeserializeOwned>(version: u16, body: &[u8]) -> Result<(T, &[u8]), CodecError> {
    if version > PROTOCOL_VERSION {
        return Err(CodecError::Newer(version));
    }
    Ok(in_version(version, || postcard::take_from_bytes(body))?)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde::Deserialize;

    use super::*;
    use crate::version::{Added, Since};

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Old {
        Put { size: u32, mode: u32 },
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum New {
        Put { size: u32, owner: Since<4, Option<u32>>, mode: u32 },
        Seal(Added<4, ()>),
    }

    fn put(owner: Option<u32>) -> New {
        New::Put { size: 300, owner: Since(owner), mode: 7 }
    }

    #[test]
    fn default_fields_keep_the_old_bytes() {
        let old = postcard::to_vec(&Old::Put { size: 300, mode: 7 }).unwrap();
        assert_eq!(encode(&put(None)).unwrap(), old);
        assert_eq!(decode(&old), Ok(put(None)));
        assert_eq!(version_of(&put(None)), Ok(3));
    }

    #[test]
    fn new_field_or_variant_marks_the_whole_value() {
        for new in [put(Some(9)), New::Seal(Added(()))] {
            let value = vec![put(None), new, put(None)];
            let bytes = encode(&value).unwrap();
            assert_eq!(bytes[..12], [0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 4, 0]);
            assert_eq!(version_of(&value), Ok(4));
            assert!(postcard::from_bytes::<Vec<Old>>(&bytes).is_err(), "an old program misreads it");
            assert!(postcard::from_bytes::<u64>(&bytes).is_err(), "the marker is a valid varint");
            assert_eq!(decode(&bytes), Ok(value));
        }
        assert_eq!(encode(&put(Some(9))).unwrap()[12..], [0, 0xac, 2, 1, 9, 7]);
    }

    #[test]
    fn plain_postcard_drops_no_field() {
        assert!(postcard::to_vec(&put(Some(9))).is_err());
        assert!(postcard::to_vec(&New::Seal(Added(()))).is_err());
        // The failure leaves nothing behind for the next value.
        assert_eq!(version_of(&put(None)), Ok(3));
    }

    #[test]
    fn later_version_is_rejected() {
        let mut bytes = encode(&put(Some(9))).unwrap();
        bytes[10..12].copy_from_slice(&(PROTOCOL_VERSION + 1).to_le_bytes());
        assert_eq!(decode::<New>(&bytes), Err(CodecError::Newer(PROTOCOL_VERSION + 1)));
    }

    #[test]
    fn trailing_bytes_are_rejected() {
        let bytes = [encode(&put(None)).unwrap(), vec![0]].concat();
        assert_eq!(decode::<New>(&bytes), Err(CodecError::Trailing(1)));
    }
}
