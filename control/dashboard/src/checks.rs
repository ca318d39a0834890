//! Judges an observation. `brickyard health` and the alerts share these checks.

use monitor::catalog::units_of;
use monitor::overview::Overview;
use queue::view::HostState;
use serde::{Deserialize, Serialize};
use services::status::Condition;

use crate::finding::{Area, Finding, Kind, Severity};
use crate::format::{bytes, counted, quantity};
use crate::observation::Observation;
use crate::rules::Rules;
use crate::storage::Data;

/// The result of checking one area.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// The problems.
    pub findings: Vec<Finding>,
    /// A few words for the case without problems.
    pub summary: String,
    /// Performance data. A name that ends in `_bytes` has that unit.
    pub figures: Vec<(String, u64)>,
    /// The area could not be examined. At most the cause is among the findings.
    pub is_blind: bool,
    /// The kinds and subjects that could not be examined, such as the metrics of a host that is down.
    pub unknown: Vec<(Kind, String)>,
}

impl Report {
    /// An area that one critical problem hides.
    #[must_use]
    pub fn hidden_by(kind: Kind, message: String) -> Report {
        let mut report = Report { is_blind: true, ..Report::default() };
        report.find(kind, "", Severity::Critical, message);
        report
    }

    fn find(&mut self, kind: Kind, subject: &str, severity: Severity, message: String) {
        self.findings.push(Finding { kind, subject: subject.to_owned(), severity, message });
    }

    fn with<const N: usize>(self, summary: String, figures: [(&str, u64); N]) -> Report {
        Report { summary, figures: figures.map(|(name, value)| (name.to_owned(), value)).into(), ..self }
    }
}

/// Checks one area. `None` if it has not been read yet.
#[must_use]
pub fn check(area: Area, seen: &Observation, rules: &Rules) -> Option<Report> {
    let problem = match area {
        Area::Namespace | Area::Storage => {
            let outage = seen.storage.problem.clone().or_else(|| seen.storage.any()?.outage.clone());
            outage.map(|why| (Kind::NamespaceDown, format!("the namespace is down: {why}")))
        }
        _ => {
            let own = if area == Area::Services { &seen.services.problem } else { &seen.scheduler.problem };
            let why = seen.mount.problem.as_ref().or(seen.masters.problem.as_ref()).or(own.as_ref());
            why.map(|why| (Kind::MountDown, format!("the control directory cannot be read: {why}")))
        }
    };
    let mut report = match (problem, area) {
        (Some((kind, message)), _) => Report::hidden_by(kind, message),
        (None, Area::Namespace) => namespace(seen)?,
        (None, Area::Storage) => storage(seen.storage.any()?.data.as_ref()?, rules),
        (None, Area::Scheduler) => scheduler(seen)?,
        (None, Area::Hosts) => hosts(seen.scheduler.any()?, rules),
        (None, Area::Services) => services(seen.services.any()?),
    };
    report.findings.retain(|finding| report.is_blind || rules.is_enabled(finding.kind));
    Some(report)
}

fn namespace(seen: &Observation) -> Option<Report> {
    let (storage, mut report) = (seen.storage.any()?, Report::default());
    let data = storage.data.as_ref()?;
    for server in storage.servers.iter().filter(|server| !server.is_well) {
        let message = format!("the namespace server at {} is {}", server.address, server.state);
        report.find(Kind::NamespaceServerDown, &server.address, Severity::Warning, message);
    }
    let (all, up) = (storage.servers.len().max(1), storage.servers.len().max(1) - report.findings.len());
    let figures = [
        ("servers", all as u64),
        ("servers_up", up as u64),
        ("mounts", data.mounts as u64),
        ("inodes", data.inodes),
    ];
    Some(report.with(format!("{} up", counted(up, "namespace server")), figures))
}

fn storage(data: &Data, rules: &Rules) -> Report {
    let mut report = Report::default();
    let (all, unserved, short) = (data.chains.len(), data.chains_below(1), data.chains_below(data.replicas));
    if unserved > 0 || all == 0 {
        let message = if all == 0 {
            data.summary.clone()
        } else {
            format!("{unserved} of {all} chains have no serving replica")
        };
        report.find(Kind::DataUnavailable, "", Severity::Critical, message);
    }
    for brick in &data.bricks {
        let (id, name) = (brick.id.to_string(), format!("brick {} on {}", brick.id, brick.host));
        let free_percent = 100.0 * brick.free_bytes as f64 / brick.total_bytes.max(brick.disk_bytes) as f64;
        if brick.is_down || brick.total_bytes == 0 {
            report.unknown.extend([Kind::SpaceLow, Kind::CorruptBlock].map(|kind| (kind, id.clone())));
        }
        if brick.is_down {
            report.find(Kind::BrickDown, &id, Severity::Warning, format!("{name} is down"));
        } else if let Some(severity) = rules.space.severity_of(free_percent) {
            let message = format!("{name} has only {} free ({free_percent:.1} %)", bytes(brick.free_bytes));
            report.find(Kind::SpaceLow, &id, severity, message);
        }
        if brick.lost_blocks > 0 {
            let message = format!(
                "{name} has {} that no replica can repair",
                counted(brick.lost_blocks as usize, "corrupt block")
            );
            report.find(Kind::CorruptBlock, &id, Severity::Critical, message);
        }
    }
    for (machine, message) in &data.skewed_clocks {
        report.find(Kind::ClockSkew, machine, Severity::Warning, message.clone());
    }
    if short > unserved {
        report.find(
            Kind::ReplicasMissing,
            "",
            Severity::Warning,
            format!("{short} of {all} chains lack a replica"),
        );
    }
    let (up, (free, total)) = (data.bricks.iter().filter(|brick| !brick.is_down).count(), data.space());
    let figures = [
        ("bricks", data.bricks.len() as u64),
        ("bricks_up", up as u64),
        ("chains", all as u64),
        ("chains_degraded", short as u64),
        ("corrupt_blocks", data.bricks.iter().map(|brick| brick.corrupt_blocks).sum()),
        ("free_bytes", free),
        ("capacity_bytes", total),
    ];
    report.with(format!("{} up, {} free", counted(up, "brick"), bytes(free)), figures)
}

