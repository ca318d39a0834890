//! The findings of a check, and their output.

use std::collections::{BTreeMap, BTreeSet};

use files::units;
use wire::brick::ChainRef;
use wire::chunk::ChunkKey;
use wire::id::{BrickId, ChainEpoch, ChainId, Ino};

use super::damage::Cause;
use super::unreadable::{Affected, FileKey};
use crate::term::show::{counted, plain};

/// The exit code for a cluster that is consistent after repairs.
pub(super) const REPAIRED: u8 = 3;
/// The exit code for a consistent cluster whose notes report lost or possibly lost data.
pub(super) const LOST: u8 = 4;
/// The most findings of one kind that are listed.
const MAX_LISTED: usize = 1000;

/// An inconsistency.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Problem {
    /// Its description.
    pub what: String,
    /// The affected file, if there is one.
    pub file: Option<Ino>,
}

/// The paths of the files with findings.
pub(super) type Paths = BTreeMap<Ino, String>;

/// A line about a file, with its path if that is known.
fn with_path(line: &str, file: Option<Ino>, paths: &Paths) -> String {
    match file.and_then(|ino| paths.get(&ino)) {
        Some(path) => format!("{line}: {path}"),
        None => line.to_owned(),
    }
}

/// The counts and findings of a check.
#[derive(Debug, Clone, Default)]
pub(super) struct Findings {
    pub inodes: u64,
    pub entries: u64,
    pub chunks: u64,
    pub problems: BTreeSet<Problem>,
    /// Findings that are not problems, such as replicas that were skipped because a brick is down.
    pub notes: BTreeSet<String>,
    /// The number of chunk replicas of files that were lost in a rollback.
    pub lost: u64,
    /// The files that were written but have no chunks, with their written bytes.
    pub empty: BTreeMap<Ino, u64>,
    /// The files whose reads fail.
    pub unreadable: BTreeMap<FileKey, Affected>,
    /// The data numbers that may have unreadable data.
    pub suspects: BTreeSet<Ino>,
    /// The chunks with a problem that only a read shows.
    pub wrong_content: BTreeSet<ChunkKey>,
    /// The serving chains that lack fragments.
    pub incomplete: BTreeSet<ChainId>,
    /// The problems that are absent fragments.
    pub lacking: BTreeSet<Problem>,
    /// The number of repaired blocks in each chunk replica.
    pub repaired: BTreeMap<(ChunkKey, BrickId), u32>,
    /// The number of inconsistencies that the namespace can repair.
    pub mendable: u64,
    /// Whether a namespace server's state differs or is unknown. The namespace is not repaired then.
    pub differs: bool,
    /// The replicas that are older than their head.
    pub outdated: BTreeSet<OutdatedReplica>,
    /// The descriptions of the repairs, with paths.
    pub repairs_done: Vec<String>,
}

/// A chunk replica that is older than the head's, which is authoritative.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct OutdatedReplica {
    pub key: ChunkKey,
    pub chain: (ChainId, ChainEpoch),
    pub head: BrickId,
    pub member: BrickId,
}

impl OutdatedReplica {
    pub fn chain(&self) -> ChainRef {
        ChainRef { id: self.chain.0, epoch: self.chain.1 }
    }
}

impl Findings {
    pub fn add_problem(&mut self, file: Ino, what: String) {
        self.problems.insert(Problem { what, file: Some(file) });
    }

    /// Adds the findings of another part of the check.
    pub fn add(&mut self, other: Findings) {
        self.inodes += other.inodes;
        self.entries += other.entries;
        self.chunks += other.chunks;
        self.problems.extend(other.problems);
        self.notes.extend(other.notes);
        self.lost += other.lost;
        self.empty.extend(other.empty);
        self.unreadable.extend(other.unreadable);
        self.suspects.extend(other.suspects);
        self.wrong_content.extend(other.wrong_content);
        self.incomplete.extend(other.incomplete);
        self.lacking.extend(other.lacking);
        self.repaired.extend(other.repaired);
        self.mendable += other.mendable;
        self.differs |= other.differs;
        self.outdated.extend(other.outdated);
        self.repairs_done.extend(other.repairs_done);
    }

