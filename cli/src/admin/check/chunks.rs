//! Compares the chunks on the bricks with the files of the namespace and with each other.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use futures_util::future::try_join;
use wire::brick::ChunkSummary;
use wire::chunk::ChunkKey;
use wire::id::{BrickId, Ino};
use wire::map::ClusterMap;
use wire::meta::{ClusterStatus, InodeSummary, Name};

use super::content::{self, Queue};
use super::damage::Damage;
use super::findings::{Findings, OutdatedReplica};
use super::pages::{self, Copies, Listings};
use super::paths::Tree;
use super::{fragments, unreadable};
use crate::connect::connection::Admin;

/// The files whose chunks a scan examines.
#[derive(Debug, Default)]
pub(super) enum Files {
    #[default]
    All,
    /// The layers with these data numbers.
    Numbers(BTreeSet<Ino>),
    /// The files at or below a path.
    Tree(Vec<Name>),
}

/// What a scan examines. The default is all files, without their content.
#[derive(Debug, Default)]
pub(super) struct Scope {
    pub files: Files,
    /// The bricks that read their copies.
    pub reading: BTreeSet<BrickId>,
    /// If set, they read only these chunks.
    pub read_chunks: Option<BTreeSet<ChunkKey>>,
}

impl Scope {
    fn reads(&self, brick: BrickId, key: ChunkKey) -> bool {
        self.reading.contains(&brick) && self.read_chunks.as_ref().is_none_or(|chunks| chunks.contains(&key))
    }
}

/// Scans the chunks once.
pub(super) async fn scan(
    admin: &Admin,
    status: &ClusterStatus,
    scope: &Scope,
    mut damage: Damage,
) -> Result<Findings> {
    let map = &status.map;
    let mut known_bad = BTreeMap::<ChunkKey, BTreeSet<BrickId>>::new();
    for (brick, key, _) in unreadable::bad_blocks(admin, map).await? {
        known_bad.entry(key).or_default().insert(brick);
    }
    let (queue, reads) = Queue::new(map);
    let scan = Scan {
        admin,
        status,
        scope,
        known_bad,
        queue,
        damage: &mut damage,
        seen: fragments::Seen::default(),
        findings: Findings::default(),
    };
    let (mut findings, of_content) = try_join(scan.run(), content::read_all(admin, map, reads)).await?;
    findings.add(of_content);
    for (_, key, blocks) in unreadable::bad_blocks(admin, map).await? {
        damage.corrupt.entry(key).or_default().extend(unreadable::bytes_of(&blocks));
    }
    // A file that knows where it has data gets a certain verdict.
    findings.empty.retain(|data, _| damage.suspects.get(data).is_none_or(|suspect| !suspect.is_judged(map)));
    // The fragments of a layer that cannot be decoded are lost data, which no repair brings back.
    let is_lost = |data| damage.is_lost(map, data);
    findings
        .problems
        .retain(|problem| !(findings.lacking.contains(problem) && problem.file.is_some_and(is_lost)));
    findings.suspects = damage.suspects.keys().copied().collect();
    findings.unreadable = unreadable::find(admin, map, damage).await?;
    Ok(findings)
}

struct Scan<'a> {
    admin: &'a Admin,
    status: &'a ClusterStatus,
    scope: &'a Scope,
    /// The copies in which their bricks have found corrupt blocks. Every scan reads them, which updates the bricks' lists.
    known_bad: BTreeMap<ChunkKey, BTreeSet<BrickId>>,
    queue: Queue,
    damage: &'a mut Damage,
    seen: fragments::Seen,
    findings: Findings,
}

