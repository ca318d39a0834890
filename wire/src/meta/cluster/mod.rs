//! The messages about sessions, the map, bricks and namespace servers.

mod bricks;
mod reply;
mod request;
mod servers;
mod sessions;
mod status;

pub use bricks::{
    AdoptRefusal, BrickRefusal, BrickRegistration, BrickReport, MapMemory, NewBrick, SettingsChange, Wishes,
    is_full,
};
pub use reply::ClusterReply;
pub use request::{ClusterRequest, MAX_PATHS};
pub use servers::{AuthorityText, Away, MemberInfo, MemberRefusal};
pub use sessions::{Attempt, SessionClass, SessionGrant, Sharing};
pub use status::{Behind, ClusterStatus, RefusedBrick, SessionStatus, Stuck};
