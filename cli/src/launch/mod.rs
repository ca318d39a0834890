//! The arguments of the commands that run a server or a mount. The program in `src/` carries them out.

pub mod brick;
pub mod mount;
pub mod namespace;
pub mod scheduler;
pub mod up;

use std::net::SocketAddr;

use clap::Args;

use crate::connect::address::listen_address;

/// A parsed command that [`crate::run`] hands back to the program.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "a process has one")]
pub enum Launch {
    /// `brickyard up`.
    Up(up::UpOptions),
    /// `brickyard init`.
    Init(namespace::InitOptions),
    /// `brickyard namespace` without a subcommand.
    Namespace(namespace::NamespaceOptions),
    /// `brickyard namespace add`.
    NamespaceAdd(namespace::ServerOptions),
    /// `brickyard namespace move`.
    NamespaceMove(namespace::MoveOptions),
    /// `brickyard brick` without a subcommand, and `brickyard brick add`.
    Brick(brick::Options),
    /// `brickyard master` without a subcommand.
    Master(scheduler::MasterOptions),
    /// `brickyard agent`.
    Agent(scheduler::AgentOptions),
    /// The supervisor of a service.
    Supervisor(scheduler::SupervisorOptions),
    /// The supervisor of a VM.
    VmSupervisor(scheduler::VmSupervisorOptions),
}

/// The `--metrics` option.
#[derive(Debug, Clone, Args)]
pub struct MetricsOptions {
    /// Serve metrics for Prometheus at http://ADDR:PORT/metrics, without authentication
    #[arg(long, value_name = "ADDR:PORT", value_parser = listen_address)]
    pub metrics: Option<SocketAddr>,
}
