//! `./dev bench classes`: the space, the streams and the rebuild of erasure-coded files, and a cluster without classes.
//!
//! Each part has its own cluster. Each host is a network namespace with one brick.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use brickyard_benches::cold::drop_caches;
use brickyard_benches::measure::median;
use brickyard_tests::classes::{self, Administered, SSDS};
use brickyard_tests::space::Space;
use brickyard_tests::{HostCluster, Run, Shape, janitor, seed, sources, status, wait};
use clap::{Parser, ValueEnum};

const MIB: u64 = 1 << 20;
const LIMIT: Duration = Duration::from_secs(3600);
/// The disk servers of the 4+2 pool.
const WIDTH: usize = 6;
const DATA_PIECES: f64 = 4.0;
/// The share of a link's frames that is payload, with an MTU of 1,500 bytes.
const PAYLOAD: f64 = 1448.0 / 1514.0;

#[derive(Debug, Parser)]
#[command(args_override_self = true)]
struct Options {
    /// Measure only one part
    #[arg(long)]
    only: Option<Part>,
    /// The number of measurements of which each rate is the median
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..))]
    rounds: u64,
    /// The size of each file
    #[arg(long, value_name = "N", default_value_t = 1024, value_parser = clap::value_parser!(u64).range(1..))]
    mib: u64,
    /// The rates of all links in Mbit/s, one after the other; 0 means no limit
    #[arg(long, value_name = "N,...", value_delimiter = ',', default_value = "1000,0")]
    mbit: Vec<u32>,
    /// The --copy-rate of the bricks during a rebuild, in MiB/s
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..))]
    copy_mib: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// The disk space of a large file at 4+2 and at 8+3
    Space,
    /// A stream from a coded file and from a replicated one, also with two hosts down
    Streams,
    /// The rebuild of a replaced disk
    Rebuild,
    /// Streams and `tar x` without a pool; it runs with earlier programs too
    Plain,
}

fn main() -> ExitCode {
    janitor::main("brickyard-bench-classes", run)
}

fn run() -> Result<()> {
    let options = Options::parse();
    println!("files of {} MiB; medians of {} rounds", options.mib, options.rounds);
    for part in Part::value_variants().iter().filter(|part| options.only.is_none_or(|only| only == **part)) {
        match part {
            Part::Space => space(&options),
            Part::Streams => options.mbit.iter().try_for_each(|mbit| streams(&options, *mbit)),
            Part::Rebuild => options.mbit.iter().try_for_each(|mbit| rebuild(&options, *mbit)),
            Part::Plain => plain(&options),
        }?;
    }
    Ok(())
}

fn finish(mut cluster: HostCluster) -> Result<()> {
    // A saturated disk and dead bricks cause warnings.
    cluster.allow_log("WARN");
    cluster.finish()
}

/// How many `units` a second some work does.
fn rate<T>(units: f64, work: impl FnOnce() -> Result<T>) -> Result<f64> {
    let begun = Instant::now();
    work().map(|_| units / begun.elapsed().as_secs_f64())
}

fn median_of(options: &Options, round: impl FnMut(u64) -> Result<f64>) -> Result<f64> {
    Ok(median(&(0..options.rounds).map(round).collect::<Result<Vec<_>>>()?))
}

/// Writes and syncs a file. Returns MB/s.
fn write(path: &Path, options: &Options) -> Result<f64> {
    let (mut file, block) = (File::create(path)?, seed::bytes(1, 0, MIB as usize));
    rate((options.mib * MIB) as f64 / 1e6, || {
        (0..options.mib).try_for_each(|_| file.write_all(&block))?;
        Ok(file.sync_all()?)
    })
}

