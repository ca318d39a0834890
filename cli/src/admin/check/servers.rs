//! Scans all namespace servers at once and compares their findings, because any of them may become the leader.
//!
//! An inconsistency on only some servers is not repaired. A repair is replicated to all, and would damage the others.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use futures_util::future::{join, join_all};
use wire::meta::{CheckReply, CheckRequest, ClusterReply, ClusterRequest, ServerInfo};

use super::PAUSE;
use super::findings::{Findings, Problem};
use crate::connect::connection::Admin;
use crate::term::errors;

/// The findings of the namespace. A server scans one state, so its problems are certain. Two servers can differ because
/// one lags, so a difference counts only if a second scan finds one too.
pub(super) async fn scan(admin: &Admin) -> Result<Findings> {
    let mut is_second = false;
    loop {
        let members = match admin.cluster(ClusterRequest::Servers).await? {
            ClusterReply::Servers(members) => members,
            other => bail!("unexpected reply from the namespace: {other:?}"),
        };
        let followers: Vec<_> = members.iter().filter(|member| !member.leads && members.len() > 1).collect();
        let local = followers.iter().map(|member| admin.check_of(member.endpoint, CheckRequest::ScanLocal));
        let (of_leader, of_followers) = join(admin.check(CheckRequest::Scan), join_all(local)).await;
        let CheckReply::Scanned { inodes, entries, problems, repairable } = of_leader? else {
            bail!("unexpected reply from the namespace")
        };
        let mut findings = Findings { inodes, entries, mendable: repairable, ..Findings::default() };
        for (member, reply) in followers.into_iter().zip(of_followers) {
            compare(member, &problems, reply, &mut findings)?;
        }
        if findings.problems.is_empty() || is_second {
            let of = |problem: String| Problem { what: format!("namespace: {problem}"), file: None };
            findings.problems.extend(problems.into_iter().map(of));
            return Ok(findings);
        }
        is_second = true;
        tokio::time::sleep(PAUSE).await;
    }
}

/// Compares a follower's findings with the leader's.
fn compare(
    member: &ServerInfo,
    leader: &[String],
    reply: Result<CheckReply>,
    findings: &mut Findings,
) -> Result<()> {
    match reply {
        Ok(CheckReply::Scanned { problems, .. }) => record_difference(member, leader, &problems, findings),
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
            disk: None.into(),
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
