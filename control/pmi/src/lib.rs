//! Lets the tasks of a step start as one MPI program. This is the interface; the protocols follow.

use std::io;
use std::path::Path;
use std::process::{Command, ExitCode};

use serde::{Deserialize, Serialize};

/// The hidden subcommand that runs [`main`].
pub const NAME: &str = "pmix-server";

/// The protocols that a step offers to its tasks: `--mpi` or `SLURM_MPI_TYPE`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Protocols {
    /// All that the host has.
    #[default]
    Any,
    /// PMI-1 and PMI-2.
    Pmi2,
    /// PMIx.
    Pmix,
    /// No protocol.
    None,
}

impl Protocols {
    /// What `srun --mpi=list` prints, without a final line end.
    pub const LIST: &str = "MPI plugin types are...\n\tnone\n\tpmi2\n\tpmix";
}

impl std::str::FromStr for Protocols {
    type Err = String;

    fn from_str(name: &str) -> Result<Protocols, String> {
        match name {
            "none" => Ok(Protocols::None),
            "pmi2" => Ok(Protocols::Pmi2),
            "pmix" => Ok(Protocols::Pmix),
            _ => Err(format!("invalid MPI type '{name}': use none, pmi2 or pmix")),
        }
    }
}

/// The tasks of one host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostRanks {
    /// The host's name.
    pub name: String,
    /// Its ranks, in ascending order.
    pub ranks: Vec<u32>,
}

/// Where the tasks of a step run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The step's name, which is unique in the cluster.
    pub name: String,
    /// The job's number.
    pub job: u64,
    /// The step's number.
    pub step: u32,
    /// All hosts of the step.
    pub hosts: Vec<HostRanks>,
    /// The place of the server's host in `hosts`. The hub ignores it.
    pub own: usize,
    /// What the tasks are offered.
    pub protocols: Protocols,
}

/// What a server and the hub send to each other.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message;

/// What the hub asks of `srun`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Pass a message to a host's server.
    Send {
        /// The host's place in the plan.
        to: usize,
        /// The message.
        message: Message,
    },
    /// Print the text, kill all tasks of the step, and exit with the code.
    Abort {
        /// The exit code of `srun`.
        code: i32,
        /// The reason.
        text: String,
    },
}

/// Serves the tasks of one step on one host.
#[derive(Debug)]
pub struct Server;

#[allow(missing_docs)]
impl Server {
    pub fn start(_: Plan, _tmpdir: &Path, _send: impl Fn(Message) + Send + Sync + 'static) -> io::Result<Server> {
        Ok(Server)
    }
    pub fn prepare(&self, _rank: u32, _command: &mut Command) -> io::Result<()> {
        Ok(())
    }
    pub fn receive(&self, _message: Message) {}
    pub fn task_ended(&self, _rank: u32) {}
}

/// Joins the servers of a step.
#[derive(Debug)]
pub struct Hub;

#[allow(missing_docs)]
impl Hub {
    pub fn task_ended(&mut self, _rank: u32, _code: i32) -> Vec<Action> {
        Vec::new()
    }
    pub fn new(_plan: &Plan) -> Hub {
        Hub
    }
    pub fn receive(&mut self, _from: usize, _message: Message) -> Vec<Action> {
        Vec::new()
    }
}

/// The process that loads libpmix.
pub fn main() -> ExitCode {
    ExitCode::FAILURE
}

/// Whether a variable connects a process to a step.
pub fn is_task_variable(name: &str) -> bool {
    name.starts_with("PMI_")
}