/// Reads a file that is in no cache. Returns MB/s.
fn read(path: &Path) -> Result<f64> {
    drop_caches()?;
    rate(path.metadata()?.len() as f64 / 1e6, || {
        Run::new("dd").arg(format!("if={}", path.display())).args(["of=/dev/null", "bs=1M"]).limit(LIMIT).ok()
    })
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
    let converted =
        rate((options.mib * MIB) as f64 / 1e6, || cluster.json("class apply --cold", Some(&path)))?;
    ensure!(
        cluster.files_by_pool(&path)? == [(name.to_owned(), 1)].into(),
        "the file is not in the pool {name}"
    );
    println!("  the conversion to {redundancy}: {converted:.0} MB/s");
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

fn space(options: &Options) -> Result<()> {
    let cluster = classes::with_disk_servers(11, &[])?;
    for (name, code) in [("narrow", "4+2"), ("wide", "8+3")] {
        let before: u64 = hdd_bytes(&cluster)?.iter().sum();
        file_in_pool(&cluster, options, name, &format!("--code {code}"))?;
        let added = hdd_bytes(&cluster)?.iter().sum::<u64>().saturating_sub(before);
        println!("space at {code}: {:.3} times the size", added as f64 / (options.mib * MIB) as f64);
    }
    finish(cluster)
}

/// Limits the link of every brick and mount, and returns words for that.
fn limit_links(cluster: &HostCluster, mbit: u32) -> Result<String> {
    if mbit == 0 {
        return Ok("unlimited links".to_owned());
    }
    cluster.bricks.iter().chain(&cluster.mounts).try_for_each(|process| process.host().limit(mbit))?;
    Ok(format!("links of {mbit} Mbit/s"))
}

/// Both files are on the same six hosts. The replicated one is read only while all are up.
fn streams(options: &Options, mbit: u32) -> Result<()> {
    let mut cluster = classes::with_disk_servers(WIDTH, &[])?;
    let coded = file_in_pool(&cluster, options, "coded", "--code 4+2")?;
    let replicated = file_in_pool(&cluster, options, "replicated", "--copies 2")?;
    // The first mount may still read the chunks from before the conversions.
    let mount = cluster.add_mount()?;
    let links = limit_links(&cluster, mbit)?;
    let (mut of_replicated, mut of_coded) = (Vec::new(), Vec::new());
    for _ in 0..options.rounds {
        of_replicated.push(read(&mount.join(&replicated))?);
        of_coded.push(read(&mount.join(&coded))?);
    }
    cluster.bricks[SSDS..SSDS + 2].iter_mut().try_for_each(|brick| brick.kill9())?;
    wait::until_true("both bricks are dead", LIMIT, || Ok(cluster.pool("coded")?["survives_disks"] == 0))?;
    let degraded = median_of(options, |_| read(&mount.join(&coded)))?;
    let (base, healthy) = (median(&of_replicated), median(&of_coded));
    println!(
        "a stream over {links}: two copies {base:.0} MB/s; 4+2 {healthy:.0} MB/s ({:.0} %); 4+2 with two hosts down \
         {degraded:.0} MB/s ({:.0} %)",
        healthy / base * 100.0,
        degraded / base * 100.0
    );
    cluster.bricks[SSDS..SSDS + 2].iter_mut().try_for_each(|brick| brick.start().map(drop))?;
    finish(cluster)
}

/// The time runs from the start of the new brick until every group is whole.
///
/// The bound is the lowest of three. Each group is one job, and a server that runs jobs writes at most its copy rate, and
/// receives four bytes for each. The five other hosts send four bytes for each. The new brick's link receives each byte.
fn rebuild(options: &Options, mbit: u32) -> Result<()> {
    let copy_rate = format!("{}M", options.copy_mib);
    let mut cluster = classes::with_disk_servers(WIDTH, &[("BRICKYARD_COPY_RATE", &copy_rate)])?;
    file_in_pool(&cluster, options, "coded", "--code 4+2")?;
    let (lost, links) = (hdd_bytes(&cluster)?[0] as f64 / 1e6, limit_links(&cluster, mbit)?);
    let status = cluster.status()?;
    let chains = status["chains"].as_array().context("no chains")?;
    let groups = chains.iter().filter(|chain| chain["pool"] == "coded").count() / WIDTH;
    let measured = median_of(options, |_| {
        cluster.lose_disk(SSDS)?;
        cluster.replacement(SSDS)?.ok()?;
        rate(lost, || cluster.bricks[SSDS].start().and_then(|_| cluster.wait_whole(LIMIT)))
    })?;
    let link = if mbit == 0 { f64::INFINITY } else { f64::from(mbit) / 8.0 * PAYLOAD };
    let of_worker = ((options.copy_mib * MIB) as f64 / 1e6).min(link / DATA_PIECES);
    let workers = groups.min(cluster.bricks.len()) as f64;
    let bound = (workers * of_worker).min(link * (WIDTH - 1) as f64 / DATA_PIECES).min(link);
    println!(
        "a rebuild of {lost:.0} MB in {groups} groups, with {links} and --copy-rate {copy_rate}: {measured:.0} MB/s, of \
         {bound:.0} MB/s that they allow ({:.0} %)",
        measured / bound * 100.0
    );
    cluster.check(true)?;
    finish(cluster)
}

fn plain(options: &Options) -> Result<()> {
    let cluster = HostCluster::start(Shape { bricks: 4, replicas: 2 })?;
    let (mount, tree, archive) =
        (cluster.mountpoint(), sources::big_tree()?, cluster.workshop().path().join("tree.tar"));
    Run::new("tar").arg("cf").arg(&archive).arg("-C").arg(&tree).arg(".").ok()?;
    let path = mount.join("file");
    let written = median_of(options, |_| write(&path, options))?;
    let read = median_of(options, |_| read(&path))?;
    let unpacked = median_of(options, |round| {
        let dir = mount.join(format!("tree-{round}"));
        std::fs::create_dir(&dir)?;
        rate(sources::count_files(&tree) as f64, || {
            Run::new("tar").arg("xf").arg(&archive).arg("-C").arg(&dir).limit(LIMIT).ok()
        })
    })?;
    println!(
        "without classes: a stream written {written:.0} MB/s, read {read:.0} MB/s; tar x {unpacked:.0} files/s"
    );
    finish(cluster)
}
