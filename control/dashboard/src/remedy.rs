//! The command that mends a problem, or else shows its cause.
//!
//! A command follows from the present observation, so the stored alerts and the messages do not have it.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use crate::finding::{Finding, Kind, Severity};
use crate::observation::Observation;
use crate::storage::Brick;

/// What the commands need to know of the dashboard's options. All paths are absolute.
#[derive(Debug, Clone, Default)]
pub struct Installation {
    /// The directory above the control directory.
    pub mount: PathBuf,
    /// The directory of `--data`.
    pub data: Option<PathBuf>,
    /// The directory of `--alerts`.
    pub alerts: Option<PathBuf>,
    /// `brickyard up` runs the servers, so they have no systemd units.
    pub is_single_host: bool,
}

/// A command for root.
#[derive(Debug, Clone, Default)]
pub(crate) struct Remedy {
    /// Sentences that say what the command does.
    purpose: &'static str,
    /// Where it must run. It is empty for a command that works on the dashboard's host.
    hosts: BTreeSet<String>,
    command: String,
    /// The last arguments of a command that takes any number of them.
    operands: BTreeSet<String>,
}

/// One word for a POSIX shell.
fn word(text: &str) -> String {
    let is_plain = text.chars().all(|letter| letter.is_ascii_alphanumeric() || "@/._-".contains(letter));
    if is_plain && !text.is_empty() { text.to_owned() } else { vm::quote(text) }
}

fn path_word(path: &Path) -> String {
    word(&path.to_string_lossy())
}

/// A command's last argument, which must not be taken for an option.
fn operand(name: &str) -> String {
    format!("{}{}", if name.starts_with('-') { "-- " } else { "" }, word(name))
}

/// An address without its port. A host's name stays as it is.
fn host_of(subject: &str) -> String {
    subject.parse::<SocketAddr>().map_or_else(|_| subject.to_owned(), |address| address.ip().to_string())
}

impl Remedy {
    fn new(purpose: &'static str, command: impl Into<String>) -> Remedy {
        Remedy { purpose, command: command.into(), ..Remedy::default() }
    }

    fn on(self, hosts: impl IntoIterator<Item = String>) -> Remedy {
        Remedy { hosts: hosts.into_iter().collect(), ..self }
    }

    fn with_operand(self, name: &str) -> Remedy {
        Remedy { operands: [word(name)].into(), ..self }
    }

    /// Extends this command so that it does the other's work too. Returns false if that is not possible.
    pub fn absorb(&mut self, other: &Remedy) -> bool {
        let is_alike = self.purpose == other.purpose && self.command == other.command;
        if is_alike {
            self.hosts.extend(other.hosts.iter().cloned());
            self.operands.extend(other.operands.iter().cloned());
        }
        is_alike
    }

    /// What the command does, and where to run it.
    pub fn advice(&self) -> String {
        match self.hosts.first().filter(|_| self.hosts.len() == 1) {
            Some(host) => format!("{} Run on {host}:", self.purpose),
            None => self.purpose.to_owned(),
        }
    }

    /// The line for a shell.
    pub fn line(&self) -> String {
        let words = [&self.command].into_iter().chain(&self.operands).map(String::as_str);
        let line = Vec::from_iter(words).join(" ");
        if self.hosts.len() <= 1 {
            return line;
        }
        let hosts = Vec::from_iter(self.hosts.iter().map(|host| word(host))).join(" ");
        // A command for certain hosts is a constant, and has nothing that a shell expands in double quotes.
        format!("for host in {hosts}; do ssh \"root@$host\" \"{line}\"; done")
    }
}

impl Installation {
    /// A command that asks the namespace.
    fn admin(&self, purpose: &'static str, command: &str) -> Remedy {
        let data = self.data.as_deref().map(|dir| format!(" --data {}", path_word(dir)));
        Remedy::new(purpose, format!("brickyard {command}{}", data.unwrap_or_default()))
    }

