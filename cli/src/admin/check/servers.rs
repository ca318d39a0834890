//! Compares the findings of all namespace servers, because any of them may become the leader.
//!
//! An inconsistency on only some servers is not repaired. A repair is replicated to all, and would damage the others.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use wire::meta::{CheckReply, CheckRequest, ClusterReply, ClusterRequest, ServerInfo};

use super::findings::{Findings, Problem};
use crate::connect::connection::Admin;
use crate::term::errors;

/// Compares the other servers' findings with the leader's.
pub(super) async fn compare(admin: &Admin, leader: &[String], findings: &mut Findings) -> Result<()> {
    let members = match admin.cluster(ClusterRequest::Servers).await? {
        ClusterReply::Servers(members) => members,
        other => bail!("unexpected reply from the namespace: {other:?}"),
    };
    for member in members.iter().filter(|member| !member.leads && members.len() > 1) {
        match admin.check_of(member.endpoint, CheckRequest::ScanLocal).await {
            Ok(CheckReply::Scanned { problems, .. }) => {
                record_difference(member, leader, &problems, findings)
            }
            Ok(other) => bail!("unexpected reply from the namespace: {other:?}"),
            Err(error) => {
                findings.differs = true;
                findings.notes.insert(format!(
                    "namespace server {:016x} at {} was not checked, so the namespace is not repaired: {}",
                    member.id,
                    member.endpoint,
                    errors::one_line(&error)
                ));
            }
        }
    }
    Ok(())
}

fn record_difference(member: &ServerInfo, leader: &[String], own: &[String], findings: &mut Findings) {
    let (theirs, ours): (BTreeSet<String>, BTreeSet<String>) =
        (leader.iter().map(gist).collect(), own.iter().map(gist).collect());
    if theirs == ours {
        return;
    }
    findings.differs = true;
    let alone = own.iter().filter(|problem| !theirs.contains(&gist(problem)));
    let of = |problem: &String| format!("server {:016x} alone: namespace: {problem}", member.id);
    findings.problems.extend(alone.map(|problem| Problem { what: of(problem), file: None }));
    let what = format!(
        "namespace server {:016x} has another state than the leader: replace the server with problems, and do not repair it",
        member.id
    );
    findings.problems.insert(Problem { what, file: None });
}

/// A problem without the numbers that may change between two scans.
fn gist(problem: impl AsRef<str>) -> String {
    let problem = problem.as_ref();
    let (what, numbers) = match problem.split_once(": ") {
        Some(parts) if !problem.starts_with("counted") => parts,
        _ => ("", problem),
    };
    let numbers: String = numbers.chars().filter(|c| !c.is_ascii_digit()).collect();
    format!("{what}: {numbers}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::net::Endpoint;

    /// Changed counts are not a difference.
    #[test]
    fn server_with_another_state_is_named() {
        let member = ServerInfo {
            id: 0xab,
            endpoint: Endpoint::Memory(1),
            votes: true,
            leads: false,
            last_log_index: None,
            down: None,
        };
        let leader =
            ["directory 7: size 9, 2 entries".to_owned(), "counted inodes (4), found (5)".to_owned()];
        let mut findings = Findings { mendable: 2, ..Findings::default() };
        let own = ["directory 7: size 9, 3 entries".to_owned(), "counted inodes (6), found (7)".to_owned()];
        record_difference(&member, &leader, &own, &mut findings);
        assert!(findings.problems.is_empty() && !findings.differs);
        let own = ["directory 8: size 9, 3 entries".to_owned()];
        record_difference(&member, &leader, &own, &mut findings);
        assert_eq!((findings.problems.len(), findings.differs, findings.can_repair()), (2, true, false));
    }
}
