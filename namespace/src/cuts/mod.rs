//! How bricks are brought to make the cuts that [they owe](crate::machine::trims). The loop that sees to it is [`crate::background::trims`].

pub mod backlog;
pub mod lull;
pub mod pace;
pub mod rounds;
