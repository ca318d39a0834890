//! The messages of a POSIX filesystem's operations.

mod arguments;
mod kernel_check;
mod reply;
mod request;

pub use arguments::{Access, AttrChanges, DeferredSetAttr, LegacyFlush, NewInode, RenameMode, XattrMode};
pub use kernel_check::{KernelCheck, Ownership, SeenEntry};
pub use reply::{DirEntry, FsReply, ReservedInodes, StatFs};
pub use request::FsRequest;
