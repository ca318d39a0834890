//! How the processes of the `control` crate learn that they should end.

use anyhow::{Context, Result};
use clap::Args;
use rustix::process::Signal;

/// Whose child this process is.
#[derive(Debug, Clone, Copy, Args)]
pub struct ParentOptions {
    /// End when this process, which started this one, is gone
    #[arg(long, value_name = "PID", hide = true)]
    pub parent: Option<i32>,
}

impl ParentOptions {
    /// Ties this process' life to its parent's: one that lost its mount must not linger.
    pub fn tie(self, signal: Signal) -> Result<()> {
        let Some(parent) = self.parent else { return Ok(()) };
        rustix::process::set_parent_process_death_signal(Some(signal))
            .context("cannot tie this process to its parent")?;
        // It may have gone before the signal was set.
        if rustix::process::getppid().map(|p| p.as_raw_nonzero().get()) != Some(parent) {
            anyhow::bail!("process {parent}, which started this one, is gone");
        }
        Ok(())
    }
}

/// A stop that SIGTERM and SIGINT set.
pub fn stop_on_signal() -> Result<control::Stop> {
    use tokio::signal::unix::{SignalKind, signal};
    let stop = control::Stop::new();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    // Registered before this returns, so that no early signal kills the process unasked.
    let (mut term, mut int) = {
        let _inside = runtime.enter();
        (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?)
    };
    let set = stop.clone();
    std::thread::Builder::new().name("signals".into()).spawn(move || {
        runtime.block_on(async {
            tokio::select! { _ = term.recv() => {}, _ = int.recv() => {} }
        });
        set.set();
    })?;
    Ok(stop)
}
