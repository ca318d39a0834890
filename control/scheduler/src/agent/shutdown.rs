//! Ends the jobs and VMs of a host that shuts down: `brickyard end-jobs`.
//!
//! The agent has stopped before, so nothing new starts. The mount still works.
//!
//! 1. The orders and the wait use only the local spool, so they end in time without a cluster
//!    (`jobs_end_without_the_control_directory`).
//! 2. A thread stands in for the agent meanwhile. It reports the ends, and its heartbeat keeps the master from fencing the
//!    runs that are saving their state. It starts no run (`jobs_get_their_signals_and_are_reported`).
//! 3. The next agent reports whatever that thread could not.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use files::disk::{self, Disk};
use files::progress::Progress;
use files::sealed::{self, Kind};
use files::watch::{Changes, POLL};
use files::{At, Error, Result, Stop, WarnOnce};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::Agent;
use super::launch::Processes;
use super::process::{RETRY_PAUSE, take_host};
use crate::config::AgentConfig;
use crate::spool::{self, Spool};

const OPTIONS: Kind = Kind { name: "agent", version: 1 };
/// The time that a shepherd has after the epilog's limit, to kill what is left and record the end.
const RECORD_WITHIN: Duration = Duration::from_secs(15);
/// The time for the last reports and the flush.
const REPORT_WITHIN: Duration = Duration::from_secs(15);
const PAUSE: Duration = Duration::from_millis(20);
/// Reading this attribute makes a mount store all its data.
const SYNC_ATTRIBUTE: &str = "trusted.brickyard.sync";

/// The options of the agent that has last used a spool.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Options {
    root: PathBuf,
    host: String,
    slots: Option<u32>,
    address: Option<IpAddr>,
}

/// Saves the agent's options, so that [`end_jobs`] needs only the spool.
pub(super) fn save_options(config: &AgentConfig) -> Result<()> {
    let root = std::path::absolute(&config.root).at("find", &config.root)?;
    let options =
        Options { root, host: config.hostname.clone(), slots: config.slots, address: config.address };
    let path = config.spool.join(OPTIONS.name);
    if sealed::read_json::<Options>(OPTIONS, &path).is_ok_and(|saved| saved.as_ref() == Some(&options)) {
        return Ok(());
    }
    disk::publish(&path, &sealed::seal_json(OPTIONS, &options)?, 0o600)
}

fn saved_config(spool: &Path) -> Result<AgentConfig> {
    let unsaved = || Error::Config(format!("no agent of this release has used {}", spool.display()));
    let Options { root, host, slots, address } =
        sealed::read_json(OPTIONS, &spool.join(OPTIONS.name))?.ok_or_else(unsaved)?;
    Ok(AgentConfig { hostname: host, slots, address, ..AgentConfig::new(&root, spool) })
}

/// The longest time that [`end_jobs`] takes.
pub fn end_jobs_within(grace: Duration) -> Duration {
    jobs_end_within(grace) + REPORT_WITHIN
}

/// One grace period each for the warning, for SIGTERM and for the epilog.
fn jobs_end_within(grace: Duration) -> Duration {
    grace * 3 + RECORD_WITHIN
}

