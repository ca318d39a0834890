//! The job of `salloc`, and of `srun` outside a job. It is an interactive job that runs no command: it holds its hosts for steps,
//! and ends with the exit status that its client sends, or with the client.

use std::collections::BTreeMap;
use std::io::Write;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use files::layout::Layout;
use files::watch::POLL;
use files::{Stop, disk};
use ha::stream::{Frame, Received, Receiver, Sender, Start, Stream};
use plan::JobId;
use plan::config::resources::whole;
use queue::frozen::Call;
use queue::paths::QueuePaths;
use queue::streams;
use steps::x11::Screen;

use super::signals::{ENDING, Signals};
use super::submit;
use crate::grid_engine::wait::{self, Progress};
use crate::job::exported::exported;
use crate::job::options::getopt::Given;
use crate::job::submit::Submitter;
use crate::{Failure, warn};

/// The options of `sbatch` that need a script.
const FOR_BATCH_JOBS: [&str; 5] = ["array", "requeue", "parsable", "wait", "export-file"];
/// Has the value of `--x11` for the steps under `salloc`, and for those within a step.
pub(super) const X11: &str = "SLURM_X11_TARGET";
/// A job that still waits after this time is reported as waiting.
const REPORT_AFTER: Duration = Duration::from_secs(2);
/// How long a client that has cancelled its job waits for the job's end.
const CANCEL_WITHIN: Duration = Duration::from_secs(10);

/// How a task, or the command of `salloc`, has ended. A signal ranks above every exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum End {
    Exited(i32),
    Killed(i32),
}

impl End {
    /// The exit status as a shell gives it.
    pub fn status(self) -> u8 {
        let status = match self {
            End::Exited(code) => code,
            End::Killed(signal) => signal.saturating_add(128),
        };
        u8::try_from(status).unwrap_or(u8::MAX)
    }
}

/// The command's own lines on standard error.
#[derive(Debug, Clone, Copy)]
pub(super) struct Voice {
    pub command: &'static str,
    /// `--quiet`.
    pub is_quiet: bool,
}

impl Voice {
    pub fn info(self, text: &str) {
        if !self.is_quiet {
            self.write(text);
        }
    }

    pub fn error(self, text: &str) {
        self.write(&format!("error: {text}"));
    }

    fn write(self, text: &str) {
        let _closed_is_fine = std::io::stderr().write_all(format!("{}: {text}\n", self.command).as_bytes());
    }
}

/// Removes an option, and returns its last value.
pub(super) fn take(given: &mut Vec<Given>, name: &str) -> Option<String> {
    given.extract_if(.., |(option, _)| *option == name).last().map(|(_, value)| value)
}

/// Removes `--immediate`, and returns how long it allows a wait.
pub(super) fn take_patience(given: &mut Vec<Given>) -> Result<Option<Duration>, Failure> {
    let parse = |value: String| {
        let seconds = if value.is_empty() { Some(0) } else { whole(&value) };
        seconds
            .map(Duration::from_secs)
            .ok_or_else(|| Failure::new(format!("--immediate takes seconds, not {value:?}")))
    };
    take(given, "immediate").map(parse).transpose()
}

/// The user's display.
pub(super) fn screen() -> Result<Screen, Failure> {
    Screen::from_environment().map_err(|error| Failure::new(error.to_string()))
}

/// Removes `--x11`, and returns which hosts get a display. It fails unless the user has one.
pub(super) fn take_x11(given: &mut Vec<Given>) -> Result<Option<String>, Failure> {
    let Some(value) = take(given, "x11") else { return Ok(None) };
    let hosts = match value.as_str() {
        "" => "all",
        "batch" => "first",
        hosts @ ("all" | "first" | "last") => hosts,
        _ => return Err(Failure::new(format!("--x11 takes all, first or last, not {value:?}"))),
    };
    screen().map(|_| Some(hosts.to_owned()))
}

