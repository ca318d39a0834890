//! What users, the master and the hosts exchange about VMs. A RUN is the number of a run.
//!
//! ```text
//! machines/requests/UNIQUE       1777: a list of [`Request`]s, with a proof of its sender
//! hosts/HOST/vms/RUN             an [`Assignment`], for as long as the run may exist
//! machines/reports/RUN           the run's last [`Report`]
//! machines/runs/RUN.lock         the run's guarded lock
//! machines/runs/RUN.invitation   0600: where the target of a migration listens, and its key
//! machines/runs/RUN.TO.handover  a symbolic link: the [`Handover`] of a migration
//! machines/deleted/              directories that the master is removing
//! ```

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use files::disk::{self, Disk};
use files::layout::Layout;
use files::sealed::{self, Kind};
use files::{At, Result};
use plan::config::machines::{Accelerator, Hypervisor};
use plan::request::is_default;
use serde::{Deserialize, Serialize};

use crate::card::Card;
use crate::paths::VmPaths;
use crate::spec::Spec;
use crate::state::Phase;

/// The format of a file of [`Request`]s.
pub const REQUESTS: Kind = Kind { name: "vm-requests", version: 1 };
/// The format in which the master writes an [`Assignment`].
pub const ASSIGNMENT: Kind = Kind { name: "vm-assignment", version: 2 };
const REPORT: Kind = Kind { name: "vm-report", version: 2 };
const INVITATION: Kind = Kind { name: "vm-invitation", version: 1 };
/// The most VMs of one command.
pub const REQUESTS_MAX: usize = 1000;

/// What a user asks the master to do with a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// Reads `vm.toml` and allocates addresses. A VM that has a run takes only its lifetime and its protection.
    Define,
    /// The same, and runs the VM.
    Start,
    /// Stops the guest.
    Stop {
        /// Ends QEMU at once, without asking the guest to power off.
        force: bool,
    },
    /// Moves the running guest.
    Migrate {
        /// The target host; `None` lets the master choose.
        to: Option<String>,
    },
    /// Ends QEMU and removes the VM.
    Delete,
    /// Stops the guest and starts it with its `vm.toml`, before a job can take its slots.
    Restart {
        /// As for a stop.
        force: bool,
    },
}

/// User to master: one action on one VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The VM's name.
    pub vm: String,
    /// What to do.
    pub action: Action,
}

/// What a supervisor is to do with its guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Order {
    /// Run it.
    Run,
    /// Wait for the guest of this run.
    Receive(u64),
    /// Send the guest to this run.
    Send(u64),
    /// Ask it to power off.
    PowerOff,
    /// End QEMU at once.
    Kill,
}

/// Master to host: everything that one run needs.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Assignment {
    /// The VM's name.
    pub vm: String,
    /// Its owner.
    pub uid: u32,
    /// What the master's host calls the owner. Release 0.4.0 neither writes nor reads it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub owner: String,
    /// The inode of its directory.
    pub directory: u64,
    /// Its `vm.toml` as the master has read it.
    pub spec: Spec,
    /// Its network cards.
    pub cards: Vec<Card>,
    /// The settings for QEMU.
    pub hypervisor: Hypervisor,
    /// QEMU's versioned machine type, if the run must use a certain one.
    pub machine: Option<String>,
    /// The host's address, at which it receives a guest.
    pub address: Option<std::net::IpAddr>,
    /// What the supervisor is to do now.
    pub order: Order,
    /// The timeout of the run's lock.
    pub lock_timeout: Duration,
    /// The time that the guest has to power off.
    pub stop_timeout: Duration,
    /// The time limit of a migration.
    pub migration_timeout: Duration,
}

/// How a run has ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum End {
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
    /// The guest has not powered off in time.
    PowerCut,
}

impl From<files::Error> for End {
    fn from(error: files::Error) -> End {
        End::Failed(error.to_string())
    }
}

/// Host to master.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// How far the run is.
    pub phase: Phase,
    /// QEMU's versioned machine type.
    pub machine: Option<String>,
    /// KVM or TCG.
    #[serde(default, skip_serializing_if = "is_default")]
    pub accelerator: Option<Accelerator>,
    /// Why the run has fallen back to emulation.
    #[serde(default, skip_serializing_if = "is_default")]
    pub emulation_reason: Option<String>,
    /// Always true. The programs of release 0.4.0 require it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_current: bool,
    /// Set once the run is over.
    pub end: Option<End>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Invitation {
    pub address: SocketAddr,
    /// The pre-shared key for TLS, in hexadecimal.
    pub key: String,
}

/// Which side of a migration runs the guest afterwards.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Handover {
    /// The migration has succeeded.
    Target,
    /// With the reason why the migration has failed.
    Source(String),
}

/// The files of one run.
#[derive(Debug, Clone, Copy)]
pub struct RunFiles<'a> {
    /// The control directory.
    pub layout: &'a Layout,
    /// The run's number.
    pub number: u64,
}

impl RunFiles<'_> {
    fn beside_lock(&self, suffix: &str) -> PathBuf {
        self.layout.vm_runs().join(format!("{}.{suffix}", self.number))
    }

    /// The path of its guarded lock.
    pub fn lock(&self) -> PathBuf {
        self.beside_lock("lock")
    }

    /// The path of its assignment to a host.
    pub fn assignment(&self, host: &str) -> PathBuf {
        self.layout.vm_assignments(host).join(self.number.to_string())
    }

    /// Reads its last report.
    pub fn report(&self) -> Result<Option<Report>> {
        sealed::read_json(REPORT, &self.layout.vm_reports().join(self.number.to_string()))
    }

    /// Replaces its report.
    pub fn send(&self, report: &Report) -> Result<()> {
        let bytes = sealed::seal_json(REPORT, report)?;
        Disk::default().publish(&self.layout.vm_reports(), &self.number.to_string(), &bytes, 0o644)
    }

    pub(crate) fn invitation(&self) -> Result<Option<Invitation>> {
        sealed::read_json(INVITATION, &self.beside_lock("invitation"))
    }

    pub(crate) fn invite(&self, invitation: &Invitation) -> Result<()> {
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
        let (_dir, layout) = crate::testing::cluster();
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
