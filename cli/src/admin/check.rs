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
//! 6. With `--data-too`, every block matches its checksum, and the replicas have the same content: see [`content`].
//! 7. All namespace servers find the same problems.
//! 8. A coded layer has all its fragments on the chains that serve (*incomplete*): see [`fragments`].
//! 9. Every file can be read, also in each snapshot: see [`damage`] and [`unreadable`]. The namespace keeps the result.
//!
//! A brick restores a block that fails its checksum from another replica. The check waits for that, and reports the
//! block as *repaired*, or as *corrupt* if no replica has it. Other repairs need `--repair`: see [`repair`].
//!
//! The cluster may be in use, so a problem of a chunk is reported only if consecutive scans find it. The later scans
//! examine only the files with findings (`repair_lists_all_chunks_once_in_constant_memory`).

mod bricks;
mod chunks;
mod content;
pub(crate) mod damage;
mod findings;
mod fragments;
mod pages;
mod paths;
mod repair;
#[cfg(test)]
mod scale_tests;
mod servers;
pub(crate) mod unreadable;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;
use futures_util::future::try_join;
use serde_json::json;
use wire::id::BrickId;
use wire::map::ClusterMap;
use wire::meta::{ClusterRequest, Loss, LossReport};
use wire::version::Added;

use crate::admin::status::pools;
use crate::connect::connection::{self, Admin, ClusterOptions};
use crate::term::errors;
use crate::term::show::counted;
use crate::verdict;

use chunks::{Files, Scope};
use damage::{Cause, Damage};
use findings::{Findings, Problem};
use unreadable::{Affected, FileKey};

/// The most scans of a file. The check ends earlier when two consecutive scans find the same problems.
const ROUNDS: u32 = 6;
/// The pause between two scans.
const PAUSE: Duration = Duration::from_millis(1500);

/// Options of `brickyard check`.
#[derive(Debug, Clone, Args)]
pub struct CheckOptions {
    #[command(flatten)]
    pub cluster: ClusterOptions,
    /// Also read every chunk on every brick, and verify it against its checksums and its replicas
    #[arg(long)]
    pub data_too: bool,
    /// With --data-too, read only the chunks on these bricks. The namespace's records are not checked
    #[arg(long, value_name = "BRICK,...", value_delimiter = ',', requires = "data_too")]
    pub brick: Vec<u32>,
    /// Check only this file, or the files below this directory. Give the path without the mount point. The namespace's
    /// records are not checked
    #[arg(long, value_name = "PATH")]
    pub path: Option<PathBuf>,
    /// Repair the problems that have an unambiguous fix, while the cluster is in use, and list each repair. No file is
    /// deleted: a file without a name moves to /lost+found. Exits with 3 if the cluster is then consistent, or with 4
    /// if data is lost
    #[arg(long)]
    pub repair: bool,
}

impl CheckOptions {
    /// What was checked, for the last line.
    fn extent(&self, findings: &Findings) -> String {
        let copies = counted(findings.chunks, "chunk copy", "chunk copies");
        if !self.brick.is_empty() {
            let bricks = counted(self.brick.len(), "brick", "bricks");
            return format!("{copies} compared, those on {bricks} read");
        }
        if self.path.is_some() {
            return format!("{copies} checked");
        }
        let inodes = counted(findings.inodes, "inode", "inodes");
        format!("{inodes}, {}, {copies} checked", counted(findings.entries, "name", "names"))
    }

    fn scope(&self, map: &ClusterMap) -> Result<Scope> {
        let mut reading: BTreeSet<BrickId> = self.brick.iter().copied().map(BrickId).collect();
        if let Some(unknown) = reading.iter().find(|brick| !map.bricks.contains_key(brick)) {
            bail!("there is no brick {unknown}: see `brickyard brick list`");
        }
        if let Some(down) = reading.iter().find(|brick| !map.is_alive(**brick)) {
            bail!("brick {down} is not alive: see `brickyard status`");
        }
        if self.data_too && reading.is_empty() {
            reading.extend(map.bricks.keys());
        }
        let files = match &self.path {
            Some(path) => Files::Tree(paths::names(path)?),
            None => Files::All,
        };
        Ok(Scope { files, reading, read_chunks: None })
    }
}

