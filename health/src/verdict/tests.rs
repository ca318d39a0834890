#![allow(clippy::unwrap_used)]

use queue::view::HostState;
use wire::id::{BrickId, ClusterId, Ino, MapEpoch, NodeId};
use wire::map::{ClusterMap, ReplicaState};
use wire::meta::volume::{LateHold, VolumeInfo};
use wire::meta::{CredentialInfo, Device, Loss, Name, Rollback, ServerDisk, Timestamp};
use wire::net::Role;

use super::*;
use crate::backups::Backup;
use crate::observation::Outage;
use crate::testing::{
    SINGLE, kill_brick, map_without, masters, observed, overview, power_off, seen, servers,
};

const UP: [(&str, HostState); 3] = [("s0", HostState::Up), ("s1", HostState::Up), ("s2", HostState::Up)];
const LOAD: [(&str, f64); 1] = [("load", 0.0)];

fn judged(seen: &Observation) -> Verdict {
    judge(seen, &Thresholds::default(), &Installation::default())
}

fn changed(change: impl FnOnce(&mut ClusterStatus)) -> Observation {
    let mut status = servers(3);
    change(&mut status);
    Observation {
        masters: seen(masters(&["s0", "s1", "s2"])),
        scheduler: overview(&UP, &LOAD).into(),
        ..observed(status)
    }
}

fn with_hosts(hosts: &[(&str, HostState)], metrics: &[(&str, f64)]) -> Observation {
    Observation { scheduler: overview(hosts, metrics).into(), ..changed(|_| {}) }
}

fn with_hung_master(place: usize) -> Observation {
    let mut all = masters(&["s0", "s1", "s2"]);
    all.hung = masters(&["", ["s0", "s1"][place]]).standbys;
    Observation { masters: seen(all), ..changed(|_| {}) }
}

fn ids(verdict: &Verdict) -> Vec<String> {
    verdict.findings().into_iter().map(Finding::id).collect()
}

/// The host and the line of each command.
fn commands(problem: &Problem<'_>) -> Vec<String> {
    let text = |remedy: &Remedy| Some(format!("{}# {}", remedy.host().unwrap_or_default(), remedy.line()?));
    problem.remedies.iter().filter_map(text).collect()
}

#[test]
fn any_finding_ends_healthy() {
    assert_eq!(judged(&changed(|_| {})).condition(), Condition::Healthy);
    let expiring = CredentialInfo {
        node: NodeId([1; 16]),
        role: Role::Client,
        restrictions: Default::default(),
        expires_s: Timestamp::now().secs + 86_400,
        host: "s1".to_owned(),
    };
    let backup = Backup {
        host: "s1".to_owned(),
        source: "/mnt/home".to_owned(),
        destination: "/b".to_owned(),
        command: "brickyard backup".to_owned(),
        ended_s: 1,
        late_after_s: 60,
    };
    let mut short = overview(&UP, &LOAD).unwrap();
    short.hosts.get_mut("s2").unwrap().missing_gpus = 1;
    let mut clashing = overview(&UP, &LOAD).unwrap();
    clashing.clashes.push("s2".to_owned());
    for (id, seen) in [
        ("space_low:1", changed(|status| status.bricks[1].1.free_bytes = 1 << 20)),
        ("merges_stalled", changed(|status| *status.snapshots.stalled_merges = Some((1, "no".to_owned())))),
        ("jobs_stalled:conversions", changed(|status| status.jobs.conversions_failed = 1)),
        ("credential_expires:s1", changed(|status| status.expiring.push(expiring))),
        ("brick_down:2", changed(|status| kill_brick(status, 2))),
        ("link_down:0-1", changed(|status| status.partitioned_ms.push(([BrickId(0), BrickId(1)], 9000)))),
        ("master_down", with_hung_master(0)),
        ("master_down:s1", with_hung_master(1)),
        ("not_running:s0", with_hosts(&[("s0", HostState::Stopped), UP[1]], &LOAD)),
        ("metric:s0:gpus_lost", with_hosts(&UP[..1], &[("gpus_lost", 1.0)])),
        ("gpus_missing:s2", Observation { scheduler: seen(short), ..changed(|_| {}) }),
        ("configuration:accounts", Observation { scheduler: seen(clashing), ..changed(|_| {}) }),
        ("backup_late:s1:/b", Observation { backups: seen(vec![backup]), ..changed(|_| {}) }),
    ] {
        let verdict = judged(&seen);
        assert_eq!((ids(&verdict), verdict.condition()), (vec![id.to_owned()], Condition::Degraded));
        assert_eq!(verdict.of_copies(), Condition::Healthy, "{id} must not hold up an upgrade");
        let finding = verdict.findings()[0];
        assert!(
            !finding.remedies.is_empty() && verdict.reports[&finding.area()].findings.contains(finding),
            "{id}"
        );
    }
}

