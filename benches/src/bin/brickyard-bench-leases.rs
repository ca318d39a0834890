//! `brickyard-bench-leases`: cached reads, clones and several writers of one file, on shared mounts. Needs root.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use brickyard_tests::space::Space;
use brickyard_tests::{HostCluster, Run, Shape, janitor, seed, wait};

const USAGE: &str = "usage: brickyard-bench-leases [--only reread|clone|writers] [--rounds N (5)] \
                     [--read-mib N (128)] [--files N (500)] [--clone-mib N (1024)] [--write-mib N (64 a mount)]";
const MIB: usize = 1 << 20;
const SMALL_FILE_BYTES: usize = 20_000;
const WRITERS: usize = 4;

struct Plan {
    only: Option<String>,
    rounds: usize,
    read_mib: usize,
    files: usize,
    clone_mib: usize,
    write_mib: usize,
}

type Part = fn(&mut HostCluster, &Plan) -> Result<()>;
const PARTS: [(&str, Part); 3] = [("reread", reread), ("writers", writers), ("clone", clone)];

fn main() -> ExitCode {
    janitor::main("brickyard-bench-leases", run)
}

fn run() -> Result<()> {
    let plan = plan()?;
    println!("four bricks, two replicas; medians of {} rounds", plan.rounds);
    for (_, part) in PARTS.iter().filter(|(name, _)| plan.only.as_ref().is_none_or(|only| only == name)) {
        let mut cluster = HostCluster::start(Shape { bricks: 4, replicas: 2 })?;
        part(&mut cluster, &plan)?;
        // A saturated disk causes warnings about slow calls.
        cluster.allow_log("WARN");
        cluster.finish()?;
    }
    Ok(())
}

fn plan() -> Result<Plan> {
    let mut plan = Plan { only: None, rounds: 5, read_mib: 128, files: 500, clone_mib: 1024, write_mib: 64 };
    let mut args = std::env::args().skip(1);
    while let Some(arg) = args.next() {
        let value = args.next().context(USAGE)?;
        let number = match arg.as_str() {
            "--only" if PARTS.iter().any(|(name, _)| *name == value) => {
                plan.only = Some(value);
                continue;
            }
            "--rounds" => &mut plan.rounds,
            "--read-mib" => &mut plan.read_mib,
            "--files" => &mut plan.files,
            "--clone-mib" => &mut plan.clone_mib,
            "--write-mib" => &mut plan.write_mib,
            _ => bail!(USAGE),
        };
        let positive = value.parse().ok().filter(|number| *number > 0);
        *number = positive.with_context(|| format!("{arg} needs a positive number, not {value:?}"))?;
    }
    Ok(plan)
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    f64::midpoint(values[(values.len() - 1) / 2], values[values.len() / 2])
}

/// Times sides 0 and 1 in turns. Returns the median seconds of each.
fn compare(rounds: usize, mut side: impl FnMut(usize) -> Result<Duration>) -> Result<[f64; 2]> {
    let mut seconds = [Vec::new(), Vec::new()];
    for round in 0..rounds {
        for number in [round % 2, 1 - round % 2] {
            seconds[number].push(side(number)?.as_secs_f64());
        }
    }
    Ok(seconds.map(median))
}

fn write_file(path: &Path, bytes: usize) -> Result<()> {
    let (file, block) = (File::create(path)?, seed::bytes(1, 0, bytes.min(MIB)));
    for at in (0..bytes).step_by(MIB) {
        file.write_all_at(&block[..(bytes - at).min(MIB)], at as u64)?;
    }
    Ok(file.sync_all()?)
}

/// Opens, reads and closes each file, with the buffer size of `cat`.
fn read_files(dir: &Path, count: usize, bytes: usize) -> Result<Duration> {
    let (mut buffer, begun) = (vec![0; 128 << 10], Instant::now());
    for number in 0..count {
        let (mut file, mut total) = (File::open(dir.join(number.to_string()))?, 0);
        while let read @ 1.. = file.read(&mut buffer)? {
            total += read;
        }
        ensure!(total == bytes, "file {number} has {total} bytes instead of {bytes}");
    }
    Ok(begun.elapsed())
}

