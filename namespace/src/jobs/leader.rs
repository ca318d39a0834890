//! The progress and the failures of jobs. Only the leader's memory has them, so a new leader tries everything again.
//!
//! 1. The pause before a repetition doubles with each failure (`failed_work_is_repeated_less_and_less`).

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use tokio::time::Instant;
use wire::id::{ChainId, Ino};

/// The longest pause before failed work is repeated.
const LONGEST_PAUSE: Duration = Duration::from_secs(1800);
/// The failures from which a file counts as failed. Earlier ones may come from a brick that restarts.
const ATTEMPTS: u32 = 3;
/// The most files whose failures are remembered.
const MAX_FILES: usize = 65_536;
/// The most stalled jobs that make way for others.
const MAX_STALLED: usize = 1024;
/// The most characters of a worker's reason that are kept.
const REASON_CHARS: usize = 200;

/// The failures of one piece of work since its last success.
#[derive(Debug, Clone)]
pub struct Failure {
    count: u32,
    at: Instant,
    /// The reason of the last one.
    pub reason: String,
}

impl Failure {
    fn after(earlier: Option<&Failure>, reason: &str, at: Instant) -> Self {
        let count = earlier.map_or(1, |earlier| earlier.count.saturating_add(1));
        Self { count, at, reason: reason.chars().take(REASON_CHARS).collect() }
    }

    /// Whether the work may be repeated. The first pause is `first`.
    pub fn is_due(&self, first: Duration, now: Instant) -> bool {
        now >= self.at + first.saturating_mul(2u32.saturating_pow(self.count - 1)).min(LONGEST_PAUSE)
    }

    /// Whether it has repeated often enough to be reported.
    pub fn is_lasting(&self) -> bool {
        self.count >= ATTEMPTS
    }
}

/// The last failure of a rebuild.
#[derive(Debug, Clone)]
pub struct RebuildFailure {
    /// Its reason and its pause.
    pub failure: Failure,
    /// The epochs of the group. Other epochs end the pause.
    pub epochs: u64,
    /// The layers in use that it could not decode. The pause also ends when none of them is in use any more.
    pub layers: Vec<Ino>,
}

/// What the workers have reported.
#[derive(Debug, Default)]
pub struct Attempts {
    /// The copied bytes of each assignment.
    pub progress: HashMap<u64, u64>,
    /// The cause of each stalled assignment.
    pub stalled: BTreeMap<u64, String>,
    /// The failed conversions.
    pub files: HashMap<Ino, Failure>,
    /// The failed rebuilds.
    pub chains: HashMap<ChainId, RebuildFailure>,
    /// When the replay of the conversion log has last missed a segment.
    pub log_missed: Option<Instant>,
}

impl Attempts {
    /// Records a failed conversion.
    pub fn file_failed(&mut self, file: Ino, reason: &str, now: Instant) {
        let failure = Failure::after(self.files.get(&file), reason, now);
        self.files.insert(file, failure);
    }

    /// Records a stalled assignment. Past a limit it keeps its place, so that the workers get no further jobs.
    pub fn stall(&mut self, id: u64, reason: &str) {
        if self.stalled.len() < MAX_STALLED {
            self.stalled.insert(id, reason.chars().take(REASON_CHARS).collect());
        }
    }

    /// Records a failed rebuild.
    pub fn chain_failed(
        &mut self,
        chain: ChainId,
        epochs: u64,
        layers: Vec<Ino>,
        reason: &str,
        now: Instant,
    ) {
        let failure = Failure::after(self.chains.get(&chain).map(|last| &last.failure), reason, now);
        self.chains.insert(chain, RebuildFailure { failure, epochs, layers });
    }

    /// Whether so many conversions have failed that this file's failure could not be remembered.
    pub fn rejects(&self, file: Ino) -> bool {
        self.files.len() >= MAX_FILES && !self.files.contains_key(&file)
    }

    /// Forgets the failures that nothing has repeated.
    pub fn expire(&mut self, now: Instant) {
        self.files.retain(|_, failure| now < failure.at + 2 * LONGEST_PAUSE);
        self.chains.retain(|_, last| now < last.failure.at + 2 * LONGEST_PAUSE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_work_is_repeated_less_and_less() {
        let (mut attempts, start, file) = (Attempts::default(), Instant::now(), Ino(5));
        let mut seen = Vec::new();
        for _ in 0..40 {
            attempts.file_failed(file, "no space", start);
            let failure = &attempts.files[&file];
            let is_due =
                |secs: &u64| failure.is_due(Duration::from_secs(2), start + Duration::from_secs(*secs));
            seen.push(((0..4000).find(is_due), failure.is_lasting()));
        }
        assert_eq!(seen[..3], [(Some(2), false), (Some(4), false), (Some(8), true)]);
        assert_eq!(seen[39], (Some(1800), true));
        attempts.expire(start + 2 * LONGEST_PAUSE);
        assert!(attempts.files.is_empty());
    }
}
