//! `brickyard check`: verifies the namespace, and compares it with the chunks on the bricks.
//!
//! The rules, with the label of each problem:
//! 1. Directory entries, inodes, link counts and listings agree. The namespace verifies that itself.
//! 2. Every chunk belongs to an existing file (*leaked*), and to the chain that its layout gives (*misplaced*). Chunks
//!    of files that were lost in a namespace rollback get a note instead.
//! 3. No chunk lies beyond its file's end, unless the file is being written or truncated (*beyond the end*).
//! 4. All serving replicas of a chain hold the same chunks, with the same version, length and digest (*differs*).
//! 5. A file that was written has a chunk on some brick. This is only a note, because a file that was truncated to a
//!    hole looks the same.
//! 6. With `--data-too`, every block matches its checksum, and the replicas have the same content.
//! 7. All namespace servers find the same problems.
//! 8. A coded layer has all its fragments on the chains that serve (*incomplete*): see [`fragments`].
//! 9. Every file can be read, also in each snapshot: see [`damage`] and [`unreadable`]. The namespace keeps the result.
//!
//! A brick restores a block that fails its checksum from another replica. The check waits for that, and reports the
//! block as *repaired*, or as *corrupt* if no replica has it. Other repairs need `--repair`: see [`repair`].
//!
//! The cluster may be in use, so a problem is reported only if consecutive passes find it.

pub(crate) mod damage;
mod findings;
mod fragments;
mod pages;
mod paths;
mod repair;
mod servers;
pub(crate) mod unreadable;

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use clap::Args;
use serde_json::json;
use wire::brick::{BrickReply, BrickRequest, ChunkSummary};
use wire::chunk::ChunkKey;
use wire::id::{BrickId, Ino};
use wire::map::ClusterMap;
use wire::meta::{CheckReply, CheckRequest, ClusterRequest, ClusterStatus, InodeSummary, Loss, LossReport};
use wire::version::{Added, LOSS_DETECTION};

use crate::admin::status::{health, pools};
use crate::connect::connection::{self, Admin, ClusterOptions};
use crate::term::errors;
use crate::term::show::counted;

use damage::{Cause, Damage};
use findings::{Findings, OutdatedReplica, Problem};
use pages::{Copies, Listings};
use unreadable::{Affected, FileKey};

/// The most passes. The check ends earlier when two consecutive passes find the same problems.
const ROUNDS: u32 = 6;
/// The pause between two passes.
const PAUSE: Duration = Duration::from_millis(1500);
/// The longest wait for the repair of a chunk with corrupt blocks.
const REPAIR_LIMIT: Duration = Duration::from_secs(2);
/// The interval of the poll for that repair.
const REPAIR_PAUSE: Duration = Duration::from_millis(250);

/// Options of `brickyard check`.
#[derive(Debug, Clone, Args)]
pub struct CheckOptions {
    #[command(flatten)]
    pub cluster: ClusterOptions,
    /// Also read every chunk on every brick, and verify it against its checksums and its replicas
    #[arg(long)]
    pub data_too: bool,
    /// Repair the problems that have an unambiguous fix, while the cluster is in use, and list each repair. No file is
    /// deleted: a file without a name moves to /lost+found. Exits with 3 if the cluster is then consistent, or with 4
    /// if data is lost
    #[arg(long)]
    pub repair: bool,
}

