//! Decides whether every read of a history was right.
//!
//! An operation precedes another if it ended before the other began. Operations that overlap may take effect in any
//! order, and a read may see each of them in part.
//!
//! 1. Every word that is read was written there by an operation that had begun, or lies in a hole
//!    (`tests::a_word_that_nobody_wrote_there_is_wrong`).
//! 2. No read returns a word, a hole or an end of file that a preceding operation had replaced
//!    (`tests::a_read_that_misses_a_returned_write_is_wrong`).

use std::collections::HashMap;
use std::ops::Range;

use anyhow::{Context, Result, ensure};

use super::history::{Action, History, NEVER, Operation, PAGE};

/// The kernel splits some appends. The mount keeps their parts together if they arrive within this time.
const WHOLE_APPEND_NANOS: u64 = 2_000_000_000;
/// A failure prints so many of the changes before it.
const SHOWN_CHANGES: usize = 25;

/// Fails with the first wrong read.
pub fn check_reads(history: &History) -> Result<()> {
    history.files.values().try_for_each(|operations| {
        let changes = changes_of(operations)?;
        reads(operations)
            .try_for_each(|read| check_read(&changes, read).with_context(|| describe(&changes, read)))
    })
}

/// An operation that changes a file.
#[derive(Debug, Clone)]
pub struct Change<'a> {
    /// The operation.
    pub operation: &'a Operation,
    /// The words that it writes. They are unknown for an append that no read has seen, or that may have been split.
    pub words: Option<Range<u64>>,
    /// The size that it sets.
    pub size: Option<u64>,
}

impl Change<'_> {
    /// Whether it writes or removes one of these words.
    fn replaces(&self, range: &Range<u64>) -> bool {
        self.size.is_some_and(|size| size < range.end)
            || self.words.as_ref().is_some_and(|words| words.start < range.end && range.start < words.end)
    }

    /// Whether it may make a hole of a word that lies past the end of the file. The kernel may send the first page of a
    /// write on its own, so a truncation can remove that part alone.
    fn skips(&self, word: u64) -> bool {
        match self.operation.action {
            Action::Truncate(size) => word < size,
            Action::Write(at, _) => word < at.next_multiple_of(PAGE),
            _ => false,
        }
    }
}

fn reads(operations: &[Operation]) -> impl Iterator<Item = &Operation> {
    let is_read = |operation: &&Operation| matches!(operation.action, Action::Read(..) | Action::Load(..));
    operations.iter().filter(is_read).filter(|read| read.ended != NEVER)
}

/// The changes among the operations on one file. Fails if two reads have seen one append at different offsets.
pub fn changes_of(operations: &[Operation]) -> Result<Vec<Change<'_>>> {
    let is_whole = |append: &&Operation| {
        matches!(append.action, Action::Append(_)) && append.ended - append.begun < WHOLE_APPEND_NANOS
    };
    let mut places: HashMap<u64, Option<(u64, &Operation)>> =
        operations.iter().filter(is_whole).map(|append| (append.id, None)).collect();
    // A mapping can show an append in progress at the offset that the kernel expects.
    for read in reads(operations).filter(|read| matches!(read.action, Action::Read(..))) {
        for (range, extent) in read.extents() {
            let Some(place) = places.get_mut(&extent.id) else { continue };
            let at =
                range.start.checked_sub(extent.index).with_context(|| format!("{extent:?} in {read:?}"))?;
            let (first_at, first) = *place.get_or_insert((at, read));
            ensure!(
                at == first_at,
                "append {} is at {first_at} in {first:?}, and at {at} in {read:?}",
                extent.id
            );
        }
    }
    let change = |operation| {
        let &Operation { id, action, .. } = operation;
        let (words, size) = match action {
            Action::Create => (None, Some(0)),
            Action::Truncate(size) => (None, Some(size)),
            Action::Write(at, len) => (Some(at..at + len), None),
            Action::Append(len) => (places.get(&id).copied().flatten().map(|(at, _)| at..at + len), None),
            _ => return None,
        };
        Some(Change { operation, words, size })
    };
    Ok(operations.iter().filter_map(change).collect())
}

