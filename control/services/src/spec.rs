//! The service file, `services/NAME.toml`. `docs/admin/services.md` describes its keys.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use files::names::{plain_name, same_host};
use files::text_file::{self, duration};
use files::{Error, Result, shown};
use ha::stage::Launch;
use serde::Deserialize;

use crate::address::Cidr;

/// The most instances of one service. Every host of a service polls the lock of every instance.
const INSTANCES_MAX: u32 = 64;

/// A service's definition.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Spec {
    command: Words,
    pub user: Option<String>,
    directory: Option<PathBuf>,
    #[serde(default)]
    pub environment: BTreeMap<String, String>,
    /// `None`: every host that has an agent.
    pub hosts: Option<BTreeSet<String>>,
    #[serde(default = "one")]
    pub instances: u32,
    pub address: Option<Cidr>,
    pub interface: Option<String>,
    #[serde(default = "seconds::<10>", deserialize_with = "duration::<0, _>")]
    pub stop_timeout: Duration,
    pub on_change: Option<String>,
    /// `None`: the same as `hosts`.
    on_change_hosts: Option<BTreeSet<String>>,
    pub health: Option<Health>,
    #[serde(default)]
    pub restart: Restart,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(
    untagged,
    expecting = "command has to be a shell command in quotes, or a list of a program and its arguments"
)]
enum Words {
    Shell(String),
    List(Vec<String>),
}

/// The table `[health]`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Health {
    pub command: String,
    #[serde(default = "seconds::<5>", deserialize_with = "duration::<100, _>")]
    pub interval: Duration,
    #[serde(default = "seconds::<5>", deserialize_with = "duration::<100, _>")]
    pub timeout: Duration,
    /// So many failures in a row make the instance unhealthy.
    #[serde(default = "three")]
    pub failures: u32,
    /// How long after the command's start the first success may come.
    #[serde(default = "seconds::<30>", deserialize_with = "duration::<100, _>")]
    pub start: Duration,
}

/// The table `[restart]`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Restart {
    /// A host releases the instance when it would need more restarts than this within `window`.
    pub limit: u32,
    #[serde(deserialize_with = "duration::<1000, _>")]
    pub window: Duration,
    /// A host on which the service has failed contends again after this long.
    #[serde(deserialize_with = "duration::<1000, _>")]
    pub retry: Duration,
}

impl Default for Restart {
    fn default() -> Self {
        Restart { limit: 3, window: seconds::<300>(), retry: seconds::<60>() }
    }
}

fn one() -> u32 {
    1
}

fn three() -> u32 {
    3
}

fn seconds<const N: u64>() -> Duration {
    Duration::from_secs(N)
}

impl Spec {
    /// # Errors
    /// [`Error::Config`] with the file and the cause.
    pub fn parse(text: &str, path: &Path) -> Result<Spec> {
        let spec: Spec = text_file::parse(text, path)?;
        spec.check().map_err(|cause| Error::Config(format!("{}: {cause}", shown(path).display())))?;
        Ok(spec)
    }

    fn check(&self) -> Result<(), String> {
        let words = match &self.command {
            Words::Shell(line) => std::slice::from_ref(line),
            Words::List(words) => words,
        };
        if words.first().is_none_or(|first| first.trim().is_empty()) {
            return Err("command is empty".into());
        }
        if words.iter().chain(self.environment.values()).any(|text| text.contains('\0')) {
            return Err("command and environment cannot contain a NUL character".into());
        }
        if let Some(name) = self.environment.keys().find(|name| name.is_empty() || name.contains(['=', '\0']))
        {
            return Err(format!("{name:?} is not the name of an environment variable"));
        }
        if self.directory.as_ref().is_some_and(|directory| !directory.is_absolute()) {
            return Err("directory has to be an absolute path".into());
        }
        if let Some(name) =
            self.hosts.iter().chain(&self.on_change_hosts).flatten().find(|name| !plain_name(name))
        {
            return Err(format!("{name:?} is not a host name: write each name in its own quotes"));
        }
        if !(1..=INSTANCES_MAX).contains(&self.instances) {
            return Err(format!("instances has to be between 1 and {INSTANCES_MAX}"));
        }
        if let Some(hosts) = self.hosts.as_ref().filter(|hosts| hosts.len() < self.instances as usize) {
            let (instances, hosts) = (self.instances, hosts.len());
            return Err(format!(
                "instances is {instances}, but hosts names {hosts}: a host runs at most one instance"
            ));
        }
        if self.address.is_some() && self.instances > 1 {
            return Err("a floating address needs instances = 1".into());
        }
        match &self.health {
            Some(health) if health.command.trim().is_empty() => Err("the health command is empty".into()),
            Some(health) if health.failures == 0 => Err("failures has to be at least 1".into()),
            _ => Ok(()),
        }
    }

