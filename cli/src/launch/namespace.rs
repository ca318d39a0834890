//! The arguments of `brickyard init` and `brickyard namespace`.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use files::units;

use super::MetricsOptions;
use crate::admin::servers;
use crate::connect::address::listen_address;
use crate::connect::joining;
use crate::dirs;

/// Options of `brickyard init`.
#[derive(Debug, Clone, Args)]
pub struct InitOptions {
    /// Empty or new directory for the cluster's metadata and certificate authority; back it up
    #[arg(long, value_name = "DIR")]
    pub dir: PathBuf,
    /// Address and port at which other hosts reach this one
    #[arg(long, value_name = "ADDR:PORT", value_parser = listen_address)]
    pub listen: SocketAddr,
    /// Number of replicas of the file data
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..=3))]
    pub replicas: u8,
    /// Number of bricks that must join before the cluster stores data [default: one per replica, on different hosts]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub bricks: Option<u32>,
}

/// Options of `brickyard namespace`.
#[derive(Debug, Clone, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct NamespaceOptions {
    /// The subcommand; without one, the server runs.
    #[command(subcommand)]
    pub command: Option<Command>,
    /// The server to run.
    #[command(flatten)]
    pub server: ServerOptions,
    /// The address for metrics.
    #[command(flatten)]
    pub metrics: MetricsOptions,
    /// Size of the metadata cache, such as 512M or 4G [default: 32M]
    #[arg(long, value_name = "SIZE", value_parser = cache_size)]
    pub cache: Option<usize>,
}

fn cache_size(text: &str) -> Result<usize, String> {
    let bytes = usize::try_from(units::parse_size(text)?).ok().filter(|bytes| *bytes >= 8 << 20);
    bytes.ok_or_else(|| "give 8M or more".to_owned())
}

/// The subcommands of `brickyard namespace`.
#[derive(Debug, Clone, Subcommand)]
pub enum Command {
    /// Create another namespace server in a directory on this host, then exit; run it before starting the service
    ///
    /// At its first start, the server copies the state from the others and becomes a voter. Until then it is not
    /// listed, and does not count towards the quorum.
    #[command(mut_arg("join", |join| join.required(true)), mut_arg("listen", |listen| listen.required(true)))]
    Add(ServerOptions),
    /// Give a namespace server another address, while it is stopped
    ///
    /// It tells the other servers when it starts. On a host of `brickyard setup` or `join`, run `brickyard join` instead,
    /// which moves all of the host's servers.
    Move(MoveOptions),
    /// The subcommands for an existing cluster.
    #[command(flatten)]
    Admin(servers::Command),
}

/// The server's directory, and the options for joining.
#[derive(Debug, Clone, Args)]
pub struct ServerOptions {
    /// The server's directory, from `brickyard init`; with --join, an empty or new one
    #[arg(long, value_name = "DIR", required = true)]
    pub dir: Option<PathBuf>,
    /// Address and port at which other hosts reach this one; needed only at the first start
    #[arg(long, value_name = "ADDR:PORT", value_parser = listen_address)]
    pub listen: Option<SocketAddr>,
    /// Addresses of the namespace servers to join; needed only at the first start
    #[arg(long, value_name = "ADDR:PORT,...")]
    pub join: Option<String>,
    /// With --join: remove this lost server first; its ID or address, as `namespace list` shows them
    #[arg(long, value_name = "SERVER", requires = "join")]
    pub replace: Option<String>,
    /// The join token.
    #[command(flatten)]
    pub token: joining::TokenOptions,
}

impl ServerOptions {
    /// The value of `--dir`, if a server can use that directory.
    pub fn dir(&self) -> Result<&Path> {
        let dir = self.dir.as_ref().context("give --dir")?;
        dirs::ensure_usable(dir).context("--dir")?;
        Ok(dir)
    }
}

/// Options of `brickyard namespace move`.
#[derive(Debug, Clone, Args)]
pub struct MoveOptions {
    /// The server's directory
    #[arg(long, value_name = "DIR")]
    pub dir: PathBuf,
    /// Its new address and port; the host need not have that address yet
    #[arg(long, value_name = "ADDR:PORT", value_parser = listen_address)]
    pub listen: SocketAddr,
    /// The new addresses of the other servers, if all have moved and their host numbers have changed
    #[arg(long, value_name = "ADDR:PORT,...")]
    pub join: Option<String>,
}
