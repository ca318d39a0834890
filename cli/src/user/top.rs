//! `brickyard top`: the busiest jobs, VMs, users, hosts, directories and disks of the cluster.
//!
//! 1. No name or path can send a control character to the terminal, also not in JSON (`names_and_paths_stay_text`).

use std::collections::BTreeMap;
use std::io::{IsTerminal, stdout};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use files::layout::Layout;
use files::units::size;
use files::users;
use fs_client::volume::VolumeError;
use plan::JobId;
use rustix::io::Errno;
use serde_json::{Value, json};
use wire::meta::load::{ClusterLoad, IoCounts, REPORT_EVERY, Workload};

use crate::term::errors::one_line;
use crate::term::show::{self, Table, plain};

/// The rows of each table, unless a terminal has room for fewer.
const DEFAULT_ROWS: usize = 10;
/// The tables of a screen.
const TABLES: usize = 6;
/// Moves the cursor to the top, and clears the screen.
const CLEAR_SCREEN: &str = "\x1b[H\x1b[J";
/// The longest wait for a reading. The mount's own deadline does not cover the lookups before the read.
const DEADLINE: Duration = Duration::from_secs(6);
const TIMED_OUT: i32 = Errno::TIMEDOUT.raw_os_error();
const RATE_COLUMNS: [&str; 7] =
    [">READ/S", ">WRITE/S", ">CALLS/S", ">META/S", ">FLUSH/S", ">POLL/S", ">LATENCY"];

/// Options of `brickyard top`.
#[derive(Debug, Clone, Args)]
pub struct Options {
    /// A directory on a mount [default: the mount that qsub would use]
    dir: Option<PathBuf>,
    /// Rows of each table, at most 100 [default: 10, or what fits on the terminal]
    #[arg(long, value_name = "N", conflicts_with = "json", value_parser = clap::value_parser!(u8).range(1..=100))]
    rows: Option<u8>,
    /// Print all rows once, as JSON
    #[arg(long)]
    json: bool,
}

/// The names of the jobs in the load. A job that the queue does not know has `None`.
type JobNames = BTreeMap<u64, Option<String>>;

/// Prints the load once, or on a terminal until a signal arrives.
///
/// # Errors
/// There is no mount, or it cannot read the load.
pub fn run(options: &Options) -> Result<ExitCode> {
    let (sender, readings) = mpsc::sync_channel(0);
    let given = options.dir.clone();
    std::thread::spawn(move || keep_reading(given, &sender));
    let is_live = !options.json && stdout().is_terminal();
    let mut names = JobNames::new();
    loop {
        let reading = match readings.recv_timeout(DEADLINE) {
            Err(RecvTimeoutError::Timeout) => {
                let text = "the mount or the leader does not answer; see `brickyard status`".to_owned();
                Err(VolumeError::Failed { errno: TIMED_OUT, text }.into())
            }
            received => received?,
        };
        let (dir, load) = match reading {
            Err(error) if is_live && is_timeout(&error) => {
                println!("{CLEAR_SCREEN}brickyard: {}", one_line(&error));
                continue;
            }
            reading => reading?,
        };
        if let Err(error) = learn_names(&dir, &load, &mut names) {
            eprintln!("brickyard: cannot read the names of jobs: {}", one_line(&error));
        }
        if options.json {
            println!("{}", as_json(&load, &names));
            return Ok(ExitCode::SUCCESS);
        }
        let text = as_text(&load, &names, options.rows.map_or_else(fitting_rows, usize::from));
        if !is_live {
            print!("{text}");
            return Ok(ExitCode::SUCCESS);
        }
        print!("{CLEAR_SCREEN}{text}");
    }
}

fn default_dir() -> Result<PathBuf> {
    // A cluster has no control directory until its first master starts.
    let root = std::env::var_os("BRICKYARD_ROOT").filter(|root| !root.is_empty());
    let near = PathBuf::from(root.unwrap_or_else(|| ".".into()));
    Ok(commands::control_directory().or_else(|error| fs_client::mount_that_has(&near).ok_or(error))?)
}

/// Sends the load and the directory through which it was read, until the receiver is gone.
fn keep_reading(mut known: Option<PathBuf>, readings: &SyncSender<Result<(PathBuf, ClusterLoad)>>) {
    loop {
        let reading = known.clone().map_or_else(default_dir, Ok).and_then(|dir| {
            known = Some(dir.clone());
            let load = fs_client::volume::cluster_load(&dir)
                .with_context(|| format!("cannot read the load through {}", dir.display()))?;
            Ok((dir, load))
        });
        if readings.send(reading).is_err() {
            return;
        }
        std::thread::sleep(REPORT_EVERY);
    }
}