#[test]
fn the_weakest_part_decides_what_the_cluster_survives() {
    let survives = |seen: Observation| judged(&seen).survives().unwrap().to_string();
    assert_eq!(survives(changed(|_| {})), "1 disk or 1 machine");
    for weak in [
        changed(|status| _ = status.servers.pop()),
        changed(|status| status.servers[2].endpoint = status.servers[1].endpoint),
        changed(|status| power_off(status, 2)),
        Observation { masters: seen(masters(&["s0", "s0"])), ..changed(|_| {}) },
        with_hung_master(0),
        with_hosts(&UP[..1], &LOAD),
    ] {
        assert_eq!(survives(weak), "1 brick, but no disk");
    }
    assert_eq!(survives(changed(|status| kill_brick(status, 1))), "no disk");
}

#[test]
fn a_small_cluster_says_what_it_lacks_until_that_is_accepted() {
    let verdict = |change: fn(&mut ClusterStatus)| {
        let mut status = servers(1);
        change(&mut status);
        judged(&Observation {
            masters: seen(masters(&["s0"])),
            scheduler: overview(&UP[..1], &LOAD).into(),
            ..observed(status)
        })
    };
    let small = verdict(|_| {});
    assert_eq!(ids(&small), ["no_redundancy:namespace", "no_redundancy:data", "no_redundancy:master"]);
    assert_eq!([small.condition(), small.of_filesystem()], [Condition::AtRisk, Condition::Healthy]);
    assert!(commands(&small.problems()[1]).contains(&"# brickyard accept no_redundancy:data".to_owned()));
    assert_eq!(
        ids(&verdict(|status| _ = status.desired.accepted.insert("no_redundancy:data".into()))).len(),
        2
    );
    let accepted = verdict(|status| _ = status.desired.accepted.insert("no_redundancy".into()));
    assert_eq!((accepted.condition(), accepted.accepted.len()), (Condition::Healthy, 3));
    assert_eq!(ids(&judged(&observed(servers(2)))), ["no_redundancy:namespace"]);
}

#[test]
fn neither_a_critical_finding_nor_a_missing_copy_can_be_hidden() {
    let seen = changed(|status| {
        status.desired.accepted.extend(["space_low", "brick_down", "replicas_missing"].map(str::to_owned));
        status.bricks[0].1.free_bytes = 1 << 20;
        status.bricks[2].1.free_bytes = 5 << 30;
        kill_brick(status, 1);
    });
    assert_eq!(ids(&judged(&seen)), ["space_low:0", "replicas_missing"]);
    let thresholds =
        Thresholds { disabled: [Kind::ReplicasMissing, Kind::SpaceLow].into(), ..Thresholds::default() };
    let verdict = judge(&seen, &thresholds, &Installation::default());
    assert_eq!((ids(&verdict).len(), verdict.summary().as_str()), (0, "degraded: 1 of 1 chains lack a copy"));
}

#[test]
fn evidence_of_lost_data_is_never_healthy() {
    let with = |events, checked, files| {
        judged(&changed(|status| *status.loss = Loss { events, checked, files })).condition()
    };
    assert_eq!(
        [with(1, 0, 0), with(1, 1, 2), with(1, 1, 0)],
        [Condition::Lost, Condition::Lost, Condition::Healthy]
    );
    assert_eq!(judged(&changed(|status| status.bricks[2].1.lost_blocks = 1)).condition(), Condition::Lost);
}

#[test]
fn a_remedy_names_the_unit_and_the_host() {
    let device = Device {
        path: "/dev/sdb".into(),
        serial: Some("S1".into()),
        dir: Some("/srv/brickyard/disk2".into()),
    };
    let verdict = judged(&changed(|status| {
        status.devices.insert(BrickId(1), device);
        kill_brick(status, 1);
    }));
    let problems = verdict.grouped();
    assert_eq!(problems[0].findings[0].message, "brick 1 on s1, /dev/sdb(S1), is down");
    assert_eq!(
        (problems.len(), commands(&problems[0])[0].as_str()),
        (1, "s1# systemctl restart brickyard-brick@disk2")
    );

    let silent = servers(3).servers[1..].iter().map(|server| server.endpoint).collect();
    let verdict =
        judged(&Observation::of_storage(Err(Outage { why: "no quorum".into(), silent }), "/mnt".into()));
    let expected = r#"# for host in 10.0.0.1 10.0.0.2; do ssh "root@$host" 'systemctl restart brickyard-namespace'; done"#;
    assert_eq!(commands(&verdict.grouped()[0])[0], expected);
}

#[test]
fn a_silent_host_is_one_problem() {
    let down = || overview(&[UP[0], UP[1], ("s2", HostState::Down)], &LOAD).into();
    let verdict = judged(&Observation { scheduler: down(), ..changed(|status| power_off(status, 2)) });
    let problems = verdict.grouped();
    assert_eq!((problems.len(), problems[0].findings.len()), (1, 3));
    let expected = [
        "s2# brickyard join",
        "# brickyard token host | ssh root@s2 brickyard join -",
        "# brickyard host remove s2",
    ];
    assert_eq!(commands(&problems[0]), expected);

    let first_command = |change: fn(&mut ClusterStatus)| {
        commands(&judged(&Observation { scheduler: down(), ..changed(change) }).grouped()[0]).remove(0)
    };
    assert_eq!(first_command(|_| {}), "s2# systemctl restart brickyard-agent");
    assert!(
        first_command(|status| status.sessions[2].is_alive = false)
            .starts_with("s2# systemctl kill --signal=KILL /mnt;")
    );
}

