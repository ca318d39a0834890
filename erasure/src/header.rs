//! The first block of a fragment. All fragments of a stripe have the same one, so any of them can repair it. The index of
//! a fragment's chunk gives its position.
//!
//! ```text
//! "BYFRAG" | format u8 | codec u8 | k u8 | m u8 | group count u8 | count of replaced layers u16 | piece size u32
//! | layer size u64 | stripe u64 | data number u64 | file u64 | groups, u32 each | replaced data numbers, u64 each
//! | BLAKE3 of each of the k+m pieces | zeros | BLAKE3 of all before, in the last 32 bytes
//! ```
//! Numbers are little-endian.
//!
//! 1. Only an intact header with a valid layout is decoded (`damaged_header_is_rejected`).

use wire::coded::{Code, CodedLayout, HEADER_BYTES};
use wire::id::{GroupId, Ino};

use crate::error::Error;

const MAGIC: &[u8; 6] = b"BYFRAG";
const FORMAT: u8 = 1;
/// The code of [`crate::codec`].
const CODEC: u8 = 1;
const HASH_BYTES: usize = blake3::OUT_LEN;
/// The bytes before the header's own hash.
const BODY_BYTES: usize = HEADER_BYTES as usize - HASH_BYTES;
/// A header names at most this many replaced layers.
const MAX_REPLACED: usize = 256;

/// The layer to which a stripe belongs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Origin {
    /// Its data number.
    pub data: Ino,
    /// Its layout.
    pub layout: CodedLayout,
    /// The file for which it was converted.
    pub file: Ino,
    /// The data numbers of the layers that it has replaced, from the top. A header has the first 256.
    pub replaces: Vec<Ino>,
}

/// The description of a stripe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Header {
    /// The layer.
    pub origin: Origin,
    /// The number of the stripe in the layer.
    pub stripe: u64,
    /// The hash of the piece at each position.
    pub(crate) hashes: Vec<[u8; HASH_BYTES]>,
}

/// The bytes of a header that are still to be read.
struct Fields<'a>(&'a [u8]);

impl Fields<'_> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (field, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*field)
    }

    fn number(&mut self) -> Option<u64> {
        self.take().map(u64::from_le_bytes)
    }

    fn header(&mut self) -> Option<Header> {
        let ([data, parity, groups], replaced) = (self.take::<3>()?, u16::from_le_bytes(self.take()?));
        let (code, piece_bytes) = (Code { data, parity }, u32::from_le_bytes(self.take()?));
        let (size, stripe, data, file) = (self.number()?, self.number()?, self.number()?, self.number()?);
        let groups = (0..groups).map(|_| self.take().map(u32::from_le_bytes).map(GroupId));
        let layout = CodedLayout::from_parts(code, size, piece_bytes, &groups.collect::<Option<Vec<_>>>()?)?;
        let replaces = (0..replaced).map(|_| self.number().map(Ino)).collect::<Option<_>>()?;
        let hashes = (0..code.width()).map(|_| self.take()).collect::<Option<_>>()?;
        let origin = Origin { data: Ino(data), layout, file: Ino(file), replaces };
        (stripe < layout.stripes()).then_some(Header { origin, stripe, hashes })
    }
}

impl Header {
    /// The block.
    pub fn encode(&self) -> Vec<u8> {
        let Origin { data, layout, file, replaces } = &self.origin;
        let replaces = &replaces[..replaces.len().min(MAX_REPLACED)];
        let mut block = MAGIC.to_vec();
        block.extend([FORMAT, CODEC, layout.code.data, layout.code.parity, layout.groups().len() as u8]);
        block.extend((replaces.len() as u16).to_le_bytes());
        block.extend(layout.piece_bytes.to_le_bytes());
        block.extend([layout.size, self.stripe, data.0, file.0].into_iter().flat_map(u64::to_le_bytes));
        block.extend(layout.groups().iter().flat_map(|group| group.0.to_le_bytes()));
        block.extend(replaces.iter().flat_map(|replaced| replaced.0.to_le_bytes()));
        block.extend(self.hashes.as_flattened());
        block.resize(BODY_BYTES, 0);
        let hash = blake3::hash(&block);
        block.extend(hash.as_bytes());
        block
    }

