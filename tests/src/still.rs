//! How long the machine itself stood still: its processors were somebody else's, or its disk did not answer.
//!
//! What a test says of how long somebody waits is said of the product. So a thread of each test writes a few bytes again and again, and notes
//! when that takes long; [`waited`] leaves such times out.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Result;

/// From the end of one look to the next.
const PAUSE: Duration = Duration::from_millis(100);
/// A look takes some milliseconds; one that takes longer than this is noted.
const LATE: Duration = Duration::from_millis(200);
/// Whoever asks waits for the look that is under way, at most so long.
const LIMIT: Duration = Duration::from_secs(60);

static NOTES: OnceLock<Mutex<Notes>> = OnceLock::new();

/// What was found out so far.
#[derive(Debug)]
struct Notes {
    /// The end of the last look.
    last: Instant,
    /// From when to when the machine stood still.
    still: Vec<(Instant, Instant)>,
}

impl Notes {
    fn between(&self, begun: Instant, ended: Instant) -> Duration {
        let within =
            |(from, to): &(Instant, Instant)| (*to).min(ended).saturating_duration_since((*from).max(begun));
        self.still.iter().map(within).sum()
    }
}

fn lock(notes: &Mutex<Notes>) -> MutexGuard<'_, Notes> {
    notes.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Looks from now on, until this process ends. `dir` is on the disk that counts.
pub fn watch(dir: &Path) -> Result<()> {
    if NOTES.get().is_some() {
        return Ok(());
    }
    let file = tempfile::tempfile_in(dir)?;
    if NOTES.set(Mutex::new(Notes { last: Instant::now(), still: Vec::new() })).is_ok() {
        std::thread::spawn(move || look(&file));
    }
    Ok(())
}

fn look(file: &File) {
    let Some(notes) = NOTES.get() else { return };
    loop {
        let due = Instant::now() + PAUSE;
        std::thread::sleep(PAUSE);
        // A disk that refuses it answers, too.
        let _ = file.write_all_at(&[1; 512], 0).and_then(|()| file.sync_data());
        let ended = Instant::now();
        let mut notes = lock(notes);
        if ended.saturating_duration_since(due) > LATE {
            notes.still.push((due, ended));
        }
        notes.last = ended;
    }
}

/// How much of the time between two moments the machine stood still; none where nobody looks.
pub fn between(begun: Instant, ended: Instant) -> Duration {
    let Some(notes) = NOTES.get() else { return Duration::ZERO };
    let asked = Instant::now();
    loop {
        let found = lock(notes);
        if found.last >= ended || asked.elapsed() > LIMIT {
            return found.between(begun, ended);
        }
        drop(found);
        std::thread::sleep(PAUSE / 10);
    }
}

/// The time since `begun`, without that in which the machine stood still.
pub fn waited(begun: Instant) -> Duration {
    let ended = Instant::now();
    let took = ended.saturating_duration_since(begun);
    // Nothing that short is noted.
    if took < LATE { took } else { took.saturating_sub(between(begun, ended)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Of the times that the machine stood still counts what lies between the two moments.
    #[test]
    fn what_lies_between_counts() {
        let begun = Instant::now();
        let at = |ms| begun + Duration::from_millis(ms);
        let notes = Notes { last: at(9000), still: vec![(at(1000), at(2000)), (at(4000), at(7000))] };
        for (from, to, still) in
            [(0, 900, 0), (0, 9000, 4000), (1500, 1700, 200), (1500, 5000, 1500), (8000, 9000, 0)]
        {
            assert_eq!(notes.between(at(from), at(to)), Duration::from_millis(still), "{from} to {to}");
        }
    }
}
