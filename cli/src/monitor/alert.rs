//! `brickyard alert`. It works on the alerts directory of a dashboard, and needs no mount.

use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use dashboard::alerts::directory::Directory;
use dashboard::alerts::engine::Alert;
use dashboard::alerts::silences::Silence;
use dashboard::alerts::{SAVE_EVERY_S, delivery};
use dashboard::format;
use files::units;
use health::Remedy;
use monitor::now_s;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::dirs::{ALERTS_VARIABLE, DEFAULT_ALERTS};
use crate::term::show::{Table, plain};

/// Options of `brickyard alert`.
#[derive(Debug, Clone, Args)]
pub struct Options {
    #[command(subcommand)]
    command: Command,
    /// The directory that `brickyard dashboard --alerts` uses on this host
    #[arg(long, global = true, value_name = "DIR", env = ALERTS_VARIABLE, default_value = DEFAULT_ALERTS)]
    alerts: PathBuf,
}

#[derive(Debug, Clone, Subcommand)]
enum Command {
    /// Show the active alerts, the silences, and the messages that have not arrived
    List {
        /// Print JSON instead of text
        #[arg(long)]
        json: bool,
    },
    /// Send a test message to each recipient, webhook and command in alerts.toml
    Test {
        /// Print JSON instead of text
        #[arg(long)]
        json: bool,
    },
    /// Suppress the notifications for new alerts that match a pattern
    Silence {
        /// A kind such as brick_down, an alert such as brick_down:3, or a pattern such as 'metric:node7:*'
        pattern: String,
        /// Duration of the silence
        #[arg(long = "for", value_name = "TIME", default_value = "2h", value_parser = units::parse_nonzero_seconds)]
        time: Duration,
        /// Reason for the silence
        #[arg(long, default_value = "", hide_default_value = true)]
        comment: String,
        /// End the silence with this pattern now
        #[arg(long, conflicts_with_all = ["time", "comment"])]
        end: bool,
    },
}

/// # Errors
/// The directory cannot be used, the silence is invalid, or there is no destination to test.
pub fn run(options: Options) -> Result<ExitCode> {
    let directory = Directory::open(&options.alerts)?;
    match options.command {
        Command::List { json } => list(&directory, json)?,
        Command::Test { json } => return test(&directory, json),
        Command::Silence { pattern, time, comment, end } => {
            let (shown, until_s) = (plain(&pattern), if end { 0 } else { now_s() + time.as_secs() });
            directory.silence(Silence { pattern, until_s, comment })?;
            println!(
                "{shown}: {}",
                if end {
                    "no longer silenced".into()
                } else {
                    format!("silenced until {}", format::time(until_s))
                }
            );
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Fails unless every destination has taken the message.
fn test(directory: &Directory, as_json: bool) -> Result<ExitCode> {
    let (rules, results) = (directory.load_rules()?, Mutex::new(Vec::new()));
    ensure!(
        rules.has_destination(),
        "mail_to in alerts.toml is empty: add a recipient, a webhook or a command"
    );
    if std::io::stderr().is_terminal() {
        eprintln!("Sending a test message to each destination...");
    }
    delivery::test(&rules, |destination, result| {
        if !as_json {
            println!(
                "{destination}: {}",
                result.as_ref().map_or_else(|error| format!("FAILED: {}", plain(error)), |()| "sent".into())
            );
        }
        results.lock().push((destination.to_owned(), result.err()));
    });
    let mut results = results.into_inner();
    results.sort();
    if as_json {
        let entry = |(destination, error): &(String, Option<String>)| json!({ "destination": destination, "error": error });
        println!("{}", Value::from_iter(results.iter().map(entry)));
    }
    Ok(if results.iter().all(|(_, error)| error.is_none()) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn list(directory: &Directory, as_json: bool) -> Result<()> {
    let (state, silences, now_s) = (directory.state()?, directory.silences()?, now_s());
    let delivery = directory.delivery()?;
    let is_silenced = |id: &str| silences.iter().any(|silence| silence.covers(id, now_s));
    if as_json {
        let entry = |(id, Alert { finding, since_s, .. }): (&String, &Alert)| {
            json!({
                "id": id, "kind": finding.kind, "subject": finding.subject, "severity": finding.severity,
                "message": finding.message, "since_s": since_s, "silenced": is_silenced(id),
                "remedies": Vec::from_iter(finding.remedies.iter().map(Remedy::as_json)),
            })
        };
        let alerts = Vec::from_iter(state.engine.active.iter().map(entry));
        let all = json!({
            "checked_s": state.written_s, "alerts": alerts, "silences": silences, "failures": delivery.failures,
            "notes": delivery.notes,
        });
        println!("{all}");
        return Ok(());
    }
    if now_s.abs_diff(state.written_s) > 2 * SAVE_EVERY_S {
        println!("The dashboard does not seem to run. This list is from {}.", format::time(state.written_s));
    }
    if let Some(mistake) = directory.mistake() {
        println!("The rules have an error: {}", plain(&mistake.to_string()));
    }
    let mut table = Table::new(&["alert", "severity", ">for", "problem"]);
    for (id, Alert { finding, since_s, .. }) in &state.engine.active {
        let severity =
            format!("{}{}", finding.severity.name(), if is_silenced(id) { " (silenced)" } else { "" });
        table.row([
            plain(id),
            severity,
            units::duration(now_s.saturating_sub(*since_s)),
            plain(&finding.message),
        ]);
    }
    print!(
        "{}",
        if state.engine.active.is_empty() { "No alert is active.\n".into() } else { table.to_string() }
    );
    let mut table = Table::new(&["silence", "until", "comment"]);
    silences.iter().for_each(|silence| {
        table.row([plain(&silence.pattern), format::time(silence.until_s), plain(&silence.comment)])
    });
    if !silences.is_empty() {
        print!("\n{table}");
    }
    for (index, sentence) in delivery.sentences().iter().enumerate() {
        println!("{}{}", if index == 0 { "\n" } else { "" }, plain(sentence));
    }
    Ok(())
}
