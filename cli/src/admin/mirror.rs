//! `brickyard mirror`. The crate `backup` does the work, through a mount of each cluster.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use backup::mirror::{self, MAX_NAME_BYTES, Report};
use clap::{Args, Subcommand};
use files::units;
use serde_json::json;

use super::settings::SettingsOptions;
use super::volumes::MountedVolume;
use crate::term::logging::{self, LogOptions};
use crate::term::progress::ProgressLine;
use crate::term::{errors, show};
use crate::user::volume::{self, shown};

const DEFAULT_NAME: &str = "mirror";
/// A deleted snapshot takes minutes to free, and a volume can have only so many.
const MIN_INTERVAL: Duration = Duration::from_secs(10);
/// The longest pause before a service repeats a run that has failed.
const RETRY_AFTER: Duration = Duration::from_secs(60);
/// By default a service lags after so many intervals, but not before [`MIN_DEFAULT_LAG`].
const DEFAULT_LAG_INTERVALS: u32 = 3;
const MIN_DEFAULT_LAG: Duration = Duration::from_secs(3600);
/// The most entries that a run names.
const MAX_NAMED: u64 = 100;

/// Options of `brickyard mirror`.
#[derive(Debug, Clone, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct Options {
    #[command(subcommand)]
    command: Option<Command>,
    /// The volume to copy
    #[arg(value_name = "SOURCE", required = true)]
    source: Option<PathBuf>,
    /// The volume that gets the copy; it must be empty at the first run, and only root can enter it afterwards
    #[arg(value_name = "TARGET", required = true)]
    target: Option<PathBuf>,
    #[command(flatten)]
    name: NameOption,
    /// Keep running, and start a run at this interval, such as 5min
    #[arg(long, value_name = "DURATION", value_parser = parse_interval, conflicts_with_all = ["force", "full", "json"])]
    every: Option<Duration>,
    /// Have both clusters raise an alert when the last copy is this old; 0s never does [default: as before; with --every,
    /// three intervals and at least 1h]
    #[arg(long, value_name = "DURATION", value_parser = units::parse_seconds)]
    alert_after: Option<Duration>,
    /// Compare all files of the copy with the source afterwards
    #[arg(long)]
    verify: bool,
    /// Copy all files again
    #[arg(long)]
    full: bool,
    /// Overwrite a target that has files or changes of its own, and keep those in a snapshot
    #[arg(long)]
    force: bool,
    /// Remove the target's quota of each directory that has one in the source, so that it cannot fail the copy; `promote
    /// --settings` then sets the source's
    #[arg(long)]
    remove_quotas: bool,
    /// Print one JSON object instead of text
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, Args)]
struct NameOption {
    /// The mirror's name, which tells apart the mirrors of one volume
    #[arg(long, value_name = "NAME", default_value = DEFAULT_NAME, value_parser = parse_name)]
    name: String,
}

#[derive(Debug, Clone, Subcommand)]
enum Command {
    /// Open a target to its users, to switch to its site
    ///
    /// It undoes an unfinished run, so that the volume equals its last copy. The mirror then refuses to change the
    /// volume, but can run in the other direction. It needs no source.
    Promote {
        #[command(flatten)]
        volume: OneVolume,
        #[command(flatten)]
        settings: SettingsOptions,
    },
    /// End a mirror in one of its volumes, and delete its snapshots there
    ///
    /// Stop its service first, and run this for both volumes. The files stay, and users can enter a target again.
    Forget(OneVolume),
}

#[derive(Debug, Clone, Args)]
struct OneVolume {
    /// The volume
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    #[command(flatten)]
    name: NameOption,
}

fn parse_name(text: &str) -> Result<String, String> {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    (is_plain && (1..=MAX_NAME_BYTES).contains(&text.len()))
        .then(|| text.to_owned())
        .ok_or_else(|| format!("a name has 1 to {MAX_NAME_BYTES} letters, digits, - and _"))
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    let interval = Some(units::parse_seconds(text)?).filter(|interval| *interval >= MIN_INTERVAL);
    interval.ok_or_else(|| format!("give {} s or more", MIN_INTERVAL.as_secs()))
}

/// Runs `brickyard mirror`. The exit code is 1 if an entry of the copy differs from the source.
///
/// # Errors
/// A volume is refused, or a cluster fails. A service only logs these.
pub fn run(options: &Options, log: &LogOptions) -> Result<ExitCode> {
    ensure!(rustix::process::geteuid().is_root(), "only root may run a mirror");
    match &options.command {
        Some(Command::Promote { volume: OneVolume { dir, name }, settings }) => {
            let mut messages = Messages { settings: settings.clone(), ..Messages::new(dir) };
            let report = mirror::promote(&name.name, &open(dir)?, settings.settings, &mut messages)
                .with_context(|| format!("cannot promote {}", shown(dir)))?;
            warnings(&report).iter().for_each(|warning| eprintln!("brickyard: {warning}"));
            println!(
                "{} is open to its users, and continues from the snapshot {}",
                shown(dir),
                report.snapshot
            );
            ensure!(
                report.unapplied == 0,
                "{} could not be applied; remove the cause, and run the command again",
                show::counted(report.unapplied, "setting", "settings")
            );
        }
        Some(Command::Forget(OneVolume { dir, name })) => {
            mirror::forget(&name.name, &open(dir)?)
                .with_context(|| format!("cannot end the mirror in {}", shown(dir)))?;
        }
        None => return copy(options, log),
    }
    Ok(ExitCode::SUCCESS)
}