impl Scan<'_> {
    async fn run(mut self) -> Result<Findings> {
        let scope = self.scope;
        match &scope.files {
            Files::All => self.compare(None).await?,
            Files::Numbers(numbers) => self.compare(Some(numbers)).await?,
            Files::Tree(path) => {
                let mut tree = Tree::new(path);
                while let Some(numbers) = tree.next_batch(self.admin).await? {
                    self.compare(Some(&numbers)).await?;
                }
            }
        }
        Ok(self.findings)
    }

    /// Examines these data numbers, or else all. Chunks are listed before their files, so that a new file's chunk does not
    /// pass for leaked.
    async fn compare(&mut self, only: Option<&BTreeSet<Ino>>) -> Result<()> {
        let status = self.status;
        let mut listings = Listings::new(&status.map, only);
        // The last file of the previous chunks. It may have more among the next.
        let mut previous = Ino(0);
        loop {
            let (copies, last) = listings.next(self.admin, &status.map).await?;
            let until = last.unwrap_or(Ino(u64::MAX));
            let mut after = Ino(previous.0.saturating_sub(1));
            let mut chunks = copies.iter().peekable();
            while after < until {
                let (files, covered) = pages::files(self.admin, after, only).await?;
                while let Some((key, copies)) = chunks.next_if(|(key, _)| key.ino <= covered) {
                    self.add_chunk(&files, *key, copies.clone()).await?;
                }
                // The file `until` may have further chunks.
                for file in files.values().filter(|file| (previous..until).contains(&file.ino)) {
                    self.finish_file(file);
                }
                self.findings.empty.extend(
                    empty(&files, &copies).into_iter().filter(|(ino, _)| previous < *ino && *ino <= until),
                );
                after = covered;
            }
            let Some(last) = last else { return Ok(()) };
            previous = last;
        }
    }

    async fn add_chunk(
        &mut self,
        files: &BTreeMap<Ino, InodeSummary>,
        key: ChunkKey,
        mut copies: Vec<(BrickId, ChunkSummary)>,
    ) -> Result<()> {
        let status = self.status;
        let map = &status.map;
        let file = files.get(&key.ino);
        self.findings.chunks += copies.len() as u64;
        if file.is_none()
            && status.lost_inodes.iter().any(|(first, last)| (*first..=*last).contains(&key.ino))
        {
            self.findings.lost += copies.len() as u64;
            return Ok(());
        }
        if let Some(layout) = file.and_then(|file| *file.coded) {
            copies.retain(|(_, copy)| !fragments::is_in_transit(map, &layout, copy.chain));
            self.seen.add(map, &layout, key, &copies);
        }
        check_chunk(map, files, key, &copies, &mut self.findings);
        if let Some(file) = file {
            self.damage.add(map, file, &copies);
        }
        let bad = self.known_bad.get(&key);
        copies
            .retain(|(brick, _)| self.scope.reads(*brick, key) || bad.is_some_and(|bad| bad.contains(brick)));
        self.queue.push(&copies).await
    }

    /// Judges a file. All its chunks must have been added.
    fn finish_file(&mut self, file: &InodeSummary) {
        let status = self.status;
        let mut later = self.known_bad.range(ChunkKey { ino: file.ino, index: 0 }..);
        let is_corrupt = later.next().is_some_and(|(key, _)| key.ino == file.ino);
        self.seen.finish(&status.map, file, &mut self.findings);
        self.damage.finish(&status.map, file, is_corrupt);
    }
}

/// The files that were written but have no chunk on any brick, except those being written or truncated.
fn empty(files: &BTreeMap<Ino, InodeSummary>, copies: &Copies) -> BTreeMap<Ino, u64> {
    let has_chunk =
        |ino| copies.range(ChunkKey { ino, index: 0 }..).next().is_some_and(|(key, _)| key.ino == ino);
    let is_empty = |file: &&InodeSummary| {
        let written = file.size > 0 && file.allocated_bytes > 0;
        written && !file.open_for_write && !file.truncating && !has_chunk(file.ino)
    };
    files.values().filter(is_empty).map(|file| (file.ino, file.allocated_bytes)).collect()
}

