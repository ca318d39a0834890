//! The verdict, and the problems with their commands.
//!
//! 1. The verdict is healthy only if every check was made (`an_unread_cluster_is_not_healthy`).
//! 2. The list stays short however many hosts fail (`like_problems_share_a_card`).
//! 3. The verdict is not healthy while something should run and does not (`a_stopped_agent_is_not_healthy`).

use std::collections::{BTreeMap, BTreeSet};

use queue::view::HostState;

use super::Context;
use crate::checks::{self, Report};
use crate::finding::{Area, Finding, Kind, Severity};
use crate::format::counted;
use crate::observation::Observation;
use crate::remedy::Remedy;
use crate::web::page::{Block, Card, Text};

/// The problems that one card names.
const MESSAGES_MAX: usize = 3;
/// The cards of one kind of problem.
const CARDS_MAX: usize = 2;
/// The subjects that the verdict names as not checked, for each area.
const SUBJECTS_MAX: usize = 5;
/// The first page with a card for each problem.
const UNGROUPED: &str = "/?state=all";

/// Some problems that one command mends.
struct Group {
    /// `None` for a problem of the alerts themselves.
    kind: Option<Kind>,
    severity: Severity,
    messages: Vec<Text>,
    remedy: Remedy,
}

impl Group {
    fn into_block(mut self) -> Block {
        if self.messages.len() > MESSAGES_MAX {
            let more = self.messages.split_off(MESSAGES_MAX).len();
            self.messages.push(Text::link(Text::styled(format!("and {more} more"), "more"), UNGROUPED));
        }
        Block::Problem(Card {
            severity: self.severity.name(),
            messages: self.messages,
            advice: self.remedy.advice(),
            command: self.remedy.line(),
        })
    }
}

/// The mistakes in the alerts directory, and the messages that have not arrived.
fn of_alerts(context: &Context) -> Vec<Group> {
    let board = &context.board;
    let group = |message: String, purpose, verb| Group {
        kind: None,
        severity: Severity::Warning,
        messages: vec![message.into()],
        remedy: board.installation.alert(purpose, verb),
    };
    let errors =
        board.errors.iter().map(|error| group(error.clone(), "Correct it, and check again.", "list"));
    let purpose =
        "Test the destinations. A dropped message is shown for a week, or until the dashboard restarts.";
    errors
        .chain(board.delivery.failures.iter().map(|failed| group(failed.describe(), purpose, "test")))
        .collect()
}

/// The cards for the problems of the alerts themselves, one for each.
pub(super) fn alert_cards(context: &Context) -> Vec<Block> {
    of_alerts(context).into_iter().map(Group::into_block).collect()
}

/// What the checks find now, and the alerts that have not ended. The gravest come first.
fn of_cluster(context: &Context, reports: &[Option<Report>]) -> Vec<Group> {
    let found = Vec::from_iter(reports.iter().flatten().flat_map(|report| &report.findings));
    // The problem of the brick says it already.
    let has_down_brick = found.iter().any(|finding| finding.kind == Kind::BrickDown);
    let found = found.into_iter().filter(|finding| !has_down_brick || finding.kind != Kind::ReplicasMissing);
    let alerts = context.board.engine.active.values().map(|alert| &alert.finding);
    let mut ids = BTreeSet::new();
    let mut findings: Vec<&Finding> =
        found.chain(alerts).filter(|finding| ids.insert(finding.id())).collect();
    findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    let group = |finding: &Finding| Group {
        kind: Some(finding.kind),
        severity: finding.severity,
        messages: vec![super::alerts::message(context, finding)],
        remedy: context.board.installation.remedy(finding, &context.seen),
    };
    findings.into_iter().map(group).collect()
}

