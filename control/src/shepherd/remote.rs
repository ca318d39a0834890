//! The stages that serve streams: an interactive job, and the tasks that `qrsh -inherit` starts on a host.
//!
//! Both run as the job's user and under its limits, so they can do nothing that the job could not.

use std::collections::BTreeSet;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use files::layout::Layout;
use files::watch::{Changes, Interest, POLL, Watch};
use files::{Result, Stop};
use ha::stream::{Sender, Start, Stream, relay};
use queue::paths::QueuePaths;
use queue::streams;

use super::environment::{self, JobPaths};
use crate::spool::Work;

/// How long a job waits for its stream. `qrsh` makes that once it knows the job's number.
const STREAM_WITHIN: Duration = Duration::from_secs(30);

/// Finds the stream of an interactive job.
pub(super) fn accept(work: &Work, token: &str) -> Result<(Stream, Sender)> {
    let (layout, name, begun) =
        (Layout::new(Path::new(&work.root)), streams::name_for_job(work.key.job, token), Instant::now());
    loop {
        match Stream::accept(&layout.streams(), &name) {
            Err(error) if error.is_not_found() && begun.elapsed() < STREAM_WITHIN => {
                std::thread::sleep(Duration::from_millis(20));
            }
            accepted => return accepted,
        }
    }
}

/// Serves one stream, and returns the exit status of its command.
pub(super) fn serve(work: &Work, places: &JobPaths, (stream, sender): (Stream, Sender)) -> Result<i32> {
    relay::serve(stream, sender, |start| command(work, places, start))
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

/// Serves `qrsh -inherit` until the shepherd kills this process.
pub(super) fn serve_tasks(work: &Work, places: &JobPaths) -> ! {
    let (layout, prefix) =
        (Layout::new(Path::new(&work.root)), streams::prefix_for_tasks(work.key, &work.host));
    let mut watch = Watch::new(Stop::new());
    watch.add(&layout.streams(), (), Interest::Arrivals);
    let (mut changes, mut seen) = (Changes::everything(), BTreeSet::new());
    std::thread::scope(|scope| {
        loop {
            // The mount may be away for a moment. The next scan finds what was missed.
            for name in changes.names_in(&(), &layout.streams()).unwrap_or_default() {
                if name.starts_with(&prefix) && seen.insert(name.clone()) {
                    let layout = &layout;
                    scope.spawn(move || {
                        // The client sees a failure as the end of its stream.
                        if let Err(error) = Stream::accept(&layout.streams(), &name)
                            .and_then(|ends| serve(work, places, ends))
                        {
                            tracing::debug!(%error, name, "the task has failed");
                        }
                    });
                }
            }
            changes = watch.wait(POLL, &[]);
        }
    })
}
