//! Tests the transports through the public API, with loopback sockets and real certificates.
#![allow(clippy::unwrap_used, clippy::expect_used)]

// The other crates import it under this name.
extern crate brickyard_wire as wire;

mod admission;
mod calls;
mod failures;
mod fuzz;
mod joining;
mod leader;
mod raw;
mod support;
mod typed;
mod versions;
