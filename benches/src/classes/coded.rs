//! The streams and the rebuild of erasure-coded files.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::classes::{self, Administered, SSDS};
use brickyard_tests::space::Space;
use brickyard_tests::{HostCluster, status, wait};

use super::{Options, read, write};
use crate::cluster::{LIMIT, finish};
use crate::data::{MIB, megabytes};
use crate::measure::{in_turns, median_of, rate_of};

/// The disk servers of the 4+2 pool.
const WIDTH: usize = 6;
const DATA_PIECES: f64 = 4.0;
/// The share of a link's frames that is payload, with an MTU of 1,500 bytes.
const PAYLOAD: f64 = 1448.0 / 1514.0;
/// A copy rate in MiB/s that no conversion reaches.
const UNLIMITED_MIB: u32 = 100_000;
/// The pause between two runs of `status` during a rebuild. More runs would take its processor time.
const POLL_EVERY: Duration = Duration::from_millis(200);

/// A cluster with an `hdd` brick for each piece of a stripe, and without a limit for conversions.
fn start() -> Result<HostCluster> {
    let mut cluster = classes::with_disk_servers(WIDTH, &[])?;
    set_copy_rate(&mut cluster, UNLIMITED_MIB)?;
    Ok(cluster)
}

/// Restarts all bricks, because any of them can get a job.
fn set_copy_rate(cluster: &mut HostCluster, mib: u32) -> Result<()> {
    for brick in &mut cluster.bricks {
        brick.stop()?;
        brick.set_env("BRICKYARD_COPY_RATE", &format!("{mib}M"));
        brick.start()?;
    }
    cluster.wait_whole(LIMIT)
}

/// Creates a pool on the `hdd` bricks, and a file in it. Returns the file's path below the mount point.
fn file_in_pool(cluster: &HostCluster, options: &Options, name: &str, redundancy: &str) -> Result<PathBuf> {
    cluster.each(&[
        &format!("pool create {name} {redundancy} --disks hdd"),
        &format!("class create {name} --pool default --cold {name} --after 30d"),
    ])?;
    cluster.wait_whole(LIMIT)?;
    let path = cluster.class_dir(cluster.mountpoint(), name)?.join("file");
    write(&path, options)?;
    let converted = rate_of(megabytes(options.mib), || cluster.json("class apply --cold", Some(&path)))?;
    ensure!(
        cluster.files_by_pool(&path)? == [(name.to_owned(), 1)].into(),
        "the file is not in the pool {name}"
    );
    println!("  the conversion to {redundancy}, without a copy rate: {converted:.0} MB/s");
    Ok(Path::new(name).join("file"))
}

/// The bytes of allocated blocks on each `hdd` brick, once the bricks have reported them.
fn hdd_bytes(cluster: &HostCluster) -> Result<Vec<u64>> {
    Space::settled(cluster, 0)?;
    let status = cluster.status()?;
    let used = |brick| {
        Ok(status::number(brick, "total_bytes")?.saturating_sub(status::number(brick, "free_bytes")?))
    };
    status["bricks"].as_array().context("no bricks")?.iter().skip(SSDS).map(used).collect()
}

/// Runs `work` while the link of every brick and further mount has this limit. It gets words for that.
fn with_links<T>(
    cluster: &mut HostCluster,
    mbit: u32,
    work: impl FnOnce(&mut HostCluster, &str) -> Result<T>,
) -> Result<T> {
    if mbit == 0 {
        return work(cluster, "unlimited links");
    }
    let processes = cluster.bricks.iter().chain(&cluster.mounts);
    let hosts: Vec<_> = processes.map(|process| process.host().clone()).collect();
    hosts.iter().try_for_each(|host| host.limit(mbit))?;
    let done = work(cluster, &format!("links of {mbit} Mbit/s"))?;
    hosts.iter().try_for_each(|host| host.unlimit())?;
    Ok(done)
}

/// Both files are on the same six hosts. The replicated one is read only while all are up.
pub fn streams(options: &Options) -> Result<()> {
    let mut cluster = start()?;
    let coded = file_in_pool(&cluster, options, "coded", "--code 4+2")?;
    let replicated = file_in_pool(&cluster, options, "replicated", "--copies 2")?;
    // The first mount may still read the chunks from before the conversions.
    let mount = cluster.add_mount()?;
    let files = [mount.join(replicated), mount.join(coded)];
    for &mbit in &options.mbit {
        with_links(&mut cluster, mbit, |cluster, links| compare_streams(cluster, options, &files, links))?;
    }
    finish(cluster)
}

