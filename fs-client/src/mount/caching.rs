//! Decides which handles bypass the kernel's pages.

use super::kernel::{self, OpenFlags};
use crate::client::OpenOptions;

/// A new handle, and what its kernel can do.
#[derive(Debug, Clone, Copy)]
pub(super) struct CachePolicy {
    /// The kernel can map a handle that bypasses its pages, and drops pages after a write through such a handle.
    pub(super) can_map_direct: bool,
    /// The handle is open for reading and writing.
    pub(super) is_mappable_for_writing: bool,
}

impl CachePolicy {
    /// The flags that follow from the handle's options.
    pub(super) fn open_flags(self, options: OpenOptions) -> OpenFlags {
        // An older kernel keeps `O_DIRECT` coherent with mappings only if it implements the flag itself. It then sends the
        // parts of a write in parallel, and the mount could not keep those of an append in order.
        if options.direct && (self.can_map_direct || options.append) {
            return kernel::OPEN_DIRECT | kernel::OPEN_PARALLEL_WRITES;
        }
        // The kernel would copy an append into its pages at its own size, where readers could see it.
        let appends = options.append && options.write;
        if appends && (self.can_map_direct || !self.is_mappable_for_writing) {
            kernel::OPEN_DIRECT
        } else {
            0
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_kernel_bypasses_its_pages_only_for_appends() {
        let plain = OpenOptions::read_write();
        let direct = OpenOptions { direct: true, ..plain };
        let append = OpenOptions { append: true, ..plain };
        for (options, can_map_direct, is_mappable_for_writing, bypasses) in [
            (plain, true, true, false),
            (direct, true, true, true),
            (direct, false, true, false),
            (OpenOptions { append: true, ..direct }, false, true, true),
            (append, true, true, true),
            (append, false, true, false),
            (append, false, false, true),
        ] {
            let policy = CachePolicy { can_map_direct, is_mappable_for_writing };
            assert_eq!(
                policy.open_flags(options) & kernel::OPEN_DIRECT != 0,
                bypasses,
                "{options:?}, {policy:?}"
            );
        }
    }
}
