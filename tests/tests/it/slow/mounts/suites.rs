//! Conformance suites that others wrote.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use brickyard_tests::test_dir::setting;
use brickyard_tests::{HostCluster, Shape, TestDir, suites};

/// At least so many of a hundred tests that were not skipped must pass, whatever is documented.
const MIN_PERCENT: u32 = 95;
/// How many tests pjdfstest 0.2.2 has.
const CASES: usize = 398;
/// Halves of them, by parts of their names: `link::` is in `symlink::` and `unlink::`, too.
const OF_THE_FIRST: [&str; 5] = ["link::", "truncate::", "chmod::", "mkdir::", "rmdir::"];
const OF_THE_SECOND: [&str; 7] =
    ["rename::", "mknod::", "mkfifo::", "open::", "chown::", "utimensat::", "posix_fallocate::"];

/// pjdfstest, as root: nothing fails but what `docs/semantics.md` lists with its reason, and at least 95 %
/// pass.
#[test]
fn pjdfstest_fails_only_where_documented() -> Result<()> {
    let place = TestDir::new()?;
    let report = brickyard_tests::cluster::Workshop::new()?;
    let verdict = suites::pjdfstest(place.path(), &report.path().join("report"), &[])?;
    let failed = verdict.failures.len() as u32;
    eprintln!("pjdfstest: {} passed, {failed} failed, {} skipped", verdict.passed, verdict.skipped);
    for name in &verdict.failures {
        eprintln!("failed: {name}");
    }
    let known = suites::documented_failures()?;
    let new: Vec<&String> = verdict.failures.difference(&known).collect();
    ensure!(new.is_empty(), "not documented in docs/semantics.md: {new:#?}");
    ensure!(
        verdict.passed * 100 >= (verdict.passed + failed) * MIN_PERCENT,
        "only {} of {} pass",
        verdict.passed,
        verdict.passed + failed
    );
    let mended: Vec<&String> = known.difference(&verdict.failures).collect();
    ensure!(mended.is_empty(), "docs/semantics.md lists what passes: {mended:#?}");
    place.finish()
}

/// The same spread over two machines: half of the tests run on each, at the same time, and each machine sees what the other one does.
#[test]
fn pjdfstest_passes_on_two_machines() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    let there = cluster.add_mount()?;
    let report = cluster.workshop().path().join("report");
    let halves: [(&Path, &[&str]); 2] = [(cluster.mountpoint(), &OF_THE_FIRST), (&there, &OF_THE_SECOND)];
    let verdicts = std::thread::scope(|scope| {
        let halves: Vec<_> = halves
            .iter()
            .map(|(dir, names)| {
                let report = report.with_extension(names[0].trim_end_matches(':'));
                scope.spawn(move || suites::pjdfstest(dir, &report, names))
            })
            .collect();
        let done =
            halves.into_iter().map(|half| half.join().map_err(|_| anyhow::anyhow!("a half panicked"))?);
        done.collect::<Result<Vec<_>>>()
    })?;
    let known = suites::documented_failures()?;
    for verdict in &verdicts {
        eprintln!("{verdict:?}");
        let new: Vec<&String> = verdict.failures.difference(&known).collect();
        ensure!(new.is_empty(), "not documented in docs/semantics.md: {new:#?}");
    }
    let all: u32 = verdicts.iter().map(|verdict| verdict.passed + verdict.skipped).sum();
    ensure!(all as usize + known.len() == CASES, "{all} of {CASES} tests ran");
    cluster.check(true)?;
    cluster.finish()
}

/// fsx: random reads, writes, mappings, truncations, holes and copies on one file, each verified.
#[test]
fn fsx_finds_no_wrong_byte() -> Result<()> {
    let operations = setting("BRICKYARD_FSX_OPS", 5_000)?;
    let seed = setting("BRICKYARD_SEED", 42)?;
    let place = TestDir::new()?;
    suites::fsx(place.path(), operations, seed).context("fsx")?;
    place.finish()
}
