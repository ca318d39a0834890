//! `alerts.toml`: the alert rules and their recipients.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use files::names::host_matches;
use files::text_file;
use monitor::catalog::{HOST_METRICS, builtin};
use monitor::overview::Overview;
use plan::config::mail::{MailConfig, is_mail_address};
use serde::{Deserialize, Deserializer};

use crate::finding::{Kind, Severity};
use crate::webhook::Webhook;

/// The file of a new alerts directory.
pub const STOCK: &str = include_str!("stock.toml");
/// Recipients, webhooks and commands together.
const DESTINATIONS_MAX: usize = 32;
/// The upper bounds of the metrics that have no rule.
const DEFAULT_BOUNDS: [(&str, f64); 5] = [
    ("temperature", 85.0),
    ("disk_used", 95.0),
    ("gpu_temperature", 90.0),
    ("gpus_lost", 0.0),
    ("namespace_backup_age", 3.0),
];

/// The settings.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Rules {
    mail_to: Option<Vec<String>>,
    pub(crate) webhooks: Vec<Webhook>,
    /// Lines for `/bin/sh`.
    pub(crate) commands: Vec<String>,
    pub(crate) mail: MailConfig,
    pub(crate) space: SpaceRule,
    rule: BTreeMap<Kind, Rule>,
    metric: Vec<MetricRule>,
}

/// The free part of a brick in percent, below which there is a problem.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct SpaceRule {
    warning: f64,
    critical: f64,
}

impl Default for SpaceRule {
    fn default() -> Self {
        SpaceRule { warning: 10.0, critical: 3.0 }
    }
}

