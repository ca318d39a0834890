//! What users, the master and the hosts exchange about VMs. A RUN is the number of a run.
//!
//! ```text
//! machines/requests/UNIQUE       1777: a list of [`Request`]s; its owner is the authentication
//! hosts/HOST/vms/RUN             an [`Assignment`], for as long as the run may exist
//! machines/reports/RUN           the run's last [`Report`]
//! machines/runs/RUN.lock         the run's guarded lock
//! machines/runs/RUN.invitation   0600: where the target of a migration listens, and its key
//! machines/runs/RUN.TO.handover  a symbolic link: the [`Handover`] of a migration
//! machines/deleted/              directories that the master is removing
//! ```

use std::net::SocketAddrV4;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::network::Card;
use super::spec::Spec;
use super::state::Phase;
use crate::config::machines::Hypervisor;
use crate::error::{At, Result};
use crate::layout::Layout;
use crate::store::disk::{self, Disk};
use crate::store::sealed::{self, Kind};

pub(crate) const REQUESTS: Kind = Kind { name: "vm-requests", version: 1 };
pub(crate) const ASSIGNMENT: Kind = Kind { name: "vm-assignment", version: 1 };
const REPORT: Kind = Kind { name: "vm-report", version: 1 };
const INVITATION: Kind = Kind { name: "vm-invitation", version: 1 };
/// The most VMs of one command.
pub(crate) const REQUESTS_MAX: usize = 1000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Action {
    /// Reads `vm.toml` and allocates addresses.
    Define,
    /// The same, and runs the VM.
    Start,
    Stop {
        force: bool,
    },
    Migrate {
        to: Option<String>,
    },
    Delete,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Request {
    pub vm: String,
    pub action: Action,
}

/// What a supervisor is to do with its guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Order {
    Run,
    /// Wait for the guest of this run.
    Receive(u64),
    /// Send the guest to this run.
    Send(u64),
    PowerOff,
    Kill,
}

/// Master to host: everything that one run needs.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Assignment {
    pub vm: String,
    pub uid: u32,
    pub directory: u64,
    pub spec: Spec,
    pub cards: Vec<Card>,
    pub hypervisor: Hypervisor,
    pub machine: Option<String>,
    /// The host's address, at which it receives a guest.
    pub address: Option<std::net::Ipv4Addr>,
    pub order: Order,
    pub lock_timeout: Duration,
    pub stop_timeout: Duration,
    pub migration_timeout: Duration,
}

/// How a run has ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum End {
    /// The guest has powered off by itself.
    PoweredOff,
    /// The supervisor has ended it on an order, after a migration, or because the host is shutting down.
    Stopped,
    /// QEMU did not start, or has crashed.
    Failed(String),
    /// Its host, its supervisor or its lock is gone.
    Lost(String),
    /// Its host never took it up.
    Unanswered,
}

impl From<crate::Error> for End {
    fn from(error: crate::Error) -> End {
        End::Failed(error.to_string())
    }
}

/// Host to master.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Report {
    pub phase: Phase,
    pub machine: Option<String>,
    pub end: Option<End>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Invitation {
    pub address: SocketAddrV4,
    /// The pre-shared key for TLS, in hexadecimal.
    pub key: String,
}

/// Which side of a migration runs the guest afterwards.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Handover {
    Target,
    /// With the reason why the migration has failed.
    Source(String),
}

/// The files of one run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RunFiles<'a> {
    pub layout: &'a Layout,
    pub number: u64,
}

impl RunFiles<'_> {
    fn beside_lock(&self, suffix: &str) -> PathBuf {
        self.layout.vm_runs().join(format!("{}.{suffix}", self.number))
    }

    pub fn lock(&self) -> PathBuf {
        self.beside_lock("lock")
    }

    pub fn assignment(&self, host: &str) -> PathBuf {
        self.layout.vm_assignments(host).join(self.number.to_string())
    }

    pub fn report(&self) -> Result<Option<Report>> {
        sealed::read_json(REPORT, &self.layout.vm_reports().join(self.number.to_string()))
    }

    pub fn send(&self, report: &Report) -> Result<()> {
        let bytes = sealed::seal_json(REPORT, report)?;
        Disk::default().publish(&self.layout.vm_reports(), &self.number.to_string(), &bytes, 0o644)
    }

    pub fn invitation(&self) -> Result<Option<Invitation>> {
        sealed::read_json(INVITATION, &self.beside_lock("invitation"))
    }

    pub fn invite(&self, invitation: &Invitation) -> Result<()> {
        let (name, bytes) =
            (format!("{}.invitation", self.number), sealed::seal_json(INVITATION, invitation)?);
        Disk::default().publish(&self.layout.vm_runs(), &name, &bytes, 0o600)
    }

    /// The decision about the migration from this run to the run `to`, if there is one yet.
    pub fn handover(&self, to: u64) -> Result<Option<Handover>> {
        let path = self.beside_lock(&format!("{to}.handover"));
        let text = disk::optional(std::fs::read_link(&path).at("read", &path))?;
        Ok(text.map(|text| match text.to_string_lossy().strip_prefix("source: ") {
            Some(reason) => Handover::Source(reason.to_owned()),
            None => Handover::Target,
        }))
    }

    /// Proposes a decision, and returns the one that holds: the first.
    ///
    /// The caller is guarded, so the mount commits the link before it answers.
    pub fn decide(&self, to: u64, proposal: Handover) -> Result<Handover> {
        let path = self.beside_lock(&format!("{to}.handover"));
        let text = match &proposal {
            Handover::Target => "target".to_owned(),
            Handover::Source(reason) => format!("source: {reason:.500}"),
        };
        match std::os::unix::fs::symlink(text.replace('\0', ""), &path) {
            Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {
                self.handover(to)?.ok_or(error).at("read", &path)
            }
            other => other.map(|()| proposal).at("create", &path),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_first_proposal_of_a_handover_holds() {
        let (_dir, layout) = crate::layout::tests::cluster();
        let proposals = [Handover::Target, Handover::Source("no route".into())];
        for (number, first) in (1..).zip(&proposals) {
            let files = RunFiles { layout: &layout, number };
            assert_eq!(files.handover(9).unwrap(), None);
            for proposal in [first].into_iter().chain(&proposals) {
                assert_eq!(files.decide(9, proposal.clone()).unwrap(), *first);
            }
        }
    }
}
