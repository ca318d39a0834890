//! The quorum status: the namespace servers, which of them answer, and the advice when too few do.
//!
//! 1. Only a server's own answer shows that it is the leader, because a follower may still name a dead leader
//!    (`leader_is_known_only_by_its_own_answer`).

use health::servers::{downtime, named, notes};
use serde_json::{Value, json};
use wire::meta::ServerInfo;
use wire::net::Endpoint;

use crate::term::show::Table;

/// The answers of the servers that could be reached.
#[derive(Debug, Default)]
pub struct QuorumStatus {
    answers: Vec<(Endpoint, Vec<ServerInfo>)>,
}

impl QuorumStatus {
    /// Records a server's answer.
    pub fn add(&mut self, by: Endpoint, reported: Vec<ServerInfo>) {
        self.answers.push((by, reported));
    }

    /// The server addresses from all answers.
    pub fn endpoints(&self) -> impl Iterator<Item = Endpoint> {
        self.answers.iter().flat_map(|(_, reported)| reported).map(|member| member.endpoint)
    }

    /// The servers according to the leader.
    pub fn by_leader(&self) -> Option<&[ServerInfo]> {
        self.newest(|own| own.leads)
    }

    /// The servers according to the leader, or else to the server with the longest log.
    pub fn members(&self) -> &[ServerInfo] {
        self.by_leader().or_else(|| self.newest(|_| true)).unwrap_or_default()
    }

    /// The answer with the longest log, among the servers whose own entry matches `wanted`.
    fn newest(&self, wanted: impl Fn(&ServerInfo) -> bool) -> Option<&[ServerInfo]> {
        let own = |(by, reported): &(Endpoint, Vec<ServerInfo>)| {
            reported
                .iter()
                .find(|member| member.endpoint == *by)
                .filter(|own| wanted(own))
                .map(|own| own.last_log_index)
        };
        let all = self.answers.iter().filter_map(|answer| Some((own(answer)?, &answer.1)));
        all.max_by_key(|(has, _)| *has).map(|(_, reported)| reported.as_slice())
    }

    /// A server's own entry, if it answered.
    pub fn own_answer(&self, member: &ServerInfo) -> Option<&ServerInfo> {
        let reported = &self.answers.iter().find(|(by, _)| *by == member.endpoint)?.1;
        reported.iter().find(|own| own.id == member.id)
    }

    /// The message for a namespace without a leader. `None` if there is a leader, or no server has answered.
    pub fn no_leader_message(&self) -> Option<String> {
        let members: Vec<&ServerInfo> = self.members().iter().filter(|member| member.votes).collect();
        if self.by_leader().is_some() || members.is_empty() {
            return None;
        }
        let silent: Vec<&ServerInfo> =
            members.iter().copied().filter(|member| self.own_answer(member).is_none()).collect();
        let (all, needed) = (members.len(), members.len() / 2 + 1);
        let answering = all - silent.len();
        let answer = format!("{answering} of {all} {}", if answering == 1 { "answers" } else { "answer" });
        let who = join(silent.iter().copied());
        let (do_not, them, are, their) = match silent.len() {
            1 => ("does not", "it", "it is", "its directory"),
            _ => ("do not", "them", "they are", "their directories"),
        };
        Some(if answering < needed {
            format!(
                "the namespace has no quorum: {answer}, and {needed} are needed; {who} {do_not} answer: start {them} \
                 again, with {their}, or check the network. Until a quorum is back nothing can be changed, and mounts \
                 only read from the remaining servers. If {are} lost for good, stop a remaining server and run \
                 `brickyard namespace recover --dir DIR --others-are-lost` on it"
            )
        } else if silent.is_empty() {
            format!(
                "the namespace has no leader, though all {all} answer: the servers are holding an election, cannot \
                 reach each other, or have full or failed disks; try again in a few seconds, then check the network \
                 and firewalls between them, and their logs"
            )
        } else {
            format!(
                "the namespace has no reachable leader: {answer}, which are enough to elect one; {who} {do_not} \
                 answer; try again in a few seconds, then check {them}, and the network and firewalls between the \
                 servers"
            )
        })
    }

    /// The table of `namespace list`.
    pub fn as_text(&self) -> String {
        let is_led = self.by_leader().is_some();
        let mut table = Table::new(&["SERVER", "ADDRESS", "STATE", "LOG"]);
        for member in self.members() {
            let own = self.own_answer(member);
            let state = match (is_led, member.down) {
                (true, Some(away)) => format!("down for {}", downtime(away)),
                (true, None) if member.leads => "leads".to_owned(),
                (true, None) if member.votes => "follows".to_owned(),
                (true, None) => "joining".to_owned(),
                (false, _) if own.is_some() => "answers".to_owned(),
                (false, _) => "does not answer".to_owned(),
            };
            let has = if is_led { member.last_log_index } else { own.and_then(|own| own.last_log_index) };
            let has = has.map_or_else(|| "-".to_owned(), |has| has.to_string());
            table.row([format!("{:016x}", member.id), member.endpoint.to_string(), state, has]);
        }
        let mut text = table.to_string();
        if let Some(reported) = self.no_leader_message() {
            text.push_str(&format!("{reported}\n"));
        } else {
            for note in notes(self.members()) {
                text.push_str(&note);
                text.push('\n');
            }
        }
        text
    }

    /// The same as JSON.
    pub fn as_json(&self) -> Value {
        if self.by_leader().is_some() {
            return as_json(self.members());
        }
        let known = |member: &ServerInfo| {
            let own = self.own_answer(member);
            let now = ServerInfo {
                leads: false,
                last_log_index: own.and_then(|own| own.last_log_index),
                down: None,
                ..*member
            };
            one_as_json(&now, own.is_some())
        };
        Value::Array(self.members().iter().map(known).collect())
    }
}

