//! `brickyard health`, a Nagios plugin.
//!
//! A thread that waits for a hung mount can keep its process from exiting. So a child process reads the mount, and this one
//! does not wait for it.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use clap::{Args, ValueEnum};
use dashboard::checks::{self, Report};
use dashboard::finding::{Area, Kind};
use dashboard::nagios;
use dashboard::observation::{Observation, read_mount};
use dashboard::rules::Rules;
use files::advice::NO_CLUSTER;
use files::units;
use monitor::overview::Overview;
use rustix::process::Signal;

use super::StorageOptions;
use crate::process::signals::ParentOptions;
use crate::term::errors;

/// The part of the timeout that is left for starting and printing.
const MARGIN: Duration = Duration::from_millis(300);

/// What to check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Bricks, chains and free space; needs a credential
    Storage,
    /// The quorum and the namespace servers; needs a credential
    Namespace,
    /// The master, its settings and its queues, and a full filesystem
    Scheduler,
    /// Hosts that are down, and metrics out of range
    Hosts,
    /// Services that are down
    Services,
    /// VMs that have failed
    Vms,
}

impl Part {
    fn area(self) -> Area {
        match self {
            Part::Storage => Area::Storage,
            Part::Namespace => Area::Namespace,
            Part::Scheduler => Area::Scheduler,
            Part::Hosts => Area::Hosts,
            Part::Services => Area::Services,
            Part::Vms => Area::Vms,
        }
    }
}

/// Options of `brickyard health`.
#[derive(Debug, Clone, Args)]
pub struct Options {
    /// What to check [default: all that the credential and the mount allow]
    part: Option<Part>,
    /// Control directory, MNT/.cluster [default: the one that qsub would use]
    #[arg(long, value_name = "DIR")]
    root: Option<PathBuf>,
    #[command(flatten)]
    storage: StorageOptions,
    /// Take the thresholds from this alerts.toml
    #[arg(long, value_name = "FILE")]
    rules: Option<PathBuf>,
    /// Answer within this time; a plain number means seconds
    #[arg(long, short, value_name = "TIME", default_value = "10", value_parser = timeout)]
    timeout: Duration,
    #[command(flatten)]
    parent: ParentOptions,
}

fn timeout(text: &str) -> Result<Duration, String> {
    units::parse_nonzero_seconds(&if text.parse::<u64>().is_ok() {
        format!("{text}s")
    } else {
        text.to_owned()
    })
}

/// Prints the line for a check that could not be made, and returns its exit code.
pub fn unknown(why: &str) -> ExitCode {
    println!("{}", nagios::unknown("brickyard", why));
    nagios::UNKNOWN.into()
}

/// Prints one line.
pub fn run(options: Options) -> ExitCode {
    let title = options.part.map_or("brickyard", |part| part.area().name());
    let outcome = match options.parent.parent {
        Some(_) => check_mount(&options).map(|()| ExitCode::SUCCESS),
        None => check(options).map(|reports| {
            let (line, code) = nagios::verdict(title, &reports);
            println!("{line}");
            code.into()
        }),
    };
    outcome.unwrap_or_else(|error| unknown(&errors::one_line(&error)))
}

impl Options {
    fn areas(&self, on_mount: bool) -> Vec<Area> {
        let is_meant = |area: &Area| {
            (*area > Area::Storage) == on_mount && self.part.is_none_or(|part| part.area() == *area)
        };
        Area::ALL.into_iter().filter(is_meant).collect()
    }

    fn rules(&self) -> Result<Rules> {
        Ok(self.rules.as_deref().map(Rules::load).transpose()?.unwrap_or_default())
    }
}

fn reports(areas: &[Area], seen: &Observation, rules: &Rules) -> Vec<Report> {
    areas.iter().filter_map(|area| checks::check(*area, seen, rules)).collect()
}

/// What the child prints: the reports, or why no mount was found.
type MountAnswer = Result<Vec<Report>, String>;

