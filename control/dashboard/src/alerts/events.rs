//! Turns events into problems that begin and end: failovers, and corrupt blocks that were repaired.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::finding::{Area, Finding, Kind, Severity};
use crate::format::counted;
use crate::observation::Observation;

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

    fn begin(&mut self, (kind, subject): (Kind, &str), message: String, from: Option<String>, at_s: u64) {
        let finding = Finding { kind, subject: subject.to_owned(), severity: Severity::Warning, message };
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
                self.begin((Kind::MasterFailover, ""), message, Some(from), now_s);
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
                        self.begin((Kind::ServiceFailover, &service.name), message, Some(from), now_s);
                    }
                }
            }
        }
        let bricks = seen
            .storage
            .current()
            .and_then(|storage| storage.data.as_ref())
            .filter(|_| area == Area::Storage);
        // A brick that has not reported to a new leader shows zeros.
        for brick in bricks.into_iter().flat_map(|data| &data.bricks).filter(|brick| brick.total_bytes > 0) {
            if brick.corrupt_blocks > self.corrupt_blocks.insert(brick.id, brick.corrupt_blocks).unwrap_or(0)
            {
                let found = counted(brick.corrupt_blocks as usize, "corrupt block");
                let message =
                    format!("brick {} on {} has found {found} since its start", brick.id, brick.host);
                self.begin((Kind::CorruptBlock, &brick.id.to_string()), message, None, now_s);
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
            .filter(|finding| finding.kind.area() == area)
            .collect()
    }
}
