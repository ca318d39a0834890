//! All findings together: the cluster's condition, what it survives, and the problems with their remedies.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use files::words::counted;
use wire::meta::ClusterStatus;
use wire::version::VERDICT;

use crate::checks::{self, Report};
use crate::finding::{Area, Condition, Finding, Kind, Severity};
use crate::observation::Observation;
use crate::protection::Failures;
use crate::remedy::{Installation, Remedy};
use crate::thresholds::Thresholds;

/// The parts that a gap names, for each area.
const AWAITED_MAX: usize = 5;

/// The judgement of a cluster.
#[derive(Debug, Clone, Default)]
pub struct Verdict {
    /// The areas that were read. Their findings lack the accepted and the disabled ones.
    pub reports: BTreeMap<Area, Report>,
    /// The findings that the administrator has accepted, or that one host cannot avoid.
    pub accepted: Vec<Finding>,
    /// The findings of the kinds that the thresholds disable.
    disabled: Vec<Finding>,
    /// The bricks that a new leader has not heard from, and all bricks.
    awaited_bricks: (usize, usize),
}

/// Findings that the same commands mend.
#[derive(Debug, Clone)]
pub struct Problem<'a> {
    /// The gravest first.
    pub findings: Vec<&'a Finding>,
    /// The alternatives.
    pub remedies: Vec<Remedy>,
}

/// Judges all areas that an observation has.
#[must_use]
pub fn judge(seen: &Observation, thresholds: &Thresholds, installation: &Installation) -> Verdict {
    let reports =
        Area::ALL.into_iter().filter_map(|area| Some((area, checks::check(area, seen, thresholds)?)));
    Verdict::new(reports.collect(), seen, thresholds, installation)
}

/// Without a status it is unknown what was accepted. Nothing can be accepted before an upgrade is finalized.
fn is_accepted(finding: &Finding, status: Option<&ClusterStatus>) -> bool {
    let can_accept = status.is_some_and(|status| status.map.version() >= VERDICT);
    let is_listed = |name: &str| status.is_some_and(|status| status.desired.accepted.contains(name));
    let may_be_accepted = finding.severity == Severity::Warning && !finding.kind.is_missing_copy();
    may_be_accepted && (is_listed(&finding.id()) || is_listed(finding.kind.into()))
        || finding.kind == Kind::NoRedundancy && !can_accept
}

/// Gives the findings of each host that is silent as a whole the same remedies.
fn blame_hosts(reports: &mut BTreeMap<Area, Report>, status: &ClusterStatus, seen: &Observation) {
    let mut by_host = BTreeMap::<String, Vec<&mut Finding>>::new();
    for finding in reports.values_mut().flat_map(|report| &mut report.findings) {
        if let Some(host) = &finding.host {
            by_host.entry(files::names::short_name(host)).or_default().push(finding);
        }
    }
    for own in by_host.values_mut() {
        let kinds = own.iter().map(|finding| finding.kind).collect();
        let Some(host) = own.first().and_then(|finding| finding.host.clone()) else { continue };
        if let Some(remedies) = checks::of_silent_host(status, &seen.mount_point, &host, &kinds) {
            own.iter_mut().for_each(|finding| finding.remedies.clone_from(&remedies));
        }
    }
}

impl Verdict {
    /// Joins the reports of some areas. `seen` has the namespace's status, if that is known.
    #[must_use]
    pub fn new(
        mut reports: BTreeMap<Area, Report>,
        seen: &Observation,
        thresholds: &Thresholds,
        installation: &Installation,
    ) -> Verdict {
        let mut verdict = Verdict::default();
        if let Some(status) = seen.storage.current() {
            blame_hosts(&mut reports, status, seen);
            verdict.awaited_bricks = (status.awaiting_heartbeat.len(), status.map.bricks.len());
        }
        for report in reports.values_mut() {
            for mut finding in std::mem::take(&mut report.findings) {
                if finding.kind == Kind::NoRedundancy {
                    finding.condition = Condition::AtRisk;
                    let accept = Remedy::admin("If the cluster is to stay as it is:", "accept");
                    finding.remedies.push(accept.with_operand(&finding.id()));
                }
                let finding = finding.fitted_to(installation);
                if is_accepted(&finding, seen.storage.any()) {
                    verdict.accepted.push(finding);
                } else if thresholds.disabled.contains(&finding.kind) && !report.is_blind {
                    verdict.disabled.push(finding);
                } else {
                    report.findings.push(finding);
                }
            }
        }
        Verdict { reports, ..verdict }
    }

    /// Each finding once, the gravest first.
    #[must_use]
    pub fn findings(&self) -> Vec<&Finding> {
        let mut ids = BTreeSet::new();
        let all = self.reports.values().flat_map(|report| &report.findings);
        let mut all = Vec::from_iter(all.filter(|finding| ids.insert(finding.id())));
        all.sort_by_key(|finding| Reverse((finding.severity, finding.condition)));
        all
    }

    /// The findings that decide the condition. No rule for alerts hides a missing copy.
    fn decisive(&self) -> impl DoubleEndedIterator<Item = &Finding> {
        let hidden = self.disabled.iter().filter(|finding| finding.kind.is_missing_copy());
        self.reports.values().flat_map(|report| &report.findings).chain(hidden)
    }