/// Ends all jobs and VMs of a spool, and reports that. A job has `grace` between SIGTERM and SIGKILL.
///
/// # Errors
/// No agent has used the spool, or a job or a VM is left. Ends that cannot be reported are only logged.
pub fn end_jobs(spool: &Path, grace: Duration) -> Result<()> {
    if !spool::exists(spool)? {
        return Err(Error::Config(format!(
            "no agent has used {}: give the agent's --spool",
            spool.display()
        )));
    }
    // A hung agent must not keep a shutdown from ending the jobs.
    if spool::is_locked(spool)? {
        tracing::warn!("the agent still runs, so this host goes on taking jobs: stop the agent first");
    }
    let (runs, config) = (spool::run_dirs(spool)?, saved_config(spool));
    let host = config.as_ref().map_or_else(|_| files::names::hostname(), |config| config.hostname.clone());
    if runs.is_empty() && !vm::host::has_runs(spool)? {
        return vm::host::shut_down(spool, &host);
    }
    tracing::info!(jobs = runs.len(), "ending the jobs and VMs of this host");
    let begun = Instant::now();
    runs.iter().for_each(|dir| log_failed_order(dir, spool::write_shutdown(&Disk::default(), dir, grace)));
    let (ended, reported) = (Stop::new(), Stop::new());
    let reporter = config.and_then(|config| {
        let (ended, reported) = (ended.clone(), reported.clone());
        let report = move || {
            keep_reporting(&config, &ended);
            reported.set();
        };
        std::thread::Builder::new().name("reports".into()).spawn(report).at("start a thread for", spool)
    });
    let vms = vm::host::shut_down(spool, &host);
    let jobs = wait_for_jobs(runs, begun, grace);
    ended.set();
    match reporter {
        Ok(_) if reported.wait(REPORT_WITHIN) => {}
        Ok(_) => tracing::warn!("the cluster does not answer: the next agent reports the ends of the jobs"),
        Err(error) => tracing::warn!(%error, "the next agent reports the ends of the jobs"),
    }
    jobs.and(vms).inspect(|()| tracing::info!("the jobs and VMs of this host have ended"))
}

/// A run without its files has ended.
fn log_failed_order(dir: &Path, result: Result<()>) {
    if let Err(error) = disk::optional(result) {
        tracing::warn!(%error, run = %dir.display(), "the run has not got its order to end");
    }
}

fn is_running(dir: &Path) -> bool {
    let key = spool::latest_run(dir).ok().flatten();
    key.is_some_and(|key| matches!(spool::read_exit(dir, key), Ok(None)))
        && spool::is_locked(dir).unwrap_or(false)
}

fn wait_for_jobs(mut runs: Vec<PathBuf>, begun: Instant, grace: Duration) -> Result<()> {
    loop {
        runs.retain(|dir| is_running(dir));
        let Some(first) = runs.first() else { return Ok(()) };
        if begun.elapsed() > jobs_end_within(grace) {
            return Err(std::io::ErrorKind::TimedOut).at("end the job in", first);
        }
        std::thread::sleep(PAUSE);
    }
}

/// Tries until a round has succeeded after `ended` was set, or until one has failed after that.
fn keep_reporting(config: &AgentConfig, ended: &Stop) {
    let mut warn_once = WarnOnce::default();
    loop {
        let is_last = ended.is_set();
        let Err(error) = report(config, ended) else { return };
        warn_once.warn("the ends of the jobs are left to the agent", &error);
        if is_last {
            return;
        }
        ended.wait(RETRY_PAUSE);
    }
}

fn report(config: &AgentConfig, ended: &Stop) -> Result<()> {
    let spool = Spool::open(&Disk::default(), &config.spool)?;
    let (layout, _held) = take_host(config, &spool)?;
    let progress = Progress::default();
    let disk = Disk::noting(progress.clone());
    let mut agent = Agent { is_closing: true, ..Agent::open(config.clone(), layout.clone(), disk, spool)? };
    agent.start_repeater(POLL, progress.clone())?;
    let mut shepherds = Processes::new(config.shepherd_command.clone());
    loop {
        let is_last = ended.is_set();
        progress.note();
        agent.beat(false)?;
        agent.step(&mut shepherds, &Changes::everything())?;
        if is_last {
            // Servers on this host may stop before the unmount.
            return match rustix::fs::getxattr(layout.id(), SYNC_ATTRIBUTE, &mut [0u8; 0]) {
                Ok(_) | Err(Errno::NODATA | Errno::OPNOTSUPP) => Ok(()),
                Err(error) => Err(error).at("store the data of", layout.root()),
            };
        }
        ended.wait(POLL);
    }
}