fn is_timeout(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref::<VolumeError>(), Some(VolumeError::Failed { errno: TIMED_OUT, .. }))
}

/// Each table also has an empty line and a header. The summary and the cursor take a line each.
fn fitting_rows() -> usize {
    match rustix::termios::tcgetwinsize(stdout()).map(|size| usize::from(size.ws_row)) {
        Ok(0) | Err(_) => DEFAULT_ROWS,
        Ok(lines) => (lines.saturating_sub(2) / TABLES).saturating_sub(2).clamp(1, DEFAULT_ROWS),
    }
}

/// Reads the queue only if the load has a new job.
fn learn_names(dir: &Path, load: &ClusterLoad, names: &mut JobNames) -> Result<()> {
    let mut new_jobs = Vec::new();
    for row in &load.consumers {
        if let Workload::Job { job, .. } = row.consumer.workload
            && !names.contains_key(&job)
        {
            names.insert(job, None);
            new_jobs.push(job);
        }
    }
    if new_jobs.is_empty() {
        return Ok(());
    }
    let mount = fs_client::mount_that_has(dir).context("the mount is not in the mount table")?;
    let queue = queue::recover::view(&Layout::new(&mount.join(".cluster")))?.queue;
    for job in new_jobs {
        let ended = || queue.finished.iter().map(|ended| &ended.new).find(|new| new.id == JobId(job));
        let new = queue.jobs.get(&JobId(job)).map(|job| &job.new).or_else(ended);
        names.insert(job, new.map(|new| new.name.clone()));
    }
    Ok(())
}

fn latency(rates: &IoCounts) -> String {
    format!("{:.2} ms", rates.mean_latency_us() as f64 / 1000.0)
}

/// A table of rates. The cells that name a row come last, because they can be long.
fn rate_table(titles: &[&str], rows: impl Iterator<Item = (IoCounts, Vec<String>)>) -> String {
    let mut table = Table::new(&[&RATE_COLUMNS[..], titles].concat());
    let mut is_empty = true;
    for (rates, names) in rows {
        let sizes = [rates.read_bytes, rates.written_bytes].map(size);
        let calls =
            [rates.calls(), rates.metadata_ops, rates.flushes, rates.polls].map(|rate| rate.to_string());
        let names = names.iter().map(|name| plain(name));
        table.row(sizes.into_iter().chain(calls).chain([latency(&rates)]).chain(names));
        is_empty = false;
    }
    if is_empty { String::new() } else { format!("\n{table}") }
}

fn as_text(load: &ClusterLoad, names: &JobNames, rows: usize) -> String {
    let mut jobs = Vec::new();
    let mut vms = Vec::new();
    for row in &load.consumers {
        let user = users::label(row.consumer.uid);
        match &row.consumer.workload {
            Workload::Job { job, task } => {
                let name = names.get(job).cloned().flatten().unwrap_or_default();
                jobs.push((row.rates, vec![format!("{job}.{task}"), user, row.host.clone(), name]));
            }
            Workload::Vm(name) => vms.push((row.rates, vec![name.clone(), user, row.host.clone()])),
            Workload::Other => {}
        }
    }
    let by_user = load.users.iter().map(|(uid, rates)| (*rates, vec![users::label(*uid)]));
    let by_host = load.hosts.iter().map(|(host, rates)| (*rates, vec![host.clone()]));
    let directories =
        load.directories.iter().map(|row| (row.rates, vec![users::label(row.uid), show::path(&row.path)]));
    let mut disks = Table::new(&[">BUSY", ">REQUESTS/S", "BRICK", "HOST"]);
    for disk in load.disks.iter().take(rows) {
        let busy = format!("{} %", disk.activity.busy_percent);
        disks.row([busy, disk.activity.requests.to_string(), disk.brick.0.to_string(), plain(&disk.host)]);
    }
    [
        summary(&load.total),
        rate_table(&["JOB", "USER", "HOST", "NAME"], jobs.into_iter().take(rows)),
        rate_table(&["VM", "USER", "HOST"], vms.into_iter().take(rows)),
        rate_table(&["USER"], by_user.take(rows)),
        rate_table(&["HOST"], by_host.take(rows)),
        rate_table(&["USER", "DIRECTORY"], directories.take(rows)),
        format!("\n{disks}"),
    ]
    .concat()
}

