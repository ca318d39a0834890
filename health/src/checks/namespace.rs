//! The namespace servers, and the credentials that they have issued.

use std::collections::BTreeMap;

use files::units;
use files::words::counted;
use wire::id::MapEpoch;
use wire::meta::{ClusterStatus, CredentialInfo, DiskSpace, Rollback, ServerInfo, Timestamp};
use wire::net::Endpoint;

use super::Report;
use crate::bricks::numbers;
use crate::finding::{Condition, Finding, Kind, Severity};
use crate::observation::Observation;
use crate::remedy::Remedy;
use crate::servers;

/// The directory of an installed server.
const DIR: &str = "/srv/brickyard/namespace";

/// Why a rolled-back namespace stays so although all bricks have reported.
pub const LACKS_CONVERSIONS: &str = "files have moved between pools since, and no running brick has the whole log of that: \
    start the stopped bricks, or restore a newer backup; `brickyard namespace adopt --lose-data` resumes without the log, \
    and reads of those files can then fail";

/// The message for a rolled-back namespace, with the bricks that it waits for.
#[must_use]
pub fn rollback_message(here: MapEpoch, behind: &Rollback) -> String {
    let Rollback { newest, by, waits_for, lacks_conversions } = behind;
    let waits = match waits_for.len() {
        0 if **lacks_conversions => LACKS_CONVERSIONS.to_owned(),
        0 => "their state is being adopted".to_owned(),
        n => format!(
            "nothing is read or changed until {} {} reported what {} seen: start {}; if {}: `brickyard namespace adopt --without {}`",
            if n == 1 { "brick" } else { "bricks" },
            numbers(waits_for) + if n == 1 { " has" } else { " have" },
            if n == 1 { "it has" } else { "they have" },
            if n == 1 { "it" } else { "them" },
            if n == 1 { "it is lost" } else { "they are lost" },
            numbers(waits_for)
        ),
    };
    format!(
        "the namespace's state is older than what brick {by} has seen (map {here}, brick {by} had {newest}): {waits}"
    )
}

/// The name of a server's host if a brick has the same address, and otherwise that address.
pub(crate) fn host_of(status: Option<&ClusterStatus>, server: Endpoint) -> String {
    let ip = |endpoint: Endpoint| endpoint.address().map(|address| address.ip());
    let mut bricks = status.into_iter().flat_map(|status| status.map.bricks.values());
    let named = bricks.find(|brick| ip(brick.endpoint) == ip(server)).map(|brick| brick.host.clone());
    named.or(ip(server).map(|ip| ip.to_string())).unwrap_or_default()
}

fn start_server(host: &str) -> [Remedy; 2] {
    [Remedy::restart("the namespace server", "brickyard-namespace", host), Remedy::rejoin(host)]
}

/// Why the namespace serves no files.
pub(super) fn outage(seen: &Observation) -> Option<Finding> {
    let down = |message: String| Finding::critical(Kind::NamespaceDown, "", message);
    if let Some(why) = &seen.storage.problem {
        let each =
            seen.silent_servers.iter().map(|server| start_server(&host_of(seen.storage.any(), *server)));
        let all = each.reduce(|mut all, next| {
            all.iter_mut().zip(&next).for_each(|(all, next)| all.absorb(next));
            all
        });
        let finding = down(format!("the namespace is down: {why}")).means(Condition::Unavailable);
        let list =
            Remedy::admin("Show the servers, and what to do if they are lost for good.", "namespace list");
        return Some(finding.with(all.into_iter().flatten()).with([list]));
    }
    let status = seen.storage.any()?;
    if let Some(behind) = &status.rollback {
        return Some(down(rollback_message(status.map.epoch, behind)).means(Condition::Behind));
    }
    let message = format!(
        "the namespace cannot read or write all of its own state ({}): operations that need the rest fail with an I/O error",
        status.damage.as_ref()?
    );
    let advice = "Check its disk. If that is damaged, restore the namespace from a backup.";
    Some(down(message).means(Condition::Damaged).with([Remedy::by_hand(advice)]))
}

