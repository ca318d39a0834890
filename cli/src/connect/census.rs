//! Who the members of the namespace are, who of them answers, and what to do where too few do.
//!
//! 1. Who leads is believed only by its own word: another member may take for the leader who is gone
//!    (`who_leads_says_so_itself`).

use std::time::Duration;

use serde_json::{Value, json};
use wire::meta::{Away, MemberInfo};
use wire::net::Endpoint;

use crate::term::show::{self, Table, counted};

/// Entries of the log that a member may lack before it is worth a word: so many are kept for those that are a little behind.
const FAR_BEHIND: u64 = 10_000;

/// What each of the members says that answer.
#[derive(Debug, Default)]
pub struct Census {
    answers: Vec<(Endpoint, Vec<MemberInfo>)>,
}

impl Census {
    /// Takes note of an answer.
    pub fn add(&mut self, by: Endpoint, told: Vec<MemberInfo>) {
        self.answers.push((by, told));
    }

    /// Where members are, by anybody.
    pub fn endpoints(&self) -> impl Iterator<Item = Endpoint> {
        self.answers.iter().flat_map(|(_, told)| told).map(|member| member.endpoint)
    }

    /// The members, by the one that leads.
    pub fn by_leader(&self) -> Option<&[MemberInfo]> {
        self.newest(|own| own.leads)
    }

    /// The members: by the one that leads, or else by the one that knows most.
    pub fn members(&self) -> &[MemberInfo] {
        self.by_leader().or_else(|| self.newest(|_| true)).unwrap_or_default()
    }

    /// Of the answers in which whoever gives it is told of as wanted, that of the one with most of the log.
    fn newest(&self, wanted: impl Fn(&MemberInfo) -> bool) -> Option<&[MemberInfo]> {
        let own = |(by, told): &(Endpoint, Vec<MemberInfo>)| {
            told.iter().find(|member| member.endpoint == *by).filter(|own| wanted(own)).map(|own| own.has)
        };
        let all = self.answers.iter().filter_map(|answer| Some((own(answer)?, &answer.1)));
        all.max_by_key(|(has, _)| *has).map(|(_, told)| told.as_slice())
    }

    /// What a server says of itself, if it answers.
    pub fn own_answer(&self, member: &MemberInfo) -> Option<&MemberInfo> {
        let told = &self.answers.iter().find(|(by, _)| *by == member.endpoint)?.1;
        told.iter().find(|own| own.id == member.id)
    }

    /// That nobody leads, why, and what to do. Nothing where somebody does, or nobody says who the members are.
    pub fn leaderless(&self) -> Option<String> {
        let members: Vec<&MemberInfo> = self.members().iter().filter(|member| member.votes).collect();
        if self.by_leader().is_some() || members.is_empty() {
            return None;
        }
        let silent: Vec<&MemberInfo> =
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
                "most members of the namespace cannot be reached: {answer}, and {needed} are needed; {who} {do_not} answer: start \
                 {them} again, with {their}, or look at the network; until enough of them are back nothing can be changed, and mounts only read what those that are left have. If {are} \
                 lost for good: stop one that is left, and `brickyard namespace recover --dir DIR --others-are-lost` makes a cluster of it"
            )
        } else if silent.is_empty() {
            format!(
                "no member of the namespace leads, though all {all} answer: they are choosing one, or can't reach each other, or their disks are full or have failed; try again in \
                 some seconds, then look at the network and at firewalls between them, and for `this member has stopped` in their logs"
            )
        } else {
            format!(
                "no member of the namespace that leads can be reached: {answer}, which are enough to choose one; {who} {do_not} answer; try \
                 again in some seconds, then look at {them}, and at the network and firewalls between them"
            )
        })
    }

    /// All members, for people.
    pub fn as_text(&self) -> String {
        let is_led = self.by_leader().is_some();
        let mut table = Table::new(&["MEMBER", "ADDRESS", "STATE", "LOG"]);
        for member in self.members() {
            let own = self.own_answer(member);
            let state = match (is_led, member.away) {
                (true, Some(away)) => format!("away for {}", silence(away)),
                (true, None) if member.leads => "leads".to_owned(),
                (true, None) if member.votes => "follows".to_owned(),
                (true, None) => "is filled".to_owned(),
                (false, _) if own.is_some() => "answers".to_owned(),
                (false, _) => "does not answer".to_owned(),
            };
            let has = if is_led { member.has } else { own.and_then(|own| own.has) };
            let has = has.map_or_else(|| "-".to_owned(), |has| has.to_string());
            table.row([format!("{:016x}", member.id), member.endpoint.to_string(), state, has]);
        }
        let mut text = table.to_string();
        if let Some(told) = self.leaderless() {
            text.push_str(&format!("no member leads: {told}\n"));
        } else {
            for note in notes(self.members()) {
                text.push_str(&note);
                text.push('\n');
            }
        }
        text
    }

    /// The same, for programs.
    pub fn as_json(&self) -> Value {
        if self.by_leader().is_some() {
            return as_json(self.members());
        }
        let known = |member: &MemberInfo| {
            let own = self.own_answer(member);
            let now = MemberInfo { leads: false, has: own.and_then(|own| own.has), away: None, ..*member };
            one_as_json(&now, own.is_some())
        };
        Value::Array(self.members().iter().map(known).collect())
    }
}

