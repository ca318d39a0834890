//! The rows of the table, and how each is measured.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use brickyard_tests::wait;
use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use super::SLOTS;
use super::client::{self, Client, Driver, Job};
use super::column::{Column, Interface};
use super::fifos::{Fifos, GATE, SIGNS};
use crate::measure::{median_of, ms, output_of, rate_of, seconds_of};
use crate::scheduler::Options;
use crate::scheduler::made_up::{user_command, wait_until};

const CLIENTS: usize = 8;
const CAT_MIB: usize = 100;
/// The jobs that wait for [`Row::List`]. Half of them make each rate of submissions.
const WAITING: usize = 1_000;
/// A master is still at work just after the last submission.
const AFTER_SUBMISSIONS: Duration = Duration::from_secs(1);

/// The scripts in the user's home: one that prints a line, one that gives a sign, and one that then waits at the gate.
const TRIVIAL: &str = "trivial.sh";
const SIGNING: &str = "signing.sh";
const BLOCKING: &str = "blocking.sh";
const OUTPUTS: &str = "outputs";

/// The last three rows leave their jobs waiting, so no other row may follow them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize, Deserialize)]
pub enum Row {
    Array,
    Output,
    Memory,
    Jobs,
    Start,
    Wait,
    Interactive,
    Steps,
    FourSteps,
    Chain,
    Cat,
    Submit,
    EightSubmit,
    List,
}

impl Row {
    pub fn label(self, options: &Options) -> String {
        match self {
            Row::Array => "tasks of an array a second, with output to /dev/null".into(),
            Row::Output => "tasks of an array a second, each with its own output file".into(),
            Row::Memory => "tasks of an array a second, each with a limit of 100 MiB".into(),
            Row::Jobs => "separate jobs a second, once the slots are free".into(),
            Row::Start => "ms from the submission to the job's first instruction".into(),
            Row::Wait => "ms for a submission that waits for its job".into(),
            Row::Interactive => "ms for srun true or qrsh true, outside a job".into(),
            Row::Steps => "steps of srun -n1 true a second, in a row".into(),
            Row::FourSteps => "steps of srun -n1 true a second, four at a time".into(),
            Row::Chain => "ms for each job of a chain, from the first submission to the last end".into(),
            Row::Cat => format!("ms for {} MiB through srun cat or qrsh cat", options.scaled(CAT_MIB)),
            Row::Submit => "submissions a second, 1 client".into(),
            Row::EightSubmit => format!("submissions a second, {CLIENTS} clients"),
            Row::List => format!("ms for squeue or qstat with {} jobs waiting", options.scaled(WAITING)),
        }
    }
}

/// A user at work with one scheduler.
pub struct Session<'a> {
    options: &'a Options,
    column: Column,
    client: Box<dyn Client>,
    fifos: Fifos,
    /// The jobs that wait while others keep all slots. It is `None` while the slots are free.
    waiting: Option<usize>,
    _server: Option<Driver>,
}

fn write_script(name: &str, line: &str) -> Result<()> {
    std::fs::write(name, format!("#!/bin/sh\n{line}\n"))?;
    Ok(std::fs::set_permissions(name, Permissions::from_mode(0o755))?)
}