pub(super) fn check(status: &ClusterStatus) -> Report {
    let mut report = Report::default();
    let members = &status.servers;
    for member in members {
        let Some(problem) = servers::problem(members, member) else { continue };
        let host = host_of(Some(status), member.endpoint);
        let message = format!("the namespace server at {} {problem}", member.endpoint);
        let finding = Finding::warning(Kind::NamespaceServerDown, member.endpoint, message).on(&host);
        report.add(match member.down.filter(|_| servers::hung_ms(member).is_none()) {
            Some(_) => finding.with(start_server(&host)),
            None => finding.with([Remedy::by_hand("Check its disk, its load and its link.")]),
        });
    }
    let all = members.len();
    let up = all - report.findings.len();
    if servers::survives(members, |_| true).hosts == 0 {
        let voters = counted(members.iter().filter(|member| member.votes).count(), "server", "servers");
        let message =
            format!("the namespace has {voters}, and the loss of one machine stops it: it takes three");
        report.add(Finding::warning(Kind::NoRedundancy, "namespace", message).with([Remedy::add_server()]));
    }
    report.findings.extend(expiring(status));
    report.survives = Some(servers::survives(members, |member| !servers::is_unhealthy(members, member)));
    report.summary = format!("{} up", counted(up, "namespace server", "namespace servers"));
    report.add_figures([
        ("servers", all as u64),
        ("servers_up", up as u64),
        ("mounts", status.sessions.len() as u64),
        ("inodes", status.inodes),
    ]);
    report
}

/// One finding for each host.
fn expiring(status: &ClusterStatus) -> Vec<Finding> {
    let leader = status
        .servers
        .iter()
        .find(|server| server.leads)
        .map(|leader| host_of(Some(status), leader.endpoint));
    let mut by_host = BTreeMap::<&str, Vec<&CredentialInfo>>::new();
    for credential in status.expiring.iter() {
        // The credentials of `brickyard init` have no host.
        let host = leader.as_ref().filter(|_| credential.host.is_empty()).unwrap_or(&credential.host);
        by_host.entry(host).or_default().push(credential);
    }
    let finding = |(host, own): (&str, Vec<&CredentialInfo>)| {
        let first = own.iter().min_by_key(|credential| credential.expires_s)?;
        let left =
            units::duration(first.expires_s.saturating_sub(Timestamp::now().secs).try_into().unwrap_or(0));
        let message = format!(
            "a credential of {} expires in {left}, and cannot be renewed afterwards",
            files::words::plain(host)
        );
        let renew = "brickyard credential renew && systemctl try-restart brickyard-dashboard";
        Some(Finding::warning(Kind::CredentialExpires, host, message).with([
            Remedy::new("Renew the host's credentials.", renew).on(host),
            Remedy::admin(
                "If that credential is no longer in use:",
                &format!("credential revoke {}", first.node),
            ),
        ]))
    };
    by_host.into_iter().filter_map(finding).collect()
}

/// The servers that are low on space.
pub(super) fn space(status: &ClusterStatus) -> impl Iterator<Item = Finding> {
    let of_cluster = DiskSpace::of_voters(&status.servers);
    let finding = move |server: &ServerInfo| {
        let disk = server.disk.0?;
        let (severity, effect) = match disk.space() {
            own if own > of_cluster => {
                let severity =
                    if own == DiskSpace::Exhausted { Severity::Critical } else { Severity::Warning };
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
            "the namespace server at {} is low on space, with {} of {} free, so {effect}",
            server.endpoint,
            units::size(disk.free_bytes),
            units::size(disk.total_bytes)
        );
        let remedy = Remedy::free_space(DIR, &host_of(Some(status), server.endpoint));
        Some(Finding::new(severity, Kind::NamespaceSpaceLow, server.endpoint, message).with([remedy]))
    };
    status.servers.iter().filter_map(finding)
}
