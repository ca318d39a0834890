//! `brickyard-bench-peers` compares Brickyard with MooseFS and GlusterFS: see [`peers`]. It needs root.

mod peers;

use std::process::ExitCode;

use brickyard_tests::janitor;
use clap::Parser;

fn main() -> ExitCode {
    janitor::main("brickyard-bench-peers", || peers::run(&peers::Options::parse()))
}