/// Checks a running cluster. The exit code reports the result.
///
/// # Errors
/// The runtime cannot be started.
pub fn run(options: &CheckOptions) -> Result<ExitCode> {
    let scanned: Result<_> = connection::runtime()?.block_on(async {
        let admin = Admin::of(&options.cluster)?;
        let before = admin.status().await?;
        let mut findings = scan_until_stable(&admin, options.data_too).await?;
        if options.repair && findings.can_repair() {
            let mut repairs_done = repair::run(&admin, &findings).await?;
            let before = findings;
            findings = scan_until_stable(&admin, options.data_too).await?;
            findings.repaired.extend(before.repaired);
            repairs_done.confirm(&findings);
            findings.repairs_done = repairs_done.lines;
            findings.notes.extend(repairs_done.notes);
        }
        if before.map.version() >= LOSS_DETECTION {
            report_loss(&admin, *before.loss, &findings).await?;
        }
        let status = admin.status().await?;
        let paths = paths::of_data(&admin, &status.map, &findings.files()).await?;
        Ok((findings, paths, status))
    });
    let (findings, paths, status) = match scanned {
        Ok(result) => result,
        Err(error) => {
            eprintln!("brickyard: could not check: {}", errors::one_line(&error));
            return Ok(ExitCode::from(2));
        }
    };
    let judgement = health::judge(&status);
    if options.cluster.json {
        let object = json!({
            "inodes": findings.inodes, "entries": findings.entries, "chunks": findings.chunks,
            "problems": findings.problem_lines(&paths), "repaired": findings.repaired_lines(&paths),
            "notes": findings.note_lines(&paths), "repairable": findings.can_repair(),
            "data_lost": findings.reports_loss(), "pools": pools::as_json(&status),
            "unreadable": as_json(&findings.unreadable), "health": judgement.condition.name(),
        });
        println!("{object:#}");
    } else {
        if status.map.has_pools() {
            println!("{}", pools::as_text(&status));
        }
        for note in findings.note_lines(&paths) {
            println!("note: {note}");
        }
        for repaired in findings.repaired_lines(&paths) {
            println!("repaired: {repaired}");
        }
        for problem in findings.problem_lines(&paths) {
            println!("problem: {problem}");
        }
        if judgement.condition != dashboard::storage::Condition::Healthy {
            println!("status: {}", judgement.summary);
        }
        println!(
            "{}: {}, {}, {} checked, {}{}",
            findings.verdict(),
            counted(findings.inodes, "inode", "inodes"),
            counted(findings.entries, "name", "names"),
            counted(findings.chunks, "chunk copy", "chunk copies"),
            counted(findings.problems.len(), "problem", "problems"),
            match findings.repaired.len() + findings.repairs_done.len() {
                0 => String::new(),
                n => format!(", {} repaired", counted(n, "item", "items")),
            }
        );
        if findings.can_repair() && !options.repair {
            println!(
                "`brickyard check --repair` fixes the problems that have an unambiguous fix, and deletes no file"
            );
        }
    }
    Ok(ExitCode::from(findings.exit_code()))
}

/// Affected files as JSON.
pub(crate) fn as_json(files: &BTreeMap<FileKey, Affected>) -> serde_json::Value {
    let one = |(file, affected): (&FileKey, &Affected)| {
        json!({
            "path": affected.path,
            "inode": file.ino.0,
            "in_snapshot": file.snapshot.0 != 0,
            "cause": affected.cause.map(Cause::name),
        })
    };
    files.iter().map(one).collect()
}

/// Rule 9. The bricks report corrupt blocks themselves. Data that is unavailable may be lost too, so it clears nothing.
async fn report_loss(admin: &Admin, before: Loss, findings: &Findings) -> Result<()> {
    let files = findings.count_unreadable(Cause::Absent) as u64;
    let is_complete = findings.count_unreadable(Cause::Corrupt) == findings.unreadable.len();
    if (files > 0 || is_complete) && (before.is_unchecked() || before.files != files) {
        let report = LossReport::Checked { events: before.events, files };
        admin.cluster(ClusterRequest::ReportLoss(Added(report))).await?;
    }
    Ok(())
}

/// The files that have data on these bricks, and those that cannot be read without them.
pub(crate) async fn without_bricks(
    admin: &Admin,
    bricks: &BTreeSet<BrickId>,
) -> Result<BTreeMap<FileKey, Affected>> {
    let mut status = admin.status().await?;
    let mut damage = Damage::default();
    for chain in status.map.chains.values_mut() {
        for replica in chain.members.iter_mut().filter(|replica| bricks.contains(&replica.brick)) {
            replica.state = wire::map::ReplicaState::Offline;
            damage.watched_chains.insert(chain.id);
        }
    }
    status.map.bricks.values_mut().for_each(|brick| brick.alive &= !bricks.contains(&brick.id));
    let mut findings = Findings::default();
    scan_chunks(admin, &status, false, damage, &mut findings).await?;
    Ok(findings.unreadable)
}

