//! The arguments of `brickyard up`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, ValueEnum};

use crate::connect::address::listen_address;

/// What calls to the namespace travel over; calls to bricks always go over TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum TransportKind {
    /// TLS over TCP: a third of QUIC's time for a small call on one machine.
    Tls,
    /// QUIC: one UDP port, survives changes of address.
    Quic,
}

/// Options of `brickyard up`.
#[derive(Debug, Clone, Args)]
pub struct UpOptions {
    /// Directory that holds the cluster's data; made if it does not exist
    #[arg(long, value_name = "DIR")]
    pub data: PathBuf,
    /// Empty directory to mount the filesystem on
    #[arg(long, value_name = "MNT")]
    pub mount: PathBuf,
    /// Bricks of a new cluster [default: 6]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub bricks: Option<u32>,
    /// Copies of every file's bytes in a new cluster [default: 2]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=3))]
    pub replicas: Option<u8>,
    /// Members of the namespace; this version runs one
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=1))]
    pub namespaces: u8,
    /// Address and port to listen on: the namespace there, the bricks on the ports that follow;
    /// port 0 takes free ones
    #[arg(long, value_name = "ADDR:PORT", default_value = "127.0.0.1:0", value_parser = listen_address)]
    pub listen: SocketAddr,
    /// What calls to the namespace travel over
    #[arg(long, value_enum, default_value = "tls")]
    pub transport: TransportKind,
    /// Jobs to run at a time [default: one a core]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub slots: Option<u32>,
    /// Only the filesystem: no master, no agent, no dashboard
    #[arg(long)]
    pub no_scheduler: bool,
    /// Where the dashboard listens [default: 127.0.0.1:7080, or else a free port]
    #[arg(long, value_name = "ADDR:PORT", value_parser = listen_address, conflicts_with_all = ["no_scheduler", "no_dashboard"])]
    pub dashboard: Option<SocketAddr>,
    /// The dashboard's users, as `htpasswd -B` writes them; an address other than the loopback needs this
    #[arg(long, value_name = "FILE", conflicts_with_all = ["no_scheduler", "no_dashboard"])]
    pub dashboard_passwords: Option<PathBuf>,
    /// No dashboard and no alerts
    #[arg(long)]
    pub no_dashboard: bool,
    /// Make the missing directory of this brick anew though nobody else has all of its data, and give that data up;
    /// repeat it for several
    #[arg(long, value_name = "BRICK")]
    pub replace: Vec<u32>,
    /// Let other machines mount it, too (mount.brickyard); without it this mount has the cluster for
    /// itself and is faster, since its kernel may remember names and data
    #[arg(long)]
    pub shared: bool,
}
