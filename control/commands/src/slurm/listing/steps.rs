//! The steps of a job's row: its script as the step `batch`, and each call of `srun`.
//!
//! 1. The job's usage includes that of its steps. `batch` has only the rest, so a sum over the steps counts nothing twice
//!    (`batch_has_what_the_steps_have_not_used`).
//! 2. No step outlasts its run, whatever its record says.

use files::host_list;
use plan::slurm::State;
use plan::{RunKey, TaskId};
use queue::steps::{StepInfo, StepUsage, Steps};
use queue::usage;

use super::jobs::{JobRow, Listing, Resources, Stage};
use crate::Failure;

/// The name and the id of the step that runs the script.
pub(crate) const BATCH: &str = "batch";

/// One step.
#[derive(Debug)]
pub(crate) struct StepRow<'a> {
    pub job: &'a JobRow<'a>,
    /// `None` for [`BATCH`].
    pub number: Option<u32>,
    pub name: String,
    pub hosts: Vec<String>,
    pub tasks: u32,
    pub resources: Resources,
    pub time_limit_s: Option<u64>,
    pub started_s: i64,
    pub ended_s: Option<i64>,
    pub stage: Stage,
    pub code: i32,
    pub signal: i32,
    pub usage: StepUsage,
}

impl<'a> StepRow<'a> {
    fn of_srun(job: &'a JobRow<'a>, step: StepInfo) -> StepRow<'a> {
        let unreported = if job.ended_s.is_some() { Stage::Ended(State::Cancelled) } else { Stage::Running };
        StepRow {
            job,
            number: Some(step.number),
            name: step.name,
            tasks: step.tasks,
            resources: Resources {
                cpus: step.cpus,
                memory_bytes: Some(step.memory_bytes).filter(|bytes| *bytes > 0),
                nodes: step.hosts.len() as u32,
                gpus: step.gpus.into(),
                ..Resources::default()
            },
            hosts: step.hosts,
            time_limit_s: step.time_limit_s,
            started_s: step.started_ms / 1000,
            ended_s: step.end.map(|end| end.at_ms / 1000).or(job.ended_s),
            stage: step.end.map_or(unreported, |end| Stage::Ended(end.state)),
            code: step.end.map_or(0, |end| end.code),
            signal: step.end.map_or(0, |end| end.signal),
            usage: step.usage,
        }
    }

    fn of_script(job: &'a JobRow<'a>, started_s: i64, usage: StepUsage) -> StepRow<'a> {
        let (code, signal) = job.exit();
        let stage = match job.stage {
            Stage::Completing => Stage::Running,
            Stage::Ended(State::OutOfMemory) => job.stage,
            Stage::Ended(_) if signal != 0 || job.stage.is_imposed() => Stage::Ended(State::Cancelled),
            stage => stage,
        };
        // A job of `qsub` has no other steps, so this one stands for all its hosts.
        let hosts = if job.is_slurm() { &job.hosts[..job.hosts.len().min(1)] } else { &job.hosts[..] };
        StepRow {
            job,
            number: None,
            name: BATCH.to_owned(),
            hosts: hosts.iter().map(|host| (*host).to_owned()).collect(),
            tasks: 1,
            resources: if job.is_slurm() { job.resources_of_first_host() } else { job.resources() },
            time_limit_s: None,
            started_s,
            ended_s: job.ended_s,
            stage,
            code,
            signal,
            usage: StepUsage { max_rss_host: hosts.first().copied().unwrap_or_default().to_owned(), ..usage },
        }
    }

    /// What follows the dot of its id.
    pub fn suffix(&self) -> String {
        self.number.map_or_else(|| BATCH.to_owned(), |number| number.to_string())
    }

    /// `12.0`, or `12_3.batch`.
    pub fn id_text(&self) -> String {
        format!("{}.{}", self.job.id_text(), self.suffix())
    }

    pub fn node_list(&self) -> String {
        host_list::compress(&self.hosts)
    }

    pub fn elapsed_s(&self) -> u64 {
        let until_s = self.ended_s.unwrap_or(self.job.listing.now_s);
        until_s.saturating_sub(self.started_s).max(0).unsigned_abs()
    }

    /// Whether its reads and writes are known. The script has them from the mounts, at the job's end.
    pub fn knows_io(&self) -> bool {
        self.number.is_some() || self.job.entry.is_some_and(|entry| entry.fs.is_some())
    }

    pub fn cpu_ms(&self) -> u64 {
        self.usage.user_ms.saturating_add(self.usage.system_ms)
    }
}

