//! The alerts and silences.

use files::units::duration;
use monitor::now_s;

use super::Context;
use crate::alerts::engine::{Alert, Notice};
use crate::finding::{Area, Finding};
use crate::format::time;
use crate::web::page::{Block, Page, Text, row};

pub(super) fn gravest_first(context: &Context) -> Vec<&Alert> {
    let mut alerts = Vec::from_iter(context.board.engine.active.values());
    alerts.sort_by_key(|alert| std::cmp::Reverse((alert.finding.severity, alert.since_s)));
    alerts
}

/// The message, as a link to the page that shows more.
fn message(context: &Context, finding: &Finding) -> Text {
    let href = match finding.kind.area() {
        Area::Namespace | Area::Storage => Some("/storage".to_owned()),
        Area::Scheduler => None,
        Area::Hosts => context.host(finding.subject.split(':').next().unwrap_or_default()).href,
        Area::Vms => Some("/vms".to_owned()),
        Area::Services => Some("/services".to_owned()),
    };
    Text { href, ..(&finding.message).into() }
}

pub(in crate::web) fn page(context: &Context) -> Page {
    let (board, now_s, mut page) = (&context.board, now_s(), Page::new("Alerts", "Alerts"));
    let active = |Alert { finding, since_s, .. }: &Alert| {
        let (id, severity) = (finding.id(), Text::styled(finding.severity.name(), finding.severity.name()));
        let silenced =
            if board.silences.iter().any(|silence| silence.covers(&id, now_s)) { "yes" } else { "" };
        row![severity, message(context, finding), duration(now_s.saturating_sub(*since_s)), id, silenced]
    };
    page.table(
        &["Severity", "Problem", "For", "Alert", "Silenced"],
        gravest_first(context).into_iter().map(active),
        "No alert is active.",
    );
    page.blocks.extend(board.troubles.iter().map(|trouble| Block::Note(trouble.into())));
    page.heading("Silences");
    let silences =
        board.silences.iter().map(|silence| row![&silence.pattern, time(silence.until_s), &silence.comment]);
    page.table(&["Pattern", "Until", "Comment"], silences, "There are no silences.");
    page.heading("Ended");
    let ended = |Notice { alert, ended_s }: &Notice| {
        row![
            message(context, &alert.finding),
            time(alert.since_s),
            duration(ended_s.unwrap_or(now_s).saturating_sub(alert.since_s))
        ]
    };
    page.table(&["Problem", "Began", "Lasted"], board.engine.ended.iter().map(ended), "No alert has ended.");
    page
}
