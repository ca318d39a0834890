//! Large queues for the scheduler's benchmark, which could not submit so many jobs in reasonable time.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use files::clock::now_ms;
use files::disk::Disk;
use files::layout::Layout;
use files::{Error, Result, sealed};
use monitor::catalog::HOST_METRICS;
use plan::config::resources::Value;
use plan::config::settings::InForce;
use plan::planner::testing::{host, job};
use plan::planner::{self, Groups, World};
use plan::request::Parallel;
use plan::slurm::SlurmJob;
use plan::{NewJob, Queue, Record, Request};
use queue::message::{HOST, HostStatus};
use queue::sample::Sample;
use queue::{recover, snapshot};

const USERS: u64 = 20;
const HOST_SLOTS: u32 = 16;

/// Adds jobs of 20 users, with 10 time limits and 4 memory sizes. One job in seven has 8 slots, and one in 101 has 64.
fn add_jobs(queue: &mut Queue, count: u64, slurm: Option<&SlurmJob>) -> Result<()> {
    let first = queue.accepted.first_gap(1);
    for id in first..first + count {
        let hard = [("h_rt", 3600 * (1 + id / USERS % 10)), ("h_vmem", 1 << (30 + id / 3 % 4))];
        let slots = [(101, "mpi", 64), (7, "smp", 8)].into_iter().find(|(every, ..)| id % every == 0);
        let request = Request {
            hard: hard.map(|(name, amount)| (name.to_owned(), Value::Amount(amount))).into(),
            parallel: slots.map(|(_, name, slots)| Parallel::new(name, slots, slots)),
            ..Request::default()
        };
        let user = id % USERS;
        let mut new = job(id, 60_000 + user as u32, &format!("user{user}"));
        new.slurm = slurm.map(|options| Box::new(SlurmJob { name: new.name.clone(), ..options.clone() }));
        apply(
            queue,
            &Record::Submitted(NewJob { request: Arc::new(request), submitted_ms: now_ms(), ..new }),
        )?;
    }
    Ok(())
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
    fill_with(root, jobs, None)
}

/// Like [`fill`], with jobs that also have what `sbatch` adds.
///
/// # Errors
/// As for [`fill`].
pub fn fill_as_sbatch(root: &Path, jobs: u64) -> Result<()> {
    let options = SlurmJob {
        work_dir: "/home/user/project/run".into(),
        command: "/home/user/project/run/job.sh".into(),
        submit_host: "login1".into(),
        stdout: "logs/%j.out".into(),
        ..SlurmJob::default()
    };
    fill_with(root, jobs, Some(&options))
}

fn fill_with(root: &Path, jobs: u64, slurm: Option<&SlurmJob>) -> Result<()> {
    let layout = Layout::new(root);
    let mut found = recover::view(&layout)?;
    if found.term > 0 || !found.queue.accepted.is_empty() {
        return Err(Error::Config(format!("{} has been used by a master", root.display())));
    }
    add_jobs(&mut found.queue, jobs, slurm)?;
    snapshot::publish(&Disk::default(), &layout, 0, 0, &found.queue)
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
        add_jobs(&mut queue, missing, None)?;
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
