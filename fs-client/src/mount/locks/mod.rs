//! What locks mean beyond their table: guards, the order of mappings, and databases in shared memory.

pub(super) mod guards;
pub(super) mod lmdb;
mod mappings;
pub(super) mod order;
pub(super) mod sqlite;
pub(super) mod writers;