/// Why an area was not checked in full. A problem in the area explains its unknown subjects, such as a down brick's space.
fn gap(context: &Context, area: Area, report: Option<&Report>) -> Option<String> {
    let name = area.name();
    let Some(report) = report else {
        let lacks_credential = area <= Area::Storage && !context.watches_storage;
        let why = if lacks_credential { "the dashboard runs without --cred FILE" } else { "not read yet" };
        return Some(format!("{name} ({why})"));
    };
    if report.is_blind {
        return Some(name.to_owned());
    }
    // A host without a running agent has no metrics to check.
    let has_no_agent = |subject: &str| {
        let host = context.seen.scheduler.any().and_then(|overview| overview.hosts.get(subject));
        area == Area::Hosts && host.is_some_and(|host| host.state != HostState::Up)
    };
    let with_noun = |(kind, subject): &(Kind, String)| match kind {
        Kind::SpaceLow | Kind::CorruptBlock => format!("brick {subject}"),
        Kind::PoolAtRisk | Kind::PoolSpaceLow => format!("pool {subject}"),
        _ => subject.clone(),
    };
    let unknown = report.unknown.iter().filter(|(_, subject)| !has_no_agent(subject));
    // An awaited brick can have the sizes of an earlier report.
    let bricks =
        super::bricks(&context.seen).filter(|brick| area == Area::Storage && brick.state == "awaited");
    let awaited = bricks.map(|brick| format!("brick {}", brick.id));
    let subjects = BTreeSet::from_iter(unknown.map(with_noun).chain(awaited));
    let more = if subjects.len() > SUBJECTS_MAX { " and others" } else { "" };
    let named = Vec::from_iter(subjects.into_iter().take(SUBJECTS_MAX));
    (!named.is_empty() && report.findings.is_empty())
        .then(|| format!("{name} (no report from {}{more})", named.join(", ")))
}

/// What does not run, although no check calls it a problem. A host that an elastic queue has switched off is absent.
fn not_running(seen: &Observation) -> Vec<String> {
    let mut all = Vec::new();
    if let Some(overview) = seen.scheduler.any() {
        let hosts = |state: HostState| overview.hosts.iter().filter(move |(_, host)| host.state == state);
        all.extend(hosts(HostState::Stopped).map(|(name, _)| format!("the agent on {name}")));
        if hosts(HostState::Up).count() == 0 && overview.jobs.iter().any(|job| job.state == "qw") {
            all.push("the waiting jobs (no host is up)".to_owned());
        }
    }
    let vms = seen.vms.any().into_iter().flatten().filter(|vm| vm.state == vm::Condition::Waiting);
    all.extend(vms.map(|vm| format!("the VM {} (it waits for a host)", vm.name)));
    if all.len() > SUBJECTS_MAX {
        all.truncate(SUBJECTS_MAX);
        all.push("and others".to_owned());
    }
    all
}

fn verdict(context: &Context, reports: &[Option<Report>], problems: &[Group]) -> Block {
    let gaps =
        Area::ALL.iter().zip(reports).filter_map(|(area, report)| gap(context, *area, report.as_ref()));
    let gaps = Vec::from_iter(gaps);
    let stopped = not_running(&context.seen);
    let count = counted(problems.len(), "problem");
    let headline = match problems.iter().map(|problem| problem.severity).max() {
        Some(Severity::Critical) => Text::styled(format!("Something does not work: {count}"), "critical"),
        Some(Severity::Warning) => Text::styled(format!("The cluster needs attention: {count}"), "warning"),
        None if !stopped.is_empty() => Text::styled("Not everything runs", "warning"),
        None if gaps.is_empty() && context.banners().is_empty() => {
            Text::styled("The cluster is healthy", "good")
        }
        None => Text::styled("Not everything could be checked", "unknown"),
    };
    let lists = [("Not running", stopped), ("Not checked", gaps)];
    let lists = lists.iter().filter(|(_, list)| !list.is_empty());
    let details = Vec::from_iter(lists.map(|(label, list)| format!("{label}: {}.", list.join("; "))));
    Block::Verdict(headline, (!details.is_empty()).then(|| details.join(" ")))
}

fn grouped(problems: Vec<Group>) -> Vec<Block> {
    let mut groups: Vec<Group> = Vec::new();
    let mut left_out = 0;
    let mut places = BTreeMap::<Option<Kind>, Vec<usize>>::new();
    for mut problem in problems {
        let own = places.entry(problem.kind).or_default();
        match own.iter().copied().find(|at| groups[*at].remedy.absorb(&problem.remedy)) {
            Some(at) => groups[at].messages.append(&mut problem.messages),
            None if own.len() < CARDS_MAX => {
                own.push(groups.len());
                groups.push(problem);
            }
            None => left_out += 1,
        }
    }
    let rest = format!("Show {} of these kinds", counted(left_out, "more problem"));
    let rest = (left_out > 0).then(|| Block::Note(Text::link(rest, UNGROUPED)));
    groups.into_iter().map(Group::into_block).chain(rest).collect()
}