    /// The data numbers that a further scan must examine.
    pub fn data_numbers(&self) -> BTreeSet<Ino> {
        let wrong = self.problems.iter().filter_map(|problem| problem.file);
        wrong.chain(self.empty.keys().chain(&self.suspects).copied()).collect()
    }

    /// The files that appear in the output.
    pub fn files(&self) -> Vec<Ino> {
        let wrong = self.problems.iter().take(MAX_LISTED).filter_map(|problem| problem.file);
        let repaired = self.repaired.keys().take(MAX_LISTED).map(|(key, _)| key.ino);
        let empty = self.empty.keys().take(MAX_LISTED).copied();
        wrong.chain(repaired).chain(empty).collect::<BTreeSet<_>>().into_iter().collect()
    }

    pub fn note_lines(&self, paths: &Paths) -> Vec<String> {
        let line = |(file, written): (&Ino, &u64)| {
            let line = format!(
                "nothing is left of file {file}, {} of which were written: its data is lost, unless it was truncated to a hole since",
                units::size(*written)
            );
            with_path(&line, Some(*file), paths)
        };
        let unreadable = |(file, affected): (&FileKey, &Affected)| {
            let what = match affected.cause? {
                Cause::GivenUp => "had data on a disk that was given up",
                Cause::Outdated => "had writes that only a disk that was given up had received",
                Cause::Absent => "had data that the bricks have freed",
                Cause::Corrupt => "has blocks without an intact copy",
                Cause::Unavailable => "has data on bricks that are down",
            };
            let path = affected.path.as_deref().map(|path| format!(": {}", plain(path))).unwrap_or_default();
            Some(format!("file {} {what}, and reads of that fail{path}", file.ino))
        };
        let lost = self.empty.iter().take(MAX_LISTED).map(line);
        let unnamed = (self.lost > 0).then(|| {
            format!(
                "{} of files whose names were lost in a namespace rollback, or with their records: kept until `brickyard namespace free-lost`; \
                 `brickyard salvage` extracts them from a brick",
                counted(self.lost, "chunk copy is", "chunk copies are")
            )
        });
        let notes = unnamed.into_iter().chain(self.notes.iter().cloned());
        notes.chain(lost).chain(self.unreadable.iter().filter_map(unreadable)).collect()
    }

    /// The number of files whose reads fail for a cause up to this one.
    pub fn count_unreadable(&self, up_to: Cause) -> usize {
        self.unreadable.values().filter(|file| file.cause.is_some_and(|cause| cause <= up_to)).count()
    }

    pub fn problem_lines(&self, paths: &Paths) -> Vec<String> {
        let line = |problem: &Problem| with_path(&problem.what, problem.file, paths);
        self.problems.iter().take(MAX_LISTED).map(line).collect()
    }

    pub fn repaired_lines(&self, paths: &Paths) -> Vec<String> {
        let line = |((key, brick), blocks): (&(ChunkKey, BrickId), &u32)| {
            let bad = counted(*blocks, "bad block", "bad blocks");
            let line = format!("chunk {key} on brick {brick} had {bad}, repaired from another replica");
            with_path(&line, Some(key.ino), paths)
        };
        self.repairs_done.iter().cloned().chain(self.repaired.iter().take(MAX_LISTED).map(line)).collect()
    }

    /// Whether `--repair` would fix any problem.
    pub fn can_repair(&self) -> bool {
        let on_bricks = !self.outdated.is_empty() || !self.incomplete.is_empty();
        !self.problems.is_empty() && ((self.mendable > 0 && !self.differs) || on_bricks)
    }

    /// Whether the notes report lost or possibly lost data.
    pub fn reports_loss(&self) -> bool {
        self.lost > 0 || !self.empty.is_empty() || self.count_unreadable(Cause::Corrupt) > 0
    }

    /// The summary in a word.
    pub fn verdict(&self) -> &'static str {
        match (self.problems.is_empty(), self.reports_loss()) {
            (true, false) => "consistent",
            (true, true) => "consistent, but data is lost or may be, see the notes",
            (false, _) => "NOT CONSISTENT",
        }
    }

    pub fn exit_code(&self) -> u8 {
        match (self.problems.is_empty(), self.repaired.is_empty() && self.repairs_done.is_empty()) {
            (false, _) => 1,
            (true, _) if self.reports_loss() => LOST,
            (true, false) => REPAIRED,
            (true, true) => 0,
        }
    }
}
