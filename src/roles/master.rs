//! `brickyard master`: runs the scheduler's master.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::Args;
use rustix::process::Signal;

use super::signals::{ParentOptions, stop_on_signal};
use super::{exporter, notify};
use crate::admin::masters;

/// Options of `brickyard master`.
#[derive(Debug, Clone, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct Options {
    #[command(subcommand)]
    pub order: Option<masters::Order>,
    /// Control directory on the mount: MNT/.cluster; made if it does not exist
    #[arg(long, value_name = "DIR", required = true)]
    root: Option<PathBuf>,
    /// This machine's name in the cluster [default: its host name]
    #[arg(long, value_name = "NAME")]
    host: Option<String>,
    #[command(flatten)]
    metrics: exporter::Options,
    #[command(flatten)]
    parent: ParentOptions,
}

/// Runs the master until SIGTERM or SIGINT.
///
/// # Errors
/// The directory cannot be used, the journal is damaged, or the lock is lost.
pub fn run(options: Options) -> Result<ExitCode> {
    options.parent.tie(Signal::KILL)?;
    let root = options.root.context("--root is missing")?;
    control::layout::init(&root)
        .with_context(|| format!("cannot make the control directory {}", root.display()))?;
    let stop = stop_on_signal()?;
    let mut config = control::MasterConfig::new(&root);
    config.hostname = options.host.unwrap_or(config.hostname);
    exporter::serve_in_background(&options.metrics, "master")?;
    notify::ready("see `brickyard master status`");
    control::master::run(&config, &stop)?;
    Ok(ExitCode::SUCCESS)
}
