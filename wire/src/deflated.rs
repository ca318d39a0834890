//! For `#[serde(with)]`: a list in a header whose entries are much alike travels as DEFLATE (RFC 1951) of its postcard.
//!
//! 1. Short ones, and those that would gain nothing, travel as they are (`lists_come_back_and_never_grow`).
//! 2. None is longer than a header may be, however short it travels (`a_list_that_is_too_long_is_refused_on_both_sides`).

use bytes::Bytes;
use miniz_oxide::deflate::compress_to_vec;
use miniz_oxide::inflate::decompress_to_vec_with_limit;
use serde::de::{DeserializeOwned, Error as _};
use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::frame::MAX_HEADER_BYTES;

/// Fewer bytes are not worth setting up a compressor.
const LEAST_BYTES: usize = 200;
/// Of 10. Entries resemble their neighbours, so there is no need to search far.
const LEVEL: u8 = 4;

#[derive(Serialize, Deserialize)]
enum Form<T> {
    Plain(T),
    Deflated(Bytes),
}

pub fn serialize<T: Serialize, S: Serializer>(list: &T, to: S) -> Result<S::Ok, S::Error> {
    let plain = postcard::to_stdvec(list).map_err(S::Error::custom)?;
    let deflated =
        (LEAST_BYTES..=MAX_HEADER_BYTES).contains(&plain.len()).then(|| compress_to_vec(&plain, LEVEL));
    // Its length travels too, in three bytes at most.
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
        /// Rule 1, but for the byte that tells the form. What is cut off is refused.
        #[test]
        fn lists_come_back_and_never_grow(entry in prop::collection::vec(any::<u8>(), 0..400), times in 1usize..9) {
            let header = Header(entry.repeat(times));
            let bytes = postcard::to_stdvec(&header).unwrap();
            prop_assert!(bytes.len() <= 1 + postcard::to_stdvec(&header.0).unwrap().len());
            prop_assert!(bytes.len() <= entry.len() + LEAST_BYTES);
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

    /// Rule 2.
    #[test]
    fn a_list_that_is_too_long_is_refused_on_both_sides() {
        let header = Header(vec![0; MAX_HEADER_BYTES]);
        assert!(Frame::new(postcard::to_stdvec(&header).unwrap()).check().is_err());
        let bomb =
            Form::<()>::Deflated(compress_to_vec(&postcard::to_stdvec(&header.0).unwrap(), LEVEL).into());
        assert!(postcard::from_bytes::<Header>(&postcard::to_stdvec(&bomb).unwrap()).is_err());
    }
}
