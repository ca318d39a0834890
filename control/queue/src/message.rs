//! The small files that master, agents and `q` commands exchange. Each is a sealed JSON value.

use files::names::plain_name;
use files::sealed::Kind;
use plan::config::queues::{QueueConfig, ShellStartMode};
use plan::hardware::Hardware;
use plan::planner::Host;
use plan::request::is_default;
use plan::{Command, Exit, RunKey};
use serde::{Deserialize, Serialize};

use crate::grant::Grant;
pub use crate::paths::LOCK_SUFFIX;

/// Start of a command's name in `incoming`.
pub const COMMAND_PREFIX: &str = "cmd.";
/// A file among a host's assignments that asks its agent for a heartbeat.
pub const PING: &str = "ping";
/// A file among a host's assignments that ends the renewal of its runs' leases.
pub const DOWN: &str = "down";

/// The format of [`Report`]. Version 2 adds `peak_bytes`.
pub(crate) const REPORT: Kind = Kind { name: "report", version: 2 };
/// Version 2 is a list, and has more kinds of commands. Versions 4 and 5 are those of the cluster versions.
pub(crate) const COMMAND: Kind = Kind { name: "command", version: crate::formats::NEWEST };
/// Version 2 adds the fields from `cores` on.
pub const HOST: Kind = Kind { name: "host", version: 2 };
/// The format of [`Active`].
pub const MASTER: Kind = Kind { name: "master", version: 1 };

/// What an agent must know of the queue to run a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueView {
    /// The cluster queue.
    pub name: String,
    /// The default shell of its jobs.
    pub shell: String,
    /// Whether the first line of a script chooses its interpreter.
    pub shell_start_mode: ShellStartMode,
    /// The parent of each job's `TMPDIR`.
    pub tmpdir: String,
}

impl From<&QueueConfig> for QueueView {
    fn from(q: &QueueConfig) -> Self {
        QueueView {
            name: q.name.clone(),
            shell: q.shell.clone(),
            shell_start_mode: q.shell_start_mode,
            tmpdir: q.tmpdir.clone(),
        }
    }
}

/// Master to agent: run this.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    /// The run.
    pub key: RunKey,
    /// The submitter: the owner of the submission file.
    pub uid: u32,
    /// BLAKE3 of the submission file: nothing else may be run.
    pub digest: String,
    /// The settings of its queue.
    pub queue: QueueView,
    /// The job is queued again if its host goes down, so the run has to hold a guarded lock.
    #[serde(default)]
    pub rerun: bool,
    /// Its resources on this host.
    #[serde(default, skip_serializing_if = "is_default")]
    pub grant: Grant,
}

/// The name of a [`Report`] in `jobs/reports`: `RUN@HOST.started` or `RUN@HOST.ended`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ReportName {
    /// First, so that starts sort before ends.
    pub ended: bool,
    /// The run.
    pub key: RunKey,
    /// The host that reports.
    pub host: String,
}

impl ReportName {
    /// `None` for a name that is not a report's.
    pub fn parse(name: &str) -> Option<ReportName> {
        let (rest, what) = name.rsplit_once('.').filter(|(_, what)| matches!(*what, "started" | "ended"))?;
        let (key, host) = rest.split_once('@').filter(|(_, host)| plain_name(host))?;
        Some(ReportName { ended: what == "ended", key: key.parse().ok()?, host: host.to_owned() })
    }
}

/// A single report, which only a stored control directory can have.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Report {
    /// The run has begun.
    Started {
        /// The run.
        key: RunKey,
        /// Milliseconds since 1970, by the host's clock.
        at_ms: i64,
    },
    /// The run is over on this host.
    Ended {
        /// The run.
        key: RunKey,
        /// How it ended.
        exit: Exit,
    },
}

/// The content of a command file.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
pub(crate) enum Commands {
    Several(Vec<Command>),
    /// Version 1.
    One(Command),
}

impl Commands {
    pub fn into_vec(self) -> Vec<Command> {
        match self {
            Commands::Several(commands) => commands,
            Commands::One(command) => vec![command],
        }
    }
}

