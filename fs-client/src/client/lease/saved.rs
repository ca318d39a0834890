//! Passes the client's relation to the namespace to a successor process. No cache and no delegation is part of it.

use serde::{Deserialize, Serialize};
use wire::id::Ino;
use wire::meta::Access;

use super::Namespace;
use super::delegation::SavedDelegations;
use super::read::SavedLeases;

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SavedNamespace {
    leases: SavedLeases,
    delegations: SavedDelegations,
    /// The files that the namespace may have as open.
    reported: Vec<(Ino, Access)>,
}

impl Namespace {
    /// What a handover still has to wait for.
    pub(crate) fn unsettled(&self) -> Option<&'static str> {
        if !self.delegations.are_released() {
            return Some("the release of the directory delegations");
        }
        (!self.notices.are_sent()).then_some("the namespace to learn which files are open")
    }

    pub(crate) fn save(&self) -> SavedNamespace {
        let Namespace { leases, delegations, notices, rpc: _, changes: _, observer: _ } = self;
        SavedNamespace { leases: leases.save(), delegations: delegations.save(), reported: notices.save() }
    }

    /// The handles must be counted already.
    pub(crate) fn restore(&self, SavedNamespace { leases, delegations, reported }: SavedNamespace) {
        self.leases.restore(&leases);
        self.delegations.restore(delegations);
        self.notices.restore(reported);
    }
}
