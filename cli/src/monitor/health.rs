//! `brickyard health`, a Nagios plugin. With `--parent` it is the child process that checks the mount.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use clap::{Args, ValueEnum};
use files::advice::NO_CLUSTER;
use files::units;
use health::observation::Outage;
use health::{Area, Observation, Verdict, nagios};
use rustix::process::Signal;

use super::StorageOptions;
use crate::process::signals::ParentOptions;
use crate::term::errors;
use crate::verdict::{self, Limits, MountAnswer, MountCheck, Reports, areas, in_background};

/// The part of the timeout that is left for starting and printing.
const MARGIN: Duration = Duration::from_millis(300);

/// What to check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Bricks, chains and free space; needs a credential
    Storage,
    /// The quorum, the namespace servers and the credentials; needs a credential
    Namespace,
    /// The master, its settings and its queues, and a full filesystem
    Scheduler,
    /// Hosts that are down, metrics out of range, missing GPUs and late backups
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
    /// Take the thresholds from this alerts.toml [default: that of this host's dashboard]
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
        None => check(&options).map(|(verdict, remarks)| {
            let (line, code) = nagios::verdict(title, &verdict, &remarks);
            println!("{line}");
            code.into()
        }),
    };
    outcome.unwrap_or_else(|error| unknown(&errors::one_line(&error)))
}

/// The control directory that `--root` means. A mount without one has no scheduler.
fn control_directory(given: &Path) -> Result<PathBuf, String> {
    let below = given.join(".cluster");
    match below.try_exists() {
        Ok(false)
            if files::mounts::read()
                .is_ok_and(|all| all.iter().any(|mount| mount.is_brickyard() && mount.path == given)) =>
        {
            Err(format!("{} has no .cluster", given.display()))
        }
        Ok(false) => Ok(given.to_owned()),
        Ok(true) | Err(_) => Ok(below),
    }
}

/// The child's work.
fn check_mount(options: &Options) -> Result<()> {
    options.parent.tie(Signal::KILL)?;
    let areas = areas(options.part.map(Part::area), true);
    let limits = options.rules.as_deref().map(Limits::load).transpose()?.unwrap_or_default();
    let root = match &options.root {
        Some(given) => control_directory(given),
        None => commands::control_directory().map_err(|error| error.to_string()),
    };
    let answer: MountAnswer =
        root.map(|root| verdict::reports(&areas, &Observation::of_mount(&root, &areas), &limits.thresholds));
    println!("{}", serde_json::to_string(&answer)?);
    Ok(())
}

/// Asks the namespace, unless there is no credential.
fn read_storage(options: &Options, deadline: Instant) -> Result<Observation> {
    let left = || deadline.saturating_duration_since(Instant::now());
    // The choice of a default credential asks the mount of the working directory, which may hang.
    let given = options.storage.clone();
    let chosen = in_background(move || given.or_default())?.recv_timeout(left() / 2);
    let chosen =
        chosen.unwrap_or_else(|_| Err(anyhow!("the mount of the working directory does not answer")))?;
    let Some(reader) = chosen.reader()? else { return Ok(Observation::default()) };
    let late =
        || Outage { why: format!("no answer within {} s", options.timeout.as_secs()), silent: Vec::new() };
    Ok(verdict::observe(in_background(reader)?.recv_timeout(left()).unwrap_or_else(|_| Err(late()))))
}

fn check(options: &Options) -> Result<(Verdict, Vec<String>)> {
    let deadline = Instant::now() + options.timeout - MARGIN;
    let only = options.part.map(Part::area);
    let data = options.storage.data.as_deref();
    let mut remarks = Vec::new();
    let limits = match &options.rules {
        Some(file) => Limits::load(file)?,
        None => Limits::of_dashboard(data, &mut remarks),
    };
    let reads_mount = !areas(only, true).is_empty();
    let mount = reads_mount.then(|| MountCheck::start(only, options.root.as_deref(), &limits)).transpose()?;
    // A check of the mount alone needs the status only for the findings that were accepted.
    let seen = match read_storage(options, deadline) {
        Ok(seen) => seen,
        Err(error) if !reads_mount || options.storage.is_given() => return Err(error),
        Err(why) => {
            remarks.extend(
                only.is_none().then(|| format!("storage is not checked ({})", errors::one_line(&why))),
            );
            Observation::default()
        }
    };
    let mut found: Reports = verdict::reports(&areas(only, false), &seen, &limits.thresholds);
    match mount.map(|mount| mount.finish(deadline, options.timeout, &seen.mount_point)).transpose()? {
        None => {}
        Some(Ok(reports)) => found.extend(reports),
        Some(Err(no_mount)) if found.is_empty() => return Err(anyhow!(no_mount)),
        // A monitoring server may have a credential and no mount.
        Some(Err(why)) if why.ends_with(NO_CLUSTER) => {
            let own = seen.storage.current().filter(|_| !options.storage.is_given());
            match own.and_then(|status| verdict::of_lost_mount(status, only)) {
                Some(reports) => found.extend(reports),
                None => remarks.push("nothing is mounted here".into()),
            }
        }
        Some(Err(why)) => remarks.push(format!("the scheduler is not checked ({why})")),
    }
    Ok((Verdict::new(found, &seen, &limits.thresholds, &verdict::installation(data)?), remarks))
}
