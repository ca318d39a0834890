//! The arguments of `brickyard brick`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use files::units;

use super::MetricsOptions;
use crate::admin::bricks;
use crate::admin::pools::{DiskClass, disk_class};
use crate::connect::address::{host_name, listen_address};
use crate::connect::joining;

/// The lowest `--copy-rate`, in bytes per second.
const SLOWEST_COPIES: u64 = 1 << 20;

/// Options of `brickyard brick`.
#[derive(Debug, Clone, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct Options {
    /// The subcommand; without one, the bricks are served.
    #[command(subcommand)]
    pub command: Option<Command>,
    /// The bricks to serve.
    #[command(flatten)]
    pub bricks: Bricks,
    /// The same as `brickyard brick add`
    #[arg(long, requires = "join")]
    pub prepare: bool,
    /// Rate limit per second for the data that each brick sends to resync, repair, drain or rebalance, such as 500M
    /// [default: 64M]
    #[arg(long, value_name = "SIZE", env = "BRICKYARD_COPY_RATE", value_parser = copy_rate)]
    pub copy_rate: Option<u64>,
    /// Rate limit per second for each brick's scrub, which should read the disk once a week [default: 50M]
    #[arg(long, value_name = "SIZE", env = "BRICKYARD_SCRUB_RATE", value_parser = copy_rate)]
    pub scrub_rate: Option<u64>,
    /// Memory for each brick's read cache, up to half of the host's; 0 turns it off [default: 256M, or 1/128 of the
    /// memory if that is less]
    #[arg(long, value_name = "SIZE", env = "BRICKYARD_READ_CACHE", value_parser = cache_size)]
    pub read_cache: Option<u64>,
    /// The address for metrics.
    #[command(flatten)]
    pub metrics: MetricsOptions,
}

/// The subcommands of `brickyard brick`.
#[derive(Debug, Clone, Subcommand)]
pub enum Command {
    /// Format directories on this host as bricks and join them to the cluster, then exit; run it before starting the
    /// service
    #[command(mut_arg("join", |join| join.required(true)))]
    Add(Bricks),
    /// Move the index of a stopped brick on this host to another disk, or back
    MoveIndex(MoveIndex),
    /// The subcommands for a running cluster.
    #[command(flatten)]
    Admin(bricks::Command),
}

/// The brick directories, and the options for joining.
#[derive(Debug, Clone, Args)]
pub struct Bricks {
    /// Directory of a brick, ideally on its own disk; repeat it for several
    #[arg(long = "dir", value_name = "DIR", required = true)]
    pub dirs: Vec<PathBuf>,
    /// Address and port at which other hosts reach this one; saved for later starts
    #[arg(long, value_name = "ADDR:PORT", value_parser = listen_address)]
    pub listen: Option<SocketAddr>,
    /// Addresses of the namespace servers; formats empty directories as new bricks; saved for later starts
    #[arg(long, value_name = "ADDR:PORT,...")]
    pub join: Option<String>,
    /// The join token.
    #[command(flatten)]
    pub token: joining::TokenOptions,
    /// Use the new directory in place of this brick's lost disk, and resync it from the replicas
    #[arg(long, value_name = "BRICK", requires = "join")]
    pub replace: Option<u32>,
    /// With --replace: give up the data that only the lost disk had, in these pools or in all; reads of it then fail
    /// with an I/O error
    #[arg(long, requires = "replace", value_name = "POOL,...", num_args = 0.., require_equals = true, value_delimiter = ',')]
    pub lose_data: Option<Vec<String>>,
    /// Name of the host; replicas are placed on different hosts [default: the host name]; saved for later starts
    #[arg(long, value_name = "NAME", value_parser = host_name)]
    pub host: Option<String>,
    /// Disk class of the bricks that this creates, such as ssd or hdd; `brickyard brick set-class` changes it later
    #[arg(long, value_name = "CLASS", env = "BRICKYARD_DISK_CLASS", conflicts_with = "replace", value_parser = disk_class)]
    pub disk_class: Option<DiskClass>,
    /// Keep each brick's index in a subdirectory of DIR, such as on an SSD; moves existing indexes; saved for later
    /// starts
    #[arg(long, value_name = "DIR", value_parser = index_dir)]
    pub index_dir: Option<PathBuf>,
}

/// Options of `brickyard brick move-index`.
#[derive(Debug, Clone, Args)]
pub struct MoveIndex {
    /// Directory of the brick
    #[arg(long, value_name = "DIR")]
    pub dir: PathBuf,
    /// Move the index into a subdirectory of DIR
    #[arg(long, value_name = "DIR", value_parser = index_dir, required_unless_present = "back")]
    pub index_dir: Option<PathBuf>,
    /// Move the index into the brick's directory
    #[arg(long, conflicts_with = "index_dir")]
    pub back: bool,
}

/// The directory is never created, because its absence may mean that a disk is not mounted.
fn index_dir(text: &str) -> Result<PathBuf, String> {
    let dir = PathBuf::from(text);
    if dir.is_dir() { Ok(dir) } else { Err("it is not a directory: mount its disk, or create it".to_owned()) }
}

fn cache_size(text: &str) -> Result<u64, String> {
    let most = wire::memory::limit_bytes() as u64 / 2;
    match units::parse_size(text)? {
        bytes if bytes > most => {
            Err(format!("give at most half of the memory, which is {}", units::size(most)))
        }
        bytes => Ok(bytes),
    }
}

fn copy_rate(text: &str) -> Result<u64, String> {
    match units::parse_size(text)? {
        ..SLOWEST_COPIES => Err(format!("{text} per second is too slow for a whole disk: give 1M or more")),
        rate => Ok(rate),
    }
}