fn scheduler(seen: &Observation) -> Option<Report> {
    let (masters, overview, mut report) = (seen.masters.any()?, seen.scheduler.any()?, Report::default());
    if masters.active.is_none() {
        report.find(Kind::MasterDown, "", Severity::Critical, "no master is active".into());
    }
    for (subject, mistake) in [("scheduler", &overview.mistake), ("failover", &masters.settings_error)] {
        if let Some(mistake) = mistake {
            report.find(
                Kind::Configuration,
                subject,
                Severity::Warning,
                format!("the previous settings stay in force: {mistake}"),
            );
        }
    }
    for (host, instance) in overview
        .hosts
        .iter()
        .flat_map(|(name, host)| host.instances.iter().map(move |instance| (name, instance)))
    {
        if instance.has_error {
            let name = format!("{}@{host}", instance.queue);
            report.find(
                Kind::QueueError,
                &name,
                Severity::Warning,
                format!("the queue {name} is in error state"),
            );
        }
    }
    let (jobs, host) = (&overview.cluster, masters.active.as_ref().map_or("", |active| &active.process.host));
    let running = jobs.running;
    let figures = [
        ("standbys", masters.standbys.len() as u64),
        ("jobs_running", running),
        ("jobs_waiting", jobs.waiting),
        ("slots_used", jobs.slots_used),
        ("slots", jobs.slots),
    ];
    Some(report.with(
        format!("master on {host}, {} running, {} waiting", counted(running as usize, "job"), jobs.waiting),
        figures,
    ))
}

fn hosts(overview: &Overview, rules: &Rules) -> Report {
    let mut report = Report::default();
    let count = |state| overview.hosts.values().filter(|host| host.state == state).count();
    let (up, down) = (count(HostState::Up), count(HostState::Down));
    for (name, host) in &overview.hosts {
        if host.state == HostState::Down {
            let severity = if up == 0 { Severity::Critical } else { Severity::Warning };
            report.find(Kind::HostDown, name, severity, format!("the host {name} is down"));
        }
        if host.state != HostState::Up || host.metrics.is_empty() {
            report.unknown.push((Kind::Metric, name.clone()));
            continue;
        }
        for (metric, reading) in &host.metrics {
            if let Some((severity, side, bound)) = rules.violation(metric, name, reading.value) {
                let [value, bound] =
                    [reading.value, bound].map(|number| quantity(number, units_of(metric, reading)));
                let message = format!("{metric} on {name} is {value}, {side} {bound}");
                report.find(Kind::Metric, &format!("{name}:{metric}"), severity, message);
            }
        }
    }
    report.with(format!("{} up", counted(up, "host")), [("hosts_up", up as u64), ("hosts_down", down as u64)])
}

fn services(services: &[services::status::Status]) -> Report {
    let mut report = Report::default();
    for service in services {
        let (name, up) = (&service.name, service.up());
        let (severity, message) = match service.state {
            Condition::Up | Condition::Stopped if service.error.is_none() => continue,
            Condition::Unreadable => (
                Severity::Warning,
                format!("the service {name} cannot be checked, because this user may not read its file"),
            ),
            Condition::Degraded => {
                (Severity::Warning, format!("the service {name} has {up} of {} instances", service.wanted))
            }
            Condition::Up | Condition::Stopped | Condition::Invalid => {
                (Severity::Warning, format!("the file of the service {name} is invalid"))
            }
            Condition::Starting | Condition::Failed | Condition::Down => {
                (Severity::Critical, format!("the service {name} is down"))
            }
        };
        report.find(Kind::ServiceDown, name, severity, message);
    }
    let up = services.iter().filter(|service| service.state == Condition::Up).count();
    report.with(
        format!("{} up", counted(up, "service")),
        [("services", services.len() as u64), ("services_up", up as u64)],
    )
}
