//! The codec: the high-rate Reed-Solomon code of `reed-solomon-simd`, over GF(2^16).
//!
//! The code works on each 64 bytes of a piece apart, so any aligned range of a stripe can be coded by itself.
//!
//! A call of the library's decoder costs about a millisecond, whatever its size. The code is linear, so the decoder runs
//! only once for each set of sources, on unit vectors. That gives a matrix, which the library's SIMD engine then applies.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;
use reed_solomon_simd::engine::{DefaultEngine, Engine, GfElement, tables, utils};
use reed_solomon_simd::rate::{HighRateDecoder, HighRateEncoder, RateDecoder, RateEncoder};
use wire::coded::Code;

use crate::error::Error;

/// The library's unit: the low bytes of 32 symbols, and then their high bytes.
const UNIT_BYTES: usize = 64;
/// The bytes of each piece that are coded at a time. They stay in the processor's cache.
const SLICE_BYTES: usize = 16 << 10;

/// For each position, the factors by which the sources add up to its piece.
type Matrix = Vec<Vec<GfElement>>;
/// A code, and the positions of the sources in ascending order.
type Sources = (Code, Vec<usize>);

/// The matrices so far. The widest code has 4,845 of them.
static MATRICES: LazyLock<Mutex<HashMap<Sources, Arc<Matrix>>>> = LazyLock::new(Mutex::default);

/// The common length of k pieces.
fn length_of(code: Code, pieces: &[&[u8]]) -> Result<usize, Error> {
    if !code.is_valid() {
        return Err(Error::Code(code));
    }
    let len = pieces.first().map_or(0, |piece| piece.len());
    let fit = pieces.len() == usize::from(code.data)
        && len > 0
        && len.is_multiple_of(UNIT_BYTES)
        && pieces.iter().all(|piece| piece.len() == len);
    if fit { Ok(len) } else { Err(Error::Pieces(code)) }
}

/// The m parity pieces of k data pieces.
///
/// # Errors
/// The code is invalid, or the pieces do not have one length that is a multiple of 64 bytes.
pub fn encode(code: Code, data: &[&[u8]]) -> Result<Vec<Vec<u8>>, Error> {
    let (len, k, m) = (length_of(code, data)?, code.data.into(), code.parity.into());
    let mut parity: Vec<Vec<u8>> = (0..m).map(|_| Vec::with_capacity(len)).collect();
    let mut encoder = HighRateEncoder::new(k, m, len.min(SLICE_BYTES), DefaultEngine::new(), None)?;
    for start in (0..len).step_by(SLICE_BYTES) {
        let slice = start..len.min(start + SLICE_BYTES);
        encoder.reset(k, m, slice.len())?;
        for piece in data {
            encoder.add_original_shard(&piece[slice.clone()])?;
        }
        let encoded = encoder.encode()?;
        parity
            .iter_mut()
            .zip(encoded.recovery_iter())
            .for_each(|(piece, bytes)| piece.extend_from_slice(bytes));
    }
    Ok(parity)
}

/// A range of the piece at the position `wanted`, from the same range of k pieces with their positions. The range begins
/// at a multiple of 64 bytes. Wrong sources give a wrong result, and no error.
///
/// # Errors
/// As [`encode`], or a position is repeated or not in the code.
pub fn decode(code: Code, sources: &[(usize, &[u8])], wanted: usize) -> Result<Vec<u8>, Error> {
    let mut sources = sources.to_vec();
    sources.sort_unstable_by_key(|(position, _)| *position);
    let (positions, pieces): (Vec<usize>, Vec<&[u8]>) = sources.into_iter().unzip();
    let len = length_of(code, &pieces)?;
    if !positions.is_sorted_by(|a, b| a < b)
        || positions.iter().chain([&wanted]).any(|at| *at >= code.width())
    {
        return Err(Error::Pieces(code));
    }
    let (matrix, engine, logarithms) =
        (matrix(code, positions)?, DefaultEngine::new(), &tables::get_exp_log().log);
    let (mut piece, mut product) = (vec![0; len], vec![[0; UNIT_BYTES]; len.min(SLICE_BYTES) / UNIT_BYTES]);
    for (start, sum) in (0..).step_by(SLICE_BYTES).zip(piece.chunks_mut(SLICE_BYTES)) {
        let (slice, product) = (start..start + sum.len(), &mut product[..sum.len() / UNIT_BYTES]);
        for (factor, source) in matrix[wanted].iter().zip(&pieces).filter(|(factor, _)| **factor != 0) {
            product.as_flattened_mut().copy_from_slice(&source[slice.clone()]);
            engine.mul(product, logarithms[usize::from(*factor)]);
            utils::xor(sum.as_chunks_mut::<UNIT_BYTES>().0, product);
        }
    }
    Ok(piece)
}

fn matrix(code: Code, positions: Vec<usize>) -> Result<Arc<Matrix>, Error> {
    let (key, matrices) = ((code, positions), || MATRICES.lock());
    if let Some(known) = matrices().get(&key) {
        return Ok(known.clone());
    }
    let new = Arc::new(solve(code, &key.1)?);
    matrices().insert(key, new.clone());
    Ok(new)
}

