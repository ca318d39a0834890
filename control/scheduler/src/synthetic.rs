//! Large queues for the scheduler's benchmark, which could not submit so many jobs in reasonable time.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use files::clock::now_ms;
use files::disk::Disk;
use files::layout::Layout;
use files::{At, Error, Result, sealed};
use monitor::catalog::HOST_METRICS;
use plan::config::resources::Value;
use plan::config::settings::InForce;
use plan::planner::testing::{Bench, host, job};
use plan::planner::{self, Groups, World};
use plan::request::Parallel;
use plan::slurm::SlurmJob;
use plan::{Exit, NewJob, Queue, Record, Request, Usage, Verdict, accounting};
use queue::message::{HOST, HostStatus};
use queue::paths::QueuePaths;
use queue::sample::Sample;
use queue::{claims, recover, snapshot};

const USERS: u64 = 20;
const HOST_SLOTS: u32 = 16;
const YEAR_MS: i64 = 365 * 24 * 3_600_000;

/// A job of one of 20 users, with one of 10 time limits and 4 memory sizes. One job in seven has 8 slots, and one in 101 has 64.
fn made_up_job(id: u64) -> NewJob {
    let hard = [("h_rt", 3600 * (1 + id / USERS % 10)), ("h_vmem", 1 << (30 + id / 3 % 4))];
    let slots = [(101, "mpi", 64), (7, "smp", 8)].into_iter().find(|(every, ..)| id.is_multiple_of(*every));
    let request = Request {
        hard: hard.map(|(name, amount)| (name.to_owned(), Value::Amount(amount))).into(),
        parallel: slots.map(|(_, name, slots)| Parallel::new(name, slots, slots)),
        ..Request::default()
    };
    let user = id % USERS;
    let new = job(id, 60_000 + user as u32, &format!("user{user}"));
    NewJob { request: Arc::new(request), submitted_ms: now_ms(), ..new }
}

/// A made-up job with what `sbatch` adds. The real user takes the place of `user0`.
fn sbatch_job(id: u64, (uid, owner): (u32, &str)) -> NewJob {
    let mut new = made_up_job(id);
    new.slurm = Some(Box::new(SlurmJob {
        name: new.name.clone(),
        work_dir: "/home/user/project/run".into(),
        command: "/home/user/project/run/job.sh".into(),
        submit_host: "login1".into(),
        stdout: "logs/%j.out".into(),
        ..SlurmJob::default()
    }));
    if id.is_multiple_of(USERS) { NewJob { uid, owner: owner.into(), ..new } } else { new }
}

fn add_jobs(queue: &mut Queue, count: u64, job: impl Fn(u64) -> NewJob) -> Result<()> {
    let first = queue.accepted.first_gap(1);
    (first..first + count).try_for_each(|id| apply(queue, &Record::Submitted(job(id))))
}

fn apply(queue: &mut Queue, record: &Record) -> Result<()> {
    queue
        .apply(record)
        .map(drop)
        .map_err(|contradiction| Error::InvalidRecord { seq: 0, reason: contradiction.0 })
}

/// Puts waiting jobs into a control directory that no master has used. They have no scripts, so they cannot run.
///
/// # Errors
/// The directory has been used, or cannot be written.
pub fn fill(root: &Path, jobs: u64) -> Result<()> {
    let layout = Layout::new(root);
    let mut queue = unused_queue(&layout)?;
    add_jobs(&mut queue, jobs, made_up_job)?;
    snapshot::publish(&Disk::default(), &layout, 0, 0, &queue)
}

/// Like [`fill`], with jobs of `sbatch`. The jobs from 1 to `ended` are in the accounting, spread over the last year.
/// `user` is the uid and the name of a real user, who owns every twentieth job.
///
/// # Errors
/// As for [`fill`].
pub fn fill_after_a_year(root: &Path, ended: u64, waiting: u64, user: (u32, &str)) -> Result<()> {
    let layout = Layout::new(root);
    let disk = Disk::default();
    let mut queue = unused_queue(&layout)?;
    write_accounting(&layout.accounting(), ended, user)?;
    queue.accepted.insert_range(1, ended);
    claims::set_first_id(&disk, &layout, ended + waiting + 1)?;
    add_jobs(&mut queue, waiting, |id| sbatch_job(id, user))?;
    snapshot::publish(&disk, &layout, 0, 0, &queue)
}

fn unused_queue(layout: &Layout) -> Result<Queue> {
    let found = recover::view(layout)?;
    if found.term > 0 || !found.queue.accepted.is_empty() {
        return Err(Error::Config(format!("{} has been used by a master", layout.root().display())));
    }
    Ok(found.queue)
}

