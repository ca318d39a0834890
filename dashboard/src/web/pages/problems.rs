//! The verdict, and the problems with their commands.
//!
//! 1. The verdict is healthy only if every check was made (`an_unread_cluster_is_not_healthy`).
//! 2. The list stays short however many hosts fail (`like_problems_share_a_card`).

use std::collections::BTreeMap;

use health::remedy::path_word;
use health::verdict::Problem;
use health::{Area, Remedy, Severity};

use super::Context;
use crate::format::counted;
use crate::web::manual;
use crate::web::page::{Block, Card, Text};

/// The problems that one card names.
const MESSAGES_MAX: usize = 4;
/// The cards of one kind of problem.
const CARDS_MAX: usize = 2;
/// The first page with a card for each problem.
const UNGROUPED: &str = "/?state=all";
const ALERTS_MANUAL: &str = "/manual/admin/alerts.html#destinations";

fn card(context: &Context, problem: Problem<'_>) -> Block {
    let Problem { findings, remedies } = problem;
    let named = findings.iter().take(MESSAGES_MAX).map(|finding| super::alerts::message(context, finding));
    let more = findings.len().checked_sub(MESSAGES_MAX).filter(|more| *more > 0);
    let more = more.map(|more| Text::link(Text::styled(format!("and {more} more"), "more"), UNGROUPED));
    let severity = findings.first().map_or(Severity::Warning, |gravest| gravest.severity);
    let manual = findings.first().map(|gravest| manual::link(gravest.kind)).unwrap_or_default();
    Block::Problem(Card {
        severity: severity.name(),
        messages: named.chain(more).collect(),
        remedies,
        manual,
    })
}

/// The cards for the mistakes in the alerts directory, and for the messages that have not arrived.
pub(super) fn alert_cards(context: &Context) -> Vec<Block> {
    let board = &context.board;
    let dir = board.dir.as_deref().map(|dir| format!(" --alerts {}", path_word(dir))).unwrap_or_default();
    let card = |message: String, advice, verb| {
        let remedies = vec![Remedy::new(advice, format!("brickyard alert {verb}{dir}"))];
        Block::Problem(Card {
            severity: Severity::Warning.name(),
            messages: vec![message.into()],
            remedies,
            manual: ALERTS_MANUAL.into(),
        })
    };
    let errors = board.errors.iter().map(|error| card(error.clone(), "Correct it, and check again.", "list"));
    let advice =
        "Test the destinations. A dropped message is shown for a week, or until the dashboard restarts.";
    errors
        .chain(board.delivery.failures.iter().map(|failed| card(failed.describe(), advice, "test")))
        .collect()
}

/// The areas that were not checked in full, each with the cause.
fn gaps(context: &Context) -> Vec<String> {
    let unread =
        Area::ALL.into_iter().filter(|area| !context.verdict.reports.contains_key(area)).map(|area| {
            let lacks_credential = !area.is_on_mount() && !context.watches_storage;
            let why =
                if lacks_credential { "the dashboard runs without --cred FILE" } else { "not read yet" };
            format!("{} ({why})", area.name())
        });
    context.verdict.gaps().into_iter().chain(unread).collect()
}

/// The state of the whole cluster, in a few words.
pub(super) fn headline(context: &Context) -> Text {
    let problems = context.verdict.problems();
    let count = problems.len() + alert_cards(context).len();
    let is_critical =
        context.verdict.findings().first().is_some_and(|gravest| gravest.severity == Severity::Critical);
    match counted(count, "problem") {
        count if is_critical => Text::styled(format!("Something does not work: {count}"), "critical"),
        text if count > 0 => Text::styled(format!("The cluster needs attention: {text}"), "warning"),
        _ if gaps(context).is_empty() => Text::styled("The cluster is healthy", "good"),
        _ => Text::styled("Not everything could be checked", "unknown"),
    }
}