/// What to ask for.
#[derive(Debug)]
pub(super) struct Request<'a> {
    pub voice: Voice,
    /// The job's default name.
    pub name: &'a str,
    /// The command, for `scontrol show job`.
    pub words: &'a [String],
    /// The arguments of `srun` or `salloc` as they were typed.
    pub typed: &'a [String],
    /// The options of each component.
    pub given: &'a [Vec<Given>],
    /// `--immediate`.
    pub patience: Option<Duration>,
}

impl Request<'_> {
    fn check(&self) -> Result<(), Failure> {
        let given = || self.given.iter().flatten().map(|(name, _)| *name);
        if let Some(name) = given().find(|name| FOR_BATCH_JOBS.contains(name)) {
            return Err(Failure::new(format!("--{name} cannot be honoured: it is for sbatch")));
        }
        if given().any(|name| name == "get-user-env") {
            warn("--get-user-env has no effect on an allocation");
        }
        Ok(())
    }

    /// Submits a job that holds its hosts without a client, and waits until it has started.
    pub fn hold(&self) -> Result<JobId, Failure> {
        self.check()?;
        let mut given = self.given.to_vec();
        given[0].extend([("output", "none".into()), ("no-requeue", String::new()), ("export", "NIL".into())]);
        let submitter = Submitter::find()?;
        let (mut spec, _) =
            submit::prepare(&submitter, submitter.blank(self.name.to_owned(), String::new()), &given)?;
        let signals = Signals::catch()?;
        submit::store(&submitter, &mut spec, b"#!/bin/sh\nexec sleep infinity\n")?;
        let mut waiting = Waiting::new(&submitter.layout, spec.id, self);
        let mut wait = || {
            while waiting.progress(&signals)? == Progress::Waiting {
                waiting.job.wait(&[signals.as_fd()]);
            }
            Ok(spec.id)
        };
        wait().or_else(|failure: Failure| wait::delete(&submitter.layout, spec.id).and(Err(failure)))
    }
}

/// The wait for the start of a job.
struct Waiting<'a> {
    layout: &'a Layout,
    id: JobId,
    voice: Voice,
    job: wait::Start<'a>,
    begun: Instant,
    patience: Option<Duration>,
    /// The user has been told that it waits.
    has_waited: bool,
}

impl<'a> Waiting<'a> {
    fn new(layout: &'a Layout, id: JobId, request: &Request<'_>) -> Waiting<'a> {
        let Request { voice, patience, .. } = *request;
        Waiting {
            layout,
            id,
            voice,
            job: wait::Start::new(layout, id, false),
            begun: Instant::now(),
            patience,
            has_waited: false,
        }
    }

    fn heed(&self, signals: &Signals) -> Result<(), Failure> {
        if signals.next(Duration::ZERO).is_some_and(|(signal, _)| ENDING.contains(&signal)) {
            self.voice.info(&format!("Job allocation {} has been revoked", self.id));
            return Err(Failure::silent(1));
        }
        Ok(())
    }

    fn has_ended(&self) -> Failure {
        unable(&format!("job {0} has ended before it began; sacct -j {0} says why", self.id))
    }

    /// Looks at the queue. A job that is over is a failure.
    fn progress(&mut self, signals: &Signals) -> Result<Progress, Failure> {
        self.heed(signals)?;
        if self.patience.take_if(|patience| self.begun.elapsed() >= *patience).is_some() {
            self.job = wait::Start::new(self.layout, self.id, true);
            self.job.advice = "";
        }
        let progress = self.job.progress().map_err(|failure| unable(&failure.text))?;
        let is_news = progress == Progress::Waiting && self.begun.elapsed() >= REPORT_AFTER;
        if is_news && !std::mem::replace(&mut self.has_waited, true) {
            self.voice.info(&format!("job {} queued and waiting for resources", self.id));
        }
        if progress == Progress::Over { Err(self.has_ended()) } else { Ok(progress) }
    }
}

fn unable(why: &str) -> Failure {
    Failure::new(format!("Unable to allocate resources: {why}"))
}

/// A job that has started.
#[derive(Debug)]
pub(super) struct Allocation {
    pub id: JobId,
    pub layout: Layout,
    /// The variables on its first host.
    pub variables: BTreeMap<String, String>,
    /// Set once the scheduler has ended it.
    pub revoked: Stop,
    stream: Stream,
    sender: Sender,
}

