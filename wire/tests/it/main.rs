//! Tests the transports through the public API, with loopback sockets and real certificates.
#![allow(clippy::unwrap_used, clippy::expect_used)]

// The other crates import it under this name.
extern crate brickyard_wire as wire;

mod calls;
mod doors;
mod failures;
mod fuzz;
mod joining;
mod leader;
mod raw;
mod support;
mod typed;
