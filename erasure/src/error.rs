//! The errors of this crate.

use wire::coded::Code;

/// Why a stripe cannot be encoded, decoded or trusted.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum Error {
    /// The code is not allowed.
    #[error("{0} is not a valid code")]
    Code(Code),
    /// The pieces do not fit the code.
    #[error("the code {0} needs {k} different pieces of one length, a multiple of 64 bytes", k = .0.data)]
    Pieces(Code),
    /// The library has rejected the call.
    #[error("the codec failed: {0}")]
    Codec(#[from] reed_solomon_simd::Error),
    /// A block is not the header of a fragment, or is damaged.
    #[error("the fragment has no valid header")]
    NoHeader,
    /// A later release has written the fragment.
    #[error("the fragment has format {format} and codec {codec}, which this release does not know")]
    NewerFormat {
        /// The version of the header.
        format: u8,
        /// The number of the codec.
        codec: u8,
    },
    /// A piece does not have the hash in the header.
    #[error("piece {position} differs from its hash")]
    WrongPiece {
        /// Its position in the stripe.
        position: usize,
    },
    /// A decoded piece does not have the hash in the header.
    #[error("the decoded piece {position} differs from its hash")]
    WrongDecode {
        /// Its position in the stripe.
        position: usize,
    },
}
