//! What a large file costs: its `cp`, and a mirror's run after a small change.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use brickyard_benches::measure::median;
use brickyard_tests::cluster::binary;
use brickyard_tests::{HostCluster, Run, Shape, seed};

use crate::{LIMIT, MIB, Options, SHAPE, create_volume, finish, write_file};

const CHUNK_MIB: u64 = 4;

/// Makes a file without holes. It repeats one stripe by block clones, so it needs little space on the disk.
fn create(cluster: &HostCluster, path: &Path, mib: u64) -> Result<File> {
    let chains = cluster.status()?["chains"].as_array().context("the status has no chains")?.len() as u64;
    let stripe_mib = (chains * CHUNK_MIB).min(mib);
    let (file, from, size) = (write_file(path, stripe_mib)?, File::open(path)?, mib * MIB as u64);
    let mut end = stripe_mib * MIB as u64;
    while end < size {
        let mut start = end % (stripe_mib * MIB as u64);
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
    let mut seconds = Vec::new();
    for round in 0..options.rounds {
        let copy = cluster.mountpoint().join(format!("copy-{round}"));
        seconds.push(Run::new("cp").arg(&source).arg(&copy).limit(LIMIT).ok()?.took.as_secs_f64());
        ensure!(copy.metadata()?.len() == source.metadata()?.len(), "the copy has another size");
    }
    println!("cp of a file of {} MiB: {:.0} ms", options.large_mib, median(&seconds) * 1e3);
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
        let offset = options.large_mib * round / options.rounds * MIB as u64;
        let change = seed::bytes(2 + round, 0, MIB);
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
