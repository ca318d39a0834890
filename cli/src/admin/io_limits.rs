//! `brickyard io limit|unlimit|list`: the limits on the I/O of jobs and users.

use std::process::ExitCode;

use anyhow::{Result, bail, ensure};
use clap::{ArgGroup, Args, Subcommand};
use files::{units, users};
use serde_json::{Value, json};
use wire::io_limit::{IoLimit, IoTarget, LOWEST_BYTE_RATE, MAX_IO_LIMITS};
use wire::meta::Order;

use super::bricks::{order, print_result};
use crate::connect::connection::{self, Admin, ClusterOptions};
use crate::term::show::Table;

/// The subcommands of `brickyard io`.
#[derive(Debug, Clone, Subcommand)]
pub enum Command {
    /// Limit the I/O of a job or a user on each mount
    ///
    /// The limit replaces an earlier one of that job or user. It applies to running programs, and stays until
    /// `brickyard io unlimit` removes it.
    Limit(LimitOptions),
    /// Remove the limit of a job or a user
    Unlimit(UnlimitOptions),
    /// List the limits
    List(ClusterOptions),
}

#[derive(Debug, Clone, Args)]
#[group(required = true, multiple = false)]
struct Target {
    /// The number of the job
    #[arg(long, value_name = "N", value_parser = job_number)]
    job: Option<u64>,
    /// The name or UID of the user
    #[arg(long, value_name = "NAME", value_parser = uid)]
    user: Option<u32>,
}

/// Options of `brickyard io limit`.
#[derive(Debug, Clone, Args)]
#[command(group = ArgGroup::new("rates").args(["bytes", "operations"]).required(true).multiple(true))]
pub struct LimitOptions {
    #[command(flatten)]
    target: Target,
    /// Bytes read and written per second, such as 20M
    #[arg(long, value_name = "RATE", value_parser = byte_rate)]
    bytes: Option<u64>,
    /// Requests per second, such as lookups, opens, reads and writes
    #[arg(long, value_name = "RATE", value_parser = clap::value_parser!(u64).range(1..))]
    operations: Option<u64>,
    #[command(flatten)]
    cluster: ClusterOptions,
}

/// Options of `brickyard io unlimit`.
#[derive(Debug, Clone, Args)]
pub struct UnlimitOptions {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    cluster: ClusterOptions,
}

fn uid(name: &str) -> Result<u32, String> {
    match name.parse::<u32>().ok().or_else(|| users::number_of(name)) {
        Some(0) => Err("root cannot be limited, because the scheduler runs as root".to_owned()),
        Some(uid) => Ok(uid),
        None => Err("this host has no such user".to_owned()),
    }
}

fn job_number(text: &str) -> Result<u64, String> {
    text.parse().map_err(|_| match text.split_once('.').map(|(job, _)| job.parse::<u64>()) {
        Some(Ok(job)) => format!("a limit applies to all tasks of a job: give --job {job}"),
        _ => "give the number of a job".to_owned(),
    })
}

fn byte_rate(text: &str) -> Result<u64, String> {
    match units::parse_size(text)? {
        rate @ LOWEST_BYTE_RATE.. => Ok(rate),
        _ => Err("give a rate of 1M or more".to_owned()),
    }
}

impl Target {
    fn chosen(&self) -> Result<IoTarget> {
        match (self.job, self.user) {
            (Some(number), None) => Ok(IoTarget::Job(number)),
            (None, Some(uid)) => Ok(IoTarget::User(uid)),
            _ => bail!("give either --job or --user"),
        }
    }
}

/// Runs a subcommand, and prints the limits that then exist.
///
/// # Errors
/// The request is rejected, or the namespace does not answer.
pub fn run(command: Command) -> Result<ExitCode> {
    connection::runtime()?.block_on(async {
        match command {
            Command::Limit(LimitOptions { target, bytes, operations, cluster }) => {
                let target = target.chosen()?;
                change(
                    &cluster,
                    IoLimit { target, bytes_per_second: bytes, operations_per_second: operations },
                )
                .await
            }
            Command::Unlimit(UnlimitOptions { target, cluster }) => {
                let target = target.chosen()?;
                change(&cluster, IoLimit { target, bytes_per_second: None, operations_per_second: None })
                    .await
            }
            Command::List(cluster) => list(&Admin::of(&cluster)?, &cluster).await,
        }
    })
}

async fn change(cluster: &ClusterOptions, limit: IoLimit) -> Result<ExitCode> {
    let admin = Admin::of(cluster)?;
    let before = admin.map().await?.io_limits.to_vec();
    let Some(after) = limit.applied_to(&before) else {
        bail!("the cluster already has {MAX_IO_LIMITS} limits; remove some with `brickyard io unlimit`");
    };
    let is_known = |limits: &[IoLimit]| limits.iter().any(|known| known.target == limit.target);
    ensure!(
        is_known(&before) || is_known(&after),
        "{} has no limit; `brickyard io list` shows all",
        limit.target
    );
    if let Some(why) = order(&admin, Order::LimitIo(limit)).await? {
        bail!("unexpected reply from the namespace: {why:?}");
    }
    if matches!(limit.target, IoTarget::Job(_)) && is_known(&after) {
        eprintln!("brickyard: the number is not checked: the limit applies to whichever job has or gets it");
    }
    list(&admin, cluster).await
}

async fn list(admin: &Admin, cluster: &ClusterOptions) -> Result<ExitCode> {
    let limits = admin.map().await?.io_limits.to_vec();
    let mut table = Table::new(&["limited on each mount", ">bytes/s", ">operations/s"]);
    for limit in &limits {
        let target = match limit.target {
            IoTarget::User(uid) => format!("user {}", users::label(uid)),
            IoTarget::Job(_) => limit.target.to_string(),
        };
        let bytes = limit.bytes_per_second.map_or_else(|| "-".to_owned(), units::size);
        let operations = limit.operations_per_second.map_or_else(|| "-".to_owned(), |rate| rate.to_string());
        table.row([target, bytes, operations]);
    }
    let text = if limits.is_empty() { "no job or user is limited".to_owned() } else { table.to_string() };
    print_result(cluster, json!({ "limits": Vec::from_iter(limits.iter().map(as_json)) }), text.trim_end())
}

fn as_json(limit: &IoLimit) -> Value {
    let (job, uid) = match limit.target {
        IoTarget::Job(number) => (Some(number), None),
        IoTarget::User(uid) => (None, Some(uid)),
    };
    json!({
        "job": job,
        "uid": uid,
        "bytes_per_second": limit.bytes_per_second,
        "operations_per_second": limit.operations_per_second,
    })
}