/// A member, for people.
pub fn named(member: &MemberInfo) -> String {
    format!("member {:016x} at {}", member.id, member.endpoint)
}

/// Several.
fn join<'a>(members: impl Iterator<Item = &'a MemberInfo>) -> String {
    members.map(named).collect::<Vec<_>>().join(" and ")
}

/// For how long a member has not answered.
fn silence(away: Away) -> String {
    let time = show::time(Duration::from_millis(away.ms));
    if away.at_least { format!("{time} or longer") } else { time }
}

/// Members that are to be named, with how long each has not answered.
pub fn silent(members: &[MemberInfo]) -> String {
    let one = |member: &MemberInfo| match member.away {
        Some(away) => format!("{} (not heard for {})", named(member), silence(away)),
        None => named(member),
    };
    members.iter().map(one).collect::<Vec<_>>().join(" and ")
}

/// What a member lacks of what the one that leads has, where that is much.
pub fn lacks(members: &[MemberInfo], member: &MemberInfo) -> Option<u64> {
    let has = members.iter().find(|member| member.leads)?.has?;
    Some(has.saturating_sub(member.has.unwrap_or(0))).filter(|lacks| member.votes && *lacks >= FAR_BEHIND)
}

/// How many members are away or far behind, as the one that leads says.
pub fn troubled(members: &[MemberInfo]) -> usize {
    members.iter().filter(|member| member.away.is_some() || lacks(members, member).is_some()).count()
}

/// What is wrong with members, as the one that leads says, and what to do.
pub fn notes(members: &[MemberInfo]) -> Vec<String> {
    let mut notes = Vec::new();
    for member in members {
        if let Some(away) = member.away {
            notes.push(format!(
                "{} is away for {}: start it again, with its directory, or look at the network; if it is lost for good: `brickyard namespace \
                 remove {:016x}`, then add another one",
                named(member),
                silence(away),
                member.id
            ));
        } else if let Some(lacks) = lacks(members, member) {
            notes.push(format!(
                "{} is {} behind the one that leads: look at its disk, its load and its network; it can't lead, and is no help if another \
                 one goes, until it has caught up",
                named(member),
                counted(lacks, "change", "changes")
            ));
        }
    }
    let voters = members.iter().filter(|member| member.votes);
    let (all, away) = (voters.clone().count(), voters.filter(|member| member.away.is_some()).count());
    // The fewest that must not go.
    if away > 0 && all - away <= all / 2 + 1 {
        notes.push(format!(
            "no other member may go now: with {} of {all} nothing can be changed",
            (all - away).saturating_sub(1)
        ));
    }
    notes
}

/// Members, for programs, as the one that leads says.
pub fn as_json(members: &[MemberInfo]) -> Value {
    Value::Array(members.iter().map(|member| one_as_json(member, member.away.is_none())).collect())
}

