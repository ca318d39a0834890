//! Decides when a problem becomes an alert, and which messages are due. It does no I/O.
//!
//! 1. An alert gives one message when it begins and one when it ends (`a_dead_brick_gives_two_messages`).
//! 2. An outage of the filesystem gives no alerts about its consequences (`a_lost_quorum_hides_its_consequences`).
//! 3. An alert does not end while its subject cannot be examined (`an_alert_outlasts_an_outage_and_a_restart`,
//!    `an_alert_outlasts_the_silence_of_its_subject`).

use std::collections::BTreeMap;

use health::{Area, Finding, Installation, Kind, Observation, Severity};
use serde::{Deserialize, Serialize};

use super::events::Events;
use super::silences::Silence;
use crate::rules::Rules;

/// A problem must be gone for so many seconds before its alert ends.
const CLEAR_S: u64 = 5;
/// After an outage of the filesystem, masters, hosts and services get so many seconds to recover.
const RECOVERY_S: u64 = 60;

/// A problem that has lasted long enough.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Alert {
    /// The problem as it was seen last.
    #[serde(flatten)]
    pub finding: Finding,
    /// When it was first seen, in seconds since 1970.
    pub since_s: u64,
    /// The highest severity that a message has announced.
    announced: Option<Severity>,
    /// When it was first seen to be gone.
    gone_s: Option<u64>,
}

/// The beginning or the end of an alert.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Notice {
    /// The alert.
    pub alert: Alert,
    /// When it ended. `None` if it begins, or has become critical.
    pub ended_s: Option<u64>,
}

/// The alerts that are shown after their end.
const ENDED_MAX: usize = 100;

/// All that outlasts a restart.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Engine {
    /// By [`Finding::id`].
    pub active: BTreeMap<String, Alert>,
    /// The last alerts that have ended, the newest first.
    pub ended: Vec<Notice>,
    events: Events,
    /// Since when each problem has been seen that is no alert yet.
    #[serde(skip)]
    pending: BTreeMap<String, u64>,
    #[serde(skip)]
    last_outage_s: Option<u64>,
}

/// What one observation has covered.
#[derive(Default)]
struct Examined {
    areas: Vec<Area>,
    except: Vec<(Kind, String)>,
}

impl Examined {
    fn covers(&self, finding: &Finding) -> bool {
        // The subject of a metric begins with its host.
        let subject = finding.subject.split(':').next();
        let is_unknown = |(kind, unknown): &(Kind, String)| *kind == finding.kind && subject == Some(unknown);
        self.areas.contains(&finding.area()) && !self.except.iter().any(is_unknown)
    }
}

impl Engine {
    /// The beginnings of the active alerts that a message has announced.
    pub(super) fn announced(&self) -> Vec<Notice> {
        let announced = self.active.values().filter(|alert| alert.announced.is_some());
        announced.map(|alert| Notice { alert: alert.clone(), ended_s: None }).collect()
    }

    /// Adds the alerts of another part of a stored state.
    pub(super) fn merge(&mut self, other: Engine) {
        self.active.extend(other.active);
        self.ended.extend(other.ended);
        self.ended.sort_by_key(|notice| std::cmp::Reverse(notice.ended_s));
    }