/// Decodes a stripe of one unit, in which source j has the symbol 1 in column j and zeros elsewhere.
fn solve(code: Code, positions: &[usize]) -> Result<Matrix, Error> {
    let k = usize::from(code.data);
    let mut decoder = HighRateDecoder::new(k, code.parity.into(), UNIT_BYTES, DefaultEngine::new(), None)?;
    let mut pieces = vec![vec![0; UNIT_BYTES]; k];
    for (column, &position) in positions.iter().enumerate() {
        let mut unit = vec![0; UNIT_BYTES];
        unit[column] = 1;
        if position < k {
            decoder.add_original_shard(position, &unit)?;
            pieces[position] = unit;
        } else {
            decoder.add_recovery_shard(position - k, &unit)?;
        }
    }
    for (position, unit) in decoder.decode()?.restored_original_iter() {
        pieces[position] = unit.to_vec();
    }
    let parity = encode(code, &pieces.iter().map(Vec::as_slice).collect::<Vec<_>>())?;
    let factors = |unit: &Vec<u8>| -> Vec<GfElement> {
        (0..k).map(|column| u16::from_le_bytes([unit[column], unit[UNIT_BYTES / 2 + column]])).collect()
    };
    Ok(pieces.iter().chain(&parity).map(factors).collect())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::coded::{MAX_DATA, MAX_PARITY};

    use super::*;

    /// All pieces of a stripe. The data is the output of BLAKE3 for an empty input.
    fn stripe(code: Code, len: usize) -> Vec<Vec<u8>> {
        let mut bytes = vec![0; len * usize::from(code.data)];
        blake3::Hasher::new().finalize_xof().fill(&mut bytes);
        let data: Vec<&[u8]> = bytes.chunks(len).collect();
        data.iter().map(|piece| piece.to_vec()).chain(encode(code, &data).unwrap()).collect()
    }

    fn all_codes() -> impl Iterator<Item = Code> {
        let codes = (2..=MAX_DATA).flat_map(|data| (1..=MAX_PARITY).map(move |parity| Code { data, parity }));
        codes.filter(|code| code.is_valid())
    }

    /// A failure means that stored fragments can no longer be decoded. Never change the hash.
    #[test]
    fn parity_is_pinned() {
        let mut all = blake3::Hasher::new();
        for code in all_codes() {
            all.update(&stripe(code, 20 << 10)[code.data.into()..].concat());
        }
        assert_eq!(
            all.finalize().to_hex().as_str(),
            "76a245f5e4f0624657b7cc663b2c5d49c59b72b5cc51203ef0767783fe6138c4"
        );
    }

    #[test]
    fn any_k_pieces_give_the_others() {
        for (data, parity) in [(2, 1), (2, 2), (3, 3), (4, 2), (8, 3)] {
            let code = Code { data, parity };
            let pieces = stripe(code, 128);
            for set in (0..1u32 << code.width()).filter(|set| set.count_ones() == u32::from(data)) {
                let positions = (0..code.width()).rev().filter(|position| set >> position & 1 == 1);
                let sources: Vec<_> = positions.map(|position| (position, &pieces[position][..])).collect();
                for (wanted, piece) in pieces.iter().enumerate() {
                    assert_eq!(
                        decode(code, &sources, wanted).unwrap(),
                        *piece,
                        "{code}: {wanted} from {set:b}"
                    );
                }
            }
        }
    }

    #[test]
    fn every_code_decodes_a_range_with_all_its_parity() {
        let range = 4096..4096 + SLICE_BYTES + 64;
        for code in all_codes() {
            let pieces = stripe(code, 24 << 10);
            let left = pieces.iter().enumerate().skip(code.parity.into());
            let sources: Vec<_> = left.map(|(position, piece)| (position, &piece[range.clone()])).collect();
            for (wanted, piece) in pieces.iter().enumerate().take(code.parity.into()) {
                assert!(decode(code, &sources, wanted).unwrap() == piece[range.clone()], "{code}: {wanted}");
            }
        }
    }

    #[test]
    fn unfit_pieces_are_rejected() {
        let (code, bytes) = (Code { data: 2, parity: 1 }, [7; 128]);
        let (unit, two, odd) = (&bytes[..64], &bytes[..], &bytes[..100]);
        for sources in [
            vec![(1, unit)],
            vec![(1, unit), (1, unit)],
            vec![(1, unit), (3, unit)],
            vec![(1, unit), (2, two)],
            vec![(1, odd), (2, odd)],
            vec![(1, &bytes[..0]), (2, &bytes[..0])],
        ] {
            assert_eq!(decode(code, &sources, 0), Err(Error::Pieces(code)));
        }
        assert_eq!(decode(code, &[(1, unit), (2, unit)], 3), Err(Error::Pieces(code)));
        let invalid = Code { data: 1, parity: 1 };
        assert_eq!(encode(invalid, &[unit]), Err(Error::Code(invalid)));
    }
}
