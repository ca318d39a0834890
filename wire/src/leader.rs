//! Which member of the namespace to ask: all its callers find the one that leads by themselves.
//!
//! 1. Who is told where the leader is asks there next; who cannot reach a member, or is told that it
//!    does not lead and knows nobody, asks the next one of those it was given
//!    (`callers_find_the_leader`).
//!    Members that it was not given it is told of, and remembers while it runs (`callers_learn_of_members`).
//! 2. Of many callers that fail at the same member one moves on, and all follow it.
//! 3. A member that is stopped, or whose machine hangs, keeps its connections and says nothing. Whoever waits for it for a second
//!    asks the others who leads, and goes on waiting if none does. One asks for all, and ever less often: most calls that take long wait
//!    for something, such as a lock.
//! 4. Until the others have chosen, they send callers back to the silent one. So a member that has let a call run out is doubted from
//!    the start, until it answers (`who_was_silent_is_not_waited_for_again`).

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::id::{CallSeq, MapEpoch};
use crate::meta::{ClusterRequest, MetaCall, MetaProtocol, MetaReply, MetaRequest};
use crate::net::{CallError, Endpoint, Net};
use crate::status::{Advice, Status};

/// How long an answer may take before others are asked who leads: about as long as they take to choose another one.
const DOUBT_AFTER: Duration = Duration::from_secs(1);
/// Time to the next question, and how long an answer to one counts. After [`SOON`] it doubles up to [`LONGEST_PAUSE`].
const PAUSE: Duration = Duration::from_millis(250);
/// By then another one leads, as a rule.
const SOON: Duration = Duration::from_secs(4);
const LONGEST_PAUSE: Duration = Duration::from_secs(8);
/// Longest wait for the others.
const PATIENCE: Duration = Duration::from_millis(500);

#[derive(Debug)]
struct At {
    given: Vec<Endpoint>,
    /// Those given, then those learned of.
    known: Vec<Endpoint>,
    asked: Option<Endpoint>,
    turn: usize,
    /// The last one that let a call run out, if it has not answered since.
    silent: Option<Endpoint>,
}

impl At {
    fn add(&mut self, members: impl IntoIterator<Item = Endpoint>) {
        for member in members {
            if !self.known.contains(&member) {
                self.known.push(member);
            }
        }
    }
}

/// The members a caller was given, and the one it asks.
#[derive(Debug)]
pub struct Members {
    at: Mutex<At>,
    /// When the others were asked last who leads; held while they are.
    doubted: tokio::sync::Mutex<Option<Instant>>,
}

impl Members {
    /// Begins at the first.
    pub fn new(known: Vec<Endpoint>) -> Members {
        let at = At { given: known.clone(), asked: known.first().copied(), known, turn: 0, silent: None };
        Members { at: Mutex::new(at), doubted: tokio::sync::Mutex::default() }
    }

    fn at(&self) -> MutexGuard<'_, At> {
        self.at.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The member to ask; `None` if none was given.
    pub fn to_ask(&self) -> Option<Endpoint> {
        self.at().asked
    }

    /// How many are known.
    pub fn count(&self) -> usize {
        self.at().known.len()
    }

    /// All that are known.
    pub fn known(&self) -> Vec<Endpoint> {
        self.at().known.clone()
    }

    /// Who the members are, as one of them says. Those that were given stay known.
    pub fn learn(&self, members: impl IntoIterator<Item = Endpoint>) {
        let mut at = self.at();
        at.known = at.given.clone();
        at.add(members);
    }

    /// Replaces the addresses that were given, as when their names resolve to others now.
    pub fn replace_given(&self, given: Vec<Endpoint>) {
        let mut at = self.at();
        at.add(given.iter().copied());
        at.given = given;
    }

    /// One attempt of one call at the member that is to be asked, with what goes beside it; the same of the answer.
    ///
    /// # Errors
    /// What it says, or the net; [`Status::NotLeader`] if another one is found to lead before it answers.
    pub async fn ask(
        &self,
        net: &Net,
        call: &MetaCall,
        beside: Bytes,
        deadline: Instant,
    ) -> Result<(MetaReply, Bytes), CallError> {
        let member = self.to_ask().ok_or(CallError::Status(Status::NotLeader(None)))?;
        let answer = tokio::select! {
            biased;
            answer = net.request::<MetaProtocol>(&member, call, beside, deadline) => {
                match &answer {
                    Err(CallError::Net(_)) if Instant::now() >= deadline => self.at().silent = Some(member),
                    Err(CallError::Net(_)) => {}
                    _ => _ = self.at().silent.take_if(|silent| *silent == member),
                }
                answer
            }
            leader = self.successor(net, member), if self.count() > 1 => {
                Err(CallError::Status(Status::NotLeader(Some(leader))))
            }
        };
        answer.inspect_err(|failed| self.failed(member, failed))
    }

