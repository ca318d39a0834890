//! The access check that every request passes, and the requests about tokens and credentials.

mod access;
mod credentials;
pub mod join;
