//! A deterministic simulation of bricks, chains and clients: the real bricks (everything but
//! disk, threads and sockets) in one thread under paused time, with every delay, loss, crash
//! and map change drawn from one seed.
//!
//! A run has two phases. In the first, faults occur, and no read may return wrong data. In the second, the faults stop
//! and the cluster must converge: all replicas serve, are equal, and hold the last writes.
//!
//! The checks, with the numbers of the crate's invariants:
//!
//! 1. A committed write is always readable. An acknowledged write is readable while one replica that had it has kept
//!    running and serving (1 and 3 of the crate).
//! 2. A value that was read is not followed by an older one, unless a brick lost its memory.
//! 3. Replicas never return different bytes for one version, and are equal at the end (2).
//! 4. The next session sees an in-flight write of a blocked session either at once or never (4).
//! 5. A write that was rejected permanently (no space) is never seen.
//! 6. Truncated or punched data never returns, and a truncation or punch removes no later write.
//! 7. A file in [`layers`] and its snapshots equal copies of them, also during merges.
//!
//! `BRICKYARD_SEED=n` runs one seed, `BRICKYARD_SIM_STEPS=n` as many steps as wanted; `./dev
//! simulate` sets them. A step is a message sent or a piece of work of a store.
//!
//! The suite's seeds are fixed. After a change to the protocol between replicas, run a hundred million steps once: some
//! bugs appear once in ten million steps.

mod clients;
mod cluster;
mod cutter;
mod layers;
mod namespace;
mod oracle;
mod store;
mod world;

use cluster::{Plan, Work};

/// The default number of steps of each test. Tests that truncate run twice as many.
const STEPS: u64 = 500_000;
/// Steps of one run.
const STEPS_A_RUN: u64 = 20_000;

/// Runs seed after seed until enough steps were done.
fn simulate(name: &str, work: Work, members: u32, first_seed: u64) {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let wanted = number("BRICKYARD_SIM_STEPS").unwrap_or(match work {
        Work::Cuts => 2 * STEPS,
        // Each step moves whole blocks.
        Work::Layers | Work::LayersWithNaps => STEPS / 10,
        _ => STEPS,
    });
    let (mut steps, mut runs, mut fed) = (0, 0, 0);
    let begun = std::time::Instant::now();
    let only = number("BRICKYARD_SEED");
    if std::env::var("RUST_LOG").is_ok() {
        let _ = tracing_subscriber::fmt()
            .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
            .with_test_writer()
            .without_time()
            .try_init();
    }
    let mut seed = only.unwrap_or(first_seed);
    while steps < wanted {
        eprintln!("{name}: BRICKYARD_SEED={seed}");
        let done = cluster::run(Plan { seed, work, members, bricks: members + 1, steps: STEPS_A_RUN });
        steps += done.steps;
        fed += done.fed;
        runs += 1;
        seed += 1;
        if only.is_some() {
            eprintln!("{done:?}");
            break;
        }
    }
    // In memory a request arrives whole, so the head of a chain of two pipelines nothing.
    assert!(fed > 0 || members == 2 || wanted < STEPS || runs == 1, "no write went along the chain");
    eprintln!("{name}: {steps} steps in {runs} runs, {:.1} s", begun.elapsed().as_secs_f64());
}

/// Chains of two.
#[test]
fn pairs_survive_everything() {
    simulate("pairs", Work::Cells, 2, 1);
}

/// Chains of three.
#[test]
fn threes_survive_everything() {
    simulate("threes", Work::Cells, 3, 100_001);
}

/// Chains of two, other seeds: tests run beside each other.
#[test]
fn more_pairs_survive_everything() {
    simulate("more pairs", Work::Cells, 2, 200_001);
}

/// Chains of three, other seeds.
#[test]
fn more_threes_survive_everything() {
    simulate("more threes", Work::Cells, 3, 300_001);
}

/// Chains of two, with truncations.
#[test]
fn cut_pairs_survive_everything() {
    simulate("cut pairs", Work::Cuts, 2, 400_001);
}

/// Chains of three, with truncations.
#[test]
fn cut_threes_survive_everything() {
    simulate("cut threes", Work::Cuts, 3, 500_001);
}

/// Chains of two, with clients that replay late.
#[test]
fn pairs_with_naps_survive_everything() {
    simulate("pairs with naps", Work::CellsWithNaps, 2, 600_001);
}

/// Chains of three, with clients that replay late.
#[test]
fn threes_with_naps_survive_everything() {
    simulate("threes with naps", Work::CellsWithNaps, 3, 700_001);
}

/// Chains of two, with truncations and with clients that replay late.
#[test]
fn cut_pairs_with_naps_survive_everything() {
    simulate("cut pairs with naps", Work::CutsWithNaps, 2, 800_001);
}

/// Chains of three, with truncations and with clients that replay late.
#[test]
fn cut_threes_with_naps_survive_everything() {
    simulate("cut threes with naps", Work::CutsWithNaps, 3, 900_001);
}

/// Chains of two, with layers.
#[test]
fn layered_pairs_survive_everything() {
    simulate("layered pairs", Work::Layers, 2, 1_000_001);
}

/// Chains of three, with layers and with clients that replay late.
#[test]
fn layered_threes_with_naps_survive_everything() {
    simulate("layered threes with naps", Work::LayersWithNaps, 3, 1_100_001);
}

/// The same seed gives the same history, to the last message.
#[test]
fn a_seed_repeats_itself() {
    let run = || cluster::run(Plan { seed: 7, work: Work::Cells, members: 3, bricks: 4, steps: 5_000 });
    assert_eq!(run(), run());
}
