//! `./dev bench leases`: cached reads, and several writers of one file, on shared mounts.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use brickyard_tests::space::Space;
use brickyard_tests::{HostCluster, seed, wait};
use clap::{Args, ValueEnum};

use crate::args::{positive, selected};
use crate::cluster::{SHAPE, finish};
use crate::data::{MIB, megabytes, write_file};
use crate::measure::{in_turns, seconds_of};

const SMALL_FILE_BYTES: u64 = 20_000;
const WRITERS: usize = 4;

/// Measures cached reads, and four mounts that write one file
#[derive(Debug, Args)]
pub struct Options {
    /// Measure only one group
    #[arg(long)]
    only: Option<Group>,
    /// The number of measurements of which each figure is the median
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = positive())]
    rounds: u64,
    /// The size of the large file that is read again
    #[arg(long, value_name = "N", default_value_t = 128, value_parser = positive())]
    read_mib: u64,
    /// The number of small files that are read again
    #[arg(long, value_name = "N", default_value_t = 500, value_parser = positive())]
    files: u64,
    /// How much each mount writes
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = positive())]
    write_mib: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Group {
    /// Unchanged files are read again, beside the local disk's cache
    Reread,
    /// Four mounts write one file, beside a file each
    Writers,
}

pub fn run(options: &Options) -> Result<()> {
    println!("four bricks, two replicas; medians of {} rounds", options.rounds);
    for group in selected(options.only.as_slice()) {
        let mut cluster = HostCluster::start(SHAPE)?;
        match group {
            Group::Reread => reread(&mut cluster, options),
            Group::Writers => writers(&mut cluster, options),
        }?;
        finish(cluster)?;
    }
    Ok(())
}

/// Opens, reads and closes each file, with the buffer size of `cat`. Returns the seconds.
fn read_files(dir: &Path, count: u64, bytes: u64) -> Result<f64> {
    let mut buffer = vec![0; 128 << 10];
    seconds_of(|| {
        for number in 0..count {
            let mut file = File::open(dir.join(number.to_string()))?;
            let mut total = 0;
            while let read @ 1.. = file.read(&mut buffer)? {
                total += read as u64;
            }
            ensure!(total == bytes, "file {number} has {total} bytes instead of {bytes}");
        }
        Ok(())
    })
}

/// One mount writes the files. Another mount reads them again, and so does the local disk.
fn reread(cluster: &mut HostCluster, options: &Options) -> Result<()> {
    let (reader, local) = (cluster.add_mount()?, cluster.workshop().dir("local")?);
    for (name, count, bytes) in [
        (format!("a file of {} MiB", options.read_mib), 1, options.read_mib * MIB),
        (format!("{} files of 20 KB", options.files), options.files, SMALL_FILE_BYTES),
    ] {
        for dir in [cluster.mountpoint().join(&name), local.join(&name)] {
            std::fs::create_dir(&dir)?;
            (0..count).try_for_each(|number| write_file(&dir.join(number.to_string()), bytes).map(drop))?;
        }
        let dirs = [reader.join(&name), local.join(&name)];
        let read = |dir: &PathBuf, _| read_files(dir, count, bytes);
        // The first pass fills the caches.
        in_turns(1, &dirs, read)?;
        let [mount, disk] = in_turns(options.rounds, &dirs, read)?;
        println!(
            "reading {name} again: mount {:.1} ms, local cache {:.1} ms: {:.2} times",
            mount * 1e3,
            disk * 1e3,
            mount / disk
        );
    }
    Ok(())
}

/// The mounts write interleaved blocks of one file, or a file each. The time includes `fsync`.
fn writers(cluster: &mut HostCluster, options: &Options) -> Result<()> {
    let mut mounts = vec![cluster.mountpoint().to_owned()];
    for _ in 1..WRITERS {
        mounts.push(cluster.add_mount()?);
    }
    let block = &seed::bytes(2, 0, MIB as usize);
    let [one, four] = in_turns(options.rounds, &[true, false], |&is_one_file, _| {
        let path = |writer: usize| -> PathBuf {
            mounts[writer].join(if is_one_file { "all".to_owned() } else { writer.to_string() })
        };
        let open = |writer| File::options().write(true).create(true).truncate(false).open(path(writer));
        let files = (0..WRITERS).map(open).collect::<Result<Vec<_>, _>>()?;
        let work = files.iter().enumerate().map(|(writer, file)| {
            move || {
                for number in 0..options.write_mib {
                    let index = if is_one_file { number * WRITERS as u64 + writer as u64 } else { number };
                    file.write_all_at(block, index * MIB)?;
                }
                Ok(file.sync_all()?)
            }
        });
        let seconds = seconds_of(|| wait::together(work.collect()))?;
        drop(files);
        (0..if is_one_file { 1 } else { WRITERS })
            .try_for_each(|writer| std::fs::remove_file(path(writer)))?;
        // The purge must not run during the next measurement.
        wait::until_true("the chunks are purged", Duration::from_secs(120), || {
            Ok(Space::of(cluster)?.chunks == 0)
        })?;
        Ok(seconds)
    })?;
    let megabytes = megabytes(WRITERS as u64 * options.write_mib);
    println!(
        "four mounts write {} blocks of 1 MiB each: one file {:.1} MB/s, four files {:.1} MB/s: {:.0} %",
        options.write_mib,
        megabytes / one,
        megabytes / four,
        four / one * 100.0
    );
    Ok(())
}
