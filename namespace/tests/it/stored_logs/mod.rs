//! Replays the logs in `pinned/history-VERSION-SEED.bin`. Each has the hashes that the release of that version computed.
//!
//! The files of a released version are frozen. `docs/internals/testing.md` says how to write those of the next one.

mod generator;
mod replay;
mod values;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use namespace::command::Op;
use wire::codec;
use wire::meta::FsRequest;
use wire::schema::{Schema, UPDATE_VARIABLE};
use wire::status::Status;
use wire::version::{FORMAT_BASE, PROTOCOL_VERSION, RELEASED_VERSION};

use replay::{Entry, Replay, hash_reply};

const SEEDS: [u64; 2] = [1, 2];

/// The errors that the logs of each version must contain.
const ERRORS: &str = "Busy ChainChanged Exists Forbidden Invalid IsDirectory Malformed NoAttribute NotAlone NotDirectory \
    NotEmpty NotFound NotPermitted NotSupported QuotaExceeded SessionGone Stale TooLarge WrongMember";

fn file(version: u16, seed: u64) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("pinned/history-{version}-{seed}.bin"))
}

fn write(version: u16, seed: u64) {
    let mut replay = Replay::new();
    let hashed = |command| {
        let reply = hash_reply(&replay.apply([&command])[0]);
        Entry { command, reply, state: replay.state_hash() }
    };
    let entries: Vec<Entry> = generator::generate(version, seed).into_iter().map(hashed).collect();
    std::fs::write(file(version, seed), replay::encode(&entries)).unwrap();
}

/// Replays a log in batches of this size. With batches, it also restarts the machine now and then.
fn verify(version: u16, seed: u64, batch: usize, coverage: &mut Coverage) {
    let path = file(version, seed);
    let entries = replay::decode(&std::fs::read(&path).unwrap());
    let advice = if version <= RELEASED_VERSION {
        "A release has applied this log, so the change must depend on the cluster version.".to_owned()
    } else {
        format!("If the change is intended for version {version}, run this test with {UPDATE_VARIABLE}=1.")
    };
    let mut replay = Replay::new();
    for (number, entries) in entries.chunks(batch).enumerate() {
        if batch > 1 && number % 5 == 0 {
            replay.reopen();
        }
        let answers = replay.apply(entries.iter().map(|entry| &entry.command));
        let place = || format!("{}, batch {number} of {batch} commands", path.display());
        for (Entry { command, reply, .. }, answer) in entries.iter().zip(&answers) {
            let is_same = hash_reply(answer) == *reply;
            assert!(is_same, "{}: the reply to {command:?} has changed to {answer:?}\n{advice}", place());
            coverage.add(&command.op, answer.as_ref().err());
        }
        let Entry { command, state, .. } = entries.last().unwrap();
        assert!(
            replay.state_hash() == *state,
            "{}: the state after {command:?} has changed\n{advice}",
            place()
        );
    }
    assert_eq!(replay.machine.map().version(), version);
}

/// What the logs of one version contain. A variant is the name of its enum and its index.
#[derive(Default)]
struct Coverage {
    /// The variants that have succeeded, and the queries, which the machine rejects.
    variants: BTreeSet<(&'static str, u8)>,
    errors: BTreeSet<String>,
}

fn index_of(variant: &impl serde::Serialize) -> u8 {
    codec::split(&codec::encode(variant).unwrap()).1[0]
}

impl Coverage {
    fn add(&mut self, op: &Op, error: Option<&Status>) {
        if let Some(error) = error {
            let name = match error {
                Status::Fs(error) => format!("{error:?}"),
                status => format!("{status:?}"),
            };
            self.errors.insert(name.chars().take_while(char::is_ascii_alphabetic).collect());
        }
        if let Op::Fs(request) = op
            && (error.is_none() || !request.is_mutation())
        {
            self.variants.insert(("FsRequest", index_of(request)));
            match request {
                FsRequest::Lease(lease) => _ = self.variants.insert(("LeaseRequest", index_of(lease))),
                FsRequest::FlushDelegated { steps, .. } | FsRequest::LegacyFlushDelegated { steps, .. } => {
                    self.variants.extend(steps.iter().map(|step| ("Deed", index_of(&step.op))));
                }
                _ => {}
            }
        }
        if error.is_none() {
            self.variants.insert(("Op", index_of(op)));
            if let Op::Repair(inconsistency) = op {
                self.variants.insert(("Flaw", index_of(inconsistency)));
            }
        }
    }

    /// The variants of this version, and the errors, that the logs lack.
    fn missing(&self, version: u16) -> Vec<String> {
        let is_missing = |line: &String| {
            let Some((name, rest)) = line.split_once(" #") else { return false };
            let index: u8 = rest.split(' ').next().unwrap().parse().unwrap();
            let is_later =
                (version + 1..=PROTOCOL_VERSION).any(|later| line.contains(&format!("Added<{later},")));
            ["Op", "FsRequest", "LeaseRequest", "Deed", "Flaw"].contains(&name)
                && !is_later
                && !self.variants.iter().any(|covered| *covered == (name, index))
        };
        let variants = Schema::lines_in(version, Schema::add::<Op>).unwrap().into_iter().filter(is_missing);
        let errors = ERRORS.split_whitespace().filter(|error| !self.errors.contains(*error));
        variants.chain(errors.map(str::to_owned)).collect()
    }
}

/// Invariant 6 of `machine`.
#[test]
fn stored_logs_give_their_replies_and_states() {
    for version in FORMAT_BASE..=PROTOCOL_VERSION {
        let mut coverage = Coverage::default();
        for seed in SEEDS {
            if version > RELEASED_VERSION && std::env::var_os(UPDATE_VARIABLE).is_some() {
                write(version, seed);
            }
            for batch in [1, 7] {
                verify(version, seed, batch, &mut coverage);
            }
        }
        let missing = coverage.missing(version);
        assert!(
            missing.is_empty(),
            "the logs of version {version} lack {missing:#?}\nRun this test with {UPDATE_VARIABLE}=1. If that does not \
             help, make `values.rs` choose values that such a command accepts."
        );
    }
}
