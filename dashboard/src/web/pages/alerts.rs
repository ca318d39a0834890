//! The alerts and silences.

use files::units::duration;
use health::{Area, Finding};
use monitor::now_s;

use super::Context;
use crate::alerts::engine::{Alert, Notice};
use crate::format::time;
use crate::web::page::{Block, Page, Text, row};

fn gravest_first(context: &Context) -> Vec<&Alert> {
    let mut alerts = Vec::from_iter(context.board.engine.active.values());
    alerts.sort_by_key(|alert| std::cmp::Reverse((alert.finding.severity, alert.since_s)));
    alerts
}

/// The message, as a link to the page that shows more.
pub(super) fn message(context: &Context, finding: &Finding) -> Text {
    let href = match finding.area() {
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
        let age = duration(now_s.saturating_sub(*since_s));
        let mut cells = row![severity, message(context, finding), age, id, silenced];
        let remedies = finding.remedies.iter().flat_map(|remedy| {
            [Some(remedy.advice().into()), remedy.line().map(|line| Text::styled(line, "command"))]
        });
        let manual = Text::link("Manual", crate::web::manual::link(finding.kind));
        cells.push(remedies.flatten().chain([manual]).collect());
        cells
    };
    page.table(
        &["Severity", "Problem", "For", "Alert", "Silenced", "What to do"],
        gravest_first(context).into_iter().map(active),
        "No alert is active.",
    );
    page.blocks.extend(super::problems::alert_cards(context));
    page.blocks.extend(board.delivery.notes.iter().map(|note| Block::Note(format!("Note: {note}.").into())));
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
