//! The messages between servers whose layout differs from that of openraft's types.
//!
//! 1. A leadership transfer overrides a voter's lease only in the term after that of the voter's leader
//!    (`a_transfer_is_authorized_only_by_the_leader_of_the_term_before`).

use openraft::RaftTypeConfig;
use openraft::raft::{self, AppendError, AppendResult};
use openraft::type_config::alias::{LogIdOf, VoteOf};
use serde::{Deserialize, Serialize};

use super::types::{LogId, Types, Vote};

/// A follower's reply to an append. It repeats no log id of the request.
#[derive(Debug, Serialize, Deserialize)]
#[serde(bound = "")]
pub(super) enum AppendEntriesResponse<C: RaftTypeConfig> {
    Success,
    PartialSuccess(Option<LogIdOf<C>>),
    Conflict,
    HigherVote(VoteOf<C>),
}

impl AppendEntriesResponse<Types> {
    /// `last` is the id of the request's last entry, or else its `prev_log_id`.
    pub(super) fn of(result: AppendResult<Types>, last: Option<LogId>) -> Self {
        match result {
            Ok(accepted) if accepted >= last => Self::Success,
            Ok(accepted) => Self::PartialSuccess(accepted),
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }

    /// `None` for a conflict with a request that has no `previous` entry.
    pub(super) fn into_result(
        self,
        previous: Option<LogId>,
        last: Option<LogId>,
    ) -> Option<AppendResult<Types>> {
        Some(match self {
            Self::Success => Ok(last),
            Self::PartialSuccess(accepted) => Ok(accepted),
            Self::Conflict => Err(AppendError::Conflict { log_id: previous?, hint: None }),
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

/// The id up to which a follower has the log once it has accepted a request.
pub(super) fn last_log_id(request: &raft::AppendEntriesRequest<Types>) -> Option<LogId> {
    request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id)
}

/// A request for a vote. It does not name the leader that has ordered a transfer.
#[derive(Debug, Serialize, Deserialize)]
#[serde(bound = "")]
pub(super) struct VoteRequest<C: RaftTypeConfig> {
    vote: VoteOf<C>,
    last_log_id: Option<LogIdOf<C>>,
    pub leadership_transfer: bool,
}

impl VoteRequest<Types> {
    pub(super) fn of(request: raft::VoteRequest<Types>) -> Self {
        let raft::VoteRequest { vote, last_log_id, leadership_transfer_from } = request;
        Self { vote, last_log_id, leadership_transfer: leadership_transfer_from.is_some() }
    }

    /// The request as a voter with this vote takes it (rule 1).
    pub(super) fn for_voter(self, own: Vote) -> raft::VoteRequest<Types> {
        let is_authorized =
            self.leadership_transfer && own.leader_id.term.checked_add(1) == Some(self.vote.leader_id.term);
        raft::VoteRequest {
            vote: self.vote,
            last_log_id: self.last_log_id,
            leadership_transfer_from: is_authorized.then_some(own),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transfer_is_authorized_only_by_the_leader_of_the_term_before() {
        let own = Vote::new_committed(7, 1);
        for (term, leadership_transfer, expected) in
            [(8, true, Some(own)), (8, false, None), (7, true, None), (9, true, None)]
        {
            let request = VoteRequest { vote: Vote::new(term, 2), last_log_id: None, leadership_transfer };
            assert_eq!(request.for_voter(own).leadership_transfer_from, expected, "term {term}");
        }
    }
}
