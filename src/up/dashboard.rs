//! The dashboard's process. It runs whether the scheduler does or not, and keeps its address when it is started again.

use std::convert::Infallible;
use std::ffi::OsString;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::time::Duration;

use anyhow::{Context, Result};
use cli::launch::up::UpOptions;
use cli::monitor::serve::{ADDRESS, passwords_for};
use cli::term::errors;
use cli::term::logging::LogOptions;
use tokio::process::Child;

use super::children::{command, log_args};

/// A dashboard usually exits because of an invalid file, so a quick restart would not help.
const RESTART_PAUSE: Duration = Duration::from_secs(10);

const UNAVAILABLE: &str =
    "The dashboard has ended, and no alerts are sent. The log of `brickyard up` has the reason.\n";

pub struct Dashboard {
    listener: TcpListener,
    pub address: SocketAddr,
    args: Vec<OsString>,
    child: Option<Child>,
}

impl Dashboard {
    /// Binds the address. `None` if the dashboard is disabled.
    ///
    /// # Errors
    /// The address or the password file cannot be used.
    pub fn prepare(options: &UpOptions, log: &LogOptions) -> Result<Option<Dashboard>> {
        if options.no_dashboard || options.no_scheduler {
            return Ok(None);
        }
        let listener = match options.dashboard {
            Some(address) => TcpListener::bind(address)
                .with_context(|| format!("--dashboard: cannot listen at {address}"))?,
            None => TcpListener::bind(ADDRESS)
                .or_else(|_| TcpListener::bind("127.0.0.1:0"))
                .context("the dashboard cannot listen on the loopback: give --no-dashboard")?,
        };
        let address = listener.local_addr()?;
        passwords_for(address, options.dashboard_passwords.as_deref(), "--dashboard-passwords")?;
        let paths = [
            ("--root", options.mount.join(".cluster")),
            ("--data", options.data.clone()),
            ("--alerts", options.data.join("alerts")),
        ];
        let paths =
            paths.into_iter().chain(options.dashboard_passwords.clone().map(|file| ("--passwords", file)));
        let mut args = Vec::from(["dashboard", "--inherit"].map(OsString::from));
        args.extend(paths.flat_map(|(flag, path)| [flag.into(), path.into()]).chain(log_args(log)));
        Ok(Some(Dashboard { listener, address, args, child: None }))
    }

    async fn run_once(&mut self) -> Result<std::process::ExitStatus> {
        let socket = OwnedFd::from(self.listener.try_clone()?);
        Ok(self.child.insert(command(&self.args).stdin(socket).spawn()?).wait().await?)
    }

    /// It never returns.
    pub async fn keep_running(&mut self) {
        loop {
            let end = self
                .run_once()
                .await
                .map_or_else(|error| errors::one_line(&error), |status| status.to_string());
            tracing::warn!(end, "the dashboard has ended, and starts again in {} s", RESTART_PAUSE.as_secs());
            let pause = tokio::time::sleep(RESTART_PAUSE);
            let refuse = async {
                let Err(error) = self.refuse_visitors().await;
                tracing::warn!(%error, "the dashboard's address does not answer meanwhile");
                std::future::pending().await
            };
            tokio::select! {
                () = pause => {}
                () = refuse => {}
            }
        }
    }

    /// The socket stays open between two dashboard processes, so a visitor would otherwise hang.
    async fn refuse_visitors(&self) -> std::io::Result<Infallible> {
        self.listener.set_nonblocking(true)?;
        let listener = tokio::net::TcpListener::from_std(self.listener.try_clone()?)?;
        match dashboard::http::serve(&listener, None, dashboard::http::unavailable(UNAVAILABLE)).await {}
    }

    /// Stops the dashboard before the cluster, so that the shutdown raises no alert.
    pub async fn stop(self) {
        if let Some(child) = self.child {
            super::children::end("dashboard", child).await;
        }
    }
}