    fn status(&self) -> Remedy {
        self.admin("Show the cause.", "status")
    }

    /// A command that uses the alerts directory.
    pub(crate) fn alert(&self, purpose: &'static str, verb: &str) -> Remedy {
        let dir = self.alerts.as_deref().map(|dir| format!(" --alerts {}", path_word(dir)));
        Remedy::new(purpose, format!("brickyard alert {verb}{}", dir.unwrap_or_default()))
    }

    /// A command of systemd. `None` if there is no such unit, or no host.
    fn systemctl(
        &self,
        purpose: &'static str,
        args: &str,
        hosts: impl IntoIterator<Item = String>,
    ) -> Option<Remedy> {
        let remedy = Remedy::new(purpose, format!("systemctl {args}")).on(hosts);
        Some(remedy).filter(|remedy| !self.is_single_host && !remedy.hosts.is_empty())
    }

    /// A restart does not help a brick that runs with a failed disk or link.
    fn start_bricks<'a>(&self, bricks: impl Iterator<Item = &'a Brick>) -> Remedy {
        let dead = bricks.filter(|brick| brick.is_down && brick.state == "dead");
        let hosts = dead.map(|brick| brick.host.clone());
        self.systemctl("Start the bricks that have stopped.", "start --all 'brickyard-brick@*'", hosts)
            .unwrap_or_else(|| self.status())
    }

    /// A backslash in a subject can be an escape, so such a path cannot be given exactly.
    fn for_volume(&self, purpose: &'static str, verb: &str, volume: &str) -> Remedy {
        if volume.contains('\\') {
            return self.status();
        }
        let path = self.mount.join(volume.trim_start_matches('/'));
        Remedy::new(purpose, format!("brickyard snapshot {verb} {}", path_word(&path)))
    }

    /// The command for a problem.
    pub(crate) fn remedy(&self, finding: &Finding, seen: &Observation) -> Remedy {
        let subject = finding.subject.as_str();
        let mount = path_word(&self.mount);
        let data = seen.storage.any().and_then(|storage| storage.data.as_ref());
        let bricks = || data.into_iter().flat_map(|data| &data.bricks);
        let own_brick = || bricks().filter(|brick| brick.id.to_string() == subject);
        let masters = |purpose| Remedy::new(purpose, "brickyard master status");
        match finding.kind {
            Kind::NamespaceDown | Kind::NamespaceServerDown => {
                let servers = seen.storage.any().into_iter().flat_map(|storage| &storage.servers);
                let hosts = servers
                    .filter(|server| {
                        server.state == "down" && (subject.is_empty() || server.address == subject)
                    })
                    .map(|server| host_of(&server.address));
                self.systemctl("Start the namespace server.", "start brickyard-namespace", hosts)
                    .unwrap_or_else(|| self.status())
            }
            Kind::NamespaceSpaceLow => {
                Remedy::new("Free some space. Find the full disk.", "df -h --local").on([host_of(subject)])
            }
            Kind::BrickDown => self.start_bricks(own_brick()),
            Kind::DataUnavailable if subject == "lost.data" => {
                self.admin("List the damaged files. Restore or delete them, and check again.", "check")
            }
            Kind::ReplicasMissing if data.is_some_and(|data| data.chains_on_one_machine > 0) => {
                self.admin("Move copies to other hosts. These need free space.", "brick rebalance")
            }
            Kind::DataUnavailable | Kind::ReplicasMissing | Kind::PoolAtRisk => self.start_bricks(bricks()),
            Kind::SpaceLow => {
                self.admin("Free some space, or add a brick. Compare the bricks.", "brick list")
            }
            Kind::PoolSpaceLow | Kind::RepairSpaceLow | Kind::FilesystemFull => Remedy::new(
                "Delete files, or add bricks. Show who uses the space.",
                format!("brickyard quota list {mount}"),
            ),
            Kind::CorruptBlock if finding.severity == Severity::Critical => {
                self.admin("List the damaged files. Restore or delete them.", "check --data-too")
            }
            Kind::CorruptBlock => {
                self.admin("Verify and repair the other blocks.", "brick scrub --wait").with_operand(subject)
            }
            Kind::BrickSlow => self.admin(
                "Move the data off the disk, and then replace it.",
                &format!("brick drain {}", word(subject)),
            ),
            Kind::ScrubLate => self
                .systemctl(
                    "Raise BRICKYARD_SCRUB_RATE in the unit's environment, and restart the brick.",
                    "edit brickyard-brick@",
                    own_brick().map(|brick| brick.host.clone()),
                )
                .unwrap_or_else(|| self.status()),
            Kind::BackgroundPaused => self.admin("Resume the work.", "brick background resume"),
            Kind::ClockSkew => {
                Remedy::new("Synchronize the clock.", "timedatectl set-ntp true").on([host_of(subject)])
            }
            Kind::SnapshotLate => {
                self.for_volume("Take a snapshot, or see why that fails.", "create", subject)
            }
            Kind::MirrorLag => {
                let volume = subject.rsplit_once(':').map_or(subject, |(volume, _)| volume);
                self.for_volume(
                    "Run the mirror again. Show the snapshot that it copied last.",
                    "list",
                    volume,
                )
            }
            Kind::JobsStalled if subject == "conversions" => {
                self.admin("Show the cause.", &format!("class status {mount}"))
            }
            Kind::JobsStalled | Kind::MergesStalled => {
                self.admin("Start a mount with an unrestricted credential. List the mounts.", "session list")
            }
            Kind::RebuildFailed => self.admin("List the files that cannot be read.", "check"),
            Kind::MountDown if self.is_single_host => self.status(),
            Kind::MountDown => Remedy::new("Read the mount's log.", "tail -n 20 /var/log/brickyard/*.log"),
            Kind::MasterDown
                if self.is_single_host || seen.masters.any().is_some_and(|all| !all.standbys.is_empty()) =>
            {
                masters("Show the state of the masters.")
            }
            Kind::MasterDown => Remedy::new(
                "Start a master. Run on a host that has had one:",
                "systemctl start brickyard-master",
            ),
            Kind::MasterFailover => masters("Check that the former host stands by again."),
            Kind::Configuration if subject == "failover" => masters("Correct the file. Show the mistake."),
            Kind::Configuration if subject == "accounts" => {
                Remedy::new("Show the clashes and their remedies.", "brickyard user list")
            }
            Kind::Configuration => Remedy::new("Correct the file. Show the mistake.", "brickyard qstat -g c"),
            Kind::QueueError => Remedy::new(
                "Clear the error. Until then, the command qstat -f -explain E shows its cause.",
                "brickyard qmod -cq",
            )
            .with_operand(subject),
            Kind::HostDown => self
                .systemctl("Restart the agent.", "restart brickyard-agent", [subject.to_owned()])
                .unwrap_or_else(|| Remedy::new("Show the hosts.", "brickyard qhost")),
            Kind::Metric => {
                let (host, metric) = subject.split_once(':').unwrap_or((subject, ""));
                let remedy = match metric {
                    "disk_used" => Remedy::new("Free some space. Find the full disk.", "df -h --local"),
                    "gpus_lost" | "gpu_temperature" => Remedy::new("Show the GPUs.", "nvidia-smi"),
                    "namespace_backup_age" => {
                        Remedy::new("Show the cause.", "journalctl -u brickyard-namespace -g backup")
                    }
                    _ => Remedy::new("Show the metrics.", "brickyard metric list"),
                };
                remedy.on([host.to_owned()])
            }
            Kind::ServiceDown if has_failed_on_a_host(subject, seen) => Remedy::new(
                "Try again on the hosts where the service has failed.",
                format!("brickyard service start {}", operand(subject)),
            ),
            Kind::ServiceDown | Kind::ServiceFailover => Remedy::new(
                "Show the service's instances and errors.",
                format!("brickyard service show {}", operand(subject)),
            ),
            Kind::VmFailed if has_stopped_by_a_fault(subject, seen) => {
                Remedy::new("Start the VM again.", "brickyard vm start").with_operand(subject)
            }
            Kind::VmFailed => {
                Remedy::new("Show the cause.", format!("brickyard vm show {}", operand(subject)))
            }
        }
    }
}

