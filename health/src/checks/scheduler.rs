//! The masters, their settings and their queues.

use std::collections::BTreeSet;

use files::words::counted;
use monitor::overview::Overview;
use queue::masters::Status as Masters;

use super::Report;
use super::bricks::bytes;
use crate::finding::{Finding, Kind, Severity};
use crate::observation::{Observation, Space};
use crate::protection::Failures;
use crate::remedy::Remedy;
use crate::thresholds::Thresholds;

const UNIT: &str = "brickyard-master";
/// With so few free bytes the filesystem is full. Its size shrinks when other data fills the disks, so a share can mislead.
const FULL_BYTES: u64 = 64 << 20;

/// The mount shows this to a user without a credential too.
fn is_full(Space { free, total }: Space, thresholds: &Thresholds) -> bool {
    let severity = thresholds.space.severity_of(100.0 * free as f64 / total as f64);
    total > 0 && (free < FULL_BYTES || severity == Some(Severity::Critical))
}

fn check_masters(masters: &Masters, report: &mut Report) {
    let active = masters.active.as_ref().map(|active| &active.process);
    for process in &masters.hung {
        let host = &process.host;
        let finding = match active {
            Some(active) if active == process => {
                Finding::critical(Kind::MasterDown, "", format!("the master on {host} hangs"))
            }
            _ => Finding::warning(Kind::MasterDown, host, format!("the standby master on {host} hangs")),
        };
        let stuck = Remedy::admin("It may also wait for a slow disk. Show the requests that wait.", "stuck");
        report.add(finding.on(host).with([Remedy::restart("the master", UNIT, host), stuck]));
    }
    let working =
        active.into_iter().chain(&masters.standbys).filter(|process| !masters.hung.contains(process));
    let hosts = BTreeSet::from_iter(working.map(|process| &process.host));
    let start = |advice| Remedy::installed(advice, format!("systemctl start {UNIT}"));
    match hosts.first() {
        _ if active.is_none() => {
            let start = hosts.is_empty().then(|| start("Start a master. Run on a host that has had one:"));
            let show = Remedy::new("Show the state of the masters.", "brickyard master status");
            report
                .add(Finding::critical(Kind::MasterDown, "", "no master is active").with(start).with([show]));
        }
        Some(only) if hosts.len() == 1 && masters.hung.is_empty() => {
            let message = format!("only {only} has a master, so no job starts without that machine");
            let remedies = [start("If another server has had a master, run there:"), Remedy::add_server()];
            report.add(Finding::warning(Kind::NoRedundancy, "master", message).with(remedies));
        }
        _ => {}
    }
    report.survives = Some(Failures::of_hosts(masters.working().map_or(0, |_| hosts.len() - 1)));
}

fn check_settings(masters: &Masters, overview: &Overview, report: &mut Report) {
    for (subject, mistake, command) in [
        ("scheduler", &overview.mistake, "brickyard qstat -g c"),
        ("failover", &masters.settings_error, "brickyard master status"),
    ] {
        report.findings.extend(mistake.as_ref().map(|mistake| {
            Finding::warning(
                Kind::Configuration,
                subject,
                format!("the previous settings stay in force: {mistake}"),
            )
            .with([Remedy::new("Correct the file. Show the mistake.", command)])
        }));
    }
    if !overview.clashes.is_empty() {
        let message = format!(
            "local users or groups clash with the cluster's accounts on {}",
            overview.clashes.join(", ")
        );
        let remedy = Remedy::new("Show the clashes and their remedies.", "brickyard user list");
        report.add(Finding::warning(Kind::Configuration, "accounts", message).with([remedy]));
    }
    for (host, instances) in overview.hosts.iter().map(|(name, host)| (name, &host.instances)) {
        for name in instances.iter().filter(|own| own.has_error).map(|own| format!("{}@{host}", own.queue)) {
            let advice = "Clear the error. Until then, the command qstat -f -explain E shows its cause.";
            let remedy = Remedy::new(advice, "brickyard qmod -cq").with_operand(&name);
            report.add(
                Finding::warning(Kind::QueueError, &name, format!("the queue {name} is in error state"))
                    .with([remedy]),
            );
        }
    }
}

pub(super) fn check(seen: &Observation, thresholds: &Thresholds) -> Option<Report> {
    let masters = seen.masters.any()?;
    let overview = seen.scheduler.any()?;
    let mut report = Report::default();
    check_masters(masters, &mut report);
    if let Some(space) = seen.mount.any().filter(|space| is_full(**space, thresholds)) {
        let message =
            format!("the filesystem has only {} free: its disks are full or down", bytes(space.free));
        report.add(
            Finding::critical(Kind::FilesystemFull, "", message)
                .with([Remedy::delete_files(&seen.mount_point)]),
        );
    }
    check_settings(masters, overview, &mut report);
    let jobs = &overview.cluster;
    let host = masters.active.as_ref().map_or("", |active| &active.process.host);
    report.summary = format!(
        "master on {host}, {} running, {} waiting",
        counted(jobs.running, "job", "jobs"),
        jobs.waiting
    );
    report.add_figures([
        ("standbys", masters.standbys.len() as u64),
        ("jobs_running", jobs.running),
        ("jobs_waiting", jobs.waiting),
        ("slots_used", jobs.slots_used),
        ("slots", jobs.slots),
    ]);
    Some(report)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filesystem_is_full_by_its_bytes_or_its_share() {
        for (free, total, expected) in
            [(20, 40, true), (200, 10_000, true), (400, 10_000, false), (0, 0, false)]
        {
            let space = Space { free: free << 20, total: total << 20 };
            assert_eq!(is_full(space, &Thresholds::default()), expected, "{free} of {total}");
        }
    }
}