/// One mount writes the files. Another mount reads them again, and so does the local disk.
fn reread(cluster: &mut HostCluster, plan: &Plan) -> Result<()> {
    let (reader, local) = (cluster.add_mount()?, cluster.workshop().dir("local")?);
    for (name, count, bytes) in [
        (format!("a file of {} MiB", plan.read_mib), 1, plan.read_mib * MIB),
        (format!("{} files of 20 KB", plan.files), plan.files, SMALL_FILE_BYTES),
    ] {
        for dir in [cluster.mountpoint().join(&name), local.join(&name)] {
            std::fs::create_dir(&dir)?;
            (0..count).try_for_each(|number| write_file(&dir.join(number.to_string()), bytes))?;
        }
        let dirs = [reader.join(&name), local.join(&name)];
        let read = |side: usize| read_files(&dirs[side], count, bytes);
        // The first pass fills the caches.
        compare(1, read)?;
        let [mount, disk] = compare(plan.rounds, read)?;
        println!(
            "reading {name} again: mount {:.1} ms, local cache {:.1} ms: {:.2} times",
            mount * 1e3,
            disk * 1e3,
            mount / disk
        );
    }
    Ok(())
}

/// The time of `cp`, and the space that its copies add on all bricks.
fn clone(cluster: &mut HostCluster, plan: &Plan) -> Result<()> {
    let source = cluster.mountpoint().join("source");
    write_file(&source, plan.clone_mib * MIB)?;
    let (before, mut seconds) = (Space::settled(cluster, 1)?, Vec::new());
    for round in 0..plan.rounds {
        let copy = cluster.mountpoint().join(format!("copy{round}"));
        let cp = Run::new("cp").arg(&source).arg(&copy).limit(Duration::from_secs(3600));
        seconds.push(cp.ok()?.took.as_secs_f64());
        ensure!(copy.metadata()?.len() == (plan.clone_mib * MIB) as u64, "the copy has another size");
    }
    let after = Space::settled(cluster, before.chunks)?;
    println!(
        "cp of a file of {} MiB: {:.3} s; the source takes {} MiB on the bricks, and each copy {:.1} MiB",
        plan.clone_mib,
        median(seconds),
        before.bytes >> 20,
        after.bytes.saturating_sub(before.bytes) as f64 / (plan.rounds * MIB) as f64
    );
    Ok(())
}

/// The mounts write interleaved blocks of one file, or a file each. The time includes `fsync`.
fn writers(cluster: &mut HostCluster, plan: &Plan) -> Result<()> {
    let mut mounts = vec![cluster.mountpoint().to_owned()];
    for _ in 1..WRITERS {
        mounts.push(cluster.add_mount()?);
    }
    let block = &seed::bytes(2, 0, MIB);
    let [one, four] = compare(plan.rounds, |side| {
        let is_one_file = side == 0;
        let path = |writer: usize| -> PathBuf {
            mounts[writer].join(if is_one_file { "all".to_owned() } else { writer.to_string() })
        };
        let open = |writer| File::options().write(true).create(true).truncate(false).open(path(writer));
        let files = (0..WRITERS).map(open).collect::<Result<Vec<_>, _>>()?;
        let work = files.iter().enumerate().map(|(writer, file)| {
            move || {
                for number in 0..plan.write_mib {
                    let index = if is_one_file { number * WRITERS + writer } else { number };
                    file.write_all_at(block, (index * MIB) as u64)?;
                }
                Ok(file.sync_all()?)
            }
        });
        let begun = Instant::now();
        wait::together(work.collect())?;
        let took = begun.elapsed();
        drop(files);
        (0..if is_one_file { 1 } else { WRITERS })
            .try_for_each(|writer| std::fs::remove_file(path(writer)))?;
        // The purge must not run during the next measurement.
        wait::until_true("the chunks are purged", Duration::from_secs(120), || {
            Ok(Space::of(cluster)?.chunks == 0)
        })?;
        Ok(took)
    })?;
    let megabytes = (WRITERS * plan.write_mib * MIB) as f64 / 1e6;
    println!(
        "four mounts write {} blocks of 1 MiB each: one file {:.1} MB/s, four files {:.1} MB/s: {:.0} %",
        plan.write_mib,
        megabytes / one,
        megabytes / four,
        four / one * 100.0
    );
    Ok(())
}
