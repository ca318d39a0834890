//! Slurm's words for the refusal of a job.

use plan::admission::{AskedAs, Subject};
use queue::submission::Spec;

use crate::Failure;

pub(super) const BAD_ARRAY: &str = "Invalid job array specification";
pub(super) const BAD_DEPENDENCY: &str = "Job dependency problem";
pub(super) const BAD_GRES: &str = "Invalid generic resource (gres) specification";
pub(super) const NO_SUCH_NODES: &str = "Requested node configuration is not available";

/// The scheduler's terms, and Slurm's for them.
const TERMS: [(&str, &str); 13] = [
    ("h_rt", "time"),
    ("h_vmem", "memory"),
    ("slot", "CPU"),
    ("slots", "CPUs"),
    ("host", "node"),
    ("hosts", "nodes"),
    ("hostname", "node"),
    ("queue", "partition"),
    ("queues", "partitions"),
    ("project", "account"),
    ("projects", "accounts"),
    ("excl", "exclusive use"),
    ("qalter", "scontrol update"),
];

/// Our reason, and then Slurm's words, which clients look for.
pub(super) fn refusal(spec: &Spec, reason: &str, words: &str) -> Failure {
    let act =
        if spec.request.interactive { "Unable to allocate resources" } else { "Batch job submission failed" };
    Failure::new(if words.is_empty() {
        format!("{act}: {reason}")
    } else {
        format!("{reason}\n{act}: {words}")
    })
}

/// Slurm's words for a rejection. Empty if it has none.
pub(super) fn words_for(subject: &Subject) -> &'static str {
    match subject {
        Subject::Dependency => BAD_DEPENDENCY,
        Subject::Priority => "Invalid --nice value",
        Subject::UnknownHost => "Invalid node name specified",
        Subject::UnknownQueue(_) => "Invalid partition name specified",
        Subject::ClosedQueue(_) => "User's group not permitted to use this partition",
        Subject::Project(_) => "Invalid account or account/partition combination specified",
        Subject::Qos(_) => "Invalid qos specification",
        Subject::QosLimit(_) => {
            "Job violates accounting/QOS policy (job submit limit, user's size and/or time limits)"
        }
        Subject::UnknownReservation(_) => "Requested reservation is invalid",
        Subject::ClosedReservation(_) => "Access denied to requested reservation",
        Subject::EndedReservation(_) => "Requested reservation not usable now",
        Subject::Resource { asked_as, .. } => match asked_as {
            AskedAs::Feature => "Invalid feature specification",
            AskedAs::License => "Invalid license specification",
            AskedAs::Generic => BAD_GRES,
            AskedAs::Plain => "",
        },
        Subject::Other(_) => "",
    }
}

/// Replaces the scheduler's terms in a reason. Names stay as they are: they stand in quotes, or have signs such as `@`.
pub(super) fn in_slurms_terms(reason: &str) -> String {
    let is_separator = |char: char| " ,;:=()".contains(char);
    let translate = |piece: &str| {
        let word = piece.trim_end_matches(is_separator);
        let term = TERMS.into_iter().find(|(own, _)| *own == word).map_or(word, |(_, slurms)| slurms);
        format!("{term}{}", &piece[word.len()..])
    };
    let parts = reason.split('"').enumerate().map(|(place, part)| match place % 2 {
        0 => part.split_inclusive(is_separator).map(translate).collect(),
        _ => part.to_owned(),
    });
    parts.collect::<Vec<String>>().join("\"")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_has_slurms_terms_and_the_users_names() {
        assert_eq!(
            in_slurms_terms("the queue \"queue\" at a.q@host has less h_vmem, and only slots=2"),
            "the partition \"queue\" at a.q@host has less memory, and only CPUs=2"
        );
    }
}