    pub fn launch(&self) -> Launch {
        let words = match &self.command {
            Words::Shell(line) => ["/bin/sh", "-c", line].map(Into::into).into(),
            Words::List(words) => words.iter().map(Into::into).collect(),
        };
        Launch {
            group: None,
            words,
            user: self.user.clone(),
            directory: Some(self.directory.clone().unwrap_or_else(|| "/".into())),
        }
    }

    /// Changes when a running instance has to be restarted for the definition to apply.
    pub fn revision(&self) -> u32 {
        let parts = (self.launch(), &self.environment, self.address, &self.interface, &self.health);
        crc32c::crc32c(format!("{parts:?}").as_bytes())
    }

    /// A service file with only the keys that a service's state depends on.
    pub fn outline(&self) -> String {
        let hosts = self.hosts.iter().map(|hosts| format!("hosts = {:?}\n", Vec::from_iter(hosts)));
        let address = self.address.map(|address| format!("address = \"{address}\"\n"));
        let optional: String = hosts.chain(address).collect();
        format!("command = \"...\"\ninstances = {}\n{optional}", self.instances)
    }

    pub fn may_run_on(&self, host: &str) -> bool {
        self.hosts.as_ref().is_none_or(|hosts| is_among(host, hosts))
    }

    /// The `on_change` command, if this host runs it.
    pub fn on_change_for(&self, host: &str) -> Option<&str> {
        let here = self.on_change_hosts.as_ref().map_or(self.may_run_on(host), |hosts| is_among(host, hosts));
        self.on_change.as_deref().filter(|_| here)
    }
}

fn is_among(host: &str, hosts: &BTreeSet<String>) -> bool {
    hosts.iter().any(|listed| same_host(listed, host))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Spec> {
        Spec::parse(text, Path::new("web.toml"))
    }

    #[test]
    fn each_mistake_is_named_in_one_line() {
        for (text, cause) in [
            ("", "web.toml: missing field `command`"),
            ("command = 3", "line 1: command has to be a shell command"),
            ("command = []", "command is empty"),
            ("command = 'x'\nhost = ['a']", "line 2: unknown field `host`"),
            ("command = 'x'\nhosts = ['a, b']", "\"a, b\" is not a host name"),
            ("command = 'x'\nhosts = ['a', 'a']\ninstances = 2", "instances is 2, but hosts names 1"),
            ("command = 'x'\ninstances = 0", "between 1 and 64"),
            ("command = 'x'\ndirectory = 'srv'", "absolute path"),
            (
                "command = 'x'\naddress = '10.0.0.9'",
                "line 2: \"10.0.0.9\" is not an IPv4 address with a prefix length",
            ),
            ("command = 'x'\naddress = '10.0.0.255/24'", "cannot be a host's address"),
            ("command = 'x'\naddress = '10.0.0.9/24'\ninstances = 2", "needs instances = 1"),
            ("command = 'x'\n[health]\ncommand = 'y'\ninterval = 5", "line 4: 5 is not a duration"),
        ] {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.contains(cause) && !error.contains('\n'), "{text}: {error}");
        }
    }

    #[test]
    fn only_a_change_to_what_runs_restarts_an_instance() {
        let revision = |text| parse(text).unwrap().revision();
        assert_eq!(revision("command = 'x'"), revision("command = 'x'\ninstances = 2\non_change = 'y'"));
        assert_ne!(revision("command = 'x'"), revision("command = 'x'\nuser = 'www'"));
    }

    #[test]
    fn a_host_is_listed_with_or_without_its_domain() {
        let spec = parse("command = 'x'\nhosts = ['N1', 'n2.a.org']").unwrap();
        assert_eq!(["n1.a.org", "n2", "n2.b.org"].map(|host| spec.may_run_on(host)), [true, true, false]);
    }

    #[test]
    fn on_change_runs_on_the_services_hosts_unless_it_has_its_own() {
        let spec = parse("command = 'x'\nhosts = ['a']\non_change = 'y'").unwrap();
        assert_eq!([spec.on_change_for("a"), spec.on_change_for("b")], [Some("y"), None]);
        let spec = parse("command = 'x'\nhosts = ['a']\non_change = 'y'\non_change_hosts = ['b']").unwrap();
        assert_eq!([spec.on_change_for("a"), spec.on_change_for("b")], [None, Some("y")]);
    }
}