fn one_as_json(member: &MemberInfo, answers: bool) -> Value {
    json!({
        "member": format!("{:016x}", member.id),
        "endpoint": member.endpoint.to_string(),
        "votes": member.votes,
        "leads": member.leads,
        "answers": answers,
        "away_ms": member.away.map(|away| away.ms),
        "has": member.has,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, leads: bool, has: u64) -> MemberInfo {
        MemberInfo { id, endpoint: Endpoint::Memory(id), votes: true, leads, has: Some(has), away: None }
    }

    fn census(answers: &[(u64, &[MemberInfo])]) -> Census {
        let mut census = Census::default();
        for (by, told) in answers {
            census.add(Endpoint::Memory(*by), told.to_vec());
        }
        census
    }

    /// Invariant 1, and of several who say so, who has more of the log is right.
    #[test]
    fn who_leads_says_so_itself() {
        let old = [member(1, true, 5), member(2, false, 4), member(3, false, 4)];
        let of_two = census(&[(2, &old)]);
        assert!(of_two.by_leader().is_none());
        assert_eq!(of_two.members().len(), 3);
        let new = [member(2, true, 9), member(3, false, 9)];
        let both = census(&[(1, &old), (2, &new)]);
        assert_eq!(both.by_leader().map(<[_]>::len), Some(2));
        assert_eq!((both.leaderless(), Census::default().leaderless()), (None, None));
    }

    /// Who answers, who does not, how many are needed, and what to do.
    #[test]
    fn where_nobody_leads_it_is_told_who_is_missing() {
        let all = [member(1, true, 5), member(2, false, 5), member(3, false, 5)];
        let told = census(&[(2, &all)]).leaderless().unwrap_or_default();
        for words in ["1 of 3 answers", "2 are needed", "start them again", "namespace recover --dir"] {
            assert!(told.contains(words), "{words}: {told}");
        }
        assert!(told.contains(&format!("{} and {} do not answer", named(&all[0]), named(&all[2]))), "{told}");
        let told = census(&[(2, &all), (3, &all)]).leaderless().unwrap_or_default();
        assert!(told.contains("2 of 3 answer, which are enough") && told.contains("1 at"), "{told}");
        let none = [member(1, false, 5), member(2, false, 5)];
        let told = census(&[(1, &none), (2, &none)]).leaderless().unwrap_or_default();
        assert!(told.contains("though all 2 answer"), "{told}");
        let text = census(&[(2, &all)]).as_text();
        assert_eq!(text.matches("does not answer").count(), 2, "{text}");
        assert!(text.contains("no member leads") && !text.contains("  leads"), "{text}");
    }

    /// Who is away, for how long at least, who is far behind, and whether another one may go.
    #[test]
    fn who_is_away_is_told_with_what_to_do() {
        let mut all = [member(1, true, 50_000), member(2, false, 49_000), member(3, false, 50_000)];
        assert!(notes(&all).is_empty() && troubled(&all) == 0);
        all[2].away = Some(Away { ms: 12_000, at_least: false });
        let told = notes(&all);
        assert!(
            told[0].contains("away for 12 s:") && told[0].contains("remove 0000000000000003"),
            "{told:?}"
        );
        assert!(told[1].contains("with 1 of 3 nothing"), "{told:?}");
        all[2].away = Some(Away { ms: 12_000, at_least: true });
        all[1].has = Some(30_000);
        let told = notes(&all);
        assert!(told[0].contains("is 20000 changes behind"), "{told:?}");
        assert!(told[1].contains("away for 12 s or longer"), "{told:?}");
        assert_eq!(troubled(&all), 2);
        let five: Vec<_> = (1..=5).map(|id| member(id, id == 1, 5)).collect();
        let mut five = census(&[(1, &five)]).members().to_vec();
        five[4].away = all[2].away;
        assert_eq!(notes(&five).len(), 1, "another one may go");
        let text = census(&[(1, &all)]).as_text();
        assert!(text.contains("  away for 12 s or longer  "), "{text}");
    }
}
