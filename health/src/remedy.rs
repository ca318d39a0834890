//! What an administrator does about a finding.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use files::shell::quote;
use files::words::plain;
use serde::{Deserialize, Serialize};

/// How the cluster is run, as far as the commands depend on that.
#[derive(Debug, Clone, Default)]
pub struct Installation {
    /// The absolute path of `--data`.
    pub data: Option<PathBuf>,
    /// `brickyard up` runs the servers, so they have no systemd units.
    pub is_single_host: bool,
}

/// What a command needs of the installation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Needs {
    #[default]
    Nothing,
    Credential,
    Units,
    /// It restarts a unit.
    Restart,
}

/// Advice, with a command for root.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Remedy {
    /// Sentences that say when the command helps, or what it does.
    advice: String,
    /// Where it must run. It is empty for a command that works on any server.
    hosts: BTreeSet<String>,
    /// It is empty if there is nothing to type. A word in capitals stands for something that only the administrator knows.
    command: String,
    /// The last arguments of a command that takes any number of them.
    operands: BTreeSet<String>,
    needs: Needs,
}

/// A path as one word of a shell.
pub fn path_word(path: &Path) -> String {
    quote(&path.to_string_lossy())
}

/// A command's last argument, which must not be taken for an option.
pub fn operand(name: &str) -> String {
    format!("{}{}", if name.starts_with('-') { "-- " } else { "" }, quote(name))
}

impl Remedy {
    /// A command that works in every installation.
    pub fn new(advice: impl Into<String>, command: impl Into<String>) -> Remedy {
        Remedy { advice: advice.into(), command: command.into(), ..Remedy::default() }
    }

    /// Advice without a command.
    pub(crate) fn by_hand(advice: &str) -> Remedy {
        Remedy::new(advice, "")
    }

    /// A subcommand of `brickyard` that asks the namespace.
    pub fn admin(advice: &str, command: &str) -> Remedy {
        Remedy { needs: Needs::Credential, ..Remedy::new(advice, format!("brickyard {command}")) }
    }

    /// A command for hosts that run the packaged units.
    pub(crate) fn installed(advice: &str, command: impl Into<String>) -> Remedy {
        Remedy { needs: Needs::Units, ..Remedy::new(advice, command) }
    }

    /// Restarts a unit, which also starts a stopped one and ends a hung one.
    pub(crate) fn restart(what: &str, unit: &str, host: &str) -> Remedy {
        // Without it, a pattern matches no stopped unit.
        let all = if unit.ends_with("@*") { " --all" } else { "" };
        let command = format!("systemctl restart{all} {}", quote(unit));
        Remedy { needs: Needs::Restart, ..Remedy::new(format!("Restart {what}."), command) }.on(host)
    }

    /// `brickyard join`, which follows the changes of a host.
    pub(crate) fn rejoin(host: &str) -> Remedy {
        Remedy::installed(
            "If the host has a new name or address, or its services do not run:",
            "brickyard join",
        )
        .on(host)
    }

    /// Gives a host with a disk its roles.
    pub(crate) fn add_server() -> Remedy {
        Remedy::installed(
            "Add a server.",
            "brickyard token host | ssh root@HOST brickyard join - --disk DEVICE --format",
        )
    }

    /// Lists the largest entries of the filesystem that has `dir`.
    pub(crate) fn free_space(dir: &str, host: &str) -> Remedy {
        let command = format!("du -axhd3 \"$(stat -c %m {})\" | sort -h | tail -n 20", quote(dir));
        Remedy::new("Delete files of other programs from that disk. List the largest.", command).on(host)
    }

    /// Lists the largest users of the cluster's space.
    pub(crate) fn delete_files(mount: &Path) -> Remedy {
        let command = format!("brickyard quota list {}", path_word(mount));
        Remedy::new("Delete files, or add disks. Show who uses the space.", command)
    }

    pub(crate) fn resume_work() -> Remedy {
        Remedy::admin("Resume the work.", "brick background resume")
    }

    pub(crate) fn on(self, host: &str) -> Remedy {
        Remedy { hosts: [host.to_owned()].into(), ..self }
    }

