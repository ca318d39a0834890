//! Where the tasks of a step run, and which protocols they are offered.

use serde::{Deserialize, Serialize};

/// PMI and PMIx both allow 255 bytes for the name of a program.
const NAME_CHARS_MAX: usize = 200;

/// The protocols that a step offers to its tasks: `--mpi` or `SLURM_MPI_TYPE`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Protocols {
    /// Each task chooses.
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
            // Slurm has a plugin for each version of libpmix. A client of one version can use a server of another.
            "pmix" | "pmix_v2" | "pmix_v3" | "pmix_v4" | "pmix_v5" | "pmix_v6" => Ok(Protocols::Pmix),
            _ => Err(format!("invalid MPI type '{}': use none, pmi2 or pmix", name.escape_debug())),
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

impl Plan {
    pub(crate) fn size(&self) -> u32 {
        self.hosts.iter().map(|host| host.ranks.len() as u32).sum()
    }

    /// [`Server::start`](crate::Server::start) has checked that the host exists.
    pub(crate) fn own_host(&self) -> &HostRanks {
        &self.hosts[self.own]
    }

    pub(crate) fn host_of(&self, rank: u32) -> Option<usize> {
        self.hosts.iter().position(|host| host.ranks.binary_search(&rank).is_ok())
    }

    /// The name, without characters that have a meaning in a protocol or a path.
    pub(crate) fn namespace(&self) -> String {
        let plain = |char: char| if char.is_ascii_alphanumeric() || char == '.' { char } else { '-' };
        self.name.chars().map(plain).take(NAME_CHARS_MAX).collect()
    }

    #[cfg(test)]
    pub(crate) fn of(hosts: &[&[u32]]) -> Plan {
        let host =
            |(place, ranks): (usize, &&[u32])| HostRanks { name: format!("n{place}"), ranks: ranks.to_vec() };
        let hosts = hosts.iter().enumerate().map(host).collect();
        Plan { name: "test".into(), job: 1, step: 0, hosts, own: 0, protocols: Protocols::Any }
    }
}