/// The changes that had begun when one read ended.
struct Past<'a> {
    changes: &'a [Change<'a>],
    read: &'a Operation,
}

impl<'a> Past<'a> {
    /// The changes that follow `source` and precede the read.
    fn after(&self, source: &Change<'_>) -> impl Iterator<Item = &'a Change<'a>> {
        let (ended, begun) = (source.operation.ended, self.read.begun);
        let later = &self.changes[self.changes.partition_point(|change| change.operation.begun <= ended)..];
        later.iter().filter(move |change| change.operation.ended < begun)
    }

    /// The truncations that may be the last change of a word.
    fn removals(&self, word: u64) -> impl Iterator<Item = &'a Change<'a>> {
        let removals = self.changes.iter().filter(move |change| change.size.is_some_and(|size| size <= word));
        removals.filter(move |removal| !self.after(removal).any(|later| later.replaces(&(word..word + 1))))
    }

    /// Whether the file may have ended at or before a word.
    fn may_lack(&self, word: u64) -> bool {
        self.removals(word).any(|removal| {
            let later: Vec<&Change<'_>> = self.after(removal).collect();
            // The file has at least the size that one change gave it, and the appends that followed that change.
            later.iter().copied().chain([removal]).all(|change| {
                let end = change.size.or(change.words.as_ref().map(|words| words.end)).unwrap_or(0);
                let appended = later.iter().filter_map(|next| match next.operation.action {
                    Action::Append(len) if next.operation.begun > change.operation.ended => Some(len),
                    _ => None,
                });
                end + appended.sum::<u64>() <= word
            })
        })
    }

    /// Whether a word may read as zero.
    fn may_be_zero(&self, word: u64) -> bool {
        let is_zero_after = |removal: &Change<'_>| {
            let Operation { begun, ended, .. } = *removal.operation;
            // Linux clears the rest of the last page in place, also while a read copies from it. ext4 shows that too.
            let is_cleared = ended >= self.read.begun
                && removal.size.is_some_and(|size| word < size.next_multiple_of(PAGE));
            is_cleared
                || self.changes.iter().any(|change| change.operation.ended >= begun && change.skips(word))
        };
        self.removals(word).any(is_zero_after) || (self.is_load() && self.may_lack(word))
    }

    fn is_load(&self) -> bool {
        matches!(self.read.action, Action::Load(..))
    }

    fn check_zeros(&self, range: &Range<u64>) -> Result<()> {
        // The verdict can change only where a change begins or ends, and at the next page boundary.
        let edges = self.changes.iter().flat_map(|change| {
            [
                change.size,
                change.words.as_ref().map(|words| words.start),
                change.words.as_ref().map(|words| words.end),
            ]
        });
        let edges = edges.flatten().flat_map(|edge| [edge, edge.next_multiple_of(PAGE)]);
        let mut words: Vec<u64> = edges.filter(|edge| range.contains(edge)).chain([range.start]).collect();
        words.sort_unstable();
        words.dedup();
        words.into_iter().try_for_each(|word| {
            ensure!(self.may_be_zero(word), "word {word} is zero, and lies in no hole");
            Ok(())
        })
    }

    fn check_words(&self, range: &Range<u64>, (id, index): (u64, u64)) -> Result<()> {
        let source = self.changes.iter().find(|change| change.operation.id == id);
        let source = source.with_context(|| format!("no write has made the words {range:?}"))?;
        let end = index + (range.end - range.start);
        let is_placed = match source.operation.action {
            Action::Write(at, len) => at + index == range.start && end <= len,
            Action::Append(len) => end <= len,
            _ => false,
        };
        ensure!(is_placed, "operation {id} has not written the words {range:?}");
        let newer = self.after(source).find(|later| later.replaces(range));
        ensure!(newer.is_none(), "the words {range:?} are from operation {id}, and miss {newer:?}");
        Ok(())
    }
}

