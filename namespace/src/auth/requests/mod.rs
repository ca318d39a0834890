//! The access check that every request passes, and the requests about tokens, credentials and access grants.

mod access;
mod credentials;
pub(super) mod grants;
mod hosts;
pub mod join;