/// The highest exit code of the calls of `srun`, as `CODE:SIGNAL`.
pub(crate) fn derived_exit(steps: &[StepRow<'_>]) -> String {
    let exits = steps.iter().filter(|step| step.number.is_some()).map(|step| (step.code, step.signal));
    let (code, signal) = exits.max().unwrap_or_default();
    format!("{code}:{signal}")
}

/// The most memory that the steps can have had at one time.
fn peak_of(steps: &[StepInfo]) -> u64 {
    let mut changes: Vec<(i64, i128)> = Vec::new();
    for step in steps {
        let bytes = i128::from(step.usage.total_rss_bytes);
        let ended_ms = step.end.map_or(i64::MAX, |end| end.at_ms.max(step.started_ms.saturating_add(1)));
        changes.extend([(step.started_ms, bytes), (ended_ms, -bytes)]);
    }
    changes.sort_unstable();
    let mut sum = 0;
    let mut peak = 0i128;
    for (_, change) in changes {
        sum += change;
        peak = peak.max(sum);
    }
    u64::try_from(peak).unwrap_or(u64::MAX)
}

/// The usage of a job without that of its steps. The memory is an estimate, because only the peaks are known. So is the
/// I/O, because that of a job counts only Brickyard's mounts.
fn without_steps(job: &StepUsage, steps: &[StepInfo]) -> StepUsage {
    let rest = |part: fn(&StepUsage) -> u64| {
        steps.iter().map(|step| part(&step.usage)).fold(part(job), u64::saturating_sub)
    };
    let memory_bytes = job.total_rss_bytes.saturating_sub(peak_of(steps));
    StepUsage {
        user_ms: rest(|usage| usage.user_ms),
        system_ms: rest(|usage| usage.system_ms),
        max_rss_bytes: memory_bytes,
        total_rss_bytes: memory_bytes,
        read_bytes: rest(|usage| usage.read_bytes),
        written_bytes: rest(|usage| usage.written_bytes),
        ..StepUsage::default()
    }
}

/// Reads the steps of rows.
#[derive(Debug)]
pub(crate) struct StepReader {
    steps: Steps,
    /// Without it, the step `batch` has no usage until its job has ended.
    live: Option<usage::Reader>,
}

impl StepReader {
    pub fn new(listing: &Listing) -> StepReader {
        StepReader { steps: Steps::new(&listing.view.layout), live: None }
    }

    /// A reader that also asks the hosts what running jobs have used.
    pub fn with_live_usage(listing: &Listing) -> StepReader {
        StepReader { live: Some(usage::Reader::default()), ..StepReader::new(listing) }
    }

    /// The CPU time and the peak memory of a whole job, and its I/O if it has ended.
    pub fn usage_of(&mut self, job: &JobRow<'_>) -> Result<StepUsage, Failure> {
        let ms = |seconds: f64| (seconds * 1e3) as u64;
        if let Some(entry) = job.entry {
            let fs = entry.fs.unwrap_or_default();
            return Ok(StepUsage {
                read_bytes: fs.read_bytes,
                written_bytes: fs.written_bytes,
                user_ms: ms(entry.user_s),
                system_ms: ms(entry.system_s),
                total_rss_bytes: entry.peak_bytes.max(entry.maxrss_kib.saturating_mul(1024)),
                ..StepUsage::default()
            });
        }
        let Some((reader, run)) = self.live.as_mut().zip(job.run) else { return Ok(StepUsage::default()) };
        let key = RunKey { job: job.id, task: job.task().unwrap_or(TaskId(1)), run: run.run };
        let live = reader.of_run(&job.listing.view.layout, key, run)?.unwrap_or_default();
        Ok(StepUsage { user_ms: ms(live.cpu_s), total_rss_bytes: live.peak_bytes, ..StepUsage::default() })
    }

    /// The steps of a row's run, with `batch` first.
    pub fn of<'a>(&mut self, job: &'a JobRow<'a>) -> Result<Vec<StepRow<'a>>, Failure> {
        // The first component of a heterogeneous job has all steps.
        let Some(started_s) = job.started_s.filter(|_| job.component.unwrap_or(0) == 0) else {
            return Ok(Vec::new());
        };
        let mut steps = Vec::new();
        if let Some(uid) = job.is_slurm().then(|| job.uid()).flatten() {
            steps = self.steps.of(uid, job.id, job.task().unwrap_or(TaskId(1)))?;
            steps.retain(|step| Some(step.run.run) == job.run_number());
        }
        let mut rows = Vec::new();
        // A job of `srun` or `salloc` has no script. Without any step, this row still shows its usage.
        if job.is_batch() || (steps.is_empty() && job.ended_s.is_some()) {
            let mut usage = without_steps(&self.usage_of(job)?, &steps);
            if job.entry.is_none() {
                // A host reports one sum of both kinds of CPU time.
                let system_ms = steps.iter().map(|step| step.usage.system_ms);
                usage.user_ms = system_ms.fold(usage.user_ms, u64::saturating_sub);
            }
            rows.push(StepRow::of_script(job, started_s, usage));
        }
        rows.extend(steps.into_iter().map(|step| StepRow::of_srun(job, step)));
        Ok(rows)
    }

    /// The steps of some rows that have not ended.
    pub fn running<'a>(&mut self, jobs: &'a [JobRow<'a>]) -> Result<Vec<StepRow<'a>>, Failure> {
        let mut rows = Vec::new();
        for job in jobs.iter().filter(|job| job.run.is_some()) {
            rows.extend(self.of(job)?.into_iter().filter(|step| step.ended_s.is_none()));
        }
        Ok(rows)
    }
}

#[cfg(test)]
mod tests {
    use plan::JobId;
    use queue::steps::StepEnd;

    use super::*;

    fn step(started_ms: i64, at_ms: i64, amount: u64) -> StepInfo {
        StepInfo {
            run: RunKey { job: JobId(1), task: TaskId(1), run: 1 },
            number: 0,
            name: String::new(),
            hosts: Vec::new(),
            tasks: 1,
            cpus: 1,
            gpus: 0,
            memory_bytes: 0,
            time_limit_s: None,
            started_ms,
            usage: StepUsage { user_ms: amount, total_rss_bytes: amount, ..StepUsage::default() },
            end: Some(StepEnd { at_ms, state: State::Completed, code: 0, signal: 0 }),
        }
    }

    #[test]
    fn batch_has_what_the_steps_have_not_used() {
        let job = StepUsage { user_ms: 100, total_rss_bytes: 100, ..StepUsage::default() };
        let rest = |steps: &[StepInfo]| {
            let usage = without_steps(&job, steps);
            [usage.user_ms, usage.max_rss_bytes]
        };
        let mut writer = step(0, 1, 0);
        writer.usage.written_bytes = 30;
        let left = without_steps(&StepUsage { read_bytes: 7, written_bytes: 100, ..job.clone() }, &[writer]);
        assert_eq!([left.read_bytes, left.written_bytes], [7, 70]);
        assert_eq!(rest(&[]), [100, 100]);
        assert_eq!(rest(&[step(0, 5, 30), step(5, 9, 40)]), [30, 60]);
        assert_eq!(rest(&[step(0, 6, 30), step(5, 9, 40)]), [30, 30]);
        assert_eq!(rest(&[step(i64::MAX, i64::MIN, u64::MAX), step(0, 1, u64::MAX)]), [0, 0]);
    }
}