fn summary(total: &IoCounts) -> String {
    if total.calls() == 0 {
        return "All mounts are idle or nearly idle.\n".to_owned();
    }
    let read = size(total.read_bytes);
    let written = size(total.written_bytes);
    format!(
        "Read {read}/s, written {written}/s, {} calls/s, mean latency {}\n",
        total.calls(),
        latency(total)
    )
}

fn as_json(load: &ClusterLoad, names: &JobNames) -> String {
    let of_user =
        |uid: u32, rates: &IoCounts| json!({ "uid": uid, "user": users::label(uid), "per_second": rates });
    let mut jobs = Vec::new();
    let mut vms = Vec::new();
    for row in &load.consumers {
        let mut object = of_user(row.consumer.uid, &row.rates);
        object["host"] = json!(row.host);
        match &row.consumer.workload {
            Workload::Job { job, task } => {
                object["job"] = json!(job);
                object["task"] = json!(task);
                object["name"] = json!(names.get(job));
                jobs.push(object);
            }
            Workload::Vm(name) => {
                object["name"] = json!(name);
                vms.push(object);
            }
            Workload::Other => {}
        }
    }
    let directories = load.directories.iter().map(|row| {
        let mut object = of_user(row.uid, &row.rates);
        object["path"] = json!(String::from_utf8_lossy(&row.path));
        object
    });
    let disks = load.disks.iter().map(|disk| {
        json!({
            "brick": disk.brick.0,
            "host": disk.host,
            "busy_percent": disk.activity.busy_percent,
            "requests_per_second": disk.activity.requests,
        })
    });
    let hosts = load.hosts.iter().map(|(host, rates)| json!({ "host": host, "per_second": rates }));
    let all = json!({
        "per_second": load.total,
        "mean_latency_us": load.total.mean_latency_us(),
        "jobs": jobs,
        "vms": vms,
        "users": load.users.iter().map(|(uid, rates)| of_user(*uid, rates)).collect::<Value>(),
        "hosts": hosts.collect::<Value>(),
        "directories": directories.collect::<Value>(),
        "disks": disks.collect::<Value>(),
    });
    // JSON allows the control characters above U+001F in a string.
    let escaped =
        |char: char| if char.is_control() { format!("\\u{:04x}", u32::from(char)) } else { char.into() };
    all.to_string().chars().map(escaped).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::id::BrickId;
    use wire::meta::load::{Consumer, ConsumerLoad, DirectoryLoad, DiskActivity, DiskLoad};

    use super::*;

    const NAME: &str = "a\x1b[2J\n\u{9b}b";

    #[test]
    fn names_and_paths_stay_text() {
        let rates = IoCounts { metadata_ops: 4, wait_us: 6000, ..IoCounts::default() };
        let consumer =
            |workload| ConsumerLoad { consumer: Consumer { uid: 0, workload }, host: NAME.to_owned(), rates };
        let load = ClusterLoad {
            total: rates,
            consumers: vec![
                consumer(Workload::Job { job: 7, task: 2 }),
                consumer(Workload::Vm(NAME.to_owned())),
            ],
            users: vec![(0, rates)],
            hosts: vec![(NAME.to_owned(), rates)],
            directories: vec![DirectoryLoad { path: NAME.into(), uid: 0, rates }],
            disks: vec![DiskLoad {
                brick: BrickId(3),
                host: NAME.to_owned(),
                activity: DiskActivity::default(),
            }],
        };
        let names = JobNames::from([(7, Some(NAME.to_owned()))]);
        let text = as_text(&load, &names, DEFAULT_ROWS);
        assert_eq!(text.lines().count(), 1 + 3 * TABLES, "{text}");
        assert_eq!(text.matches(r"a\u{1b}[2J\n\u{9b}b").count(), 7, "{text}");
        assert!(text.starts_with("Read 0 B/s, written 0 B/s, 4 calls/s, mean latency 1.50 ms\n"), "{text}");
        let json = as_json(&load, &names);
        assert!(!json.contains(char::is_control), "{json:?}");
        let parsed: Value = serde_json::from_str(&json).unwrap();
        assert_eq!(parsed["jobs"][0]["name"], NAME);
        assert_eq!(parsed["directories"][0]["path"], NAME);
    }
}
