//! `brickyard dashboard`.

use std::net::{SocketAddr, TcpListener};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use clap::Args;
use dashboard::alerts::Alerts;
use dashboard::observation::Observer;
use dashboard::tls::Tls;
use dashboard::web::{self, Passwords};
use health::Installation;
use rustix::process::Signal;

use super::StorageOptions;
use crate::connect::address::listen_address;
use crate::process::lifecycle::{self, StopSignals};
use crate::process::signals::ParentOptions;

/// The dashboard's default address.
pub const ADDRESS: &str = "127.0.0.1:7080";

/// Options of `brickyard dashboard`.
#[derive(Debug, Clone, Args)]
pub struct Options {
    /// Control directory on the mount: MNT/.cluster
    #[arg(long, value_name = "DIR")]
    root: PathBuf,
    #[command(flatten)]
    storage: StorageOptions,
    /// Address to listen on; any but the loopback needs --passwords
    #[arg(long, value_name = "ADDR:PORT", default_value = ADDRESS, value_parser = listen_address)]
    listen: SocketAddr,
    /// Password file, from `htpasswd -B`
    #[arg(long, value_name = "FILE")]
    passwords: Option<PathBuf>,
    /// Serve HTTPS with this PEM certificate, followed by its chain; a renewed file takes effect without a restart
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// The certificate's private key, as unencrypted PEM
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Send alerts by the rules in DIR/alerts.toml; DIR is on a local disk, and is created if it does not exist
    #[arg(long, value_name = "DIR")]
    alerts: Option<PathBuf>,
    /// Standard input is the listening socket
    #[arg(long, hide = true)]
    inherit: bool,
    #[command(flatten)]
    parent: ParentOptions,
}

/// The passwords for an address.
///
/// # Errors
/// Other hosts could connect and there is no file, or the file is invalid.
pub fn passwords_for(address: SocketAddr, file: Option<&Path>, flag: &str) -> Result<Option<Passwords>> {
    if file.is_none() && !address.ip().is_loopback() {
        bail!(
            "other hosts can reach the dashboard at {address}, so it needs {flag} FILE: create one with `htpasswd \
             -B -c FILE USER`"
        );
    }
    Ok(file.map(Passwords::load).transpose()?)
}

/// Serves until SIGTERM or SIGINT. It starts while the mount or the namespace is down, too.
///
/// # Errors
/// The address or a file cannot be used.
pub fn run(options: Options) -> Result<ExitCode> {
    options.parent.tie(Signal::KILL)?;
    let listener = match options.inherit {
        true => TcpListener::from(std::io::stdin().as_fd().try_clone_to_owned()?),
        false => TcpListener::bind(options.listen)
            .with_context(|| format!("cannot listen at {}", options.listen))?,
    };
    let address = listener.local_addr()?;
    let passwords = passwords_for(address, options.passwords.as_deref(), "--passwords")?;
    let tls = options.tls_cert.zip(options.tls_key).map(|(cert, key)| Tls::follow(cert, key)).transpose()?;
    if let Some(file) = options.storage.cred.as_ref().filter(|file| matches!(file.try_exists(), Ok(false))) {
        bail!(
            "{0} does not exist: copy the mount's credential there, with `cp /var/lib/brickyard/client-*.cred {0}`",
            file.display()
        );
    }
    let absolute = |path: &Path| std::path::absolute(path).context("cannot find the working directory");
    let installation = Installation {
        data: options.storage.data.as_deref().map(absolute).transpose()?,
        is_single_host: options.inherit,
    };
    let load = options.storage.clone().load_reader()?;
    let storage = options.storage.clone().reader()?;
    let observer =
        Arc::new(Observer::start(&absolute(&options.root)?, storage, load).context("cannot start threads")?);
    let alerts =
        Alerts::start(observer.clone(), options.alerts.as_deref().map(absolute).transpose()?, installation)?;
    lifecycle::run(async {
        let mut stop = StopSignals::new()?;
        listener.set_nonblocking(true)?;
        let listener = tokio::net::TcpListener::from_std(listener)?;
        let router = web::router(observer, alerts, passwords, options.storage.volume_reader()?);
        let scheme = if tls.is_some() { "https" } else { "http" };
        lifecycle::ready(&format!("{scheme}://{address}/"))?;
        tokio::select! {
            () = stop.received() => Ok(ExitCode::SUCCESS),
            never = dashboard::http::serve(&listener, tls.as_ref(), router) => match never {},
        }
    })
}
