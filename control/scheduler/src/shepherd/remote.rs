//! The stages that serve streams: an interactive job, and the tasks that `qrsh -inherit` and `srun` start on a host.
//!
//! Both run as the job's user and under its limits, so they can do nothing that the job could not.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use files::Result;
use files::layout::Layout;
use files::watch::{self, Changes, fallback};
use ha::stream::{Sender, Start, Stream};
use nix::sys::signal::{SigSet, Signal};
use queue::paths::QueuePaths;
use queue::steps::host;
use queue::streams;
use steps::CGROUPS_VARIABLE;
use steps::relay::Relay;

use super::dir_watch::DirWatch;
use super::environment::{self, JobPaths};
use super::write_back::WriteBack;
use crate::spool::Work;

/// How long a job waits for its stream. `qrsh` makes that once it knows the job's number.
const STREAM_WITHIN: Duration = Duration::from_secs(30);

/// Makes a write to a closed pipe, or beyond the limit of a file's size, an error and not the end of this process and so of
/// the job. Call it before the first thread starts. The commands of the job get these signals as usual.
pub(super) fn survive_failed_writes() {
    // Changing the mask cannot fail.
    let _ = SigSet::from_iter([Signal::SIGPIPE, Signal::SIGXFSZ]).thread_block();
}

/// Finds the stream of an interactive job.
pub(super) fn accept(work: &Work, token: &str) -> Result<(Stream, Sender)> {
    let (layout, name, begun) =
        (Layout::new(Path::new(&work.root)), streams::name_for_job(work.key.job, token), Instant::now());
    watch::until(&layout.streams(), || match Stream::accept(&layout.streams(), &name) {
        Err(error) if error.is_not_found() && begun.elapsed() < STREAM_WITHIN => Ok(None),
        accepted => accepted.map(Some),
    })
}

/// Whether it is the job of `salloc` or `srun`, which only holds its hosts for steps.
pub(super) fn is_allocation(work: &Work) -> bool {
    work.spec.stream.is_some() && work.spec.slurm.is_some()
}

/// Serves the stream of an interactive job, and returns the job's exit status.
pub(super) fn serve(work: &Work, places: &JobPaths, (stream, sender): (Stream, Sender)) -> Result<i32> {
    let relay = Relay::open(stream, sender)?;
    if is_allocation(work) {
        let status = relay.hold(environment::build(work, places, BTreeMap::new()))?;
        return Ok(if status < 0 { die_of(status.saturating_neg()) } else { status });
    }
    let command = command(work, places, &relay.start);
    relay.run_command(command, || store(work))
}

/// The client of an interactive job reports a success before the job ends, so the files are written back before that.
fn store(work: &Work) -> Result<(), String> {
    if work.spec.stream.is_none() {
        return Ok(());
    }
    WriteBack::prepare(work).map_err(|error| error.to_string())?.finish(work, || true)
}

/// Ends this process by the signal that has killed the client's command, so that the accounting shows a signal.
/// If that fails, it returns the exit status that stands for the signal.
fn die_of(signal: i32) -> i32 {
    let status = signal.saturating_add(128);
    // A new program has none of our signal handlers.
    let script = format!("ulimit -c 0; kill -{signal} $$; exit {status}");
    let error = match SigSet::all().thread_unblock() {
        Ok(()) => Command::new("/bin/sh").args(["-c", &script]).exec(),
        Err(error) => error.into(),
    };
    eprintln!("shepherd: can't end by signal {signal}: {error}");
    status
}

/// Serves one stream of `qrsh -inherit` or `srun`.
fn serve_task(work: &Work, places: &JobPaths, (stream, sender): (Stream, Sender)) -> Result<()> {
    let mut relay = Relay::open(stream, sender)?;
    if relay.start.step.is_none() {
        let command = command(work, places, &relay.start);
        return relay.run_command(command, || store(work)).map(drop);
    }
    // These describe the client's host.
    relay.start.environment.retain(|name, _| name != CGROUPS_VARIABLE && name != host::HOST_SHARE);
    // A variable that the client has removed stays away.
    relay.start.environment = environment::build(work, places, std::mem::take(&mut relay.start.environment));
    super::components::remove_first(&mut relay.start.environment);
    host::bind(&mut relay.start);
    relay.run_tasks(|| store(work))
}

fn command(work: &Work, places: &JobPaths, start: &Start) -> Command {
    let mut command = match start.words.split_first() {
        Some((program, args)) if start.no_shell => {
            let mut command = Command::new(program);
            command.args(args);
            command
        }
        Some(_) => {
            let mut command = Command::new(work.spec.interpreter.as_deref().unwrap_or(work.login_shell()));
            command.arg("-c").arg(start.words.join(" "));
            command
        }
        None => {
            let shell = work.spec.interpreter.as_deref().unwrap_or(work.login_shell());
            let mut command = Command::new(shell);
            command.arg0(format!("-{}", shell.rsplit('/').next().unwrap_or(shell)));
            command
        }
    };
    let cwd =
        start.directory.clone().filter(|dir| Path::new(dir).is_dir()).unwrap_or_else(|| places.cwd.clone());
    let exported = work.spec.environment.clone().into_iter().chain(start.environment.clone()).collect();
    command.current_dir(&cwd).env_clear().envs(environment::build(
        work,
        &JobPaths { cwd, ..places.clone() },
        exported,
    ));
    command
}

/// Serves `qrsh -inherit` and `srun` until the shepherd ends this process. SIGTERM ends it only while it has no stream, because
/// the tasks have a grace period, and their output must still be passed on.
pub(super) fn serve_tasks(work: &Work, places: &JobPaths) -> ! {
    let (layout, prefix) =
        (Layout::new(Path::new(&work.root)), streams::prefix_for_tasks(work.key, &work.host));
    // All other threads inherit the mask. Changing it cannot fail.
    let term = SigSet::from(Signal::SIGTERM);
    let _ = term.thread_block();
    let mut watch = DirWatch::shared(&layout.streams());
    let (mut changes, mut seen) = (Changes::everything(), BTreeSet::new());
    std::thread::scope(|scope| {
        let mut servers = Vec::new();
        loop {
            // The mount may be away for a moment. The next scan finds what was missed.
            for name in changes.names_in(&(), &layout.streams()).unwrap_or_default() {
                if name.starts_with(&prefix) && !seen.contains(&name) {
                    let layout = &layout;
                    let own = name.clone();
                    let serve = move || {
                        // The client sees a failure as the end of its stream.
                        if let Err(error) = Stream::accept(&layout.streams(), &own)
                            .and_then(|ends| serve_task(work, places, ends))
                        {
                            tracing::debug!(%error, name = own, "the task has failed");
                        }
                    };
                    // A job at its limit of processes can start no thread. The next scan tries again.
                    if let Ok(server) = std::thread::Builder::new().spawn_scoped(scope, serve) {
                        servers.push(server);
                        seen.insert(name);
                    }
                }
            }
            servers.retain(|server| !server.is_finished());
            if servers.is_empty() {
                let _ = term.thread_unblock();
            }
            changes = watch.wait(if servers.is_empty() { fallback() } else { fallback() / 5 }, &[]);
            let _ = term.thread_block();
        }
    })
}
