//! The bricks, their disks, and the links and clocks of their hosts.

use std::path::Path;

use files::units::{self, quantity};
use files::words::{counted, plain};
use wire::map::BrickInfo;
use wire::meta::{BrickReport, ClockSkew, ClusterStatus};

use super::Report;
use crate::bricks::{self, State, chain_count, report_of};
use crate::finding::{Finding, Kind, Severity};
use crate::notes;
use crate::remedy::Remedy;
use crate::thresholds::Thresholds;

/// The directory of the bricks that have a unit.
const INSTALLED: &str = "/srv/brickyard/";

pub(super) fn bytes(bytes: u64) -> String {
    quantity(bytes as f64, "B")
}

/// One brick of a cluster.
struct Brick<'a> {
    status: &'a ClusterStatus,
    info: &'a BrickInfo,
    report: BrickReport,
}

impl Brick<'_> {
    /// A finding whose message begins with the brick's number, host and device.
    fn finding(&self, severity: Severity, kind: Kind, predicate: &str) -> Finding {
        let BrickInfo { id, host, .. } = self.info;
        let device =
            bricks::device_of(self.status, *id).map(|device| format!(", {device},")).unwrap_or_default();
        Finding::new(severity, kind, id, format!("brick {id} on {host}{device} {predicate}"))
    }

    fn dir(&self) -> Option<&str> {
        self.status.devices.get(&self.info.id)?.dir.as_deref()
    }

    /// Its unit, or else a pattern for those of all bricks of its host.
    fn unit(&self) -> String {
        format!("brickyard-brick@{}", self.dir().and_then(|dir| dir.strip_prefix(INSTALLED)).unwrap_or("*"))
    }

    fn swap(&self, condition: &str) -> Remedy {
        let advice = format!("{condition}, swap it. Add --encrypt if it was encrypted.");
        Remedy::installed(&advice, "brickyard join --disk DEVICE --format").on(&self.info.host)
    }

    fn down(&self) -> Finding {
        let BrickInfo { id, host, endpoint, .. } = self.info;
        let restart = Remedy::restart("the brick", &self.unit(), host);
        let swap = self.swap("If its disk has failed");
        let (predicate, remedies) = match &self.report.failed {
            Some(why) => (format!("is down: {}", plain(why)), vec![swap]),
            None if bricks::is_unreachable(self.status, self.info) => {
                let advice = "Check its firewall and the MTU of its link. This names the cause.";
                (
                    format!("is down: it cannot be reached at {endpoint}"),
                    vec![Remedy::installed(advice, "brickyard join").on(host)],
                )
            }
            None => ("is down".to_owned(), vec![restart, Remedy::rejoin(host), swap]),
        };
        let remove = Remedy::admin(
            "No data is missing without it. If it is gone for good:",
            &format!("brick remove {id}"),
        );
        let remove = (chain_count(self.status, *id) == 0).then_some(remove);
        self.finding(Severity::Warning, Kind::BrickDown, &predicate).on(host).with(remedies).with(remove)
    }

    fn space(&self, mount: &Path, thresholds: &Thresholds) -> Option<Finding> {
        let BrickReport { total_bytes, disk_bytes, free_bytes, .. } = self.report;
        let free_percent = 100.0 * free_bytes as f64 / total_bytes.max(disk_bytes) as f64;
        let (severity, predicate) = if self.report.is_full() {
            (Severity::Critical, format!("is full, with only {} free", bytes(free_bytes)))
        } else {
            let severity = thresholds.space.severity_of(free_percent)?;
            (severity, format!("has only {} free ({free_percent:.1} %)", bytes(free_bytes)))
        };
        let has_foreign_files = disk_bytes.saturating_sub(total_bytes) > disk_bytes / 10;
        let foreign =
            self.dir().filter(|_| has_foreign_files).map(|dir| Remedy::free_space(dir, &self.info.host));
        Some(
            self.finding(severity, Kind::SpaceLow, &predicate)
                .with(foreign)
                .with([Remedy::delete_files(mount)]),
        )
    }

    fn disk(&self) -> impl Iterator<Item = Finding> {
        let id = self.info.id;
        let lost = (self.report.lost_blocks > 0).then(|| {
            let blocks = counted(self.report.lost_blocks, "corrupt block", "corrupt blocks");
            let check = Remedy::admin("List the damaged files. Restore or delete them.", "check --data-too");
            self.finding(
                Severity::Critical,
                Kind::CorruptBlock,
                &format!("has {blocks} that no replica can repair"),
            )
            .with([check])
        });
        let slow = self.status.slow_disks.iter().find(|disk| disk.brick == id).map(|disk| {
            let remedies = [
                Remedy::admin(
                    "Ask whether the other bricks have all its data.",
                    &format!("brick can-stop {}", files::shell::quote(&self.info.host)),
                ),
                self.swap("If they have, and its disk stays slow"),
                Remedy::admin("Otherwise move the data off it first.", &format!("brick drain {id} --wait")),
            ];
            let message = format!("brick {id} on {}: {}", self.info.host, notes::slow_note(disk));
            Finding::warning(Kind::BrickSlow, id, message).with(remedies)
        });
        let late = (*self.report.late_scrub_s > 0).then(|| {
            let advice =
                "If that takes over a week, raise BRICKYARD_SCRUB_RATE in the unit's environment, and restart the brick.";
            let message = format!(
                "brick {id} on {}: {}",
                self.info.host,
                notes::late_scrub_note(*self.report.late_scrub_s)
            );
            let edit = Remedy::installed(advice, "systemctl edit brickyard-brick@").on(&self.info.host);
            let scrub = Remedy::admin("Scrub it now, at the full rate.", &format!("brick scrub {id}"));
            let resume = bricks::is_paused(&self.status.map).then(Remedy::resume_work);
            Finding::warning(Kind::ScrubLate, id, message).with(resume).with([scrub, edit])
        });
        [lost, slow, late].into_iter().flatten()
    }
}