/// Checks that a chunk belongs to its file and to its chain, and that its serving replicas agree.
fn check_chunk(
    map: &ClusterMap,
    files: &BTreeMap<Ino, InodeSummary>,
    key: ChunkKey,
    copies: &[(BrickId, ChunkSummary)],
    findings: &mut Findings,
) {
    let on = || copies.iter().map(|(b, _)| b.to_string()).collect::<Vec<_>>().join(", ");
    let Some(file) = files.get(&key.ino) else {
        findings.add_problem(key.ino, format!("leaked: chunk {key} on bricks {} belongs to no file", on()));
        return;
    };
    if file.truncating {
        return;
    }
    let chunk_bytes = u64::from(file.layout.chunk_bytes);
    if !file.open_for_write && file.coded.is_none() {
        let start = key.index.saturating_mul(chunk_bytes);
        for (brick, copy) in copies {
            if start.saturating_add(u64::from(copy.len)) > file.size {
                let (end, size) = (start + u64::from(copy.len), file.size);
                findings.add_problem(
                    key.ino,
                    format!("beyond the end: chunk {key} on brick {brick} ends at {end}, its file at {size}"),
                );
            }
        }
    }
    let chain = match &*file.coded {
        Some(layout) => fragments::chain_of(map, layout, key.index),
        None => file.layout.chain(map, key.index),
    };
    let Some(chain) = chain.and_then(|id| map.chains.get(&id)) else {
        let what = format!("misplaced: the layout of file {} has no chain for chunk {key}", key.ino);
        findings.add_problem(key.ino, what);
        return;
    };
    for (brick, _) in copies {
        if chain.state_of(*brick).is_none() {
            let what = format!("misplaced: chunk {key} is on brick {brick}, not of chain {}", chain.id);
            findings.add_problem(key.ino, what);
        }
    }
    let serving: Vec<BrickId> = chain.serving().collect();
    // A chain that is moving has one replica more than it needs.
    let needed = chain.members.len().min(map.replicas_of(chain.id).into());
    if serving.len() < needed {
        findings.notes.insert(format!(
            "chain {} has {} of {needed} replicas in sync",
            chain.id,
            serving.len()
        ));
    }
    let of =
        |brick: BrickId| copies.iter().find(|(b, _)| *b == brick).map(|(_, c)| (c.version, c.len, c.digest));
    let Some((first, rest)) = serving.split_first() else { return };
    for brick in rest {
        if of(*brick) != of(*first) {
            // Only a replica that is older than the head has an unambiguous fix.
            if of(*brick).map(|(version, ..)| version) < of(*first).map(|(version, ..)| version) {
                findings.outdated.insert(OutdatedReplica {
                    key,
                    chain: (chain.id, chain.epoch),
                    head: *first,
                    member: *brick,
                });
            }
            let (one, other) = (version(of(*first)), version(of(*brick)));
            findings.add_problem(
                key.ino,
                format!("differs: chunk {key} is {one} on brick {first} and {other} on brick {brick}"),
            );
        }
    }
}

fn version(of: Option<(wire::id::ChunkVersion, u32, u64)>) -> String {
    of.map_or_else(
        || "missing".to_owned(),
        |(version, len, digest)| format!("at version {version} with {len} bytes (digest {digest:016x})"),
    )
}

#[cfg(test)]
mod tests {
    use wire::id::{ChainEpoch, ChainId, ClusterId};
    use wire::map::{Chain, Replica, ReplicaState};

    use super::super::findings::{LOST, Paths};
    use super::super::tests::{chunk, copy, file};
    use super::*;

    /// Files that are being changed, were never written, or have a chunk are not reported.
    #[test]
    fn written_file_without_chunks_is_noted() {
        let files = [
            file(2),
            file(3),
            InodeSummary { open_for_write: true, ..file(4) },
            InodeSummary { truncating: true, ..file(5) },
            InodeSummary { allocated_bytes: 0, ..file(6) },
            InodeSummary { size: 0, ..file(7) },
        ];
        let files = files.into_iter().map(|file| (file.ino, file)).collect();
        let there = BTreeMap::from([(chunk(2, 1, 1).key, vec![(BrickId(0), chunk(2, 1, 1))])]);
        let findings = Findings { empty: empty(&files, &there), ..Findings::default() };
        assert_eq!((findings.files(), findings.exit_code()), (vec![Ino(3)], LOST));
        let lines = findings.note_lines(&Paths::from([(Ino(3), "/a".to_owned())]));
        assert!(
            lines[0].starts_with("nothing is left of file 3, 4.0 KiB of which were written"),
            "{lines:?}"
        );
        assert!(lines.len() == 1 && lines[0].ends_with(": /a"), "{lines:?}");
    }