    /// Returns when another member is to be asked than this one, which was asked just now.
    async fn successor(&self, net: &Net, of: Endpoint) -> Endpoint {
        let (begun, mut pause) = (Instant::now(), PAUSE);
        let mut next = begun + if self.at().silent == Some(of) { PAUSE } else { DOUBT_AFTER };
        loop {
            sleep_until(next).await;
            if let Some(leader) = self.another_leader(net, of).await {
                return leader;
            }
            next = Instant::now() + pause;
            if begun.elapsed() > SOON {
                pause = (pause * 2).min(LONGEST_PAUSE);
            }
        }
    }

    /// Who leads instead of this member, if somebody does; what others have heard of a leader may be old.
    async fn another_leader(&self, net: &Net, than: Endpoint) -> Option<Endpoint> {
        let mut last = self.doubted.lock().await;
        // Other callers may have moved on meanwhile.
        let elsewhere = self.to_ask().filter(|now| *now != than);
        if elsewhere.is_some() || last.is_some_and(|last| last.elapsed() < PAUSE) {
            return elsewhere;
        }
        let others = self.known().into_iter().filter(|known| *known != than);
        let mut asked: JoinSet<_> = others.map(|other| leads(net.clone(), other)).collect();
        let mut found = None;
        while found.is_none()
            && let Some(said) = asked.join_next().await
        {
            found = said.ok().flatten();
        }
        *last = Some(Instant::now());
        found.inspect(
            |leader| tracing::info!(silent = %than, %leader, "another member of the namespace leads"),
        )
    }

    /// What asking `asked` failed with: the next to ask may be another one.
    pub fn failed(&self, asked: Endpoint, error: &CallError) {
        let mut at = self.at();
        if at.asked != Some(asked) {
            return;
        }
        match error.status() {
            Some(Status::NotLeader(Some(leader))) if leader != asked => at.asked = Some(leader),
            Some(Status::NotLeader(_) | Status::NoMajority) => turn(&mut at),
            // It answered, and leads.
            Some(_) => {}
            None if error.advice() == Advice::Retry => turn(&mut at),
            None => {}
        }
    }

    /// Whether asking again, perhaps elsewhere, may find one that leads.
    pub fn is_elsewhere(error: &CallError) -> bool {
        match error.status() {
            Some(status) => matches!(status, Status::NotLeader(_) | Status::NoMajority),
            None => error.advice() == Advice::Retry,
        }
    }
}

/// This member, if it leads: before it answers it makes sure of that.
async fn leads(net: Net, member: Endpoint) -> Option<Endpoint> {
    let request = MetaRequest::Cluster(ClusterRequest::GetMap { after: MapEpoch(0), wait_ms: 0 });
    let call = MetaCall { session: None, seq: CallSeq(0), answered_below: CallSeq(0), request };
    let until = Instant::now() + PATIENCE;
    net.request::<MetaProtocol>(&member, &call, Bytes::new(), until).await.ok().map(|_| member)
}

fn turn(at: &mut At) {
    if at.known.is_empty() {
        return;
    }
    at.turn = (at.turn + 1) % at.known.len();
    if at.asked == Some(at.known[at.turn]) {
        at.turn = (at.turn + 1) % at.known.len();
    }
    at.asked = Some(at.known[at.turn]);
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Endpoint = Endpoint::Memory(1);
    const B: Endpoint = Endpoint::Memory(2);
    const NEW: Endpoint = Endpoint::Memory(9);

    /// Invariant 1, also for a leader that nobody told of before.
    #[test]
    fn callers_find_the_leader() {
        let members = Members::new(vec![A, B]);
        let told = |leader| CallError::Status(Status::NotLeader(leader));
        members.failed(A, &told(Some(NEW)));
        assert_eq!(members.to_ask(), Some(NEW));
        // Late news of a member that is not asked any more.
        members.failed(A, &told(Some(B)));
        assert_eq!(members.to_ask(), Some(NEW));
        members.failed(NEW, &told(None));
        assert_eq!(members.to_ask(), Some(B));
        members.failed(B, &CallError::Status(Status::NoMajority));
        assert_eq!(members.to_ask(), Some(A));
        members.failed(A, &CallError::Status(Status::Busy));
        assert_eq!(members.to_ask(), Some(A), "a busy leader leads");
    }

    /// Those learned of are asked, too; those given are not forgotten.
    #[test]
    fn callers_learn_of_members() {
        let one = Members::new(vec![A]);
        one.learn([NEW, B]);
        assert_eq!((one.to_ask(), one.count()), (Some(A), 3));
        let mut asked = Vec::new();
        for _ in 0..3 {
            let at = one.to_ask().unwrap_or(A);
            one.failed(at, &CallError::Status(Status::NotLeader(None)));
            asked.push(at);
        }
        assert_eq!(asked, [A, NEW, B]);
        one.learn([]);
        assert_eq!(one.count(), 1);
    }

    /// With one member there is no other to ask.
    #[test]
    fn one_member_is_asked_again() {
        let one = Members::new(vec![A]);
        let told = |leader| CallError::Status(Status::NotLeader(leader));
        one.failed(A, &told(None));
        assert_eq!(one.to_ask(), Some(A));
    }
}