/// Repeats the check, and keeps only the findings of consecutive passes.
async fn scan_until_stable(admin: &Admin, data_too: bool) -> Result<Findings> {
    let mut last = scan(admin, data_too).await?;
    for _ in 1..ROUNDS {
        if last.problems.is_empty() && last.empty.is_empty() && last.unreadable.is_empty() {
            break;
        }
        tokio::time::sleep(PAUSE).await;
        let mut now = scan(admin, data_too).await?;
        let stable = now.problems == last.problems && now.empty == last.empty;
        now.problems = now.problems.intersection(&last.problems).cloned().collect();
        now.outdated = now.outdated.intersection(&last.outdated).copied().collect();
        now.incomplete = now.incomplete.intersection(&last.incomplete).copied().collect();
        now.empty.retain(|file, _| last.empty.contains_key(file));
        now.unreadable.retain(|file, affected| {
            let is_repeated = |before: &Affected| before.truncations == affected.truncations;
            affected.cause != Some(Cause::Absent) || last.unreadable.get(file).is_some_and(is_repeated)
        });
        now.repaired.append(&mut last.repaired);
        last = now;
        if stable {
            break;
        }
    }
    Ok(last)
}

async fn scan(admin: &Admin, data_too: bool) -> Result<Findings> {
    let mut findings = Findings::default();
    match admin.check(CheckRequest::Scan).await? {
        CheckReply::Scanned { inodes, entries, problems, repairable: mendable } => {
            findings.inodes = inodes;
            findings.entries = entries;
            findings.mendable = mendable;
            servers::compare(admin, &problems, &mut findings).await?;
            let of = |p| Problem { what: format!("namespace: {p}"), file: None };
            findings.problems.extend(problems.into_iter().map(of));
        }
        other => bail!("unexpected reply from the namespace: {other:?}"),
    }
    let status = admin.status().await?;
    let map = &status.map;
    for brick in map.bricks.values().filter(|brick| !brick.alive) {
        findings.notes.insert(format!("brick {} is down: its chunks were not checked", brick.id));
    }
    let unavailable = health::unavailable(map, |chain| chain.head().is_some());
    for chain in &unavailable {
        let what = format!(
            "unavailable: no brick serves chain {chain}; `brickyard status` shows which one it waits for"
        );
        findings.problems.insert(Problem { what, file: None });
    }
    for group in map.pools.groups.values().filter(|group| group.serving(map) < group.chains.len()) {
        let (serving, all) = (group.serving(map), group.chains.len());
        findings.notes.insert(format!("group {} has {serving} of {all} chains in service", group.id));
    }
    scan_chunks(admin, &status, data_too, Damage::default(), &mut findings).await?;
    // A brick that is down may hold the missing chunks.
    if map.bricks.values().any(|brick| !brick.alive) || !unavailable.is_empty() {
        findings.empty.clear();
    }
    if findings.lost > 0 {
        findings.notes.insert(format!(
            "{} of files whose names were lost in a namespace rollback, or with their records: kept until `brickyard namespace free-lost`; \
             `brickyard salvage` extracts them from a brick",
            counted(findings.lost, "chunk copy is", "chunk copies are")
        ));
    }
    Ok(findings)
}

