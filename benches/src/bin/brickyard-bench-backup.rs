//! `./dev bench backup`: an incremental backup against `rsync -a`, after 100 changes in trees of several sizes.
//!
//! Each directory has 1,000 small files. Both programs copy from a shared mount to the local disk.

use std::fs;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::{Cluster, Run, run};
use clap::Parser;

const FILES_A_DIRECTORY: u64 = 1000;
const CHANGES: u64 = 100;
const LIMIT: Duration = Duration::from_secs(3600);

#[derive(Debug, Parser)]
struct Options {
    /// The numbers of files at which to measure, in thousands
    #[arg(long, value_delimiter = ',', default_value = "10,100", value_parser = clap::value_parser!(u64).range(1..))]
    thousands: Vec<u64>,
}

struct Measurement {
    seconds: f64,
    peak_mib: f64,
    output: String,
}

fn fill(tree: &Path, directories: Range<u64>) -> Result<()> {
    for number in directories {
        let dir = tree.join(number.to_string());
        fs::create_dir(&dir)?;
        (0..FILES_A_DIRECTORY).try_for_each(|file| fs::write(dir.join(format!("file-{file}")), "old"))?;
    }
    Ok(())
}

/// Rewrites files that are spread over the directories. The new size makes `rsync` notice each change.
fn change(tree: &Path, directories: u64) -> Result<()> {
    for number in 0..CHANGES {
        let path = tree.join(format!("{}/file-{number}", number * directories / CHANGES));
        fs::write(&path, fs::read_to_string(&path)? + " and new")?;
    }
    Ok(())
}

/// Runs a command under GNU time. `command` adds the program and its arguments.
fn measure(command: impl FnOnce(Run) -> Run) -> Result<Measurement> {
    // Neither program pays for the unwritten data of the other.
    Run::new("sync").limit(LIMIT).ok()?;
    let done = command(Run::new("time").args(["-f", "%M"])).limit(LIMIT).ok()?;
    let peak_kib: f64 = run::last_lines(&done.error_text(), 1).trim().parse().context("no peak memory")?;
    Ok(Measurement { seconds: done.took.as_secs_f64(), peak_mib: peak_kib / 1024.0, output: done.text() })
}

fn main() -> Result<()> {
    let options = Options::parse();
    run::need(&[("rsync", "rsync"), ("time", "time")])?;
    let shared = brickyard_tests::Options { more: vec!["--shared".into()], ..Default::default() };
    let cluster = Cluster::start(shared)?;
    let (program, tree, local) = (binary()?, cluster.dir("tree")?, cluster.workshop().path().to_owned());
    let backup = || {
        measure(|time| {
            let run = time.arg(&program).arg("backup").arg(&tree).arg(local.join("backup"));
            run.arg("--json").arg("--data").arg(cluster.data())
        })
    };
    let rsync = || measure(|time| time.args(["rsync", "-a"]).arg(&tree).arg(local.join("rsync")));

    println!("    files     backup   rsync -a   ratio  backup memory  rsync memory");
    let mut filled = 0;
    for thousands in options.thousands {
        fill(&tree, filled..thousands)?;
        filled = thousands.max(filled);
        rsync()?;
        backup()?;
        change(&tree, filled)?;
        let (ours, theirs) = (backup()?, rsync()?);
        let report: serde_json::Value = serde_json::from_str(&ours.output)?;
        ensure!(report["scanned"] == false && report["copied"] == CHANGES, "unexpected work: {report}");
        println!(
            "{:9} {:8.2} s {:8.2} s {:7.1} {:10.0} MiB {:9.0} MiB",
            filled * FILES_A_DIRECTORY,
            ours.seconds,
            theirs.seconds,
            theirs.seconds / ours.seconds,
            ours.peak_mib,
            theirs.peak_mib
        );
    }
    cluster.finish()
}