/// How a host is.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostStatus {
    /// Its name.
    pub host: String,
    /// The slots that the agent offers.
    pub slots: u32,
    /// Its architecture. Empty if the host has never had an agent.
    pub arch: String,
    /// The load average of the last minute.
    pub load_avg: f64,
    /// All its memory.
    pub mem_total_bytes: u64,
    /// The memory that the kernel reports as available.
    pub mem_available_bytes: u64,
    /// Changes with every write, so that a reader can distinguish a live agent from a stale file.
    pub beat: u64,
    /// False when the agent is about to leave.
    pub accepting: bool,
    /// Logical processors.
    pub cores: u32,
    /// 0 if the kernel does not say.
    pub physical_cores: u32,
    /// 0 if the kernel does not say.
    pub sockets: u32,
    /// All its swap space.
    pub swap_total_bytes: u64,
    /// The swap space in use.
    pub swap_used_bytes: u64,
    /// Someone uses this workstation.
    pub in_use: bool,
    /// Whether it can run VMs.
    pub has_qemu: bool,
    /// What it offers a guest, once its agent has found out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub virtualization: Option<plan::config::machines::Virtualization>,
    /// Its CPUs, GPUs and scratch space. An agent before release 0.4.0 reports none.
    #[serde(skip_serializing_if = "is_default")]
    pub hardware: Hardware,
    /// Where other hosts reach it for VXLANs and migrations.
    pub address: Option<std::net::IpAddr>,
    /// The agent's latest sample.
    pub metrics: crate::sample::Sample,
    /// The rest of its latest measurements.
    #[serde(skip_serializing_if = "plan::request::is_default")]
    pub details: crate::sample::Details,
    /// The agent's protocol version.
    pub protocol: Option<u16>,
}

impl HostStatus {
    /// The host as the planner sees it.
    pub fn for_planner(&self, is_alive: bool) -> Host {
        Host {
            slots: self.slots,
            up: is_alive && self.accepting,
            arch: self.arch.clone(),
            cores: if self.cores == 0 { self.slots } else { self.cores },
            load_avg: self.load_avg,
            memory_bytes: self.mem_total_bytes,
            available_bytes: self.mem_available_bytes,
            in_use: self.in_use,
            has_qemu: self.has_qemu,
            virtualization: self.virtualization.clone(),
            hardware: self.hardware.clone(),
            address: self.address,
        }
    }
}

/// The identity of the active master.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Active {
    /// Its host.
    pub host: String,
    /// Its process ID there.
    pub pid: u32,
    /// Grows with each change of master.
    pub term: u64,
    /// The start of the term, in milliseconds since 1970.
    pub since_ms: i64,
    /// The mailer that the settings name, if its host lacks it. Release 0.4.0 neither writes nor reads it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub missing_mailer: Option<String>,
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use files::sealed::{open_json, seal, seal_json};
    use plan::{JobId, Ranges, TaskId};

    use super::*;

    /// What other releases may read: these bytes stay.
    #[test]
    fn the_formats_keep_their_bytes() {
        let key = RunKey { job: JobId(7), task: TaskId(3), run: 2 };
        let text = |kind, bytes: Vec<u8>| {
            let text = String::from_utf8(bytes).unwrap();
            let (head, body) = text.split_once('\n').unwrap();
            assert!(head.starts_with(&format!("brickyard {kind} ")), "{head}");
            body.to_owned()
        };
        let delete = Command::Delete { job: JobId(7), tasks: Some(Ranges::from(vec![(1, 3)])), force: false };
        let first = r#"{"delete":{"job":7,"tasks":[[1,3]],"force":false}}"#;
        assert_eq!(text("command 5", seal_json(COMMAND, &[&delete]).unwrap()), format!("[{first}]"));
        let first = seal(Kind { version: 1, ..COMMAND }, first.as_bytes());
        assert_eq!(
            open_json::<Commands>(COMMAND, &first, std::path::Path::new("cmd")).unwrap().into_vec(),
            [delete]
        );
        let queue = QueueView {
            name: "all.q".into(),
            shell: "/bin/sh".into(),
            shell_start_mode: ShellStartMode::PosixCompliant,
            tmpdir: "/tmp".into(),
        };
        let assignment =
            Assignment { key, uid: 1000, digest: "ab".into(), queue, rerun: true, grant: Grant::default() };
        assert_eq!(
            serde_json::to_string(&assignment).unwrap(),
            r#"{"key":{"job":7,"task":3,"run":2},"uid":1000,"digest":"ab","queue":{"name":"all.q","shell":"/bin/sh","shell_start_mode":"posix_compliant","tmpdir":"/tmp"},"rerun":true}"#
        );
    }
}