fn skew(skew: &ClockSkew) -> Finding {
    let side = if skew.offset_ms < 0 { "behind" } else { "ahead of" };
    let offset = units::duration((skew.offset_ms.unsigned_abs() + 500) / 1000);
    let machine = plain(&skew.machine);
    let host = machine.parse().ok().and_then(|server: wire::net::Endpoint| server.address());
    let host = host.or(machine.parse().ok()).map_or(machine.clone(), |address| address.ip().to_string());
    Finding::warning(
        Kind::ClockSkew,
        &machine,
        format!("the clock of {machine} is {offset} {side} the other machines"),
    )
    .with([Remedy::new("Synchronize the clock.", "timedatectl set-ntp true").on(&host)])
}

fn partitions(status: &ClusterStatus) -> impl Iterator<Item = Finding> {
    let name = |brick| match status.map.bricks.get(&brick) {
        Some(info) => format!("brick {brick} ({} on {})", info.endpoint, info.host),
        None => format!("brick {brick}"),
    };
    // A brick that is down reaches nobody, and has a finding of its own.
    let is_up = |brick| status.map.bricks.get(brick).is_some_and(|info| !bricks::is_down(status, info));
    status.partitioned_ms.iter().filter(move |(pair, _)| pair.iter().all(is_up)).map(move |([a, b], ms)| {
        let message = format!("{} and {} cannot reach each other for {} s", name(*a), name(*b), ms / 1000);
        let advice = "Check the network and the firewalls between them. Until then, each of their common chains keeps only \
            one of the two up to date.";
        Finding::warning(Kind::LinkDown, format!("{a}-{b}"), message).with([Remedy::by_hand(advice)])
    })
}

pub(super) fn check(status: &ClusterStatus, mount: &Path, thresholds: &Thresholds, report: &mut Report) {
    let mut up = 0;
    for info in status.map.bricks.values() {
        let brick = Brick { status, info, report: report_of(status, info.id) };
        let is_down = bricks::is_down(status, info);
        if is_down || brick.report.total_bytes == 0 {
            report
                .unknown
                .extend([Kind::SpaceLow, Kind::CorruptBlock].map(|kind| (kind, info.id.to_string())));
        }
        if bricks::state_of(status, info) == State::Awaited {
            report.awaited.insert(format!("brick {}", info.id));
        }
        up += u64::from(!is_down);
        report.findings.extend(if is_down { Some(brick.down()) } else { brick.space(mount, thresholds) });
        report.findings.extend(brick.disk());
    }
    report.findings.extend(status.skewed_clocks.iter().map(skew).chain(partitions(status)));
    let (free, total) = bricks::space(status);
    report.summary = format!("{} up, {} free", counted(up, "brick", "bricks"), bytes(free));
    report.add_figures([
        ("bricks", status.map.bricks.len() as u64),
        ("bricks_up", up),
        ("corrupt_blocks", status.bricks.iter().map(|(_, report)| report.corrupt_blocks).sum()),
        ("free_bytes", free),
        ("capacity_bytes", total),
    ]);
}
