//! Decides which directory entries, attributes and pages the kernel may cache.

use std::time::Duration;

use wire::meta::FileKind;

use super::kernel::{self, OpenFlags};
use crate::client::OpenOptions;
use crate::config::Sharing;

/// How long the kernel may cache entries and attributes without a [loan](super::lent).
#[derive(Debug, Clone, Copy)]
pub(super) struct Validity {
    pub names: Duration,
    pub directories: Duration,
}

impl Validity {
    /// A shared mount allows no caching. On an exclusive mount, entries and directories change only through this
    /// kernel, which updates its own cache.
    pub fn new(sharing: Sharing) -> Self {
        let long = Duration::from_secs(3600);
        match sharing {
            Sharing::Sole => Self { names: long, directories: long },
            Sharing::Shared => Self::NONE,
        }
    }

    /// No caching, for inodes that change without the kernel's knowledge.
    pub const NONE: Validity = Validity { names: Duration::ZERO, directories: Duration::ZERO };

    /// The validity of attributes. Those of files need a loan: a write through a mapping changes the block count
    /// without invalidating them, and `tar --sparse` treats a file without blocks as empty.
    pub fn of(self, kind: FileKind) -> Duration {
        match kind {
            FileKind::Directory => self.directories,
            _ => Duration::ZERO,
        }
    }
}

/// The flags of a new handle. For `maps_direct`, see [`kernel::Handler::begin`].
pub(super) fn open_flags(options: OpenOptions, (sharing, maps_direct): (Sharing, bool)) -> OpenFlags {
    let mut flags = 0;
    // An older kernel keeps `O_DIRECT` coherent with mappings only if it implements the flag itself. It then sends the
    // parts of a write in parallel, and a shared mount could not keep those of an append in order.
    if options.direct && (maps_direct || (sharing == Sharing::Shared && options.append)) {
        flags |= kernel::OPEN_DIRECT | kernel::OPEN_PARALLEL_WRITES;
    }
    if !options.write && sharing == Sharing::Sole {
        // On a shared mount, the flush releases locks.
        flags |= kernel::OPEN_NO_FLUSH;
    }
    if sharing == Sharing::Sole && !options.direct {
        flags |= kernel::OPEN_KEEP_CACHE;
    }
    flags
}

/// Whether reads may bypass the page cache without `O_DIRECT`. An exclusive mount keeps pages across opens, which is
/// worth more. An older kernel could not map such a file.
pub(super) fn may_stream((sharing, maps_direct): (Sharing, bool)) -> bool {
    sharing == Sharing::Shared && maps_direct
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `O_DIRECT` bypasses the page cache only if the kernel then drops its pages.
    #[test]
    fn old_kernels_write_past_their_pages_by_themselves() {
        let direct = OpenOptions { direct: true, ..OpenOptions::read_write() };
        for (options, sharing, maps_direct, past_pages) in [
            (direct, Sharing::Sole, true, true),
            (direct, Sharing::Sole, false, false),
            (direct, Sharing::Shared, true, true),
            (direct, Sharing::Shared, false, false),
            (OpenOptions { append: true, ..direct }, Sharing::Shared, false, true),
            (OpenOptions::read_write(), Sharing::Sole, true, false),
        ] {
            let flags = open_flags(options, (sharing, maps_direct));
            assert_eq!(flags & kernel::OPEN_DIRECT != 0, past_pages, "{sharing:?}, {maps_direct}");
        }
    }
}
