//! What the kernel may keep of what it is told: names, attributes, pages.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

use wire::id::Ino;
use wire::meta::{Attr, FileKind};

use super::fs::node_of;
use super::kernel::{self, OpenFlags, Reply};
use crate::client::{ContentToken, File, OpenOptions};
use crate::config::Sharing;
use crate::locked;

/// The most files whose pages the kernel keeps across opens, on a shared mount.
const MAX_CACHED_FILES: usize = 1 << 18;

/// The content of which the kernel may have pages, for each file that was opened and closed.
///
/// A token is recorded when its handle is closed, because only then is it certain that the kernel has dropped older
/// pages. Every page that it has read since the open is at least as new as the token.
#[derive(Debug, Default)]
pub(super) struct CachedFiles(Mutex<HashMap<Ino, ContentToken>>);

impl CachedFiles {
    /// Whether the kernel's pages are those of the content that a handle has just opened.
    pub(super) fn is_current(&self, file: &File) -> bool {
        file.token.is_some() && locked(&self.0).get(&file.ino()) == file.token.as_ref()
    }

    pub(super) fn closed(&self, file: &File) {
        // The kernel does not drop its pages for a handle that reads past them.
        let Some(token) = file.token.filter(|_| !file.options().direct && file.stream.get().is_none()) else {
            return;
        };
        let mut files = locked(&self.0);
        if files.len() >= MAX_CACHED_FILES {
            files.clear();
        }
        files.insert(file.ino(), token);
    }
}

/// How long the kernel may use what it is told without asking again.
#[derive(Debug, Clone, Copy)]
pub(super) struct Validity {
    pub names: Duration,
    pub directories: Duration,
}

impl Validity {
    /// Beside other mounts, not at all. Alone, names and directories change through this kernel
    /// only, which knows by itself what it changes.
    pub fn new(sharing: Sharing) -> Self {
        let long = Duration::from_secs(3600);
        match sharing {
            Sharing::Sole => Self { names: long, directories: long },
            Sharing::Shared => Self::NONE,
        }
    }

    /// What changes without the kernel.
    pub const NONE: Validity = Validity { names: Duration::ZERO, directories: Duration::ZERO };

    /// For attributes. Those of files are asked for each time: the space of one written through a
    /// mapping changes without the kernel forgetting what it was told, and `tar --sparse` takes a
    /// file without blocks for empty.
    pub fn of(self, kind: FileKind) -> Duration {
        match kind {
            FileKind::Directory => self.directories,
            _ => Duration::ZERO,
        }
    }

    /// Tells what a name stands for.
    pub fn entry(self, root: Ino, reply: Reply, attr: &Attr) {
        reply.entry(node_of(attr.ino, root), self.names, self.of(attr.kind), attr);
    }

    /// Tells attributes.
    pub fn attr(self, extended: bool, reply: Reply, attr: &Attr) {
        if extended {
            reply.statx(self.of(attr.kind), attr);
        } else {
            reply.attr(self.of(attr.kind), attr);
        }
    }
}

/// How the kernel is to treat a handle; `maps_direct`: see [`kernel::Handler::begin`].
pub(super) fn open_flags(options: OpenOptions, (sharing, maps_direct): (Sharing, bool)) -> OpenFlags {
    let mut flags = 0;
    // An older kernel is left to do by itself what `O_DIRECT` asks for: it drops its pages then. Beside other mounts it looks for new ones with each
    // read anyway, and may not do it by itself: where such a write fails it cuts the file at the end that it knows, and others may have written there.
    if options.direct && (maps_direct || sharing == Sharing::Shared) {
        flags |= kernel::OPEN_DIRECT | kernel::OPEN_PARALLEL_WRITES;
    }
    if !options.write && sharing == Sharing::Sole {
        // Elsewhere closing gives up locks.
        flags |= kernel::OPEN_NO_FLUSH;
    }
    if sharing == Sharing::Sole && !options.direct {
        flags |= kernel::OPEN_KEEP_CACHE;
    }
    flags
}

/// Whether files may be read past the kernel's pages without `O_DIRECT`. Alone, it keeps them from one `open` to the next, which is worth more; and an older
/// kernel would not let such a file be mapped into memory.
pub(super) fn may_stream((sharing, maps_direct): (Sharing, bool)) -> bool {
    sharing == Sharing::Shared && maps_direct
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whoever opens a file with `O_DIRECT` on the only mount writes past the kernel's pages only where that drops them.
    #[test]
    fn old_kernels_write_past_their_pages_by_themselves() {
        let direct = OpenOptions { direct: true, ..OpenOptions::read_write() };
        for (options, sharing, maps_direct, past_pages) in [
            (direct, Sharing::Sole, true, true),
            (direct, Sharing::Sole, false, false),
            (direct, Sharing::Shared, true, true),
            (direct, Sharing::Shared, false, true),
            (OpenOptions::read_write(), Sharing::Sole, true, false),
        ] {
            let flags = open_flags(options, (sharing, maps_direct));
            assert_eq!(flags & kernel::OPEN_DIRECT != 0, past_pages, "{sharing:?}, {maps_direct}");
        }
    }
}
