//! The arguments of `brickyard brick`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::MetricsOptions;
use crate::admin::bricks;
use crate::connect::address::{host_name, listen_address};
use crate::connect::joining;
use crate::term::sizes;

/// Least `--copy-rate`, in bytes a second.
const SLOWEST_COPIES: u64 = 1 << 20;

/// Options of `brickyard brick`.
#[derive(Debug, Clone, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct Options {
    /// The subcommand; without one, the bricks are served.
    #[command(subcommand)]
    pub verb: Option<Verb>,
    /// The bricks to serve.
    #[command(flatten)]
    pub bricks: Bricks,
    /// The same as `brickyard brick add`
    #[arg(long, requires = "join")]
    pub prepare: bool,
    /// Most that each brick sends in a second to resync, repair, drain or rebalance, such as 500M [default: 64M]
    #[arg(long, value_name = "SIZE", env = "BRICKYARD_COPY_RATE", value_parser = copy_rate)]
    pub copy_rate: Option<u64>,
    /// The address for metrics.
    #[command(flatten)]
    pub metrics: MetricsOptions,
}

/// What `brickyard brick` does instead of serving.
#[derive(Debug, Clone, Subcommand)]
pub enum Verb {
    /// Make bricks of directories on this machine and have them join, then exit: what comes before a service is started
    #[command(mut_arg("join", |join| join.required(true)))]
    Add(Bricks),
    /// The subcommands for a running cluster.
    #[command(flatten)]
    Order(bricks::Order),
}

/// Which bricks, and how new ones join.
#[derive(Debug, Clone, Args)]
pub struct Bricks {
    /// Directory of a brick, best a disk of its own; repeat it for several
    #[arg(long = "dir", value_name = "DIR", required = true)]
    pub dirs: Vec<PathBuf>,
    /// Address and port that the other machines reach this one at; remembered
    #[arg(long, value_name = "ADDR:PORT", value_parser = listen_address)]
    pub listen: Option<SocketAddr>,
    /// Where the namespace is: makes new bricks of directories that are none; remembered
    #[arg(long, value_name = "ADDR:PORT,...")]
    pub join: Option<String>,
    /// The join token.
    #[command(flatten)]
    pub token: joining::TokenOptions,
    /// The new directory takes the place of this brick, whose disk is lost; its content comes from the copies
    #[arg(long, value_name = "BRICK", requires = "join")]
    pub replace: Option<u32>,
    /// With --replace: also if nobody else has all of that brick's data, which is given up then
    #[arg(long, requires = "replace")]
    pub lose_data: bool,
    /// Name of the machine: copies are kept on different ones [default: the host name]; remembered
    #[arg(long, value_name = "NAME", value_parser = host_name)]
    pub host: Option<String>,
}

fn copy_rate(text: &str) -> Result<u64, String> {
    match sizes::bytes(text)? {
        ..SLOWEST_COPIES => Err(format!("at {text} a second no disk would ever be copied: give 1M or more")),
        rate => Ok(rate),
    }
}
