//! Ordinary work in a volume with snapshots, beside the same work in a volume without.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::Result;
use brickyard_tests::run::need;
use brickyard_tests::seed::{self, Rng};
use brickyard_tests::{HostCluster, Run, sources};

use super::{Options, create_volume, fio, take_snapshot};
use crate::cluster::LIMIT;
use crate::data::{MIB, megabytes, write_file};
use crate::measure::{drop_caches, in_turns, rate_of};

const SNAPSHOTS: u64 = 50;
const LAYERS: u64 = 16;
const BLOCK: usize = 4096;
/// Each layer above the lowest overwrites one block in so many.
const BLOCKS_A_WRITE: u64 = 64;

/// Measures both volumes in turns, and prints their medians. `work` gets a volume and the round, and returns a rate.
fn compare(
    (what, unit): (&str, &str),
    volumes: &[PathBuf; 2],
    options: &Options,
    work: impl Fn(&Path, u64) -> Result<f64>,
) -> Result<()> {
    let [plain, layered] = in_turns(options.rounds, volumes, |volume, round| work(volume, round))?;
    println!(
        "{what}: {layered:.0} {unit}, against {plain:.0} {unit} without snapshots: {:.0} %",
        layered / plain * 100.0
    );
    Ok(())
}

pub fn writes(cluster: &HostCluster, options: &Options) -> Result<()> {
    let volumes = [create_volume(cluster, "plain")?, create_volume(cluster, "layered")?];
    let bytes = options.stream_mib * MIB;
    let (tree, archive) = (sources::big_tree()?, cluster.workshop().path().join("tree.tar"));
    Run::new("tar").arg("cf").arg(&archive).arg("-C").arg(&tree).arg(".").ok()?;
    let old = |volume: &Path, round: u64| volume.join(format!("old-{round}"));
    for volume in &volumes {
        (0..options.rounds).try_for_each(|round| write_file(&old(volume, round), bytes).map(drop))?;
    }
    for number in 0..SNAPSHOTS {
        std::fs::write(volumes[1].join("changed"), number.to_string())?;
        take_snapshot(&volumes[1], &number.to_string())?;
    }

    let megabytes = megabytes(options.stream_mib);
    compare(("a stream into a new file, with 50 snapshots", "MB/s"), &volumes, options, |volume, round| {
        rate_of(megabytes, || write_file(&volume.join(format!("new-{round}")), bytes))
    })?;
    compare(("a stream over a file of the snapshots", "MB/s"), &volumes, options, |volume, round| {
        rate_of(megabytes, || write_file(&old(volume, round), bytes))
    })?;
    compare(("a cold read of that file", "MB/s"), &volumes, options, |volume, round| {
        drop_caches()?;
        rate_of(megabytes, || Ok(std::io::copy(&mut File::open(old(volume, round))?, &mut std::io::sink())?))
    })?;
    let files = sources::count_files(&tree) as f64;
    compare(("tar x", "files/s"), &volumes, options, |volume, round| {
        let dir = volume.join(format!("tree-{round}"));
        std::fs::create_dir(&dir)?;
        rate_of(files, || Run::new("tar").arg("xf").arg(&archive).arg("-C").arg(&dir).limit(LIMIT).ok())
    })
}

/// Both files get the same scattered writes. In one volume, a snapshot precedes each batch.
pub fn layers(cluster: &HostCluster, options: &Options) -> Result<()> {
    need(&[("fio", "fio")])?;
    let volumes = [create_volume(cluster, "plain")?, create_volume(cluster, "layered")?];
    let bytes = options.stream_mib * MIB;
    let files = [write_file(&volumes[0].join("file"), bytes)?, write_file(&volumes[1].join("file"), bytes)?];
    let blocks = bytes / BLOCK as u64;
    let mut rng = Rng::new(1);
    for layer in 1..LAYERS {
        take_snapshot(&volumes[1], &layer.to_string())?;
        let block = seed::bytes(layer, 0, BLOCK);
        for _ in 0..blocks / BLOCKS_A_WRITE {
            let offset = rng.below(blocks) * BLOCK as u64;
            files.iter().try_for_each(|file| file.write_all_at(&block, offset))?;
        }
    }
    files.into_iter().try_for_each(|file| file.sync_all())?;
    for depth in [1, 16] {
        let what = format!("random 4 KiB reads through {LAYERS} layers, {depth} at a time");
        compare((&what, "reads/s"), &volumes, options, |volume, _| {
            drop_caches()?;
            fio::random_reads(&volume.join("file"), depth, options.stream_mib)
        })?;
    }
    Ok(())
}
