//! `./dev bench classes`: the [`codec`], the space, streams and rebuild of [`coded`] files, and a cluster without classes.
//!
//! Each part has its own cluster. Each host is a network namespace with one brick.

mod codec;
mod coded;

use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, ensure};
use brickyard_benches::cold::drop_caches;
use brickyard_benches::measure::{median, rate_of};
use brickyard_tests::{HostCluster, Run, Shape, janitor, seed, sources};
use clap::{Parser, ValueEnum};

/// The codec allocates its results, so it is measured with the program's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const MIB: u64 = 1 << 20;
const LIMIT: Duration = Duration::from_secs(3600);
/// A file repeats so many different MiB. The number is prime, so the pieces of a stripe differ.
const PATTERN_MIB: u64 = 17;

#[derive(Debug, Parser)]
#[command(args_override_self = true)]
struct Options {
    /// Measure only one part
    #[arg(long)]
    only: Option<Part>,
    /// The number of measurements of which each rate is the median
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..))]
    rounds: u64,
    /// The size of each file; as in most files, the default gives pieces that are no whole MiB
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..))]
    mib: u64,
    /// The rates of all links for the streams, in Mbit/s; 0 means no limit
    #[arg(long, value_name = "N,...", value_delimiter = ',', default_value = "0,1000")]
    mbit: Vec<u32>,
    /// For each rebuild, the rate of all links in Mbit/s and the --copy-rate in MiB/s
    #[arg(long, value_name = "MBIT:MIB,...", value_delimiter = ',', value_parser = limits)]
    #[arg(default_value = "0:64,1000:64,150:64,0:2")]
    limits: Vec<(u32, u32)>,
}

impl Options {
    /// The size of each file in MB.
    fn megabytes(&self) -> f64 {
        (self.mib * MIB) as f64 / 1e6
    }
}

fn limits(text: &str) -> Result<(u32, u32), &'static str> {
    let pair = text.split_once(':').and_then(|(mbit, mib)| mbit.parse().ok().zip(mib.parse::<u32>().ok()));
    pair.filter(|(_, mib)| *mib > 0).ok_or("expected two numbers such as 1000:64, the second above 0")
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Encoding and decoding on one core, beside memcpy
    Codec,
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
            Part::Codec => codec::run(),
            Part::Space => coded::space(&options),
            Part::Streams => coded::streams(&options),
            Part::Rebuild => coded::rebuilds(&options),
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

fn median_of(options: &Options, round: impl FnMut(u64) -> Result<f64>) -> Result<f64> {
    Ok(median(&(0..options.rounds).map(round).collect::<Result<Vec<_>>>()?))
}

fn pattern() -> Vec<u8> {
    seed::bytes(1, 0, (PATTERN_MIB * MIB) as usize)
}

/// Writes and syncs a file. Returns MB/s.
fn write(path: &Path, options: &Options) -> Result<f64> {
    let (mut file, pattern) = (File::create(path)?, pattern());
    let mut blocks = pattern.chunks(MIB as usize).cycle().take(options.mib as usize);
    rate_of(options.megabytes(), || {
        blocks.try_for_each(|block| file.write_all(block))?;
        Ok(file.sync_all()?)
    })
}

/// Reads and compares a file that is in no cache. Returns MB/s.
fn read(path: &Path, options: &Options) -> Result<f64> {
    let (pattern, mut found) = (pattern(), vec![0; MIB as usize]);
    drop_caches()?;
    rate_of(options.megabytes(), || {
        let mut file = File::open(path)?;
        for (mib, block) in (0..options.mib).zip(pattern.chunks(MIB as usize).cycle()) {
            file.read_exact(&mut found)?;
            ensure!(found == block, "{} has wrong bytes at {mib} MiB", path.display());
        }
        Ok(())
    })
}

fn plain(options: &Options) -> Result<()> {
    let cluster = HostCluster::start(Shape { bricks: 4, replicas: 2 })?;
    let (mount, tree, archive) =
        (cluster.mountpoint(), sources::big_tree()?, cluster.workshop().path().join("tree.tar"));
    Run::new("tar").arg("cf").arg(&archive).arg("-C").arg(&tree).arg(".").ok()?;
    let path = |round| mount.join(format!("file-{round}"));
    let written = median_of(options, |round| write(&path(round), options))?;
    let read = median_of(options, |round| read(&path(round), options))?;
    let unpacked = median_of(options, |round| {
        let dir = mount.join(format!("tree-{round}"));
        std::fs::create_dir(&dir)?;
        rate_of(sources::count_files(&tree) as f64, || {
            Run::new("tar").arg("xf").arg(&archive).arg("-C").arg(&dir).limit(LIMIT).ok()
        })
    })?;
    println!(
        "without classes: a stream written {written:.0} MB/s, read {read:.0} MB/s; tar x {unpacked:.0} files/s"
    );
    finish(cluster)
}