    /// The problems by their ids, and what could be examined.
    fn findings(
        &mut self,
        seen: &Observation,
        (rules, installation): (&Rules, &Installation),
        now_s: u64,
    ) -> (BTreeMap<String, Finding>, Examined) {
        let (mut findings, mut examined) = (BTreeMap::new(), Examined::default());
        let mut is_recovering = false;
        let thresholds = rules.thresholds();
        for (area, mut report) in health::judge(seen, &thresholds, installation).reports {
            if area.is_on_mount() && is_recovering {
                continue;
            }
            // A pool with one copy can stay unavailable for days, and must not hide the hosts for so long.
            let is_outage = |finding: &Finding| {
                matches!(finding.kind, Kind::NamespaceDown | Kind::DataUnavailable)
                    && finding.subject.is_empty()
            };
            if report.findings.iter().any(is_outage) {
                self.last_outage_s = Some(now_s);
                self.events.forget_hosts();
            }
            is_recovering = self.last_outage_s.is_some_and(|outage_s| now_s.abs_diff(outage_s) < RECOVERY_S);
            if !report.is_blind {
                examined.areas.push(area);
                examined.except.append(&mut report.unknown);
                report.findings.extend(
                    self.events
                        .observe(area, seen, now_s)
                        .into_iter()
                        .map(|event| event.fitted_to(installation)),
                );
            }
            for finding in
                report.findings.into_iter().filter(|finding| !thresholds.disabled.contains(&finding.kind))
            {
                findings.entry(finding.id()).or_insert(finding);
            }
        }
        // The alert about the brick says it already.
        if findings.values().any(|finding| finding.kind == Kind::BrickDown) {
            findings
                .retain(|id, finding| finding.kind != Kind::ReplicasMissing || self.active.contains_key(id));
        }
        (findings, examined)
    }

