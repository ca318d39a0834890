//! The state of each namespace server, as the leader sees it.

use files::units;
use files::words::counted;
use wire::map::Tolerance;
use wire::meta::{Downtime, ServerInfo};

use crate::protection::Failures;

/// A server that lacks this many log entries is reported as lagging. The leader keeps that many for slow followers.
const FAR_BEHIND: u64 = 10_000;

/// Names a server in a message.
pub fn named(member: &ServerInfo) -> String {
    format!("server {:016x} at {}", member.id, member.endpoint)
}

/// For how long a server has not answered.
pub fn downtime(away: Downtime) -> String {
    let time = units::duration(away.ms / 1000);
    if away.at_least { format!("{time} or longer") } else { time }
}

/// The number of log entries by which a voter lags the leader, if it is far behind.
pub fn lag(members: &[ServerInfo], member: &ServerInfo) -> Option<u64> {
    let has = members.iter().find(|member| member.leads)?.last_log_index?;
    Some(has.saturating_sub(member.last_log_index.unwrap_or(0)))
        .filter(|lag| member.votes && *lag >= FAR_BEHIND)
}

/// For how long a server's disk has hung, if it does.
pub fn hung_ms(member: &ServerInfo) -> Option<u64> {
    member.disk.map(|disk| disk.hung_ms).filter(|ms| *ms > 0)
}

/// Whether a server is down, hung or far behind.
pub fn is_unhealthy(members: &[ServerInfo], member: &ServerInfo) -> bool {
    problem(members, member).is_some()
}

/// What is wrong with a server, as the words after its name.
pub fn problem(members: &[ServerInfo], member: &ServerInfo) -> Option<String> {
    let hung =
        hung_ms(member).map(|ms| format!("has waited for its disk for {}", units::duration(ms / 1000)));
    let down = member.down.map(|away| format!("is down for {}", downtime(away)));
    let behind =
        lag(members, member).map(|lag| format!("is {} behind the leader", counted(lag, "change", "changes")));
    hung.or(down).or(behind)
}

/// The further failures that leave a quorum, if only the voters count for which `counts` holds.
pub(crate) fn survives(members: &[ServerInfo], counts: impl Fn(&ServerInfo) -> bool) -> Failures {
    let voters = || members.iter().filter(|member| member.votes);
    let machines =
        voters().filter(|voter| counts(voter)).map(|voter| voter.endpoint.address().map(|at| at.ip()));
    let quorum = u8::try_from(voters().count() / 2 + 1).unwrap_or(u8::MAX);
    Failures::of_hosts(Tolerance::of(machines, quorum).map_or(0, |left| left.hosts.into()))
}

/// The problems of the servers with advice, for the commands that list or change them.
pub fn notes(members: &[ServerInfo]) -> Vec<String> {
    let note = |member: &ServerInfo| {
        let advice = match (hung_ms(member), member.down) {
            (Some(_), _) => "check the disk and its cable; the server does not lead meanwhile".to_owned(),
            (None, Some(_)) => format!(
                "start it again, with its directory, or check the network; if it is lost for good, run `brickyard \
                 namespace remove {:016x}`, then add another server",
                member.id
            ),
            (None, None) => {
                "check its disk, its load and its network; until it has caught up, it cannot lead or make \
                 up for another failure"
                    .to_owned()
            }
        };
        Some(format!("{} {}: {advice}", named(member), problem(members, member)?))
    };
    let mut notes = Vec::from_iter(members.iter().filter_map(note));
    let voters = members.iter().filter(|member| member.votes);
    let all = voters.clone().count();
    let away = voters.filter(|member| member.down.is_some()).count();
    // Only a bare majority is left.
    if away > 0 && all - away <= all / 2 + 1 {
        let left = (all - away).saturating_sub(1);
        notes.push(format!("one more failure loses the quorum: with {left} of {all} nothing can be changed"));
    }
    notes
}