    /// Adds a last argument, to which those of like remedies can be joined.
    #[must_use]
    pub fn with_operand(self, name: &str) -> Remedy {
        Remedy { operands: [quote(name)].into(), ..self }
    }

    /// The remedy for an installation. `None` if it cannot work there.
    #[must_use]
    pub fn fitted_to(mut self, installation: &Installation) -> Option<Remedy> {
        if let (Needs::Credential, Some(dir)) = (self.needs, &installation.data) {
            self.command += &format!(" --data {}", path_word(dir));
        }
        match self.needs {
            Needs::Units if installation.is_single_host => None,
            Needs::Restart if installation.is_single_host => {
                Some(Remedy::by_hand("Stop `brickyard up`, and start it again."))
            }
            _ => Some(self),
        }
    }

    /// Whether one command can do the work of both.
    pub(crate) fn is_like(&self, other: &Remedy) -> bool {
        self.advice == other.advice && self.command == other.command
    }

    /// Extends this command so that it does the work of a like one too.
    pub(crate) fn absorb(&mut self, other: &Remedy) {
        self.hosts.extend(other.hosts.iter().cloned());
        self.operands.extend(other.operands.iter().cloned());
    }

    /// The host on which [`Remedy::line`] must run. `None` if any server will do.
    #[must_use]
    pub fn host(&self) -> Option<&str> {
        self.hosts.first().filter(|_| self.hosts.len() == 1).map(String::as_str)
    }

    /// What to do, and where.
    #[must_use]
    pub fn advice(&self) -> String {
        match (self.host(), self.advice.strip_suffix(':')) {
            (Some(host), Some(condition)) => format!("{condition}, run on {host}:"),
            (Some(host), None) => format!("{} Run on {host}:", self.advice),
            (None, _) => self.advice.clone(),
        }
    }

    /// The form that programs read.
    #[must_use]
    pub fn as_json(&self) -> serde_json::Value {
        serde_json::json!({ "advice": self.advice(), "host": self.host(), "command": self.line() })
    }

    /// The advice and the command, as indented lines.
    #[must_use]
    pub fn as_text(&self) -> String {
        let command = self.line().map(|line| format!("    {}\n", plain(&line))).unwrap_or_default();
        format!("  {}\n{command}", plain(&self.advice()))
    }

    /// The line for a shell, if there is one.
    #[must_use]
    pub fn line(&self) -> Option<String> {
        let words = [&self.command].into_iter().chain(&self.operands).map(String::as_str);
        let line = Vec::from_iter(words).join(" ");
        if self.hosts.len() <= 1 {
            return Some(line).filter(|line| !line.is_empty());
        }
        let hosts = Vec::from_iter(self.hosts.iter().map(|host| quote(host))).join(" ");
        Some(format!("for host in {hosts}; do ssh \"root@$host\" {}; done", quote(&line)))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn printed(script: &str, remedy: &Remedy) -> String {
        let script = format!("{script}; {}", remedy.line().unwrap());
        String::from_utf8(std::process::Command::new("sh").args(["-c", &script]).output().unwrap().stdout)
            .unwrap()
    }

    #[test]
    fn a_shell_gets_each_name_as_one_argument() {
        let stand_ins = r#"systemctl() { printf '%s|' "$@"; }; ssh() { printf '%s|' "$1"; eval "$2"; }"#;
        for name in ["it's", "a  b", "$HOME;`x`", "<b>&\"", "*", "~", "é"] {
            let mut remedy = Remedy::restart("it", name, name);
            assert_eq!(printed(stand_ins, &remedy), format!("restart|{name}|"));
            remedy.absorb(&Remedy::restart("it", name, "!"));
            assert_eq!(
                printed(stand_ins, &remedy),
                format!("root@!|restart|{name}|root@{name}|restart|{name}|")
            );
        }
    }

    #[test]
    fn a_command_fits_the_installation() {
        let single = Installation { data: Some("/my data".into()), is_single_host: true };
        let scrub = Remedy::admin("", "brick scrub").with_operand("3");
        assert_eq!(
            scrub.fitted_to(&single).unwrap().line().unwrap(),
            "brickyard brick scrub --data '/my data' 3"
        );
        assert_eq!(Remedy::rejoin("a").fitted_to(&single), None);
    }
}