    /// Takes an observation, and returns the messages that are due.
    pub fn step(
        &mut self,
        seen: &Observation,
        (rules, installation): (&Rules, &Installation),
        silences: &[Silence],
        now_s: u64,
    ) -> Vec<Notice> {
        let (findings, examined) = self.findings(seen, (rules, installation), now_s);
        self.pending.retain(|id, _| findings.contains_key(id));
        let mut notices = Vec::new();
        self.active.retain(|id, alert| {
            let is_gone = !findings.contains_key(id) && examined.covers(&alert.finding);
            alert.gone_s = alert.gone_s.or(Some(now_s)).filter(|_| is_gone);
            let ended_s = alert.gone_s.filter(|gone_s| now_s.abs_diff(*gone_s) >= CLEAR_S);
            if ended_s.is_some() {
                let notice = Notice { alert: alert.clone(), ended_s };
                notices.extend(alert.announced.map(|_| notice.clone()));
                self.ended.insert(0, notice);
            }
            ended_s.is_none()
        });
        self.ended.truncate(ENDED_MAX);
        for (id, finding) in findings {
            if !self.active.contains_key(&id) {
                let since_s = *self.pending.entry(id.clone()).or_insert(now_s);
                if now_s.abs_diff(since_s) < rules.delay_s(finding.kind) {
                    continue;
                }
                self.pending.remove(&id);
                self.active.insert(
                    id.clone(),
                    Alert { finding: finding.clone(), since_s, announced: None, gone_s: None },
                );
            }
            let is_silenced = silences.iter().any(|silence| silence.covers(&id, now_s));
            let Some(alert) = self.active.get_mut(&id) else { continue };
            let has_moved_again = matches!(finding.kind, Kind::MasterFailover | Kind::ServiceFailover)
                && alert.finding.message != finding.message;
            alert.finding = finding;
            if !is_silenced && (has_moved_again || alert.announced < Some(alert.finding.severity)) {
                alert.announced = Some(alert.finding.severity);
                notices.push(Notice { alert: alert.clone(), ended_s: None });
            }
        }
        notices
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use health::testing::{kill_brick, map_without, masters, observed, overview, seen, servers};
    use queue::view::HostState;
    use wire::id::BrickId;
    use wire::map::ReplicaState;
    use wire::meta::{BrickReport, ClockSkew, ClusterStatus};

    use super::*;

    /// An engine with a clock.
    #[derive(Default)]
    struct Bench {
        engine: Engine,
        silences: Vec<Silence>,
        now_s: u64,
    }

    impl Bench {
        /// The messages of so many seconds: `+ID` for a beginning and `-ID` for an end.
        fn run(&mut self, seen: &Observation, seconds: u64) -> Vec<String> {
            let step = |_| {
                self.now_s += 1;
                self.engine.step(
                    seen,
                    (&Rules::default(), &Installation::default()),
                    &self.silences,
                    self.now_s,
                )
            };
            let text = |notice: Notice| {
                format!("{}{}", if notice.ended_s.is_some() { '-' } else { '+' }, notice.alert.finding.id())
            };
            (0..seconds).flat_map(step).map(text).collect()
        }
    }

    const NOTHING: [&str; 0] = [];

    /// A cluster with one chain. `change` gets the report of its second brick.
    fn storage(state: ReplicaState, change: impl FnOnce(&mut BrickReport)) -> Observation {
        let mut status = servers(3);
        status.desired.accepted.insert("no_redundancy".to_owned());
        status.map.chains.values_mut().for_each(|chain| chain.members[1].state = state);
        if state == ReplicaState::Offline {
            kill_brick(&mut status, 1);
        }
        change(&mut status.bricks[1].1);
        observed(status)
    }

    fn whole() -> Observation {
        storage(ReplicaState::Serving, |_| {})
    }

    fn with_masters(active: Option<&str>, standbys: &[&str]) -> Observation {
        let mut all = masters(&[&[active.unwrap_or_default()], standbys].concat());
        all.active = all.active.filter(|_| active.is_some());
        Observation { masters: seen(all), scheduler: overview(&[], &[]).into(), ..whole() }
    }

    fn without_quorum() -> Observation {
        Observation {
            storage: Err("no quorum").into(),
            mount: Err("it hangs").into(),
            ..Observation::default()
        }
    }

    #[test]
    fn a_dead_brick_gives_two_messages() {
        let (mut bench, dead) = (Bench::default(), storage(ReplicaState::Offline, |_| {}));
        assert_eq!(bench.run(&dead, 9), NOTHING);
        assert_eq!(bench.run(&whole(), 1), NOTHING);
        assert_eq!(bench.run(&dead, 7200), ["+brick_down:1"]);
        assert_eq!(bench.run(&storage(ReplicaState::Syncing, |_| {}), 3), NOTHING);
        assert_eq!(bench.run(&dead, 3), NOTHING, "it flaps");
        assert_eq!(bench.run(&storage(ReplicaState::Syncing, |_| {}), 600), ["-brick_down:1"]);
        assert_eq!(bench.run(&storage(ReplicaState::Syncing, |_| {}), 3600), ["+replicas_missing"]);
    }

    #[test]
    fn a_skewed_clock_names_its_machine() {
        let mut status = servers(3);
        status.skewed_clocks.push(ClockSkew { machine: "node7".to_owned(), offset_ms: 5000 });
        let skewed = observed(status);
        let mut bench = Bench::default();
        assert_eq!(bench.run(&skewed, 50), NOTHING);
        assert_eq!(bench.run(&skewed, 50), ["+clock_skew:node7"]);
        assert_eq!(bench.run(&whole(), 600), ["-clock_skew:node7"]);
    }

    #[test]
    fn a_small_cluster_raises_an_alert_until_that_is_accepted() {
        let mut status = servers(2);
        let mut bench = Bench::default();
        assert_eq!(bench.run(&observed(status.clone()), 3700), ["+no_redundancy:namespace"]);
        status.desired.accepted.insert("no_redundancy:namespace".to_owned());
        assert_eq!(bench.run(&observed(status), 10), ["-no_redundancy:namespace"]);
    }

    #[test]
    fn an_unavailable_second_pool_hides_nothing() {
        let mut status = ClusterStatus::of(map_without(&[0, 1]));
        status.map.bricks.retain(|id, _| *id > BrickId(1));
        let both = Observation { storage: seen(status), ..with_masters(None, &[]) };
        assert_eq!(Bench::default().run(&both, 100), ["+data_unavailable:archive", "+master_down"]);
    }

    #[test]
    fn a_lost_quorum_hides_its_consequences() {
        let mut bench = Bench::default();
        assert_eq!(bench.run(&with_masters(Some("a"), &["b"]), 100), NOTHING);
        assert_eq!(bench.run(&without_quorum(), 600), ["+namespace_down"]);
        assert_eq!(bench.run(&with_masters(None, &[]), 50), ["-namespace_down"]);
        assert_eq!(bench.run(&with_masters(Some("b"), &["a"]), 100), NOTHING);
        assert_eq!(bench.run(&with_masters(None, &[]), 100), ["+master_down"]);
    }

    #[test]
    fn an_alert_outlasts_an_outage_and_a_restart() {
        let (mut bench, dead) = (Bench::default(), storage(ReplicaState::Offline, |_| {}));
        assert_eq!(bench.run(&dead, 20), ["+brick_down:1"]);
        bench.engine = serde_json::from_str(&serde_json::to_string(&bench.engine).unwrap()).unwrap();
        assert_eq!(bench.run(&Observation::default(), 20), NOTHING);
        assert_eq!(bench.run(&without_quorum(), 20), ["+namespace_down"]);
        assert_eq!(bench.run(&dead, 20), ["-namespace_down"]);
    }

    #[test]
    fn a_failover_lasts_until_the_old_host_is_back() {
        let mut bench = Bench::default();
        bench.run(&with_masters(Some("a"), &["b"]), 1);
        assert_eq!(bench.run(&with_masters(None, &["b"]), 8), NOTHING);
        assert_eq!(bench.run(&with_masters(Some("b"), &[]), 600), ["+master_failover"]);
        assert_eq!(bench.run(&with_masters(Some("c"), &[]), 600), ["+master_failover"]);
        assert_eq!(bench.run(&with_masters(Some("c"), &["b"]), 10), ["-master_failover"]);
    }

    #[test]
    fn an_alert_outlasts_the_silence_of_its_subject() {
        let with_host = |state, metrics: &[(&str, f64)], is_down| {
            let replica = if is_down { ReplicaState::Offline } else { ReplicaState::Serving };
            // The disk is nearly full of other data.
            let storage = storage(replica, |brick| brick.disk_bytes = 1000 << 30).storage;
            Observation {
                scheduler: overview(&[("n", state)], metrics).into(),
                storage,
                ..with_masters(Some("a"), &[])
            }
        };
        let (mut bench, hot) = (Bench::default(), [("temperature", 99.0)]);
        assert_eq!(
            bench.run(&with_host(HostState::Up, &hot, false), 100),
            ["+metric:n:temperature", "+space_low:1"]
        );
        assert_eq!(
            bench.run(&with_host(HostState::Down, &hot, true), 100),
            ["+brick_down:1", "+host_down:n"]
        );
        assert_eq!(bench.run(&with_host(HostState::Up, &[], false), 100), ["-brick_down:1", "-host_down:n"]);
        let cool = with_host(HostState::Up, &[("temperature", 50.0)], false);
        assert_eq!(bench.run(&cool, 100), ["-metric:n:temperature"]);
    }

    #[test]
    fn a_repaired_block_is_announced_and_a_lost_one_again() {
        let (mut bench, repaired) =
            (Bench::default(), storage(ReplicaState::Serving, |brick| brick.corrupt_blocks = 1));
        assert_eq!(bench.run(&repaired, 100), ["+corrupt_block:1"]);
        assert_eq!(
            bench.run(
                &storage(ReplicaState::Serving, |brick| (brick.corrupt_blocks, brick.lost_blocks) = (1, 1)),
                100
            ),
            ["+corrupt_block:1", "+data_unavailable:lost.data"]
        );
        assert_eq!(bench.run(&repaired, 7200), ["-data_unavailable:lost.data", "-corrupt_block:1"]);
    }

    #[test]
    fn a_silence_puts_off_the_message() {
        let (mut bench, full) =
            (Bench::default(), storage(ReplicaState::Serving, |brick| brick.free_bytes = 5 << 30));
        bench.silences.push(Silence { pattern: "space_low".into(), until_s: 400, comment: String::new() });
        assert_eq!(bench.run(&full, 100), NOTHING);
        assert_eq!(bench.run(&whole(), 100), NOTHING);
        assert_eq!((bench.run(&full, 199), bench.engine.active.len()), (Vec::new(), 1));
        assert_eq!(bench.run(&full, 1), ["+space_low:1"]);
    }
}
