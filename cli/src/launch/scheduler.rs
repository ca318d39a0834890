//! The arguments of `brickyard master`, `agent`, `end-jobs` and `ssh-rule`, and of the agent's supervisors.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use files::units;
use rustix::process::Signal;

use super::MetricsOptions;
use crate::admin::masters;
use crate::process::signals::ParentOptions;

/// The agent's spool, unless it is given.
const SPOOL: &str = "/var/lib/brickyard/agent";

/// Options of `brickyard master`.
#[derive(Debug, Clone, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct MasterOptions {
    /// The subcommand; without one, the master runs.
    #[command(subcommand)]
    pub command: Option<masters::Command>,
    /// Control directory on the mount: MNT/.cluster; created if it does not exist
    #[arg(long, value_name = "DIR", required = true)]
    pub root: Option<PathBuf>,
    /// This host's name in the cluster [default: its host name]
    #[arg(long, value_name = "NAME")]
    pub host: Option<String>,
    /// The address for metrics.
    #[command(flatten)]
    pub metrics: MetricsOptions,
    /// The process that started this one.
    #[command(flatten)]
    pub parent: ParentOptions,
}

/// Options of `brickyard agent`.
#[derive(Debug, Clone, Args)]
pub struct AgentOptions {
    /// Control directory on the mount: MNT/.cluster
    #[arg(long, value_name = "DIR")]
    pub root: PathBuf,
    /// Local directory, not on the mount, in which the agent records its jobs and their exit status across restarts
    #[arg(long, value_name = "DIR", default_value = SPOOL)]
    pub spool: PathBuf,
    /// Number of jobs to run at a time [default: one per core]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub slots: Option<u32>,
    /// This host's name in the cluster [default: the system's host name]
    #[arg(long, value_name = "NAME")]
    pub host: Option<String>,
    /// Address at which other hosts reach this one for VM networks and migrations [default: that of `setup` or
    /// `join`, or else the IPv4 address of the interface with the default route]
    #[arg(long, value_name = "ADDR")]
    pub address: Option<std::net::IpAddr>,
    /// The address for metrics.
    #[command(flatten)]
    pub metrics: MetricsOptions,
    /// The process that started this one.
    #[command(flatten)]
    pub parent: ParentOptions,
}

/// Options of `brickyard end-jobs`.
#[derive(Debug, Clone, Args)]
pub struct EndJobsOptions {
    /// The agent's local directory
    #[arg(long, value_name = "DIR", default_value = SPOOL)]
    spool: PathBuf,
    /// Time between SIGTERM and SIGKILL, from 1s to 1h. A warning before and the epilog after get as much each [default: 30s]
    #[arg(long, value_name = "TIME", value_parser = grace)]
    grace: Option<Duration>,
    #[command(flatten)]
    parent: ParentOptions,
}

fn grace(text: &str) -> Result<Duration, String> {
    let grace = units::parse_seconds(text)?;
    (1..=3600).contains(&grace.as_secs()).then_some(grace).ok_or_else(|| "give 1s to 1h".to_owned())
}

impl EndJobsOptions {
    /// Runs the command.
    ///
    /// # Errors
    /// See [`scheduler::agent::end_jobs`].
    pub fn run(&self) -> Result<ExitCode> {
        self.parent.tie(Signal::KILL)?;
        scheduler::agent::end_jobs(&self.spool, self.grace.unwrap_or(scheduler::agent::SHUTDOWN_GRACE))?;
        Ok(ExitCode::SUCCESS)
    }
}

/// Options of `brickyard ssh-rule`.
#[derive(Debug, Clone, Args)]
pub struct SshRuleOptions {
    /// The agent's local directory
    #[arg(long, value_name = "DIR", default_value = SPOOL)]
    spool: PathBuf,
}

impl SshRuleOptions {
    /// Runs the command.
    ///
    /// # Errors
    /// See [`scheduler::shepherd::check_login`].
    pub fn run(&self) -> Result<ExitCode> {
        scheduler::shepherd::check_login(&self.spool)?;
        Ok(ExitCode::SUCCESS)
    }
}

/// Options of the hidden subcommand that supervises one service.
#[derive(Debug, Clone, Args)]
pub struct SupervisorOptions {
    /// The name of the service
    pub service: String,
    /// The agent's own options.
    #[command(flatten)]
    pub agent: AgentOptions,
}

/// Options of the hidden subcommand that supervises one run of a VM.
#[derive(Debug, Clone, Args)]
pub struct VmSupervisorOptions {
    /// The number of the run
    pub run: u64,
    /// The agent's own options.
    #[command(flatten)]
    pub agent: AgentOptions,
}
