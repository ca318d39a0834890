//! The group `small-io`: random reads and writes of 4 KiB with `O_DIRECT`, by fio with libaio.
//!
//! Each page of the file repeats 16 bytes: a marker of the step that wrote it, and the page's offset. fio verifies each page
//! that it reads. fio writes a page at most once in a step, so a scan afterwards must find one page with that step's marker
//! for each write.

use std::fs::File;
use std::io::{BufReader, BufWriter, Read, Write};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use brickyard_tests::run::need;
use brickyard_tests::seed::Rng;
use serde_json::Value;

use super::bench::Bench;
use super::content::PAGE_BYTES;
use crate::data::MIB;
use crate::measure::output_of;

const DEPTHS: [u64; 2] = [1, 16];
/// Write steps are numbered from 1.
const INITIAL_STEP: u64 = 0;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Access {
    Read,
    Write,
    /// The client may buffer the write.
    BufferedWrite,
}

/// Measures the rows of the group.
pub fn run(bench: &mut Bench) -> Result<()> {
    need(&[("fio", "fio")])?;
    bench.create_dir(0, "small-io")?;
    let bytes = bench.scale.random_file_mib * MIB;
    for depth in DEPTHS {
        create(&bench.path(0, &file(depth)), bytes).context("cannot create a file for random I/O")?;
    }
    for depth in DEPTHS {
        bench.drop_caches()?;
        measure(bench, Access::Read, depth, INITIAL_STEP)?;
    }
    let steps = [Access::BufferedWrite, Access::Write].map(|access| DEPTHS.map(|depth| (access, depth)));
    for (step, &(access, depth)) in (1..).zip(steps.as_flattened()) {
        bench.system.buffer_direct_writes(access == Access::BufferedWrite);
        bench.drop_caches()?;
        let writes = measure(bench, access, depth, step)?;
        let found = count_pages_of(step, &bench.path(1, &file(depth)), bytes)?;
        ensure!(found == writes, "fio wrote {writes} pages, but another client finds {found}");
    }
    Ok(())
}

/// Each depth has a file of its own, so that no read finds its data in the cache of a server.
fn file(depth: u64) -> String {
    format!("small-io/file{depth}")
}

/// Runs fio with the marker of `step`, records its rate, and returns its number of operations.
fn measure(bench: &mut Bench, access: Access, depth: u64, step: u64) -> Result<u64> {
    let (direction, options) = match access {
        Access::Read => ("read", ["--do_verify=1", "--verify_fatal=1"]),
        Access::Write | Access::BufferedWrite => ("write", ["--do_verify=0", "--end_fsync=1"]),
    };
    let mut fio = Command::new("fio");
    fio.args(["--name=small-io", "--output-format=json", "--thread", "--ioengine=libaio", "--direct=1"])
        .args(["--allow_file_create=0", "--verify=pattern", "--verify_state_save=0"])
        .args(options)
        .arg(format!("--verify_pattern={:#018x}%o", marker(step)))
        .arg(format!("--filename={}", bench.path(0, &file(depth)).display()))
        .arg(format!("--rw=rand{direction}"))
        .arg(format!("--bs={PAGE_BYTES}"))
        .arg(format!("--iodepth={depth}"))
        .arg(format!("--randseed={}", step + depth))
        .arg(format!("--runtime={}", bench.scale.random_s));
    let (output, timed) = bench.time(|| output_of(&mut fio))?;

    let report: Value = serde_json::from_str(&output).with_context(|| format!("fio printed:\n{output}"))?;
    let totals = &report["jobs"][0][direction];
    let operations = totals["total_ios"].as_u64().context("fio reports no number of operations")?;
    let rate = totals["iops"].as_f64().context("fio reports no rate")?;
    let variant = if access == Access::BufferedWrite { "-buffered" } else { "" };
    bench.record(
        &format!("rand{direction}{variant}-{depth}"),
        rate,
        Some(timed.cost.per(operations as f64)),
    )?;
    Ok(operations)
}

fn marker(step: u64) -> u64 {
    Rng::new(step).bits()
}

/// The page that fio writes for the pattern `0xMARKER%o`.
fn page(step: u64, offset: u64) -> Vec<u8> {
    [marker(step).to_be_bytes(), offset.to_le_bytes()].concat().repeat(PAGE_BYTES / 16)
}

fn create(path: &Path, bytes: u64) -> Result<()> {
    let mut file = BufWriter::with_capacity(MIB as usize, File::create(path)?);
    for offset in (0..bytes).step_by(PAGE_BYTES) {
        file.write_all(&page(INITIAL_STEP, offset))?;
    }
    Ok(file.into_inner()?.sync_all()?)
}

/// Counts the pages that `step` wrote. Every other page must come from an earlier step.
fn count_pages_of(step: u64, path: &Path, bytes: u64) -> Result<u64> {
    let mut file = BufReader::with_capacity(MIB as usize, File::open(path)?);
    let mut found = vec![0; PAGE_BYTES];
    let mut count = 0;
    for offset in (0..bytes).step_by(PAGE_BYTES) {
        file.read_exact(&mut found).with_context(|| format!("cannot read {}", path.display()))?;
        match (INITIAL_STEP..=step).find(|&writer| found == page(writer, offset)) {
            Some(writer) => count += u64::from(writer == step),
            None => bail!("{} has wrong content at offset {offset}", path.display()),
        }
    }
    Ok(count)
}