/// Checks a running cluster. The exit code reports the result.
///
/// # Errors
/// The runtime cannot be started.
pub fn run(options: &CheckOptions) -> Result<ExitCode> {
    let scanned: Result<_> = connection::runtime()?.block_on(async {
        let admin = Admin::of(&options.cluster)?;
        let before = admin.status().await?;
        let findings = examine(&admin, &before.map, options).await?;
        // The files outside a path may have lost data too.
        if options.path.is_none() {
            report_loss(&admin, *before.loss, &findings).await?;
        }
        let status = admin.status().await?;
        let paths = paths::of_data(&admin, &findings.files()).await?;
        Ok((findings, paths, status))
    });
    let (findings, paths, status) = match scanned {
        Ok(result) => result,
        Err(error) => {
            eprintln!("brickyard: could not check: {}", errors::one_line(&error));
            return Ok(ExitCode::from(2));
        }
    };
    let (judgement, _) = verdict::of_cluster(&status, &options.cluster, false)?;
    if options.cluster.json {
        let object = json!({
            "inodes": findings.inodes, "entries": findings.entries, "chunks": findings.chunks,
            "problems": findings.problem_lines(&paths), "repaired": findings.repaired_lines(&paths),
            "notes": findings.note_lines(&paths), "repairable": findings.can_repair(),
            "data_lost": findings.reports_loss(), "pools": pools::as_json(&status),
            "unreadable": as_json(&findings.unreadable), "health": judgement.of_filesystem().name(),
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
        if judgement.condition() != health::Condition::Healthy {
            println!("status: {}", crate::term::show::plain(&judgement.summary()));
        }
        println!(
            "{}: {}, {}{}",
            findings.verdict(),
            options.extent(&findings),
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
    Ok(chunks::scan(admin, &status, &Scope::default(), damage).await?.unreadable)
}

/// Checks the namespace and the chunks at the same time, and repairs them if the options ask for it.
async fn examine(admin: &Admin, map: &ClusterMap, options: &CheckOptions) -> Result<Findings> {
    let scope = options.scope(map)?;
    let scan_namespace = async {
        if options.path.is_none() && options.brick.is_empty() {
            return servers::scan(admin).await;
        }
        let note = "the namespace's records were not checked, because --brick or --path was given";
        Ok(Findings { notes: [note.to_owned()].into(), ..Findings::default() })
    };
    let scan_bricks = async { confirm(admin, &scope, scan(admin, &scope).await?).await };
    let (mut of_namespace, mut findings) = try_join(scan_namespace, scan_bricks).await?;
    findings.add(of_namespace.clone());
    if !options.repair || !findings.can_repair() {
        return Ok(findings);
    }
    let mut repairs_done = repair::run(admin, &findings).await?;
    if of_namespace.can_repair() {
        of_namespace = servers::scan(admin).await?;
    }
    findings = confirm(admin, &scope, rescan(admin, &scope, &findings).await?).await?;
    findings.add(of_namespace);
    repairs_done.confirm(&findings);
    findings.repairs_done = repairs_done.lines;
    findings.notes.extend(repairs_done.notes);
    Ok(findings)
}

/// Examines the files with findings again, and keeps only the findings of consecutive scans.
async fn confirm(admin: &Admin, scope: &Scope, mut last: Findings) -> Result<Findings> {
    for _ in 1..ROUNDS {
        if last.problems.is_empty() && last.empty.is_empty() && last.unreadable.is_empty() {
            break;
        }
        tokio::time::sleep(PAUSE).await;
        let mut now = rescan(admin, scope, &last).await?;
        let stable = now.problems == last.problems && now.empty == last.empty;
        now.problems = now.problems.intersection(&last.problems).cloned().collect();
        now.outdated = now.outdated.intersection(&last.outdated).copied().collect();
        now.incomplete = now.incomplete.intersection(&last.incomplete).copied().collect();
        now.empty.retain(|file, _| last.empty.contains_key(file));
        now.unreadable.retain(|file, affected| {
            let is_repeated = |before: &Affected| before.truncations == affected.truncations;
            affected.cause != Some(Cause::Absent) || last.unreadable.get(file).is_some_and(is_repeated)
        });
        last = now;
        if stable {
            break;
        }
    }
    Ok(last)
}

/// Scans only the files with findings, and reads only the chunks whose content was wrong. The counts, the notes and the
/// repaired blocks of the earlier scan stay.
async fn rescan(admin: &Admin, scope: &Scope, last: &Findings) -> Result<Findings> {
    let narrowed = Scope {
        files: Files::Numbers(last.data_numbers()),
        reading: scope.reading.clone(),
        read_chunks: Some(last.wrong_content.clone()),
    };
    let mut now = scan(admin, &narrowed).await?;
    now.chunks = last.chunks;
    now.lost += last.lost;
    now.notes.extend(last.notes.iter().cloned());
    now.repaired.extend(&last.repaired);
    Ok(now)
}

/// Checks the chains and the chunks once.
async fn scan(admin: &Admin, scope: &Scope) -> Result<Findings> {
    let status = admin.status().await?;
    let map = &status.map;
    let mut findings = chunks::scan(admin, &status, scope, Damage::default()).await?;
    for brick in map.bricks.values().filter(|brick| !brick.alive) {
        findings.notes.insert(format!("brick {} is down: its chunks were not checked", brick.id));
    }
    let unavailable = health::protection::unavailable(map, |chain| chain.head().is_some());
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
    // A brick that is down may hold the missing chunks.
    if map.bricks.values().any(|brick| !brick.alive) || !unavailable.is_empty() {
        findings.empty.clear();
    }
    Ok(findings)
}

#[cfg(test)]
mod tests {
    use super::findings::{LOST, Paths, REPAIRED};
    use super::*;
    use wire::brick::ChunkSummary;
    use wire::chunk::ChunkKey;
    use wire::id::{ChainId, ChunkVersion, Ino};
    use wire::layout::FileLayout;
    use wire::meta::{FileKind, InodeSummary};

    pub(super) fn copy(ino: u64, version: u64, len: u32, digest: u64) -> ChunkSummary {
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

    pub(super) fn chunk(ino: u64, version: u64, len: u32) -> ChunkSummary {
        copy(ino, version, len, 7)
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
}
