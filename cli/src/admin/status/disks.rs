//! The problems of disks and of their upkeep. `status`, `health` and the alerts show the same ones.

use dashboard::finding::{Finding, Kind, Severity};
use files::units;
use wire::id::{BrickId, PoolId};
use wire::meta::{ClusterStatus, DiskSpace, ServerInfo, SlowDisk};
use wire::rate_limit::BackgroundRate;

use super::pools;

fn warning(kind: Kind, subject: impl ToString, message: String) -> Finding {
    Finding { kind, subject: subject.to_string(), severity: Severity::Warning, message }
}

/// All findings.
pub fn findings(status: &ClusterStatus) -> Vec<Finding> {
    let name = |brick: BrickId| match status.map.bricks.get(&brick) {
        Some(info) => format!("brick {brick} on {}", info.host),
        None => format!("brick {brick}"),
    };
    let slow = |disk: &SlowDisk| {
        warning(Kind::BrickSlow, disk.brick, format!("{}: {}", name(disk.brick), slow_note(disk)))
    };
    let mut all = of_cluster(status);
    all.extend(status.slow_disks.iter().map(slow));
    for (brick, report) in status.bricks.iter().filter(|(_, report)| *report.late_scrub_s > 0) {
        all.push(warning(
            Kind::ScrubLate,
            brick,
            format!("{}: {}", name(*brick), late_scrub_note(*report.late_scrub_s)),
        ));
    }
    all
}

/// The findings that concern no single brick.
pub fn of_cluster(status: &ClusterStatus) -> Vec<Finding> {
    let space = DiskSpace::of_voters(&status.servers);
    let mut all: Vec<Finding> =
        status.servers.iter().filter_map(|server| namespace_space(server, space)).collect();
    all.extend(status.too_full_to_repair.iter().map(|pool| repair_space(status, *pool)));
    if *status.map.background == BackgroundRate::Paused {
        let message =
            "background work is paused, and so are repairs: `brickyard brick background resume` continues it";
        all.push(warning(Kind::BackgroundPaused, "", message.to_owned()));
    }
    all
}

/// Whether a disk impairs the cluster now.
pub fn any_needs_attention(status: &ClusterStatus) -> bool {
    let has_chains = |disk: &SlowDisk| status.map.chains_of(disk.brick).next().is_some();
    let is_short = |server: &ServerInfo| server.disk.is_some_and(|disk| disk.space() != DiskSpace::Ample);
    status.slow_disks.iter().any(has_chains) || status.servers.iter().any(is_short)
}

/// A brick's note for a slow disk.
pub fn slow_note(disk: &SlowDisk) -> String {
    let ms = |us: u32| us.div_ceil(1000);
    format!(
        "its disk is slow, with {} ms a request against {} ms on the others: {}",
        ms(disk.service_time_us),
        ms(disk.usual_time_us),
        if disk.is_evicted {
            "it is kept out until a restart; replace it"
        } else {
            "new files avoid it; check it"
        }
    )
}

/// A brick's note for a scrub round of this age.
pub fn late_scrub_note(age_s: u64) -> String {
    format!("its scrub has run for {}: raise --scrub-rate", units::duration(age_s))
}

/// `of_cluster` is the space that decides for all servers.
fn namespace_space(server: &ServerInfo, of_cluster: DiskSpace) -> Option<Finding> {
    let disk = server.disk.0?;
    let (severity, effect) = match disk.space() {
        own if own > of_cluster => {
            let severity = if own == DiskSpace::Exhausted { Severity::Critical } else { Severity::Warning };
            (severity, "it stops when the disk is full".to_owned())
        }
        DiskSpace::Exhausted => (Severity::Critical, "no file can be created".to_owned()),
        DiskSpace::Low => (Severity::Warning, "small files go to bricks".to_owned()),
        DiskSpace::Ample if disk.lacks_space_for_snapshot() => (
            Severity::Warning,
            format!("a second copy of its state of {} would not fit", units::size(disk.state_bytes)),
        ),
        DiskSpace::Ample => return None,
    };
    let message = format!(
        "the namespace server at {} is low on space, with {} of {} free, so {effect}: free some space on its disk",
        server.endpoint,
        units::size(disk.free_bytes),
        units::size(disk.total_bytes)
    );
    Some(Finding { severity, ..warning(Kind::NamespaceSpaceLow, server.endpoint, message) })
}

fn repair_space(status: &ClusterStatus, pool: PoolId) -> Finding {
    let name = pools::name_of(&status.map, pool);
    let message = format!(
        "the pool {name} is too full to repair a lost disk, because its largest chain fits on no other brick: add a \
         brick, or free some space"
    );
    warning(Kind::RepairSpaceLow, name, message)
}

#[cfg(test)]
mod tests {
    use dashboard::storage::Condition;
    use wire::meta::ServerDisk;
    use wire::net::Endpoint;

    use super::*;
    use crate::admin::status::health::judge;
    use crate::admin::status::pools::tests::map_without;
    use crate::admin::status::tests::of;

    #[test]
    fn namespace_space_is_reported_before_it_runs_out() {
        let with = |free_gib: u64, state_gib: u64| {
            let disk = ServerDisk {
                total_bytes: 100 << 30,
                free_bytes: free_gib << 30,
                state_bytes: state_gib << 30,
                hung_ms: 0,
            };
            let server = ServerInfo {
                id: 1,
                endpoint: Endpoint::Memory(1),
                votes: true,
                leads: true,
                last_log_index: None,
                down: None,
                disk: Some(disk).into(),
            };
            let status = ClusterStatus { servers: vec![server], ..of(map_without(&[])) };
            (findings(&status).first().map(|finding| finding.severity), judge(&status).condition)
        };
        assert_eq!(with(50, 40), (None, Condition::Healthy));
        assert_eq!(with(40, 50), (Some(Severity::Warning), Condition::Healthy));
        assert_eq!(with(9, 1), (Some(Severity::Warning), Condition::Degraded));
        assert_eq!(with(2, 1), (Some(Severity::Critical), Condition::Degraded));
    }
}
