//! The product's log, collected and judged.

use std::io::{BufRead, BufReader, Read};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use crate::expected::Messages;
use crate::{still, wait};

/// Lines kept; what a test produces beyond is counted but not stored.
const MAX_LINES: usize = 200_000;
/// What a process that has ended had said is here within so long, unless somebody whom it had started says more.
const SETTLED: Duration = Duration::from_secs(1);
/// What a process says is waited for so long.
const TOLD: Duration = Duration::from_secs(30);
/// When the machine stood still for so long the product has reason to warn of what it missed.
const STILL: Duration = Duration::from_secs(1);
/// Such warnings come within so long.
const AFTERWARDS: Duration = Duration::from_secs(20);
const HUNG_DISK: &str = "this server's disk hangs";

/// The lines a process wrote to standard error, growing while it runs.
#[derive(Clone, Debug, Default)]
pub struct Log {
    lines: Arc<Mutex<Vec<Line>>>,
    /// Streams that have not ended.
    streams: Arc<AtomicUsize>,
}

#[derive(Debug)]
struct Line {
    came: Instant,
    text: String,
}

impl Line {
    /// How long the machine stood still shortly before.
    fn after_still(&self) -> Duration {
        still::between(self.came.checked_sub(AFTERWARDS).unwrap_or(self.came), self.came)
    }
}

impl Log {
    /// Collects `stream` until its end in a thread of its own.
    pub fn collect(&self, stream: impl Read + Send + 'static) {
        let log = self.clone();
        self.streams.fetch_add(1, Ordering::SeqCst);
        std::thread::spawn(move || {
            let mut reader = BufReader::new(stream);
            let mut line = Vec::new();
            while let Ok(length) = reader.read_until(b'\n', &mut line) {
                if length == 0 {
                    break;
                }
                log.push(String::from_utf8_lossy(&line).trim_end().to_owned());
                line.clear();
            }
            log.streams.fetch_sub(1, Ordering::SeqCst);
        });
    }

