//! `./dev bench classes`: the [`codec`], and the streams and the rebuild of [`coded`] files.
//!
//! Each group has its own cluster. Each host is a network namespace with one brick.

mod codec;
mod coded;

use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;

use anyhow::{Result, ensure};
use brickyard_tests::seed;
use clap::{Args, ValueEnum};

use crate::args::{positive, selected};
use crate::data::{MIB, megabytes};
use crate::measure::{drop_caches, rate_of};

/// A file repeats so many different MiB. The number is prime, so the pieces of a stripe differ.
const PATTERN_MIB: u64 = 17;

/// Measures the erasure codec, and the streams and the rebuild of coded files
#[derive(Debug, Args)]
pub struct Options {
    /// Measure only one group
    #[arg(long)]
    only: Option<Group>,
    /// The number of measurements of which each rate is the median
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = positive())]
    rounds: u64,
    /// The size of each file; as in most files, the default gives pieces that are no whole MiB
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = positive())]
    mib: u64,
    /// The rates of all links for the streams, in Mbit/s; 0 means no limit
    #[arg(long, value_name = "N,...", value_delimiter = ',', default_value = "0,1000")]
    mbit: Vec<u32>,
    /// For each rebuild, the rate of all links in Mbit/s and the --copy-rate in MiB/s
    #[arg(long, value_name = "MBIT:MIB,...", value_delimiter = ',', value_parser = limits)]
    #[arg(default_value = "0:64,1000:64,150:64,0:2")]
    limits: Vec<(u32, u32)>,
}

fn limits(text: &str) -> Result<(u32, u32), &'static str> {
    let pair = text.split_once(':').and_then(|(mbit, mib)| mbit.parse().ok().zip(mib.parse::<u32>().ok()));
    pair.filter(|(_, mib)| *mib > 0).ok_or("expected two numbers such as 1000:64, the second above 0")
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Group {
    /// Encoding and decoding on one core, beside memcpy
    Codec,
    /// A stream from a coded file and from a replicated one, also with two hosts down
    Streams,
    /// The rebuild of a replaced disk
    Rebuild,
}

pub fn run(options: &Options) -> Result<()> {
    println!("files of {} MiB; medians of {} rounds", options.mib, options.rounds);
    selected(options.only.as_slice()).into_iter().try_for_each(|group| match group {
        Group::Codec => codec::run(),
        Group::Streams => coded::streams(options),
        Group::Rebuild => coded::rebuilds(options),
    })
}

fn pattern() -> Vec<u8> {
    seed::bytes(1, 0, (PATTERN_MIB * MIB) as usize)
}

/// Writes and syncs a file.
fn write(path: &Path, options: &Options) -> Result<()> {
    let mut file = File::create(path)?;
    for block in pattern().chunks(MIB as usize).cycle().take(options.mib as usize) {
        file.write_all(block)?;
    }
    Ok(file.sync_all()?)
}

/// Reads and compares a file that is in no cache. Returns MB/s.
fn read(path: &Path, options: &Options) -> Result<f64> {
    let (pattern, mut found) = (pattern(), vec![0; MIB as usize]);
    drop_caches()?;
    rate_of(megabytes(options.mib), || {
        let mut file = File::open(path)?;
        for (mib, block) in (0..options.mib).zip(pattern.chunks(MIB as usize).cycle()) {
            file.read_exact(&mut found)?;
            ensure!(found == block, "{} has wrong bytes at {mib} MiB", path.display());
        }
        Ok(())
    })
}
