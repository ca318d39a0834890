//! Erasure coding: the codec, and the format of a fragment (`docs/internals/erasure-coding.md`). It does no I/O.
//!
//! | Module | Concept |
//! |---|---|
//! | `restore` | one fragment from the others, block by block |
//! | `stripe` | whole stripes, checked against their hashes |
//! | `header` | the first block of a fragment |
//! | `codec` | parity, and decoding of any range |
//!
//! 1. The parity and the header never change, because they are a disk format (`parity_is_pinned`, `header_is_pinned`).
//! 2. Any k pieces of a stripe give the others (`any_k_pieces_give_the_others`).
//! 3. [`Sources::restore`] returns no complete fragment that differs from the one that was encoded (`wrong_decode_is_rejected`).
//!
//! [`wire::coded`] says which bytes of a layer are in which fragment.

mod codec;
mod error;
mod header;
mod restore;
mod stripe;

pub use codec::{decode, encode};
pub use error::Error;
pub use header::{Header, Origin};
pub use restore::{Fragment, Restored, Sources};
pub use stripe::Stripe;
