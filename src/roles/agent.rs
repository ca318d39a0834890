//! `brickyard agent`, and the supervisors that it starts for services and virtual machines.

use std::process::ExitCode;

use anyhow::Result;
use cli::launch::scheduler::{AgentOptions, SupervisorOptions, VmSupervisorOptions};
use cli::process::signals::stop_on_signal;
use cli::process::{kernel, notify};
use cli::setup::identity;
use cli::term::logging::{LogFormat, LogOptions};
use rustix::process::Signal;
use services::config::Config;
use services::supervisor;

use super::exporter;

/// Runs the agent until SIGTERM or SIGINT. Its jobs and VMs go on, and its services stop.
///
/// # Errors
/// The kernel is too old, or the directories cannot be used.
pub fn run(options: AgentOptions, log: &LogOptions) -> Result<ExitCode> {
    kernel::check()?;
    options.parent.tie(Signal::KILL)?;
    let stop = stop_on_signal()?;
    let mut config = scheduler::AgentConfig::new(&options.root, &options.spool);
    config.slots = options.slots;
    config.address = options.address.or(identity::address()?);
    config.hostname = options.host.unwrap_or(config.hostname);
    let format = if log.log_format == LogFormat::Json { "json" } else { "text" };
    config.supervisor_options = ["--log", &log.log, "--log-format", format].map(Into::into).into();
    files::layout::Layout::new(&config.root).cluster_id()?;
    exporter::serve_in_background(&options.metrics, "agent")?;
    notify::ready(&format!("host {}", config.hostname));
    scheduler::agent::run(&config, &stop)?;
    Ok(ExitCode::SUCCESS)
}

/// Supervises a service until the agent ends.
///
/// # Errors
/// See [`supervisor::run`].
pub fn supervise(SupervisorOptions { service, agent }: SupervisorOptions) -> Result<ExitCode> {
    let stop = stop_on_signal()?;
    agent.parent.tie(Signal::TERM)?;
    let host = agent.host.unwrap_or_else(files::names::hostname);
    supervisor::run(&Config { root: agent.root, spool: agent.spool, host, name: service }, &stop)?;
    Ok(ExitCode::SUCCESS)
}

/// Supervises a VM until its run ends. SIGTERM powers the guest off.
///
/// # Errors
/// See [`vm::host::supervisor::run`].
pub fn supervise_vm(VmSupervisorOptions { run, agent }: VmSupervisorOptions) -> Result<ExitCode> {
    use vm::host::supervisor;
    let host = agent.host.unwrap_or_else(files::names::hostname);
    supervisor::run(
        &supervisor::Config { root: agent.root, spool: agent.spool, host, run },
        &stop_on_signal()?,
    )?;
    Ok(ExitCode::SUCCESS)
}