/// Rules 2 to 6, 8 and 9. Chunks are listed before their files, so that a new file's chunk does not pass for leaked.
async fn scan_chunks(
    admin: &Admin,
    status: &ClusterStatus,
    data_too: bool,
    mut damage: Damage,
    findings: &mut Findings,
) -> Result<()> {
    // A verification updates what a brick knows of a chunk's corrupt blocks.
    for (brick, key, _) in unreadable::bad_blocks(admin, &status.map).await? {
        verified_hash(admin, &status.map, key, brick, findings).await?;
    }
    let is_lost = |ino| status.lost_inodes.iter().any(|(first, last)| (*first..=*last).contains(&ino));
    let (mut listings, mut seen) = (Listings::new(&status.map), fragments::Seen::default());
    // The last file of the previous chunks. It has a chunk, and may have more among the next.
    let mut previous = Ino(0);
    loop {
        let (copies, last) = listings.next(admin, &status.map).await?;
        let (mut after, until) = (Ino(previous.0.saturating_sub(1)), last.unwrap_or(Ino(u64::MAX)));
        let mut chunks = copies.iter().peekable();
        while after < until {
            let (files, covered) = pages::files(admin, after).await?;
            while let Some((key, copies)) = chunks.next_if(|(key, _)| key.ino <= covered) {
                findings.chunks += copies.len() as u64;
                if is_lost(key.ino) && !files.contains_key(&key.ino) {
                    findings.lost += copies.len() as u64;
                    continue;
                }
                let mut copies = copies.clone();
                if let Some(layout) = files.get(&key.ino).and_then(|file| *file.coded) {
                    copies.retain(|(_, copy)| !fragments::is_in_transit(&status.map, &layout, copy.chain));
                    seen.add(&status.map, &layout, *key, &copies);
                }
                check_chunk(&status.map, &files, *key, &copies, findings);
                if let Some(file) = files.get(&key.ino) {
                    damage.add(&status.map, file, &copies);
                }
                if data_too {
                    compare_content(admin, &status.map, *key, &copies, findings).await?;
                }
            }
            // The file `until` may have further chunks.
            for file in files.values().filter(|file| (previous..until).contains(&file.ino)) {
                seen.finish(&status.map, file, findings);
                damage.finish(&status.map, file, findings.corrupt.contains(&file.ino));
            }
            findings.empty.extend(
                empty(&files, &copies).into_iter().filter(|(ino, _)| previous < *ino && *ino <= until),
            );
            after = covered;
        }
        let Some(last) = last else { break };
        previous = last;
    }
    for (_, key, blocks) in unreadable::bad_blocks(admin, &status.map).await? {
        damage.corrupt.entry(key).or_default().extend(unreadable::bytes_of(&blocks));
    }
    // A file that knows where it has data gets a certain verdict.
    findings
        .empty
        .retain(|data, _| damage.suspects.get(data).is_none_or(|suspect| !suspect.is_judged(&status.map)));
    findings.unreadable = unreadable::find(admin, &status.map, damage).await?;
    Ok(())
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

/// Rules 2 to 4 for one chunk.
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
    if serving.len() < chain.members.len() {
        findings.notes.insert(format!(
            "chain {} has {} of {} replicas in sync",
            chain.id,
            serving.len(),
            chain.members.len()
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

/// Rule 6 for one chunk.
async fn compare_content(
    admin: &Admin,
    map: &ClusterMap,
    key: ChunkKey,
    copies: &[(BrickId, ChunkSummary)],
    findings: &mut Findings,
) -> Result<()> {
    let mut first: Option<(BrickId, [u8; 32])> = None;
    for (brick, _) in copies {
        let Some(hash) = verified_hash(admin, map, key, *brick, findings).await? else { continue };
        match first {
            Some((other, theirs)) if theirs != hash => {
                findings.add_problem(
                    key.ino,
                    format!("differs: content of chunk {key} on bricks {other} and {brick}"),
                );
            }
            Some(_) => {}
            None => first = Some((*brick, hash)),
        }
    }
    Ok(())
}

/// The hash of a chunk on one brick. It waits for the repair of corrupt blocks. If they stay corrupt, it records a
/// problem and returns `None`.
async fn verified_hash(
    admin: &Admin,
    map: &ClusterMap,
    key: ChunkKey,
    brick: BrickId,
    findings: &mut Findings,
) -> Result<Option<[u8; 32]>> {
    let until = Instant::now() + REPAIR_LIMIT;
    let mut found = 0;
    loop {
        let reply = admin.brick(map, brick, BrickRequest::Verify { key }).await?;
        let BrickReply::Verified { hash, corrupt_blocks } = reply else {
            bail!("unexpected reply from brick {brick}")
        };
        if corrupt_blocks == 0 {
            if found > 0 {
                findings.repaired.insert((key, brick), found);
            }
            return Ok(Some(hash));
        }
        found = found.max(corrupt_blocks);
        if Instant::now() > until {
            let bad = counted(corrupt_blocks, "bad block", "bad blocks");
            let what =
                format!("corrupt: chunk {key} on brick {brick} has {bad} that no other replica could repair");
            findings.add_problem(key.ino, what);
            findings.corrupt.insert(key.ino);
            return Ok(None);
        }
        tokio::time::sleep(REPAIR_PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::findings::{LOST, Paths, REPAIRED};
    use super::*;
    use wire::id::{ChainEpoch, ChainId, ChunkVersion, ClusterId};
    use wire::layout::FileLayout;
    use wire::map::{Chain, Replica, ReplicaState};
    use wire::meta::FileKind;

    fn copy(ino: u64, version: u64, len: u32, digest: u64) -> ChunkSummary {
        ChunkSummary {
            key: ChunkKey { ino: Ino(ino), index: 0 },
            chain: ChainId(1),
            version: ChunkVersion(version),
            len,
            allocated_bytes: 4096,
            digest,
            writer: None,
        }
    }

    pub(super) fn file(ino: u64) -> InodeSummary {
        InodeSummary {
            ino: Ino(ino),
            kind: FileKind::File,
            size: 4096,
            allocated_bytes: 4096,
            layout: FileLayout::default(),
            open_for_write: false,
            truncating: false,
            coded: Default::default(),
            data: Default::default(),
            written: Default::default(),
        }
    }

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

    pub(super) fn chunk(ino: u64, version: u64, len: u32) -> ChunkSummary {
        copy(ino, version, len, 7)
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

    /// Repairs give their own exit code only if no problem remains.
    #[test]
    fn repairs_are_reported() {
        let mut findings =
            Findings { repairs_done: vec!["namespace: a: /b".to_owned()], ..Findings::default() };
        assert_eq!((findings.repaired_lines(&Paths::new()).len(), findings.exit_code()), (1, REPAIRED));
        assert!(!findings.can_repair());
        findings.add_problem(Ino(3), "leaked".to_owned());
        assert_eq!((findings.exit_code(), findings.can_repair()), (1, false));
        findings.mendable = 1;
        assert!(findings.can_repair());
        findings.differs = true;
        assert!(!findings.can_repair());
    }

    #[test]
    fn repaired_blocks_have_their_own_exit_code() {
        let mut findings = Findings::default();
        assert_eq!(findings.exit_code(), 0);
        findings.repaired.insert((ChunkKey { ino: Ino(2), index: 0 }, BrickId(1)), 3);
        assert_eq!(findings.exit_code(), REPAIRED);
        assert_eq!(findings.files(), [Ino(2)]);
        let lines = findings.repaired_lines(&Paths::from([(Ino(2), "/home/two".to_owned())]));
        let line = "chunk 2.0 on brick 1 had 3 bad blocks, repaired from another replica: /home/two";
        assert_eq!(lines, [line]);
        findings.add_problem(Ino(3), "leaked".to_owned());
        assert_eq!(findings.problem_lines(&Paths::new()), ["leaked"]);
        assert_eq!(findings.exit_code(), 1);
    }

    /// Lost data takes precedence over repairs, and a problem over both.
    #[test]
    fn lost_data_has_its_own_exit_code() {
        let mut findings = Findings { lost: 2, ..Findings::default() };
        assert_eq!(findings.exit_code(), LOST);
        assert!(findings.verdict().contains("data is lost"), "{}", findings.verdict());
        findings.repaired.insert((ChunkKey { ino: Ino(2), index: 0 }, BrickId(1)), 3);
        assert_eq!(findings.exit_code(), LOST);
        findings.add_problem(Ino(3), "leaked".to_owned());
        assert_eq!((findings.exit_code(), findings.verdict()), (1, "NOT CONSISTENT"));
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
