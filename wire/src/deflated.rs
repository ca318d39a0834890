//! A module for `#[serde(with)]` that compresses a list of similar entries in a header, with DEFLATE (RFC 1951).
//!
//! 1. A list that is short or incompressible is sent uncompressed (`lists_round_trip_and_never_grow`).
//! 2. No list may exceed the header limit, however well it compresses (`oversize_list_is_rejected_on_both_sides`).

use bytes::Bytes;
use miniz_oxide::deflate::compress_to_vec;
use miniz_oxide::inflate::decompress_to_vec_with_limit;
use serde::de::{DeserializeOwned, Error as _};
use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::frame::MAX_HEADER_BYTES;

/// A shorter list is not worth setting up a compressor.
const MIN_BYTES: usize = 200;
/// The compression level, out of 10. Entries resemble their neighbours, so a short search is enough.
const LEVEL: u8 = 4;

#[derive(Serialize, Deserialize)]
enum Form<T> {
    Plain(T),
    Deflated(Bytes),
}

pub fn serialize<T: Serialize, S: Serializer>(list: &T, to: S) -> Result<S::Ok, S::Error> {
    let plain = postcard::to_vec(list).map_err(S::Error::custom)?;
    let deflated =
        (MIN_BYTES..=MAX_HEADER_BYTES).contains(&plain.len()).then(|| compress_to_vec(&plain, LEVEL));
    // The length prefix of the compressed bytes takes at most three bytes.
    let shorter = deflated.filter(|deflated| deflated.len() + 3 < plain.len());
    shorter.map_or(Form::Plain(list), |deflated| Form::Deflated(deflated.into())).serialize(to)
}

pub fn deserialize<'de, T: DeserializeOwned, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
    match Form::deserialize(from)? {
        Form::Plain(list) => Ok(list),
        Form::Deflated(bytes) => {
            let plain = decompress_to_vec_with_limit(&bytes, MAX_HEADER_BYTES).map_err(D::Error::custom)?;
            postcard::from_bytes(&plain).map_err(D::Error::custom)
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::frame::Frame;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Header(#[serde(with = "super")] Vec<u8>);

    proptest! {
        /// Invariant 1, except for the byte that selects the form. A truncated list is rejected.
        #[test]
        fn lists_round_trip_and_never_grow(entry in prop::collection::vec(any::<u8>(), 0..400), times in 1usize..9) {
            let header = Header(entry.repeat(times));
            let bytes = postcard::to_vec(&header).unwrap();
            prop_assert!(bytes.len() <= 1 + postcard::to_vec(&header.0).unwrap().len());
            prop_assert!(bytes.len() <= entry.len() + MIN_BYTES);
            prop_assert!(postcard::from_bytes::<Header>(&bytes[..bytes.len() - 1]).is_err());
            prop_assert_eq!(postcard::from_bytes(&bytes), Ok(header));
        }
    }

    /// The second is a stored block of RFC 1951.
    #[test]
    fn both_forms_are_golden() {
        for bytes in [&[0, 1, 7][..], &[1, 7, 1, 2, 0, 253, 255, 1, 7]] {
            assert_eq!(postcard::from_bytes(bytes), Ok(Header(vec![7])));
        }
    }

    /// Invariant 2.
    #[test]
    fn oversize_list_is_rejected_on_both_sides() {
        let header = Header(vec![0; MAX_HEADER_BYTES]);
        assert!(Frame::new(postcard::to_vec(&header).unwrap()).check().is_err());
        let bomb = Form::<()>::Deflated(compress_to_vec(&postcard::to_vec(&header.0).unwrap(), LEVEL).into());
        assert!(postcard::from_bytes::<Header>(&postcard::to_vec(&bomb).unwrap()).is_err());
    }
}
