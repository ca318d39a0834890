//! `brickyard agent`, and the supervisors that it starts for services and virtual machines.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use control::services::supervisor;
use rustix::process::Signal;

use super::signals::{ParentOptions, stop_on_signal};
use super::{exporter, notify};
use crate::cli::{LogFormat, LogOptions};

/// Options of `brickyard agent`.
#[derive(Debug, Clone, Args)]
pub struct Options {
    /// Control directory on the mount: MNT/.cluster
    #[arg(long, value_name = "DIR")]
    root: PathBuf,
    /// Local directory, not on the mount, for what must survive the agent: which jobs run here
    /// and how they ended
    #[arg(long, value_name = "DIR", default_value = "/var/lib/brickyard/agent")]
    spool: PathBuf,
    /// Jobs to run at a time [default: one a core]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=4096))]
    slots: Option<u32>,
    /// This machine's name in the cluster [default: its host name]
    #[arg(long, value_name = "NAME")]
    host: Option<String>,
    /// Where other hosts reach this one for the networks and migrations of VMs [default: the address of the card
    /// with the default route]
    #[arg(long, value_name = "IPV4")]
    address: Option<std::net::Ipv4Addr>,
    #[command(flatten)]
    metrics: exporter::Options,
    #[command(flatten)]
    parent: ParentOptions,
}

/// Options of the hidden subcommand that supervises one service.
#[derive(Debug, Clone, Args)]
pub struct SupervisorOptions {
    service: String,
    #[command(flatten)]
    agent: Options,
}

/// Options of the hidden subcommand that supervises one run of a VM.
#[derive(Debug, Clone, Args)]
pub struct VmSupervisorOptions {
    run: u64,
    #[command(flatten)]
    agent: Options,
}

/// Runs the agent until SIGTERM or SIGINT. Its jobs and VMs go on, and its services stop.
///
/// # Errors
/// The directories cannot be used.
pub fn run(options: Options, log: &LogOptions) -> Result<ExitCode> {
    options.parent.tie(Signal::KILL)?;
    let stop = stop_on_signal()?;
    let mut config = control::AgentConfig::new(&options.root, &options.spool);
    (config.slots, config.address) = (options.slots, options.address);
    config.hostname = options.host.unwrap_or(config.hostname);
    let format = if log.log_format == LogFormat::Json { "json" } else { "text" };
    config.supervisor_options = ["--log", &log.log, "--log-format", format].map(Into::into).into();
    control::layout::Layout::new(&config.root).cluster_id()?;
    exporter::serve_in_background(&options.metrics, "agent")?;
    notify::ready(&format!("host {}", config.hostname));
    control::agent::run(&config, &stop)?;
    Ok(ExitCode::SUCCESS)
}

/// Supervises a service until the agent ends.
///
/// # Errors
/// See [`supervisor::run`].
pub fn supervise(SupervisorOptions { service, agent }: SupervisorOptions) -> Result<ExitCode> {
    let stop = stop_on_signal()?;
    agent.parent.tie(Signal::TERM)?;
    let host = agent.host.unwrap_or_else(control::config::hostname);
    supervisor::run(
        &supervisor::Config { root: agent.root, spool: agent.spool, host, name: service },
        &stop,
    )?;
    Ok(ExitCode::SUCCESS)
}

/// Supervises a VM until its run ends. SIGTERM powers the guest off.
///
/// # Errors
/// See [`control::vm::host::supervisor::run`].
pub fn supervise_vm(VmSupervisorOptions { run, agent }: VmSupervisorOptions) -> Result<ExitCode> {
    use control::vm::host::supervisor;
    let host = agent.host.unwrap_or_else(control::config::hostname);
    supervisor::run(
        &supervisor::Config { root: agent.root, spool: agent.spool, host, run },
        &stop_on_signal()?,
    )?;
    Ok(ExitCode::SUCCESS)
}
