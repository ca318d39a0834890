//! The same submissions and jobs on Brickyard and on Debian's Grid Engine, each on a made-up host with four slots.
//!
//! The scripts in `tests/schedulers` make that host, and run this program on it with `--side`.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use brickyard_tests::wait;
use clap::ValueEnum;

use super::{Options, SAMPLES, on_made_up_hosts};
use crate::measure::{median_of, ms, rate_of};

const ROWS: [&str; 6] = [
    "submissions a second, 1 client",
    "submissions a second, 8 clients",
    "trivial jobs a second on 4 slots",
    "tasks of an array a second",
    "ms from qsub to the job's first instruction, idle",
    "ms for qstat with the waiting jobs",
];
const TRIVIAL: [&str; 10] = ["qsub", "-wd", "/", "-j", "y", "-o", "/dev/null", "-b", "y", "true"];
const CLIENTS: usize = 8;
const SLOTS: &str = "4";
/// The longest wait for one job or one daemon.
const STEP_WITHIN: Duration = Duration::from_secs(60);
/// The clusters' own network has nothing else on it.
pub const ADDRESS: &str = "127.0.0.1:7000";

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Side {
    Brickyard,
    GridEngine,
}

/// A running scheduler.
struct Scheduler<'a> {
    options: &'a Options,
    /// Brickyard's control directory. `None` for Grid Engine, whose commands are on `PATH`.
    root: Option<PathBuf>,
    accounting: PathBuf,
    /// How many jobs each rate of runs takes.
    runs: usize,
}

pub fn wait_until(what: &str, pause: Duration, mut is_done: impl FnMut() -> Result<bool>) -> Result<()> {
    let begun = Instant::now();
    while !is_done()? {
        ensure!(begun.elapsed() < STEP_WITHIN, "not in {STEP_WITHIN:?}: {what}");
        std::thread::sleep(pause);
    }
    Ok(())
}

impl Scheduler<'_> {
    fn run(&self, words: &[&str]) -> Result<Vec<u8>> {
        let (mut command, words) = match &self.root {
            Some(_) => (self.options.command(&[]), words),
            None => (Command::new(words[0]), &words[1..]),
        };
        let output =
            command.args(words).envs(self.root.iter().map(|root| ("BRICKYARD_ROOT", root))).output()?;
        ensure!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(output.stdout)
    }

    /// Submits trivial jobs with more options, and returns the rate.
    fn submit(&self, options: &[&str], clients: usize, jobs: usize) -> Result<f64> {
        let words = &[&TRIVIAL[..1], options, &TRIVIAL[1..]].concat();
        let client =
            |first| move || (first..jobs).step_by(clients).try_for_each(|_| self.run(words).map(drop));
        rate_of(jobs as f64, || wait::together((0..clients).map(client).collect()))
    }

    fn await_empty_queue(&self) -> Result<()> {
        wait_until("the queue is empty", Duration::from_millis(100), || Ok(self.run(&["qstat"])?.is_empty()))
    }

    /// The rate of runs from `start` until the accounting has their lines.
    fn rate_of_runs(&self, start: impl FnOnce() -> Result<()>) -> Result<f64> {
        let (mut file, mut text) = (File::open(&self.accounting)?, String::new());
        file.read_to_string(&mut text)?;
        text.clear();
        let (begun, mut lines) = (Instant::now(), 0);
        start()?;
        while lines < self.runs {
            wait_until("a job ends", Duration::from_millis(25), || Ok(file.read_to_string(&mut text)? > 0))?;
            lines = text.matches('\n').count();
        }
        let rate = self.runs as f64 / begun.elapsed().as_secs_f64();
        // The fields `failed` and `exit_status`.
        let has_succeeded = |line: &&str| line.split(':').skip(11).take(2).eq(["0", "0"]);
        ensure!(
            text.lines().filter(has_succeeded).count() == self.runs,
            "not all jobs have succeeded:\n{text}"
        );
        self.await_empty_queue().map(|()| rate)
    }

    /// The job is a shell script, and its first instruction writes the time.
    fn start_delay_ms(&self, dir: &Path) -> Result<f64> {
        let (script, stamp) = (dir.join("stamp.sh"), dir.join("stamp"));
        std::fs::write(&script, format!("echo $EPOCHREALTIME >{}\n", stamp.display()))?;
        std::fs::write(&stamp, "")?;
        self.await_empty_queue()?;
        std::thread::sleep(Duration::from_millis(200));
        let submitted = UNIX_EPOCH.elapsed()?.as_secs_f64();
        self.run(&[&TRIVIAL[..7], &["-S", "/bin/bash", &script.to_string_lossy()]].concat())?;
        wait_until("the job starts", Duration::from_millis(50), || {
            Ok(std::fs::read(&stamp)?.ends_with(b"\n"))
        })?;
        Ok((std::fs::read_to_string(&stamp)?.trim().parse::<f64>()? - submitted) * 1e3)
    }

    fn qstat_ms(&self) -> Result<f64> {
        let begun = Instant::now();
        let lines = self.run(&["qstat", "-u", "*"])?.iter().filter(|byte| **byte == b'\n').count();
        ensure!(lines == self.options.waiting + 2, "qstat prints {lines} lines");
        Ok(ms(begun.elapsed()))
    }

    /// The figures of [`ROWS`].
    fn measure(&self, dir: &Path) -> Result<[f64; 6]> {
        let delay = median_of(SAMPLES, |_| self.start_delay_ms(dir))?;
        self.await_empty_queue()?;
        self.submit(&["-h"], CLIENTS, self.runs)?;
        let jobs = self.rate_of_runs(|| self.run(&["qrls", "-u", "root"]).map(drop))?;
        let tasks =
            self.rate_of_runs(|| self.submit(&["-t", &format!("1-{}", self.runs)], 1, 1).map(drop))?;
        self.run(&["qmod", "-d", "all.q"])?;
        let (waiting, timed) = (self.options.waiting, self.options.waiting / 10);
        let (one, eight) = (self.submit(&[], 1, timed)?, self.submit(&[], CLIENTS, timed)?);
        self.submit(&[], CLIENTS, waiting - 2 * timed)?;
        // Both masters are still at work just after the last submission.
        std::thread::sleep(Duration::from_secs(5));
        let qstat = median_of(SAMPLES, |_| self.qstat_ms())?;
        Ok([one, eight, jobs, tasks, delay, qstat])
    }
}

