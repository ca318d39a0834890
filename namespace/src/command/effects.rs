//! The effects of a batch of commands, from which each concept updates its leader state.

use std::sync::Arc;

use wire::id::{BrickId, ChainId, Ino, SessionId};
use wire::map::ClusterMap;
use wire::meta::SessionClass;

use crate::store::records::Estates;

/// What others should look at after a batch. Only a hint: all of it is in the state too.
#[derive(Debug, Default, Clone)]
pub struct Effects {
    /// Files with chunks to be cut.
    pub trims: Vec<Ino>,
    /// Trims were acknowledged.
    pub trimmed: bool,
    /// Inodes lost their last name.
    pub orphans: bool,
    /// The map changed to this.
    pub map: Option<Arc<ClusterMap>>,
    /// Sessions that began.
    pub begun: Vec<(SessionId, SessionClass)>,
    /// Sessions that ended.
    pub ended: Vec<SessionId>,
    /// A write lease was released or granted.
    pub released: bool,
    /// Inodes of which locks were given up.
    pub unlocked: Vec<Ino>,
    /// Sessions of which locks were broken.
    pub recalled: Vec<SessionId>,
    /// Directories in which something changed, or that were removed.
    pub changed: Vec<Ino>,
    /// Inodes of which something changed, or a name in them, and the session whose call it was.
    pub touched: Vec<(Ino, Option<SessionId>)>,
    /// Who has which directory for itself, if that changed.
    pub estates: Option<Arc<Estates>>,
    /// Directories of one session that others need.
    pub wanted: Vec<Ino>,
    /// Chains that lost the only disk that held everything, and the brick it was in.
    pub lost: Vec<(ChainId, BrickId)>,
    /// The store failed: nothing was done, and nothing will be.
    pub failed: Option<String>,
}
