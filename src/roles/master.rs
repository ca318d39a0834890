//! `brickyard master`: runs the scheduler's master.

use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, Result};
use cli::launch::scheduler::MasterOptions;
use cli::process::notify;
use cli::process::signals::stop_on_signal;
use cli::provider::ClusterProvider;
use rustix::process::Signal;

use super::exporter;

/// Runs the master until SIGTERM or SIGINT.
///
/// # Errors
/// The directory cannot be used, the journal is damaged, or the lock is lost.
pub fn run(options: MasterOptions) -> Result<ExitCode> {
    options.parent.tie(Signal::KILL)?;
    let root = options.root.context("--root is missing")?;
    cli::setup::ensure_mounted(&root)?;
    scheduler::init(&root)
        .with_context(|| format!("cannot make the control directory {}", root.display()))?;
    let stop = stop_on_signal()?;
    let mut config = scheduler::MasterConfig::new(&root);
    config.hostname = options.host.unwrap_or(config.hostname);
    config.provider = Some(Arc::new(ClusterProvider));
    exporter::serve_in_background(&options.metrics, "master")?;
    notify::ready("see `brickyard master status`");
    scheduler::master::run(&config, &stop)?;
    Ok(ExitCode::SUCCESS)
}