/// Gives a host a `class=ha` mount of the cluster in `dir`, and returns its control directory.
pub fn mount(options: &Options, dir: &Path, host: &str) -> Result<PathBuf> {
    let at = dir.join(host);
    let credential = dir.join("data/admin.cred");
    std::fs::create_dir(&at)?;
    let settings = format!("class=ha,host={host},cred={},log={}.log", credential.display(), at.display());
    let mut command = options.command(&["mount", &format!("{ADDRESS}:/")]);
    ensure!(command.arg(&at).args(["-o", &settings]).stdout(Stdio::null()).status()?.success(), "no mount");
    Ok(at.join(".cluster"))
}

/// Master and agent have a `class=ha` mount each. The commands use the master's.
fn measure_brickyard(options: &Options, dir: &Path) -> Result<[f64; 6]> {
    let _up = options.mount_with(dir, &["--listen", ADDRESS, "--no-dashboard"])?;
    let root = mount(options, dir, "master")?;
    let agents_root = mount(options, dir, "agent")?;
    let pause = Duration::from_millis(50);
    let _master = options.start_master(&root)?;
    wait_until("the master is active", pause, || Ok(root.join("master/active").exists()))?;
    let _agent = options.start_agent(&["--slots", SLOTS], &agents_root, &dir.join("spool"))?;
    let accounting = root.join("accounting");
    Scheduler { options, root: Some(root), accounting, runs: (options.waiting / 10).max(1) }.measure(dir)
}

/// Measures one scheduler on the made-up host, and prints its figures as JSON.
pub fn measure(options: &Options, side: Side) -> Result<()> {
    let dir = options.dir.join(format!("{side:?}"));
    std::fs::create_dir(&dir)?;
    let figures = match side {
        Side::Brickyard => measure_brickyard(options, &dir)?,
        Side::GridEngine => {
            let root = std::env::var_os("SGE_ROOT").context("SGE_ROOT is not set")?;
            let accounting = Path::new(&root).join("default/common/accounting");
            // It starts a few jobs a second.
            Scheduler { options, root: None, accounting, runs: (options.waiting / 100).max(1) }
                .measure(&dir)?
        }
    };
    println!("{}", serde_json::to_string(&figures)?);
    Ok(())
}

/// Measures both schedulers, one after the other, and prints the table. `scripts` is `tests/schedulers`.
pub fn compare(options: &Options, scripts: &Path) -> Result<()> {
    let ours: [f64; 6] = on_made_up_hosts(&scripts.join("sandbox"), SLOTS, "--side=brickyard")?;
    let theirs: [f64; 6] = on_made_up_hosts(&scripts.join("grid-engine"), SLOTS, "--side=grid-engine")?;
    println!("{:>9} {:>11}  ({} jobs wait for qstat)", "Brickyard", "Grid Engine", options.waiting);
    for ((row, ours), theirs) in ROWS.iter().zip(ours).zip(theirs) {
        println!("{ours:9.1} {theirs:11.1}  {row}");
    }
    Ok(())
}