fn check_read(changes: &[Change<'_>], read: &Operation) -> Result<()> {
    let begun = changes.partition_point(|change| change.operation.begun <= read.ended);
    let past = Past { changes: &changes[..begun], read };
    for (range, extent) in read.extents() {
        match (extent.id, extent.index) {
            (0, 0) => past.check_zeros(&range)?,
            source => past.check_words(&range, source)?,
        }
    }
    if let Action::Read(at, len) = read.action {
        let count: u64 = read.seen.iter().map(|extent| extent.len).sum();
        // A read that the kernel cannot continue ends at a page boundary.
        let is_at_end = count == 0 || (count < len && !(at + count).is_multiple_of(PAGE));
        ensure!(!is_at_end || past.may_lack(at + count), "the file does not end at word {}", at + count);
    }
    Ok(())
}

/// A read and the last changes before it, with times in microseconds from its start.
fn describe(changes: &[Change<'_>], read: &Operation) -> String {
    let micros = |time: u64| (i128::from(time) - i128::from(read.begun)) / 1000;
    let line = |&Operation { id, action, begun, ended, .. }: &Operation| {
        format!("{id}: {action:?} from {} to {}", micros(begun), micros(ended))
    };
    let begun = changes.partition_point(|change| change.operation.begun <= read.ended);
    let last = &changes[begun.saturating_sub(SHOWN_CHANGES)..begun];
    let lines: String =
        last.iter().map(|change| format!("\n{}, {:?}", line(change.operation), change.words)).collect();
    format!("{} of inode {} saw {:?} after:{lines}", line(read), read.file, read.seen)
}

#[cfg(test)]
mod tests {
    use super::super::history::Extent;
    use super::*;

    /// An action with its times.
    type Step = (Action, u64, u64);

    /// Whether a read from time 100 to 110 may see these extents. The steps have the ids 1, 2 and so on.
    fn is_right(steps: &[Step], seen: &[(u64, u64, u64)]) -> bool {
        let operation =
            |id, (action, begun, ended)| Operation { id, file: 1, action, begun, ended, seen: vec![] };
        let seen = seen.iter().map(|&(id, index, len)| Extent { id, index, len }).collect();
        let read = Operation { seen, ..operation(98, (Action::Read(0, 100), 100, 110)) };
        let steps = (1..).zip(steps).map(|(id, step)| operation(id, *step));
        check_reads(&steps.chain([operation(99, (Action::Create, 0, 1)), read]).collect()).is_ok()
    }

    /// Rule 1.
    #[test]
    fn a_word_that_nobody_wrote_there_is_wrong() {
        let rewrite =
            [(Action::Write(0, 4), 2, 3), (Action::Truncate(0), 90, 105), (Action::Write(0, 4), 106, 120)];
        assert!([&[(1, 0, 4)][..], &[], &[(3, 0, 4)]].iter().all(|seen| is_right(&rewrite, seen)));
        assert!(
            [[(0, 0, 4)], [(1, 1, 3)], [(1, 0, 5)], [(7, 0, 4)]].iter().all(|seen| !is_right(&rewrite, seen))
        );
        assert!(!is_right(&[(Action::Write(0, 4), 111, 120)], &[(1, 0, 4)]), "it had not begun");
        assert!(is_right(&[(Action::Write(2, 4), 2, 3)], &[(0, 0, 2), (1, 0, 4)]), "a hole");
        assert!(!is_right(&[(Action::Append(4), 2, 3)], &[(1, 0, 2), (1, 0, 4)]), "an append has one place");
    }

    /// Rule 2.
    #[test]
    fn a_read_that_misses_a_returned_write_is_wrong() {
        let first = (Action::Write(0, 4), 2, 3);
        for second in [Action::Write(3, 1), Action::Write(9, 1), Action::Append(1), Action::Truncate(2)] {
            assert!(!is_right(&[first, (second, 4, 99)], &[(1, 0, 4)]), "{second:?}");
            assert!(is_right(&[first, (second, 4, 101)], &[(1, 0, 4)]), "{second:?} is in progress");
            assert!(is_right(&[first, (second, 4, NEVER)], &[(1, 0, 4)]), "{second:?} has failed");
        }
        assert!(!is_right(&[(Action::Append(4), 2, 3), (Action::Append(1), 4, 5)], &[(1, 0, 4)]));
        assert!(!is_right(&[(Action::Truncate(4), 2, 3), (Action::Write(1, 1), 4, 5)], &[(0, 0, 4)]));
    }
}
