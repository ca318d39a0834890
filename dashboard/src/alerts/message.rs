//! The message about the alerts that have begun or ended in one step.

use std::cmp::Reverse;

use health::Remedy;
use monitor::mail::Letter;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::engine::Notice;
use crate::format;

const SUBJECT_CHARS_MAX: usize = 150;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Message {
    /// It has no recipient yet.
    pub letter: Letter,
    /// One for each alert, the gravest first.
    pub lines: Vec<String>,
    /// `sender` and `alerts`.
    pub details: Value,
}

pub(super) fn headline(notice: &Notice) -> String {
    let finding = &notice.alert.finding;
    let word = if notice.ended_s.is_some() { "resolved" } else { finding.severity.name() };
    format!("{}: {}", word.to_uppercase(), finding.message)
}

impl Message {
    fn new(lines: Vec<String>, body: String, alerts: Vec<Value>) -> Option<Message> {
        let more = if lines.len() > 1 { format!(" (and {} more)", lines.len() - 1) } else { String::new() };
        let subject = format!(
            "[Brickyard] {}{more}",
            lines.first()?.chars().take(SUBJECT_CHARS_MAX).collect::<String>()
        );
        let sender = files::names::hostname();
        let letter = Letter::new(Vec::new(), subject, format!("{body}Sent by the dashboard on {sender}.\n"));
        Some(Message { letter, lines, details: json!({ "sender": sender, "alerts": alerts }) })
    }

    /// `None` without a notice.
    pub fn of(notices: &[Notice]) -> Option<Message> {
        let paragraph = |notice: &Notice| {
            let end = notice
                .ended_s
                .map(|ended_s| format!("  ended  {}\n", format::time(ended_s)))
                .unwrap_or_default();
            let (id, began) = (notice.alert.finding.id(), format::time(notice.alert.since_s));
            let remedies = notice.alert.finding.remedies.iter().filter(|_| notice.ended_s.is_none());
            let remedies = String::from_iter(remedies.map(Remedy::as_text));
            format!("{}\n  alert  {id}\n  began  {began}\n{end}{remedies}\n", headline(notice))
        };
        let entry = |Notice { alert, ended_s }: &Notice| {
            let (finding, status) = (&alert.finding, if ended_s.is_some() { "resolved" } else { "firing" });
            json!({
                "id": finding.id(), "status": status, "kind": finding.kind, "subject": finding.subject, "severity": finding.severity,
                "message": finding.message, "since_s": alert.since_s, "ended_s": ended_s,
                "remedies": Vec::from_iter(finding.remedies.iter().map(Remedy::as_json)),
            })
        };
        let mut gravest_first = Vec::from_iter(notices);
        gravest_first
            .sort_by_key(|notice| Reverse((notice.ended_s.is_none(), notice.alert.finding.severity)));
        let lines = gravest_first.into_iter().map(headline).collect();
        Message::new(lines, notices.iter().map(paragraph).collect(), notices.iter().map(entry).collect())
    }

    /// That of `alert test`.
    pub fn test() -> Option<Message> {
        let line = "TEST: alerts reach this destination";
        Message::new(vec![line.to_owned()], format!("{line}\n\n"), Vec::new())
    }
}