fn verdict(context: &Context) -> Block {
    let verdict = &context.verdict;
    let accepted =
        Vec::from_iter(verdict.accepted.iter().take(MESSAGES_MAX).map(|finding| finding.message.clone()));
    let lists = [("Not checked", gaps(context)), ("Accepted", accepted)]
        .into_iter()
        .filter(|(_, list)| !list.is_empty());
    let survives = verdict.survives().filter(|_| context.storage_banner().is_none());
    let mut details = Vec::from_iter(survives.map(|failures| format!("It survives the loss of {failures}.")));
    details.extend(lists.map(|(label, list)| format!("{label}: {}.", list.join("; "))));
    Block::Verdict(headline(context), (!details.is_empty()).then(|| details.join(" ")))
}

/// The verdict, and then the cards.
pub(super) fn blocks(context: &Context) -> Vec<Block> {
    let shows_all = context.params.state == "all";
    let mut blocks = vec![verdict(context)];
    let mut cards = BTreeMap::new();
    let mut left_out = 0;
    for problem in if shows_all { context.verdict.problems() } else { context.verdict.grouped() } {
        let of_kind = cards.entry(problem.findings.first().map(|gravest| gravest.kind)).or_insert(0);
        *of_kind += 1;
        if shows_all || *of_kind <= CARDS_MAX {
            blocks.push(card(context, problem));
        } else {
            left_out += problem.findings.len();
        }
    }
    blocks.extend(alert_cards(context));
    let rest = format!("Show {} of these kinds", counted(left_out, "more problem"));
    blocks.extend((left_out > 0).then(|| Block::Note(Text::link(rest, UNGROUPED))));
    blocks
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::Arc;

    use health::testing::{observed, overview, servers};
    use health::{Finding, Kind, Observation};
    use queue::view::HostState;
    use wire::id::BrickId;

    use super::*;
    use crate::alerts::Board;
    use crate::alerts::delivery::Failed;

    fn context(board: Board, seen: Observation) -> Context {
        Context {
            verdict: board.judge(&seen),
            seen,
            board: Arc::new(board),
            watches_storage: true,
            ..Context::default()
        }
    }

    /// The text of each block.
    fn shown(context: &Context) -> Vec<String> {
        let text = |block| match block {
            Block::Verdict(headline, gaps) => format!("{}. {}", headline.text, gaps.unwrap_or_default()),
            Block::Problem(card) => {
                format!("{}: {}", card.messages.last().unwrap().text, card.remedies[0].line().unwrap())
            }
            Block::Note(note) => note.text,
            other => panic!("{other:?}"),
        };
        blocks(context).into_iter().map(text).collect()
    }

    #[test]
    fn an_unread_cluster_is_not_healthy() {
        let mut status = servers(3);
        status.awaiting_heartbeat.insert(BrickId(2));
        let blocks = shown(&context(Board::default(), observed(status)));
        assert!(blocks.len() == 1 && blocks[0].starts_with("Not everything could be checked."), "{blocks:?}");
        assert!(
            blocks[0].contains("Not checked: storage (no report from brick 2); scheduler (not read yet);"),
            "{blocks:?}"
        );
    }

    #[test]
    fn like_problems_share_a_card() {
        let names = Vec::from_iter((0..200).map(|number| format!("n{number:03}")));
        let mut hosts = Vec::from_iter(names.iter().map(|name| (name.as_str(), HostState::Down)));
        hosts.push(("up", HostState::Up));
        let mut board = Board::default();
        board.delivery.failures.push(Failed {
            destination: "mail".into(),
            subject: "s".into(),
            error: "refused".into(),
            since_s: 1,
            is_retried: true,
        });
        let mut context =
            context(board, Observation { scheduler: overview(&hosts, &[]).into(), ..Observation::default() });
        let service = |name: &String| {
            Finding::warning(Kind::ServiceDown, name, name).with([Remedy::new("", format!("show {name}"))])
        };
        context.verdict.reports.entry(Area::Services).or_default().findings.extend(names.iter().map(service));
        let blocks = shown(&context);
        assert!(blocks[0].starts_with("The cluster needs attention: 401 problems."), "{blocks:?}");
        assert!(
            blocks[1].starts_with("and 196 more: for host in n000 n001") && blocks[1].contains(" n199; do")
        );
        assert_eq!(blocks[2..4], ["n000: show n000", "n001: show n001"]);
        assert!(blocks[4].ends_with("refused: brickyard alert test"), "{blocks:?}");
        assert_eq!(blocks[5..], ["Show 198 more problems of these kinds"]);
    }
}
