//! The messages about sessions, the map, bricks and namespace servers.

mod backup;
mod bricks;
mod clock;
mod loss;
mod pools;
mod reply;
mod request;
mod servers;
mod sessions;
mod status;
mod upgrade;

pub use backup::{BackupReply, BackupRequest};
pub use bricks::{
    AdoptRejection, BrickRegistration, BrickRejection, BrickReport, DesiredState, Device, DiskShare,
    MIN_FREE_BYTES, NewBrick, Order, SeenMap, SettingsChange, has_space, is_full,
};
pub use clock::{ClockReading, ClockSkew, MAX_CLOCK_STEP, slewed};
pub use loss::{Loss, LossReport};
pub use pools::{
    Class, ClassSetting, Cold, MAX_CLASS_NAME_BYTES, MAX_CLASS_SETTINGS, MAX_CLASSES, MAX_MAP_BYTES,
    PoolChange, PoolRejection, PoolReply, PoolRequest, PoolStatus,
};
pub use reply::ClusterReply;
pub use request::{ClusterRequest, MAX_PATHS};
pub use servers::{AuthorityText, DiskSpace, Downtime, ServerDisk, ServerInfo, ServerRejection};
pub use sessions::{
    RenewalNews, RenewalQuery, SessionAttempt, SessionClass, SessionGrant, Sharing, WORKER_MOUNT,
};
pub use status::{ClusterStatus, RejectedBrick, RepairObstacle, Rollback, SessionStatus, SlowDisk};
pub use upgrade::{Process, ProcessVersion, UpgradeRequest, Versions};
