//! The output of `brickyard health`, by the guidelines for Nagios plugins.

use crate::finding::{Finding, Severity};
use crate::verdict::Verdict;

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

/// The exit code for some findings.
pub fn code<'a>(findings: impl IntoIterator<Item = &'a Finding>) -> u8 {
    match findings.into_iter().map(|finding| finding.severity).max() {
        None => 0,
        Some(Severity::Warning) => 1,
        Some(Severity::Critical) => 2,
    }
}

/// The line and the exit code for a verdict. The worst problems come first. `remarks` say what was not checked.
#[must_use]
pub fn verdict(title: &str, verdict: &Verdict, remarks: &[String]) -> (String, u8) {
    let findings = verdict.findings();
    let code = code(findings.iter().copied());
    let mut parts: Vec<String> =
        findings.iter().take(FINDINGS_MAX).map(|finding| finding.message.clone()).collect();
    parts.extend((findings.len() > FINDINGS_MAX).then(|| format!("{} more", findings.len() - FINDINGS_MAX)));
    let summaries = verdict.reports.values().map(|report| &report.summary).chain(remarks);
    parts.extend(summaries.filter(|_| findings.is_empty()).cloned());
    let figure = |(name, value): &(String, u64)| {
        format!(" {name}={value}{}", if name.ends_with("_bytes") { "B" } else { "" })
    };
    let figures: String = verdict.reports.values().flat_map(|report| &report.figures).map(figure).collect();
    (format!("{} | problems={}{figures}", line(title, code, &parts.join("; ")), findings.len()), code)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checks::Report;
    use crate::finding::{Area, Kind};

    #[test]
    fn one_line_has_the_worst_problem_first_and_the_figures_last() {
        let line = |reports: &[Report]| {
            let mut all = Verdict::default();
            all.reports.extend(Area::ALL.into_iter().zip(reports.iter().cloned()));
            verdict("storage", &all, &[])
        };
        let good = Report {
            summary: "2 bricks up".into(),
            figures: vec![("free_bytes".into(), 7)],
            ..Report::default()
        };
        assert_eq!(
            line(std::slice::from_ref(&good)),
            ("STORAGE OK - 2 bricks up | problems=0 free_bytes=7B".into(), 0)
        );
        let hot = Report { findings: vec![Finding::warning(Kind::Metric, "n", "a|b\nis hot")], ..good };
        assert_eq!(line(std::slice::from_ref(&hot)).1, 1);
        let down = Report::without_mount("no mount".into(), "/mnt".as_ref());
        let expected = "STORAGE CRITICAL - no mount; a/b is hot | problems=2 free_bytes=7B";
        assert_eq!(line(&[hot, down.clone(), down]), (expected.into(), 2));
    }
}
