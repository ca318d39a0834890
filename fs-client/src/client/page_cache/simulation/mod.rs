//! A seeded model of the kernel's cache of one file (`docs/internals/caching.md`, "What the kernel does"). It drives the
//! product's [`PageCache`] on one thread, in virtual time.
//!
//! | module | job |
//! |---|---|
//! | `programs` | the calls of the programs on both machines |
//! | `judge` | what a read or a load may see |
//! | `kernel`, `reading`, `pages` | Linux |
//! | `mount`, `own_calls` | the request handlers, and the mount's calls on itself |
//! | `cluster` | the file, its versions and its lease |
//! | `schedule` | the seed's choices and delays |
//!
//! The model counts offsets and sizes in cells. A page has a few cells, and all bytes of a cell are equal.
//!
//! A failure names its seed. `BRICKYARD_SEED` repeats it and prints its trace. `BRICKYARD_SIM_RUNS` sets the number
//! of seeds.

#![allow(clippy::unwrap_used)]

mod cluster;
mod judge;
mod kernel;
mod mount;
mod own_calls;
mod pages;
mod programs;
mod reading;
mod schedule;

use std::sync::{Arc, Weak};
use std::time::Duration;

use wire::id::{DataVersion, Ino};
use wire::meta::{Attr, Timestamp};

use super::{PageCache, SIZE_SLOTS, page_bytes};
use crate::client::file::{Content, ContentToken};
use cluster::Cluster;
use kernel::Linux;
use mount::Mount;
use own_calls::OwnCalls;
use programs::Program;
use schedule::{Schedule, Trace};

const INO: Ino = Ino(7);
const PAGE_CELLS: usize = 4;
const SEEDS: u64 = 600;
/// A run that takes longer has a call that hangs.
const RUN_ENDS_WITHIN: Duration = Duration::from_secs(600);

fn to_bytes(cells: usize) -> u64 {
    cells as u64 * (page_bytes() / PAGE_CELLS as u64)
}

fn to_cells(bytes: u64) -> usize {
    (bytes / to_bytes(1)) as usize
}

struct Outcome {
    trace: Trace,
    violation: Option<String>,
}

async fn simulate(seed: u64, trace: Trace) -> Outcome {
    let cluster = Arc::new(Cluster::new(Schedule::new(seed, trace)));
    let linux = Arc::new_cyclic(|linux| Linux {
        cluster: cluster.clone(),
        mount: Mount::new(cluster.clone(), Arc::new(OwnCalls(linux.clone()))),
        attributes: Default::default(),
        pages: Default::default(),
        inode_lock: Default::default(),
    });
    let schedule = &cluster.schedule;
    let writer = [Program::Writer, Program::DirectWriter, Program::Appender][schedule.below(3)];
    let chosen = (0..schedule.below(4)).map(|_| Program::ALL[schedule.below(Program::ALL.len())]);
    for program in [Program::Reader, Program::Elsewhere, writer].into_iter().chain(chosen) {
        schedule.spawn(program.run(linux.clone()));
    }
    tokio::spawn(linux.mount.cache.clone().keep_leases());
    match tokio::time::timeout(RUN_ENDS_WITHIN, schedule.join()).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => cluster.judge.lock().fail(error.to_string()),
        Err(_) => cluster.judge.lock().fail("a call hangs".to_owned()),
    }
    let violation = cluster.judge.lock().violation.take();
    Outcome { trace: std::mem::take(&mut schedule.trace.lock()), violation }
}

fn run(seed: u64, trace: Trace) -> Outcome {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.unwrap().block_on(simulate(seed, trace))
}

fn run_traced(seed: u64) -> Outcome {
    run(seed, Trace { lines: Some(Vec::new()), ..Trace::default() })
}

#[test]
fn simulated_reads_and_loads_see_every_change_and_no_padding() {
    let number = |name| std::env::var(name).ok().map(|value| value.parse::<u64>().unwrap());
    if let Some(seed) = number("BRICKYARD_SEED") {
        let outcome = run_traced(seed);
        eprintln!("{}", outcome.trace.lines.unwrap().join("\n"));
        return assert_eq!(outcome.violation, None);
    }
    let mut trace = Trace::default();
    for seed in 0..number("BRICKYARD_SIM_RUNS").unwrap_or(SEEDS) {
        let outcome = run(seed, trace);
        assert_eq!(outcome.violation, None, "BRICKYARD_SEED={seed} repeats this run");
        trace = outcome.trace;
    }
    for event in ["read", "loaded", "padded a READ", "ignored size", "locked the inode", "used a loan"] {
        assert!(trace.counts.contains_key(event), "no run has the event {event:?}");
    }
}

#[test]
fn a_seed_repeats_its_simulation() {
    let lines = |seed| run_traced(seed).trace.lines;
    for seed in 0..10 {
        assert_eq!(lines(seed), lines(seed));
    }
    assert_ne!(lines(0), lines(1));
}

#[tokio::test]
async fn a_closed_file_keeps_its_pages_until_its_size_changes_or_the_kernel_forgets_it() {
    let cluster = Arc::new(Cluster::new(Schedule::new(0, Trace::default())));
    let cache = PageCache::new(cluster.clone(), Arc::new(OwnCalls(Weak::new())));
    let token = ContentToken { version: DataVersion(1), mtime: Timestamp::default(), size: 10 };
    let content = Content { token, others_write: false, foreign_writes: Some(0) };
    let attr = cluster::attr_of(token);
    // Returns whether the read finds its page in the kernel, and needs no correction.
    let is_read_from_pages = || {
        let is_kept = cache.opened(&cluster.inode, Some(token), true);
        let file = cache.get(INO).unwrap();
        let may_read = file.view().may_read(&content, tokio::time::Instant::now());
        file.view().measured(token.size);
        drop(file.begin_read(0, 4096));
        cache.closed(INO, true);
        is_kept && may_read
    };
    assert!(!is_read_from_pages());
    cache.show(&Attr { ino: Ino(INO.0 + SIZE_SLOTS as u64), ..attr.clone() });
    assert!(is_read_from_pages(), "another file has taken its slot");
    cache.show(&Attr { size: 5, ..attr });
    assert!(!is_read_from_pages());
    assert!(is_read_from_pages());
    cache.forget(INO);
    assert!(cache.table.lock().closed.is_empty());
}
