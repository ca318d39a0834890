//! File operations that never follow a symbolic link.

mod attributes;
mod checksum;
mod copy;
mod direct;
mod flags;
mod label;
mod node;
mod sync;

pub(crate) use attributes::{Attributes, MAX_XATTR_BYTES, STAMP_XATTR};
pub(crate) use checksum::Checksum;
pub(crate) use copy::{copy_file, copy_special, create_file, fill, next_data, patch};
pub(crate) use direct::DirectHandle;
pub(crate) use flags::Flags;
pub(crate) use label::Label;
pub use node::Node;
pub(crate) use node::{TRASH, is_trash, split};
pub(crate) use sync::{Syncer, sync_unless_local};

/// The most components in a path below the top of a tree. A walk holds two descriptors for each level.
pub(crate) const MAX_DEPTH: usize = 256;
