//! How the processes of the `control` crate learn that they should end.

use anyhow::{Context, Result};
use clap::Args;
use futures_util::future::select_all;
use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};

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
    stop_on(&[SignalKind::terminate(), SignalKind::interrupt()])
}

/// The same for a command that must also clean up when its terminal is lost.
pub fn stop_on_signal_or_hangup() -> Result<control::Stop> {
    stop_on(&[SignalKind::terminate(), SignalKind::interrupt(), SignalKind::hangup()])
}

fn stop_on(kinds: &[SignalKind]) -> Result<control::Stop> {
    let stop = control::Stop::new();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    // Registered before this returns, so that no early signal kills the process unasked.
    let mut signals = {
        let _inside = runtime.enter();
        kinds.iter().copied().map(signal).collect::<Result<Vec<_>, _>>()?
    };
    let set = stop.clone();
    std::thread::Builder::new().name("signals".into()).spawn(move || {
        runtime.block_on(select_all(signals.iter_mut().map(|signal| Box::pin(signal.recv()))));
        set.set();
    })?;
    Ok(stop)
}
