//! The same workloads on Brickyard, its peers and the local disk. The systems take turns, for several rounds.
//!
//! | Part | Modules |
//! |---|---|
//! | Systems | [`system`] has the trait. [`local`], [`brickyard`], [`moosefs`], [`glusterfs`] and [`seaweedfs`] implement it, the last three with [`peer_cluster`]. |
//! | Workloads | [`tree`], [`commands`], [`locks`], [`listing`], [`quiet`], [`names`], [`together`], [`small_io`], [`streams`], [`shuffle`] and [`stall`] are the groups. [`scale`] has their sizes. |
//! | Test data | [`content`], [`source_tree`] and [`load`] |
//! | Measurement | [`mod@bench`] times a step, [`counters`] counts its cost, and [`rows`] defines the rows. |
//! | Output | [`results`], [`report`] and [`chart`] |
//!
//! Invariants:
//! 1. A group verifies its data and names. Its figures enter the results only if the whole group succeeds. A peer's
//!    failure is printed, and Brickyard's ends the run.
//! 2. Workloads see only mount points and the [`System`] trait, so every system gets the same system calls.
//! 3. Every process, mount and directory ends with the benchmark. After a signal, [`brickyard_tests::janitor`] removes them.

mod bench;
mod brickyard;
mod chart;
mod commands;
mod content;
mod counters;
mod glusterfs;
mod listing;
mod load;
mod local;
mod locks;
mod moosefs;
mod names;
mod options;
mod peer_cluster;
mod quiet;
mod report;
mod results;
mod rows;
mod scale;
mod seaweedfs;
mod shuffle;
mod small_io;
mod source_tree;
mod stall;
mod streams;
mod system;
mod together;
mod tree;

use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use brickyard_tests::still;

use crate::floor;
use bench::Bench;
use options::Group;
pub use options::Options;
use results::{Results, Rounds};
use system::{Kind, Links, System};

/// The longest time that one group may take on one system.
const GROUP_LIMIT: Duration = Duration::from_secs(30 * 60);

/// Does what the command line asks for.
pub fn run(options: &Options) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "network namespaces and mounts need root");
    // The harness syncs a file ten times a second to detect a stalled machine. In memory, that adds no disk flush to the counts.
    still::watch(Path::new("/dev/shm"))?;
    if options.hold {
        return hold(options);
    }
    let mut results = Results::open(options.results.as_deref(), options.scale(), options.hardware)?;
    if options.write {
        ensure!(
            !options.hardware.has_models() || options.report_only || options.groups() == [Group::Shuffle],
            "with model hardware, --write needs --only shuffle"
        );
        report::check_markers(&options.docs)?;
    }
    if !options.report_only {
        results.floors = floor::measure()?;
        let mut rounds = Rounds::default();
        let mut systems = options.systems();
        for _ in 0..options.rounds() {
            for &kind in &systems {
                measure(kind, options, &mut rounds, &mut results).with_context(|| kind.name())?;
            }
            systems.rotate_left(1);
        }
    }
    println!("\n{}\n{}", report::comparison(&results, rows::all()), floor::table(&results.floors));
    if options.write {
        report::write(&results, options.hardware, &options.docs)?;
    }
    Ok(())
}

/// Starts one system, runs the selected groups on it, and stops it.
fn measure(kind: Kind, options: &Options, rounds: &mut Rounds, results: &mut Results) -> Result<()> {
    let mut system = kind.start(options.hardware)?;
    let version = system.version()?;
    println!("\n{} {version}", kind.name());
    // The local disk has no host that could be partitioned.
    for group in options.groups().into_iter().filter(|group| (kind, *group) != (Kind::Local, Group::Stall)) {
        let mut bench = Bench::new(system.as_mut(), options.scale(), options.hardware);
        match with_deadline(group, || run_group(group, &mut bench)) {
            Ok(()) => results.merge(kind, &version, rounds.add(kind, bench.into_figures())),
            Err(error) if kind.is_peer() => println!("  group {group:?} has failed: {error:#}"),
            Err(error) => return Err(error.context(format!("group {group:?}"))),
        }
        if let Some(path) = &options.results {
            results.save(path)?;
        }
    }
    system.stop()
}

fn run_group(group: Group, bench: &mut Bench) -> Result<()> {
    match group {
        Group::Tree => tree::run(bench),
        Group::Commands => commands::run(bench),
        Group::Locks => locks::run(bench),
        Group::Names => names::run(bench),
        Group::Together => together::run(bench),
        Group::SmallIo => small_io::run(bench),
        Group::Streams => streams::run(bench),
        Group::Listing => listing::run(bench),
        Group::Quiet => quiet::run(bench),
        Group::Shuffle => shuffle::run(bench),
        Group::Stall => stall::run(bench),
    }
}

/// Ends the process if `work` takes longer than [`GROUP_LIMIT`]. A system call on a hung mount cannot be cancelled otherwise.
fn with_deadline(group: Group, work: impl FnOnce() -> Result<()>) -> Result<()> {
    let (_running, ended) = channel::<()>();
    std::thread::spawn(move || {
        if ended.recv_timeout(GROUP_LIMIT) == Err(RecvTimeoutError::Timeout) {
            eprintln!("group {group:?} did not finish within {} s", GROUP_LIMIT.as_secs());
            std::process::exit(1);
        }
    });
    work()
}

/// Keeps one system running until standard input ends.
fn hold(options: &Options) -> Result<()> {
    let system = match options.systems[..] {
        [] => Kind::Brickyard.start(options.hardware)?,
        [kind] => kind.start(options.hardware)?,
        _ => bail!("--hold starts one system, but --systems names several"),
    };
    if options.unlimited {
        system.set_links(Links::Unlimited)?;
    }
    describe(system.as_ref())?;
    println!("ready: close standard input or send a signal to stop");
    std::io::copy(&mut std::io::stdin(), &mut std::io::sink()).context("cannot read standard input")?;
    system.stop()
}

fn describe(system: &dyn System) -> Result<()> {
    for mountpoint in system.mountpoints() {
        println!("mountpoint {}", mountpoint.display());
    }
    for process in system.processes() {
        let host = process.host();
        let pids: Vec<String> = host.pids()?.iter().map(u32::to_string).collect();
        println!("{} on {}: pid {}", process.name(), host.address(), pids.join(" "));
    }
    Ok(())
}
