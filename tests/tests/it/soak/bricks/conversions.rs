//! Converted files after their old chunks have been freed.

use std::fs::{self};

use anyhow::{Result, ensure};
use brickyard_tests::classes::Administered;
use brickyard_tests::cluster::binary;
use brickyard_tests::expected::{FAILED_DISK, OUTAGE, ROLLBACK};
use brickyard_tests::{Run, snapshots, status, uncached, wait};

use crate::slow::bricks::conversions::{FREEING_LIMIT, MIB, Site};

/// The backup is also older than the pools. One file has a snapshot, and thus two layers.
#[test]
fn converted_files_are_salvaged_and_restored_after_the_grace() -> Result<()> {
    let mut site = Site::start(4)?;
    site.cluster.dir("coded")?;
    let volume = snapshots::new_volume(site.cluster.mount(), "moved")?;
    for name in ["coded/plain", "moved/plain", "moved/layered"] {
        site.write(name, 0, 9 * MIB + name.len())?;
    }
    site.write("moved/sparse", 5 * MIB, 10_000)?;
    let (snapshot, old) = (snapshots::take(&volume, "old")?, site.files["moved/layered"].clone());
    site.write("moved/layered", 5000, 10_000)?;
    let backup = site.cluster.workshop().dir("backup")?;
    site.cluster.run("namespace backup")?.arg(&backup).ok()?;

    site.code("coded")?;
    site.cluster.each(&["pool create triple --copies 3", "class create safe --pool triple"])?;
    site.convert("moved", "safe", "triple")?;
    let chunks = || status::brick_sum(&site.cluster.status_json()?, "chunks");
    // The coded file has two stripes, and the others have eight chunks.
    wait::until_true("the old chunks are freed", FREEING_LIMIT, || Ok(chunks()? == 2 * 4 + 8 * 3))?;
    site.cluster.stop()?;
    site.verify(&site.salvage(&[0, 1, 2, 3])?, fs::read)?;

    fs::remove_dir_all(site.cluster.data().join("namespace"))?;
    Run::new(binary()?)
        .args(["namespace", "restore"])
        .arg(&backup)
        .arg("--dir")
        .arg(site.cluster.data())
        .ok()?;
    site.cluster.allow_logs(&[OUTAGE, FAILED_DISK, ROLLBACK]);
    site.cluster.up()?;
    site.verify(site.cluster.mount(), uncached::read)?;
    ensure!(uncached::read(snapshot.join("layered"))? == old, "the snapshot has other bytes");
    // The restored directories have no class, so their files return to the pool `default`.
    site.cluster.json("class apply", Some(site.cluster.mount()))?;
    site.verify(site.cluster.mount(), uncached::read)?;
    site.cluster.each(&["check --data-too"])?;
    site.cluster.finish()
}
