//! The recently rejected registrations, for the status. The brick itself learns only that it was rejected.
//!
//! 1. A rejected brick keeps retrying, and its entry expires soon after it stops. The entry lasts longer if the
//!    rejection makes the brick exit (`rejection_expires_without_retries`).
//! 2. An entry is deleted when the leader admits the brick, or another incarnation at its address
//!    (`admission_clears_the_rejection`).
//! 3. The table keeps the newest [`MAX_PER_BRICK`] entries for each brick number (`only_the_newest_rejections_are_kept`).

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use wire::id::{BootId, BrickId};
use wire::meta::{BrickRegistration, RejectedBrick};
use wire::net::Endpoint;
use wire::status::Status;

/// A brick without an attempt in this time has stopped retrying. Bricks retry twice a second.
pub const RETRYING_TTL: Duration = Duration::from_secs(10);
/// The lifetime of the entry for a permanently rejected disk, whose brick exits at the rejection.
pub const FINAL_TTL: Duration = Duration::from_secs(600);
/// The most entries for one brick number.
pub const MAX_PER_BRICK: usize = 4;

#[derive(Debug, Clone, PartialEq, Eq)]
struct Rejection {
    boot: BootId,
    reason: Status,
    host: String,
    endpoint: Endpoint,
    last: Instant,
}

impl Rejection {
    fn is_expired(&self, now: Instant) -> bool {
        let ttl = if self.reason == Status::OtherDisk { FINAL_TTL } else { RETRYING_TTL };
        now.saturating_duration_since(self.last) >= ttl
    }
}

/// The recent rejections of each brick number.
#[derive(Debug, Default)]
pub struct Rejections {
    by_brick: BTreeMap<BrickId, Vec<Rejection>>,
}

/// Whether the status rejects a brick for its disk or its address, so that a short wait does not help.
pub fn is_rejection(status: Status) -> bool {
    matches!(
        status,
        Status::Rival | Status::OtherDisk | Status::SetBack | Status::OnlyDisk | Status::Unreached
    )
}

impl Rejections {
    /// Records a rejection. Returns whether it is new.
    pub fn record(&mut self, brick: &BrickRegistration, why: Status, now: Instant) -> bool {
        let (boot, host, endpoint) = (brick.boot, brick.host.clone(), brick.endpoint);
        let list = self.by_brick.entry(brick.brick).or_default();
        list.retain(|entry| !entry.is_expired(now));
        let known = list.iter().any(|entry| entry.boot == boot && entry.reason == why);
        // An address has only one brick, so only its last entry is kept.
        list.retain(|entry| entry.boot != boot && entry.endpoint != endpoint);
        list.push(Rejection { boot, reason: why, host, endpoint, last: now });
        let excess = list.len().saturating_sub(MAX_PER_BRICK);
        list.drain(..excess);
        !known
    }

    /// Deletes the entries of an admitted brick's incarnation and address.
    pub fn clear(&mut self, brick: &BrickRegistration) {
        if let Some(list) = self.by_brick.get_mut(&brick.brick) {
            list.retain(|entry| entry.boot != brick.boot && entry.endpoint != brick.endpoint);
        }
    }

    /// The recent rejections, ordered by brick number.
    pub fn recent(&self, now: Instant) -> Vec<RejectedBrick> {
        let all = self.by_brick.iter().flat_map(|(brick, list)| list.iter().map(|entry| (*brick, entry)));
        let describe = |(brick, entry): (BrickId, &Rejection)| RejectedBrick {
            brick,
            reason: entry.reason,
            host: entry.host.clone(),
            endpoint: entry.endpoint,
            attempt_age_ms: u64::try_from(now.saturating_duration_since(entry.last).as_millis())
                .unwrap_or(u64::MAX),
        };
        all.filter(|(_, entry)| !entry.is_expired(now)).map(describe).collect()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use wire::id::{NodeId, StoreId};

    fn brick(boot: u64, port: u16) -> BrickRegistration {
        BrickRegistration {
            brick: BrickId(3),
            store: StoreId([1; 16]),
            boot: BootId(boot),
            node: NodeId([1; 16]),
            host: format!("host{port}"),
            endpoint: Endpoint::Memory(port.into()),
        }
    }

    fn listed(rejections: &Rejections, now: Instant) -> Vec<(String, Status)> {
        rejections.recent(now).into_iter().map(|entry| (entry.host, entry.reason)).collect()
    }

    #[test]
    fn rejection_expires_without_retries() {
        let (mut rejections, start) = (Rejections::default(), Instant::now());
        let at = |s: u64| start + Duration::from_secs(s);
        assert!(rejections.record(&brick(1, 1), Status::SetBack, at(0)));
        assert!(rejections.record(&brick(2, 2), Status::OtherDisk, at(0)));
        assert!(!rejections.record(&brick(1, 1), Status::SetBack, at(9)), "the rejection is not new");
        assert_eq!(rejections.recent(at(18))[1].attempt_age_ms, 9000);
        let both = [("host2".to_owned(), Status::OtherDisk), ("host1".to_owned(), Status::SetBack)];
        assert_eq!(listed(&rejections, at(18)), both);
        assert_eq!(listed(&rejections, at(19)), both[..1]);
        assert_eq!(listed(&rejections, at(600)), []);
        assert!(
            rejections.record(&brick(1, 1), Status::SetBack, at(601)),
            "the brick has resumed its attempts"
        );
    }

    #[test]
    fn admission_clears_the_rejection() {
        let (mut rejections, now) = (Rejections::default(), Instant::now());
        rejections.record(&brick(1, 1), Status::Rival, now);
        rejections.record(&brick(2, 2), Status::SetBack, now);
        rejections.clear(&brick(1, 7));
        assert_eq!(
            listed(&rejections, now),
            [("host2".to_owned(), Status::SetBack)],
            "the first was admitted"
        );
        rejections.clear(&brick(9, 2));
        assert_eq!(listed(&rejections, now), [], "another incarnation has the second one's address");
    }

    #[test]
    fn only_the_newest_rejections_are_kept() {
        let (mut rejections, now) = (Rejections::default(), Instant::now());
        for n in 0..100 {
            rejections.record(&brick(n.into(), n), Status::Rival, now);
        }
        let hosts: Vec<String> = listed(&rejections, now).into_iter().map(|(host, _)| host).collect();
        assert_eq!(hosts, ["host96", "host97", "host98", "host99"]);
    }
}