/// Names several servers.
fn join<'a>(members: impl Iterator<Item = &'a ServerInfo>) -> String {
    members.map(named).collect::<Vec<_>>().join(" and ")
}

/// Names servers, each with the time since its last answer.
pub fn silent(members: &[ServerInfo]) -> String {
    let one = |member: &ServerInfo| match member.down {
        Some(away) => format!("{} (no answer for {})", named(member), downtime(away)),
        None => named(member),
    };
    members.iter().map(one).collect::<Vec<_>>().join(" and ")
}

/// The addresses of the voting servers, with the leader first.
pub fn voters(members: &[ServerInfo]) -> Vec<std::net::SocketAddr> {
    let mut voters = Vec::from_iter(members.iter().filter(|member| member.votes));
    voters.sort_by_key(|member| !member.leads);
    voters.iter().filter_map(|member| member.endpoint.address()).collect()
}

/// The servers as JSON, according to the leader.
pub fn as_json(members: &[ServerInfo]) -> Value {
    Value::Array(members.iter().map(|member| one_as_json(member, member.down.is_none())).collect())
}

fn one_as_json(member: &ServerInfo, answers: bool) -> Value {
    json!({
        "member": format!("{:016x}", member.id),
        "endpoint": member.endpoint.to_string(),
        "votes": member.votes,
        "leads": member.leads,
        "answers": answers,
        "away_ms": member.down.map(|away| away.ms),
        "has": member.last_log_index,
        "disk": member.disk.map(|disk| json!({
            "total_bytes": disk.total_bytes,
            "free_bytes": disk.free_bytes,
            "state_bytes": disk.state_bytes,
            "hung_ms": disk.hung_ms,
        })),
    })
}

#[cfg(test)]
mod tests {
    use wire::meta::Downtime;

    use super::*;

    fn member(id: u64, leads: bool, has: u64) -> ServerInfo {
        ServerInfo {
            id,
            endpoint: Endpoint::Memory(id),
            votes: true,
            leads,
            last_log_index: Some(has),
            down: None,
            disk: None.into(),
        }
    }

    fn quorum(answers: &[(u64, &[ServerInfo])]) -> QuorumStatus {
        let mut quorum = QuorumStatus::default();
        for (by, reported) in answers {
            quorum.add(Endpoint::Memory(*by), reported.to_vec());
        }
        quorum
    }

    /// If several servers claim to lead, the one with the longest log is right.
    #[test]
    fn leader_is_known_only_by_its_own_answer() {
        let old = [member(1, true, 5), member(2, false, 4), member(3, false, 4)];
        let of_two = quorum(&[(2, &old)]);
        assert!(of_two.by_leader().is_none());
        assert_eq!(of_two.members().len(), 3);
        let new = [member(2, true, 9), member(3, false, 9)];
        let both = quorum(&[(1, &old), (2, &new)]);
        assert_eq!(both.by_leader().map(<[_]>::len), Some(2));
        assert_eq!((both.no_leader_message(), QuorumStatus::default().no_leader_message()), (None, None));
    }

    #[test]
    fn missing_servers_are_named_without_a_leader() {
        let all = [member(1, true, 5), member(2, false, 5), member(3, false, 5)];
        let reported = quorum(&[(2, &all)]).no_leader_message().unwrap_or_default();
        for words in ["1 of 3 answers", "2 are needed", "start them again", "namespace recover --dir"] {
            assert!(reported.contains(words), "{words}: {reported}");
        }
        assert!(
            reported.contains(&format!("{} and {} do not answer", named(&all[0]), named(&all[2]))),
            "{reported}"
        );
        let reported = quorum(&[(2, &all), (3, &all)]).no_leader_message().unwrap_or_default();
        assert!(
            reported.contains("2 of 3 answer, which are enough") && reported.contains("1 at"),
            "{reported}"
        );
        let none = [member(1, false, 5), member(2, false, 5)];
        let reported = quorum(&[(1, &none), (2, &none)]).no_leader_message().unwrap_or_default();
        assert!(reported.contains("though all 2 answer"), "{reported}");
        let text = quorum(&[(2, &all)]).as_text();
        assert_eq!(text.matches("does not answer").count(), 2, "{text}");
        assert!(text.contains("has no quorum") && !text.contains("  leads"), "{text}");
    }

    #[test]
    fn down_and_lagging_servers_get_advice() {
        let mut all = [member(1, true, 50_000), member(2, false, 49_000), member(3, false, 50_000)];
        assert!(notes(&all).is_empty());
        all[2].down = Some(Downtime { ms: 12_000, at_least: false });
        let reported = notes(&all);
        assert!(
            reported[0].contains("down for 12 s:") && reported[0].contains("remove 0000000000000003"),
            "{reported:?}"
        );
        assert!(reported[1].contains("with 1 of 3 nothing"), "{reported:?}");
        all[2].down = Some(Downtime { ms: 12_000, at_least: true });
        all[1].last_log_index = Some(30_000);
        let reported = notes(&all);
        assert!(reported[0].contains("is 20000 changes behind"), "{reported:?}");
        assert!(reported[1].contains("down for 12 s or longer"), "{reported:?}");
        let five: Vec<_> = (1..=5).map(|id| member(id, id == 1, 5)).collect();
        let mut five = quorum(&[(1, &five)]).members().to_vec();
        five[4].down = all[2].down;
        assert_eq!(notes(&five).len(), 1, "the quorum survives another failure");
        let text = quorum(&[(1, &all)]).as_text();
        assert!(text.contains("  down for 12 s or longer  "), "{text}");
    }
}
