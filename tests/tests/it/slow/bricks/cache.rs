//! A brick's read cache, and its index on another disk.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::expected::OUTAGE;
use brickyard_tests::{HostCluster, Run, Shape, figure, metrics, seed, uncached, wait};

const LIMIT: Duration = Duration::from_secs(60);
const FILE_BYTES: usize = 16 << 20;

fn ensure_content(path: &Path, content: &[u8]) -> Result<()> {
    ensure!(uncached::read(path)? == content, "{} reads wrong", path.display());
    Ok(())
}

/// Each of the two replicas reads the file at most once. A check reads both again.
fn four_mounts_read_one_file(cluster: &HostCluster, mounts: &[PathBuf], content: &[u8]) -> Result<()> {
    for name in ["in turn", "at once"] {
        std::fs::write(cluster.mountpoint().join(name), content)?;
        File::open(cluster.mountpoint().join(name))?.sync_all()?;
        let before = metrics::of_bricks(cluster, "disk_read_bytes")?;
        let served_before = metrics::of_bricks(cluster, "read_bytes")?;
        let mut readers = mounts.iter().map(|mount| move || ensure_content(&mount.join(name), content));
        match name {
            "in turn" => readers.try_for_each(|read| read())?,
            _ => drop(wait::together(readers.collect())?),
        }
        let from_disk = metrics::of_bricks(cluster, "disk_read_bytes")? - before;
        let served = metrics::of_bricks(cluster, "read_bytes")? - served_before;
        let what = format!("disk reads when four mounts read a file {name}");
        figure::record(&what, from_disk as f64 / FILE_BYTES as f64, "times its size")?;
        ensure!(served >= 4 * FILE_BYTES as u64, "{name}: the bricks served only {served} bytes");
        ensure!(from_disk <= 2 * FILE_BYTES as u64, "{name}: the bricks read {from_disk} bytes");
    }
    ensure!(
        metrics::of_bricks(cluster, "cache_hits")? >= 4 * FILE_BYTES as u64 / 4096,
        "the hits are not counted"
    );
    let before = metrics::of_bricks(cluster, "disk_read_bytes")?;
    cluster.check(true)?;
    let checked = metrics::of_bricks(cluster, "disk_read_bytes")? - before;
    ensure!(checked >= 4 * FILE_BYTES as u64, "the check read only {checked} bytes");
    Ok(())
}

/// Brick 1 finds its index without the option, refuses to start without it, and gets it back.
fn index_moves_back(cluster: &mut HostCluster, ssd: &Path) -> Result<()> {
    let indexes = || -> Result<usize> { Ok(std::fs::read_dir(ssd)?.count()) };
    ensure!(indexes()? == 2, "each brick has its own subdirectory");
    let dir = cluster.brick_dir(1);
    let program = binary()?;
    let move_back = || Run::new(&program).args(["brick", "move-index", "--back", "--dir"]).arg(&dir);
    let said = move_back().run()?.exited_with(&[1])?.error_text();
    ensure!(said.contains("is in use by process"), "{said}");

    cluster.bricks[1].stop()?;
    let index = std::fs::read_link(dir.join("index"))?;
    std::fs::rename(&index, ssd.join("aside"))?;
    let serve = cluster.bricks[1].host().run(&program).args(["brick", "--dir"]).arg(&dir);
    let said = serve.limit(LIMIT).run()?.exited_with(&[1])?.error_text();
    ensure!(said.contains(&format!("is missing from {}", index.display())), "{said}");
    std::fs::rename(ssd.join("aside"), &index)?;
    cluster.bricks[1].start()?;

    cluster.bricks[1].stop()?;
    move_back().ok()?;
    ensure!(indexes()? == 1, "the moved index is still on the SSD");
    cluster.bricks[1].start()?;
    cluster.wait_whole(LIMIT)
}

#[test]
fn four_mounts_share_disk_reads_and_the_index_moves() -> Result<()> {
    let mut cluster = HostCluster::prepare(Shape { bricks: 2, replicas: 2 })?;
    let ssd = cluster.workshop().dir("ssd")?;
    for number in 0..2 {
        let options = format!("--index-dir {} --metrics {}", ssd.display(), metrics::ADDRESS);
        // The default depends on the host's memory.
        cluster.add_brick_with(number, &options, &[("BRICKYARD_READ_CACHE", "64M")])?;
    }
    cluster.start_mount()?;
    cluster.wait_whole(LIMIT)?;
    let mounts = (0..4).map(|_| cluster.add_mount()).collect::<Result<Vec<_>>>()?;
    let content = seed::bytes(1, 0, FILE_BYTES);
    four_mounts_read_one_file(&cluster, &mounts, &content)?;
    cluster.allow_logs(&[OUTAGE]);
    index_moves_back(&mut cluster, &ssd)?;
    ensure_content(&mounts[0].join("at once"), &content)?;
    cluster.check(true)?;
    cluster.finish()
}
