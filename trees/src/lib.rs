//! Walks, compares and copies directory trees, for clones, restores, rollbacks, diffs, the trash, backups and mirrors.
//!
//! Root runs these commands while other users change the trees. Every inode is therefore held by a descriptor, and no
//! operation follows a symbolic link.
//!
//! | module | job |
//! |---|---|
//! | `node`, `walk` | one inode; its place in a tree, and the limit on the depth |
//! | `attributes`, `flags` | owners, modes, times, extended attributes and the flags of `chattr` |
//! | [`compare`] | whether two inodes have the same state or content |
//! | [`copy`], [`clone`] | the content of one inode; a whole tree on one mount |
//! | `concurrent` | calls on many files at once, and read-ahead across files |
//! | [`workspace`] | the private directories in which commands work |
//! | `direct`, `sync`, `encoding` | reads without read-ahead; durability; names in JSON |

mod attributes;
pub mod clone;
pub mod compare;
mod concurrent;
pub mod copy;
mod direct;
mod encoding;
mod flags;
mod node;
mod sync;
mod walk;
pub mod workspace;

pub use attributes::{Attributes, MAX_XATTR_BYTES, STAMP_XATTR};
pub use concurrent::{ReadAhead, concurrently};
pub use direct::DirectHandle;
pub use encoding::Bytes;
pub use flags::Flags;
pub use node::{Node, TRASH, is_trash, split};
pub use sync::{Syncer, sync_unless_local};
pub use walk::{Cursor, MAX_DEPTH, Place, STACK_BYTES, TooDeep, check_depth, raise_limits};
