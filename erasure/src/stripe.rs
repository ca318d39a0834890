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
        self.has_parts(position, std::iter::once(piece))
    }

    /// Whether these parts make up the piece at a position.
    fn has_parts<'a>(&self, position: usize, parts: impl Iterator<Item = &'a [u8]>) -> bool {
        let mut hasher = blake3::Hasher::new();
        parts.for_each(|part| _ = hasher.update(part));
        self.hashes.get(position) == Some(hasher.finalize().as_bytes())
    }

    /// Checks a whole chunk as the fragment with this key, and returns its header. The first part has all of the header.
    ///
    /// # Errors
    /// Its header is invalid or is that of another stripe, or its piece differs from the hash.
    pub fn of_fragment(key: ChunkKey, parts: &[impl AsRef<[u8]>]) -> Result<Header, Error> {
        let header = Header::decode(parts.first().ok_or(Error::NoHeader)?.as_ref())?;
        let position = header.position_of(key).ok_or(Error::NoHeader)?;
        let is_intact = header.has_parts(position, without_header(parts));
        if is_intact { Ok(header) } else { Err(Error::WrongPiece { position }) }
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

/// The piece in the parts of a fragment.
fn without_header(parts: &[impl AsRef<[u8]>]) -> impl Iterator<Item = &[u8]> {
    let starts = std::iter::once(HEADER_BYTES as usize).chain(std::iter::repeat(0));
    parts.iter().zip(starts).map(|(part, start)| part.as_ref().get(start..).unwrap_or_default())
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

    fn parts(fragment: &[u8]) -> Vec<&[u8]> {
        fragment.chunks(2 * HEADER_BYTES as usize).collect()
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
        assert_eq!(Header::of_fragment(key(8, 4), &[&fragments[4]]).as_ref(), Ok(&stripe.header));
        assert_eq!(Header::of_fragment(key(8, 4), &parts(&fragments[4])).as_ref(), Ok(&stripe.header));
        assert_eq!(
            Header::of_fragment(key(8, 4), &parts(&fragments[4])[..1]),
            Err(Error::WrongPiece { position: 4 })
        );
        assert_eq!(Header::of_fragment(key(8, 4), &parts(&[])), Err(Error::NoHeader));
        assert_eq!(Header::of_fragment(key(8, 3), &[&fragments[4]]), Err(Error::WrongPiece { position: 3 }));
        for other in [key(9, 4), key(8, 10)] {
            assert_eq!(Header::of_fragment(other, &[&fragments[4]]), Err(Error::NoHeader));
        }
        fragments[3].pop();
        assert_eq!(verify(&stripe.header, &fragments), Err(Error::WrongPiece { position: 3 }));
    }

    /// The wrong parity has the right hash, as if the encoder had failed.
    #[test]
    fn wrong_parity_fails_the_verification() {
        let mut stripe = stripe();
        stripe.parity[1][5] ^= 1;
        stripe.header.hashes[5] = *blake3::hash(&stripe.parity[1]).as_bytes();
        let fragments: Vec<_> = (0..6).map(|position| stripe.fragment(position)).collect();
        assert_eq!(verify(&stripe.header, &fragments), Err(Error::WrongDecode { position: 0 }));
    }
}
