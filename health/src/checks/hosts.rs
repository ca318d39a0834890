//! The hosts: their agents, metrics, GPUs and backups.

use std::collections::BTreeSet;
use std::path::Path;

use files::names::same_host;
use files::shell::quote;
use files::units::{self, quantity};
use files::words::{counted, plain};
use monitor::catalog::units_of;
use monitor::node_daemon::Fault;
use monitor::overview::Host;
use queue::view::HostState;
use wire::meta::ClusterStatus;

use super::Report;
use super::namespace::host_of;
use crate::backups::Backup;
use crate::finding::{Finding, Kind, Severity};
use crate::observation::Observation;
use crate::protection::Failures;
use crate::remedy::{Remedy, path_word};
use crate::thresholds::Thresholds;

pub(super) fn remount(mount: &Path) -> Remedy {
    let mount = path_word(mount);
    let command =
        format!("systemctl kill --signal=KILL {mount}; umount -flc {mount}; systemctl restart {mount}");
    Remedy::installed("If its mount hangs or has ended:", command)
}

/// The remedies for all findings of a host that has no live mount. `None` leaves them their own. `kinds` are those of the
/// host's findings.
pub(crate) fn of_silent_host(
    status: &ClusterStatus,
    mount: &Path,
    host: &str,
    kinds: &BTreeSet<Kind>,
) -> Option<Vec<Remedy>> {
    if status.sessions.iter().any(|session| session.is_alive && same_host(&session.host, host)) {
        return None;
    }
    let bricks =
        status.map.bricks.values().filter(|brick| same_host(&brick.host, host)).map(|brick| brick.alive);
    let servers =
        status.servers.iter().filter(|server| same_host(&host_of(Some(status), server.endpoint), host));
    let answers = Vec::from_iter(bricks.chain(servers.map(|server| server.down.is_none())));
    let needs_mount = |kind: &Kind| matches!(kind, Kind::HostDown | Kind::MasterDown | Kind::NotRunning);
    let remount = remount(mount).on(host);
    if answers.contains(&true) {
        return kinds.iter().all(needs_mount).then(|| vec![remount, Remedy::rejoin(host)]);
    }
    // A host with a single role need not have a mount.
    if kinds.len() == 1 && !kinds.iter().any(needs_mount) {
        return None;
    }
    let restriction = if kinds.contains(&Kind::NamespaceServerDown) { "" } else { " --no-admin" };
    let join = format!("brickyard token host{restriction} | ssh root@{} brickyard join -", quote(host));
    let remedies = [
        Some(Remedy::by_hand("Switch the host on or reset it, and check its link.")),
        Some(Remedy::rejoin(host)),
        answers.is_empty().then_some(remount),
        Some(Remedy::installed("If it has a new system:", join)),
        Some(Remedy::installed("If it is lost for good:", format!("brickyard host remove {}", quote(host)))),
    ];
    Some(remedies.into_iter().flatten().collect())
}

fn check_metrics(name: &str, host: &Host, thresholds: &Thresholds, report: &mut Report) {
    for (metric, reading) in &host.metrics {
        let Some((severity, side, bound)) = thresholds.violation(metric, name, reading.value) else {
            continue;
        };
        let [value, bound] = [reading.value, bound].map(|number| quantity(number, units_of(metric, reading)));
        let path = host.details.fullest.as_ref().filter(|_| metric == "disk_used");
        let place = path.map(|path| format!(", in {path}")).unwrap_or_default();
        let remedy = match (metric.as_str(), path) {
            (_, Some(path)) => Remedy::free_space(path, name),
            ("gpus_lost" | "gpu_temperature", _) => Remedy::new("Show the GPUs.", "nvidia-smi"),
            ("namespace_backup_age", _) => {
                Remedy::new("Show the cause.", "journalctl -u brickyard-namespace -g backup")
            }
            _ => Remedy::new("Show the metrics.", "brickyard metric list"),
        };
        let message = format!("{metric} on {name} is {value}, {side} {bound}{place}");
        report.add(
            Finding::new(severity, Kind::Metric, format!("{name}:{metric}"), message).with([remedy.on(name)]),
        );
    }
}

