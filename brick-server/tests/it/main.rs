//! Bricks on real directories over the transport in memory, with a namespace that does what
//! the test says.
#![allow(clippy::unwrap_used, clippy::expect_used)]

extern crate brickyard_brick_server as brick_server;

mod chains;
mod clones;
mod cut_through;
mod dropping;
mod failures;
mod full_links;
mod layers;
mod leftovers;
mod naming;
mod patches;
mod races;
mod refusals;
mod replay;
mod resync;
mod scrubbing;
mod support;
mod write_back;
