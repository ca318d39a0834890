//! Randomness for tests: a seeded generator, and a mutation fuzzer for code that decodes messages.
//!
//! A campaign takes valid messages and mutates them: it changes bits, numbers and lengths, and splices messages
//! together. It runs for a number of rounds, or for `BRICKYARD_FUZZ_SECONDS` if that is set. The same
//! `BRICKYARD_SEED` gives the same mutations.

use std::time::{Duration, Instant};

/// Boundary values.
const EDGES: [u64; 8] = [0, 1, 0x7f, 0xff, i32::MAX as u64, u32::MAX as u64, i64::MAX as u64, u64::MAX];

/// A seeded generator, SplitMix64. Tests rely on the cases that their seeds reach, so the sequence must not change.
#[derive(Debug, Clone)]
pub struct Random(pub u64);

impl Random {
    /// The next 64 bits.
    pub fn bits(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// A number below `limit`. A limit of 0 gives 0.
    pub fn below(&mut self, limit: u64) -> u64 {
        self.bits() % limit.max(1)
    }

    /// Like [`Random::below`], for a `usize`.
    pub fn index(&mut self, limit: usize) -> usize {
        self.below(limit as u64) as usize
    }

    /// True in one of `odds` cases.
    pub fn one_in(&mut self, odds: u64) -> bool {
        self.below(odds) == 0
    }

    /// `len` random bytes.
    pub fn bytes(&mut self, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        for piece in bytes.chunks_mut(8) {
            piece.copy_from_slice(&self.bits().to_le_bytes()[..piece.len()]);
        }
        bytes
    }
}

/// One fuzzing run. If the test panics, it prints the round and the seed.
#[derive(Debug)]
pub struct Campaign {
    seed: u64,
    random: Random,
    round: u64,
    rounds: u64,
    until: Option<Instant>,
}

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

impl Campaign {
    /// A campaign of `rounds` rounds, unless the environment sets a duration.
    pub fn new(rounds: u64) -> Campaign {
        let seed = env_number("BRICKYARD_SEED").unwrap_or(1);
        let until = env_number("BRICKYARD_FUZZ_SECONDS").map(|s| Instant::now() + Duration::from_secs(s));
        Campaign { seed, random: Random(seed), round: 0, rounds, until }
    }

    /// Begins the next round. Returns `false` when the campaign is over.
    pub fn next_round(&mut self) -> bool {
        self.round += 1;
        self.until.map_or(self.round <= self.rounds, |until| Instant::now() < until)
    }

    /// A random number below `limit`. A limit of 0 gives 0.
    pub fn below(&mut self, limit: u64) -> u64 {
        self.random.below(limit)
    }

    /// A random element.
    pub fn pick<'a, T>(&mut self, of: &'a [T]) -> &'a T {
        &of[self.below(of.len() as u64) as usize]
    }

    /// A random one of `messages`, mutated in one to four places.
    pub fn mutate(&mut self, messages: &[Vec<u8>]) -> Vec<u8> {
        let mut bytes = self.pick(messages).clone();
        for _ in 0..=self.below(4) {
            let at = self.below(bytes.len() as u64 + 1) as usize;
            match self.below(7) {
                0 if at < bytes.len() => bytes[at] ^= 1 << self.below(8),
                1 if at < bytes.len() => bytes[at] = self.below(256) as u8,
                2 => bytes.truncate(at),
                3 => bytes.insert(at, self.below(256) as u8),
                // Cases 4 and 5 write a boundary value: with fixed width, and as a varint of postcard.
                4 => {
                    let edge = self.pick(&EDGES).to_ne_bytes();
                    let end = (at + 8).min(bytes.len());
                    bytes.splice(at..end, edge[..end - at].iter().copied());
                }
                5 => {
                    let mut edge = *self.pick(&EDGES);
                    let mut varint = Vec::new();
                    while edge >= 0x80 {
                        varint.push(edge as u8 | 0x80);
                        edge >>= 7;
                    }
                    varint.push(edge as u8);
                    let end = (at + 1).min(bytes.len());
                    bytes.splice(at..end, varint);
                }
                _ => {
                    let other = self.pick(messages).clone();
                    let from = self.below(other.len() as u64 + 1) as usize;
                    bytes.truncate(at);
                    bytes.extend_from_slice(&other[from..]);
                }
            }
        }
        bytes
    }
}

impl Drop for Campaign {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("failed in round {} with BRICKYARD_SEED={}", self.round, self.seed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_is_that_of_splitmix64() {
        let mut random = Random(0);
        assert_eq!([random.bits(), random.bits()], [0xe220_a839_7b1d_cdaf, 0x6e78_9e6a_a1b9_65f4]);
        assert_eq!(Random(0).bytes(3), [0xaf, 0xcd, 0x1d]);
    }
}
