//! What a brick is asked, one verb a file: check, decide, do, reply.

pub mod assembly;
pub mod bundle;
pub mod change;
pub mod clone;
pub mod copy;
pub mod dropping;
pub mod feed;
pub mod forward;
pub mod inspect;
pub mod look_back;
pub mod mend;
pub mod patch;
pub mod pull;
pub mod push;
pub mod read;
pub mod relay;
pub mod repair;
pub mod settle;
pub mod survey;
pub mod trim;
