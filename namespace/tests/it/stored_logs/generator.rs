//! Makes up a log. It applies many random commands, and keeps those that change the state or get a rare reply.

use std::collections::HashMap;

use namespace::command::{Caller, Command, Op};
use namespace::store::{Read, keys};
use serde::Deserialize;
use wire::codec;
use wire::fuzz::Random;
use wire::id::{CallSeq, MapEpoch, SessionId};
use wire::meta::Timestamp;
use wire::version::{Added, FORMAT_BASE};

use super::replay::{BIRTH, Replay};
use super::values::{RecordCache, Values};

const COMMANDS: usize = 1500;
/// The commands of one kind that are tried for one place in the log.
const TRIES: usize = 8;
/// How often a log contains one reply to one kind of command without a change of the state.
const REPEATS: u32 = 1;
/// Random repairs damage the state, so only the last commands include them.
const WITH_REPAIRS: usize = 200;

struct Generator {
    replay: Replay,
    cache: RecordCache,
    random: Random,
    now: Timestamp,
    seq: u64,
    /// How often each kind of command has had each kind of reply.
    seen: HashMap<Vec<u8>, u32>,
    log: Vec<Command>,
}

/// A log that reaches the cluster version `version`, after a third of its commands.
pub fn generate(version: u16, seed: u64) -> Vec<Command> {
    let random = Random(u64::from(version) << 32 | seed);
    let mut generator = Generator {
        replay: Replay::new(),
        cache: RecordCache::new(),
        random,
        now: BIRTH,
        seq: 2,
        seen: HashMap::new(),
        log: Vec::new(),
    };
    generator.extend_to(COMMANDS / 3);
    if version > FORMAT_BASE {
        generator.offer(Command { at: generator.now, caller: None, op: Op::RaiseVersion(Added(version)) });
    }
    generator.extend_to(COMMANDS);
    generator.log
}

/// The first bytes of a value, which are the indexes of its outer variants.
fn kind_of(value: &impl serde::Serialize, bytes: usize) -> Vec<u8> {
    codec::split(&codec::encode(value).unwrap()).1.iter().take(bytes).copied().collect()
}

impl Generator {
    fn extend_to(&mut self, commands: usize) {
        while self.log.len() < commands {
            assert!(self.seq < 100 * COMMANDS as u64, "hardly any command changes the state");
            self.now.secs += if self.random.one_in(200) { 100_000 } else { 1 };
            if let Some(last) = self.log.last().filter(|last| last.caller.is_some())
                && self.random.one_in(100)
            {
                // A retry.
                let retry = Command { at: self.now, ..last.clone() };
                self.replay.apply([&retry]);
                self.log.push(retry);
            }
            let kind = self.random.bits();
            for _ in 0..TRIES {
                if self.make_up(kind).is_some_and(|command| self.offer(command)) {
                    break;
                }
            }
        }
    }

    /// A command of the variant that `kind` selects. `None` if the leader would not propose it.
    fn make_up(&mut self, kind: u64) -> Option<Command> {
        let (map, state) = (self.replay.machine.map(), &**self.replay.machine.store());
        let sessions = state.all(b"S").unwrap();
        let session = match sessions.get(self.random.index(sessions.len())) {
            Some((key, _)) if !self.random.one_in(100) => SessionId(keys::first(key).unwrap()),
            _ => SessionId(1),
        };
        let mut values =
            Values::new((state, &mut self.cache), &map, (self.random.bits(), kind), session, self.now);
        if self.log.len() + WITH_REPAIRS >= COMMANDS {
            values.favourite = "Repair";
        } else if sessions.len() < 2 {
            values.favourite = "BeginSession";
        } else if map.chains.is_empty() {
            values.favourite = "AddBricks";
        } else if map.chains.values().any(|chain| chain.syncing().next().is_some()) && kind.is_multiple_of(4)
        {
            values.favourite = "SyncDone";
        }
        let allows_repair = values.favourite == "Repair";
        let mut op = codec::in_version(map.version(), || Op::deserialize(&mut values)).ok()?;
        // A random map is invalid. These adopt the present map with a later epoch.
        let later = || wire::map::ClusterMap { epoch: MapEpoch(map.epoch.0 + 3), ..(*map).clone() };
        match &mut op {
            Op::Adopt(adopted) => **adopted = later(),
            Op::AdoptV4(adopted) => {
                let mut later = later();
                if later.compact_tables.newest().is_some() {
                    later.current = later.tables.keys().next_back().copied();
                }
                let (bytes, _) = codec::encode_body(&later, |_| Vec::new()).unwrap();
                *adopted = codec::take_body(FORMAT_BASE, &bytes).unwrap().0;
            }
            Op::Repair(_) if !allows_repair => return None,
            _ => {}
        }
        if codec::version_of(&op).unwrap().max(op.raises_version_to()) > map.version() {
            return None;
        }
        self.seq += 1;
        let caller = Caller { session, seq: CallSeq(self.seq), answered_below: CallSeq(self.seq - 2) };
        Some(Command { at: self.now, caller: matches!(op, Op::Fs(_)).then_some(caller), op })
    }

    /// Applies a command, and returns whether it has changed the state.
    fn offer(&mut self, command: Command) -> bool {
        let before = self.replay.changes();
        let answer = self.replay.apply([&command]).remove(0);
        let has_changed = self.replay.changes() > before;
        if has_changed {
            self.cache.clear();
        }
        let depth = match &command.op {
            Op::Fs(wire::meta::FsRequest::Lease(_)) => 3,
            Op::Fs(_) | Op::Repair(_) => 2,
            _ => 1,
        };
        let seen = self.seen.entry([kind_of(&command.op, depth), kind_of(&answer, 3)].concat()).or_default();
        *seen += 1;
        if has_changed || *seen <= REPEATS {
            self.log.push(command);
        }
        has_changed
    }
}
