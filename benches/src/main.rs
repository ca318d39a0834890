//! `brickyard-bench` measures the figures of `docs/performance.md` and `docs/scheduler-performance.md`.
//!
//! Each [`Part`] is a subcommand with a module of its name. The parts share [`args`], [`cluster`], [`data`], [`measure`] and
//! [`python`].

mod args;
mod classes;
mod cluster;
mod data;
mod floor;
mod growth;
mod leases;
mod measure;
mod peers;
mod python;
mod scheduler;
mod snapshots;
mod turns;
mod walks;

use std::process::ExitCode;

use anyhow::Result;
use brickyard_tests::janitor;
use clap::Parser;

/// The codec and the planner run in this process, so they are measured with the allocator of `brickyard`.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Measures the figures of Brickyard's manual. `./dev bench` builds this program and installs what each part needs
#[derive(Debug, Parser)]
#[command(name = "brickyard-bench", version)]
enum Part {
    Peers(peers::Options),
    Leases(leases::Options),
    Growth(growth::Options),
    Turns(turns::Options),
    Snapshots(snapshots::Options),
    Classes(classes::Options),
    Walks(walks::Options),
    Scheduler(scheduler::Options),
}

impl Part {
    fn run(&self) -> Result<()> {
        match self {
            Part::Peers(options) => peers::run(options),
            Part::Leases(options) => leases::run(options),
            Part::Growth(options) => growth::run(options),
            Part::Turns(options) => turns::run(options),
            Part::Snapshots(options) => snapshots::run(options),
            Part::Classes(options) => classes::run(options),
            Part::Walks(options) => walks::run(options),
            Part::Scheduler(options) => scheduler::run(options),
        }
    }
}

fn main() -> Result<ExitCode> {
    match Part::try_parse() {
        // The scheduler's part also runs in a PID namespace, where a janitor would take other tests' clusters for abandoned.
        Ok(part @ Part::Scheduler(_)) => part.run().map(|()| ExitCode::SUCCESS),
        // The janitor is this program without arguments, so only the attended process may reject the command line.
        _ => Ok(janitor::main("brickyard-bench", || Part::parse().run())),
    }
}
