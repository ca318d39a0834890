//! The volatile state of the loops. Each leader term builds it anew.

pub mod backlog;
pub mod grace;
pub mod visits;