    /// Waits for what a process had said that has ended by now.
    pub fn settle(&self) {
        let begun = Instant::now();
        while self.streams.load(Ordering::SeqCst) > 0 && begun.elapsed() < SETTLED {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn push(&self, text: String) {
        let mut lines = self.lock();
        if lines.len() < MAX_LINES {
            lines.push(Line { came: Instant::now(), text });
        }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Line>> {
        self.lines.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// All lines so far.
    pub fn lines(&self) -> Vec<String> {
        self.lock().iter().map(|line| line.text.clone()).collect()
    }

    /// The last `count` lines as one text.
    pub fn tail(&self, count: usize) -> String {
        let lines = self.lock();
        let last = lines[lines.len().saturating_sub(count)..].iter().map(|line| line.text.as_str());
        last.collect::<Vec<&str>>().join("\n")
    }

    /// Waits until the last `count` lines have these words: they may come later than what else is seen of a process, as that it is ready.
    pub fn until_told(&self, count: usize, words: &str) -> Result<()> {
        wait::until_true(&format!("the log says {words:?}"), TOLD, || Ok(self.tail(count).contains(words)))
            .with_context(|| self.tail(count))
    }

    /// The first line that reports a panic.
    pub fn panic(&self) -> Option<String> {
        self.lock().iter().find(|line| is_panic(&line.text)).map(|line| line.text.clone())
    }

    /// Whether a line of level WARN or ERROR fits the pattern.
    pub fn warned(&self, pattern: &str) -> bool {
        self.lock().iter().any(|line| is_fault(&line.text) && fits(&line.text, pattern))
    }

    /// WARN, ERROR and panic lines that are not `allowed`, without the warnings soon after the machine itself stood still.
    pub fn faults(&self, allowed: &Allowed) -> Vec<String> {
        self.lock()
            .iter()
            .filter(|line| is_fault(&line.text) && !allowed.covers(&line.text))
            .filter(|line| !is_excused(&line.text, line.after_still()))
            .map(|line| line.text.clone())
            .collect()
    }
}

/// The WARN and ERROR lines that a test expects.
#[derive(Clone, Debug)]
pub struct Allowed(Vec<String>);

impl Default for Allowed {
    /// Only the line which says that the host was too busy to run a process in time.
    fn default() -> Self {
        Allowed(vec!["this process stalled".to_owned()])
    }
}

impl Allowed {
    /// Adds a pattern, as [`fits`] reads it.
    ///
    /// # Panics
    /// The pattern names no message.
    pub fn add(&mut self, pattern: &str) {
        assert!(!fits(" WARN ERROR ", pattern), "{pattern:?} fits every line: name the expected message");
        self.0.push(pattern.to_owned());
    }

    /// Adds the messages of some kinds of fault.
    pub fn add_all(&mut self, faults: &[Messages]) {
        faults.iter().copied().flatten().for_each(|pattern| self.add(pattern));
    }

    fn covers(&self, line: &str) -> bool {
        !is_panic(line) && self.0.iter().any(|pattern| fits(line, pattern))
    }
}

fn is_panic(line: &str) -> bool {
    line.contains("thread '") && line.contains("panicked at")
}

/// Whether the machine may be the reason for a line of trouble, having stood still for so long before. That holds for a
/// warning, and for the one error that only reports the standstill.
fn is_excused(line: &str, still: Duration) -> bool {
    let plain = without_colours(line);
    let is_warning = plain.split_whitespace().take(3).any(|word| word == "WARN");
    still >= STILL && (is_warning || plain.contains("\"level\":\"WARN\"") || fits(&plain, HUNG_DISK))
}

/// Whether a log line reports trouble: level WARN or ERROR among its first words, or a panic.
pub fn is_fault(line: &str) -> bool {
    let plain = without_colours(line);
    plain.split_whitespace().take(3).any(|word| word == "WARN" || word == "ERROR")
        || plain.contains("\"level\":\"WARN\"")
        || plain.contains("\"level\":\"ERROR\"")
        || is_panic(&plain)
}

/// Whether `line` contains the parts of `pattern`, split at `.*`, in this order, without regard to case.
pub fn fits(line: &str, pattern: &str) -> bool {
    let line = line.to_lowercase();
    let mut rest = line.as_str();
    for part in pattern.to_lowercase().split(".*") {
        match rest.find(part) {
            Some(at) => rest = &rest[at + part.len()..],
            None => return false,
        }
    }
    true
}

fn without_colours(line: &str) -> String {
    let mut plain = String::with_capacity(line.len());
    let mut chars = line.chars();
    while let Some(c) = chars.next() {
        if c == '\u{1b}' {
            // An escape sequence ends with its first letter.
            for c in chars.by_ref() {
                if c.is_ascii_alphabetic() {
                    break;
                }
            }
        } else {
            plain.push(c);
        }
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A warning nobody announced is a fault; one announced and other levels are not.
    #[test]
    fn an_unannounced_warning_is_a_fault() {
        let log = Log::default();
        log.push("2026-11-22T10:00:00.1Z  INFO brick: WARN is only a word of this message".into());
        log.push("2026-11-22T10:00:00.2Z  WARN brick: block 7 of chunk 3 is corrupt, repaired".into());
        log.push("2026-11-22T10:00:00.3Z \u{1b}[31mERROR\u{1b}[0m brick: disk gone".into());
        log.push("thread 'main' panicked at src/main.rs:1:1:".into());
        let mut allowed = Allowed::default();
        assert_eq!(log.faults(&allowed).len(), 3);
        allowed.add_all(&[&["corrupt.*repaired", "disk gone", "panicked"]]);
        assert_eq!(log.faults(&allowed), Vec::from_iter(log.panic()), "no pattern excuses a panic");
        assert!(log.warned("chunk 3.*CORRUPT"));
        assert!(!log.warned("repaired.*corrupt"));
    }

    #[test]
    fn a_pattern_has_to_name_a_message() {
        for pattern in ["", ".*", "WARN", "error"] {
            assert!(std::panic::catch_unwind(|| Allowed::default().add(pattern)).is_err(), "{pattern:?}");
        }
    }

    /// After the machine stood still for long, a warning is no fault of the product; an error and a panic are.
    #[test]
    fn only_warnings_are_excused_by_the_machine() {
        let warning = "2026-11-22T10:00:00.2Z  WARN mount: could not renew the session; trying again";
        assert!(is_excused(warning, STILL) && !is_excused(warning, STILL / 2));
        assert!(!is_excused("2026-11-22T10:00:00.3Z ERROR mount: written data is lost", STILL * 5));
        assert!(!is_excused("thread 'main' panicked at src/main.rs:1:1:", STILL * 5));
        let hung = format!("2026-11-22T10:00:00.3Z ERROR raft_log: {HUNG_DISK}");
        assert!(is_excused(&hung, STILL * 5) && !is_excused(&hung, Duration::ZERO));
    }
}
