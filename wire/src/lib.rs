//! The cluster's protocol: the types that the other crates exchange, and the transports that carry them.
//!
//! - [`id`], [`chunk`], [`layout`], [`layer`], [`coded`], [`map`]: identifiers, and the location of file data
//! - [`ranges`]: sets of bytes of a file
//! - [`meta`], [`brick`]: requests to the namespace and to a brick
//! - [`job`]: the merges, conversions and rebuilds that workers run
//! - [`status`]: the errors that a service returns, and the caller's reaction to each
//! - [`durability`]: which commits confirm that a write is durable
//! - [`frame`], [`handshake`], [`net`]: RPC over QUIC, TLS or memory
//! - [`version`], [`codec`]: protocol versions, and the encoding of messages in them
//! - [`grant`]: how a restricted client proves its right to a file to a brick
//! - [`buffer`], [`memory`]: reusable memory for payloads, and how much memory a process may use
//! - [`eager`]: how work starts without waking another thread
//! - [`fair`]: how users take turns
//! - [`join`] and [`host_token`]: how a host obtains its certificates
//! - [`leader`]: how a caller finds the namespace's leader
//! - [`ping`]: whether a brick is reachable
//! - [`publish`]: how a small file is replaced atomically
//! - [`rate_limit`], [`io_limit`]: the limits on background work, and on jobs and users
//!
//! This crate makes no decisions about files or bricks, and stores no file data.
//!
//! The files in `pinned/` record the encoding of every message in each protocol version ([`schema`]).

pub mod brick;
pub mod buffer;
pub mod chunk;
pub mod codec;
pub mod coded;
pub mod data_map;
mod deflated;
pub mod durability;
pub mod eager;
pub mod ended;
mod endpoint;
pub mod fair;
pub mod fingerprint;
pub mod frame;
#[cfg(any(test, feature = "testing"))]
pub mod fuzz;
pub mod grant;
pub mod handshake;
pub mod high_water;
pub mod host_token;
pub mod id;
pub mod io_limit;
pub mod job;
pub mod join;
pub mod layer;
pub mod layout;
pub mod leader;
pub mod map;
pub mod memory;
pub mod meta;
pub mod net;
mod outdated_layers;
pub mod ping;
#[cfg(test)]
mod pinned;
pub mod publish;
pub mod ranges;
pub mod rate_limit;
#[cfg(any(test, feature = "testing"))]
pub mod schema;
pub mod status;
pub mod timing;
pub mod trace;
pub mod version;
