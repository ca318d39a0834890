//! The data: whether it can be read, has its copies, and has room.
//!
//! 1. A cluster is not healthy while a chain, a brick, a client or a check has evidence of lost data
//!    (`evidence_of_lost_data_is_never_healthy`).

use std::collections::BTreeSet;
use std::path::Path;

use files::words::counted;
use wire::id::PoolId;
use wire::map::{Pool, Redundancy};
use wire::meta::{ClusterStatus, RepairObstacle};

use super::Report;
use super::bricks::bytes;
use crate::finding::{Condition, Finding, Kind};
use crate::protection::{self, Failures, Health, Protection, pool_name};
use crate::remedy::Remedy;
use crate::thresholds::Thresholds;

/// No pool can have this name.
const LOST_DATA: &str = "lost.data";

fn without_chains(status: &ClusterStatus) -> Finding {
    let up = status.map.bricks.values().filter(|brick| brick.alive).count();
    let lack = match status.desired.initial_bricks {
        0 => format!(
            "waiting for bricks on {}; {} registered",
            counted(status.map.replicas, "machine", "machines"),
            counted(up, "brick has", "bricks have")
        ),
        wanted => format!("waiting for bricks: {up} of {wanted} have registered"),
    };
    Finding::critical(Kind::DataUnavailable, "", format!("{lack}; {}", files::advice::ADD_BRICK))
        .means(Condition::Empty)
}

/// Rule 1.
fn loss(status: &ClusterStatus) -> Option<Finding> {
    let (message, command) = if status.loss.is_unchecked() {
        (
            "files may be damaged, because a disk was given up, or a read has found data missing".to_owned(),
            "check",
        )
    } else if status.loss.files > 0 {
        (format!("{} cannot be read", counted(status.loss.files, "file", "files")), "check")
    } else if status.bricks.iter().any(|(_, report)| report.lost_blocks > 0) {
        ("some blocks of files have no intact copy".to_owned(), "check --data-too")
    } else {
        return None;
    };
    let remedy = Remedy::admin("List the damaged files. Restore or delete them, and check again.", command);
    Some(Finding::critical(Kind::DataUnavailable, LOST_DATA, message).means(Condition::Lost).with([remedy]))
}

fn unavailable(protection: &Protection, pool: &Pool<'_>) -> Option<Finding> {
    let own = || protection.chains.iter().filter(|(id, _)| id.pool() == pool.id);
    let unserved = own().filter(|(_, health)| **health == Health::Unavailable).count();
    let (subject, of_pool) = match pool.id {
        PoolId::DEFAULT => ("", String::new()),
        _ => (pool.name, format!(" of the pool {}", pool.name)),
    };
    let message = format!("{unserved} of {} chains{of_pool} have no serving copy", own().count());
    let remedy = Remedy::admin(
        "Bring back the bricks that are down. Their notes say which have the data.",
        "brick list",
    );
    (unserved > 0).then(|| {
        Finding::critical(Kind::DataUnavailable, subject, message)
            .means(Condition::Unavailable)
            .with([remedy])
    })
}

fn missing_copies(status: &ClusterStatus, protection: &Protection) -> Option<Finding> {
    let all = protection.chains.len();
    let degraded = protection.count_below(Health::Whole) - protection.count_below(Health::Degraded);
    let (message, remedy) = match (degraded - protection.on_one_machine, status.stuck.first()) {
        _ if degraded == 0 => return None,
        (0, _) => (
            format!("{degraded} of {all} chains have all their copies on one machine"),
            Remedy::admin("Move copies to other hosts. These need free space.", "brick rebalance"),
        ),
        (short, stuck) => (
            format!("{short} of {all} chains lack a copy"),
            match stuck {
                Some((_, RepairObstacle::NoBrick | RepairObstacle::NoSpace { .. })) => Remedy::add_server(),
                _ => Remedy::admin(
                    "The bricks that run restore the copies. Show their progress.",
                    "brick list",
                ),
            },
        ),
    };
    Some(Finding::warning(Kind::ReplicasMissing, "", message).with([remedy]))
}

