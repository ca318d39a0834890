//! Decides how a request counts, and recognises a thread that polls.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use wire::meta::load::SMALL_READ_BYTES;

use crate::client::CAPABILITIES;
use crate::mount::kernel::Operation;
use crate::mount::tally::Kind;

/// The most different queries in a loop that counts as polling.
const LOOP_QUERIES: usize = 16;
/// A thread polls after this many repeated queries in a row. Paths with the same directories repeat fewer.
const POLLS_AFTER_REPEATS: u32 = 32;

/// `None` for a request that no program waits for.
pub(super) fn of(operation: &Operation<'_>) -> Option<Kind> {
    use Operation as O;
    Some(match *operation {
        O::Read { size, .. } => Kind::Read { is_small: size <= SMALL_READ_BYTES },
        // The kernel sends an `fsync` after any other synchronous write.
        O::Write { how, .. } => Kind::Write { syncs: how.syncs && how.past_pages },
        O::CopyRange { .. } => Kind::Copy,
        O::Fsync { .. } | O::FsyncDir { .. } | O::SyncFs => Kind::Flush,
        O::GetXattr { name: CAPABILITIES, .. } | O::GetAttr { for_itself: true } | O::Flush { .. } => {
            Kind::Incidental
        }
        O::Lookup { .. } | O::GetAttr { .. } | O::StatX | O::ReadLink | O::StatFs => Kind::Query,
        O::Open { .. } | O::OpenDir | O::ReadDir { .. } | O::ReadDirPlus { .. } => Kind::Query,
        O::GetXattr { .. } | O::ListXattr { .. } | O::GetLock(_) => Kind::Query,
        O::Create { .. } | O::TmpFile { .. } | O::MkNod { .. } | O::MkDir { .. } => Kind::Create,
        O::Symlink { .. } | O::Link { .. } => Kind::Create,
        O::Unlink { .. } | O::RmDir { .. } | O::Rename { .. } | O::SetAttr(_) => Kind::Change,
        O::SetXattr { .. } | O::RemoveXattr { .. } | O::SetLock { .. } => Kind::Change,
        O::FAllocate { .. } | O::LSeek { .. } | O::IoCtl { .. } => Kind::Change,
        O::Release { .. } | O::ReleaseDir { .. } | O::Poll { .. } | O::Destroy | O::Unknown(_) => {
            return None;
        }
        O::Forget { .. } | O::BatchForget { .. } | O::Interrupt { .. } => return None,
    })
}

/// The handle of a request that the page cache makes: a read into it, or a write-back from it.
pub(super) fn cached_handle(operation: &Operation<'_>) -> Option<u64> {
    match *operation {
        Operation::Read { handle, past_pages: false, .. } => Some(handle),
        Operation::Write { handle, how, .. } if how.of_pages => Some(handle),
        _ => None,
    }
}

/// The last different queries of a thread.
#[derive(Debug, Default)]
pub(super) struct Queries {
    hashes: [u64; LOOP_QUERIES],
    /// How many queries in a row were among them.
    repeats: u32,
}

impl Queries {
    /// Records a request, and turns a query into a poll if the thread polls.
    pub(super) fn record(&mut self, node: u64, operation: &Operation<'_>, kind: Kind) -> Kind {
        if kind != Kind::Query {
            if kind != Kind::Incidental {
                self.repeats = 0;
            }
            return kind;
        }
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        let hash = match *operation {
            Operation::Lookup { name } | Operation::GetXattr { name, .. } => hasher.hash_one((node, name)),
            Operation::ReadDir { offset, .. } | Operation::ReadDirPlus { offset, .. } => {
                hasher.hash_one((node, offset))
            }
            _ => node,
        };
        if self.hashes.contains(&hash) {
            self.repeats = self.repeats.saturating_add(1);
        } else {
            self.hashes.rotate_right(1);
            self.hashes[0] = hash;
            self.repeats = 0;
        }
        if self.repeats > POLLS_AFTER_REPEATS { Kind::Poll } else { kind }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The polls among 100 rounds that each look up `dir`, then a name in it, and then make `last`.
    fn polls(name_of: impl Fn(u32) -> String, last: Operation<'_>) -> usize {
        let mut queries = Queries::default();
        let mut polls = 0;
        for round in 0..100 {
            let name = name_of(round);
            let lookups = [(1, &b"dir"[..]), (5, name.as_bytes())];
            let lookups = lookups.map(|(node, name)| (node, Operation::Lookup { name }));
            for (node, operation) in lookups.into_iter().chain([(6, last)]) {
                let kind = of(&operation).map(|kind| queries.record(node, &operation, kind));
                polls += usize::from(kind == Some(Kind::Poll));
            }
        }
        polls
    }

    #[test]
    fn only_a_loop_of_the_same_queries_is_polling() {
        assert_eq!(polls(|_| "done".to_owned(), Operation::StatX), 300 - 3 - 32);
        assert_eq!(polls(|round| round.to_string(), Operation::StatX), 0);
        assert_eq!(polls(|_| "log".to_owned(), Operation::Fsync { handle: 1 }), 0);
    }
}