impl SpaceRule {
    pub fn severity_of(&self, free_percent: f64) -> Option<Severity> {
        let bounds = [(self.critical, Severity::Critical), (self.warning, Severity::Warning)];
        bounds.into_iter().find(|(bound, _)| free_percent < *bound).map(|(_, severity)| severity)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Rule {
    enabled: Option<bool>,
    #[serde(deserialize_with = "some_duration")]
    after: Option<Duration>,
}

fn some_duration<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
    text_file::duration::<0, _>(from).map(Some)
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
struct MetricRule {
    name: String,
    above: Option<f64>,
    below: Option<f64>,
    hosts: Option<Patterns>,
    severity: Option<Severity>,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(untagged, expecting = "give a pattern such as \"gpu*\", or a list of them")]
enum Patterns {
    One(String),
    Many(Vec<String>),
}

impl Patterns {
    fn all(&self) -> &[String] {
        match self {
            Patterns::One(one) => std::slice::from_ref(one),
            Patterns::Many(many) => many,
        }
    }
}

impl MetricRule {
    fn is_for(&self, host: &str) -> bool {
        self.hosts.as_ref().is_none_or(|hosts| hosts.all().iter().any(|one| host_matches(one, host)))
    }

    /// Why it cannot fire.
    fn obstacle(&self, cluster: Option<&Overview>) -> Option<String> {
        let known = builtin(&self.name);
        let is_unreachable = known.is_some_and(|metric| {
            self.above.is_none_or(|bound| bound >= if metric.units == "%" { 100.0 } else { f64::INFINITY })
                && self.below.is_none_or(|bound| bound <= 0.0 && !metric.name.contains("temperature"))
        });
        // Such a range switches a default off.
        if is_unreachable && DEFAULT_BOUNDS.iter().all(|(name, _)| *name != self.name) {
            return Some("no value is outside its range".into());
        }
        let all = &cluster.filter(|cluster| !cluster.hosts.is_empty())?.hosts;
        let hosts = Vec::from_iter(all.iter().filter(|(name, _)| self.is_for(name)).map(|(_, host)| host));
        if hosts.is_empty() {
            return Some("its hosts match no host".into());
        }
        let names = || hosts.iter().flat_map(|host| host.metrics.keys()).map(String::as_str);
        if known.is_some() || names().any(|name| name == self.name) {
            return None;
        }
        let mut candidates = names().chain(HOST_METRICS.iter().map(|metric| metric.name));
        let similar = candidates.find(|name| name.eq_ignore_ascii_case(self.name.trim()));
        Some(
            similar.map_or("no host has that metric".into(), |name| format!("the metric is called {name:?}")),
        )
    }
}

impl Rules {
    /// # Errors
    /// The file cannot be read, or has a mistake. The message has the line where there is one.
    pub fn load(path: &Path) -> files::Result<Rules> {
        Rules::parse(&text_file::read(path)?, path)
    }

    /// The same for the file of an alerts directory, which an administrator may be saving.
    pub(crate) fn load_saved(path: &Path) -> files::Result<Rules> {
        Rules::parse(&files::saved::read(path)?, path)
    }

    pub(crate) fn parse(text: &str, path: &Path) -> files::Result<Rules> {
        let checked = text_file::parse(text, path).and_then(|rules: Rules| {
            rules.check().map_err(|reason| text_file::refuse(path, None, &reason)).map(|()| rules)
        });
        checked.map_err(|mistake| files::Error::Config(without_urls(&mistake.to_string())))
    }

    fn check(&self) -> Result<(), String> {
        self.mail.check()?;
        if let Some(address) = self.recipients().into_iter().find(|address| !is_mail_address(address)) {
            return Err(format!("mail_to: {address:?} is not a mail address"));
        }
        if let Some(at) = self.webhooks.iter().position(|webhook| webhook.host().is_none()) {
            return Err(format!("webhooks: entry {} is not an http:// or https:// URL", at + 1));
        }
        if let Some(at) = self.commands.iter().position(|line| line.trim().is_empty() || line.contains('\0'))
        {
            return Err(format!("commands: entry {} is not a command", at + 1));
        }
        if self.recipients().len() + self.webhooks.len() + self.commands.len() > DESTINATIONS_MAX {
            return Err(format!("there are more than {DESTINATIONS_MAX} recipients, webhooks and commands"));
        }
        if ![self.space.warning, self.space.critical].iter().all(|percent| (0.0..=100.0).contains(percent)) {
            return Err("space: warning and critical are percentages from 0 to 100".into());
        }
        for MetricRule { name, above, below, hosts, .. } in &self.metric {
            if let Some(host) =
                hosts.iter().flat_map(Patterns::all).find(|host| host.contains(['@', ',', ' ']))
            {
                return Err(format!(
                    "hosts: {host:?} matches no host; give names or patterns, as in [\"node1\", \"gpu*\"]"
                ));
            }
            if above.or(*below).is_none() || above.iter().chain(below).any(|bound| bound.is_nan()) {
                return Err(format!("the rule for the metric {name:?} needs a number for above or below"));
            }
            if above.zip(*below).is_some_and(|(above, below)| above < below) {
                return Err(format!(
                    "the rule for the metric {name:?} matches every value: above is less than below"
                ));
            }
        }
        Ok(())
    }

    /// The recipients of mail. It is root if the file names no destination and has no `mail_to`.
    pub(crate) fn recipients(&self) -> Vec<&str> {
        match &self.mail_to {
            Some(addresses) => addresses.iter().map(String::as_str).collect(),
            None if self.webhooks.is_empty() && self.commands.is_empty() => vec!["root"],
            None => Vec::new(),
        }
    }

    /// Whether any message is sent.
    #[must_use]
    pub fn has_destination(&self) -> bool {
        !(self.recipients().is_empty() && self.webhooks.is_empty() && self.commands.is_empty())
    }

    /// The settings that cannot work, one clause each. They are no mistakes: release 0.2.0 has accepted them, and a host or a
    /// metric may be yet to come.
    #[must_use]
    pub fn doubts(&self, cluster: Option<&Overview>) -> Vec<String> {
        let never = |rule: &MetricRule| {
            let why = if self.is_enabled(Kind::Metric) {
                rule.obstacle(cluster)?
            } else {
                "[rule.metric] is not enabled".into()
            };
            Some(format!("the rule for the metric {:?} cannot fire: {why}", rule.name))
        };
        let is_hidden = self.space.warning > 0.0 && self.space.warning < self.space.critical;
        let space = is_hidden.then(|| "the warning about space cannot fire: it is below critical".to_owned());
        self.mail.relay().err().into_iter().chain(space).chain(self.metric.iter().filter_map(never)).collect()
    }

    pub(crate) fn is_enabled(&self, kind: Kind) -> bool {
        self.rule.get(&kind).and_then(|rule| rule.enabled).unwrap_or(true)
    }

    /// How long a problem lasts before it becomes an alert, in seconds.
    pub(crate) fn delay_s(&self, kind: Kind) -> u64 {
        let default = match kind {
            Kind::MasterFailover | Kind::ServiceFailover | Kind::CorruptBlock => 0,
            // A failover ends within this time.
            Kind::MasterDown | Kind::ServiceDown | Kind::MountDown | Kind::VmFailed => 30,
            Kind::Metric | Kind::SpaceLow | Kind::PoolSpaceLow | Kind::Configuration | Kind::ClockSkew => 60,
            Kind::RepairSpaceLow => 60,
            // Mounts come and go.
            Kind::MergesStalled | Kind::JobsStalled => 600,
            // A resync after a brick's return takes its time.
            Kind::ReplicasMissing | Kind::BackgroundPaused => 3600,
            _ => 10,
        };
        self.rule.get(&kind).and_then(|rule| rule.after).map_or(default, |after| after.as_secs())
    }

    /// The gravest bound that a value breaks: its severity, "above" or "below", and the bound.
    pub(crate) fn violation(
        &self,
        metric: &str,
        host: &str,
        value: f64,
    ) -> Option<(Severity, &'static str, f64)> {
        let applies = |rule: &&MetricRule| rule.name == metric && rule.is_for(host);
        let mut rules = self.metric.iter().filter(applies).peekable();
        if rules.peek().is_none() {
            let broken = DEFAULT_BOUNDS.iter().find(|(name, bound)| *name == metric && value > *bound);
            return broken.map(|(_, bound)| (Severity::Warning, "above", *bound));
        }
        let broken = rules.filter_map(|rule| {
            let above = rule.above.filter(|bound| value > *bound).map(|bound| ("above", bound));
            let (side, bound) =
                above.or(rule.below.filter(|bound| value < *bound).map(|bound| ("below", bound)))?;
            Some((rule.severity.unwrap_or(Severity::Warning), side, bound))
        });
        broken.max_by_key(|(severity, ..)| *severity)
    }
}

/// Hides the quoted values that have a slash. A webhook's URL is a secret, and the dashboard shows a mistake to its visitors.
fn without_urls(message: &str) -> String {
    let parts = message.split('"').enumerate();
    let shown = parts.map(|(index, part)| if index % 2 == 1 && part.contains('/') { "..." } else { part });
    Vec::from_iter(shown).join("\"")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Rules, String> {
        Rules::parse(text, Path::new("alerts.toml")).map_err(|error| error.to_string())
    }

    #[test]
    fn a_mistake_does_not_repeat_a_url() {
        for text in ["webhooks = 'https://a.example/secret'", "mail_to = ['https://a.example/secret']"] {
            let mistake = parse(text).unwrap_err();
            assert!(mistake.starts_with("alerts.toml") && !mistake.contains("secret"), "{mistake}");
        }
    }

    #[test]
    fn root_gets_the_alerts_unless_the_file_says_otherwise() {
        for (text, expected) in [
            (STOCK, &["root"][..]),
            ("", &["root"]),
            ("webhooks = []\n[space]\nwarning = 5", &["root"]),
            ("mail_to = ['ann']", &["ann"]),
            ("commands = ['true']", &[]),
            ("mail_to = []", &[]),
        ] {
            assert_eq!(parse(text).unwrap().recipients(), expected, "{text}");
        }
        assert!(!parse("mail_to = []").unwrap().has_destination());
    }

    #[test]
    fn the_stock_file_shows_the_defaults() {
        assert_eq!(parse(STOCK), Ok(Rules::default()));
        let shown = parse(&STOCK.replace("\n# ", "\n## ").replace("\n#", "\n")).unwrap();
        assert_eq!(
            (&shown.space, shown.delay_s(Kind::BrickDown)),
            (&SpaceRule::default(), Rules::default().delay_s(Kind::BrickDown))
        );
        assert_eq!(
            Vec::from_iter(shown.metric.iter().map(|rule| (rule.name.as_str(), rule.above.unwrap()))),
            DEFAULT_BOUNDS
        );
    }

    #[test]
    fn own_rules_replace_a_default_bound_on_their_hosts() {
        let text = "[[metric]]\nname='temperature'\nhosts='gpu*'\nabove=90\nbelow=5\n\
                    [[metric]]\nname='temperature'\nhosts=['x', 'gpu*']\nabove=99\nseverity='critical'";
        let rules = parse(text).unwrap();
        for (host, value, expected) in [
            ("node", 86.0, Some((Severity::Warning, "above", 85.0))),
            ("gpu1", 86.0, None),
            ("gpu1", 4.0, Some((Severity::Warning, "below", 5.0))),
            ("gpu1", 100.0, Some((Severity::Critical, "above", 99.0))),
        ] {
            assert_eq!(rules.violation("temperature", host, value), expected, "{host} {value}");
        }
    }

    #[test]
    fn a_rule_that_cannot_fire_is_pointed_out() {
        let dir = tempfile::tempdir().unwrap();
        files::layout::create(dir.path(), &[queue::paths::create]).unwrap();
        let mut cluster = Overview::load(dir.path()).unwrap();
        let host = monitor::overview::Host {
            state: queue::view::HostState::Up,
            arch: String::new(),
            metrics: [("fan".to_owned(), 1.0.into())].into_iter().collect(),
            details: Default::default(),
            instances: Vec::new(),
        };
        cluster.hosts.insert("n1".into(), host);
        for (text, said) in [
            ("metric = [{ name = 'fan', above = 1 }, { name = 'gpus', below = 1 }]", None),
            ("metric = [{ name = 'Cores', above = 1 }]", Some("is called \"cores\"")),
            ("metric = [{ name = '', above = 1 }]", Some("no host has")),
            ("metric = [{ name = 'fan', above = 1, hosts = 'gpu*' }]", Some("match no host")),
            ("metric = [{ name = 'cpu_user', above = 100 }]", Some("no value")),
            ("metric = [{ name = 'fan', above = 1 }]\nrule.metric.enabled = false", Some("not enabled")),
            ("space.warning = 2", Some("below critical")),
            ("mail.smtp = 'smtps://a.org'", Some("HOST:PORT")),
        ] {
            let doubts = parse(text).unwrap().doubts(Some(&cluster)).concat();
            assert!(said.map_or(doubts.is_empty(), |said| doubts.contains(said)), "{text}: {doubts}");
        }
    }

    #[test]
    fn mistakes_are_named() {
        for (text, said) in [
            ("\n[rule.brick_dead]", "line 2: unknown variant `brick_dead`"),
            ("[rule.brick_down]\nafter = 5", "line 2: 5 is not a duration"),
            ("mail_to = ['-oQ/tmp']", "not a mail address"),
            ("webhooks = ['file:///etc/passwd']", "entry 1 is not an http"),
            ("webhooks = [{ url = 'https://a.org', format = 'irc' }]", "google_chat"),
            ("[space]\nwarning = 200", "percentages"),
            ("[[metric]]\nname = 'load'\nabove = 1\nhosts = '@all'", "matches no host"),
            ("[[metric]]\nname = 'load'", "needs a number"),
            ("[[metric]]\nname = 'load'\nabove = 1\nbelow = 2", "matches every value"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(said), "{text}: {error}");
        }
    }
}