fn open(dir: &Path) -> Result<MountedVolume> {
    volume::open(dir).map(MountedVolume)
}

fn copy(options: &Options, log: &LogOptions) -> Result<ExitCode> {
    let (source, target) =
        options.source.as_deref().zip(options.target.as_deref()).context("give SOURCE and TARGET")?;
    let default_lag =
        options.every.map(|every| every.saturating_mul(DEFAULT_LAG_INTERVALS).max(MIN_DEFAULT_LAG));
    let request = mirror::Options {
        name: options.name.name.clone(),
        force: options.force,
        full: options.full,
        verify: options.verify,
        remove_quotas: options.remove_quotas,
        max_lag_s: options.alert_after.or(default_lag).map(|lag| lag.as_secs()),
    };
    // Each run opens the volumes, because a mount may have been restarted.
    let once = || {
        mirror::run(&request, &open(source)?, &open(target)?, &mut Messages::new(target))
            .with_context(|| format!("cannot mirror {} to {}", shown(source), shown(target)))
    };
    if let Some(interval) = options.every {
        logging::start(log)?;
        serve(interval, once);
    }
    let report = once()?;
    print_report(&report, options.json);
    Ok(if report.failed + report.differences.unwrap_or(0) == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Repeats the runs until a signal ends the process. A run can be killed at any point, so no signal is caught.
fn serve(interval: Duration, once: impl Fn() -> Result<Report>) -> ! {
    loop {
        let begun = Instant::now();
        let pause = match once() {
            Ok(report) => {
                warnings(&report).iter().for_each(|warning| tracing::warn!("{warning}"));
                let Report { snapshot, work, .. } = report;
                let seconds = begun.elapsed().as_secs();
                tracing::info!(
                    snapshot,
                    work.examined,
                    work.files,
                    work.bytes,
                    seconds,
                    "the target has a new copy"
                );
                interval
            }
            Err(error) => {
                tracing::warn!(error = errors::one_line(&error), "the run has failed, and will be repeated");
                interval.min(RETRY_AFTER)
            }
        };
        std::thread::sleep(pause.saturating_sub(begun.elapsed()));
    }
}

/// What an administrator must know about a run or a promotion.
fn warnings(report: &Report) -> Vec<String> {
    let mut all = Vec::new();
    if let Some(path) = &report.overwritten {
        all.push(format!("the run has undone changes in the target, such as {}", shown(path)));
        if report.discarded.is_empty() {
            all.push("no snapshot keeps them, because the target has too many named *-discarded".to_owned());
        }
    }
    all.extend(report.discarded.iter().map(|name| {
        format!("the snapshot {name} keeps what was discarded; delete it when you no longer need it")
    }));
    if report.failed > 0 {
        all.push(format!("the mirror could not copy {}", show::counted(report.failed, "entry", "entries")));
    }
    if let Some(name) = report.fallback.as_ref().filter(|name| **name != report.snapshot) {
        all.push(format!("the snapshot {name} keeps the copy from before these failures"));
    }
    if let Some(count @ 1..) = report.differences {
        all.push(format!(
            "the next run repairs {}",
            show::counted(count, "entry that differs", "entries that differ")
        ));
    }
    all
}

fn print_report(report: &Report, json: bool) {
    let Report { snapshot, work, discarded, failed, differences, .. } = report;
    warnings(report).iter().for_each(|warning| eprintln!("brickyard: {warning}"));
    if json {
        let object = json!({
            "snapshot": snapshot,
            "examined": work.examined,
            "files": work.files,
            "bytes": work.bytes,
            "failed": failed,
            "discarded": discarded,
            "differences": differences,
        });
        return println!("{object}");
    }
    let (examined, files) =
        (show::counted(work.examined, "entry", "entries"), show::counted(work.files, "file", "files"));
    println!("snapshot {snapshot}: examined {examined}, copied {} into {files}", units::size(work.bytes));
    if (*failed, *differences) == (0, Some(0)) {
        println!("the copy equals the source");
    }
}

/// Shows the progress of a run, and the differences that it finds.
struct Messages<'a> {
    target: &'a Path,
    /// The number of entries that have failed.
    failed: u64,
    copied: (ProgressLine, u64),
    compared: (ProgressLine, u64),
    settings: SettingsOptions,
}

impl Messages<'_> {
    fn new(target: &Path) -> Messages<'_> {
        Messages {
            target,
            failed: 0,
            copied: (ProgressLine::new("copying"), 0),
            compared: (ProgressLine::new("comparing"), 0),
            settings: SettingsOptions::default(),
        }
    }
}

fn advance((line, done): &mut (ProgressLine, u64), bytes: u64) {
    *done += bytes;
    line.show(*done);
}

impl backup::Monitor for Messages<'_> {
    fn failed(&mut self, path: &Path, error: &anyhow::Error) {
        self.failed += 1;
        if self.failed <= MAX_NAMED {
            errors::report(&anyhow!("{}: {}", shown(&self.target.join(path)), errors::one_line(error)));
        }
    }

    fn set_class(&mut self, directory: &trees::Node, class: &str) -> Result<()> {
        self.settings.set_class(directory, class)
    }

    fn copied(&mut self, bytes: u64) {
        advance(&mut self.copied, bytes);
    }

    fn compared(&mut self, bytes: u64) {
        advance(&mut self.compared, bytes);
    }
}