/// The verdict, and then the cards.
pub(super) fn blocks(context: &Context) -> Vec<Block> {
    let reports = Area::ALL.map(|area| checks::check(area, &context.seen, &context.board.rules));
    let mut problems = of_cluster(context, &reports);
    problems.extend(of_alerts(context));
    let mut blocks = vec![verdict(context, &reports, &problems)];
    if context.params.state == "all" {
        blocks.extend(problems.into_iter().map(Group::into_block));
    } else {
        blocks.extend(grouped(problems));
    }
    blocks
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::Arc;

    use monitor::overview::{Host, Job, Overview};
    use queue::sample::Details;
    use serde_json::json;

    use super::*;
    use crate::alerts::Board;
    use crate::alerts::delivery::Failed;
    use crate::storage::{Brick, Chain, Data, Storage};
    use crate::web::pages::Params;

    /// The text of each block.
    fn shown(board: Board, seen: Observation) -> Vec<String> {
        let context =
            Context { seen, board: Arc::new(board), watches_storage: true, params: Params::default() };
        let text = |block| match block {
            Block::Verdict(headline, gaps) => format!("{}. {}", headline.text, gaps.unwrap_or_default()),
            Block::Problem(card) => format!("{}: {}", card.messages.last().unwrap().text, card.command),
            Block::Note(note) => note.text,
            other => panic!("{other:?}"),
        };
        blocks(&context).into_iter().map(text).collect()
    }

    #[test]
    fn an_unread_cluster_is_not_healthy() {
        let bricks = vec![
            Brick { id: 7, state: "new", ..Brick::default() },
            Brick { id: 8, state: "awaited", total_bytes: 1 << 40, free_bytes: 1 << 40, ..Brick::default() },
        ];
        let data = Data { bricks, chains: vec![Chain::default()], ..Data::default() };
        let storage = Ok::<_, String>(Storage { data: Some(data), ..Storage::default() }).into();
        let blocks = shown(Board::default(), Observation { storage, ..Observation::default() });
        let expected = "Not everything could be checked. Not checked: storage (no report from brick 7, brick 8); scheduler (not read yet);";
        assert!(blocks.len() == 1 && blocks[0].starts_with(expected), "{blocks:?}");
    }

    #[test]
    fn a_stopped_agent_is_not_healthy() {
        let dir = tempfile::tempdir().unwrap();
        files::layout::create(dir.path(), &[queue::paths::create]).unwrap();
        let seen = |state: HostState, job_state: &str| {
            let mut overview = Overview::load(dir.path()).unwrap();
            let host = Host {
                state,
                arch: String::new(),
                metrics: [("load".to_owned(), 0.0_f64.into())].into(),
                details: Details::default(),
                instances: Vec::new(),
            };
            overview.hosts.insert("n".into(), host);
            overview.jobs.push(Job {
                id: 1,
                name: String::new(),
                user: String::new(),
                group: String::new(),
                state: job_state.to_owned(),
                tasks: String::new(),
                task_count: 1,
                slots: 1,
                since_ms: 0,
                places: Vec::new(),
            });
            Observation { scheduler: Ok::<_, String>(overview).into(), ..Observation::default() }
        };
        let blocks = shown(Board::default(), seen(HostState::Stopped, "hqw"));
        assert!(blocks[0].starts_with("Not everything runs. Not running: the agent on n. "), "{blocks:?}");
        assert_eq!(not_running(&seen(HostState::Absent, "qw")), ["the waiting jobs (no host is up)"]);
        assert_eq!(not_running(&seen(HostState::Absent, "hqw")), [""; 0], "a host that is switched off");
        assert_eq!(not_running(&seen(HostState::Up, "qw")), [""; 0]);
    }

    #[test]
    fn like_problems_share_a_card() {
        let mut board = Board::default();
        for kind in ["host_down", "service_down"] {
            for name in (0..200).map(|number| format!("n{number:03}")) {
                let alert = json!({ "kind": kind, "subject": name, "severity": "warning", "message": name, "since_s": 1 });
                board.engine.active.insert(format!("{kind}:{name}"), serde_json::from_value(alert).unwrap());
            }
        }
        board.delivery.failures.push(Failed {
            destination: "mail".into(),
            subject: "s".into(),
            error: "refused".into(),
            since_s: 1,
            is_retried: true,
        });
        let blocks = shown(board, Observation::default());
        assert!(blocks[0].starts_with("The cluster needs attention: 401 problems."), "{blocks:?}");
        assert!(
            blocks[1].starts_with("and 197 more: for host in n000 n001") && blocks[1].contains(" n199; do")
        );
        assert_eq!(blocks[2..4], ["n000: brickyard service show n000", "n001: brickyard service show n001"]);
        assert!(blocks[4].ends_with("refused: brickyard alert test"), "{blocks:?}");
        assert_eq!(blocks[5..], ["Show 198 more problems of these kinds"]);
    }
}
