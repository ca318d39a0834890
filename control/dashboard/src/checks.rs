//! Judges an observation. `brickyard health` and the alerts share these checks.

use std::collections::BTreeMap;

use monitor::catalog::units_of;
use monitor::overview::Overview;
use queue::view::HostState;
use serde::{Deserialize, Serialize};
use services::status::Condition;

use crate::finding::{Area, Finding, Kind, Severity};
use crate::format::{bytes, counted, quantity};
use crate::observation::{Observation, Space};
use crate::rules::Rules;
use crate::storage::{Data, Health, Pool};

/// With so few free bytes the filesystem is full. Its size shrinks when other data fills the disks, so a share can mislead.
const FULL_BYTES: u64 = 64 << 20;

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
            let own = match area {
                Area::Services => &seen.services.problem,
                Area::Vms => &seen.vms.problem,
                _ => &seen.scheduler.problem,
            };
            let why = seen.mount.problem.as_ref().or(seen.masters.problem.as_ref()).or(own.as_ref());
            why.map(|why| (Kind::MountDown, format!("the control directory cannot be read: {why}")))
        }
    };
    let mut report = match (problem, area) {
        (Some((kind, message)), _) => Report::hidden_by(kind, message),
        (None, Area::Namespace) => namespace(seen)?,
        (None, Area::Storage) => storage(seen.storage.any()?.data.as_ref()?, rules),
        (None, Area::Scheduler) => scheduler(seen, rules)?,
        (None, Area::Hosts) => hosts(seen.scheduler.any()?, rules),
        (None, Area::Services) => services(seen.services.any()?),
        (None, Area::Vms) => vms(seen.vms.any()?),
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

/// One finding for each pool that has unavailable data.
fn unavailable(data: &Data, report: &mut Report) {
    if data.chains.is_empty() {
        report.find(Kind::DataUnavailable, "", Severity::Critical, data.summary.clone());
    }
    let mut pools = BTreeMap::<&str, (usize, usize)>::new();
    for chain in &data.chains {
        let (unserved, all) = pools.entry(&chain.pool).or_default();
        *unserved += usize::from(chain.health == Health::Unavailable);
        *all += 1;
    }
    for (pool, (unserved, all)) in pools.into_iter().filter(|(_, (unserved, _))| *unserved > 0) {
        let of_pool = if pool.is_empty() { String::new() } else { format!(" of the pool {pool}") };
        let message = format!("{unserved} of {all} chains{of_pool} have no serving replica");
        report.find(Kind::DataUnavailable, pool, Severity::Critical, message);
    }
}

fn pool(pool: &Pool, rules: &Rules, report: &mut Report) {
    let name = &pool.name;
    match pool.survives {
        None => report.unknown.push((Kind::PoolAtRisk, name.clone())),
        Some(failures) if pool.is_degraded && failures.disks == 0 => {
            let message = format!("the pool {name} ({}) survives no further failure", pool.redundancy);
            report.find(Kind::PoolAtRisk, name, Severity::Warning, message);
        }
        Some(_) => {}
    }
    let free_percent = 100.0 * pool.free_bytes as f64 / pool.total_bytes as f64;
    if pool.total_bytes == 0 {
        report.unknown.push((Kind::PoolSpaceLow, name.clone()));
    } else if let Some(severity) = rules.space.severity_of(free_percent) {
        let message =
            format!("the pool {name} has only {} free ({free_percent:.1} %)", bytes(pool.free_bytes));
        report.find(Kind::PoolSpaceLow, name, severity, message);
    }
    report.figures.push((format!("pool_{name}_free_bytes"), pool.free_bytes));
    report.figures.extend(pool.survives.map(|more| (format!("pool_{name}_survives"), more.disks as u64)));
}

fn storage(data: &Data, rules: &Rules) -> Report {
    let mut report = Report::default();
    let [unserved, short] = [Health::Degraded, Health::Whole].map(|least| data.chains_below(least));
    let all = data.chains.len();
    unavailable(data, &mut report);
    if let Some(loss) = &data.loss {
        // No pool can have this name.
        report.find(Kind::DataUnavailable, "lost.data", Severity::Critical, format!("data is lost: {loss}"));
    }
    for brick in &data.bricks {
        let (id, name) = (brick.id.to_string(), format!("brick {} on {}", brick.id, brick.host));
        let free_percent = 100.0 * brick.free_bytes as f64 / brick.total_bytes.max(brick.disk_bytes) as f64;
        if brick.is_down || brick.total_bytes == 0 {
            report.unknown.extend([Kind::SpaceLow, Kind::CorruptBlock].map(|kind| (kind, id.clone())));
        }
        if brick.is_down {
            report.find(Kind::BrickDown, &id, Severity::Warning, format!("{name} is down"));
        } else if brick.is_full {
            let message = format!("{name} is full, with only {} free", bytes(brick.free_bytes));
            report.find(Kind::SpaceLow, &id, Severity::Critical, message);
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
    for problem in data.snapshots.problems.iter().chain(&data.jobs.problems) {
        let severity =
            if problem.kind == Kind::RebuildFailed { Severity::Critical } else { Severity::Warning };
        report.find(problem.kind, &problem.subject, severity, problem.message.clone());
    }
    report.findings.extend(data.disk_findings.iter().cloned());
    if short > unserved {
        let message = match short.saturating_sub(data.chains_on_one_machine) {
            0 => format!("{short} of {all} chains have all their copies on one machine"),
            lacking => format!("{lacking} of {all} chains lack a replica"),
        };
        report.find(Kind::ReplicasMissing, "", Severity::Warning, message);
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
    let mut report = report.with(format!("{} up, {} free", counted(up, "brick"), bytes(free)), figures);
    if data.snapshots.volumes > 0 {
        let figures = [("volumes", data.snapshots.volumes), ("snapshots", data.snapshots.snapshots)];
        report.figures.extend(figures.map(|(name, value)| (name.to_owned(), value)));
    }
    if data.has_pools() {
        data.pools.iter().for_each(|one| pool(one, rules, &mut report));
    }
    report
}

/// The mount shows this to a user without a credential too.
fn is_full(Space { free, total }: Space, rules: &Rules) -> bool {
    let severity = rules.space.severity_of(100.0 * free as f64 / total as f64);
    total > 0 && (free < FULL_BYTES || severity == Some(Severity::Critical))
}

fn scheduler(seen: &Observation, rules: &Rules) -> Option<Report> {
    let (masters, overview, mut report) = (seen.masters.any()?, seen.scheduler.any()?, Report::default());
    if masters.active.is_none() {
        report.find(Kind::MasterDown, "", Severity::Critical, "no master is active".into());
    }
    if let Some(space) = seen.mount.any().filter(|space| is_full(**space, rules)) {
        let message =
            format!("the filesystem has only {} free: its disks are full or down", bytes(space.free));
        report.find(Kind::FilesystemFull, "", Severity::Critical, message);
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
    if !overview.clashes.is_empty() {
        let message = format!(
            "local users or groups clash with the cluster's accounts on {}",
            overview.clashes.join(", ")
        );
        report.find(Kind::Configuration, "accounts", Severity::Warning, message);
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
                let path = host.details.fullest.as_ref().filter(|_| metric == "disk_used");
                let place = path.map(|path| format!(", in {path}")).unwrap_or_default();
                let message = format!("{metric} on {name} is {value}, {side} {bound}{place}");
                report.find(Kind::Metric, &format!("{name}:{metric}"), severity, message);
            }
        }
    }
    let summary = [vec![format!("{} up", counted(up, "host"))], rules.doubts(Some(overview))].concat();
    report.with(summary.join("; "), [("hosts_up", up as u64), ("hosts_down", down as u64)])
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

fn vms(vms: &[vm::Status]) -> Report {
    let mut report = Report::default();
    for vm in vms {
        let note = format!("{:.200}", vm.note).replace(char::is_control, " ");
        let problem = match vm.state {
            vm::Condition::Failed => format!("has failed: {note}"),
            vm::Condition::Paused => "is paused, because its disk cannot be used".to_owned(),
            vm::Condition::Waiting if vm.ha => format!("is down: {note}"),
            // The alert about its host or the master says it.
            vm::Condition::Unknown => {
                report.unknown.push((Kind::VmFailed, vm.name.clone()));
                continue;
            }
            _ => continue,
        };
        report.find(
            Kind::VmFailed,
            &vm.name,
            Severity::Warning,
            format!("the VM {} of {} {problem}", vm.name, vm.owner),
        );
    }
    let running =
        vms.iter().filter(|vm| matches!(vm.state, vm::Condition::Running | vm::Condition::Migrating)).count();
    let figures = [
        ("vms", vms.len() as u64),
        ("vms_running", running as u64),
        ("vms_failed", report.findings.len() as u64),
    ];
    report.with(format!("{} running", counted(running, "VM")), figures)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use monitor::overview::Host;
    use queue::sample::Details;

    use super::*;
    use crate::storage::{Brick, Chain, Failures};

    fn messages(report: Report) -> Vec<(Severity, String)> {
        report.findings.into_iter().map(|finding| (finding.severity, finding.message)).collect()
    }

    #[test]
    fn full_disks_are_critical_whatever_their_size() {
        const MIB: u64 = 1 << 20;
        let rules = Rules::default();
        let brick = Brick {
            is_full: true,
            total_bytes: 64 * MIB,
            free_bytes: 15 * MIB,
            host: "a".into(),
            ..Brick::default()
        };
        let chains = vec![Chain::default()];
        assert_eq!(
            messages(storage(&Data { bricks: vec![brick], chains, ..Data::default() }, &rules)),
            [(Severity::Critical, "brick 0 on a is full, with only 15 MiB free".to_owned())]
        );
        for (free, total, expected) in
            [(20, 40, true), (200, 10_000, true), (400, 10_000, false), (0, 0, false)]
        {
            assert_eq!(
                is_full(Space { free: free * MIB, total: total * MIB }, &rules),
                expected,
                "{free} of {total}"
            );
        }
    }

    #[test]
    fn each_pool_has_its_own_findings() {
        let pool = |name: &str, disks: Option<usize>, is_degraded, free_bytes| Pool {
            name: name.into(),
            redundancy: "4+2".into(),
            total_bytes: 1000,
            free_bytes,
            survives: disks.map(|disks| Failures { disks, hosts: 0 }),
            is_degraded,
            ..Pool::default()
        };
        let pools = vec![
            pool("default", Some(1), true, 50),
            pool("single", Some(0), false, 500),
            pool("archive", Some(0), true, 500),
            pool("scratch", None, true, 500),
        ];
        let down = Chain { pool: "scratch".into(), health: Health::Unavailable, ..Chain::default() };
        let mut data = Data { pools, chains: vec![Chain::default(), down], ..Data::default() };
        let ids =
            |data: &Data| Vec::from_iter(storage(data, &Rules::default()).findings.iter().map(Finding::id));
        assert_eq!(
            ids(&data),
            ["data_unavailable:scratch", "pool_space_low:default", "pool_at_risk:archive"]
        );
        data.pools.truncate(1);
        data.chains.truncate(1);
        assert_eq!(ids(&data), [""; 0], "the bricks' alerts cover a cluster without pools");
    }

    #[test]
    fn the_default_rules_name_a_full_local_disk_and_a_lost_or_hot_gpu() {
        let dir = tempfile::tempdir().unwrap();
        files::layout::create(dir.path(), &[queue::paths::create]).unwrap();
        let mut overview = Overview::load(dir.path()).unwrap();
        let metrics =
            [("disk_used", 97.0), ("gpu_temperature", 93.0), ("gpu_used", 100.0), ("gpus_lost", 1.0)];
        let host = Host {
            state: HostState::Up,
            arch: String::new(),
            metrics: metrics.map(|(name, value)| (name.to_owned(), value.into())).into(),
            details: Details { fullest: Some("/scratch".into()), ..Details::default() },
            instances: Vec::new(),
        };
        overview.hosts.insert("n".into(), host);
        let expected = [
            "disk_used on n is 97 %, above 95 %, in /scratch",
            "gpu_temperature on n is 93 °C, above 90 °C",
            "gpus_lost on n is 1, above 0",
        ];
        assert_eq!(
            messages(hosts(&overview, &Rules::default())),
            expected.map(|text| (Severity::Warning, text.to_owned()))
        );
    }
}
