//! The output of `brickyard health`, by the guidelines for Nagios plugins.

use std::collections::BTreeSet;

use crate::checks::Report;
use crate::finding::{Finding, Severity};

/// The exit code for a check that could not be made.
pub const UNKNOWN: u8 = 3;
/// The problems that one line names.
const FINDINGS_MAX: usize = 5;

fn line(title: &str, code: u8, text: &str) -> String {
    let word = ["OK", "WARNING", "CRITICAL", "UNKNOWN"][usize::from(code)];
    // A bar would begin the performance data.
    format!("{} {word} - {}", title.to_uppercase(), text.replace(char::is_control, " ").replace('|', "/"))
}

/// The line for a check that could not be made.
#[must_use]
pub fn unknown(title: &str, why: &str) -> String {
    line(title, UNKNOWN, why)
}

/// The line and the exit code for some reports. The worst problems come first.
#[must_use]
pub fn verdict(title: &str, reports: &[Report]) -> (String, u8) {
    let mut seen = BTreeSet::new();
    let mut findings: Vec<&Finding> = reports
        .iter()
        .flat_map(|report| &report.findings)
        .filter(|finding| seen.insert(finding.id()))
        .collect();
    findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    let code = findings.first().map_or(0, |worst| if worst.severity == Severity::Critical { 2 } else { 1 });
    let mut parts: Vec<String> =
        findings.iter().take(FINDINGS_MAX).map(|finding| finding.message.clone()).collect();
    parts.extend((findings.len() > FINDINGS_MAX).then(|| format!("{} more", findings.len() - FINDINGS_MAX)));
    parts.extend(reports.iter().filter(|_| findings.is_empty()).map(|report| report.summary.clone()));
    let figure = |(name, value): &(String, u64)| {
        format!(" {name}={value}{}", if name.ends_with("_bytes") { "B" } else { "" })
    };
    let figures: String = reports.iter().flat_map(|report| &report.figures).map(figure).collect();
    (format!("{} | problems={}{figures}", line(title, code, &parts.join("; ")), findings.len()), code)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::Kind;

    #[test]
    fn one_line_has_the_worst_problem_first_and_the_figures_last() {
        let good = Report {
            summary: "2 bricks up".into(),
            figures: vec![("free_bytes".into(), 7)],
            ..Report::default()
        };
        assert_eq!(
            verdict("storage", std::slice::from_ref(&good)),
            ("STORAGE OK - 2 bricks up | problems=0 free_bytes=7B".into(), 0)
        );
        let hot = Finding {
            kind: Kind::Metric,
            subject: "n".into(),
            severity: Severity::Warning,
            message: "a|b\nis hot".into(),
        };
        let (hot, down) =
            (Report { findings: vec![hot], ..good }, Report::hidden_by(Kind::MountDown, "no mount".into()));
        assert_eq!(verdict("hosts", std::slice::from_ref(&hot)).1, 1);
        let expected = "CLUSTER CRITICAL - no mount; a/b is hot | problems=2 free_bytes=7B";
        assert_eq!(verdict("cluster", &[hot, down.clone(), down]), (expected.into(), 2));
    }
}
