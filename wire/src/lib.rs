//! The vocabulary of the cluster: what every room says to another.
//!
//! - [`id`], [`chunk`], [`layout`], [`map`]: names of things and where bytes are
//! - [`meta`]: calls to the namespace; [`brick`]: calls to a brick; [`status`]: what went wrong
//!   and what to do about it; [`durability`]: what commits say of a change
//! - [`frame`], [`handshake`], [`net`]: how a call travels, over QUIC, TLS or memory; [`buffer`]: where its data lie; [`join`]:
//!   how a machine gets its certificate; [`leader`]: which member of the namespace is asked; [`ping`]: whether a brick can be reached
//!
//! Not here: any decision about files or bricks. This crate knows no file, no disk and no clock but for how long to wait for an answer.
//!
//! Headers are encoded with postcard. [`handshake::PROTOCOL_VERSION`] versions them, and `pinned/protocol.txt`
//! records the encoding of every message ([`schema`]). A changed message fails a test until the number is raised.

pub mod brick;
pub mod buffer;
pub mod chunk;
mod deflated;
pub mod durability;
pub mod ended;
pub mod frame;
pub mod fuzz;
pub mod handshake;
pub mod id;
pub mod join;
pub mod layout;
pub mod leader;
pub mod map;
pub mod mark;
pub mod meta;
pub mod net;
pub mod ping;
#[cfg(test)]
mod pinned;
pub mod reached;
pub mod schema;
pub mod status;
pub mod timing;
pub mod trace;
