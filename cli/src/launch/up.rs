//! The arguments of `brickyard up`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, ValueEnum};

use crate::admin::pools::{DiskClass, disk_class};
use crate::connect::address::listen_address;

/// The transport for requests to the namespace. Requests to bricks always use TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum TransportKind {
    /// TLS over TCP: a small local request takes a third of QUIC's time
    Tls,
    /// QUIC: uses one UDP port, and survives a change of address
    Quic,
}

/// Options of `brickyard up`.
#[derive(Debug, Clone, Args)]
pub struct UpOptions {
    /// Directory for the cluster's data; created if it does not exist
    #[arg(long, value_name = "DIR")]
    pub data: PathBuf,
    /// Empty directory to mount the filesystem on
    #[arg(long, value_name = "MNT")]
    pub mount: PathBuf,
    /// Number of bricks in a new cluster [default: 6]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub bricks: Option<u32>,
    /// Number of replicas of the file data in a new cluster [default: 2]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=3))]
    pub replicas: Option<u8>,
    /// Disk class of each brick in order, such as ssd,ssd,hdd,hdd,hdd,hdd; the cluster keeps them
    #[arg(long, value_name = "CLASS,...", value_delimiter = ',', value_parser = disk_class)]
    pub disk_classes: Vec<DiskClass>,
    /// Number of namespace servers; this version runs one
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=1))]
    pub namespaces: u8,
    /// Address and port of the namespace; the bricks use the following ports, and port 0 picks free ones
    #[arg(long, value_name = "ADDR:PORT", default_value = "127.0.0.1:0", value_parser = listen_address)]
    pub listen: SocketAddr,
    /// Transport for requests to the namespace
    #[arg(long, value_enum, default_value = "tls")]
    pub transport: TransportKind,
    /// Number of jobs to run at a time [default: one per core]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub slots: Option<u32>,
    /// Run only the filesystem, without master, agent and dashboard
    #[arg(long)]
    pub no_scheduler: bool,
    /// Address of the dashboard [default: 127.0.0.1:7080, or else a free port]
    #[arg(long, value_name = "ADDR:PORT", value_parser = listen_address, conflicts_with_all = ["no_scheduler", "no_dashboard"])]
    pub dashboard: Option<SocketAddr>,
    /// The dashboard's password file, from `htpasswd -B`; required for an address other than the loopback
    #[arg(long, value_name = "FILE", conflicts_with_all = ["no_scheduler", "no_dashboard"])]
    pub dashboard_passwords: Option<PathBuf>,
    /// Run no dashboard, and send no alerts
    #[arg(long)]
    pub no_dashboard: bool,
    /// Recreate this brick's missing directory even if it held the only complete replica, and discard that data; repeat
    /// it for several bricks
    #[arg(long, value_name = "BRICK")]
    pub replace: Vec<u32>,
    /// Let other hosts mount the cluster with mount.brickyard; without it the local mount is the only one, and
    /// its kernel caches without renewing leases
    #[arg(long)]
    pub shared: bool,
    /// Let creates, renames and removals return before they are durable, as they do with --shared; this is several times
    /// faster, and a crash can lose the last of them unless fsync has followed
    #[arg(long)]
    pub no_dirsync: bool,
}