    fn checked(copies: &[(BrickId, ChunkSummary)], size: u64) -> Findings {
        let mut map = ClusterMap::new(ClusterId([1; 16]), 2);
        let members = [0, 1].map(|b| Replica { brick: BrickId(b), state: ReplicaState::Serving }).to_vec();
        map.chains.insert(ChainId(1), Chain { id: ChainId(1), epoch: ChainEpoch(1), members });
        map.add_table(vec![ChainId(1)]);
        let file = InodeSummary { size, ..file(2) };
        let mut findings = Findings::default();
        check_chunk(&map, &BTreeMap::from([(Ino(2), file)]), copies[0].1.key, copies, &mut findings);
        findings
    }

    #[test]
    fn moving_chain_is_noted_only_if_it_lacks_a_copy() {
        use ReplicaState::{Leaving, Offline, Serving, Syncing};
        for (states, expected) in [
            ([Serving, Serving, Syncing], None),
            ([Serving, Serving, Leaving], None),
            ([Serving, Offline, Syncing], Some("chain 1 has 1 of 2 replicas in sync")),
        ] {
            let mut map = ClusterMap::new(ClusterId([1; 16]), 2);
            let members =
                (0..).zip(states).map(|(brick, state)| Replica { brick: BrickId(brick), state }).collect();
            map.chains.insert(ChainId(1), Chain { id: ChainId(1), epoch: ChainEpoch(1), members });
            map.add_table(vec![ChainId(1)]);
            let copies = [0, 1].map(|brick| (BrickId(brick), chunk(2, 5, 100)));
            let mut findings = Findings::default();
            check_chunk(&map, &BTreeMap::from([(Ino(2), file(2))]), copies[0].1.key, &copies, &mut findings);
            assert_eq!(findings.notes.first().map(String::as_str), expected);
        }
    }

    fn problems(copies: &[(BrickId, ChunkSummary)], size: u64) -> Vec<String> {
        checked(copies, size).problem_lines(&Paths::new())
    }

    /// A replica is overwritten only if the head has a newer version.
    #[test]
    fn only_outdated_replicas_are_repaired() {
        let (zero, one) = (BrickId(0), BrickId(1));
        for (copies, can) in [
            (vec![(zero, chunk(2, 5, 100)), (one, chunk(2, 4, 100))], true),
            (vec![(zero, chunk(2, 5, 100))], true),
            (vec![(zero, chunk(2, 4, 100)), (one, chunk(2, 5, 100))], false),
            (vec![(one, chunk(2, 5, 100))], false),
            (vec![(zero, chunk(2, 5, 100)), (one, copy(2, 5, 100, 8))], false),
        ] {
            let found = checked(&copies, 100);
            let of: Vec<_> = found.outdated.iter().map(|outdated| (outdated.head, outdated.member)).collect();
            assert_eq!((of, found.can_repair()), (if can { vec![(zero, one)] } else { vec![] }, can));
            assert_eq!(found.problem_lines(&Paths::new()).len(), 1);
        }
    }

    #[test]
    fn each_problem_has_its_label() {
        let (zero, one) = (BrickId(0), BrickId(1));
        assert!(problems(&[(zero, chunk(2, 5, 100)), (one, chunk(2, 5, 100))], 100).is_empty());
        for (copies, size, word) in [
            (vec![(zero, chunk(3, 5, 100)), (one, chunk(3, 5, 100))], 100, "leaked"),
            (vec![(zero, chunk(2, 5, 100)), (one, chunk(2, 5, 100))], 99, "beyond the end"),
            (vec![(zero, chunk(2, 5, 100)), (one, chunk(2, 4, 100))], 100, "differs"),
            (vec![(zero, chunk(2, 5, 100)), (one, copy(2, 5, 100, 8))], 100, "differs"),
            (vec![(zero, chunk(2, 5, 100))], 100, "missing"),
            (
                vec![(zero, chunk(2, 5, 100)), (one, chunk(2, 5, 100)), (BrickId(4), chunk(2, 5, 1))],
                100,
                "misplaced",
            ),
        ] {
            let found = problems(&copies, size);
            // Each replica that is too long is a separate problem.
            let count = if word == "beyond the end" { copies.len() } else { 1 };
            assert!(found.len() == count && found.iter().all(|f| f.contains(word)), "{word}: {found:?}");
        }
    }
}
