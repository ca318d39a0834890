//! `brickyard boot-server`.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use nodes::boot::{self, Config};

use super::site;
use super::storage::StorageOptions;
use crate::connect::control_directory::ControlOptions;
use crate::process::notify;
use crate::process::signals::stop_on_signal;
use crate::term::output;

/// Options of `brickyard boot-server`.
#[derive(Debug, Args)]
pub struct Options {
    /// The network interface that leads to the nodes; it answers on no other
    #[arg(long, value_name = "NAME")]
    interface: String,
    /// The address that nodes know it by, such as a floating one [default: the interface's first]
    #[arg(long, value_name = "IPV4")]
    address: Option<Ipv4Addr>,
    /// The port of its HTTP server
    #[arg(long, default_value_t = 7069, value_parser = clap::value_parser!(u16).range(1..))]
    port: u16,
    /// The nodes' default route [default: its own address]
    #[arg(long, value_name = "IPV4")]
    gateway: Option<Ipv4Addr>,
    /// The directory with undionly.kpxe and snponly.efi
    #[arg(long, value_name = "DIR", default_value = "/usr/lib/ipxe")]
    ipxe: PathBuf,
    /// A file with further settings for dnsmasq
    #[arg(long, value_name = "FILE")]
    dnsmasq_config: Option<PathBuf>,
    #[command(flatten)]
    storage: StorageOptions,
    #[command(flatten)]
    control: ControlOptions,
}

/// Serves until SIGTERM or SIGINT.
///
/// # Errors
/// See [`boot::run`].
pub fn run(options: Options) -> Result<ExitCode> {
    let Options { interface, address, port, gateway, ipxe, dnsmasq_config, storage, control } = options;
    let config = Config { interface, address, port, gateway, ipxe, dnsmasq_config };
    boot::run(site(&control)?, Box::new(storage.connect()?), &config, &stop_on_signal()?, |address| {
        notify::ready(&format!("http://{address}"));
        output::announce(format_args!("ready: http://{address}\n"));
    })?;
    Ok(ExitCode::SUCCESS)
}