fn compare_streams(
    cluster: &mut HostCluster,
    options: &Options,
    files: &[PathBuf; 2],
    links: &str,
) -> Result<()> {
    let [base, healthy] = in_turns(options.rounds, files, |file, _| read(file, options))?;
    cluster.bricks[SSDS..SSDS + 2].iter_mut().try_for_each(|brick| brick.kill9())?;
    wait::until_true("both bricks are dead", LIMIT, || Ok(cluster.pool("coded")?["survives_disks"] == 0))?;
    let before = cluster.mounts[0].received_bytes()?;
    let degraded = median_of(options.rounds, |_| read(&files[1], options))?;
    let received = (cluster.mounts[0].received_bytes()? - before) as f64;
    println!(
        "a stream over {links}: two copies {base:.0} MB/s; 4+2 {healthy:.0} MB/s ({:.0} %); 4+2 with two hosts down \
         {degraded:.0} MB/s ({:.0} %), and {:.2} bytes on the link for each",
        healthy / base * 100.0,
        degraded / base * 100.0,
        received / (options.rounds * options.mib * MIB) as f64
    );
    cluster.bricks[SSDS..SSDS + 2].iter_mut().try_for_each(|brick| brick.start().map(drop))?;
    cluster.wait_whole(LIMIT)
}

/// The leader quarantines a brick that keeps dying. So each pair of limits gets a new cluster, and its disks take turns.
pub fn rebuilds(options: &Options) -> Result<()> {
    options.limits.iter().try_for_each(|&(mbit, copy_mib)| rebuilds_within(options, mbit, copy_mib))
}

fn rebuilds_within(options: &Options, mbit: u32, copy_mib: u32) -> Result<()> {
    let mut cluster = start()?;
    file_in_pool(&cluster, options, "coded", "--code 4+2")?;
    let lost = hdd_bytes(&cluster)?[0];
    let status = cluster.status()?;
    let chains = status["chains"].as_array().context("no chains")?;
    let groups = chains.iter().filter(|chain| chain["pool"] == "coded").count() / WIDTH;
    let (workers, megabytes) = (groups.min(cluster.bricks.len()), lost as f64 / 1e6);
    set_copy_rate(&mut cluster, copy_mib)?;
    with_links(&mut cluster, mbit, |cluster, links| {
        let mut received = 0;
        let measured = median_of(options.rounds, |round| {
            let brick = SSDS + round as usize % WIDTH;
            let before = cluster.bricks[brick].received_bytes()?;
            let rate = rebuild(cluster, brick, megabytes)?;
            received += cluster.bricks[brick].received_bytes()? - before;
            Ok(rate)
        })?;
        let allowed = allowed_rate(mbit, copy_mib, workers);
        println!(
            "a rebuild of {megabytes:.0} MB in {groups} groups, with {links} and --copy-rate {copy_mib}M: \
             {measured:.1} MB/s, of {allowed:.1} MB/s that they allow ({:.0} %), and {:.2} bytes on the new \
             brick's link for each",
            measured / allowed * 100.0,
            received as f64 / (options.rounds * lost) as f64
        );
        Ok(())
    })?;
    ensure!(hdd_bytes(&cluster)? == [lost; WIDTH], "a new disk has another size than the lost one");
    cluster.check(true)?;
    finish(cluster)
}

/// Replaces a disk. Returns MB/s, from the start of the new brick until every group is whole.
fn rebuild(cluster: &mut HostCluster, brick: usize, megabytes: f64) -> Result<f64> {
    cluster.lose_disk(brick)?;
    cluster.replacement(brick)?.ok()?;
    rate_of(megabytes, || {
        cluster.bricks[brick].start()?;
        wait::until_true("every group is whole", LIMIT, || {
            std::thread::sleep(POLL_EVERY);
            status::all_whole(&cluster.status()?)
        })
    })
}

/// The MB/s of a rebuild that the limits allow. A worker writes at most its copy rate, and the new brick's link receives
/// each byte. The other links allow more, because five hosts share the four bytes that are read for each.
fn allowed_rate(mbit: u32, copy_mib: u32, workers: usize) -> f64 {
    let link = if mbit == 0 { f64::INFINITY } else { f64::from(mbit) / 8.0 * PAYLOAD };
    let of_worker = megabytes(copy_mib.into()).min(link / DATA_PIECES);
    (workers as f64 * of_worker).min(link)
}