fn has_failed_on_a_host(name: &str, seen: &Observation) -> bool {
    let mut services = seen.services.any().into_iter().flatten();
    services.any(|service| service.name == name && service.error.is_none() && !service.failed.is_empty())
}

fn has_stopped_by_a_fault(name: &str, seen: &Observation) -> bool {
    seen.vms.any().into_iter().flatten().any(|vm| vm.name == name && vm.state == vm::Condition::Failed)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::storage::{Data, Storage};

    fn installation() -> Installation {
        Installation { mount: "/mnt/my fs".into(), ..Installation::default() }
    }

    fn remedy(installation: &Installation, kind: Kind, subject: &str) -> Remedy {
        let brick = |id, state| Brick { id, state, host: "disk2".into(), is_down: true, ..Brick::default() };
        let data = Data { bricks: vec![brick(1, "dead"), brick(2, "failed")], ..Data::default() };
        let storage = Ok::<_, String>(Storage { data: Some(data), ..Storage::default() }).into();
        let finding =
            Finding { kind, subject: subject.into(), severity: Severity::Warning, message: String::new() };
        installation.remedy(&finding, &Observation { storage, ..Observation::default() })
    }

    #[test]
    fn a_shell_gets_each_name_as_one_argument() {
        for name in ["it's", "a  b", "$HOME;`x`", "<b>&\"", "*", "~", "é"] {
            let line = remedy(&installation(), Kind::SnapshotLate, &format!("/{name}")).line();
            let script = format!("brickyard() {{ printf '%s|' \"$@\"; }}; {line}");
            let output = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
            assert_eq!(
                String::from_utf8(output.stdout).unwrap(),
                format!("snapshot|create|/mnt/my fs/{name}|")
            );
        }
    }

    #[test]
    fn a_command_fits_the_subject_and_the_installation() {
        let single = Installation { data: Some("/my data".into()), is_single_host: true, ..installation() };
        for (installation, kind, subject, line) in [
            (&installation(), Kind::BrickDown, "1", "systemctl start --all 'brickyard-brick@*'"),
            (&installation(), Kind::BrickDown, "2", "brickyard status"),
            (&single, Kind::BrickDown, "1", "brickyard status --data '/my data'"),
            (&single, Kind::ServiceDown, "-x", "brickyard service show -- -x"),
            (&single, Kind::MirrorLag, "/a:b:c", "brickyard snapshot list '/mnt/my fs/a:b'"),
            (&installation(), Kind::SnapshotLate, r"/a\nb", "brickyard status"),
        ] {
            assert_eq!(remedy(installation, kind, subject).line(), line);
        }
        let advice = remedy(&single, Kind::ClockSkew, "[fd00::1]:7000").advice();
        assert_eq!(advice, "Synchronize the clock. Run on fd00::1:");
    }

    #[test]
    fn like_problems_share_one_command() {
        let joined = |kind, subjects: [&str; 2]| {
            let [mut first, second] = subjects.map(|subject| remedy(&installation(), kind, subject));
            first.absorb(&second).then(|| first.line())
        };
        assert_eq!(joined(Kind::QueueError, ["q@a", "q@b"]).unwrap(), "brickyard qmod -cq q@a q@b");
        assert_eq!(
            joined(Kind::HostDown, ["a", "b"]).unwrap(),
            r#"for host in a b; do ssh "root@$host" "systemctl restart brickyard-agent"; done"#
        );
        assert_eq!(joined(Kind::ServiceDown, ["a", "b"]), None);
    }
}