impl Allocation {
    /// Submits the job, and waits until it has started. A failure deletes it.
    pub fn request(request: &Request<'_>) -> Result<(Allocation, Signals), Failure> {
        request.check()?;
        let (submitter, token) = (Submitter::find()?, disk::unique());
        let command =
            request.words.first().filter(|word| !word.is_empty()).map_or(request.name, String::as_str);
        let mut spec = submitter.blank(request.name.to_owned(), command.to_owned());
        (spec.command, spec.args) =
            (Some(command.to_owned()), request.words.iter().skip(1).cloned().collect());
        (spec.stream, spec.request.interactive) = (Some(token.clone()), true);
        let (mut spec, _) = submit::prepare(&submitter, spec, request.given)?;
        // Each step brings its own.
        spec.environment.clear();
        spec.rerun = Some(false);
        if let Some(frozen) = &mut spec.frozen {
            let words = [&[request.voice.command.to_owned()], request.typed].concat();
            frozen.call = Some(Call { words, environment: exported() });
        }
        let signals = Signals::catch()?;
        submit::store(&submitter, &mut spec, b"")?;
        let (id, layout) = (spec.id, submitter.layout);
        let open = || {
            let (stream, sender) =
                Stream::create(&layout.streams(), &streams::name_for_job(id, &token), Start::default())?;
            let mut receiver = stream.receiver();
            match await_grant(&layout, id, &mut receiver, request, &signals) {
                Ok(variables) => Ok(Allocation {
                    id,
                    layout: layout.clone(),
                    variables,
                    revoked: follow(receiver),
                    stream,
                    sender,
                }),
                Err(failure) => {
                    stream.remove();
                    Err(failure)
                }
            }
        };
        let allocation = open().or_else(|failure: Failure| wait::delete(&layout, id).and(Err(failure)))?;
        Ok((allocation, signals))
    }

    pub fn is_revoked(&self) -> bool {
        self.revoked.is_set()
    }

    /// Deletes the job. The caller must not release it earlier, or else the job's end could overtake the deletion.
    pub fn cancel(&self) -> Result<(), Failure> {
        wait::delete(&self.layout, self.id)?;
        self.revoked.wait(CANCEL_WITHIN);
        Ok(())
    }

    /// Ends the job in the same way as its command.
    pub fn release(mut self, end: End) {
        // The shepherd takes a negative status for a signal.
        let status = match end {
            End::Exited(code) => code,
            End::Killed(signal) => signal.saturating_neg(),
        };
        // The job also ends when it finds its stream gone.
        if self.is_revoked() || self.sender.send(&Frame::Exit(status)).is_err() {
            self.stream.remove();
        }
    }
}

fn await_grant(
    layout: &Layout,
    id: JobId,
    receiver: &mut Receiver,
    request: &Request<'_>,
    signals: &Signals,
) -> Result<BTreeMap<String, String>, Failure> {
    let mut waiting = Waiting::new(layout, id, request);
    loop {
        waiting.heed(signals)?;
        match receiver.receive_unless(&[signals.as_fd()])? {
            Received::Frame(Frame::Granted(variables)) => {
                if waiting.has_waited {
                    request.voice.info(&format!("job {id} has been allocated resources"));
                }
                return Ok(variables);
            }
            Received::End => return waiting.progress(signals).and(Err(waiting.has_ended())),
            _ if waiting.job.is_check_due() => _ = waiting.progress(signals)?,
            _ => {}
        }
    }
}

/// Returns a token that is set when the stream has ended.
fn follow(mut receiver: Receiver) -> Stop {
    let is_over = Stop::new();
    let flag = is_over.clone();
    std::thread::spawn(move || {
        loop {
            match receiver.receive() {
                Ok(Received::End) => return flag.set(),
                Ok(_) => {}
                // The mount may be away for a moment.
                Err(_) => std::thread::sleep(POLL),
            }
        }
    });
    is_over
}
