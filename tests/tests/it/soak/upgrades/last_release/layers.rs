//! Snapshots and coded files, which both releases write and read in turn.
//!
//! Each stage writes a file with a hole, and changes the files of the earlier stages. It then codes them all, and takes a
//! snapshot.

use std::fs::File;
use std::os::unix::fs::FileExt;

use anyhow::{Context, Result, ensure};
use brickyard_tests::managed::{LIMIT, MOUNT, Managed};
use brickyard_tests::{seed, uncached, wait};

const BEFORE_UPGRADE: usize = 0;
pub const BEFORE_FINALIZATION: usize = 1;
pub const AFTER_FINALIZATION: usize = 2;

/// The data at a file's start. A file that is more than half holes is not coded.
const HEAD_BYTES: usize = 8 << 20;
/// The file has data again from here on, so its third chunk is a hole.
const TAIL_AT: usize = 12 << 20;

/// Bytes that a stage writes into a file.
struct Piece {
    at: usize,
    bytes: Vec<u8>,
}

fn volume() -> String {
    format!("{MOUNT}/volume")
}

/// What `stage` writes into the file that stage `file` has created.
fn pieces(file: usize, stage: usize) -> Vec<Piece> {
    let piece = |at: usize, len| Piece { at, bytes: seed::bytes((3 * file + stage) as u64, at as u64, len) };
    if stage == file {
        vec![piece(0, HEAD_BYTES), piece(TAIL_AT, 70_000)]
    } else {
        vec![piece(5000 * stage, 3000)]
    }
}

/// The content of a file after a stage.
fn content(file: usize, stage: usize) -> Vec<u8> {
    let mut content = Vec::new();
    for Piece { at, bytes } in (file..=stage).flat_map(|earlier| pieces(file, earlier)) {
        content.resize(content.len().max(at + bytes.len()), 0);
        content[at..at + bytes.len()].copy_from_slice(&bytes);
    }
    content
}

/// An administrator's command, by the program that is installed.
fn installed(cluster: &Managed, words: &str) -> Result<String> {
    cluster.sh("server1", &format!("brickyard {words} --join {}", cluster.namespaces()))
}

/// Creates the pool and the volume, and runs the first stage. The last release must be installed.
pub fn create(cluster: &Managed) -> Result<()> {
    let volume = volume();
    cluster.sh("server1", &format!("mkdir {volume}; brickyard volume create {volume}"))?;
    installed(cluster, "pool create archive --code 2+1")?;
    installed(cluster, "class create aged --pool default --cold archive --after 365d")?;
    installed(cluster, &format!("class set aged {volume}"))?;
    cluster.await_health()?;
    write(cluster, BEFORE_UPGRADE)
}

/// Runs a stage.
pub fn write(cluster: &Managed, stage: usize) -> Result<()> {
    let volume = volume();
    let dir = cluster.machine("node1")?.path(&volume);
    for number in 0..=stage {
        let file =
            File::options().write(true).create(true).truncate(false).open(dir.join(number.to_string()))?;
        pieces(number, stage)
            .iter()
            .try_for_each(|piece| file.write_all_at(&piece.bytes, piece.at as u64))?;
        file.sync_all()?;
    }
    let report: serde_json::Value =
        serde_json::from_str(&installed(cluster, &format!("class apply --cold {volume} --json"))?)?;
    ensure!(report["pools"]["archive"]["files"] == stage + 1, "{report}");
    cluster.sh("node1", &format!("brickyard snapshot create {volume} {stage}"))?;
    verify(cluster)
}

/// Reads the files and every snapshot on a machine that has written none of them.
pub fn verify(cluster: &Managed) -> Result<()> {
    let dir = cluster.machine("server2")?.path(&volume());
    let stages = std::fs::read_dir(dir.join(".snapshots"))?.count();
    let last = stages.checked_sub(1).context("the volume has no snapshot")?;
    let snapshots = (0..stages).map(|stage| (dir.join(format!(".snapshots/{stage}")), stage));
    for (view, stage) in snapshots.chain([(dir.clone(), last)]) {
        for file in 0..=stage {
            let path = view.join(file.to_string());
            ensure!(uncached::read(&path)? == content(file, stage), "{} has other bytes", path.display());
        }
    }
    Ok(())
}

/// Changes the copies of the pool `default`, whose chains the last release has made.
pub fn add_a_copy(cluster: &Managed) -> Result<()> {
    cluster.ask("pool set default --copies 3")?;
    wait::until_true("the default pool has three copies", LIMIT, || {
        Ok(cluster.ask("pool list")?["pools"][0]["survives_hosts"] == 2)
    })
}