    /// Reads the header at the start of a fragment.
    ///
    /// # Errors
    /// [`Error::NoHeader`] and [`Error::NewerFormat`].
    pub fn decode(fragment: &[u8]) -> Result<Header, Error> {
        let block = fragment.get(..HEADER_BYTES as usize).filter(|block| block.starts_with(MAGIC));
        let (body, hash) = block.ok_or(Error::NoHeader)?.split_at(BODY_BYTES);
        if blake3::hash(body).as_bytes() != hash {
            return Err(Error::NoHeader);
        }
        let mut fields = Fields(&body[MAGIC.len()..]);
        match fields.take::<2>().ok_or(Error::NoHeader)? {
            [FORMAT, CODEC] => fields.header().ok_or(Error::NoHeader),
            [format, codec] => Err(Error::NewerFormat { format, codec }),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::coded::{MAX_DATA, MAX_GROUPS, MAX_PARITY};

    use super::*;

    fn header() -> Header {
        let groups = [GroupId(3), GroupId(0x0102)];
        let layout = CodedLayout::new(Code { data: 2, parity: 1 }, 12 << 20, &groups).unwrap();
        let origin = Origin { data: Ino(0x0a0b), layout, file: Ino(7), replaces: vec![Ino(9)] };
        Header { origin, stripe: 1, hashes: vec![[0xaa; 32], [0xbb; 32], [0xcc; 32]] }
    }

    fn sealed(mut body: Vec<u8>) -> Vec<u8> {
        body.resize(BODY_BYTES, 0);
        [&body[..], &blake3::hash(&body).as_bytes()[..]].concat()
    }

    /// A failure means that stored fragments can no longer be read.
    #[test]
    fn header_is_pinned() {
        let fields: [&[u8]; 8] = [
            b"BYFRAG\x01\x01\x02\x01\x02\x01\0\0\0\x30\0",
            b"\0\0\xc0\0\0\0\0\0\x01\0\0\0\0\0\0\0",
            b"\x0b\x0a\0\0\0\0\0\0\x07\0\0\0\0\0\0\0",
            b"\x03\0\0\0\x02\x01\0\0",
            b"\x09\0\0\0\0\0\0\0",
            &[0xaa; 32],
            &[0xbb; 32],
            &[0xcc; 32],
        ];
        let block = sealed(fields.concat());
        assert_eq!((block.len(), header().encode()), (4096, block.clone()));
        assert_eq!(Header::decode(&block), Ok(header()));
    }

    #[test]
    fn largest_header_fits_its_block() {
        let code = Code { data: MAX_DATA, parity: MAX_PARITY };
        let layout = CodedLayout::new(code, 1 << 50, &[GroupId(1); MAX_GROUPS]).unwrap();
        let origin = Origin { layout, replaces: (0..512).map(Ino).collect(), ..header().origin };
        let mut largest = Header { origin, stripe: 5, hashes: vec![[0xff; 32]; code.width()] };
        let decoded = Header::decode(&largest.encode());
        largest.origin.replaces.truncate(MAX_REPLACED);
        assert_eq!(decoded, Ok(largest));
    }

    #[test]
    fn damaged_header_is_rejected() {
        let block = header().encode();
        let changed = |at: usize, byte: u8| [&block[..at], &[byte][..], &block[at + 1..]].concat();
        for at in [0, 8, 60, 3000, 4095] {
            assert_eq!(Header::decode(&changed(at, !block[at])), Err(Error::NoHeader));
        }
        assert_eq!(Header::decode(&block[..4095]), Err(Error::NoHeader));
        // The code, the number of groups, the number of replaced layers, the piece size and the stripe.
        for (at, byte) in [(8, 0), (10, 9), (12, 0xff), (13, 1), (25, 2)] {
            assert_eq!(Header::decode(&sealed(changed(at, byte))), Err(Error::NoHeader), "{at}");
        }
        assert_eq!(Header::decode(&sealed(changed(6, 2))), Err(Error::NewerFormat { format: 2, codec: 1 }));
    }
}
