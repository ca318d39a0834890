//! Judges the history of a race under locks.
//!
//! A worker holds a lock from the end of its lock call to the start of its unlock. An exclusive lock overlaps no other
//! lock, so the changes of a file have one order, and each read has one right result.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};

use super::worker::LAYOUTS;
use crate::mapped::Way;
use crate::race::history::{Action, Extent, History, Operation, WORD, content};

/// A failure prints so many of the operations before it.
const SHOWN_OPERATIONS: usize = 16;

/// One file during the replay of its operations.
#[derive(Debug)]
struct Model {
    bytes: Vec<u8>,
    /// The lock call of each worker that holds a lock.
    holders: BTreeMap<u64, Action>,
}

impl Model {
    fn apply(&mut self, operation: &Operation) -> Result<()> {
        match operation.action {
            Action::LockShared | Action::LockExclusive => {
                self.holders.insert(operation.worker(), operation.action);
                let is_shared = self.holders.values().all(|lock| *lock == Action::LockShared);
                ensure!(is_shared || self.holders.len() == 1, "these workers hold locks: {:?}", self.holders);
            }
            Action::Unlock => {
                self.holders.remove(&operation.worker());
            }
            Action::Write(at, len) | Action::Store(at, len) => {
                let range = (at * WORD) as usize..((at + len) * WORD) as usize;
                self.bytes[range].copy_from_slice(&content(operation.id, len));
            }
            Action::Append(len) => self.bytes.extend(content(operation.id, len)),
            Action::ReadAll(way) => {
                let way = Way::ALL[way as usize];
                let expected = Extent::all_of(&way.expected(&self.bytes))?;
                let seen = &operation.seen;
                ensure!(*seen == expected, "{way:?} gave\n{seen:?}\ninstead of\n{expected:?}");
            }
            _ => {}
        }
        Ok(())
    }
}

fn time_of(operation: &Operation) -> u64 {
    match operation.action {
        Action::LockShared | Action::LockExclusive => operation.ended,
        _ => operation.begun,
    }
}

fn describe(operations: &[&Operation]) -> String {
    let shown = &operations[operations.len().saturating_sub(SHOWN_OPERATIONS)..];
    let lines: Vec<String> =
        shown.iter().map(|operation| format!("{}: {:?}", operation.id, operation.action)).collect();
    lines.join("\n")
}

/// Fails with the first lock that overlaps another, or the first read that is wrong.
pub fn check_turns(history: &History) -> Result<()> {
    for (file, operations) in &history.files {
        let layout = LAYOUTS[*file as usize];
        let mut model = Model { bytes: vec![0; (layout.words * WORD) as usize], holders: BTreeMap::new() };
        let mut ordered: Vec<&Operation> = operations.iter().collect();
        ordered.sort_by_key(|operation| time_of(operation));
        for (index, operation) in ordered.iter().enumerate() {
            model
                .apply(operation)
                .with_context(|| format!("{layout:?}, at the last of:\n{}", describe(&ordered[..=index])))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const WORDS: u64 = LAYOUTS[0].words;
    const ZEROS: Extent = Extent { id: 0, index: 0, len: WORDS };

    /// Worker 1 takes the first steps. Worker 2 then takes a shared lock, and reads `seen`.
    fn is_right(first: &[Action], seen: &[Extent]) -> bool {
        let second = [Action::LockShared, Action::ReadAll(0)];
        let operation = |(index, action): (usize, &Action)| {
            let worker: u64 = if index < first.len() { 1 } else { 2 };
            let time = index as u64;
            let id = worker * Operation::IDS_PER_WORKER + time;
            Operation { id, file: 0, action: *action, begun: time, ended: time, seen: seen.to_vec() }
        };
        check_turns(&first.iter().chain(&second).enumerate().map(operation).collect()).is_ok()
    }

    #[test]
    fn an_exclusive_lock_overlaps_no_other() {
        assert!(is_right(&[Action::LockShared], &[ZEROS]));
        assert!(is_right(&[Action::LockExclusive, Action::Unlock], &[ZEROS]));
        assert!(!is_right(&[Action::LockExclusive], &[ZEROS]));
    }

    #[test]
    fn a_read_has_the_stores_and_appends_of_the_last_holder() {
        let written = Extent { id: Operation::IDS_PER_WORKER + 1, index: 0, len: WORDS };
        let stores = [Action::LockExclusive, Action::Store(0, WORDS), Action::Unlock];
        assert!(is_right(&stores, &[written]));
        assert!(!is_right(&stores, &[ZEROS]));
        let appends = [Action::LockExclusive, Action::Append(WORDS), Action::Unlock];
        assert!(is_right(&appends, &[ZEROS, written]));
        assert!(!is_right(&appends, &[ZEROS]));
    }
}
