//! Has the bricks read the data sets of the jobs that are next in line.
//!
//! The reader is `brickyard warm` on the master's host. It runs as the job's user and under the job's label, so the
//! permissions, turns and I/O limits of both apply.
//!
//! 1. One data set is read at a time, and only while its job is next in line (`tests`: `data_is_warm_before_the_job_starts`).

use std::collections::BTreeSet;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use files::layout::Layout;
use files::watch::POLL;
use files::{At, Error, Result, Stop, users};
use plan::{JobId, NewJob, planner};
use queue::paths::QueuePaths;
use queue::submission;

use super::Master;
use crate::shepherd::warming::WARM;

const PROGRAM: &str = "/proc/self/exe";
/// How often the master looks for the jobs that are next in line.
const SEARCH_EVERY: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Warming {
    searched: Option<Instant>,
    /// The jobs next in line that have had a reader.
    begun: BTreeSet<JobId>,
    reader: Option<Reader>,
}

/// The thread that reads for one job. Dropping this ends it.
#[derive(Debug)]
struct Reader {
    job: JobId,
    stop: Stop,
    thread: JoinHandle<()>,
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.stop.set();
    }
}

impl Master {
    pub(super) fn warm_next_jobs(&mut self, now: Instant) -> Result<()> {
        let is_early = self.warming.searched.is_some_and(|searched| now < searched + SEARCH_EVERY);
        // Without a provider, this process is not the program.
        if is_early || self.config.provider.is_none() {
            return Ok(());
        }
        let jobs = planner::next_in_line(self.world());
        // An array that runs is reading its data itself.
        let next =
            Vec::from_iter(jobs.into_iter().filter(|job| job.runs.is_empty()).map(|job| job.new.clone()));
        let is_next = |job: &JobId| next.iter().any(|new| new.id == *job);
        let warming = &mut self.warming;
        warming.searched = Some(now);
        warming.begun.retain(is_next);
        warming.reader.take_if(|reader| reader.thread.is_finished() || !is_next(&reader.job));
        if warming.reader.is_some() {
            return Ok(());
        }
        let Some(new) = next.iter().find(|new| warming.begun.insert(new.id)).cloned() else { return Ok(()) };
        let job = new.id;
        let layout = self.layout.clone();
        let most_bytes = self.settings.policy.max_warm.bytes();
        let stop = Stop::new();
        let own_stop = stop.clone();
        let thread = std::thread::Builder::new().name("warming".into()).spawn(move || {
            if let Err(error) = read(&layout, &new, most_bytes, &own_stop) {
                tracing::info!(job = %new.id, %error, "the job's data set is not read ahead");
            }
        });
        let thread = thread.map_err(|error| Error::Config(format!("no thread: {error}")))?;
        warming.reader = Some(Reader { job, stop, thread });
        Ok(())
    }
}

/// Returns when a job's data set is read, if it has one, or when `stop` is set.
fn read(layout: &Layout, new: &NewJob, most_bytes: u64, stop: &Stop) -> Result<()> {
    let Some(found) = submission::find(layout, new.id, &new.digest)? else { return Ok(()) };
    let (spec, _) = submission::decode(&found.bytes, &layout.spooled(new.id))?;
    if spec.warm.is_empty() {
        return Ok(());
    }
    let owner = users::by_uid(new.uid)?.ok_or_else(|| Error::Config("its user is unknown here".into()))?;
    let mut command = Command::new(PROGRAM);
    command.arg0("brickyard").args(["shepherd", WARM, &new.id.to_string(), &owner.name]);
    command.args([PROGRAM, "warm", &format!("--bricks={most_bytes}"), "--"]).args(&spec.warm);
    // A user decides how many errors the reader prints.
    command.env_clear().current_dir("/").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let program = Path::new(PROGRAM);
    let mut child = command.spawn().at("start", program)?;
    loop {
        match child.try_wait().at("wait for", program)? {
            Some(status) if status.success() || stop.is_set() => return Ok(()),
            Some(status) => return Err(Error::Config(format!("`brickyard warm` has ended with {status}"))),
            None if stop.is_set() => child.kill().and_then(|()| child.wait()).map(drop).at("end", program)?,
            None => _ = stop.wait(POLL),
        }
    }
}