/// What a whole pool lacks to survive the loss of a machine. A further pool with one copy is the administrator's choice.
fn lack(status: &ClusterStatus, pool: &Pool<'_>, survives: Failures) -> Option<Finding> {
    let has_one_copy = pool.redundancy == Redundancy::Copies(1);
    let (subject, data) = match pool.id {
        _ if survives.hosts > 0 => return None,
        PoolId::DEFAULT => ("data".to_owned(), "the data".to_owned()),
        _ if has_one_copy => return None,
        _ => (format!("data:{}", pool.name), format!("the data of the pool {}", pool.name)),
    };
    let disks =
        BTreeSet::from_iter(status.map.bricks_for(pool.id).map(|brick| protection::disk_of(status, brick)));
    let message = match survives.disks {
        _ if has_one_copy => format!("{data} has one copy, so the loss of a disk loses files"),
        0 => format!("{data} does not survive the loss of a disk"),
        _ => format!("{data} does not survive the loss of a machine"),
    };
    let remedy = match has_one_copy && disks.len() > 1 {
        true => Remedy::admin("Keep two copies.", "pool set default --copies 2"),
        false => Remedy::add_server(),
    };
    Some(Finding::warning(Kind::NoRedundancy, subject, message).with([remedy]))
}

/// The findings that the bricks' own cover in a cluster with one pool.
fn check_one_of_several(
    status: &ClusterStatus,
    protection: &Protection,
    pool: &Pool<'_>,
    (mount, thresholds): (&Path, &Thresholds),
    report: &mut Report,
) {
    let name = pool.name;
    let survives = protection.survives.get(&pool.id);
    match survives {
        None => report.unknown.push((Kind::PoolAtRisk, name.to_owned())),
        Some(failures) if failures.bricks == 0 && protection.of_pool(pool.id) != Health::Whole => {
            let message = format!(
                "the pool {name} ({}) survives no further failure",
                protection::in_words(pool.redundancy)
            );
            let remedy = Remedy::admin(
                "Bring back the bricks that are down, or wait for the repair. Show them.",
                "brick list",
            );
            report.add(Finding::warning(Kind::PoolAtRisk, name, message).with([remedy]));
        }
        Some(_) => {}
    }
    let space = status.pools.iter().find(|space| space.pool == pool.id);
    let (free, total) = space.map_or((0, 0), |space| (space.free_bytes, space.total_bytes));
    let free_percent = 100.0 * free as f64 / total as f64;
    if total == 0 {
        report.unknown.push((Kind::PoolSpaceLow, name.to_owned()));
    } else if let Some(severity) = thresholds.space.severity_of(free_percent) {
        let message = format!("the pool {name} has only {} free ({free_percent:.1} %)", bytes(free));
        report.add(
            Finding::new(severity, Kind::PoolSpaceLow, name, message).with([Remedy::delete_files(mount)]),
        );
    }
    report.figures.push((format!("pool_{name}_free_bytes"), free));
    report.figures.extend(survives.map(|more| (format!("pool_{name}_survives"), more.disks.into())));
}

pub(super) fn check(status: &ClusterStatus, mount: &Path, thresholds: &Thresholds, report: &mut Report) {
    let map = &status.map;
    let protection = Protection::of(status);
    report.findings.extend(map.chains.is_empty().then(|| without_chains(status)));
    report.findings.extend(loss(status).into_iter().chain(missing_copies(status, &protection)));
    report.add_figures([
        ("chains", map.chains.len() as u64),
        ("chains_degraded", protection.count_below(Health::Whole) as u64),
    ]);
    for pool in map.all_pools() {
        report.findings.extend(unavailable(&protection, &pool));
        match protection.survives.get(&pool.id).filter(|_| protection.of_pool(pool.id) == Health::Whole) {
            Some(survives) => report.findings.extend(lack(status, &pool, *survives)),
            None => report.unknown.push((Kind::NoRedundancy, "data".to_owned())),
        }
        if map.has_pools() {
            check_one_of_several(status, &protection, &pool, (mount, thresholds), report);
        }
    }
    for name in status.too_full_to_repair.iter().map(|pool| pool_name(map, *pool)) {
        let message = format!(
            "the pool {name} is too full to repair a lost disk, because its largest chain fits on no other brick"
        );
        report.add(Finding::warning(Kind::RepairSpaceLow, name, message).with([Remedy::delete_files(mount)]));
    }
    let is_served = protection.count_below(Health::Degraded) == 0;
    let least = protection.survives.values().copied().reduce(Failures::least);
    report.survives = Some(least.filter(|_| is_served).unwrap_or_default());
}