#[test]
fn each_pool_has_its_own_findings() {
    let of = |down: &[u32]| {
        let mut all = ids(&judged(&observed(ClusterStatus::of(map_without(down)))));
        all.retain(|id| !id.starts_with("brick_down") && !id.starts_with("no_redundancy"));
        all
    };
    assert_eq!(of(&[1]), ["replicas_missing", "pool_at_risk:archive"]);
    assert_eq!(of(&[0, 1])[0], "data_unavailable:archive");
    assert_eq!(of(&[3]), ["data_unavailable"]);
}

#[test]
fn namespace_space_is_reported_before_it_runs_out() {
    let with = |free_gib: u64, state_gib: u64| {
        let disk = ServerDisk {
            total_bytes: 100 << 30,
            free_bytes: free_gib << 30,
            state_bytes: state_gib << 30,
            hung_ms: 0,
        };
        let verdict =
            judged(&changed(|status| status.servers.iter_mut().for_each(|server| *server.disk = Some(disk))));
        verdict.findings().first().map(|finding| finding.severity)
    };
    let expected = [None, Some(Severity::Warning), Some(Severity::Warning), Some(Severity::Critical)];
    assert_eq!([with(50, 40), with(40, 50), with(9, 1), with(2, 1)], expected);
}

#[test]
fn each_late_snapshot_and_mirror_has_one_finding() {
    let late =
        |tag: &'static str, age_s| LateHold { path: "/it's".into(), tag: Name::new(tag).unwrap(), age_s };
    let verdict = judged(&changed(|status| {
        status.snapshots.late_holds =
            vec![late("mirror:b:source@60", 7200), late("mirror:b:sending@60", 90), late("own@1", 5)];
        status.snapshots.overdue.push(VolumeInfo {
            root: Ino(7),
            path: "/data".into(),
            is_ready: true,
            schedule: "hourly=24".parse().unwrap(),
            frees_early: false.into(),
            is_name_free: false.into(),
            snapshots: 6,
            overdue_s: 600,
        });
    }));
    let messages = Vec::from_iter(verdict.findings().into_iter().map(|finding| finding.message.as_str()));
    assert_eq!(
        messages,
        [
            "the scheduled snapshot of /data is 10 min late",
            "the mirror `b` of /it's has made no complete copy for 2 h"
        ]
    );
    assert_eq!(
        commands(&verdict.problems()[1]),
        [format!("# brickyard snapshot list {}", files::shell::quote("/mnt/it's"))]
    );
}

/// Whether a row of the page matches a summary. `N` and `M` match numbers, and `...` matches the rest.
fn matches_row(row: &str, summary: &str) -> bool {
    let bare = |word: &str| word.trim_end_matches([':', ',', ';']).to_owned();
    let mut summary = summary.split(' ').map(bare);
    row.split(' ').take_while(|word| *word != "...").map(bare).all(|word| {
        let is_number = ["N", "M"].contains(&word.as_str());
        summary.next().is_some_and(|summary| summary == word || (is_number && summary.parse::<u64>().is_ok()))
    })
}

/// The administrators' page has one row for each summary, and no other rows.
#[test]
fn the_page_explains_every_summary() {
    let page = include_str!("../../../docs/admin/status.md");
    let (_, table) = page.split_once("| Summary | Meaning |\n").unwrap();
    let rows = table.lines().take_while(|line| line.starts_with('|'));
    let rows: BTreeSet<&str> = rows.filter_map(|row| row.split('`').nth(1)).collect();
    let behind = Rollback {
        newest: MapEpoch(9),
        by: BrickId(0),
        waits_for: BTreeSet::new(),
        lacks_conversions: false.into(),
    };
    let all = [
        changed(|_| {}),
        observed(servers(2)),
        observed(ClusterStatus::of(ClusterMap::new(ClusterId([1; 16]), 2))),
        changed(|status| _ = status.awaiting_heartbeat.insert(BrickId(0))),
        changed(|status| kill_brick(status, 1)),
        changed(|status| status.map.bricks.get_mut(&BrickId(1)).unwrap().host = "s0".to_owned()),
        changed(|status| power_off(status, 2)),
        changed(|status| status.loss.events = 1),
        changed(|status| {
            status
                .map
                .chains
                .get_mut(&SINGLE)
                .unwrap()
                .members
                .iter_mut()
                .for_each(|replica| replica.state = ReplicaState::Waiting)
        }),
        changed(|status| status.rollback = Some(behind)),
        changed(|status| status.damage = Some("a table is corrupt".to_owned())),
    ];
    let mut explained = BTreeSet::new();
    for summary in all.iter().map(|seen| judged(seen).summary()) {
        let meant = Vec::from_iter(rows.iter().copied().filter(|row| matches_row(row, &summary)));
        assert_eq!(meant.len(), 1, "{summary:?} is explained by {meant:?}");
        explained.extend(meant);
    }
    assert_eq!(explained, rows);
}
