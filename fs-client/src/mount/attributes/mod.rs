//! The virtual extended attributes, through which programs query and steer a mount.

pub(super) mod handover;
pub(super) mod jobs;
pub(super) mod locks;
pub(super) mod quotas;
pub(super) mod rollbacks;
pub(super) mod settings;
pub(super) mod trash;
pub(super) mod version;