impl Session<'_> {
    pub fn start(options: &Options, column: Column) -> Result<Session<'_>> {
        write_script(TRIVIAL, "echo done")?;
        write_script(SIGNING, &format!("echo >{SIGNS}"))?;
        write_script(BLOCKING, &format!("echo >{SIGNS}; read line <{GATE}"))?;
        let start_server = || Driver::start(&format!("hyperqueue-server {SLOTS}"));
        let _server = (column == Column::Hyperqueue).then(start_server).transpose()?;
        let fifos = Fifos::create()?;
        let mut client = client::connect(column)?;
        // The first job pays for cold caches, and for daemons that are still starting.
        client.submit(Job::of(SIGNING))?;
        fifos.await_signs(1)?;
        Ok(Session { options, column, client, fifos, waiting: None, _server })
    }

    pub fn measure(&mut self, row: Row) -> Result<f64> {
        let trivial = Job { waits: true, ..Job::of(TRIVIAL) };
        let submissions = self.options.scaled(WAITING / 2);
        self.await_idle()?;
        match row {
            Row::Array => self.array_rate(trivial),
            Row::Output => self.array_rate_with_outputs(trivial),
            Row::Memory => self.array_rate(Job { memory_mib: Some(100), ..trivial }),
            Row::Jobs => self.job_rate(),
            Row::Start => self.median_ms(Session::start_seconds),
            Row::Wait => self.median_ms(|session| session.client.submit(trivial)),
            Row::Interactive => self.median_ms(|session| {
                seconds_of(|| output_of(&mut user_command(&session.interactive("true"))?))
            }),
            Row::Steps => self.step_rate(1),
            Row::FourSteps => self.step_rate(SLOTS),
            Row::Chain => self.link_ms(trivial),
            Row::Cat => self.cat_ms(),
            Row::Submit => self.submit_waiting(TRIVIAL, 1, submissions),
            Row::EightSubmit => self.submit_waiting(TRIVIAL, CLIENTS, submissions),
            Row::List => self.list_ms(),
        }
    }

    /// What the scheduler's command lists of the queue. It is empty for a scheduler without one.
    fn list(&self) -> Result<String> {
        match self.column.interface() {
            Interface::Slurm => output_of(&mut user_command("squeue --noheader")?),
            Interface::GridEngine | Interface::Drmaa => output_of(&mut user_command("qstat")?),
            Interface::Hyperqueue | Interface::Xargs => Ok(String::new()),
        }
    }

    fn await_idle(&self) -> Result<()> {
        wait_until("the queue is empty", || Ok(self.waiting.is_some() || self.list()?.is_empty()))
    }

    fn median_ms(&mut self, mut seconds: impl FnMut(&mut Self) -> Result<f64>) -> Result<f64> {
        median_of(self.options.scaled(self.column.counts().samples) as u64, |round| {
            self.await_idle()?;
            // The pauses differ, so that the samples do not all meet a scheduler's timer in the same phase.
            std::thread::sleep(Duration::from_millis(100 + round * 73 % 250));
            Ok(1e3 * seconds(self)?)
        })
    }

    fn tasks(&self) -> usize {
        self.options.scaled(self.column.counts().tasks)
    }

    fn array_rate(&mut self, job: Job) -> Result<f64> {
        let tasks = self.tasks();
        Ok(tasks as f64 / self.client.submit(Job { tasks: Some(tasks), ..job })?)
    }

    fn array_rate_with_outputs(&mut self, job: Job) -> Result<f64> {
        std::fs::create_dir(OUTPUTS)?;
        let rate = self.array_rate(Job { outputs: Some(OUTPUTS), ..job })?;
        let mut complete = 0;
        for file in std::fs::read_dir(OUTPUTS)? {
            complete += usize::from(std::fs::read(file?.path())?.ends_with(b"done\n"));
        }
        ensure!(complete == self.tasks(), "only {complete} tasks have written their output");
        Ok(rate)
    }

    /// Submits jobs while others keep all slots, and returns the rate of the submissions.
    fn submit_waiting(&mut self, script: &'static str, clients: usize, jobs: usize) -> Result<f64> {
        if self.waiting.is_none() {
            for _ in 0..SLOTS {
                self.client.submit(Job::of(BLOCKING))?;
            }
            self.fifos.await_signs(SLOTS)?;
        }
        *self.waiting.get_or_insert(0) += jobs;
        let mut connected = (0..clients).map(|_| client::connect(self.column)).collect::<Result<Vec<_>>>()?;
        let shares = connected.iter_mut().enumerate().map(|(first, client)| {
            move || (first..jobs).step_by(clients).try_for_each(|_| client.submit(Job::of(script)).map(drop))
        });
        let rate = rate_of(jobs as f64, || wait::together(shares.collect()))?;
        std::thread::sleep(AFTER_SUBMISSIONS);
        Ok(rate)
    }

    fn job_rate(&mut self) -> Result<f64> {
        let jobs = self.options.scaled(self.column.counts().runs);
        self.submit_waiting(SIGNING, CLIENTS, jobs)?;
        self.waiting = None;
        rate_of(jobs as f64, || {
            self.fifos.open_gate(SLOTS)?;
            self.fifos.await_signs(jobs)
        })
    }

    fn start_seconds(&mut self) -> Result<f64> {
        let begun = Instant::now();
        self.client.submit(Job::of(SIGNING))?;
        Ok((self.fifos.await_signs(1)? - begun).as_secs_f64())
    }

    /// The command line that runs a program in a new job, with the caller's input and output.
    fn interactive(&self, program: &str) -> String {
        match self.column.interface() {
            Interface::Slurm => format!("srun {} {program}", self.column.placement()),
            _ => format!("qrsh {program}"),
        }
    }

    /// The job has a slot for each step that runs at once, and gives a sign before the first and after the last.
    fn step_rate(&self, at_once: usize) -> Result<f64> {
        let steps = self.options.scaled(self.column.counts().runs / 2);
        let work = format!("seq {steps} | xargs -P {at_once} -I {{}} srun -n1 true");
        write_script("steps.sh", &format!("echo >{SIGNS} && {work} && echo >{SIGNS}"))?;
        let sbatch = format!("sbatch -n {at_once} -o steps.out {} steps.sh", self.column.placement());
        output_of(&mut user_command(&sbatch)?)?;
        let begun = self.fifos.await_signs(1)?;
        let ended = self.fifos.await_signs(1).with_context(|| {
            std::fs::read_to_string("steps.out").unwrap_or_else(|error| format!("no output: {error}"))
        })?;
        Ok(steps as f64 / (ended - begun).as_secs_f64())
    }

    fn link_ms(&mut self, job: Job) -> Result<f64> {
        let links = self.options.scaled(self.column.counts().links);
        Ok(1e3 * self.client.submit(Job { predecessors: links - 1, ..job })? / links as f64)
    }

    fn cat_ms(&self) -> Result<f64> {
        let bytes = self.options.scaled(CAT_MIB) << 20;
        let line = format!("head -c {bytes} /dev/zero | {} | wc -c", self.interactive("cat"));
        let begun = Instant::now();
        let returned = output_of(user_command("bash -o pipefail -c")?.arg(line))?;
        ensure!(returned.trim().parse() == Ok(bytes), "cat has returned {returned} bytes of {bytes}");
        Ok(ms(begun.elapsed()))
    }

    fn list_ms(&mut self) -> Result<f64> {
        let waiting = self.options.scaled(WAITING);
        self.submit_waiting(TRIVIAL, CLIENTS, waiting.saturating_sub(self.waiting.unwrap_or(0)))?;
        wait_until("all jobs are listed", || Ok(self.list()?.lines().count() >= waiting + SLOTS))?;
        self.median_ms(|session| seconds_of(|| session.list()))
    }
}
