//! What a large file costs: its `cp`, and a mirror's run after a small change.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::{HostCluster, Run, Shape, seed};

use super::{Options, create_volume};
use crate::cluster::{LIMIT, SHAPE, finish};
use crate::data::{MIB, write_file};
use crate::measure::{median, median_of, ms};

const CHUNK_MIB: u64 = 4;

/// Makes a file without holes. It repeats one stripe by block clones, so it needs little space on the disk.
fn create(cluster: &HostCluster, path: &Path, mib: u64) -> Result<File> {
    let chains = cluster.status()?["chains"].as_array().context("the status has no chains")?.len() as u64;
    let stripe_mib = (chains * CHUNK_MIB).min(mib);
    let file = write_file(path, stripe_mib * MIB)?;
    let from = File::open(path)?;
    let size = mib * MIB;
    let mut end = stripe_mib * MIB;
    while end < size {
        let mut start = end % (stripe_mib * MIB);
        let len = (end - start).min(size - end) as usize;
        let copied = rustix::fs::copy_file_range(&from, Some(&mut start), &file, Some(&mut end), len)?;
        ensure!(copied > 0, "the file has shrunk");
    }
    file.sync_all()?;
    Ok(file)
}

pub fn copy(cluster: &HostCluster, options: &Options) -> Result<()> {
    let source = cluster.mountpoint().join("large");
    create(cluster, &source, options.large_mib)?;
    let time = median_of(options.rounds, |round| {
        let copy = cluster.mountpoint().join(format!("copy-{round}"));
        let done = Run::new("cp").arg(&source).arg(&copy).limit(LIMIT).ok()?;
        ensure!(copy.metadata()?.len() == source.metadata()?.len(), "the copy has another size");
        Ok(ms(done.took))
    })?;
    println!("cp of a file of {} MiB: {time:.0} ms", options.large_mib);
    Ok(())
}

/// The traffic is that on the link of each mount, in both directions.
pub fn mirror(first: &HostCluster, options: &Options) -> Result<()> {
    let second = HostCluster::start(Shape { replicas: options.target_replicas, ..SHAPE })?;
    let (source, target) = (create_volume(first, "volume")?, create_volume(&second, "volume")?);
    let file = create(first, &source.join("large"), options.large_mib)?;
    let run = || Run::new(binary()?).arg("mirror").arg(&source).arg(&target).limit(LIMIT).ok();
    let traffic =
        |cluster: &HostCluster| anyhow::Ok(cluster.mount.sent_bytes()? + cluster.mount.received_bytes()?);
    let whole = run()?.took.as_secs_f64();
    let (mut seconds, mut mib) = (Vec::new(), [Vec::new(), Vec::new()]);
    for round in 0..options.rounds {
        let offset = options.large_mib * round / options.rounds * MIB;
        let change = seed::bytes(2 + round, 0, MIB as usize);
        file.write_all_at(&change, offset)?;
        file.sync_all()?;
        let before = [traffic(first)?, traffic(&second)?];
        seconds.push(run()?.took.as_secs_f64());
        for (side, cluster) in [first, &second].into_iter().enumerate() {
            mib[side].push((traffic(cluster)? - before[side]) as f64 / MIB as f64);
        }
        // Read-ahead would add to the traffic of the next round.
        let dd = Run::new("dd").arg(format!("if={}", target.join("large").display()));
        let found =
            dd.args(["bs=1M", "count=1", "iflag=direct,skip_bytes", &format!("skip={offset}")]).ok()?.stdout;
        ensure!(found == change, "the target lacks the change");
    }
    println!(
        "a mirror of a file of {} MiB to {} replicas: the first run {whole:.1} s; after a change of 1 MiB {:.2} s, with \
         {:.2} MiB on the source's link and {:.2} MiB on the target's",
        options.large_mib,
        options.target_replicas,
        median(&seconds),
        median(&mib[0]),
        median(&mib[1])
    );
    finish(second)
}