    fn condition_of<'a>(&self, findings: impl Iterator<Item = &'a Finding>) -> Condition {
        let least = if self.awaited_bricks.0 > 0 { Condition::Waiting } else { Condition::Healthy };
        findings.map(|finding| finding.condition).fold(least, Condition::max)
    }

    /// The condition of the whole cluster.
    #[must_use]
    pub fn condition(&self) -> Condition {
        self.condition_of(self.decisive())
    }

    /// The condition of the parts that the filesystem has. It ignores the scheduler, and what a small cluster lacks.
    #[must_use]
    pub fn of_filesystem(&self) -> Condition {
        self.condition_of(
            self.decisive()
                .filter(|finding| !finding.area().is_on_mount() && finding.kind != Kind::NoRedundancy),
        )
    }

    /// The condition of the data and the namespace servers alone. A server may restart while that is healthy.
    #[must_use]
    pub fn of_copies(&self) -> Condition {
        self.condition_of(self.decisive().filter(|finding| finding.kind.is_missing_copy()))
    }

    /// Whether file data is lost or may be, even while the condition is a worse one.
    #[must_use]
    pub fn has_loss(&self) -> bool {
        self.decisive().any(|finding| finding.condition == Condition::Lost)
    }

    /// The condition in words, with the finding that decides it.
    #[must_use]
    pub fn summary(&self) -> String {
        let rank =
            |finding: &&Finding| (finding.condition, finding.kind == Kind::ReplicasMissing, finding.severity);
        let worst = self.decisive().rev().max_by_key(rank);
        let message = worst.map_or("", |worst| &worst.message);
        match self.condition() {
            Condition::Healthy => "healthy: every chain has all its copies".to_owned(),
            Condition::AtRisk => format!("at risk: every part is healthy, but {message}"),
            Condition::Waiting => format!(
                "waiting to hear from {} of {}: the namespace has just started, or changed its leader; a brick without a \
                 heartbeat is marked dead in a few seconds",
                self.awaited_bricks.0,
                counted(self.awaited_bricks.1, "brick", "bricks")
            ),
            Condition::Degraded if worst.is_some_and(|worst| worst.kind == Kind::ReplicasMissing) => {
                format!("degraded: {message}")
            }
            Condition::Degraded => format!("degraded: every chain has all its copies, but {message}"),
            Condition::Lost => format!("DATA LOST: {message}"),
            Condition::Unavailable => format!("DATA UNAVAILABLE: {message}"),
            Condition::Empty => message.to_owned(),
            Condition::Damaged => format!("DAMAGED: {message}"),
            Condition::Behind => format!("SET BACK: {message}"),
        }
    }

    /// The further failures after which files and jobs go on. `None` without the namespace's status.
    #[must_use]
    pub fn survives(&self) -> Option<Failures> {
        self.reports.get(&Area::Storage)?;
        self.reports.values().filter_map(|report| report.survives).reduce(Failures::least)
    }

    /// The areas that were read and not checked in full, each with the cause. A finding explains the gaps of its area.
    #[must_use]
    pub fn gaps(&self) -> Vec<String> {
        let gap = |(area, report): (&Area, &Report)| {
            let named =
                Vec::from_iter(report.awaited.iter().take(AWAITED_MAX).map(String::as_str)).join(", ");
            let more = if report.awaited.len() > AWAITED_MAX { " and others" } else { "" };
            match report.is_blind {
                true => Some(area.name().to_owned()),
                false if named.is_empty() || !report.findings.is_empty() => None,
                false => Some(format!("{} (no report from {named}{more})", area.name())),
            }
        };
        self.reports.iter().filter_map(gap).collect()
    }

    /// The findings, each with its own remedies. A brick that is down explains the missing replicas.
    #[must_use]
    pub fn problems(&self) -> Vec<Problem<'_>> {
        let mut all = self.findings();
        if all.iter().any(|finding| finding.kind == Kind::BrickDown) {
            all.retain(|finding| finding.kind != Kind::ReplicasMissing);
        }
        all.into_iter()
            .map(|finding| Problem { findings: vec![finding], remedies: finding.remedies.clone() })
            .collect()
    }

    /// As [`Verdict::problems`], but those whose first remedies are alike are one. It keeps the remedies that all of them have.
    #[must_use]
    pub fn grouped(&self) -> Vec<Problem<'_>> {
        let mut groups: Vec<Problem<'_>> = Vec::new();
        for problem in self.problems() {
            let is_alike = |group: &&mut Problem<'_>| {
                group
                    .remedies
                    .first()
                    .zip(problem.remedies.first())
                    .is_some_and(|(one, other)| one.is_like(other))
            };
            let Some(group) = groups.iter_mut().find(is_alike) else {
                groups.push(problem);
                continue;
            };
            group.remedies.retain_mut(|remedy| {
                let like = problem.remedies.iter().find(|other| other.is_like(remedy));
                like.inspect(|other| remedy.absorb(other)).is_some()
            });
            group.findings.extend(problem.findings);
        }
        groups
    }
}

#[cfg(test)]
mod tests;
