//! Finds what lets clients change a volume without the namespace.
//!
//! A client buffers writes only under a write lease, and operations only under a delegation. The state of a volume
//! without either therefore has every operation that has returned.

use wire::id::{Ino, SessionId};
use wire::map::ClusterMap;

use crate::bricks::replicated::truncations;
use crate::coherence::replicated::delegations;
use crate::error::Error;
use crate::store::records::decode;
use crate::store::{Read, keys};
use crate::tree::replicated::volumes::Finder;

/// What has to end before a volume can have a snapshot.
#[derive(Debug, Default)]
pub struct Activity {
    /// The write leases, each with its holder.
    pub leases: Vec<(Ino, SessionId)>,
    /// The delegations, each with its holder.
    pub delegations: Vec<(Ino, SessionId)>,
    /// The files that an evicted writer may still change.
    pub unfenced: Vec<Ino>,
}

impl Activity {
    /// The activity in a volume. The time grows with the leases and delegations of the cluster, and not with the
    /// volume. `state` must not change meanwhile.
    ///
    /// # Errors
    /// The state cannot be read.
    pub fn of(state: &dyn Read, map: &ClusterMap, volume: Ino) -> Result<Self, Error> {
        let (mut activity, mut finder) = (Self::default(), Finder::default());
        let mut is_inside = |ino| finder.of(state, ino).map(|found| found == Some(volume));
        for (key, _) in state.all(keys::WRITERS)? {
            if let (Some(ino), Some(holder)) = (keys::first(&key), keys::second(&key))
                && is_inside(Ino(ino))?
            {
                activity.leases.push((Ino(ino), SessionId(holder)));
            }
        }
        for (dir, holder) in delegations::read(state)? {
            if is_inside(dir)? {
                activity.delegations.push((dir, holder));
            }
        }
        for (key, value) in state.all(keys::FENCES)? {
            let (data, ino) = (Ino(keys::first(&key).unwrap_or_default()), decode(&key, &value)?);
            if truncations::is_pending(state, map, data)? && is_inside(ino)? {
                activity.unfenced.push(ino);
            }
        }
        Ok(activity)
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.leases.is_empty() && self.delegations.is_empty() && self.unfenced.is_empty()
    }

    /// The holders of the leases and delegations. A session may appear more than once.
    pub fn holders(&self) -> impl Iterator<Item = SessionId> {
        self.leases.iter().chain(&self.delegations).map(|(_, holder)| *holder)
    }
}
