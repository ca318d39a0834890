//! Finds the servers that have got another address, also if all have moved and no quorum could record that.
//!
//! A server that is not where the membership says, or that has lost its quorum, introduces itself to the others. They send
//! their RPCs to its new address from then on. The next leader puts that address into the membership.
//!
//! 1. An address is only a hint. Each RPC names its target, so a wrong address costs no more than a missing one.
//! 2. A server learns another's address only from that server itself (`tests`: `the_page_on_hosts_is_true`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver;
use openraft::{ChangeMembers, ServerState};
use parking_lot::Mutex;
use wire::net::{Endpoint, moved_along};

use super::peers::Peers;
use super::quorum_contact::QuorumContact;
use super::state_machine::LogApplier;
use super::types::{ServerNode, Types};
use crate::config::ServerId;

/// The pause between two rounds of introductions.
const PAUSE: Duration = Duration::from_millis(500);

type Raft = openraft::Raft<Types, LogApplier>;
/// A server, and the address at which it listens.
pub(super) type Place = (ServerId, Endpoint);

#[derive(Debug)]
struct Move {
    former: Vec<Endpoint>,
    now: Endpoint,
}

/// What one server knows of the servers' present addresses.
#[derive(Debug)]
pub struct Moves {
    own: Place,
    moves: Mutex<BTreeMap<ServerId, Move>>,
}

fn membership(raft: &Raft) -> BTreeMap<ServerId, Endpoint> {
    let metrics = raft.metrics().borrow_watched().membership_config.clone();
    metrics.membership().nodes().map(|(id, server)| (*id, server.endpoint)).collect()
}

impl Moves {
    pub(super) fn new(own: Place) -> Moves {
        Moves { own, moves: Mutex::default() }
    }

    /// The address of a server that the membership has at `listed`.
    pub(super) fn resolve(&self, id: ServerId, listed: Endpoint) -> Endpoint {
        self.moves
            .lock()
            .get(&id)
            .filter(|known| known.former.contains(&listed))
            .map_or(listed, |known| known.now)
    }

    fn record(&self, members: &BTreeMap<ServerId, Endpoint>, (id, now): Place) {
        let Some(&listed) = members.get(&id) else { return };
        let mut moves = self.moves.lock();
        let known = moves.entry(id).or_insert(Move { former: Vec::new(), now });
        for former in [listed, std::mem::replace(&mut known.now, now)] {
            if !known.former.contains(&former) {
                known.former.push(former);
            }
        }
    }

    /// Takes the introduction of another server. Returns this one's own, and where it believes all servers to be.
    pub(super) fn meet(&self, raft: &Raft, other: Place) -> (Place, Vec<Endpoint>) {
        let members = membership(raft);
        if other.0 != self.own.0 {
            self.record(&members, other);
        }
        (self.own, members.into_iter().map(|(id, listed)| self.resolve(id, listed)).collect())
    }

    /// The addresses of the others, if they have moved as this server has.
    fn moved_along(&self, members: &BTreeMap<ServerId, Endpoint>) -> Option<Vec<Endpoint>> {
        let from = members.get(&self.own.0)?.address()?.ip();
        let to = self.own.1.address()?.ip();
        Some(
            members
                .values()
                .filter_map(|listed| moved_along(listed.address()?, from, to))
                .map(Endpoint::Tls)
                .collect(),
        )
    }

    /// Puts the new addresses into the membership, if this server leads.
    async fn commit(&self, raft: &Raft, members: &BTreeMap<ServerId, Endpoint>) {
        let moved = members.iter().filter(|(id, listed)| self.resolve(**id, **listed) != **listed);
        let moved = BTreeMap::from_iter(
            moved.map(|(id, listed)| (*id, ServerNode { endpoint: self.resolve(*id, *listed) })),
        );
        if moved.is_empty() || raft.metrics().borrow_watched().state != ServerState::Leader {
            return;
        }
        match raft.change_membership(ChangeMembers::SetNodes(moved), true).await {
            Ok(_) => tracing::info!("recorded the new addresses of namespace servers"),
            Err(error) => {
                tracing::info!(%error, "could not record the new addresses of namespace servers; trying again")
            }
        }
    }
}

/// Runs until it is aborted. `hints` are further addresses at which servers may be.
pub(super) async fn follow(raft: Raft, peers: Peers, contact: Arc<QuorumContact>, mut hints: Vec<Endpoint>) {
    let moves = &peers.moves;
    loop {
        let members = membership(&raft);
        moves.record(&members, moves.own);
        let has_moved = members.get(&moves.own.0).is_some_and(|listed| *listed != moves.own.1);
        if members.len() > 1 && (has_moved || contact.partitioned().is_some()) {
            let listed = members.iter().map(|(id, listed)| moves.resolve(*id, *listed));
            let along = moves.moved_along(&members).unwrap_or_default();
            let mut seen = BTreeSet::from([moves.own.1.to_string()]);
            let others = listed.chain(hints.clone()).chain(along).filter(|to| seen.insert(to.to_string()));
            let introductions = Vec::from_iter(others.map(|to| peers.introduce(moves.own, to)));
            for (other, known) in join_all(introductions).await.into_iter().flatten() {
                moves.meet(&raft, other);
                let new = Vec::from_iter(known.into_iter().filter(|address| !hints.contains(address)));
                hints.extend(new);
            }
        }
        // A leader without a quorum would wait here, and introduce itself no more.
        let _ = tokio::time::timeout(PAUSE * 10, moves.commit(&raft, &members)).await;
        tokio::time::sleep(PAUSE).await;
    }
}
