//! `alerts.toml`: the alert rules and their recipients.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use files::text_file;
use health::Kind;
use health::thresholds::{MetricRule, SpaceRule, Thresholds};
use monitor::overview::Overview;
use plan::config::mail::{MailConfig, is_mail_address};
use serde::{Deserialize, Deserializer};

use crate::webhook::Webhook;

/// The file of a new alerts directory.
pub const STOCK: &str = include_str!("stock.toml");
/// Recipients, webhooks and commands together.
const DESTINATIONS_MAX: usize = 32;

/// The settings.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Rules {
    mail_to: Option<Vec<String>>,
    pub(crate) webhooks: Vec<Webhook>,
    /// Lines for `/bin/sh`.
    pub(crate) commands: Vec<String>,
    pub(crate) mail: MailConfig,
    space: SpaceRule,
    rule: BTreeMap<Kind, Rule>,
    metric: Vec<MetricRule>,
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
        self.thresholds().check()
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

    /// The settings that cannot work, one clause each. They are no mistakes, because a host or a metric may be yet to come.
    #[must_use]
    pub fn doubts(&self, cluster: Option<&Overview>) -> Vec<String> {
        self.mail.relay().err().into_iter().chain(self.thresholds().doubts(cluster)).collect()
    }

    /// What counts as a problem.
    #[must_use]
    pub fn thresholds(&self) -> Thresholds {
        let disabled =
            self.rule.iter().filter(|(_, rule)| rule.enabled == Some(false)).map(|(kind, _)| *kind);
        Thresholds { space: self.space.clone(), metrics: self.metric.clone(), disabled: disabled.collect() }
    }

    /// How long a problem lasts before it becomes an alert, in seconds.
    pub(crate) fn delay_s(&self, kind: Kind) -> u64 {
        let default = match kind {
            Kind::MasterFailover | Kind::ServiceFailover | Kind::CorruptBlock => 0,
            // A failover ends within this time.
            Kind::MasterDown | Kind::ServiceDown | Kind::MountDown | Kind::VmFailed => 30,
            Kind::Metric | Kind::SpaceLow | Kind::PoolSpaceLow | Kind::Configuration | Kind::ClockSkew => 60,
            Kind::RepairSpaceLow | Kind::GpusMissing => 60,
            // Mounts come and go.
            Kind::MergesStalled | Kind::JobsStalled => 600,
            // A resync after a brick's return takes its time.
            Kind::ReplicasMissing | Kind::BackgroundPaused => 3600,
            // An administrator may be building the cluster, or working on a host.
            Kind::NoRedundancy | Kind::NotRunning | Kind::VmWaits => 3600,
            _ => 10,
        };
        self.rule.get(&kind).and_then(|rule| rule.after).map_or(default, |after| after.as_secs())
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
    use health::Severity;
    use health::thresholds::DEFAULT_BOUNDS;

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
            assert_eq!(rules.thresholds().violation("temperature", host, value), expected, "{host} {value}");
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
            missing_gpus: 0,
            node_daemon: None,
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
