//! A seeded simulation of file leases: three clients, one file, a brick that restarts, leaders that change and sessions
//! that end. The lease rules and each client's cache are the product's. [`Registers`] judges every read, and
//! the disk at every flush.
//!
//! A failure names its seed. `BRICKYARD_SEED` repeats it, and `BRICKYARD_SIM_RUNS` sets the number of seeds.

#![allow(clippy::unwrap_used)]

mod client;
mod cluster;
mod registers;

use std::collections::BTreeMap;

use wire::fuzz::Random;
use wire::meta::RecalledFor;

use client::Client;
use cluster::Cluster;
use registers::Registers;

/// The largest size of the file.
const BYTES: usize = 48;
const CLIENTS: usize = 3;
const STEPS: usize = 4000;

/// Everything but the clients.
struct World {
    random: Random,
    cluster: Cluster,
    registers: Registers,
    /// How often each kind of event has happened.
    events: BTreeMap<&'static str, u64>,
}

impl World {
    fn count(&mut self, event: &'static str) {
        *self.events.entry(event).or_default() += 1;
    }

    /// A reader whose recalls are answered reads the whole file.
    fn read(&mut self) {
        if self.cluster.lease.grants.is_empty() {
            self.count("read");
            self.registers.check(&self.cluster.read());
        }
    }
}

fn step(world: &mut World, clients: &mut [Client]) {
    let client = world.random.index(CLIENTS);
    match world.random.index(400) {
        0..4 => {
            world.count("brick restart");
            let kept = world.random.index(4);
            world.cluster.restart_brick(kept);
        }
        4..6 => {
            world.count("leader change");
            clients.iter_mut().for_each(Client::lose_contact);
        }
        6..8 => clients[client].end_session(world),
        8..12 => clients.iter_mut().for_each(|client| client.recall(RecalledFor::Reader, world)),
        12..40 => {
            world.read();
            stat(world, clients);
        }
        _ => {
            for holder in clients[client].act(world) {
                let recalled = clients.iter_mut().filter(|client| client.session == holder);
                recalled.for_each(|client| client.recall(RecalledFor::Writer, world));
            }
        }
    }
}

/// A `stat` that glimpses at the holders.
fn stat(world: &mut World, clients: &[Client]) {
    if clients.iter().any(Client::may_be_truncating) {
        return;
    }
    let holders = clients.iter().filter(|client| world.cluster.lease.grants.contains_key(&client.session));
    let ends = holders.filter_map(|client| client.cache.written()).map(|written| written.end);
    world.registers.check_size(ends.fold(world.cluster.size, u64::max));
}

/// Prints the seed of a run that fails.
struct Seed(u64);

impl Drop for Seed {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("BRICKYARD_SEED={} repeats this run", self.0);
        }
    }
}

fn run(seed: u64, events: BTreeMap<&'static str, u64>) -> BTreeMap<&'static str, u64> {
    let _seed = Seed(seed);
    let mut world =
        World { random: Random(seed), cluster: Cluster::new(), registers: Registers::new(), events };
    let mut clients: Vec<Client> =
        (0..CLIENTS).map(|number| Client::new(number, &mut world.cluster)).collect();
    (0..STEPS).for_each(|_| step(&mut world, &mut clients));
    // Without further faults or writes, every client gets clean and releases its lease.
    for _ in 0..STEPS {
        clients.iter_mut().for_each(|client| client.wind_down(&mut world));
        if clients.iter().all(Client::is_at_rest) {
            break;
        }
    }
    assert!(clients.iter().all(Client::is_at_rest), "a client is stuck");
    world.cluster.restart_brick(0);
    world.registers.check(&world.cluster.read());
    world.events
}

#[test]
fn every_read_sees_the_last_write_and_no_synced_byte_is_lost() {
    let number = |name| std::env::var(name).ok().map(|value| value.parse::<u64>().unwrap());
    if let Some(seed) = number("BRICKYARD_SEED") {
        return drop(run(seed, BTreeMap::new()));
    }
    let events = (0..number("BRICKYARD_SIM_RUNS").unwrap_or(500))
        .fold(BTreeMap::new(), |events, seed| run(seed, events));
    for event in [
        "read",
        "own read",
        "sync",
        "flush",
        "replay",
        "resumed",
        "superseded",
        "shared",
        "truncation",
        "hole",
        "lost flush",
    ] {
        assert!(events.get(event).is_some_and(|count| *count >= 100), "too few of {event:?} in {events:?}");
    }
}
