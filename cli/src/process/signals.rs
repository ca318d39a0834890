//! Stop signals for the processes of the scheduler.

use anyhow::{Context, Result};
use clap::Args;
use futures_util::future::select_all;
use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};

/// The hidden option that names the parent process.
#[derive(Debug, Clone, Copy, Args)]
pub struct ParentOptions {
    /// Exit when this parent process exits
    #[arg(long, value_name = "PID", hide = true)]
    pub parent: Option<i32>,
}

impl ParentOptions {
    /// Requests `signal` at the parent's exit, so that a process whose mount has ended does not linger.
    pub fn tie(self, signal: Signal) -> Result<()> {
        let Some(parent) = self.parent else { return Ok(()) };
        rustix::process::set_parent_process_death_signal(Some(signal))
            .context("cannot tie this process to its parent")?;
        // The parent may have exited before the request.
        if rustix::process::getppid().map(|p| p.as_raw_nonzero().get()) != Some(parent) {
            anyhow::bail!("process {parent}, which started this one, has exited");
        }
        Ok(())
    }
}

/// Returns a stop flag that SIGTERM and SIGINT set.
pub fn stop_on_signal() -> Result<files::Stop> {
    stop_on(&[SignalKind::terminate(), SignalKind::interrupt()])
}

/// The same for a command that must also clean up when its terminal is lost.
pub fn stop_on_signal_or_hangup() -> Result<files::Stop> {
    stop_on(&[SignalKind::terminate(), SignalKind::interrupt(), SignalKind::hangup()])
}

fn stop_on(kinds: &[SignalKind]) -> Result<files::Stop> {
    let stop = files::Stop::new();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    // Register before returning, so that an early signal does not kill the process.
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