fn missing_gpus(name: &str, missing: u64) -> Finding {
    let message = format!("{name} lacks {} that hosts.toml gives it", counted(missing, "GPU", "GPUs"));
    let advice = "Repair the card or its driver, or correct hosts.toml. Then restart the agent.";
    Finding::warning(Kind::GpusMissing, name, message).with([Remedy::installed(
        advice,
        "systemctl restart brickyard-agent",
    )
    .on(name)])
}

fn late_backup(backup: &Backup, root: &Path) -> Option<Finding> {
    let Backup { host, source, destination, .. } = backup;
    let age_s = monitor::now_s().saturating_sub(backup.ended_s);
    let place = plain(&format!("{host}:{destination}"));
    let message = format!(
        "the backup of {} to {place} has had no complete run for {}",
        plain(source),
        units::duration(age_s)
    );
    let remedies = [
        Remedy::new("Run it again.", &backup.command).on(host),
        Remedy::new("If it is no longer in use:", format!("rm {}", path_word(&backup.path(root)))),
    ];
    (age_s > backup.late_after_s).then(|| Finding::warning(Kind::BackupLate, place, message).with(remedies))
}

pub(super) fn check(seen: &Observation, thresholds: &Thresholds) -> Option<Report> {
    let overview = seen.scheduler.any()?;
    let mut report = Report::default();
    let count = |state| overview.hosts.values().filter(|host| host.state == state).count();
    let up = count(HostState::Up);
    for (name, host) in &overview.hosts {
        let restart = [Remedy::restart("the agent", "brickyard-agent", name), Remedy::rejoin(name)];
        match host.state {
            HostState::Down => {
                let severity = if up == 0 { Severity::Critical } else { Severity::Warning };
                report.add(
                    Finding::new(severity, Kind::HostDown, name, format!("the host {name} is down"))
                        .on(name)
                        .with(restart),
                );
            }
            HostState::Stopped => {
                report.add(
                    Finding::warning(Kind::NotRunning, name, format!("the agent on {name} has stopped"))
                        .with(restart),
                );
            }
            HostState::Up if host.metrics.is_empty() => drop(report.awaited.insert(name.clone())),
            HostState::Up => check_metrics(name, host, thresholds, &mut report),
            // An elastic queue may have switched it off.
            HostState::Absent => {}
        }
        if let Some(fault) = host.node_daemon {
            let predicate = match fault {
                Fault::Stopped => "does not run",
                Fault::Hung => "hangs",
            };
            let message = format!("the node daemon on {name} {predicate}, so that host gets no new accounts");
            let restart = Remedy::restart("the node daemon", "brickyard-node", name);
            report.add(
                Finding::warning(Kind::NotRunning, format!("{name}:node"), message).on(name).with([restart]),
            );
        }
        if host.state != HostState::Up || host.metrics.is_empty() {
            report.unknown.extend([Kind::Metric, Kind::GpusMissing].map(|kind| (kind, name.clone())));
        } else if host.missing_gpus > 0 {
            report.add(missing_gpus(name, host.missing_gpus));
        }
    }
    let has_stopped = count(HostState::Stopped) > 0;
    if up == 0
        && (has_stopped || report.findings.is_empty())
        && overview.jobs.iter().any(|job| job.state == queue::listing::State::Waiting)
    {
        // An elastic queue may be about to switch a host on.
        let severity = if has_stopped { Severity::Critical } else { Severity::Warning };
        let start = Remedy::installed(
            "Start an agent. Run on a host for jobs:",
            "systemctl enable --now brickyard-agent",
        );
        report
            .add(Finding::new(severity, Kind::NotRunning, "", "jobs wait, and no host is up").with([start]));
    }
    let root = seen.mount_point.join(".cluster");
    report
        .findings
        .extend(seen.backups.any().into_iter().flatten().filter_map(|backup| late_backup(backup, &root)));
    report.findings.extend(seen.backups.problem.as_ref().map(|why| {
        Finding::warning(Kind::BackupLate, "", format!("the records of the backups cannot be read: {why}"))
    }));
    report.survives =
        (overview.hosts.len() > count(HostState::Absent)).then(|| Failures::of_hosts(up.saturating_sub(1)));
    report.summary =
        [vec![format!("{} up", counted(up, "host", "hosts"))], thresholds.doubts(Some(overview))]
            .concat()
            .join("; ");
    report.add_figures([("hosts_up", up as u64), ("hosts_down", count(HostState::Down) as u64)]);
    Some(report)
}
