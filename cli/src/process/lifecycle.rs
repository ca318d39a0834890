//! The lifecycle of a long-running role: its runtime, its stop signals and its ready line.

use std::io::Write;
use std::time::Duration;

use anyhow::{Context, Result};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::notify;

/// The longest time for which a hung disk can delay the exit after shutdown.
const LINGER: Duration = Duration::from_secs(5);

/// The exit code of a server that was removed from the cluster. The units in `dist/systemd` do not restart it.
pub const EXIT_REMOVED: u8 = 78;

/// Runs a role on a new runtime.
///
/// # Errors
/// The role fails, or the runtime cannot be started.
pub fn run<T>(role: impl Future<Output = Result<T>>) -> Result<T> {
    // A server has a connection for each client, and the usual soft limit is 1,024.
    let most = getrlimit(Resource::Nofile).maximum;
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: most, maximum: most }) {
        tracing::warn!(%error, "could not raise the limit on open files");
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .thread_name("brickyard")
        .on_thread_start(fs_client::unpin_thread)
        .build()
        .context("cannot start threads")?;
    let outcome = runtime.block_on(role);
    runtime.shutdown_timeout(LINGER);
    outcome
}

/// The signals that stop a role.
pub struct StopSignals {
    interrupt: Signal,
    terminate: Signal,
}

impl StopSignals {
    /// Installs the handlers, so that the signals no longer kill the process.
    ///
    /// # Errors
    /// A handler cannot be installed.
    pub fn new() -> Result<StopSignals> {
        Ok(StopSignals {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
        })
    }

    /// Returns when a signal arrives.
    pub async fn received(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => tracing::info!("interrupted: stopping"),
            _ = self.terminate.recv() => tracing::info!("terminated: stopping"),
        }
        notify::stopping();
    }
}

/// Prints the ready line and notifies systemd.
///
/// # Errors
/// Standard output cannot be written.
pub fn ready(what: &str) -> Result<()> {
    let mut out = std::io::stdout().lock();
    writeln!(out, "ready: {what}").and_then(|()| out.flush()).context("cannot write to standard output")?;
    notify::ready(what);
    Ok(())
}
