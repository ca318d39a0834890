//! Whole stripes. Their header has the hash of each piece, so these functions need not trust the codec.

use wire::chunk::ChunkKey;
use wire::coded::{Code, HEADER_BYTES};

use crate::codec::{decode, encode};
use crate::error::Error;
use crate::header::{Header, Origin};

/// An encoded stripe.
#[derive(Debug)]
pub struct Stripe {
    /// The header of all its fragments.
    pub header: Header,
    /// The k data pieces, one after another.
    pub data: Vec<u8>,
    /// The parity pieces.
    pub parity: Vec<Vec<u8>>,
}

impl Stripe {
    /// Encodes the bytes of a layer that lie in this stripe. Zeros fill the stripe.
    ///
    /// # Errors
    /// The layout is invalid, or a stripe has fewer bytes.
    pub fn encode(origin: Origin, stripe: u64, mut data: Vec<u8>) -> Result<Stripe, Error> {
        let layout = origin.layout;
        if !layout.is_valid() || data.len() as u64 > layout.stripe_bytes() {
            return Err(Error::Pieces(layout.code));
        }
        data.resize(layout.stripe_bytes() as usize, 0);
        let pieces: Vec<&[u8]> = data.chunks(layout.piece_bytes as usize).collect();
        let parity = encode(layout.code, &pieces)?;
        let all = pieces.into_iter().chain(parity.iter().map(Vec::as_slice));
        let hashes = all.map(|piece| *blake3::hash(piece).as_bytes()).collect();
        Ok(Stripe { header: Header { origin, stripe, hashes }, data, parity })
    }

    /// The whole fragment at a position. It is empty if the code has no such position.
    pub fn fragment(&self, position: usize) -> Vec<u8> {
        let data = self.data.chunks(self.header.origin.layout.piece_bytes.max(1) as usize);
        let piece = data.chain(self.parity.iter().map(Vec::as_slice)).nth(position);
        piece.map_or_else(Vec::new, |piece| [&self.header.encode()[..], piece].concat())
    }
}

impl Header {
    /// The code.
    pub fn code(&self) -> Code {
        self.origin.layout.code
    }

    /// The chunk of the fragment at a position.
    pub fn key(&self, position: usize) -> ChunkKey {
        ChunkKey { ino: self.origin.data, index: self.code().chunk_of(self.stripe, position) }
    }

    /// The position of the fragment with this key, if it belongs to the stripe.
    pub fn position_of(&self, key: ChunkKey) -> Option<usize> {
        Some(self.code().fragment_of(key.index).1).filter(|position| self.key(*position) == key)
    }

    /// Whether this is the piece at a position.
    pub fn has_piece(&self, position: usize, piece: &[u8]) -> bool {
        self.hashes.get(position) == Some(blake3::hash(piece).as_bytes())
    }

    /// Checks a whole chunk as the fragment with this key, and returns its header.
    ///
    /// # Errors
    /// Its header is invalid or is that of another stripe, or its piece differs from the hash.
    pub fn of_fragment(key: ChunkKey, fragment: &[u8]) -> Result<Header, Error> {
        let header = Header::decode(fragment)?;
        let position = header.position_of(key).ok_or(Error::NoHeader)?;
        let is_intact = header.has_piece(position, &fragment[HEADER_BYTES as usize..]);
        if is_intact { Ok(header) } else { Err(Error::WrongPiece { position }) }
    }

    /// The piece at the position `wanted`, from k whole pieces with their positions.
    ///
    /// # Errors
    /// [`Error::WrongDecode`], and those of [`decode`].
    pub fn rebuild(&self, sources: &[(usize, &[u8])], wanted: usize) -> Result<Vec<u8>, Error> {
        let piece = decode(self.code(), sources, wanted)?;
        if self.has_piece(wanted, &piece) { Ok(piece) } else { Err(Error::WrongDecode { position: wanted }) }
    }

    /// Checks all k+m fragments of this stripe. It also decodes the first m pieces, which uses all the parity.
    ///
    /// # Errors
    /// The first defect.
    pub fn verify(&self, fragments: &[&[u8]]) -> Result<(), Error> {
        let (block, parity) = (self.encode(), usize::from(self.code().parity));
        let mut pieces = Vec::new();
        for position in 0..self.code().width() {
            let piece = fragments.get(position).and_then(|fragment| fragment.strip_prefix(&block[..]));
            let piece = piece.filter(|piece| self.has_piece(position, piece));
            pieces.push((position, piece.ok_or(Error::WrongPiece { position })?));
        }
        for &(position, piece) in &pieces[..parity] {
            if decode(self.code(), &pieces[parity..], position)? != piece {
                return Err(Error::WrongDecode { position });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::coded::CodedLayout;
    use wire::fuzz::Random;
    use wire::id::{GroupId, Ino};

    use super::*;

    fn stripe() -> Stripe {
        let layout = CodedLayout::new(Code { data: 4, parity: 2 }, 30_000, &[GroupId(1)]).unwrap();
        let origin = Origin { data: Ino(8), layout, file: Ino(7), replaces: vec![Ino(7)] };
        Stripe::encode(origin, 0, Random(1).bytes(30_000)).unwrap()
    }

    fn verify(header: &Header, fragments: &[Vec<u8>]) -> Result<(), Error> {
        header.verify(&fragments.iter().map(Vec::as_slice).collect::<Vec<_>>())
    }

    #[test]
    fn fragment_is_accepted_only_intact_and_in_its_place() {
        let (stripe, key) = (stripe(), |ino, index| ChunkKey { ino: Ino(ino), index });
        let mut fragments: Vec<_> = (0..6).map(|position| stripe.fragment(position)).collect();
        assert_eq!(verify(&stripe.header, &fragments), Ok(()));
        assert_eq!(verify(&stripe.header, &fragments[..5]), Err(Error::WrongPiece { position: 5 }));
        assert_eq!(Header::of_fragment(key(8, 4), &fragments[4]).as_ref(), Ok(&stripe.header));
        assert_eq!(Header::of_fragment(key(8, 3), &fragments[4]), Err(Error::WrongPiece { position: 3 }));
        for other in [key(9, 4), key(8, 10)] {
            assert_eq!(Header::of_fragment(other, &fragments[4]), Err(Error::NoHeader));
        }
        fragments[3].pop();
        assert_eq!(verify(&stripe.header, &fragments), Err(Error::WrongPiece { position: 3 }));
    }

    /// The wrong parity has the right hash, as if the encoder had failed.
    #[test]
    fn wrong_decode_is_rejected() {
        let mut stripe = stripe();
        stripe.parity[1][5] ^= 1;
        stripe.header.hashes[5] = *blake3::hash(&stripe.parity[1]).as_bytes();
        let fragments: Vec<_> = (0..6).map(|position| stripe.fragment(position)).collect();
        assert_eq!(verify(&stripe.header, &fragments), Err(Error::WrongDecode { position: 0 }));
        let piece = |position: usize| (position, &fragments[position][HEADER_BYTES as usize..]);
        assert_eq!(stripe.header.rebuild(&[1, 2, 3, 4].map(piece), 0).unwrap(), piece(0).1);
        assert_eq!(
            stripe.header.rebuild(&[1, 2, 3, 5].map(piece), 0),
            Err(Error::WrongDecode { position: 0 })
        );
    }
}