/// Each job has waited for ten minutes, and has then run for an hour on one slot.
fn write_accounting(path: &Path, jobs: u64, user: (u32, &str)) -> Result<()> {
    let mut bench = Bench::with_hosts(&[], &[("node1", 1)]);
    bench.submit(job(1, user.0, user.1));
    let key = bench.dispatch().pop();
    let found = key.and_then(|key| Some((key.task, bench.queue.live(key)?.1)));
    let run = found.ok_or_else(|| Error::Config("the planner starts no job on an idle host".into()))?;
    let usage = Usage { utime_s: 3000.0, maxrss_kib: 500_000, peak_bytes: 1 << 29, ..Usage::default() };
    let mut file = BufWriter::new(File::create(path).at("create", path)?);
    let now_ms = now_ms();
    for id in 1..=jobs {
        let ended_ms = now_ms - YEAR_MS * (jobs - id) as i64 / jobs as i64;
        let started_ms = ended_ms - 3_600_000;
        let new = NewJob { submitted_ms: started_ms - 600_000, ..sbatch_job(id, user) };
        let exit = Exit { started_ms: Some(started_ms), ended_ms, usage: usage.clone(), ..Exit::default() };
        let line = accounting::line(&bench.settings, &new, run, &exit, &Verdict::Done);
        file.write_all(line.unwrap_or_default().as_bytes()).at("write", path)?;
    }
    file.flush().and_then(|()| file.get_ref().sync_all()).at("write", path)
}

/// Gives a control directory the heartbeats of idle hosts with 16 slots.
///
/// # Errors
/// The directory cannot be written.
pub fn add_hosts(root: &Path, hosts: u32) -> Result<()> {
    let (layout, disk) = (Layout::new(root), Disk::default());
    let metrics: Sample = HOST_METRICS.iter().map(|metric| (metric.name.to_owned(), 1.0.into())).collect();
    for host in (0..hosts).map(|number| format!("node{number:03}")) {
        let facts = crate::agent::host::facts();
        let status = HostStatus {
            host,
            slots: HOST_SLOTS,
            protocol: Some(files::version::PROGRAM),
            accepting: true,
            mem_total_bytes: 64 << 30,
            metrics: metrics.clone(),
            ..facts
        };
        disk.publish_unsynced(&layout.status(), &status.host, &sealed::seal_json(HOST, &status)?, 0o644)?;
    }
    Ok(())
}

/// Like [`fill`], and then starts the jobs that fit on the hosts of [`add_hosts`].
///
/// # Errors
/// See [`fill`].
pub fn fill_and_start(root: &Path, jobs: u64) -> Result<()> {
    fill(root, jobs)?;
    let (layout, groups) = (Layout::new(root), Groups::new());
    let (settings, mut queue) = (InForce::load(&layout)?.settings, recover::view(&layout)?.queue);
    let hosts =
        files::disk::names(&layout.status())?.into_iter().map(|name| (name, host(HOST_SLOTS))).collect();
    loop {
        let records = planner::plan(World {
            queue: &queue,
            settings: &settings,
            hosts: &hosts,
            vms: &[],
            groups: &groups,
            now_ms: now_ms(),
        });
        records.iter().try_for_each(|record| apply(&mut queue, record))?;
        if !records.iter().any(|record| matches!(record, Record::Dispatched { .. })) {
            return snapshot::publish(&Disk::default(), &layout, 0, 0, &queue);
        }
    }
}

/// Times planning passes under the settings of a control directory, each with `jobs` waiting jobs. The first pass finds
/// the hosts of 16 slots idle. The last finds them so full that it starts nothing.
///
/// # Errors
/// The settings cannot be read.
pub fn time_passes(root: &Path, jobs: u64, hosts: u32) -> Result<Vec<Duration>> {
    let settings = InForce::load(&Layout::new(root))?.settings;
    let hosts = (0..hosts).map(|number| (format!("node{number:03}"), host(HOST_SLOTS))).collect();
    let (mut queue, groups, mut times) = (Queue::default(), Groups::new(), Vec::new());
    let mut missing = jobs;
    while missing > 0 {
        add_jobs(&mut queue, missing, made_up_job)?;
        let begun = Instant::now();
        let world = World {
            queue: &queue,
            settings: &settings,
            hosts: &hosts,
            vms: &[],
            groups: &groups,
            now_ms: now_ms(),
        };
        let records = planner::plan(world);
        times.push(begun.elapsed());
        missing = records.iter().filter(|record| matches!(record, Record::Dispatched { .. })).count() as u64;
        records.iter().try_for_each(|record| apply(&mut queue, record))?;
    }
    Ok(times)
}
