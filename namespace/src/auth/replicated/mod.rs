//! The replicated state of join tokens and credentials.

pub mod credentials;
pub mod tokens;
