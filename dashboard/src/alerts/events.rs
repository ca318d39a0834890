//! Turns events into problems that begin and end: failovers, and corrupt blocks that were repaired.

use std::collections::BTreeMap;

use files::words::counted;
use health::remedy::operand;
use health::{Area, Finding, Kind, Observation, Remedy};
use serde::{Deserialize, Serialize};

/// A failover lasts until the old host is back, but between these many seconds. A repaired block lasts the longer time.
const SHORTEST_S: u64 = 60;
const LONGEST_S: u64 = 3600;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Event {
    finding: Finding,
    at_s: u64,
    /// The host that had the role.
    from: Option<String>,
}

/// What was seen last, and the events that have not ended.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Events {
    /// The host of the master under the empty name, and of each instance under `SERVICE/NUMBER`.
    hosts: BTreeMap<String, String>,
    corrupt_blocks: BTreeMap<u32, u64>,
    open: BTreeMap<String, Event>,
}

impl Events {
    /// Forgets where things ran. What moves during an outage of the filesystem is a part of that outage.
    pub fn forget_hosts(&mut self) {
        self.hosts.clear();
    }

    fn begin(&mut self, finding: Finding, from: Option<String>, at_s: u64) {
        self.open.insert(finding.id(), Event { finding, at_s, from });
    }

    /// Notes where a role is. Returns its former host if it has moved.
    fn place(&mut self, role: String, host: &str) -> Option<String> {
        self.hosts.insert(role, host.to_owned()).filter(|former| former != host)
    }

    /// The problems of an area that has been read.
    pub fn observe(&mut self, area: Area, seen: &Observation, now_s: u64) -> Vec<Finding> {
        // The hosts that could take each role now.
        let mut ready: BTreeMap<&str, Vec<&String>> = BTreeMap::new();
        if let (Area::Scheduler, Some(masters)) = (area, seen.masters.current()) {
            ready.insert("", masters.standbys.iter().map(|standby| &standby.host).collect());
            if let Some(host) = masters.active.as_ref().map(|active| &active.process.host)
                && let Some(from) = self.place(String::new(), host)
            {
                let message = format!("the master has moved from {from} to {host}");
                let remedy =
                    Remedy::new("Check that the former host stands by again.", "brickyard master status");
                self.begin(
                    Finding::warning(Kind::MasterFailover, "", message).with([remedy]),
                    Some(from),
                    now_s,
                );
            }
        }
        if let (Area::Services, Some(services)) = (area, seen.services.current()) {
            // A service that was stopped on purpose may start anywhere.
            let is_wanted = |name: &str| {
                services.iter().any(|service| {
                    service.name == name && service.state != services::status::Condition::Stopped
                })
            };
            self.hosts.retain(|role, _| role.split_once('/').is_none_or(|(name, _)| is_wanted(name)));
            self.open.retain(|_, Event { finding, .. }| {
                finding.kind != Kind::ServiceFailover || is_wanted(&finding.subject)
            });
            for service in services {
                ready.insert(
                    &service.name,
                    service
                        .standby
                        .iter()
                        .chain(service.instances.iter().map(|instance| &instance.host))
                        .collect(),
                );
                for instance in &service.instances {
                    if let Some(from) =
                        self.place(format!("{}/{}", service.name, instance.number), &instance.host)
                    {
                        let message = format!(
                            "the service {} has moved from {from} to {}",
                            service.name, instance.host
                        );
                        let show = format!("brickyard service show {}", operand(&service.name));
                        let remedy = Remedy::new("Show the service's instances and errors.", show);
                        self.begin(
                            Finding::warning(Kind::ServiceFailover, &service.name, message).with([remedy]),
                            Some(from),
                            now_s,
                        );
                    }
                }
            }
        }
        if let (Area::Storage, Some(status)) = (area, seen.storage.current()) {
            for (id, report) in status.bricks.iter().filter(|(_, report)| report.total_bytes > 0) {
                let before = self.corrupt_blocks.insert(id.0, report.corrupt_blocks).unwrap_or(0);
                if let Some(brick) = status.map.bricks.get(id).filter(|_| report.corrupt_blocks > before) {
                    let found = counted(report.corrupt_blocks, "corrupt block", "corrupt blocks");
                    let message = format!("brick {id} on {} has found {found} since its start", brick.host);
                    let remedy = Remedy::admin("Verify and repair the other blocks.", "brick scrub --wait")
                        .with_operand(&id.to_string());
                    self.begin(Finding::warning(Kind::CorruptBlock, id, message).with([remedy]), None, now_s);
                }
            }
        }
        self.open.retain(|_, event| {
            let hosts = ready.get(event.finding.subject.as_str());
            let is_back = event.from.as_ref().zip(hosts).is_some_and(|(from, hosts)| hosts.contains(&from));
            now_s.abs_diff(event.at_s) < if is_back { SHORTEST_S } else { LONGEST_S }
        });
        self.open
            .values()
            .map(|event| event.finding.clone())
            .filter(|finding| finding.area() == area)
            .collect()
    }
}