fn observe(root: &Path, areas: &[Area]) -> Observation {
    let mut seen = Observation {
        mount: read_mount(root).into(),
        masters: queue::masters::status(root).into(),
        ..Observation::default()
    };
    if areas.iter().any(|area| matches!(area, Area::Scheduler | Area::Hosts)) {
        seen.scheduler = Overview::load(root).into();
    }
    if areas.contains(&Area::Services) {
        seen.services = services::status::list(root).into();
    }
    if areas.contains(&Area::Vms) {
        seen.vms = vm::Client::new(root).and_then(|client| client.list()).into();
    }
    seen
}

/// The child's work.
fn check_mount(options: &Options) -> Result<()> {
    options.parent.tie(Signal::KILL)?;
    let (areas, rules) = (options.areas(true), options.rules()?);
    let below = |given: PathBuf| Some(given.join(".cluster")).filter(|dir| dir.is_dir()).unwrap_or(given);
    let root = options.root.clone().map(below).map_or_else(commands::control_directory, Ok);
    let answer: MountAnswer =
        root.map(|root| reports(&areas, &observe(&root, &areas), &rules)).map_err(|error| error.to_string());
    println!("{}", serde_json::to_string(&answer)?);
    Ok(())
}

fn in_background<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<Receiver<T>> {
    let (give, take) = channel();
    std::thread::Builder::new().spawn(move || give.send(work()).is_ok()).context("cannot start a thread")?;
    Ok(take)
}

/// The child has the same arguments. It shares no descriptor with the caller, who may wait for the end of the output.
fn start_child() -> Result<Receiver<Result<MountAnswer>>> {
    let mut command = Command::new("/proc/self/exe");
    command.args(std::env::args_os().skip(1)).args(["--parent", &std::process::id().to_string()]);
    let child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .context("cannot start a process")?;
    in_background(move || {
        let output = child.wait_with_output()?;
        serde_json::from_slice(&output.stdout).with_context(|| {
            format!("the check of the mount has failed: {}", String::from_utf8_lossy(&output.stdout))
        })
    })
}

fn check(options: Options) -> Result<Vec<Report>> {
    let deadline = Instant::now() + options.timeout - MARGIN;
    let (left, late) = (
        || deadline.saturating_duration_since(Instant::now()),
        format!("no answer within {} s", options.timeout.as_secs()),
    );
    let (rules, storage_areas) = (options.rules()?, options.areas(false));
    let mount = (!options.areas(true).is_empty()).then(start_child).transpose()?;
    let mut skipped = None;
    let mut reader = None;
    if !storage_areas.is_empty() {
        // The choice of a default credential asks the mount of the working directory, which may hang.
        let given = options.storage.clone();
        let chosen = in_background(move || given.or_default())?.recv_timeout(left() / 2);
        match chosen.unwrap_or_else(|_| Err(anyhow!("the mount of the working directory does not answer"))) {
            Ok(storage) => reader = storage.reader()?,
            Err(why) if mount.is_none() => return Err(why),
            Err(why) => skipped = Some(format!("storage is not checked ({})", errors::one_line(&why))),
        }
    }
    let mut found = Vec::new();
    if let Some(storage) = reader.map(in_background).transpose()? {
        let seen = Observation {
            storage: storage.recv_timeout(left()).unwrap_or_else(|_| Err(late.clone())).into(),
            ..Observation::default()
        };
        found = reports(&storage_areas, &seen, &rules);
    }
    match mount.map(|answer| answer.recv_timeout(left())) {
        None => {}
        Some(Err(_)) => found.push(Report::hidden_by(Kind::MountDown, format!("the mount gives {late}"))),
        Some(Ok(answer)) => match answer? {
            Ok(reports) => found.extend(reports),
            Err(no_mount) if found.is_empty() => return Err(anyhow!(no_mount)),
            // A monitoring server may have a credential and no mount.
            Err(why) if why.ends_with(NO_CLUSTER) => {
                found.push(Report { summary: "nothing is mounted here".into(), ..Report::default() });
            }
            Err(why) => {
                let summary = format!("the scheduler is not checked ({why})");
                found.push(Report { summary, ..Report::default() });
            }
        },
    }
    found.extend(skipped.map(|summary| Report { summary, ..Report::default() }));
    Ok(found)
}
