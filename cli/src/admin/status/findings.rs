//! The part of the status that has the findings and their remedies.

use health::{Finding, Remedy, Verdict};
use serde_json::{Value, json};

use crate::term::show::plain;

/// The findings of one problem that the text names.
const NAMED_MAX: usize = 10;

pub(super) fn as_json(finding: &Finding) -> Value {
    json!({
        "id": finding.id(),
        "kind": finding.kind,
        "subject": finding.subject,
        "severity": finding.severity,
        "message": finding.message,
        "remedies": Vec::from_iter(finding.remedies.iter().map(Remedy::as_json)),
    })
}

pub(super) fn as_text(verdict: &Verdict, remarks: &[String]) -> String {
    let mut lines = Vec::from_iter(
        verdict.survives().map(|failures| format!("the cluster survives the loss of {failures}")),
    );
    lines.extend(remarks.iter().cloned());
    lines.extend(
        verdict.accepted.iter().map(|finding| format!("accepted: {} ({})", finding.message, finding.id())),
    );
    let mut text = String::from_iter(lines.iter().map(|line| plain(line) + "\n"));
    for problem in verdict.grouped() {
        text.push('\n');
        for finding in problem.findings.iter().take(NAMED_MAX) {
            text += &plain(&format!("{}: {} ({})", finding.severity.name(), finding.message, finding.id()));
            text.push('\n');
        }
        if problem.findings.len() > NAMED_MAX {
            text += &format!("and {} more, which --json has\n", problem.findings.len() - NAMED_MAX);
        }
        text.extend(problem.remedies.iter().map(Remedy::as_text));
    }
    text
}
