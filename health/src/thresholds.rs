//! The limits beyond which free space or a metric is a problem. They are a part of `alerts.toml`.

use std::collections::BTreeSet;

use files::names::host_matches;
use monitor::catalog::{HOST_METRICS, builtin};
use monitor::overview::Overview;
use serde::Deserialize;

use crate::finding::{Kind, Severity};

/// The upper bounds of the metrics that have no rule.
pub const DEFAULT_BOUNDS: [(&str, f64); 5] = [
    ("temperature", 85.0),
    ("disk_used", 95.0),
    ("gpu_temperature", 90.0),
    ("gpus_lost", 0.0),
    ("namespace_backup_age", 3.0),
];

/// The default has the limits of a new cluster.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Thresholds {
    /// The limits for bricks and pools.
    pub space: SpaceRule,
    /// The ranges of metrics.
    pub metrics: Vec<MetricRule>,
    /// The kinds that are not reported.
    pub disabled: BTreeSet<Kind>,
}

/// The free part of a brick in percent, below which there is a problem.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SpaceRule {
    warning: f64,
    critical: f64,
}

impl Default for SpaceRule {
    fn default() -> Self {
        SpaceRule { warning: 10.0, critical: 3.0 }
    }
}

impl SpaceRule {
    pub(crate) fn severity_of(&self, free_percent: f64) -> Option<Severity> {
        let bounds = [(self.critical, Severity::Critical), (self.warning, Severity::Warning)];
        bounds.into_iter().find(|(bound, _)| free_percent < *bound).map(|(_, severity)| severity)
    }
}

/// The range of one metric on some hosts.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MetricRule {
    /// The metric.
    pub name: String,
    /// The upper bound.
    pub above: Option<f64>,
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

impl Thresholds {
    /// # Errors
    /// A limit makes no sense.
    pub fn check(&self) -> Result<(), String> {
        if ![self.space.warning, self.space.critical].iter().all(|percent| (0.0..=100.0).contains(percent)) {
            return Err("space: warning and critical are percentages from 0 to 100".into());
        }
        for MetricRule { name, above, below, hosts, .. } in &self.metrics {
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

    /// The limits that cannot be broken, one clause each. They are no mistakes, because a host or a metric may be yet to come.
    #[must_use]
    pub fn doubts(&self, cluster: Option<&Overview>) -> Vec<String> {
        let never = |rule: &MetricRule| {
            let why = if self.disabled.contains(&Kind::Metric) {
                "[rule.metric] is not enabled".into()
            } else {
                rule.obstacle(cluster)?
            };
            Some(format!("the rule for the metric {:?} cannot fire: {why}", rule.name))
        };
        let is_hidden = self.space.warning > 0.0 && self.space.warning < self.space.critical;
        let space = is_hidden.then(|| "the warning about space cannot fire: it is below critical".to_owned());
        space.into_iter().chain(self.metrics.iter().filter_map(never)).collect()
    }

    /// The gravest bound that a value breaks: its severity, "above" or "below", and the bound.
    #[must_use]
    pub fn violation(&self, metric: &str, host: &str, value: f64) -> Option<(Severity, &'static str, f64)> {
        let applies = |rule: &&MetricRule| rule.name == metric && rule.is_for(host);
        let mut rules = self.metrics.iter().filter(applies).peekable();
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
